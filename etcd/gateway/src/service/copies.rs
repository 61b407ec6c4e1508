//! The gateway's copies of the events of large revisions, which are fetched once and shared by all
//! watches that need them. They belong to one cluster, and `watch::large` fetches them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvstore_client::nonblocking::{Instant, Proof};
use kvstore_client::{Error, KeyRange, RangeEnd, Revision};
use kvstore_core::types::account::Caller;

use crate::call::{CallHead, EncodedEvent, EventFilter, SharedEvents};
use crate::shares::Holdings;

/// How long a copy is kept after its last response has been sent, for watches that are slightly
/// behind.
const LINGER: Duration = Duration::from_secs(1);

/// Selects the events that are fetched from a node for one copy: those of one revision in a range
/// of keys.
#[derive(PartialEq)]
pub(super) struct Scope {
    revision: Revision,
    pub(super) keys: KeyRange,
    with_previous: bool,
}

/// What a fetch asks for, and for which caller.
pub(super) struct Fetch {
    pub(super) scope: Scope,
    /// The caller that caused the fetch.
    pub(super) caller: Caller,
    /// The token or certificate name of that caller, whose permissions apply to the fetch.
    pub(super) proof: Proof,
}

/// A copy: the fetched events of one large revision, or the error of that fetch.
pub(super) struct Fetched {
    fetch: Fetch,
    events: Result<Arc<Vec<EncodedEvent>>, Error>,
    /// The indexes of the events, sorted by key.
    by_key: Vec<usize>,
    bytes: usize,
    /// Since when no response has referred to `events`.
    unused_since: Option<Instant>,
}

/// The copies of large revisions, which the watches in all loops share.
///
/// Invariant: `holdings` has the bytes of `fetched`, by caller.
#[derive(Default)]
pub(super) struct Copies {
    /// The copies, by their revision and the start of their range. No list is empty.
    fetched: BTreeMap<(Revision, Bytes), Vec<Fetched>>,
    holdings: Holdings,
    /// How often a copy has been added or dropped.
    changes: u64,
}

impl Copies {
    /// Returns the events of `revision` that `filter` selects, or the error of their fetch. Returns
    /// `None` if there is no copy that the watch can use. `head` belongs to the watch's call, and
    /// identifies its user.
    pub(super) fn get(
        &mut self,
        revision: Revision,
        filter: &EventFilter,
        head: &CallHead,
    ) -> Option<Result<SharedEvents, Error>> {
        let scope = Scope::new(revision, filter);
        // There can be a copy for each of a million ranges, so only those that start closest to the
        // watch's range are examined. Missing a wider copy only costs another fetch.
        let (_, closest) = self.fetched.range_mut(..=scope.start()).next_back()?;
        // Reuse a failed fetch only if it had the same scope and user. A wider fetch may have
        // failed only because it was too large, and another user's only because it was denied.
        let fetched = closest.iter_mut().find(|Fetched { fetch, events, .. }| {
            fetch.scope == scope && fetch.proof == head.proof()
                || events.is_ok() && fetch.scope.covers(&scope)
        })?;
        if fetched.events.is_ok() {
            fetched.unused_since = None;
        }
        Some(fetched.select(filter))
    }

    pub(super) fn insert(&mut self, fetched: Fetched) {
        self.holdings.add(fetched.fetch.caller, fetched.bytes);
        let list = self.fetched.entry(fetched.fetch.scope.start());
        list.or_insert_with(|| Vec::with_capacity(1)).push(fetched);
        self.changes += 1;
    }

    /// Removes and returns the copies that have been unused for [`LINGER`]. If `keeps_all` is set,
    /// it removes none, and only notes since when each has been unused.
    pub(super) fn take_unused(&mut self, now: Instant, keeps_all: bool) -> Vec<Fetched> {
        let is_needed = |fetched: &mut Fetched| {
            fetched.events.as_ref().is_ok_and(|events| Arc::strong_count(events) > 1)
                || now.since(*fetched.unused_since.get_or_insert(now)) < LINGER
                || keeps_all
        };
        let mut unused = Vec::new();
        self.fetched.retain(|_, copies| {
            for copy in copies.extract_if(.., |copy| !is_needed(copy)) {
                self.holdings.remove(copy.fetch.caller, copy.bytes);
                unused.push(copy);
                self.changes += 1;
            }
            !copies.is_empty()
        });
        unused
    }

    /// Returns the bytes that are left of `caller`'s share of `max_bytes`.
    pub(super) fn allowance(&self, caller: Caller, max_bytes: usize) -> u64 {
        self.holdings.allowance(caller, max_bytes)
    }

    /// Returns how often a copy has been added or dropped.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fetched.is_empty()
    }
}

impl Fetched {
    pub(super) fn new(
        fetch: Fetch,
        events: Result<Vec<EncodedEvent>, Error>,
        bytes: usize,
    ) -> Self {
        let all = events.as_deref().unwrap_or_default();
        let mut by_key = Vec::from_iter(0..all.len());
        by_key.sort_by_key(|index| all[*index].key());
        Self { fetch, events: events.map(Arc::new), by_key, bytes, unused_since: None }
    }

    /// Returns the events that `filter` selects. The result's range of indexes reaches only from
    /// the first to the last event of a watched key, so that a narrow watch does not examine a
    /// whole wide copy.
    fn select(&self, filter: &EventFilter) -> Result<SharedEvents, Error> {
        let all = self.events.clone()?;
        let key = |index: &usize| all[*index].key();
        let rest = &self.by_key[self.by_key.partition_point(|it| *key(it) < *filter.keys.start)..];
        let watched = &rest[..rest.partition_point(|it| filter.keys.contains(key(it)))];
        let bounds = watched.iter().min().zip(watched.iter().max());
        let indexes = bounds.map_or(0..0, |(first, last)| *first..last + 1);
        Ok(SharedEvents { all, indexes, filter: filter.clone() })
    }
}

impl Scope {
    pub(super) fn new(revision: Revision, filter: &EventFilter) -> Self {
        Self { revision, keys: filter.keys.clone(), with_previous: filter.with_previous }
    }

    /// Returns the revision and the first key.
    fn start(&self) -> (Revision, Bytes) {
        (self.revision, self.keys.start.clone())
    }

    /// Returns whether the events of this scope include those of `inner`.
    fn covers(&self, inner: &Self) -> bool {
        let covers_end = match (&self.keys.end, &inner.keys.end) {
            (_, RangeEnd::Single) | (RangeEnd::Unbounded, _) => true,
            (RangeEnd::Before(end), RangeEnd::Before(inner_end)) => inner_end <= end,
            (RangeEnd::Single, _) | (_, RangeEnd::Unbounded) => false,
        };
        self.revision == inner.revision
            && (self.with_previous || !inner.with_previous)
            && self.keys.contains(&inner.keys.start)
            && covers_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(keys: KeyRange, with_previous: bool) -> Scope {
        Scope { revision: Revision(9), keys, with_previous }
    }

    #[test]
    fn scope_covers_only_its_revision_its_keys_and_previous_pairs_if_it_has_them() {
        let outer = scope(KeyRange::between("b", "d"), false);
        for (inner, expected) in [
            (scope(KeyRange::between("b", "c"), false), true),
            (scope(KeyRange::between("b", "e"), false), false),
            (scope(KeyRange::between("a", "c"), false), false),
            (scope(KeyRange::key("c"), true), false),
            (Scope { revision: Revision(8), ..scope(KeyRange::key("c"), false) }, false),
        ] {
            assert_eq!(outer.covers(&inner), expected, "{:?}", inner.keys);
        }
    }
}
