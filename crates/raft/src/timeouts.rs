//! Election timeouts that follow the delays that a node observes.
//!
//! A short timeout replaces a frozen leader quickly. On machines that pause, or over a long round
//! trip, it also replaces leaders that are no worse than their successors. Each node therefore
//! records *stalls*: long waits for the leader or for a quorum, which ended without a new term.
//! While stalls recur, the timeouts are long enough to outlast them. They return to the configured
//! values within [`MEMORY`].
//!
//! A wait ends with a message, and counts only if the link to its sender stayed up throughout. A
//! wait that includes a lost connection says nothing about the delays on a working one. The links
//! to other members do not matter.
//!
//! Syncs that are slow all the time count as stalls too. An election needs several of them, so it
//! is then cheaper to wait for a leader that has paused.
//!
//! A single stall changes nothing, and nor does a leader that froze and was replaced. The next
//! failover is then as fast as the first.
//!
//! A short timeout gains nothing if the connected voters are a majority only together with the
//! leader, as when one of three is down. No other leader could be elected then, so the leader and
//! its followers wait for each other for at least [`RETRANSMISSION_TIME`].

use std::cmp::Reverse;

use super::Config;
use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;

/// How long a stall is remembered. Stalls are long and do not overlap, so this also limits their
/// number.
const MEMORY: Duration = Duration::from_secs(20);
/// A wait of more than this many maximum election timeouts is an outage, which no timeout should
/// outlast.
const OUTAGE_TIMEOUTS: u32 = 6;
/// The time in which TCP retransmits a lost packet three times, after waits of 200, 400 and 800 ms.
/// TCP delivers nothing that follows the packet until a retransmission arrives.
pub(super) const RETRANSMISSION_TIME: Duration = Duration::from_millis(1_500);

/// A long wait for a message from another member, or for the local disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The member whose message ended the wait, or this node if its process or its disk was
    /// stalled.
    pub member: Member,
    /// How long the wait lasted.
    pub length: Duration,
    /// When the wait ended.
    pub ended: Instant,
}

/// The recent stalls of one node.
///
/// Invariant: `stalls` is sorted by length, longest first.
#[derive(Debug, Default)]
pub(super) struct Timeouts {
    stalls: Vec<Stall>,
    /// When this node last heard from a quorum, if it has stepped down in the current term.
    pub(super) quorum_heard_at: Option<Instant>,
}

impl Timeouts {
    /// Records that this node waited for `member` from `began` until `now`.
    pub(super) fn observe(
        &mut self,
        config: &Config,
        member: Member,
        began: Instant,
        now: Instant,
    ) {
        self.record(config, Stall { member, length: now.since(began), ended: now });
    }

    fn record(&mut self, config: &Config, stall: Stall) {
        let Stall { length, ended, .. } = stall;
        let is_stall = with_margin(length) > config.election_min
            && length <= config.election_max * OUTAGE_TIMEOUTS;
        if is_stall && self.stalls.iter().all(|earlier| earlier.ended + length <= ended) {
            self.stalls.push(stall);
            self.stalls.sort_by_key(|stall| Reverse(stall.length));
            self.forget_old(ended);
        }
    }

    /// Records that a local log write has ended at `now`, on a disk whose writes usually take
    /// `typical`. That counts as a stall if it is long enough.
    pub(super) fn on_write(&mut self, config: &Config, typical: Duration, now: Instant) {
        let length = typical.min(config.election_max * OUTAGE_TIMEOUTS);
        self.record(config, Stall { member: config.member, length, ended: now });
    }

    pub(super) fn forget_old(&mut self, now: Instant) {
        self.stalls.retain(|stall| now.since(stall.ended) < MEMORY);
    }

    /// Returns the second longest stall, which is the longest that has recurred.
    pub(super) fn recurring(&self) -> Option<Stall> {
        self.stalls.get(1).copied()
    }

    /// Returns the time to add to the configured election timeouts.
    pub(super) fn extension(&self, config: &Config) -> Duration {
        self.recurring()
            .map_or(Duration::ZERO, |stall| with_margin(stall.length) - config.election_min)
    }
}

/// Returns a timeout that outlasts stalls of about this `length`.
fn with_margin(length: Duration) -> Duration {
    length.saturating_add(length / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the extension in milliseconds at time `now`, after waits with the given starts and
    /// ends.
    fn extension_after(waits: &[(u64, u64)], now: u64) -> u128 {
        let config = Config::new(Member::default(), 0);
        let mut timeouts = Timeouts::default();
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        for (began, ended) in waits {
            timeouts.observe(&config, Member::default(), at(*began), at(*ended));
        }
        timeouts.forget_old(at(now));
        timeouts.extension(&config).as_millis()
    }

    #[test]
    fn recurring_stalls_extend_the_timeouts_until_they_are_forgotten() {
        let waits = [(0, 900), (2_000, 2_400), (3_000, 3_200)];
        assert_eq!([4_000, 21_000, 22_400].map(|now| extension_after(&waits, now)), [450, 150, 0]);
    }

    #[test]
    fn short_waits_outages_and_a_single_stall_extend_nothing() {
        assert_eq!(extension_after(&[(0, 100), (100, 200)], 200), 0);
        assert_eq!(extension_after(&[(0, 2_000), (3_000, 5_000)], 5_000), 0);
        assert_eq!(extension_after(&[(0, 400), (30, 400), (60, 401)], 500), 0);
    }
}
