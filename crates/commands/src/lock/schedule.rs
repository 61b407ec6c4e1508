//! When the command is ended if the lease is not renewed.
//!
//! Counted from when the last successful renewal was sent, as a share of the TTL:
//!
//! | time | what happens |
//! |---|---|
//! | 33% | the next renewal is sent |
//! | 75% | `kv_client` sends SIGTERM |
//! | 77.5% | the watchdog sends SIGTERM, if `kv_client` has not |
//! | 90% | both send SIGKILL |
//! | 95% | [`Lock::deadline`], which allows for clocks that run at different rates |
//! | 100% | the lease can expire |

use std::time::{Duration, Instant};

use kvstore_client::Lock;
// The clock of a schedule counts a suspend of the machine. Unlike an `Instant`, its times can be sent
// to another process.
pub(super) use kvstore_client::unstable::since_boot as now;

/// Returns how long the command has between SIGTERM and SIGKILL.
pub(super) fn grace(ttl: Duration) -> Duration {
    ttl * 3 / 20
}

/// The times, on the clock of [`now`], at which the job gets SIGTERM and SIGKILL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) terminate_at: Duration,
    pub(super) kill_at: Duration,
}

impl Schedule {
    /// Returns the schedule for a lock whose [deadline](Lock::deadline) is `deadline`.
    pub(super) fn before(deadline: Instant, ttl: Duration) -> Self {
        // Read `now()` first: a pause between the two clock readings then makes the schedule early,
        // not late.
        let deadline = now() + deadline.saturating_duration_since(Instant::now());
        let kill_at = deadline.saturating_sub(ttl / 20);
        Self { terminate_at: kill_at.saturating_sub(grace(ttl)), kill_at }
    }

    /// Waits until the deadline of `lock` is far enough away to start a command, and returns the
    /// schedule. Returns `None` if the lock is lost first. A lock that was acquired just after an
    /// outage may still need its overdue renewal.
    pub(super) fn first(lock: &Lock, ttl: Duration) -> Option<Self> {
        let mut wait = Duration::ZERO;
        while !lock.wait_lost(wait) {
            let schedule = Self::before(lock.deadline(), ttl);
            if now() + grace(ttl) < schedule.terminate_at {
                return Some(schedule);
            }
            wait = Duration::from_millis(5);
        }
        None
    }

    /// Returns the watchdog's version of this schedule. Its SIGTERM is a little later, so that a
    /// command gets the signal only once while `kv_client` is running.
    pub(super) fn for_watchdog(self) -> Self {
        Self { terminate_at: self.terminate_at + self.grace() / 6, ..self }
    }

    /// Returns the time for SIGKILL if SIGTERM is sent now.
    pub(super) fn kill_time_from_now(self) -> Duration {
        self.kill_at.min(now() + self.grace())
    }

    fn grace(self) -> Duration {
        self.kill_at.saturating_sub(self.terminate_at)
    }
}
