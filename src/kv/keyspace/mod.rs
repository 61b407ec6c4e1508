//! The keys together with their history. Every change to a key goes through [`Keyspace`], so the two always
//! agree.

mod history;
mod view;

pub use history::{Change, DEFAULT_HISTORY_BYTES, History};
pub use view::MAX_EXAMINED;
pub(super) use view::{Budget, EXAMINED_KEY_BYTES, PageLimits, SKIPPED_VALUE_BYTES, View};

use super::store::Store;
use crate::types::{ClusterTime, LeaseId, Revision};
use crate::wire::client::{Op, Range, RangeResult, StoreError, Txn};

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

    /// Returns the first page of `range`, unless it exceeds `max_bytes`. Adds the work that this takes to
    /// `work_bytes`.
    pub(super) fn range(
        &self,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> Result<RangeResult, StoreError> {
        super::check::check_range(range)?;
        let mut budget = Budget::new().limited_to(max_bytes);
        let page = self.at(range.revision)?.range(range, PageLimits::STANDARD, &mut budget);
        *work_bytes += budget.work_bytes();
        page
    }

    /// Returns a clone without the history before `oldest`, which must not be in the future.
    fn since(&self, oldest: Revision) -> Self {
        let mut clone = self.clone();
        clone.history.compact(oldest.max(self.history.oldest()));
        clone
    }

    /// Returns the current keys at `revision`, with an empty history.
    pub(super) fn without_history(&self, revision: Revision) -> Self {
        Self {
            store: self.store.clone(),
            history: History::new(revision, revision, self.history.max_bytes()),
        }
    }
}

/// The keys at one or a few revisions, which stay readable however the store changes or is compacted.
///
/// It keeps every tree node alive that later writes replace, so hold it briefly and drop it in the background.
#[derive(Clone)]
pub struct PinnedKeys {
    newest: Keyspace,
    /// The keys before the newest revision, if that has too many changes to undo them for each page.
    earlier: Option<Box<Keyspace>>,
}

impl PinnedKeys {
    /// Pins the current revision of `keyspace`.
    pub(super) fn current(keyspace: &Keyspace) -> Self {
        Self { newest: keyspace.without_history(keyspace.revision()), earlier: None }
    }

    /// Pins every revision that the results of `txn` can come from. It has just run, and created the current
    /// revision of `keyspace` if `changed` is set.
    pub(super) fn for_results(keyspace: &Keyspace, txn: &Txn, changed: bool) -> Self {
        let before = Revision(keyspace.revision().0 - u64::from(changed));
        Self { newest: keyspace.since(oldest_read(txn, before)), earlier: None }
    }

    /// Serves all revisions except the newest from `before`, which must be the keyspace just before it.
    pub(super) fn read_earlier_from(&mut self, before: &Keyspace) {
        self.earlier = Some(Box::new(before.since(self.newest.history.oldest())));
        self.newest = self.newest.without_history(self.revision());
    }

    /// Returns the newest revision of the keys.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.newest.revision()
    }

    /// Returns whether the keys can be read at `revision`.
    #[must_use]
    pub fn contains(&self, revision: Revision) -> bool {
        (self.oldest()..=self.revision()).contains(&revision)
    }

    /// Returns whether reads could fail if they used `history` instead: it has dropped one of the revisions, or
    /// they would have to undo a very large one.
    #[must_use]
    pub fn is_needed_beside(&self, history: &History) -> bool {
        self.earlier.is_some() || self.oldest() < history.oldest()
    }

    /// Returns the first page of `range`, where revision 0 means [`PinnedKeys::revision`]. Adds the work that
    /// this takes to `work_bytes`.
    ///
    /// # Errors
    /// As for [`StateMachine::range`](super::StateMachine::range), or if the page exceeds `max_bytes`.
    pub fn range(
        &self,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> Result<RangeResult, StoreError> {
        let is_earlier = (Revision::FIRST..self.revision()).contains(&range.revision);
        self.earlier
            .as_deref()
            .filter(|_| is_earlier)
            .unwrap_or(&self.newest)
            .range(range, max_bytes, work_bytes)
    }

    fn oldest(&self) -> Revision {
        self.earlier.as_deref().unwrap_or(&self.newest).history.oldest()
    }
}

/// Returns the oldest revision that a range of `txn` names, or `current` if that is older.
fn oldest_read(txn: &Txn, current: Revision) -> Revision {
    txn.ops().fold(current, |oldest, op| match op {
        Op::Range(range) if range.revision != Revision(0) => oldest.min(range.revision),
        Op::Txn(nested) => oldest_read(nested, oldest),
        _ => oldest,
    })
}

impl std::fmt::Debug for PinnedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PinnedKeys").field(&self.revision()).finish()
    }
}
