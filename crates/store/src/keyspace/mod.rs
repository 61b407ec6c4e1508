//! The keys together with their history. Every change to a key goes through [`Keyspace`], so the
//! two always agree.

mod archive;
mod chunk;
mod history;
mod view;

pub(super) use archive::{ARCHIVE_VERSION, Archive};
pub use chunk::{Candidate, Change};
pub(super) use history::HistoryLimits;
pub use history::{DEFAULT_HISTORY_AGE_MS, History};
use kvstore_core::types::{ClusterTime, LeaseId, Revision};
use kvstore_protocol::client::{Range, RangeResult, StoreError, StoreResult};
pub use view::MAX_EXAMINED;
pub(super) use view::{
    Budget, CHUNK_WORK_BYTES, EXAMINED_KEY_BYTES, PageLimits, SKIPPED_VALUE_BYTES, View,
};

use super::store::{Pair, Store};

/// The keys and their history. A clone shares their memory, and does not see later changes.
///
/// Puts and deletions belong to the next revision until [`History::commit`] completes it. The
/// keyspace must not be read in between.
#[derive(Clone)]
pub(super) struct Keyspace {
    pub(super) store: Store,
    pub(super) history: History,
    pub(super) archive: Option<Box<Archive>>,
}

impl Default for Keyspace {
    fn default() -> Self {
        Self {
            store: Store::default(),
            archive: None,
            history: History::new(
                Revision(0),
                Revision::FIRST,
                Revision::FIRST,
                HistoryLimits::default(),
            ),
        }
    }
}

impl Keyspace {
    /// Returns the last complete revision.
    #[inline]
    pub(super) fn revision(&self) -> Revision {
        self.history.newest()
    }

    /// Sets `key` to `value` and attaches it to `lease`. Returns the key's previous lease.
    pub(super) fn put(
        &mut self,
        timestamp: ClusterTime,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
    ) -> LeaseId {
        let revision = self.revision().next();
        self.store.put(key, value, lease, revision, |previous, new| {
            self.history.record(timestamp, [previous, Some(new)]);
            previous.map_or(LeaseId::NONE, |previous| previous.pair.lease)
        })
    }

    /// Deletes up to `most` keys, and calls `observe` with each. It starts at the key `first`, and
    /// stops after at most a few hundred. If `lease` is given, it deletes only keys of that lease.
    pub(super) fn delete_some(
        &mut self,
        timestamp: ClusterTime,
        first: &[u8],
        most: usize,
        lease: Option<LeaseId>,
        mut observe: impl FnMut(Pair<'_>),
    ) {
        self.store.delete_in_leaf(first, most, lease, |previous| {
            self.history.record(timestamp, [Some(previous), None]);
            observe(previous.pair);
        });
    }

    /// Returns the keys as they were at `revision`, where 0 means now. The revisions below `oldest`
    /// count as compacted.
    pub(super) fn at(&self, revision: Revision, oldest: Revision) -> StoreResult<View<'_>> {
        self.view(revision, self.history.oldest().max(oldest))
    }

    /// Returns the digest that the store had at `revision`, where 0 means now. The digest is a sum,
    /// so it is enough to subtract what later changes added. That reads the pairs of at most one
    /// chunk, and this work is added to `work_bytes`.
    pub(super) fn digest_at(&self, revision: Revision, work_bytes: &mut u64) -> StoreResult<u64> {
        let revision = if revision == Revision(0) { self.revision() } else { revision };
        self.at(revision, Revision(0))?;
        *work_bytes += chunk::MAX_PACKED_BYTES as u64;
        let later = self.history.tails((revision.next(), 0));
        Ok(later.map(chunk::Tail::digest_change).fold(self.store.digest(), u64::wrapping_sub))
    }

    pub(super) fn view(&self, revision: Revision, readable: Revision) -> StoreResult<View<'_>> {
        let current = self.revision();
        let revision = if revision == Revision(0) { current } else { revision };
        if revision > current {
            return Err(StoreError::FutureRevision { current });
        }
        if revision < readable {
            return Err(StoreError::Compacted { oldest: self.history.oldest().max(readable) });
        }
        Ok(View::within(self, revision.next(), 0, &[]))
    }

    /// Returns the first page of `range`. Fails if the range's revision is before `readable` or the
    /// page exceeds `max_bytes`. Adds the work that this takes to `work_bytes`.
    pub(super) fn range(
        &self,
        range: &Range,
        readable: Revision,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> StoreResult<RangeResult> {
        super::check::check_not_empty(&range.keys)?;
        let mut budget = Budget::default().limited_to(max_bytes);
        let page =
            self.view(range.revision, readable)?.range(range, PageLimits::STANDARD, &mut budget);
        *work_bytes += budget.work_bytes();
        page
    }

    /// Enforces the limits of the history at the end of an entry, under the rules of the cluster
    /// `version`.
    pub(super) fn trim(
        &mut self,
        now: ClusterTime,
        free_bytes: u64,
        quota_bytes: u64,
        version: u32,
    ) {
        let overflow = self.history.trim(now, free_bytes, quota_bytes);
        let archive = self.archive.take();
        if version >= ARCHIVE_VERSION && self.history.limits.is_automatic {
            self.archive =
                Archive::after_entry(archive, &self.history, overflow, (now, quota_bytes));
        }
    }

    /// Returns the changes in the archive, if there is one.
    pub(super) fn archived(&self) -> Option<&History> {
        self.archive.as_ref().map(|archive| &archive.changes)
    }

    /// Discards the history, and continues at `revision`.
    pub(super) fn restart_history(&mut self, revision: Revision) {
        self.archive = None;
        self.history = History::new(revision, revision, revision, self.history.limits);
    }
}
