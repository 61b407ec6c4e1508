//! Prevents repeated split votes when votes take long to sync. A *rival* is another node that
//! campaigns.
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
use kvstore_core::time::{Duration, Instant};

/// The deadlines with which a node with a slow disk avoids split votes. The module documentation
/// gives the rules.
#[derive(Debug, Default)]
pub(super) struct SplitVoteDelays {
    /// This node ignores pre-votes until this time.
    ignored_until: Instant,
    /// Until this time, granting a pre-vote does not postpone this node's campaign again. A rival
    /// that cannot win therefore does not block it forever.
    next_wait_at: Instant,
}

impl Raft {
    /// Returns how long this node's latest log write has taken, or `None` unless that exceeds a
    /// heartbeat interval.
    fn slow_write(&self, now: Instant) -> Option<Duration> {
        // Limit the result: a write that took longer than `SLOWEST_SYNC` was a hang, which says
        // nothing about the next write.
        let took = self.core.latency.latest(now).min(Config::SLOWEST_SYNC);
        (took > self.core.config.heartbeat).then_some(took)
    }

    /// Postpones this node's campaign after it has granted a pre-vote, if its disk is slow (rule
    /// 1).
    pub(super) fn wait_for_rival(&mut self, now: Instant) {
        if let Some(write) = self.slow_write(now)
            && now >= self.core.rivals.next_wait_at
        {
            let until = now + write * 2 + self.core.election_timeout();
            self.core.rivals.next_wait_at = until + self.core.election_max();
            self.postpone_campaign(until);
        }
    }

    /// Returns whether this node ignores pre-votes, because its slow disk is storing a vote or has
    /// just stored one (rule 2).
    pub(super) fn ignores_pre_votes(&self, now: Instant) -> bool {
        let is_storing = !self.core.is_hard_state_durable() && self.slow_write(now).is_some();
        is_storing || now < self.core.rivals.ignored_until && self.leader().is_none()
    }

    /// Ignores pre-votes and postpones this node's campaign for a while after its vote has become
    /// durable, if its disk is slow (rules 2 and 3).
    pub(super) fn wait_for_winner(&mut self, now: Instant) {
        if let Some(write) = self.slow_write(now)
            && self.leader().is_none()
        {
            let wait = write.min(self.core.election_max());
            self.core.rivals = SplitVoteDelays { ignored_until: now + wait, next_wait_at: now };
            let voting =
                if matches!(self.role, Role::Candidate(_)) { write * 2 } else { Duration::ZERO };
            let until = now + voting + self.core.random_between(wait, wait * 4);
            self.postpone_campaign(until);
        }
    }

    fn postpone_campaign(&mut self, until: Instant) {
        match &mut self.role {
            Role::Follower(follower) => {
                follower.forget_leader(&mut self.core, &mut self.liveness);
                self.liveness.timer.postpone(until);
            }
            Role::Candidate(candidate) => candidate.postpone(until),
            Role::Leader(_) => {}
        }
    }
}
