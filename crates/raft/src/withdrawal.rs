//! A node that cannot use or cannot trust its storage, but keeps running.
//!
//! A *withdrawn* node does not lead, campaign, vote or acknowledge. To the other nodes, it looks
//! like a node whose messages are lost, so it can safely take part again at any time.

use super::latency::WriteLatency;
use super::node::{Raft, Role, Transition};
use kvstore_core::time::Instant;

impl Raft {
    /// Sets whether this node may start an election when its timer expires, and ends a campaign that
    /// is not allowed. The node still votes and follows a leader. A timer that has expired meanwhile
    /// fires as soon as campaigns are allowed again.
    pub fn allow_campaigns(&mut self, now: Instant, is_allowed: bool) {
        self.core.allows_campaigns = is_allowed;
        if !is_allowed && matches!(self.role, Role::Candidate(_)) {
            self.transition(now, Transition::Follower);
        }
    }

    /// Makes this node step down, forget its leader, and ignore all messages until it
    /// [rejoins](Self::rejoin).
    pub fn withdraw(&mut self, now: Instant) {
        self.core.is_withdrawn = true;
        match &mut self.role {
            Role::Follower(follower) => follower.forget_leader(&mut self.core, &mut self.liveness),
            Role::Candidate(_) | Role::Leader(_) => self.transition(now, Transition::Follower),
        }
        self.respond_to_held(now);
        self.core.outbox.forget_promises();
        self.core.timeouts.quorum_heard_at = None;
        // Stop timing the write in flight. It may never complete, which must not be mistaken for a
        // hung disk.
        self.core.latency = WriteLatency::default();
    }

    /// Makes a withdrawn node take part again.
    pub fn rejoin(&mut self, now: Instant) {
        self.core.is_withdrawn = false;
        if let Role::Follower(_) = self.role {
            self.liveness.begin_to_wait(&mut self.core, now);
        }
    }
}
