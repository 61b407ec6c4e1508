//! Remembers roughly when the store reached each revision. The history has the exact times, but by
//! default only for ten minutes, and a lock that is stuck is often much older.

use kvstore_core::types::{ClusterTime, Revision};

/// The shortest time between two samples, in milliseconds.
const MIN_GAP_MS: u64 = 10_000;
/// A sample is dropped once the gap between its two neighbours is at most the age of the newer
/// neighbour divided by this number.
const AGE_DIVISOR: u64 = 16;

/// Samples of the store's revision at some cluster times. Older samples are further apart, so a
/// year takes fewer than 500.
///
/// Invariant: both the revisions and the times ascend strictly.
#[derive(Default)]
pub(crate) struct RevisionTimes(Vec<(Revision, ClusterTime)>);

impl RevisionTimes {
    /// Notes that the store had reached `revision` at the cluster time `now`.
    pub(crate) fn observe(&mut self, revision: Revision, now: ClusterTime) {
        let samples = &mut self.0;
        if samples.last().is_some_and(|last| revision <= last.0 || now.0 < last.1.0 + MIN_GAP_MS) {
            return;
        }
        samples.push((revision, now));
        for at in (1..samples.len() - 1).rev() {
            let (before, after) = (samples[at - 1].1.0, samples[at + 1].1.0);
            if after - before <= (now.0 - after) / AGE_DIVISOR {
                samples.remove(at);
            }
        }
    }

    /// Returns a lower limit on the time from `revision` until `now`, in milliseconds.
    pub(crate) fn min_age_ms(&self, revision: Revision, now: ClusterTime) -> u64 {
        let first_later = self.0.get(self.0.partition_point(|sample| sample.0 < revision));
        first_later.map_or(0, |(_, time)| now.0.saturating_sub(time.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_samples_give_a_close_lower_limit_on_every_age() {
        const SECONDS: u64 = 20_000;
        let mut times = RevisionTimes::default();
        for second in 1..=SECONDS {
            times.observe(Revision(second), ClusterTime(second * 1_000));
        }
        assert!(times.0.len() < 200, "{}", times.0.len());
        for second in 1..=SECONDS {
            let age_ms = (SECONDS - second) * 1_000;
            let limit_ms = times.min_age_ms(Revision(second), ClusterTime(SECONDS * 1_000));
            assert!(limit_ms <= age_ms && age_ms - limit_ms <= MIN_GAP_MS + age_ms / AGE_DIVISOR);
        }
    }
}
