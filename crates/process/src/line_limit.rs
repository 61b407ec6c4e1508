//! Limits how often one kind of line is logged.

use kvstore_core::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

/// Allows one line per second. Use it for a line whose text varies, which
/// [`RateLimitedLog`](crate::RateLimitedLog) would not recognise as a repetition.
#[derive(Debug, Default)]
pub struct LineLimit {
    next_at: Instant,
}

impl LineLimit {
    /// Returns whether a line may be logged at `now`. If so, the caller must log it.
    pub fn take(&mut self, now: Instant) -> bool {
        let is_allowed = now >= self.next_at;
        if is_allowed {
            self.next_at = now + INTERVAL;
        }
        is_allowed
    }
}
