//! Holds one copy of each large revision for all watches that need it.
//!
//! A revision is one response, whose length precedes it, so it must arrive whole before any of it
//! is sent. A watch that finds itself in a large revision is therefore suspended. One separate
//! watch of the driver *fetches* that revision, and each suspended watch is sent its part of the
//! result, which the transport encodes as the caller reads.
//!
//! A watch takes from a copy only the keys in its own range, which a node has allowed it to watch.
//! So callers with different permissions can share a copy.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use kvstore_client::nonblocking::{Driver, Instant, Proof, WatchId};
use kvstore_client::{Error, KeyRange, RangeEnd, Revision, WatchOptions};
use kvstore_core::types::account::Caller;

use super::events::{bytes_of, to_api};
use crate::api::Event;
use crate::call::{CallHead, CallKey, EventFilter};
use crate::shares::Holdings;

/// A revision is large once one watch has received this many bytes of it.
const LARGE_BYTES: u64 = 4 << 20;
/// Every incomplete revision counts as large once all watches together have received this many
/// bytes of incomplete revisions.
const LARGE_TOTAL_BYTES: u64 = 32 << 20;
/// How long a copy is kept after its last response has been sent, for watches that are slightly
/// behind.
const LINGER: Duration = Duration::from_secs(1);

/// The events that a fetch asks for.
#[derive(PartialEq)]
struct Scope {
    revision: Revision,
    keys: KeyRange,
    with_previous: bool,
}

/// The result of a fetch.
struct Fetched {
    scope: Scope,
    events: Result<Rc<Vec<Event>>, Error>,
    bytes: usize,
    /// The caller that caused the fetch.
    caller: Caller,
    /// That caller's user.
    proof: Proof,
    /// Since when no response has referred to `events`.
    unused_since: Option<Instant>,
}

/// The large revisions, and the streams that wait for one.
///
/// Invariants:
/// - `holdings` has the bytes of `fetched`, by caller.
/// - A fetch starts only while its caller is below its share of `max_bytes`, so that is exceeded by
///   at most one revision.
/// - A stream is in at most one of `ready` and `blocked`, and there once.
#[derive(Default)]
pub(super) struct LargeRevisions {
    max_bytes: usize,
    fetched: Vec<Fetched>,
    holdings: Holdings,
    fetch: Option<(WatchId, Scope, Caller, Proof)>,
    /// The streams that may be able to take their revision.
    pub(super) ready: VecDeque<CallKey>,
    /// The streams that wait until the fetch ends or a copy is dropped.
    pub(super) blocked: Vec<CallKey>,
}

impl LargeRevisions {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, ..Self::default() }
    }

    /// Returns the driver's watches that are receiving a large revision, other than the fetch, with
    /// that revision.
    pub(super) fn find_receivers(&self, driver: &Driver) -> Vec<(WatchId, Revision)> {
        let partial = || {
            driver
                .dispatcher
                .watches
                .partial_revisions()
                .filter(|(source, ..)| !self.is_fetch(*source))
        };
        let total: u64 = partial().map(|(.., bytes)| bytes).sum();
        let large =
            partial().filter(|(.., bytes)| *bytes > LARGE_BYTES || total > LARGE_TOTAL_BYTES);
        large.map(|(source, revision, _)| (source, revision)).collect()
    }

    pub(super) fn is_fetch(&self, source: WatchId) -> bool {
        self.fetch.as_ref().is_some_and(|(fetch, ..)| *fetch == source)
    }

    /// Returns whether the limit allows `caller` another copy.
    pub(super) fn has_share(&self, caller: Caller) -> bool {
        self.holdings.allowance(caller, self.max_bytes) > 0
    }

    /// Returns events of `revision` that include all that `filter` selects, or the reason why they
    /// cannot be fetched. If they are not here yet, returns `None`, and starts to fetch them for
    /// the call with `head` if that is possible.
    pub(super) fn get(
        &mut self,
        revision: Revision,
        filter: &EventFilter,
        head: &CallHead,
        driver: &mut Driver,
    ) -> Option<Result<Rc<Vec<Event>>, Error>> {
        let scope =
            Scope { revision, keys: filter.keys.clone(), with_previous: filter.with_previous };
        // A wider fetch may have failed only because it was too large, and another user's only
        // because it was denied.
        let has_scope = |fetched: &&mut Fetched| {
            fetched.scope == scope && fetched.proof == head.proof()
                || fetched.events.is_ok() && fetched.scope.covers(&scope)
        };
        if let Some(fetched) = self.fetched.iter_mut().find(has_scope) {
            if fetched.events.is_ok() {
                fetched.unused_since = None;
            }
            return Some(fetched.events.clone());
        }
        if self.fetch.is_none() && self.has_share(head.caller) {
            let options =
                WatchOptions::default().with_from(revision).with_previous(scope.with_previous);
            let source = driver.watch(scope.keys.clone(), options, None);
            let source = source.expect("`Selection` limits the keys");
            driver.dispatcher.watches.set_caller(source, head.requester());
            // The history may have dropped the revision, which the nodes then retain only for
            // resumed watches.
            driver.dispatcher.watches.mark_reopened(source);
            self.fetch = Some((source, scope, head.caller, head.proof()));
        }
        None
    }

    /// Handles the driver's report that the fetch has something new.
    pub(super) fn on_updated(&mut self, driver: &mut Driver) {
        let Some((source, ..)) = self.fetch else { return };
        // A watch has seen events of the revision in this range, so they are the first changes.
        let Some(changes) = driver.dispatcher.watches.take_changes(source).transpose() else {
            return;
        };
        let bytes = changes
            .as_ref()
            .map_or(0, |changes| bytes_of(changes) + size_of_val(&changes.events[..]));
        let events =
            changes.map(|changes| Rc::new(changes.events.into_iter().map(to_api).collect()));
        let (_, scope, caller, proof) = self.fetch.take().expect("there is a fetch");
        driver.dispatcher.cancel_watch(source);
        self.holdings.add(caller, bytes);
        self.fetched.push(Fetched { scope, events, bytes, caller, proof, unused_since: None });
        self.ready.extend(self.blocked.drain(..));
    }

    pub(super) fn cancel_fetch(&mut self, driver: &mut Driver) {
        if let Some((source, ..)) = self.fetch.take() {
            driver.dispatcher.cancel_watch(source);
        }
    }

    /// Drops the copies that have been unused for [`LINGER`], unless a stream is about to look for
    /// one.
    pub(super) fn drop_unused(&mut self, now: Instant) {
        let is_needed = |fetched: &mut Fetched| {
            fetched.events.as_ref().is_ok_and(|events| Rc::strong_count(events) > 1)
                || now.since(*fetched.unused_since.get_or_insert(now)) < LINGER
                || !self.ready.is_empty()
        };
        let unused: Vec<_> = self.fetched.extract_if(.., |fetched| !is_needed(fetched)).collect();
        for Fetched { caller, bytes, .. } in unused {
            self.holdings.remove(caller, bytes);
            self.ready.extend(self.blocked.drain(..));
        }
    }

    /// Returns whether [`drop_unused`](Self::drop_unused) has nothing to check.
    pub(super) fn is_empty(&self) -> bool {
        self.fetched.is_empty()
    }

    pub(super) fn remove(&mut self, call: CallKey) {
        self.ready.retain(|other| *other != call);
        self.blocked.retain(|other| *other != call);
    }
}

impl Scope {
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
    use std::sync::Arc;

    use kvstore_client::nonblocking::Registration;
    use mio::{Poll, Token};

    use super::*;
    use crate::api::Method;
    use crate::call::Encoding;

    const CALLS: [CallKey; 2] =
        [CallKey { connection: 0, number: 1 }, CallKey { connection: 0, number: 2 }];

    fn scope(keys: KeyRange, with_previous: bool) -> Scope {
        Scope { revision: Revision(9), keys, with_previous }
    }

    /// Returns large revisions whose limit one fetch of the keys from `b` to `d` has used up.
    fn fetched(events: Result<Rc<Vec<Event>>, Error>) -> LargeRevisions {
        let mut large = LargeRevisions::new(100);
        let scope = scope(KeyRange::between("b", "d"), false);
        large.holdings.add(Caller::NONE, 100);
        large.fetched.push(Fetched {
            proof: Proof::Missing,
            scope,
            events,
            bytes: 100,
            caller: Caller::NONE,
            unused_since: None,
        });
        large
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

    #[test]
    fn error_is_reused_only_for_the_same_keys_and_a_fetch_needs_free_memory() {
        let registry = Arc::new(Poll::new().unwrap().registry().try_clone().unwrap());
        let registration = Registration { registry, first_token: Token(0) };
        let mut driver =
            Driver::with_seed(&["127.0.0.1:1".to_owned()], None, registration, 1).unwrap();
        let head = CallHead {
            method: Method::Watch,
            encoding: Encoding::Grpc,
            common_name: None,
            address: None,
            token: None,
            caller: Caller::NONE,
            deadline: None,
            requires_leader: false,
        };
        let mut get = |large: &mut LargeRevisions, end: &'static str| {
            let keys = KeyRange::between("b", end);
            let filter =
                EventFilter { keys, with_previous: false, omits_puts: false, omits_deletes: false };
            large.get(Revision(9), &filter, &head, &mut driver).map(|events| events.is_ok())
        };
        assert_eq!(get(&mut fetched(Ok(Rc::default())), "c"), Some(true));
        let mut large = fetched(Err(Error::TimedOut));
        assert_eq!([get(&mut large, "d"), get(&mut large, "c")], [Some(false), None]);
        assert!(large.fetch.is_none());
        large.max_bytes = 1_000;
        assert!(get(&mut large, "c").is_none() && large.fetch.is_some());
        large.cancel_fetch(&mut driver);
        assert!(large.fetch.is_none());
    }

    #[test]
    fn copy_is_dropped_once_it_has_lingered_and_no_stream_looks_for_it() {
        let in_use = Rc::default();
        let mut large = fetched(Ok(Rc::clone(&in_use)));
        let is_kept = |large: &mut LargeRevisions, millis| {
            large.drop_unused(Instant::from_millis(millis));
            !large.is_empty()
        };
        assert!(is_kept(&mut large, 0) && is_kept(&mut large, 5_000));
        drop(in_use);
        assert!(is_kept(&mut large, 6_000) && is_kept(&mut large, 6_999));
        large.ready.push_back(CALLS[0]);
        assert!(!large.ready.is_empty() && is_kept(&mut large, 7_000));
        large.remove(CALLS[0]);
        for call in CALLS {
            large.blocked.push(call);
        }
        large.remove(CALLS[0]);
        assert!(large.ready.is_empty() && !is_kept(&mut large, 7_000));
        assert_eq!([large.ready.pop_front(), large.ready.pop_front()], [Some(CALLS[1]), None]);
    }
}
