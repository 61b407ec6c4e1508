//! Decides how long this node retains changes that the store has compacted.
//!
//! Three kinds of readers may still need them:
//!
//! - A **scan** reads all its pages at the revision of its first page, and should be able to finish
//!   at any write rate.
//! - The **results** of a large transaction are read in pages too. Every node that applies it holds
//!   their revision, so the client can read them from any node, also after a failover.
//! - A **watch** is always a little behind the store, so a compaction to the current revision would
//!   end it. A node without watches retains recent changes too, because the watches of a node that
//!   fails resume here.
//!
//! Retention is local, and differs between nodes. It never changes what a page or an event
//! contains. A new read or watch cannot start in retained changes, so whether it is accepted
//! depends only on replicated state.

use std::collections::{BTreeMap, VecDeque};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_storage::Storage;
use kvstore_store::StateMachine;

/// How long a revision is held for the next page of a scan or of a transaction's results.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long compacted changes are held for watches.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Two entries of `Holds` are merged if they expire within this time of each other.
const RESOLUTION: Duration = Duration::from_millis(100);
/// How far a resuming watch may be behind, in bytes of changes.
const RESUME_BYTES: u64 = 32 << 20;
/// Retained changes may exceed the quota by `1 / QUOTA_DIVISOR` of it.
const QUOTA_DIVISOR: u64 = 4;
/// The limit on retained changes while the node is low on memory, in bytes.
const LOW_MEMORY_BYTES: u64 = 8 << 20;
/// If one turn releases more bytes than this, another thread frees them.
const MAX_FREED_BYTES: u64 = 2 << 20;

/// The oldest revisions whose changes are needed, each until some time.
///
/// Invariant: revisions and times both ascend, and the times are at least [`RESOLUTION`] apart.
#[derive(Default)]
struct Holds(VecDeque<(Revision, Instant)>);

impl Holds {
    /// Holds the changes from `revision` onwards until about the time `until`, which must not be
    /// earlier than in previous calls.
    fn add(&mut self, revision: Revision, until: Instant) {
        while self.0.pop_back_if(|(later, _)| *later >= revision).is_some() {}
        if self.0.back().is_none_or(|(_, last)| *last + RESOLUTION <= until) {
            self.0.push_back((revision, until));
        }
    }

    /// Returns the oldest revision that is held at `now`.
    fn oldest(&mut self, now: Instant) -> Option<Revision> {
        while self.0.pop_front_if(|(_, until)| *until <= now).is_some() {}
        self.0.front().map(|(revision, _)| *revision)
    }
}

/// The reasons for retaining compacted changes.
#[derive(Default)]
pub(crate) struct Retention {
    pages: Holds,
    /// The revisions that each reader without the role `root` is scanning. Its next pages may be in
    /// the older part of the history, just as they may be compacted.
    visible: BTreeMap<u128, Holds>,
    /// The changes that watches have read since they were compacted. Such a watch may be reopened
    /// to read them again.
    reads: Holds,
    /// The changes that were compacted recently.
    compactions: Holds,
    /// The oldest revision that could be watched at the end of the last turn.
    watchable: Revision,
}

impl Retention {
    /// Keeps `revision` readable for the next page.
    pub(crate) fn hold_for_page(&mut self, now: Instant, revision: Revision) {
        self.pages.add(revision.next(), now + PAGE_TIMEOUT);
    }

    /// Lets `reader` read the next page at `revision`.
    pub(crate) fn keep_visible(&mut self, now: Instant, reader: u128, revision: Revision) {
        // This drops the expired holds, which may never be asked for.
        if !self.visible.contains_key(&reader) {
            self.visible.retain(|_, holds| holds.oldest(now).is_some());
        }
        let holds = self.visible.entry(reader).or_default();
        holds.oldest(now);
        holds.add(revision, now + PAGE_TIMEOUT);
    }

    /// Returns whether `reader` may read a further page at `revision`.
    pub(crate) fn is_kept_visible(
        &mut self,
        now: Instant,
        reader: u128,
        revision: Revision,
    ) -> bool {
        let oldest = self.visible.get_mut(&reader).and_then(|holds| holds.oldest(now));
        oldest.is_some_and(|oldest| oldest <= revision)
    }

    /// Keeps the changes from `revision` onwards for a watch that is reading them.
    pub(crate) fn hold_for_watch(&mut self, now: Instant, revision: Revision) {
        self.reads.add(revision, now + WATCH_TIMEOUT);
    }

    /// Releases the changes that are no longer held, or that exceed the limit. `watched` is a
    /// revision below which no open watch reads, or `None` if there are no watches.
    pub(crate) fn end_turn(
        &mut self,
        now: Instant,
        watched: Option<Revision>,
        has_leader: bool,
        is_low_on_memory: bool,
        state: &mut StateMachine,
        storage: &mut Storage,
    ) {
        let history = state.changes();
        let before = std::mem::replace(&mut self.watchable, history.watchable());
        let retained_bytes = history.retained_bytes();
        let paged = self.pages.oldest(now);
        if retained_bytes == 0 {
            return;
        }
        if before < self.watchable {
            self.compactions.add(before, now + WATCH_TIMEOUT);
        }
        // Keep extending the hold while there is no leader. No watch can resume then, so an outage
        // must not use up `WATCH_TIMEOUT`.
        if !has_leader && let Some(&(revision, _)) = self.compactions.0.front() {
            self.compactions.add(revision, now + WATCH_TIMEOUT);
        }
        // Keep the changes from the history's oldest revision on, even if that revision is too
        // large for a new watch to start at. Existing watches may still move to this node to read
        // them.
        let useful = watched
            .unwrap_or(self.watchable)
            .min(history.oldest())
            .min(history.oldest_within(RESUME_BYTES));
        let held = [
            paged,
            self.reads.oldest(now),
            self.compactions.oldest(now).map(|held| held.max(useful)),
        ];
        let max_bytes =
            max_bytes(state).min(if is_low_on_memory { LOW_MEMORY_BYTES } else { u64::MAX });
        let affordable = history.oldest_within(history.bytes().saturating_add(max_bytes));
        let released = state.release_history(
            held.into_iter().flatten().min().unwrap_or(self.watchable).max(affordable),
        );
        if retained_bytes - state.changes().retained_bytes() > MAX_FREED_BYTES {
            storage.drop_in_background(released);
        }
    }
}

/// Returns the limit on the size of the retained changes, in bytes.
fn max_bytes(state: &StateMachine) -> u64 {
    let quota = state.quota_bytes();
    quota.saturating_add(quota / QUOTA_DIVISOR).saturating_sub(state.stored_bytes())
}

/// Returns the name, current usage and maximum of the limit on retained changes.
pub(crate) fn retention_limit(state: &StateMachine) -> (&'static str, usize, usize) {
    let limit = usize::try_from(max_bytes(state)).unwrap_or(usize::MAX);
    ("retained_history_bytes", state.changes().retained_bytes() as usize, limit)
}
