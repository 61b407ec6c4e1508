//! A plain model of the store: a map of pairs, a set of leases and a list of all changes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, CompareTarget, DeleteRange, Event, EventKind, KeyRange, KeyValue, Op, OpResult,
    Operation, Outcome, Put, Range, RangeResult, Relation, RequestBody, ResponseBody,
    SHORT_VALUE_BYTES, SortTarget, StoreError, Txn, TxnResult,
};
use kvstore_store::StateMachine;
use kvstore_wire::entry::Entry;

use super::deadlines::Deadlines;
use crate::checker::violated;

type Pairs = BTreeMap<Bytes, KeyValue>;

/// The store after the committed history. It covers the requests that the workload sends.
///
/// The state machine decides when leases expire and how much history is dropped, and the model
/// follows it. [`Guarantees`](super::Guarantees) checks the time of each expiry.
///
/// Invariant: `events` is ordered by revision, and is never compacted.
#[derive(Default)]
pub struct Model {
    pairs: Pairs,
    leases: BTreeSet<LeaseId>,
    /// The key for which the node has made each of its leases.
    key_leases: BTreeMap<LeaseId, Bytes>,
    events: Vec<Event>,
    expired: Vec<LeaseId>,
    /// The index of the entry that revoked or expired each lease.
    ended_at: BTreeMap<LeaseId, u64>,
    oldest: Revision,
    has_history_limit: bool,
    pub(crate) deadlines: Deadlines,
}

impl Model {
    pub fn revision(&self) -> Revision {
        self.events.last().map_or(Revision::FIRST, |event| event.pair.mod_revision)
    }

    /// Returns the oldest revision that is still in the store's history.
    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    pub fn leases(&self) -> &BTreeSet<LeaseId> {
        &self.leases
    }

    /// Returns the leases that ended without being revoked, in order.
    pub(crate) fn expired(&self) -> &[LeaseId] {
        &self.expired
    }

    /// Returns whether `lease` was revoked or had expired by the entry at `index`.
    pub(crate) fn has_ended(&self, lease: LeaseId, index: u64) -> bool {
        self.ended_at.get(&lease).is_some_and(|ended_at| *ended_at <= index)
    }

    pub(crate) fn has_history_limit(&self) -> bool {
        self.has_history_limit
    }

    /// Returns all changes from `revision` on.
    pub fn events_from(&self, revision: Revision) -> &[Event] {
        &self.events[self.events.partition_point(|event| event.pair.mod_revision < revision)..]
    }

    /// Sets or deletes one key, for the short forms of transactions.
    pub(crate) fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let op: Op = match value {
            Some(value) => Put::new(key, value).into(),
            None => DeleteRange::new(KeyRange::key(key)).into(),
        };
        self.txn(&Txn::default().then(op), None).expect("a write without a lease cannot fail");
    }

    /// Applies a write and returns its expected outcome. `actual` and `state`, which
    /// has applied the write, supply only what the cluster may choose.
    pub(crate) fn write(
        &mut self,
        operation: &Operation,
        actual: &Outcome,
        state: &StateMachine,
    ) -> Outcome {
        let index = state.index().0;
        let outcome = self.outcome(index, operation, actual, state);
        let is_unused = |id: &LeaseId| self.pairs.values().all(|pair| pair.lease != *id);
        let unused =
            self.key_leases.keys().copied().filter(|id| self.leases.contains(id) && is_unused(id));
        for id in Vec::from_iter(unused) {
            self.end_leases(index, &[id]);
        }
        outcome
    }

    fn outcome(
        &mut self,
        index: u64,
        operation: &Operation,
        actual: &Outcome,
        state: &StateMachine,
    ) -> Outcome {
        match *operation {
            Operation::Txn(ref txn) => {
                self.txn(txn, Some(state)).map_or_else(Outcome::Failed, Outcome::Txn)
            }
            Operation::SetTtl { ref key, ttl_ms } => match self.pairs.get(key) {
                None => Outcome::NotFound,
                Some(&KeyValue { lease, .. })
                    if lease != LeaseId::NONE && self.key_leases.get(&lease) != Some(key) =>
                {
                    Outcome::Failed(StoreError::KeyHasLease(lease))
                }
                Some(pair) => {
                    let put = Put { ttl_ms, ..Put::new(key, pair.value.clone()) };
                    self.txn(&Txn::default().then(put), Some(state)).expect("it names no lease");
                    Outcome::Done
                }
            },
            Operation::GrantLease { id, ttl_ms, .. } => {
                let id = match *actual {
                    Outcome::LeaseGranted { id: chosen, .. } if id == LeaseId::NONE => chosen,
                    _ => id,
                };
                match self.leases.insert(id) {
                    true => Outcome::LeaseGranted { id, ttl_ms },
                    false => Outcome::Failed(StoreError::LeaseExists(id)),
                }
            }
            Operation::RevokeLease { id, .. } if self.leases.contains(&id) => {
                self.end_leases(index, &[id]);
                Outcome::Done
            }
            Operation::RevokeLease { id, .. } => Outcome::Failed(StoreError::LeaseNotFound(id)),
            Operation::Compact { revision } if revision <= self.oldest => {
                Outcome::Failed(StoreError::Compacted { oldest: self.oldest })
            }
            Operation::Compact { revision } if revision > self.revision() => {
                Outcome::Failed(StoreError::FutureRevision { current: self.revision() })
            }
            Operation::Compact { .. } => Outcome::Done,
            Operation::SetHistoryLimit { .. } => {
                self.has_history_limit = true;
                Outcome::Done
            }
            _ => unreachable!("the workload does not send {operation:?}"),
        }
    }

    /// Adopts the expiries and the compaction that `state` has just applied with `entry`.
    pub(crate) fn follow(&mut self, state: &StateMachine, entry: &Entry) {
        self.oldest = state.oldest_revision();
        let mut expired =
            Vec::from_iter(self.leases.iter().copied().filter(|id| !state.leases().contains(*id)));
        expired.sort_by_key(|id| self.deadlines.of(*id));
        self.deadlines.follow(state, entry);
        self.end_leases(state.index().0, &expired);
        self.expired.extend(expired);
        if state.leases().len() != self.leases.len() {
            violated!(
                "a key's lease ends with its last key",
                "only {:?} should exist",
                self.leases
            );
        }
    }

    /// Returns the lease that `key` had after `revision`, or `None` if it did not exist.
    pub(crate) fn lease_at(&self, key: &[u8], revision: Revision) -> Option<LeaseId> {
        self.pairs_at(revision).get(key).map(|pair| pair.lease)
    }

    /// Returns whether `response` is the result of `request` when the store is at `revision`.
    pub(crate) fn is_result(
        &self,
        request: &RequestBody,
        response: &ResponseBody,
        revision: Revision,
    ) -> bool {
        match (request, response) {
            (RequestBody::Range { range, .. }, ResponseBody::Range(result)) => {
                let read_at = if range.revision == Revision(0) { revision } else { range.revision };
                read_at <= revision && read(range, &self.pairs_at(read_at)) == *result
            }
            (RequestBody::Read { txn, .. }, ResponseBody::Txn(result)) => {
                Self { pairs: self.pairs_at(revision), ..Self::default() }.txn(txn, None).as_ref()
                    == Ok(result)
            }
            _ => false,
        }
    }

    /// Returns whether `request` may fail with `error`, if `known` was the newest revision that any
    /// client had seen when it began.
    pub(crate) fn is_error(
        &self,
        request: &RequestBody,
        error: &StoreError,
        known: Revision,
    ) -> bool {
        match (request, error) {
            (RequestBody::Range { range, .. }, StoreError::Compacted { oldest }) => {
                range.revision < *oldest && *oldest <= self.oldest
            }
            (RequestBody::Range { range, stale }, StoreError::FutureRevision { current }) => {
                *current < range.revision && (*stale || known <= *current)
            }
            (RequestBody::RenewLease { id }, StoreError::LeaseNotFound(_)) => {
                !self.leases.contains(id)
            }
            _ => false,
        }
    }

    fn pairs_at(&self, revision: Revision) -> Pairs {
        let mut pairs = self.pairs.clone();
        for event in self.events_from(revision.next()).iter().rev() {
            pairs.remove(&event.pair.key);
            pairs.extend(event.previous.clone().map(|pair| (pair.key.clone(), pair)));
        }
        pairs
    }

    /// Ends the leases `ids`, and deletes their keys in one revision.
    fn end_leases(&mut self, index: u64, ids: &[LeaseId]) {
        let revision = self.revision().next();
        for &id in ids {
            self.ended_at.insert(id, index);
            self.leases.remove(&id);
            self.delete(revision, |pair| pair.lease == id);
        }
    }

    /// Runs `txn`. A put with a TTL takes the id of its lease from `state`.
    fn txn(&mut self, txn: &Txn, state: Option<&StateMachine>) -> Result<TxnResult, StoreError> {
        let leases = (self.leases.clone(), self.key_leases.clone());
        let before = self.pairs.clone();
        let event_count = self.events.len();
        self.run(txn, &before, (self.revision().next(), state)).inspect_err(|_| {
            (self.leases, self.key_leases) = leases;
            self.pairs = before;
            self.events.truncate(event_count);
        })
    }

    /// Runs one level of a transaction. Compares at every level see the pairs `before` the
    /// transaction.
    fn run(
        &mut self,
        txn: &Txn,
        before: &Pairs,
        (revision, state): (Revision, Option<&StateMachine>),
    ) -> Result<TxnResult, StoreError> {
        let succeeded = txn.compares.iter().all(|compare| holds(compare, before));
        let results =
            if succeeded { &txn.then } else { &txn.otherwise }.iter().map(|op| match op {
                Op::Range(range) => Ok(OpResult::Range(read(range, &self.pairs))),
                Op::Put(put) => self.put(revision, put, state),
                Op::Delete(DeleteRange { keys, previous, .. }) => {
                    let deleted = self.delete(revision, |pair| keys.contains(&pair.key));
                    let count = deleted.len() as u64;
                    Ok(OpResult::Delete {
                        deleted: count,
                        previous: if *previous { deleted } else { Vec::new() },
                    })
                }
                Op::Txn(nested) => self.run(nested, before, (revision, state)).map(OpResult::Txn),
            });
        Ok(TxnResult::new(succeeded, results.collect::<Result<_, _>>()?))
    }

    fn put(
        &mut self,
        revision: Revision,
        put: &Put,
        state: Option<&StateMachine>,
    ) -> Result<OpResult, StoreError> {
        let (value, mut lease) = put.value.clone().zip(put.lease).expect("the workload sets both");
        if put.ttl_ms.is_some() {
            // If a later put fails, the state has no such lease, and this one is undone.
            lease = state.and_then(|state| state.lease_of(&put.key)).unwrap_or_default();
            self.leases.insert(lease);
            self.key_leases.insert(lease, put.key.clone());
        } else if lease != LeaseId::NONE && !self.leases.contains(&lease) {
            return Err(StoreError::LeaseNotFound(lease));
        }
        let key = put.key.clone();
        let previous = self.pairs.get(&put.key).cloned();
        let (create_revision, version) =
            previous.as_ref().map_or((revision, 1), |old| (old.create_revision, old.version + 1));
        let pair = KeyValue::new(key, value)
            .with_create_revision(create_revision)
            .with_mod_revision(revision)
            .with_version(version)
            .with_lease(lease);
        self.pairs.insert(put.key.clone(), pair.clone());
        self.events.push(Event::new(EventKind::Put, pair, previous.clone()));
        Ok(OpResult::Put { previous: previous.filter(|_| put.previous) })
    }

    fn delete(
        &mut self,
        revision: Revision,
        is_deleted: impl Fn(&KeyValue) -> bool,
    ) -> Vec<KeyValue> {
        let deleted: Vec<KeyValue> =
            self.pairs.values().filter(|pair| is_deleted(pair)).cloned().collect();
        for KeyValue { key, .. } in &deleted {
            let pair = KeyValue::new(key.clone(), Bytes::new()).with_mod_revision(revision);
            self.events.push(Event::new(EventKind::Delete, pair, self.pairs.remove(key)));
        }
        deleted
    }
}

fn within(keys: &KeyRange, pairs: &Pairs) -> Vec<KeyValue> {
    pairs.values().filter(|pair| keys.contains(&pair.key)).cloned().collect()
}

fn read(range: &Range, pairs: &Pairs) -> RangeResult {
    let mut pairs = within(&range.keys, pairs);
    let count = pairs.len() as u64;
    if range.sort == SortTarget::Create {
        pairs.sort_by_key(|pair| pair.create_revision);
    }
    if range.descending {
        pairs.reverse();
    }
    if range.keys_only {
        let is_kept = |pair: &KeyValue| range.short_values && pair.value.len() <= SHORT_VALUE_BYTES;
        for pair in pairs.iter_mut().filter(|pair| !is_kept(pair)) {
            pair.value.clear();
        }
    }
    let more = range.limit > 0 && count > range.limit;
    pairs.truncate(if more { range.limit as usize } else { usize::MAX });
    RangeResult::new(pairs, more, count)
}

/// Returns whether `compare` holds for every pair in its range, or for an empty pair if there is
/// none.
fn holds(compare: &Compare, pairs: &Pairs) -> bool {
    match &within(&compare.keys, pairs)[..] {
        [] => holds_for(compare, &KeyValue::default()),
        pairs => pairs.iter().all(|pair| holds_for(compare, pair)),
    }
}

fn holds_for(compare: &Compare, pair: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Value(_) if pair.version == 0 => return false,
        CompareTarget::Value(value) => pair.value.cmp(value),
        CompareTarget::Version(version) => pair.version.cmp(version),
        CompareTarget::Create(revision) => pair.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => pair.mod_revision.cmp(revision),
        CompareTarget::Lease(lease) => pair.lease.cmp(lease),
        CompareTarget::Number(_) | CompareTarget::Unchanged(_) => {
            unreachable!("no simulated client has this condition")
        }
    };
    matches!(
        (compare.relation, order),
        (Relation::Equal, Ordering::Equal)
            | (Relation::Less | Relation::NotEqual, Ordering::Less)
            | (Relation::Greater | Relation::NotEqual, Ordering::Greater)
    )
}
