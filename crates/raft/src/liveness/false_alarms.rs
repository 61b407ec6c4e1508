//! Remembers the leaders that were presumed dead too early.
//!
//! One pause of a machine is an ordinary event, and is soon forgotten. Each further one is remembered
//! [`GROWTH`] times as long, so that recurring pauses end up causing at most one election per hour.

use kvstore_core::time::{Duration, Instant};

/// How long the first false alarm is remembered.
const FIRST_MEMORY: Duration = Duration::from_secs(5);
const GROWTH: u32 = 8;
const LONGEST_MEMORY: Duration = Duration::from_hours(1);
/// A false alarm counts as the first if the last one was forgotten this long ago. The time before that
/// proves no calm, because a pause would have raised no alarm.
const CALM: Duration = Duration::from_mins(30);

/// The latest series of false alarms.
#[derive(Debug, Default)]
pub(super) struct FalseAlarms {
    /// The longest silence in the series.
    silence: Duration,
    /// How long its last alarm is remembered, and until when.
    memory: Duration,
    forgotten_at: Instant,
    is_remembered: bool,
}

impl FalseAlarms {
    /// Adds an alarm that `silence` has caused, and returns how long it will be remembered.
    pub(super) fn record(&mut self, now: Instant, silence: Duration) -> Duration {
        if now >= self.forgotten_at + CALM {
            *self = Self::default();
        }
        self.silence = self.silence.max(silence);
        self.memory = (self.memory * GROWTH).clamp(FIRST_MEMORY, LONGEST_MEMORY);
        (self.forgotten_at, self.is_remembered) = (now + self.memory, true);
        self.memory
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.is_remembered &= now < self.forgotten_at;
    }

    /// Returns the silence to outlast, which is zero once the last alarm has expired.
    pub(super) fn silence(&self) -> Duration {
        if self.is_remembered { self.silence } else { Duration::ZERO }
    }
}
