//! Takes the node out of service while its data directory is deleted, moved or replaced, or is known
//! to be an old copy.
//!
//! The node then behaves as if it were cut off from the other members. It does not exit. Without a
//! directory, its memory may be the only copy of the data, which a local export can still save. An
//! old copy cannot verify the members that have joined since, and only members can stop a node.

use kvstore_core::time::Instant;
use kvstore_store::StateMachine;

use super::Replica;
use crate::replica::transport::Transport;

impl Replica {
    /// Starts to check in the background that the data directory is still at its path. Call it
    /// about once per second.
    pub fn check_directory(&mut self) {
        self.storage.check_directory();
    }

    /// Returns whether the data directory has been deleted, moved or replaced.
    pub fn has_lost_directory(&self) -> bool {
        self.storage.lost_directory().is_some()
    }

    /// Sets whether other nodes currently show that the data directory is an old copy. The node then
    /// rejects all requests for data, even stale reads.
    pub fn set_outdated(&mut self, is_outdated: bool) {
        self.is_outdated = is_outdated;
    }

    /// Returns the latest argument of [`Replica::set_outdated`].
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Withdraws from Raft if the directory is lost or outdated, and rejoins once it is neither.
    pub(super) fn follow_directory(&mut self, now: Instant, transport: &mut dyn Transport) {
        let is_unusable = self.has_lost_directory() || self.is_outdated;
        match (is_unusable, self.raft.status().is_withdrawn()) {
            (true, false) => {
                if let Some(warning) = self.reports().directory_warning() {
                    log::error!("{}", warning.message);
                }
                self.raft.withdraw(now);
                self.dismiss_clients(transport);
                self.check_leader_change(now);
            }
            (false, true) => {
                log::info!("the data directory is usable, so this node serves again");
                self.raft.rejoin(now);
            }
            _ => {}
        }
    }

    /// Returns a clone of the state with all remaining log entries applied, since those can include
    /// writes that the leader has acknowledged. Returns `None` unless the data directory is lost
    /// and all unapplied entries are in memory.
    pub(super) fn state_without_directory(&self) -> Option<StateMachine> {
        let (log, next) = (self.raft.log(), self.state.index().next());
        let is_possible =
            self.has_state() && !self.state.is_busy() && log.first_in_memory() <= next;
        (self.has_lost_directory() && is_possible).then(|| {
            let mut state = self.state.clone();
            for entry in &log.entries_from(next, usize::MAX) {
                state.replay(entry);
            }
            state
        })
    }
}
