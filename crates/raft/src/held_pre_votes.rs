//! The pre-votes that a follower responds to only once it knows whether its leader is alive.

use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;
use kvstore_wire::raft::PreVote;

/// See [`stickiness`](super::stickiness) for the rules.
#[derive(Debug, Default)]
pub(super) struct HeldPreVotes {
    held: Vec<(Member, PreVote)>,
    /// The last pre-vote that this node rejected because it still trusted its leader, and when.
    rejected: Option<(Member, PreVote, Instant)>,
}

impl HeldPreVotes {
    /// Delays the response to a pre-vote, in place of any earlier one from the same node.
    pub(super) fn hold(&mut self, from: Member, message: PreVote) {
        self.held.retain(|(candidate, _)| *candidate != from);
        self.held.push((from, message));
    }

    /// Remembers a pre-vote that this node has rejected because it still trusts its leader. The
    /// candidate may only have been the first to notice that the leader is dead.
    pub(super) fn on_rejected_for_leader(&mut self, now: Instant, from: Member, message: PreVote) {
        self.rejected = Some((from, message, now));
    }

    /// Holds that pre-vote for a second response, if it is from the last `heartbeat` interval. An older
    /// one may be from before the leader died, and show an outdated log. If its sender is still a
    /// candidate, it is about to ask again.
    pub(super) fn on_leader_dead(&mut self, now: Instant, heartbeat: Duration) {
        if let Some((from, message, at)) = self.rejected.take()
            && now.since(at) < heartbeat
            && self.held.iter().all(|(candidate, _)| *candidate != from)
        {
            self.hold(from, message);
        }
    }

    pub(super) fn take(&mut self) -> Vec<(Member, PreVote)> {
        std::mem::take(&mut self.held)
    }
}
