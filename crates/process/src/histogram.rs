//! A latency histogram with fixed buckets. It is small enough to keep many of them, and maps
//! directly to a Prometheus histogram.

use std::time::Duration;

/// Inclusive upper bounds of the default buckets, in nanoseconds: a 1-2-5 series from 50 us (fine
/// enough to compare fast disks) to 5 s. Integer bounds keep recording cheap.
const BOUNDS: [u64; 16] = [
    50_000,
    100_000,
    200_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    20_000_000,
    50_000_000,
    100_000_000,
    200_000_000,
    500_000_000,
    1_000_000_000,
    2_000_000_000,
    5_000_000_000,
];

/// Returns bounds for [`Histogram::with_bounds`] that start at `first` nanoseconds, and double each
/// time.
pub const fn doubling_bounds(first: u64) -> [u64; BOUNDS.len()] {
    let mut bounds = [first; _];
    let mut at = 1;
    while at < bounds.len() {
        bounds[at] = bounds[at - 1] * 2;
        at += 1;
    }
    bounds
}

/// Counts durations in buckets. By default, they range from 50 us to 5 s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One count per bucket, followed by one for durations above the highest bound.
    counts: [u64; BOUNDS.len() + 1],
    nanos: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self::with_bounds(&BOUNDS)
    }
}

impl Histogram {
    /// Creates a histogram whose buckets have these inclusive upper bounds, in nanoseconds.
    ///
    /// # Panics
    /// If there are more than 16 bounds, or they are not in ascending order.
    pub fn with_bounds(bounds: &'static [u64]) -> Self {
        assert!(bounds.len() <= BOUNDS.len() && bounds.is_sorted(), "invalid bounds: {bounds:?}");
        Self { bounds, counts: [0; _], nanos: 0 }
    }

    /// Records `times` samples, each of duration `took`.
    pub fn record(&mut self, took: Duration, times: u64) {
        let nanos = kvstore_core::time::nanos(took);
        let class = self.bounds.iter().take_while(|bound| nanos > **bound).count();
        self.counts[class] += times;
        self.nanos = self.nanos.saturating_add(nanos.saturating_mul(times));
    }

    /// Returns each bucket's upper bound with the cumulative number of samples at or below it.
    pub fn cumulative_buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        let sums = self.counts.iter().scan(0, |sum, count| {
            *sum += count;
            Some(*sum)
        });
        self.bounds.iter().copied().map(Duration::from_nanos).zip(sums)
    }

    /// Returns the total number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all recorded durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let mut histogram = Histogram::default();
        histogram.record(Duration::from_micros(50), 2);
        histogram.record(Duration::from_nanos(50_001), 1);
        histogram.record(Duration::from_secs(6), 1);
        let counts: Vec<u64> = histogram.cumulative_buckets().map(|(_, count)| count).collect();
        assert_eq!((&counts[..2], counts[15], histogram.count()), (&[2, 3][..], 3, 4));
        assert_eq!(histogram.sum(), Duration::from_nanos(6_000_150_001));
        assert_eq!(size_of::<Histogram>(), 160);
        let bounds: Vec<u128> =
            histogram.cumulative_buckets().map(|(bound, _)| bound.as_micros()).collect();
        assert_eq!(bounds[..5], [50, 100, 200, 500, 1_000]);
        assert_eq!(bounds[13..], [1_000_000, 2_000_000, 5_000_000]);
    }
}
