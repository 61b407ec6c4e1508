//! Decides when each benchmark request is due, and when the run ends.

use kvstore_core::time::{Duration, Instant};

/// The condition that ends a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum StopCondition {
    /// Stop this long after the start.
    Elapsed(Duration),
    /// Stop after this many requests.
    Count(u64),
}

/// The schedule of a benchmark run's requests.
///
/// In a closed loop, a request is due as soon as a client has capacity for it. In an open loop
/// (`--rate`), request n is due n / rate seconds after the start, and any wait for capacity counts
/// towards its latency.
pub(super) struct Pace {
    began: Instant,
    /// Requests per second for an open loop, or `None` for a closed loop.
    rate: Option<u64>,
    until: StopCondition,
    /// When the run was stopped early, or `Instant::MAX` if it was not.
    stopped_at: Instant,
    taken: u64,
}

impl Pace {
    pub(super) fn new(began: Instant, rate: Option<u64>, until: StopCondition) -> Self {
        Self { began, rate, until, stopped_at: Instant::MAX, taken: 0 }
    }

    /// Returns when the next request is due, or `None` if the run is over.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let due = self.rate.map_or(now, |rate| self.intended(rate));
        let goes_on = match self.until {
            StopCondition::Count(count) => self.taken < count,
            // No request is sent after the run's time is up, even one that was due earlier.
            // `unsent` counts the requests that were left out.
            StopCondition::Elapsed(time) => due.max(now) < self.began + time,
        };
        (goes_on && now < self.stopped_at).then_some(due)
    }

    /// Counts the next request as sent, and returns its number, from 0. Call this only once the
    /// time that `due` returned has been reached.
    pub(super) fn take(&mut self) -> u64 {
        self.taken += 1;
        self.taken - 1
    }

    /// Stops the run early: no requests are due from `now` on.
    pub(super) fn stop(&mut self, now: Instant) {
        self.stopped_at = self.stopped_at.min(now);
    }

    /// Returns how many requests of an open loop were due but never sent. Call this after the run.
    pub(super) fn unsent(&self) -> u64 {
        let Some(rate) = self.rate else { return 0 };
        let until_stopped = self.stopped_at.since(self.began);
        let due_within = |time: Duration| {
            let due = u128::from(rate) * time.as_nanos() / 1_000_000_000;
            u64::try_from(due).unwrap_or(u64::MAX)
        };
        let due = match self.until {
            StopCondition::Elapsed(time) => due_within(time.min(until_stopped)),
            StopCondition::Count(count) => due_within(until_stopped).min(count),
        };
        due.saturating_sub(self.taken)
    }

    fn intended(&self, rate: u64) -> Instant {
        let nanos = u128::from(self.taken) * 1_000_000_000 / u128::from(rate);
        self.began + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: Instant = Instant::from_millis(1_000);

    #[test]
    fn open_loop_stays_evenly_spaced_when_running_late() {
        let mut pace = Pace::new(BEGIN, Some(100), StopCondition::Elapsed(Duration::from_secs(1)));
        let late = Instant::from_millis(1_700);
        let due: Vec<u64> = std::iter::from_fn(|| {
            let due = pace.due(late)?.as_millis();
            pace.take();
            Some(due)
        })
        .take(3)
        .collect();
        assert_eq!(due, [1_000, 1_010, 1_020]);
        assert_eq!(pace.due(Instant::from_millis(2_000)), None);
        assert_eq!(pace.unsent(), 97);
    }

    #[test]
    fn stopped_open_loop_counts_only_requests_due_before_the_stop() {
        let at = Instant::from_millis(2_000);
        let after_70 = |until| {
            let mut pace = Pace::new(BEGIN, Some(100), until);
            for _ in 0..70 {
                pace.take();
            }
            pace.stop(at);
            pace.stop(Instant::from_millis(3_000));
            assert_eq!(pace.due(at), None);
            pace.unsent()
        };
        assert_eq!(after_70(StopCondition::Elapsed(Duration::from_secs(10))), 30);
        assert_eq!(after_70(StopCondition::Count(1_000)), 30);
        assert_eq!(after_70(StopCondition::Count(80)), 10);
        assert_eq!(after_70(StopCondition::Count(70)), 0, "all requests were sent before the stop");
        assert_eq!(
            after_70(StopCondition::Elapsed(Duration::from_millis(800))),
            10,
            "the run had ended before the stop"
        );
    }

    #[test]
    fn closed_loop_is_due_immediately_until_the_count_is_reached() {
        let mut pace = Pace::new(BEGIN, None, StopCondition::Count(2));
        let now = Instant::from_millis(5_000);
        assert_eq!(pace.due(now), Some(now));
        pace.take();
        pace.take();
        assert_eq!((pace.due(now), pace.unsent()), (None, 0));
    }
}
