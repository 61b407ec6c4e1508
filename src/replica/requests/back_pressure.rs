//! When the log is full: first nobody is read, then everybody is told.

use crate::time::{Duration, Instant};
use crate::types::LogIndex;

/// How long requests are left in their sockets while the uncommitted log is at its cap and nothing is
/// committed. Well before clients give up, and long after a disk that works has answered.
const LOG_FULL_TIMEOUT: Duration = Duration::from_millis(150);

/// Tracks how long the leader's uncommitted log has been full without progress.
#[derive(Debug, Default)]
pub(super) struct BackPressure {
    /// Since when this leader's uncommitted log is at its cap, at this commit index.
    full_since: Option<(Instant, LogIndex)>,
}

impl BackPressure {
    /// Returns whether the server should read requests from its clients.
    pub(super) fn takes_requests(&self, now: Instant) -> bool {
        self.full_since.is_none_or(|(since, _)| now.since(since) >= LOG_FULL_TIMEOUT)
    }

    /// Records the state of the log at the end of a turn. A new commit index restarts the wait.
    pub(super) fn update(&mut self, now: Instant, is_full: bool, committed: LogIndex) {
        let stands_still = self.full_since.filter(|(_, then)| *then == committed);
        self.full_since = is_full.then(|| stands_still.unwrap_or((now, committed)));
    }
}
