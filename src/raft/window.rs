//! How much is under way to one follower, and how much may be.
//!
//! Entries are pipelined: the next leave before the last are acknowledged. But a heartbeat waits
//! behind all that left before it: in sockets, on the link, and for the follower's disk. So the
//! window follows the heartbeats. It begins with as much as one AppendEntries holds; it doubles when a
//! heartbeat was answered so soon that it would be in time behind twice as much, too; and as soon as an answer
//! is late, it holds a quarter of one AppendEntries. On a link or at a disk that cannot take more in that time, a
//! heartbeat therefore waits behind no more than that. Only its waiting counts, not what the way itself takes,
//! however long that is: a follower loses patience with heartbeats that come at longer intervals than they
//! left, not with those that come from far away.
//!
//! The window also tells how much of a [snapshot](super::snapshots) may be under way, for the same reasons. At its
//! narrowest that is one chunk.

use std::collections::VecDeque;

use super::config::Config;
use crate::time::{Duration, Instant};
use crate::types::LogIndex;

/// What is under way to one follower.
///
/// Invariants: what is under way lies in the order of the log; its bytes are within `width`, unless it
/// is one single entry, or left when the window was wider; `width` never exceeds the configured bytes.
#[derive(Clone, Debug)]
pub(super) struct Window {
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Bytes that may be under way.
    width: usize,
    /// The heartbeat whose time is taken: one after the other.
    timed: Option<TimedHeartbeat>,
    /// What the way there and back takes: the shortest time of a heartbeat with nothing before it.
    round_trip: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct TimedHeartbeat {
    round: u64,
    left_at: Instant,
    /// Bytes that were under way before it.
    behind: usize,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    last_index: LogIndex,
    bytes: usize,
}

impl Window {
    /// Nothing is under way, and nothing is known of the link.
    pub(super) fn new(config: &Config) -> Self {
        let width = config.max_append_bytes.min(config.window_bytes);
        Self { in_flight: VecDeque::new(), in_flight_bytes: 0, width, timed: None, round_trip: None }
    }

    /// Whether nothing is under way.
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Bytes of entries under way.
    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Whether an AppendEntries may leave that begins with an entry of so many bytes.
    pub(super) fn has_capacity(&self, config: &Config, entry_bytes: usize) -> bool {
        let fits = self.in_flight_bytes.saturating_add(entry_bytes) <= self.width;
        self.is_empty() || (fits && self.in_flight.len() < config.window_messages)
    }

    /// Bytes of entries in the next AppendEntries, at most, but for a single larger entry.
    pub(super) fn available(&self, config: &Config) -> usize {
        self.width.saturating_sub(self.in_flight_bytes).min(config.max_append_bytes)
    }

    /// Bytes that may be under way, but for a single entry or chunk that is larger.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// Entries up to this one have left.
    pub(super) fn on_sent(&mut self, last_index: LogIndex, bytes: usize) {
        self.in_flight.push_back(InFlight { last_index, bytes });
        self.in_flight_bytes += bytes;
    }

    /// The follower has everything up to here.
    pub(super) fn on_match(&mut self, match_index: LogIndex) {
        while let Some(sent) = self.in_flight.pop_front_if(|sent| sent.last_index <= match_index) {
            self.in_flight_bytes -= sent.bytes;
        }
    }

    /// What was under way may be lost: it is no longer counted.
    pub(super) fn clear(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// A heartbeat leaves, behind so many bytes. If an earlier one has no answer by now, too much was under way
    /// before it.
    pub(super) fn on_heartbeat(&mut self, config: &Config, now: Instant, round: u64, behind: usize) {
        let timed = self.timed.get_or_insert(TimedHeartbeat { round, left_at: now, behind });
        if now.since(timed.left_at) >= timeout(config) + self.round_trip.unwrap_or_default() {
            self.width = narrowest(config);
        }
    }

    /// The follower answered a heartbeat. If all the way had grown with the window, would it still have
    /// been in time?
    pub(super) fn on_heartbeat_answered(&mut self, config: &Config, now: Instant, round: u64) {
        let Some(timed) = self.timed.take_if(|timed| timed.round <= round) else { return };
        let took = now.since(timed.left_at);
        if timed.behind == 0 {
            self.round_trip = Some(self.round_trip.map_or(took, |shortest| shortest.min(took)));
        }
        let waited = took.saturating_sub(self.round_trip.unwrap_or_default()).as_nanos();
        let twice = self.width.saturating_mul(2);
        // It may have left an interval later than what it waited for, when some of that had arrived.
        let most = (timeout(config) - config.heartbeat).as_nanos();
        if waited * (twice as u128) < most * (timed.behind as u128) {
            self.width = twice.min(config.window_bytes);
        }
    }
}

/// How long a heartbeat may wait behind what left before it: less than the shortest election timeout.
fn timeout(config: &Config) -> Duration {
    config.heartbeat * 3
}

fn narrowest(config: &Config) -> usize {
    config.max_append_bytes.min(config.window_bytes) / 4
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::entry::Member;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn width_is_kept_where_the_answer_to_a_later_heartbeat_came_in_time() {
        let config = Config::new(Member::default(), 0);
        let mut window = Window::new(&config);
        let full = config.max_append_bytes;
        window.on_sent(LogIndex(1), full);
        window.on_heartbeat(&config, at(0), 1, full);
        window.on_heartbeat_answered(&config, at(1), 1);
        assert!(window.has_capacity(&config, 1), "twice as much");
        window.on_heartbeat(&config, at(10), 2, full);
        window.on_heartbeat_answered(&config, at(12), 3);
        window.on_heartbeat(&config, at(110), 4, full);
        assert!(window.has_capacity(&config, 1), "the answer that was lost says nothing any more");
        window.on_heartbeat(&config, at(200), 5, full);
        assert!(!window.has_capacity(&config, 1), "one that has no answer for three intervals does");
    }

    #[test]
    fn width_never_exceeds_what_is_configured() {
        let config = Config::new(Member::default(), 0);
        let mut window = Window::new(&config);
        window.on_sent(LogIndex(1), config.window_bytes);
        for round in 1..20 {
            window.on_heartbeat(&config, at(round), round, config.window_bytes);
            window.on_heartbeat_answered(&config, at(round), round);
        }
        assert!(!window.has_capacity(&config, 1));
    }

    /// Answers to heartbeats that left at these times: 100 ms are the way, and longer than patience lasts.
    #[test]
    fn width_on_a_long_way_is_that_of_what_waits_and_not_of_the_way() {
        let config = Config::new(Member::default(), 0);
        let mut window = Window::new(&config);
        let mut response = |round, behind, took| {
            window.on_heartbeat(&config, at(round * 1_000), round, behind);
            window.on_heartbeat_answered(&config, at(round * 1_000 + took), round);
            window.width / config.max_append_bytes
        };
        assert_eq!(response(1, 0, 100), 1, "nothing was under way: that tells how long the way is");
        assert_eq!(response(2, config.max_append_bytes, 110), 2);
        assert_eq!(response(3, 2 * config.max_append_bytes, 120), 4);
        assert_eq!(response(4, 4 * config.max_append_bytes, 150), 4, "behind twice as much it would be late");
    }
}
