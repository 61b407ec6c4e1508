//! Back-pressure for when the leader's uncommitted entries reach their size limit. The server first
//! stops reading from clients. After 150 ms without a commit, it reads again and replies `Busy`.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;

/// How long requests stay unread while the uncommitted log is full and nothing commits. This is
/// well below client timeouts and well above the sync time of a healthy disk.
const LOG_FULL_TIMEOUT: Duration = Duration::from_millis(150);

/// Tracks how long the leader's uncommitted entries have been at their size limit without any
/// commit.
#[derive(Default)]
pub(crate) struct BackPressure {
    /// When the uncommitted entries reached their size limit, and the commit index at that time.
    full_since: Option<(Instant, LogIndex)>,
}

impl BackPressure {
    /// Returns whether the server should read requests from its clients.
    pub(crate) fn takes_requests(&self, now: Instant) -> bool {
        self.full_since.is_none_or(|(since, _)| now.since(since) >= LOG_FULL_TIMEOUT)
    }

    /// Records whether the uncommitted log is full at the end of an event loop turn. If the commit
    /// index has advanced, `LOG_FULL_TIMEOUT` starts counting again.
    pub(super) fn update(&mut self, now: Instant, is_full: bool, committed: LogIndex) {
        let stands_still = self.full_since.filter(|(_, then)| *then == committed);
        self.full_since = is_full.then(|| stands_still.unwrap_or((now, committed)));
    }
}
