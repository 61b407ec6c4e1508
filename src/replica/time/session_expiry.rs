//! Decides when the leader proposes to expire sessions.

use super::cluster_clock::ClusterClock;
use crate::kv::StateMachine;
use crate::raft::Raft;
use crate::time::Instant;
use crate::wire::client::Command;

/// Paces the leader's `ExpireSessions` proposals.
#[derive(Debug)]
pub(crate) struct SessionExpiry {
    /// The last proposal to expire sessions is given this long to be applied, and no longer than it takes.
    not_before: Instant,
}

impl SessionExpiry {
    pub(crate) fn new(now: Instant) -> Self {
        Self { not_before: now }
    }

    /// Returns when the next proposal is due, or `None` while the cluster clock is stopped.
    pub(crate) fn deadline(&self, clock: &ClusterClock, state: &StateMachine) -> Option<Instant> {
        clock.moment_of(state.next_expiry()).map(|deadline| deadline.max(self.not_before))
    }

    /// The leader's wake-up to expire sessions.
    pub(crate) fn propose(
        &mut self,
        now: Instant,
        clock: &ClusterClock,
        raft: &mut Raft,
        state: &StateMachine,
    ) {
        self.not_before = now + raft.config().election_max;
        let time = clock.read(now, state.cluster_time());
        if raft.is_leader() && time >= state.next_expiry() {
            // If it is refused now, the timer is armed again all the same.
            let _ = raft.propose(time, Command::ExpireSessions.to_bytes());
        }
    }

    /// Sessions were expired, perhaps not all that are overdue: the next proposal need not wait.
    pub(crate) fn on_applied(&mut self) {
        self.not_before = Instant::ZERO;
    }
}
