//! When the log is full: first nobody is read, then everybody is told.

use crate::replica::Replica;
use crate::storage::Disk;
use crate::time::{Duration, Instant};

/// How long requests are left in their sockets while the uncommitted log is at its cap and nothing is
/// committed. Well before clients give up, and long after a disk that works has answered.
const FULL_PATIENCE: Duration = Duration::from_millis(150);

impl<D: Disk> Replica<D> {
    /// Whether clients should be read: not while the uncommitted log is at its cap, since it will
    /// have room in a moment. If it gets none for long, they are read all the same, and told so.
    #[must_use]
    pub fn takes_requests(&self, now: Instant) -> bool {
        self.own.full_since.is_none_or(|(since, _)| now.since(since) >= FULL_PATIENCE)
    }

    /// Returns how many bytes the uncommitted log may still grow.
    pub(crate) fn free_uncommitted_bytes(&self) -> usize {
        self.raft.config().max_uncommitted_bytes.saturating_sub(self.raft.log().uncommitted_bytes())
    }

    /// The turn ends.
    pub(crate) fn note_whether_full(&mut self, now: Instant) {
        let free_bytes = self.free_uncommitted_bytes();
        // An identity reaches its share before the log is full, and needs the same back pressure.
        let is_full = free_bytes == 0 || self.writes.is_still_throttled(free_bytes);
        let committed = self.raft.log().committed();
        let stands_still = self.own.full_since.filter(|(_, then)| *then == committed);
        self.own.full_since = (is_full && self.leads()).then(|| stands_still.unwrap_or((now, committed)));
    }
}
