//! Back-pressure for a full uncommitted log: stop reading from clients, and after 150 ms without a commit,
//! reply `Busy`.

use crate::time::{Duration, Instant};
use crate::types::LogIndex;

/// How long requests stay unread while the uncommitted log is full and nothing commits. This is well below
/// client timeouts and well above the sync time of a healthy disk.
const LOG_FULL_TIMEOUT: Duration = Duration::from_millis(150);

/// Tracks how long the leader's uncommitted log has been full without progress.
#[derive(Debug, Default)]
pub(super) struct BackPressure {
    /// When the uncommitted log became full, and the commit index at that time.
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
