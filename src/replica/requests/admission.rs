//! Decides whether a node serves a request, redirects its client, or parks it.

use kvstore_protocol::client::properties::{Route, Timing};

/// The leader, as this node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KnownLeader {
    None,
    ThisNode,
    OtherNode,
}

/// Whether a client could follow a redirect to the leader that this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// Nothing suggests that the client cannot reach the leader.
    Direct,
    /// The client has reported an unresponsive leader, and this node knows no better one.
    Unresponsive,
    /// The client can reach the leader only through this node.
    OnlyByRelay,
}

/// What a node does with a request that it does not relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// This node serves the request.
    Serve,
    /// The client is redirected to the leader.
    Redirect,
    /// The request is parked, because it needs a leader and none is known.
    AwaitLeader,
    /// The request is parked, because a redirect would send the client back to a leader that has
    /// not responded to it. An election may be about to replace that leader.
    AwaitBetterLeader,
    /// The request is parked, because it must be relayed and the link to the leader is down.
    AwaitLinkToLeader,
}

impl Admission {
    /// Decides on a request with this `route` and `timing`. `reachability` may look up the leader's
    /// address, so it is called only if the decision depends on it.
    pub(crate) fn decide(
        route: Route,
        timing: Timing,
        leader: KnownLeader,
        reachability: impl FnOnce() -> Reachability,
    ) -> Self {
        match (route, leader) {
            (Route::Leader, KnownLeader::None) => Self::AwaitLeader,
            (Route::Leader, KnownLeader::ThisNode) => Self::Serve,
            (Route::Leader, KnownLeader::OtherNode) => match reachability() {
                Reachability::Direct => Self::Redirect,
                Reachability::Unresponsive => Self::AwaitBetterLeader,
                Reachability::OnlyByRelay => Self::AwaitLinkToLeader,
            },
            // Any node serves a linearizable read, but only a leader can confirm its read index.
            (Route::Any | Route::Given, KnownLeader::None) if timing == Timing::Read => {
                Self::AwaitLeader
            }
            (Route::Any | Route::Given, _) => Self::Serve,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::*;
    use super::*;

    const TIMINGS: [Timing; 4] = [Timing::Now, Timing::Read, Timing::Stale, Timing::Clock];

    /// Returns the decisions without a leader, on the leader and on a follower.
    fn on_each_node(route: Route, timing: Timing, reachability: Reachability) -> [Admission; 3] {
        [KnownLeader::None, KnownLeader::ThisNode, KnownLeader::OtherNode]
            .map(|leader| Admission::decide(route, timing, leader, || reachability))
    }

    #[test]
    fn follower_redirects_only_a_client_that_can_reach_the_leader() {
        for (reachability, on_follower) in [
            (Reachability::Direct, Redirect),
            (Reachability::Unresponsive, AwaitBetterLeader),
            (Reachability::OnlyByRelay, AwaitLinkToLeader),
        ] {
            for timing in TIMINGS {
                let decisions = on_each_node(Route::Leader, timing, reachability);
                assert_eq!(decisions, [AwaitLeader, Serve, on_follower], "{timing:?}");
            }
        }
    }

    #[test]
    fn request_for_any_node_waits_only_if_no_leader_can_confirm_its_read_index() {
        for reachability in
            [Reachability::Direct, Reachability::Unresponsive, Reachability::OnlyByRelay]
        {
            for route in [Route::Any, Route::Given] {
                let decide = |timing| on_each_node(route, timing, reachability);
                assert_eq!(decide(Timing::Read), [AwaitLeader, Serve, Serve]);
                for timing in [Timing::Now, Timing::Stale, Timing::Clock] {
                    assert_eq!(decide(timing), [Serve; 3], "{route:?}, {timing:?}");
                }
            }
        }
    }

    #[test]
    fn leader_does_not_look_up_its_address_for_a_write() {
        let look_up = || panic!("each put would pay for this");
        let decision =
            Admission::decide(Route::Leader, Timing::Now, KnownLeader::ThisNode, look_up);
        assert_eq!(decision, Serve);
    }
}
