//! Changes that the store has dropped, but that watches may still need.
//!
//! Even a watch that keeps up is a little behind the store, so a compaction to the current revision would end
//! it. The node therefore keeps a clone of the history from before each compaction for a short time. It does so
//! even if it has no watches, because the watches of a node that fails resume here.
//!
//! The clones are local, and differ between nodes. New watches cannot start in them, so whether a new watch is
//! accepted depends only on replicated state.

use std::collections::VecDeque;

use crate::kv::{DEFAULT_HISTORY_BYTES, History};
use crate::time::{Duration, Instant};
use crate::types::Revision;

/// How long dropped changes are kept.
const RETENTION: Duration = Duration::from_secs(5);
/// How far a resuming watch may be behind, in bytes of changes. This is less than the default size of the
/// history, so a history that only drops what exceeds that size costs no additional memory.
const RESUME_BYTES: u64 = DEFAULT_HISTORY_BYTES / 2;
/// One call to `release` frees at most this many bytes itself, and leaves the rest to another thread.
const MAX_FREED_BYTES: usize = 2 << 20;
/// The approximate size of the parts of the history that a clone forces the store to copy.
const CLONE_BYTES: usize = 20 << 10;

#[derive(Debug)]
struct Version {
    history: History,
    /// A watch at or after this revision does not need this version.
    needed_below: Revision,
    /// The memory that this version does not share with later ones.
    bytes: usize,
    expires: Instant,
}

/// Earlier versions of the history, oldest first.
///
/// Invariant: `bytes` is the total of `versions`. After `release`, it is below `MAX_BYTES` without the oldest
/// version.
#[derive(Debug, Default)]
pub(super) struct Retained {
    versions: VecDeque<Version>,
    bytes: usize,
    /// No version expires before this time.
    kept_until: Instant,
    /// Versions that are no longer kept, and are too large to free in the event loop.
    released: Vec<History>,
}

impl Retained {
    /// The limit on the size of the retained changes. One version may exceed it, since a single compaction can
    /// drop any amount.
    pub(super) const MAX_BYTES: usize = 64 << 20;

    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps `before`, which a compaction or a snapshot has just replaced with `live`. The caller must then
    /// call [`Self::release`].
    pub(super) fn push(&mut self, now: Instant, before: History, live: &History) {
        let shared = if before.newest() == live.newest() { live.bytes() } else { 0 };
        let bytes = before.bytes().saturating_sub(shared) as usize + CLONE_BYTES;
        self.bytes += bytes;
        let (needed_below, expires) = (live.oldest(), now + RETENTION);
        self.versions.push_back(Version { history: before, needed_below, bytes, expires });
    }

    /// Restarts the retention time of all versions.
    pub(super) fn prolong(&mut self, now: Instant) {
        self.kept_until = now + RETENTION;
    }

    /// Drops the versions that have expired, exceed the limit, or are of use to neither an open nor a resuming
    /// watch. `needed` is a revision below which no open watch will read, or `None` if there are no watches.
    pub(super) fn release(&mut self, now: Instant, needed: Option<Revision>, live: &History) {
        let mut freed_bytes = 0;
        while let Some(oldest) = self.versions.pop_front_if(|oldest| {
            let later_bytes = self.bytes - oldest.bytes;
            let is_useful = needed.is_some_and(|needed| needed < oldest.needed_below)
                || later_bytes as u64 + live.bytes() < RESUME_BYTES;
            !is_useful || later_bytes >= Self::MAX_BYTES || oldest.expires.max(self.kept_until) <= now
        }) {
            self.bytes -= oldest.bytes;
            freed_bytes += oldest.bytes;
            if freed_bytes > MAX_FREED_BYTES {
                self.released.push(oldest.history);
            }
        }
    }

    pub(super) fn take_released(&mut self) -> Option<Vec<History>> {
        (!self.released.is_empty()).then(|| std::mem::take(&mut self.released))
    }

    /// Returns the newest version of the history that has the changes of `revision`, or `None` if they are
    /// lost.
    pub(super) fn find<'a>(&'a self, live: &'a History, revision: Revision) -> Option<&'a History> {
        if revision >= live.oldest() {
            return Some(live);
        }
        let later = self.versions.partition_point(|version| version.history.oldest() <= revision);
        let history = &self.versions[later.checked_sub(1)?].history;
        (revision <= history.newest()).then_some(history)
    }
}
