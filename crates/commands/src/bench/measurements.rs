//! The benchmark's counters and latency histograms.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use kvstore_client::Error;
use kvstore_core::time::{Duration, Instant, nanos};
use kvstore_protocol::client::Outcome;

/// The largest latency that the histogram can hold. Longer ones are clamped to it.
const LONGEST: Duration = Duration::from_secs(3_600);

/// A histogram of latencies in nanoseconds, accurate to three significant digits.
#[derive(Debug)]
pub(super) struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(
            Histogram::new_with_max(LONGEST.as_nanos() as u64, 3)
                .expect("the histogram supports three significant digits"),
        )
    }
}

impl Latencies {
    pub(super) fn record(&mut self, latency: Duration) {
        self.0.saturating_record(nanos(latency));
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency in microseconds at the quantile `share` (0 to 1), or zero if there are
    /// no samples.
    pub(super) fn at(&self, share: f64) -> f64 {
        self.0.value_at_quantile(share) as f64 / 1e3
    }

    /// Returns the highest latency in microseconds.
    pub(super) fn max(&self) -> f64 {
        self.0.max() as f64 / 1e3
    }
}

/// The measurements of one progress interval.
#[derive(Debug)]
pub(super) struct Interval {
    /// The end of the interval, measured from the start of the run.
    pub(super) at: Duration,
    /// The duration of the interval.
    pub(super) length: Duration,
    pub(super) responses: u64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) max_us: f64,
    /// The number of errors and unknown outcomes.
    pub(super) failures: u64,
}

/// The measurements of a whole run.
///
/// Invariant: `began` is no later than the last response, which is no later than `ended`.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    pub(super) latencies: Latencies,
    /// The number of successful responses, including "not found" and mismatches.
    pub(super) responses: u64,
    pub(super) not_found: u64,
    pub(super) mismatches: u64,
    /// The number of requests that certainly failed, by error name.
    pub(super) errors: BTreeMap<&'static str, u64>,
    pub(super) first_error: Option<Error>,
    /// The number of writes with an unknown outcome.
    pub(super) unknown: u64,
    /// The number of retries of requests that eventually succeeded.
    pub(super) resent: u64,
    /// The number of requests that `--rate` scheduled, but that were not sent before the run ended.
    pub(super) unsent: u64,
    /// The total length of the intervals since the last one that had a response.
    pub(super) outage: Duration,
    pub(super) intervals: Vec<Interval>,
    recent: Latencies,
    began: Instant,
    /// When the latest response arrived, or the start of the run if none has.
    last_response: Instant,
    /// When the run ended, or the time of the latest response while it is still running.
    ended: Instant,
    /// The longest time in which no client got a response, including the gaps at the start and end
    /// of the run.
    pub(super) longest_gap: Duration,
    interval_began: Instant,
    failures_before: u64,
}

impl Measurements {
    pub(super) fn new(now: Instant) -> Self {
        Self { began: now, last_response: now, ended: now, interval_began: now, ..Self::default() }
    }

    pub(super) fn on_response(
        &mut self,
        now: Instant,
        latency: Duration,
        outcome: Outcome,
        attempts: u32,
    ) {
        self.responses += 1;
        self.resent += u64::from(attempts.saturating_sub(1));
        match outcome {
            Outcome::NotFound => self.not_found += 1,
            Outcome::Mismatch { .. } => self.mismatches += 1,
            _ => {}
        }
        self.latencies.record(latency);
        self.recent.record(latency);
        self.on_end(now);
        self.last_response = now;
    }

    /// Records `now` as the end of the run. The time since the last response counts towards the
    /// longest gap between responses.
    pub(super) fn on_end(&mut self, now: Instant) {
        let gap = now.since(self.last_response);
        self.longest_gap = self.longest_gap.max(gap);
        self.ended = now;
    }

    pub(super) fn on_error(&mut self, error: Error) {
        match error {
            Error::Unknown { .. } => self.unknown += 1,
            _ => *self.errors.entry(error.code()).or_default() += 1,
        }
        self.first_error.get_or_insert(error);
    }

    /// Finishes the current progress interval, starts the next one, and returns the finished one.
    pub(super) fn end_interval(&mut self, now: Instant) -> &Interval {
        let failures = self.failures();
        let interval = Interval {
            at: now.since(self.began),
            length: now.since(self.interval_began),
            responses: self.recent.count(),
            p50_us: self.recent.at(0.5),
            p99_us: self.recent.at(0.99),
            max_us: self.recent.max(),
            failures: failures - self.failures_before,
        };
        self.outage =
            if interval.responses > 0 { Duration::ZERO } else { self.outage + interval.length };
        self.recent.0.reset();
        self.interval_began = now;
        self.failures_before = failures;
        self.intervals.push_mut(interval)
    }

    pub(super) fn interval_has_responses(&self) -> bool {
        self.recent.count() > 0
    }

    pub(super) fn failures(&self) -> u64 {
        self.errors.values().sum::<u64>() + self.unknown
    }

    /// Returns the time from the start of the run to its end.
    pub(super) fn duration(&self) -> Duration {
        self.ended.since(self.began)
    }

    pub(super) fn responses_per_second(&self) -> f64 {
        self.responses as f64 / self.duration().as_secs_f64().max(1e-9)
    }
}

impl Interval {
    pub(super) fn responses_per_second(&self) -> f64 {
        self.responses as f64 / self.length.as_secs_f64().max(1e-9)
    }
}

#[cfg(test)]
mod tests {
    use kvstore_client::Rejection;

    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn longest_gap_is_measured_between_responses_to_any_client() {
        let mut measurements = Measurements::new(at(1_000));
        for millis in [1_010, 1_020, 1_320, 1_330] {
            measurements.on_response(at(millis), Duration::from_millis(1), Outcome::Done, 1);
        }
        assert_eq!(measurements.longest_gap, Duration::from_millis(300));
        assert_eq!(measurements.duration(), Duration::from_millis(330));
        measurements.on_end(at(2_000));
        assert_eq!(
            measurements.longest_gap,
            Duration::from_millis(670),
            "the gap at the end of the run counts"
        );
        assert_eq!(measurements.duration(), Duration::from_secs(1));
    }

    #[test]
    fn intervals_add_up_to_the_whole() {
        let mut measurements = Measurements::new(at(0));
        measurements.on_response(at(10), Duration::from_micros(100), Outcome::NotFound, 3);
        measurements.on_error(Rejection::Busy.error(String::new()));
        let first = measurements.end_interval(at(1_000));
        assert_eq!((first.responses, first.failures), (1, 1));
        assert!((first.p50_us - 100.0).abs() < 0.1, "{first:?}");
        measurements.on_response(at(1_500), Duration::from_micros(300), Outcome::Done, 1);
        measurements.on_error(Error::unexpected_result());
        let second = measurements.end_interval(at(2_000));
        assert_eq!(
            (second.responses, second.failures, second.length),
            (1, 1, Duration::from_secs(1))
        );
        assert!((second.p50_us - 300.0).abs() < 0.3, "{second:?}");
        assert_eq!(
            (
                measurements.responses,
                measurements.not_found,
                measurements.resent,
                measurements.failures()
            ),
            (2, 1, 2, 2)
        );
    }
}
