//! The keys together with their history. Every change to a key goes through [`Keyspace`], so the two always
//! agree.

mod history;
mod view;

pub use history::{Change, DEFAULT_HISTORY_BYTES, History};
pub use view::MAX_EXAMINED;
pub(super) use view::{Budget, PageLimits, View};

use super::store::Store;
use crate::types::{ClusterTime, LeaseId, Revision};
use crate::wire::client::{Range, RangeResult, StoreError};

/// The keys and their history. Cloning takes constant time, and the clone does not see later changes.
///
/// Puts and deletions belong to the next revision until [`Keyspace::commit`] completes it. The keyspace must
/// not be read in between.
#[derive(Clone)]
pub(super) struct Keyspace {
    pub(super) store: Store,
    pub(super) history: History,
}

impl Default for Keyspace {
    fn default() -> Self {
        Self {
            store: Store::default(),
            history: History::new(Revision(0), Revision::FIRST, DEFAULT_HISTORY_BYTES),
        }
    }
}

impl Keyspace {
    /// Returns the last complete revision.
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
            self.history.record(timestamp, previous, Some(new));
            previous.map_or(LeaseId::NONE, |previous| previous.pair.lease)
        })
    }

    /// Deletes `key`. Returns its lease, or `None` if the key did not exist.
    pub(super) fn delete(&mut self, timestamp: ClusterTime, key: &[u8]) -> Option<LeaseId> {
        self.store.delete(key, |previous| {
            self.history.record(timestamp, Some(previous), None);
            previous.pair.lease
        })
    }

    /// Raises the revision by one if any key was changed since the last call.
    pub(super) fn commit(&mut self) {
        self.history.commit();
    }

    /// Returns the keys as they were at `revision`, where 0 means now.
    pub(super) fn at(&self, revision: Revision) -> Result<View<'_>, StoreError> {
        let (oldest, current) = (self.history.oldest(), self.revision());
        let revision = if revision == Revision(0) { current } else { revision };
        if revision > current {
            return Err(StoreError::FutureRevision { current });
        }
        if revision < oldest {
            return Err(StoreError::Compacted { oldest });
        }
        Ok(View::within(self, revision.next(), 0, &[]))
    }

    /// Returns the first page of `range`, and adds the work that this takes to `work_bytes`.
    pub(super) fn range(&self, range: &Range, work_bytes: &mut u64) -> Result<RangeResult, StoreError> {
        super::check::check_range(range)?;
        let mut budget = Budget::new();
        let page = self.at(range.revision)?.range(range, PageLimits::STANDARD, &mut budget);
        *work_bytes += budget.work_bytes();
        page
    }

    /// Returns the current keys at `revision`, with an empty history.
    pub(super) fn without_history(&self, revision: Revision) -> Self {
        Self {
            store: self.store.clone(),
            history: History::new(revision, revision, self.history.max_bytes()),
        }
    }
}

/// The keys at one revision, which stay readable however the store changes or is compacted.
///
/// It keeps every tree node alive that later writes replace, so hold it briefly and drop it in the background.
#[derive(Clone)]
pub struct PinnedKeys(pub(super) Keyspace);

impl PinnedKeys {
    /// Returns the revision of the keys.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    /// Returns the first page of `range`, whose revision must be 0 or [`PinnedKeys::revision`]. Adds the work
    /// that this takes to `work_bytes`.
    ///
    /// # Errors
    /// As for [`StateMachine::range`](super::StateMachine::range).
    pub fn range(&self, range: &Range, work_bytes: &mut u64) -> Result<RangeResult, StoreError> {
        self.0.range(range, work_bytes)
    }
}

impl std::fmt::Debug for PinnedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PinnedKeys").field(&self.revision()).finish()
    }
}
