//! Simulated node clocks. Each has a different origin and runs slightly fast or slow.

use kvstore_core::time::{Duration, Instant};

/// A node's monotonic clock, as a function of the world's time.
///
/// Invariant: it never goes back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalClock {
    began: Instant,
    origin: Instant,
    /// Local nanoseconds per million nanoseconds of world time.
    rate: u64,
}

impl LocalClock {
    /// Returns a clock that shows `origin` at world time `now`.
    pub(crate) fn new(now: Instant, origin: Instant, rate: u64) -> Self {
        Self { began: now, origin, rate }
    }

    /// Returns the local time at world time `now`.
    pub(crate) fn at(&self, now: Instant) -> Instant {
        let nanos =
            u128::from(now.since(self.began).as_nanos() as u64) * u128::from(self.rate) / 1_000_000;
        self.origin + Duration::from_nanos(nanos as u64)
    }

    /// Returns the earliest world time at which the clock shows at least `local`.
    pub(crate) fn when(&self, local: Instant) -> Instant {
        let nanos = local.since(self.origin).as_nanos() * 1_000_000;
        let nanos = nanos.div_ceil(u128::from(self.rate));
        self.began + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Moves the clock forward.
    pub(crate) fn jump(&mut self, by: Duration) {
        self.origin += by;
    }
}
