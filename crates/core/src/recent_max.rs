//! The longest of the recent delays.

use crate::time::{Duration, Instant};

/// The longest duration among the samples of the current and the previous window.
///
/// A sample is therefore remembered for at least one window. Only later samples make it expire, so
/// an owner that has been idle still knows its last delays.
#[derive(Clone, Copy, Debug)]
pub struct RecentMax {
    window: Duration,
    window_ends: Instant,
    current: Duration,
    previous: Duration,
}

impl RecentMax {
    /// Creates a maximum without samples, whose windows last for `window`.
    #[must_use]
    pub const fn new(window: Duration) -> Self {
        let none = Duration::ZERO;
        Self { window, window_ends: Instant::ZERO, current: none, previous: none }
    }

    /// Adds a sample that was taken at `now`.
    pub fn record(&mut self, now: Instant, sample: Duration) {
        if now >= self.window_ends {
            self.window_ends = now + self.window;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current = self.current.max(sample);
    }

    /// Returns the longest recent sample, or zero if there is none.
    #[must_use]
    pub fn get(&self) -> Duration {
        self.current.max(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_lasts_until_the_end_of_the_next_window_that_has_samples() {
        let mut max = RecentMax::new(Duration::from_millis(10));
        let after = [(0, 7), (9, 1), (10, 2), (19, 1), (500, 1), (510, 0)].map(|(at, sample)| {
            max.record(Instant::from_millis(at), Duration::from_millis(sample));
            max.get().as_millis()
        });
        assert_eq!(after, [7, 7, 7, 7, 2, 1]);
    }
}
