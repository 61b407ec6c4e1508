//! Measures how long turns take, and detects stalls of the event loop.

use kvstore_core::time::{Duration, Instant};
use kvstore_process::LineLimit;
use kvstore_process::histogram::Histogram;
use log::warn;

/// Timing state and statistics for the turns of the event loop.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    heartbeat: Duration,
    /// When the current turn began, which is when its poll returned.
    began: Instant,
    /// The deadline of the poll that preceded the current turn.
    wake: Instant,
    /// Whether the last turn took longer than the heartbeat interval, or the poll was interrupted.
    is_stalled: bool,
    pub(crate) durations: Histogram,
    /// How many turns took longer than the heartbeat interval.
    pub(crate) long: u64,
    lines: LineLimit,
}

impl Turns {
    /// Creates a tracker that counts a turn as long if it takes more than `heartbeat`.
    pub(crate) fn new(heartbeat: Duration, now: Instant) -> Self {
        Self { heartbeat, began: now, wake: Instant::MAX, ..Self::default() }
    }

    /// Records that a poll was interrupted by a signal, or because the process was stopped and
    /// resumed.
    pub(crate) fn on_interrupted(&mut self) {
        self.is_stalled = true;
    }

    /// Starts a turn at `now`. Returns whether the loop has stalled, in which case more input may
    /// have arrived than the poll reported.
    pub(crate) fn is_late(&mut self, now: Instant) -> bool {
        self.began = now;
        std::mem::take(&mut self.is_stalled) || self.paused_since(now).is_some()
    }

    /// If a turn that starts at `now` has missed the last poll's deadline by more than a heartbeat
    /// interval, returns that deadline as the start of the pause.
    pub(crate) fn paused_since(&self, now: Instant) -> Option<Instant> {
        (now.since(self.wake) > self.heartbeat).then_some(self.wake)
    }

    /// Ends the current turn, and counts and logs it if it was long. `wake` is the deadline of the
    /// next poll. Returns when the turn began, if it was long.
    pub(crate) fn end(&mut self, now: Instant, wake: Option<Instant>) -> Option<Instant> {
        self.wake = wake.map_or(Instant::MAX, |wake| wake.max(now));
        let took = now.since(self.began);
        self.durations.record(took, 1);
        if took <= self.heartbeat {
            return None;
        }
        self.is_stalled = true;
        self.long += 1;
        if self.lines.take(now) {
            warn!(
                "an event loop turn took {} ms, longer than the heartbeat interval of {} ms ({} \
                 long turns so far); check for a paused or overloaded machine",
                took.as_millis(),
                self.heartbeat.as_millis(),
                self.long
            );
        }
        Some(self.began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(30);

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn poll_that_returns_long_after_its_timer_is_late() {
        let mut turns = Turns::new(HEARTBEAT, at(0));
        let mut is_late = |ended, wake, now| {
            turns.began = at(ended);
            turns.end(at(ended), wake);
            turns.is_late(at(now))
        };
        assert!(!is_late(0, Some(at(100)), 100));
        assert!(!is_late(100, Some(at(200)), 230));
        assert!(is_late(230, Some(at(300)), 331));
        assert!(
            is_late(400, Some(at(350)), 431),
            "a deadline in the past counts from the end of the turn"
        );
        assert!(!is_late(431, None, 900), "a poll without a deadline is never late");
    }

    #[test]
    fn turn_after_a_long_one_is_late_once() {
        let mut turns = Turns::new(HEARTBEAT, at(0));
        turns.is_late(at(0));
        turns.end(at(31), None);
        assert!(turns.is_late(at(31)));
        assert!(!turns.is_late(at(31)));
        assert_eq!(turns.long, 1);
    }

    #[test]
    fn interrupted_poll_is_late_however_short_it_was() {
        let mut turns = Turns::new(HEARTBEAT, at(0));
        turns.on_interrupted();
        assert!(turns.is_late(at(1)));
    }
}
