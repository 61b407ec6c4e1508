//! Keeps candidates apart when votes take long to sync.
//!
//! Raft relies on a candidate's vote requests arriving before the next node times out (section
//! 5.6). But they are sent only once the candidate's own vote is durable. If that takes longer than
//! an election timeout, several nodes become candidates in every term, and the vote splits forever.
//! A node whose writes take longer than a heartbeat interval therefore follows three more rules:
//!
//! 1. After it grants a pre-vote, it gives that rival the time for two writes before it campaigns
//!    itself.
//! 2. It ignores pre-votes while it stores a vote, and until the winner of that vote could have
//!    sent a heartbeat.
//! 3. It waits for a random time after it has stored a vote, because its rivals' writes end at
//!    about the same time. A candidate first gives its voters the time for two writes: the one in
//!    flight, and their vote.
//!
//! The rules only delay elections, so safety does not depend on them.

use super::Config;
use super::node::{Raft, Role};
use crate::time::{Duration, Instant};

/// The deadlines of the rules for slow votes.
#[derive(Debug, Default)]
pub(super) struct Rivals {
    /// This node ignores pre-votes until this time.
    ignored_until: Instant,
    /// This node waits for no further rival until this time, so a rival that cannot win does not
    /// block it forever.
    next_wait_at: Instant,
}

impl Raft {
    /// Returns how long this node's latest write has taken, if it is slow.
    fn slow_write(&self, now: Instant) -> Option<Duration> {
        // A longer write was a hang, which says nothing about the next write.
        let took = self.core.latency.latest(now).min(Config::SLOWEST_SYNC);
        (took > self.core.config.heartbeat).then_some(took)
    }

    /// Applies rule 1 after this node has granted a pre-vote.
    pub(super) fn wait_for_rival(&mut self, now: Instant) {
        if let Some(write) = self.slow_write(now)
            && now >= self.core.rivals.next_wait_at
        {
            let until = now + write * 2 + self.core.election_timeout();
            self.core.rivals.next_wait_at = until + self.core.election_max();
            self.postpone_campaign(until);
        }
    }

    /// Returns whether rule 2 applies.
    pub(super) fn ignores_pre_votes(&self, now: Instant) -> bool {
        let is_storing = !self.core.is_hard_state_durable() && self.slow_write(now).is_some();
        is_storing || now < self.core.rivals.ignored_until && self.leader().is_none()
    }

    /// Applies rules 2 and 3 after this node's vote has become durable.
    pub(super) fn wait_for_winner(&mut self, now: Instant) {
        if let Some(write) = self.slow_write(now)
            && self.leader().is_none()
        {
            let wait = write.min(self.core.election_max());
            self.core.rivals = Rivals { ignored_until: now + wait, next_wait_at: now };
            let voting =
                if matches!(self.role, Role::Candidate(_)) { write * 2 } else { Duration::ZERO };
            let until = now + voting + self.core.random_between(wait, wait * 4);
            self.postpone_campaign(until);
        }
    }

    fn postpone_campaign(&mut self, until: Instant) {
        match &mut self.role {
            Role::Follower(follower) => follower.postpone(&mut self.core, until),
            Role::Candidate(candidate) => candidate.postpone(until),
            Role::Leader(_) => {}
        }
    }
}
