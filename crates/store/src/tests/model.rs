//! Compares the state machine with a plain model, using random requests, retries, snapshots and
//! restores.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, CompareTarget, DeleteRange, Event, EventKind, KeyRange, KeyValue, Op, OpResult,
    Operation, Outcome, Put, Range, RangeResult, Relation, RequestError, ResponseBody,
    RevisionBounds, SortTarget, StoreError, Txn, TxnResult, Write,
};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::driver::Driver;
use crate::{Applied, Recorded};

type Pairs = BTreeMap<Bytes, KeyValue>;

/// The store as a map and a list of changes. A transaction runs on a copy, which an error discards.
#[derive(Clone)]
struct Model {
    pairs: Pairs,
    leases: BTreeSet<LeaseId>,
    events: Vec<Event>,
    revision: Revision,
    compacted: Revision,
}

impl Model {
    fn oldest(&self) -> Revision {
        self.compacted.max(Revision::FIRST)
    }

    fn pairs_at(&self, revision: Revision) -> Result<Pairs, StoreError> {
        let mut pairs = self.pairs.clone();
        if revision == Revision(0) {
            return Ok(pairs);
        } else if revision > self.revision {
            return Err(StoreError::FutureRevision { current: self.revision });
        } else if revision < self.oldest() {
            return Err(StoreError::Compacted { oldest: self.oldest() });
        }
        for event in self.events.iter().rev().filter(|event| event.pair.mod_revision > revision) {
            pairs.remove(&event.pair.key);
            pairs.extend(event.previous.clone().map(|pair| (pair.key.clone(), pair)));
        }
        Ok(pairs)
    }

    fn range(&self, range: &Range) -> Result<RangeResult, StoreError> {
        let mut pairs = within(&self.pairs_at(range.revision)?, &range.keys);
        let count = pairs.len() as u64;
        pairs.retain(|pair| {
            range.create.contains(pair.create_revision)
                && range.modified.contains(pair.mod_revision)
        });
        pairs.retain(|_| !range.count_only);
        pairs.sort_by(|a, b| {
            let (a, b) = if range.descending { (b, a) } else { (a, b) };
            match range.sort {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            }
        });
        let more = range.limit > 0 && pairs.len() as u64 > range.limit;
        pairs.truncate(if more { range.limit as usize } else { usize::MAX });
        pairs.iter_mut().filter(|_| range.keys_only).for_each(|pair| pair.value.clear());
        Ok(RangeResult { pairs, more, count })
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResult, StoreError> {
        let mut next = self.clone();
        let mut range_errors = Vec::new();
        let result = next.run(txn, &self.pairs, &mut range_errors)?;
        if let Some(error) = range_errors.first() {
            return Err(*error);
        }
        next.revision.0 += u64::from(next.events.len() > self.events.len());
        *self = next;
        Ok(result)
    }

    fn run(
        &mut self,
        txn: &Txn,
        before: &Pairs,
        range_errors: &mut Vec<StoreError>,
    ) -> Result<TxnResult, StoreError> {
        let succeeded = txn.compares.iter().all(|compare| holds(compare, before));
        let results =
            if succeeded { &txn.then } else { &txn.otherwise }.iter().map(|op| match op {
                Op::Range(range) => Ok(OpResult::Range(
                    self.range(range).map_err(|error| range_errors.push(error)).unwrap_or_default(),
                )),
                Op::Put(put) => self.put(put),
                Op::Delete(delete) => Ok(self.delete(delete)),
                Op::Txn(nested) => self.run(nested, before, range_errors).map(OpResult::Txn),
            });
        Ok(TxnResult { succeeded, results: results.collect::<Result<_, _>>()? })
    }

    fn put(&mut self, put: &Put) -> Result<OpResult, StoreError> {
        let previous = self.pairs.get(&put.key).cloned();
        let revision = self.revision.next();
        if previous.is_none() && (put.value.is_none() || put.lease.is_none()) {
            return Err(StoreError::KeyNotFound);
        } else if let Some(lease) =
            put.lease.filter(|lease| *lease != LeaseId::NONE && !self.leases.contains(lease))
        {
            return Err(StoreError::LeaseNotFound(lease));
        }
        let new =
            KeyValue { key: put.key.clone(), create_revision: revision, ..KeyValue::default() };
        let old = previous.clone().unwrap_or(new);
        let value = put.value.clone().unwrap_or(old.value);
        let lease = put.lease.unwrap_or(old.lease);
        let pair =
            KeyValue { value, lease, mod_revision: revision, version: old.version + 1, ..old };
        self.pairs.insert(put.key.clone(), pair.clone());
        self.events.push(Event { kind: EventKind::Put, pair, previous: previous.clone() });
        Ok(OpResult::Put { previous: previous.filter(|_| put.previous) })
    }

    fn delete(&mut self, delete: &DeleteRange) -> OpResult {
        let deleted = within(&self.pairs, &delete.keys);
        for previous in &deleted {
            let pair = KeyValue {
                key: previous.key.clone(),
                mod_revision: self.revision.next(),
                ..KeyValue::default()
            };
            self.events.push(Event {
                kind: EventKind::Delete,
                pair,
                previous: self.pairs.remove(&previous.key),
            });
        }
        OpResult::Delete {
            deleted: deleted.len() as u64,
            previous: if delete.previous { deleted } else { Vec::new() },
        }
    }

    fn write(&mut self, operation: &Operation) -> Outcome {
        match operation.clone() {
            Operation::Put { key, value, .. } => {
                self.short(Txn::default().then(Put::new(key, value)))
            }
            Operation::Delete { key } => {
                self.short(Txn::default().then(DeleteRange::new(KeyRange::key(key))))
            }
            Operation::Add { key, amount, .. } => self.add(key, amount),
            Operation::Txn(txn) => self.txn(&txn).map_or_else(Outcome::Failed, Outcome::Txn),
            Operation::Compact { revision }
                if revision <= self.compacted && self.compacted.0 > 0 =>
            {
                Outcome::Failed(StoreError::Compacted { oldest: self.oldest() })
            }
            Operation::Compact { revision } if revision > self.revision => {
                Outcome::Failed(StoreError::FutureRevision { current: self.revision })
            }
            Operation::Compact { revision } => {
                self.compacted = revision;
                Outcome::Done
            }
            Operation::GrantLease { id, ttl_ms, .. } if self.leases.insert(id) => {
                Outcome::LeaseGranted { id, ttl_ms }
            }
            Operation::GrantLease { id, .. } => Outcome::Failed(StoreError::LeaseExists(id)),
            Operation::RevokeLease { id, held_key } if self.leases.remove(&id) => {
                let is_held = held_key
                    .is_none_or(|key| self.pairs.get(&key).is_some_and(|it| it.lease == id));
                let keys = self
                    .pairs
                    .values()
                    .filter(|pair| pair.lease == id)
                    .map(|pair| pair.key.clone());
                self.short(keys.fold(Txn::default(), |txn, key| {
                    txn.then(DeleteRange::new(KeyRange::key(key)))
                }));
                if is_held { Outcome::Done } else { Outcome::NotFound }
            }
            Operation::RevokeLease { id, .. } => Outcome::Failed(StoreError::LeaseNotFound(id)),
            _ => Outcome::Done,
        }
    }

    /// Adds to a value that is either a sum or has no digit.
    fn add(&mut self, key: Bytes, amount: i64) -> Outcome {
        let old = self.pairs.get(&key);
        let text = String::from_utf8_lossy(old.map_or(b"0", |pair| &pair.value));
        let Ok(number) = text.parse::<i64>() else { return Outcome::NotANumber };
        let Some(sum) = number.checked_add(amount) else { return Outcome::Overflow };
        let lease = old.map_or(LeaseId::NONE, |pair| pair.lease);
        self.short(Txn::default().then(Put::new(key, sum.to_string()).with_lease(lease)));
        Outcome::Sum(sum)
    }

    fn short(&mut self, txn: Txn) -> Outcome {
        let before = self.revision;
        self.txn(&txn).unwrap();
        if self.revision > before { Outcome::Done } else { Outcome::NotFound }
    }
}

fn within(pairs: &Pairs, keys: &KeyRange) -> Vec<KeyValue> {
    pairs.values().filter(|pair| keys.contains(&pair.key)).cloned().collect()
}

fn holds(compare: &Compare, pairs: &Pairs) -> bool {
    let mut pairs = within(pairs, &compare.keys);
    if pairs.is_empty() && matches!(compare.target, CompareTarget::Value(_)) {
        return false;
    }
    pairs.resize(pairs.len().max(1), KeyValue::default());
    pairs.iter().all(|pair| {
        let order = match &compare.target {
            CompareTarget::Value(value) => pair.value.cmp(value),
            CompareTarget::Version(version) => pair.version.cmp(version),
            CompareTarget::Create(revision) => pair.create_revision.cmp(revision),
            CompareTarget::Mod(revision) => pair.mod_revision.cmp(revision),
            CompareTarget::Lease(lease) => pair.lease.cmp(lease),
            CompareTarget::Number(_) | CompareTarget::Unchanged(_) => {
                unreachable!("no action has this condition")
            }
        };
        matches!(
            (compare.relation, order),
            (Relation::Equal, Ordering::Equal)
                | (Relation::Less | Relation::NotEqual, Ordering::Less)
                | (Relation::Greater | Relation::NotEqual, Ordering::Greater)
        )
    })
}

/// Returns the puts and deletes in `op`, at all levels.
fn writes(op: &Op) -> Vec<&Op> {
    match op {
        Op::Range(_) => Vec::new(),
        Op::Txn(txn) => txn.ops().flat_map(writes).collect(),
        op => vec![op],
    }
}

/// Returns whether two different operations of any branch may write the same key, and one of them
/// is a put.
fn has_duplicate(txn: &Txn) -> bool {
    let clash = |a: &Op, b: &Op| match (a, b) {
        (Op::Put(a), Op::Put(b)) => a.key == b.key,
        (Op::Put(put), Op::Delete(delete)) | (Op::Delete(delete), Op::Put(put)) => {
            delete.keys.contains(&put.key)
        }
        _ => false,
    };
    [&txn.then, &txn.otherwise].into_iter().any(|ops| {
        ops.iter().enumerate().any(|(at, op)| {
            let mut earlier = ops[..at].iter().flat_map(writes);
            earlier.any(|a| writes(op).into_iter().any(|b| clash(a, b)))
                || matches!(op, Op::Txn(nested) if has_duplicate(nested))
        })
    })
}

/// Returns the oldest past revision that `txn` names in any branch.
fn oldest_named(txn: &Txn) -> Option<Revision> {
    let named = txn.ops().filter_map(|op| match op {
        Op::Range(range) => Some(range.revision).filter(|revision| revision.0 > 0),
        Op::Txn(nested) => oldest_named(nested),
        _ => None,
    });
    named.min()
}

// Generators. A generated revision is an age, which `dated` converts when the request is sent.

fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(select(&[0, b'a', 255][..]), 1..4).prop_map(Bytes::from)
}

/// Generates mostly short values, and some so large that they are shared.
fn value() -> impl Strategy<Value = Bytes> {
    (0..2_u8, select(&[0, 1, 1, 1, 3000, 9000][..]))
        .prop_map(|(byte, size)| vec![byte; size].into())
}

fn keys() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        3 => key().prop_map(KeyRange::key),
        2 => key().prop_map(KeyRange::prefix),
        2 => (key(), key()).prop_map(|(start, end)| KeyRange::between(start, end)),
        1 => Just(KeyRange::prefix("")),
    ]
}

fn lease_id() -> impl Strategy<Value = LeaseId> {
    select(&[-1, 1][..]).prop_map(LeaseId)
}

fn age() -> impl Strategy<Value = Revision> {
    prop_oneof![2 => Just(0), 1 => 1..16_u64].prop_map(Revision)
}

fn range() -> impl Strategy<Value = Range> {
    use SortTarget::{Create, Key, Mod, Value, Version};
    let bounds = || (age(), age()).prop_map(|(min, max)| RevisionBounds { min, max });
    let flags = (any::<bool>(), prop::bool::weighted(0.1), any::<bool>());
    (
        keys(),
        age(),
        0..4_u64,
        flags,
        select(&[Key, Key, Version, Create, Mod, Value][..]),
        bounds(),
        bounds(),
    )
        .prop_map(
            |(
                keys,
                revision,
                limit,
                (keys_only, count_only, descending),
                sort,
                create,
                modified,
            )| {
                Range {
                    short_values: false,
                    keys,
                    revision,
                    limit,
                    keys_only,
                    count_only,
                    sort,
                    descending,
                    create,
                    modified,
                }
            },
        )
}

fn txn(depth: u32) -> BoxedStrategy<Txn> {
    let target = prop_oneof![
        value().prop_map(CompareTarget::Value),
        (0..3_u64).prop_map(CompareTarget::Version),
        age().prop_map(CompareTarget::Create),
        age().prop_map(CompareTarget::Mod),
        (-1..2_i64).prop_map(|id| CompareTarget::Lease(LeaseId(id))),
    ];
    let relation =
        select(&[Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater][..]);
    let compare = (keys(), relation, target).prop_map(|(keys, relation, target)| Compare {
        keys,
        relation,
        target,
    });
    let lease = prop_oneof![
        14 => Just(Some(LeaseId::NONE)),
        2 => Just(None),
        6 => lease_id().prop_map(Some),
    ];
    let put = (key(), prop::option::weighted(0.9, value()), lease, any::<bool>());
    let mut op = prop_oneof![
        3 => range().prop_map(Op::Range),
        3 => put
            .prop_map(|(key, value, lease, previous)| Op::Put(Put { key, value, lease, previous, ttl_ms: None })),
        1 => (keys(), any::<bool>())
            .prop_map(|(keys, previous)| Op::Delete(DeleteRange { keys, previous })),
    ]
    .boxed();
    if depth > 0 {
        op = prop_oneof![7 => op, 1 => txn(depth - 1).prop_map(Op::Txn)].boxed();
    }
    let ops = || prop::collection::vec(op.clone(), 0..5);
    let parts = (prop::collection::vec(compare, 0..3), ops(), ops());
    parts.prop_map(|(compares, then, otherwise)| Txn { compares, then, otherwise }).boxed()
}

#[derive(Clone, Debug)]
enum Action {
    Write(Operation),
    Range(Range),
    Retry(Index),
    Snapshot,
    Restore,
}

fn action() -> impl Strategy<Value = Action> {
    let max_bytes = select(&[0, 500, 50_000, u64::MAX, u64::MAX][..]);
    prop_oneof![
        30 => (key(), value())
            .prop_map(|(key, value)| Action::Write(Operation::Put { key, value, ttl_ms: None })),
        5 => key().prop_map(|key| Action::Write(Operation::Delete { key })),
        12 => (key(), select(&[0, 1, -7, i64::MAX, i64::MIN][..]))
            .prop_map(|(key, amount)| Action::Write(Operation::Add { key, amount, ttl_ms: None })),
        40 => txn(2).prop_map(|txn| Action::Write(Operation::Txn(txn))),
        3 => age().prop_map(|revision| Action::Write(Operation::Compact { revision })),
        1 => (0..40_u64)
            .prop_map(|max_age_ms| Action::Write(Operation::SetHistoryAge { max_age_ms })),
        2 => max_bytes
            .prop_map(|max_bytes| Action::Write(Operation::SetHistoryLimit { max_bytes })),
        12 => lease_id().prop_map(|id| Action::Write(Operation::grant_lease(id, 500))),
        4 => (lease_id(), proptest::option::of(key()))
            .prop_map(|(id, held_key)| Action::Write(Operation::RevokeLease { id, held_key })),
        30 => range().prop_map(Action::Range),
        20 => any::<Index>().prop_map(Action::Retry),
        3 => Just(Action::Snapshot),
        1 => Just(Action::Restore),
    ]
}

/// Converts an age to a revision. Age 0 stays 0, age 1 is in the future, and age 2 is `now`.
fn dated(revision: &mut Revision, now: Revision) {
    if revision.0 > 0 {
        revision.0 = (now.0 + 2).saturating_sub(revision.0);
    }
}

fn date_range(Range { revision, create, modified, .. }: &mut Range, now: Revision) {
    for revision in
        [revision, &mut create.min, &mut create.max, &mut modified.min, &mut modified.max]
    {
        dated(revision, now);
    }
}

fn date_txn(txn: &mut Txn, now: Revision) {
    for compare in &mut txn.compares {
        if let CompareTarget::Create(revision) | CompareTarget::Mod(revision) = &mut compare.target
        {
            dated(revision, now);
        }
    }
    for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
        match op {
            Op::Range(range) => date_range(range, now),
            Op::Txn(nested) => date_txn(nested, now),
            Op::Put(_) | Op::Delete(_) => {}
        }
    }
}

/// The state machine, the model, and the first response to each write.
struct Comparison {
    driver: Driver,
    model: Model,
    responses: Vec<(Write, Recorded)>,
}

impl Comparison {
    fn write(&mut self, mut operation: Operation) {
        match &mut operation {
            Operation::Txn(txn) => date_txn(txn, self.model.revision),
            Operation::Compact { revision } => dated(revision, self.model.revision),
            _ => {}
        }
        let write = self.driver.next_write(operation);
        if let Operation::Txn(txn) = &write.operation {
            if has_duplicate(txn) {
                let rejected = Applied::Rejected(RequestError::Store(StoreError::DuplicateKey));
                return assert_eq!(self.driver.apply(&write), rejected);
            } else if txn.is_read_only() {
                assert_eq!(
                    self.driver.state.read(txn),
                    self.model.txn(txn).map(ResponseBody::Txn).map_err(RequestError::Store)
                );
            }
        }
        let bytes_before = self.driver.state.history().bytes;
        let outcome = self.model.write(&write.operation);
        let revision = self.model.revision;
        assert_eq!(
            self.driver.apply(&write),
            Applied::Written { revision, outcome: outcome.clone(), cached: false }
        );
        self.responses.push((write, Recorded { revision, outcome }));

        // The model does not know sizes or times, so it accepts any automatic compaction near a
        // limit.
        let history = self.driver.state.history();
        assert!(history.bytes <= history.max_bytes || history.oldest == revision);
        if history.oldest > self.model.oldest() {
            assert!(bytes_before + (1 << 20) > history.max_bytes || history.max_age_ms < 40);
            self.model.compacted = history.oldest;
        }
    }

    fn retry(&mut self, index: Index) {
        let Some((write, first)) = self.responses.get(index.index(self.responses.len().max(1)))
        else {
            return;
        };
        let Recorded { revision, outcome } =
            self.driver.state.recorded(super::ANYONE, write, &mut 0).unwrap();
        assert_eq!(
            self.driver.apply(write),
            Applied::Written { revision, outcome: outcome.clone(), cached: true }
        );
        assert_eq!(revision, first.revision);
        match (&outcome, &first.outcome, &write.operation) {
            (Outcome::Outline(outline), Outcome::Txn(result), Operation::Txn(txn)) => {
                assert_eq!(
                    (outline.succeeded, outline.changed_key()),
                    (result.succeeded, result.changed_key())
                );
                assert!(oldest_named(txn).unwrap_or(revision).min(revision) < self.model.oldest());
            }
            _ => assert_eq!(outcome, first.outcome),
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Write(operation) => self.write(operation),
            Action::Range(mut range) => {
                date_range(&mut range, self.model.revision);
                assert_eq!(self.driver.state.range(&range), self.model.range(&range));
            }
            Action::Retry(index) => self.retry(index),
            Action::Snapshot => self.driver.restart(),
            Action::Restore => {
                self.model.revision.0 += 1 << 32;
                self.driver.state = self
                    .driver
                    .state
                    .clone()
                    .into_restored(&super::configuration(2, 6), self.model.revision);
                self.model.compacted = self.model.revision;
            }
        }
        let state = &self.driver.state;
        let oldest = self.model.oldest();
        assert_eq!((state.revision(), state.oldest_revision()), (self.model.revision, oldest));
        self.model.events.retain(|event| event.pair.mod_revision >= oldest);
        assert_eq!(self.driver.events(Revision(0)), self.model.events);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn state_machine_matches_the_model(actions in prop::collection::vec(action(), 0..150)) {
        let (pairs, leases, events) = Default::default();
        let model =
            Model { pairs, leases, events, revision: Revision::FIRST, compacted: Revision(0) };
        let mut comparison = Comparison { driver: Driver::new(), model, responses: Vec::new() };
        actions.into_iter().for_each(|action| comparison.act(action));
        comparison.act(Action::Range(Range::new(KeyRange::prefix(""))));
    }
}
