//! The *hedge delay*: how long a client waits for a response or a dial before it also tries other
//! nodes.
//!
//! One rule gives the delay for writes, reads and dials. It is twice the longest of these:
//!
//! - the longest recent latency of that kind of request, up to [`CALM_HEDGE_DELAY`];
//! - its average latency, up to [`MAX_HEDGE_DELAY`];
//! - the round trip to each connected node, up to [`CALM_HEDGE_DELAY`].
//!
//! A hedged request makes the followers probe the leader, so a short delay shortens the failover
//! from a frozen leader. But only a read of one key is cheap to repeat. Any other request waits at
//! least [`CALM_HEDGE_DELAY`], because extra attempts would slow a busy node further, and keep a
//! write in doubt. If it is for the leader, the client instead sends a *leader probe* after half of
//! the delay, and hedges that after the other half.

use kvstore_core::time::{Duration, Instant, RecentMax};
use kvstore_wire::raft::DEFAULT_ELECTION_TIMEOUTS;

use super::KnownNodes;

/// The shortest hedge delay. A healthy node's process can wait this long for a core.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(4);
/// The longest hedge delay that a single slow response causes, and the shortest one of a request that
/// is costly to repeat. It is two thirds of the default
/// election timeout, so that a request already waits on the followers when one of them wins.
pub const CALM_HEDGE_DELAY: Duration = Duration::from_millis(100);
/// The longest hedge delay, however slow the responses have been.
pub const MAX_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The latency to assume until one has been measured. It allows for a step of a TLS handshake, and for
/// a sync on a solid-state disk.
const ASSUMED_LATENCY: Duration = Duration::from_millis(6);
/// How long the longest latency is remembered at least.
const MEMORY: Duration = Duration::from_secs(1);

/// The recent latencies of one kind of request.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::core) struct Latency {
    /// An exponential moving average that gives the newest sample a weight of 1/4.
    average: Duration,
    /// This is `None` until there is a sample.
    longest: Option<RecentMax>,
}

impl Latency {
    pub(in crate::core) fn record(&mut self, now: Instant, latency: Duration) {
        self.average = (self.average * 3 + latency) / 4;
        self.longest.get_or_insert(RecentMax::new(MEMORY)).record(now, latency);
    }
}

impl KnownNodes {
    /// Returns the longest election timeout that a connected node has reported, if any has.
    pub(in crate::core) fn election_timeout(&self) -> Option<Duration> {
        self.nodes.iter().filter(|node| node.is_up()).filter_map(|node| node.election_timeout).max()
    }

    /// Returns the hedge delay for requests with this `latency`. A dial has the default one.
    pub(in crate::core) fn hedge_delay(&self, latency: Latency) -> Duration {
        // Nodes with a raised election timeout replace no leader early, so haste would gain nothing.
        let is_raised = self.election_timeout() > Some(DEFAULT_ELECTION_TIMEOUTS[0]);
        let least = if is_raised { CALM_HEDGE_DELAY } else { MIN_HEDGE_DELAY };
        let longest = latency.longest.map_or(ASSUMED_LATENCY, |longest| longest.get());
        let connected = self.nodes.iter().filter(|node| node.is_up());
        let longest = connected.map(|node| node.round_trip).fold(longest, Ord::max);
        let for_longest = (longest * 2).clamp(least, CALM_HEDGE_DELAY);
        (latency.average * 2).clamp(for_longest, MAX_HEDGE_DELAY)
    }
}
