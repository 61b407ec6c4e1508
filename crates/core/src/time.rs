//! Time as a plain value.
//!
//! All time-dependent code takes `now` as an argument, so that the simulator can supply simulated
//! time. In the server library, only [`Clock`] reads the system clock, and only the startup code
//! and the event loop call it.

use std::cell::Cell;
use std::fmt;
use std::ops::{Add, AddAssign};
pub use std::time::Duration;
use std::time::SystemTime;

/// A point in time, in nanoseconds since an origin. For a server, the origin is the start of its
/// process.
///
/// Instants from different processes are not comparable. A `u64` of nanoseconds covers 584 years.
/// Arithmetic saturates, so [`Instant::MAX`] can serve as a deadline that never expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The origin, which is the earliest instant.
    pub const ZERO: Instant = Instant(0);
    /// The latest instant, used as a deadline that never expires.
    pub const MAX: Instant = Instant(u64::MAX);

    /// Returns the instant `nanos` nanoseconds after the origin.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the instant `millis` milliseconds after the origin.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// Returns the nanoseconds since the origin.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds since the origin, rounded down.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Returns the time elapsed from `earlier` to `self`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(nanos(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06} ms", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

/// The system's monotonic clock, as [`Instant`]s measured from the creation of this value.
///
/// Invariant: `now` never goes backwards, even if the system clock does, as on some virtual
/// machines.
#[derive(Clone, Debug)]
pub struct Clock {
    origin: std::time::Instant,
    unix_origin: Duration,
    last: Cell<Instant>,
}

#[expect(clippy::disallowed_methods, reason = "this is the library's only source of time")]
impl Clock {
    /// Creates a clock whose origin is the current time.
    #[must_use]
    pub fn start() -> Self {
        let origin = std::time::Instant::now();
        // The wall clock and the monotonic clock cannot be read at once. A preemption between the
        // two readings makes the origin seem earlier than it was, so take the largest of three.
        let estimate = || Self::unix_time().saturating_sub(origin.elapsed());
        let unix_origin = estimate().max(estimate()).max(estimate());
        Self { origin, unix_origin, last: Cell::default() }
    }

    /// Returns the wall-clock time, as a duration since the Unix epoch. It can jump, so it is for
    /// display only.
    #[must_use]
    pub fn unix_time() -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    /// Returns the wall-clock time of the origin, as a duration since the Unix epoch. It is for
    /// display only.
    #[must_use]
    pub fn unix_origin(&self) -> Duration {
        self.unix_origin
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Instant {
        let elapsed = Instant::ZERO + self.origin.elapsed();
        self.last.set(self.last.get().max(elapsed));
        self.last.get()
    }
}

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

/// Returns `duration` in whole milliseconds, or `u64::MAX` if that number does not fit.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns `duration` in nanoseconds, or `u64::MAX` if that number does not fit.
#[must_use]
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_sample_lasts_until_the_end_of_the_next_window_that_has_samples() {
        let mut max = RecentMax::new(Duration::from_millis(10));
        let after = [(0, 7), (9, 1), (10, 2), (19, 1), (500, 1), (510, 0)].map(|(at, sample)| {
            max.record(Instant::from_millis(at), Duration::from_millis(sample));
            max.get().as_millis()
        });
        assert_eq!(after, [7, 7, 7, 7, 2, 1]);
    }

    #[test]
    fn instant_arithmetic_saturates() {
        assert_eq!(Instant::MAX + Duration::from_secs(1), Instant::MAX);
        assert_eq!(Instant::ZERO.since(Instant::MAX), Duration::ZERO);
        assert_eq!(
            Instant::from_millis(3).since(Instant::from_millis(1)),
            Duration::from_millis(2)
        );
    }

    #[test]
    fn clock_read_twice_does_not_go_back() {
        let clock = Clock::start();
        let first = clock.now();
        assert!(clock.now() >= first);
    }
}
