//! Takes the node out of service while its data directory is deleted, moved or replaced.
//!
//! The node then behaves as if it were cut off from the other members. It does not exit, because
//! its memory may be the only copy of the data, which a local export can still save.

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

    /// Withdraws from Raft if the directory has been lost, and rejoins if it is back.
    pub(super) fn follow_directory(&mut self, now: Instant, transport: &mut dyn Transport) {
        match (self.reports().directory_warning(), self.raft.status().is_withdrawn()) {
            (Some(warning), false) => {
                log::error!("{}", warning.message);
                self.raft.withdraw(now);
                self.dismiss_clients(transport);
                self.check_leader_change(now);
            }
            (None, true) => {
                log::info!("the data directory is back, so this node serves again");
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
        (self.raft.status().is_withdrawn() && is_possible).then(|| {
            let mut state = self.state.clone();
            for entry in &log.entries_from(next, usize::MAX) {
                state.replay(entry);
            }
            state
        })
    }
}
