//! Changes that the store has dropped, but that open watches may still need.
//!
//! Even a watch that keeps up is a little behind the store, so a compaction to the current revision would end
//! it. The node therefore keeps a clone of the history from before each compaction for a short time. The
//! clones are local: they are not replicated, and new watches cannot start in them.

use std::collections::VecDeque;

use crate::kv::History;
use crate::time::{Duration, Instant};
use crate::types::Revision;

/// How long dropped changes are kept for a watch that has not read them.
const RETENTION: Duration = Duration::from_secs(5);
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
/// Invariant: `bytes` is the total of `versions`, and is below `MAX_BYTES` without the oldest version.
#[derive(Debug, Default)]
pub(super) struct Retained {
    versions: VecDeque<Version>,
    bytes: usize,
    /// Versions that are no longer kept. Freeing them can take too long for the event loop.
    released: Vec<History>,
}

impl Retained {
    /// The limit on the size of the retained changes. One version may exceed it, since a single compaction can
    /// drop any amount.
    pub(super) const MAX_BYTES: usize = 64 << 20;

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps `before`, which a compaction or a snapshot has just replaced with `live`.
    pub(super) fn push(&mut self, now: Instant, before: History, live: &History) {
        let shared = if before.newest() == live.newest() { live.bytes() } else { 0 };
        let bytes = before.bytes().saturating_sub(shared) as usize + CLONE_BYTES;
        self.bytes += bytes;
        let (needed_below, expires) = (live.oldest(), now + RETENTION);
        self.versions.push_back(Version { history: before, needed_below, bytes, expires });
        self.release_while(|oldest, total| total - oldest.bytes >= Self::MAX_BYTES);
    }

    /// Drops the versions that have expired or that no watch needs. `needed` is the lowest revision that any
    /// watch has yet to read.
    pub(super) fn release(&mut self, now: Instant, needed: Revision) {
        self.release_while(|oldest, _| oldest.expires <= now || oldest.needed_below <= needed);
    }

    pub(super) fn release_all(&mut self) {
        self.release_while(|_, _| true);
    }

    /// Drops the oldest version while `is_obsolete` holds for it and the total size.
    fn release_while(&mut self, is_obsolete: impl Fn(&Version, usize) -> bool) {
        while let Some(oldest) = self.versions.pop_front_if(|oldest| is_obsolete(oldest, self.bytes)) {
            self.bytes -= oldest.bytes;
            self.released.push(oldest.history);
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
