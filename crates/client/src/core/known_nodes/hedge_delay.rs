//! Shortens the hedge delay for a cluster whose election timeout is shorter than the default.
//!
//! Such a cluster replaces an unresponsive leader before [`LEADER_HEDGE_DELAY`] has passed, so the
//! client would be the slowest part of a failover.

use kvstore_core::time::Duration;

use super::{KnownNodes, LEADER_HEDGE_DELAY};

/// The shortest hedge delay, whatever a server hello says. A healthy node's process can wait this
/// long for a core.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(10);

impl KnownNodes {
    /// Returns the longest election timeout that a connected node has reported, if any has.
    pub(in crate::core) fn election_timeout(&self) -> Option<Duration> {
        self.nodes.iter().filter(|node| node.is_up()).filter_map(|node| node.election_timeout).max()
    }

    /// Returns how long to wait for a dial, and at least how long to wait for the leader, before
    /// also trying other nodes.
    ///
    /// The delay is two thirds of the election timeout, so that a request already waits on the
    /// followers when one of them wins. It is at least twice the round trip to each connected node,
    /// and at most [`LEADER_HEDGE_DELAY`].
    pub(in crate::core) fn base_hedge_delay(&self) -> Duration {
        let Some(election_timeout) = self.election_timeout() else { return LEADER_HEDGE_DELAY };
        let connected = self.nodes.iter().filter(|node| node.is_up());
        let delay =
            connected.map(|node| node.round_trip * 2).fold(election_timeout * 2 / 3, Ord::max);
        delay.clamp(MIN_HEDGE_DELAY, LEADER_HEDGE_DELAY)
    }
}
