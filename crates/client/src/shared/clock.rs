//! The client's clock, which keeps counting while the machine is suspended.
//!
//! A lease runs out on the cluster during a suspend. The clock of `std::time::Instant` stands still
//! then, so a holder that used it would wake up and still rely on its lock.

use std::cell::Cell;

use kvstore_core::time::{Duration, Instant};
use nix::time::ClockId;

/// The longest time for which a lease's holder may sleep without reading the clock. The timeouts of
/// system calls do not count a suspend.
pub const SUSPEND_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How much too early a conversion to the system's clock may be. Without this tolerance, the same
/// deadline would convert to a slightly different time in each call.
const TOLERANCE: Duration = Duration::from_millis(1);

#[cfg(target_os = "linux")]
const COUNTS_SUSPEND: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const COUNTS_SUSPEND: ClockId = ClockId::CLOCK_MONOTONIC;

/// Returns the time since the machine started, including the time for which it was suspended.
#[must_use]
pub fn since_boot() -> Duration {
    COUNTS_SUSPEND.now().expect("every supported system has this clock").into()
}

/// Measures [`Instant`]s from its creation, and converts them to and from the *system's clock*,
/// which is that of `std::time::Instant`.
#[derive(Debug)]
pub(crate) struct Clock {
    origin: Duration,
    /// The latest reading. It keeps the time from going back, as it can on some virtual machines.
    last: Cell<Instant>,
    /// A time on the system's clock that is no later than `origin`. A suspend makes it earlier.
    system_origin: Cell<std::time::Instant>,
}

#[expect(clippy::disallowed_methods, reason = "callers compare deadlines with the system's clock")]
impl Clock {
    pub(super) fn start() -> Self {
        let system_origin = Cell::new(std::time::Instant::now());
        Self { system_origin, origin: since_boot(), last: Cell::default() }
    }

    pub(super) fn now(&self) -> Instant {
        self.last
            .set(self.last.get().max(Instant::ZERO + since_boot().saturating_sub(self.origin)));
        self.last.get()
    }

    /// Converts `instant` to the system's clock. The result may be slightly early, but is never
    /// late.
    pub(crate) fn to_system(&self, instant: Instant) -> std::time::Instant {
        self.system_origin() + instant.since(Instant::ZERO)
    }

    /// Converts `instant` from the system's clock. The result may be slightly late, but is never
    /// early.
    pub(crate) fn to_client(&self, instant: std::time::Instant) -> Instant {
        Instant::ZERO + instant.saturating_duration_since(self.system_origin())
    }

    fn system_origin(&self) -> std::time::Instant {
        // The two clocks cannot be read at once, so two readings enclose the true origin.
        let before = std::time::Instant::now();
        let elapsed = self.now().since(Instant::ZERO);
        let (earliest, latest) = (before - elapsed, std::time::Instant::now() - elapsed);
        if !(earliest - TOLERANCE..=latest).contains(&self.system_origin.get()) {
            self.system_origin.set(earliest);
        }
        self.system_origin.get()
    }
}
