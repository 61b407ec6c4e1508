//! Decides what a write will do, without changing the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, CompareTarget, KeyRange, Op, Put, RangeEnd, Relation, StoreError, StoreResult, Txn,
};
use kvstore_wire::MAX_VALUE_BYTES;
use smallvec::SmallVec;

use crate::keyspace::{Budget, Keyspace};
use crate::lease::{NewLease, Payer, key_hash};
use crate::sessions::Summary;
use crate::store::{Pair, Span, Spans, put_varint};
use crate::users::Table;
use crate::{Leases, StateMachine, number};

/// One change to the state. Performing it cannot fail.
#[derive(Clone)]
pub(crate) enum Step {
    Put {
        key: Bytes,
        value: Bytes,
        lease: LeaseId,
    },
    /// Deletes a key that exists.
    Delete(Bytes),
    /// Deletes all keys in a span that has at least one.
    DeleteAll(Span),
    /// Deletes all keys of a lease that has at least one.
    DeleteLeased(LeaseId),
    GrantLease(NewLease),
    /// Removes a lease that has no keys, unless it has ended with its last key.
    RemoveLease(LeaseId),
    SetLeaseLimit(u64),
    Compact(Revision),
    SetHistoryLimit(u64),
    /// Sets the age limit, or makes the history automatic.
    SetHistoryAge(Option<u64>),
    ForgetHistory,
    CloseSession(ClientId),
    SetUsers(Arc<Table>),
}

/// The changes that a log entry will make, in order. All changes to keys form one revision.
#[derive(Clone, Default)]
pub(crate) struct Plan {
    pub(crate) steps: SmallVec<Step, 2>,
    /// The existing key leases to which a step attaches a key. They must not end if an earlier step
    /// takes their last key.
    pub(crate) needed_leases: BTreeSet<LeaseId>,
    /// The work that planning has done by examining keys.
    pub(crate) budget: Budget,
}

impl Plan {
    /// Returns a plan with a single step.
    pub(crate) fn of(step: Step) -> Self {
        let mut plan = Self::default();
        plan.steps.push(step);
        plan
    }

    /// Adds a put of `key` with `lease`. With a TTL, the key instead gets a new lease, which
    /// `account` has asked for.
    pub(crate) fn put(
        &mut self,
        (state, account): (&StateMachine, Account),
        (key, value): (Bytes, Bytes),
        mut lease: LeaseId,
        ttl_ms: Option<u64>,
    ) {
        if let Some(ttl_ms) = ttl_ms {
            lease = state.leases.new_key_lease_id(state.cluster, state.index, self.steps.len());
            let payer = Payer { account, ..Payer::default() };
            let new = NewLease { id: lease, ttl_ms, payer, key_hash: key_hash(&key) };
            self.steps.push(Step::GrantLease(new));
        }
        self.steps.push(Step::Put { key, value, lease });
    }

    /// Returns whether the plan changes a key, and so creates a revision.
    pub(crate) fn changes_keys(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(
                step,
                Step::Put { .. } | Step::Delete(_) | Step::DeleteAll(_) | Step::DeleteLeased(_)
            )
        })
    }

    /// Returns the revision of a store at `current` after this plan.
    pub(crate) fn revision_after(&self, current: Revision) -> Revision {
        if self.changes_keys() { current.next() } else { current }
    }

    /// Returns whether the plan's work is certain to be small, apart from handling the bytes of its
    /// log entry.
    pub(crate) fn is_small(&self) -> bool {
        match &self.steps[..] {
            [Step::GrantLease(_), Step::Put { .. }] => true,
            steps => !matches!(steps, [Step::DeleteAll(_)] | [_, _, ..]),
        }
    }

    /// Plans a transaction of `account` that `check_txn` has accepted. A range may read no revision
    /// below `oldest`.
    pub(crate) fn txn(
        state: &StateMachine,
        account: Account,
        txn: &Txn,
        oldest: Revision,
    ) -> (Self, Summary) {
        let mut planner = Planner {
            state,
            account,
            keyspace: state.readable(),
            plan: Self { budget: Budget::starting_at(oldest), ..Self::default() },
            trace: Vec::new(),
            deleted: Spans::default(),
            range_error: None,
        };
        let planned = planner.txn(txn).and_then(|()| planner.range_error.map_or(Ok(()), Err));
        match planned {
            Ok(()) => {
                let summary = Summary::Txn {
                    changed: planner.plan.changes_keys(),
                    trace: Bytes::copy_from_slice(&planner.trace),
                };
                (planner.plan, summary)
            }
            Err(error) => {
                (Self { budget: planner.plan.budget, ..Self::default() }, Summary::Failed(error))
            }
        }
    }

    /// Plans the end of leases that are revoked or have expired. It deletes the keys of each in key
    /// order.
    pub(crate) fn end_leases(leases: &Leases, ids: impl IntoIterator<Item = LeaseId>) -> Self {
        let mut plan = Self::default();
        for id in ids {
            if leases.keys(id).next().is_some() {
                plan.steps.push(Step::DeleteLeased(id));
            }
            plan.steps.push(Step::RemoveLease(id));
        }
        plan
    }

    /// Plans a compaction, which fails if `revision` is in the future, or not after an earlier
    /// compaction.
    pub(crate) fn compact(keyspace: &Keyspace, revision: Revision) -> (Self, Summary) {
        let oldest = keyspace.history.oldest();
        let current = keyspace.revision();
        let compacted = keyspace.history.compacted();
        if revision <= compacted && compacted != Revision(0) {
            (Self::default(), Summary::Failed(StoreError::Compacted { oldest }))
        } else if revision > current {
            (Self::default(), Summary::Failed(StoreError::FutureRevision { current }))
        } else {
            (Self::of(Step::Compact(revision)), Summary::Done)
        }
    }
}

/// Walks through the branches that a transaction takes.
///
/// It reads only the state before the transaction, which is what all compares see, even nested
/// ones. That state is enough for puts and deletes too, because a valid transaction never puts a
/// key that another of its operations writes.
struct Planner<'a> {
    state: &'a StateMachine,
    account: Account,
    keyspace: &'a Keyspace,
    plan: Plan,
    /// See [`Summary::Txn`].
    trace: Vec<u8>,
    /// The keys that earlier operations of this transaction delete.
    deleted: Spans,
    /// The error of the first range with an unavailable revision. As in etcd, the error of a put
    /// takes precedence, even if the put comes later.
    range_error: Option<StoreError>,
}

impl Planner<'_> {
    fn txn(&mut self, txn: &Txn) -> StoreResult {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.holds(compare)?;
        }
        self.trace.push(u8::from(succeeded));
        for op in txn.branch(succeeded) {
            match op {
                Op::Range(range) => {
                    let view = self.keyspace.at(range.revision, self.plan.budget.oldest);
                    self.range_error = self.range_error.or(view.err())
                }
                Op::Put(put) => self.put(put)?,
                Op::Delete(delete) => self.delete(Span::of(&delete.keys)),
                Op::Txn(nested) => self.txn(nested)?,
            }
        }
        Ok(())
    }

    /// Returns whether `compare` holds for every key in its range. An empty range acts as one
    /// missing key, whose numbers are all 0 and whose value fails every comparison.
    fn holds(&mut self, compare: &Compare) -> StoreResult<bool> {
        let store = &self.keyspace.store;
        let keys = &compare.keys;
        if let CompareTarget::Unchanged(revision) = compare.target {
            return Ok(
                self.has_changed(keys, revision)? == (compare.relation == Relation::NotEqual)
            );
        }
        let is_single = keys.end == RangeEnd::Single;
        // Counting the keys first saves comparing each with the ends of the range.
        let count = if is_single { 1 } else { store.ranks(keys).len() };
        let mut is_empty = true;
        for pair in store
            .starting_at(&keys.start)
            .take(count)
            .filter(|pair| !is_single || pair.key == keys.start)
        {
            self.plan.budget.examine_stored(pair, compared_bytes(compare))?;
            if !holds_for(compare, pair)? {
                return Ok(false);
            }
            is_empty = false;
        }
        Ok(!is_empty
            || !matches!(compare.target, CompareTarget::Value(_))
                && holds_for(compare, Pair { value: b"0", ..Pair::default() })?)
    }

    /// Returns whether one of `keys` that has no lease has changed after `revision`. It examines every
    /// later change, because the cost of a search would depend on how this node has packed them.
    fn has_changed(&mut self, keys: &KeyRange, revision: Revision) -> StoreResult<bool> {
        self.keyspace.at(revision.max(Revision::FIRST), self.plan.budget.oldest)?;
        for change in self.keyspace.history.since(revision.next(), 0) {
            self.plan.budget.examine(change.key().len())?;
            if keys.contains(change.key()) && change.is_permanent() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn put(&mut self, put: &Put) -> StoreResult {
        let store = &self.keyspace.store;
        let key = put.key.clone();
        let value = put
            .value
            .clone()
            .or_else(|| Some(store.pair(&key)?.owned_value()))
            .ok_or(StoreError::KeyNotFound)?;
        let lease = match put.lease {
            None => store.pair(&key).ok_or(StoreError::KeyNotFound)?.lease,
            Some(LeaseId::NONE) => LeaseId::NONE,
            Some(id) => {
                if self.state.leases.get(id).ok_or(StoreError::LeaseNotFound(id))?.is_key_lease() {
                    self.plan.needed_leases.insert(id);
                }
                id
            }
        };
        self.plan.put((self.state, self.account), (key, value), lease, put.ttl_ms);
        Ok(())
    }

    fn delete(&mut self, span: Span) {
        let mut total = 0;
        self.deleted.insert(span, |part| {
            let count = self.keyspace.store.count(&part);
            if count > 0 {
                total += count as u64;
                self.plan.steps.push(Step::DeleteAll(part));
            }
        });
        put_varint(total, |byte| self.trace.push(byte));
    }
}

/// Returns the most bytes of a stored value that `compare` reads.
pub(crate) fn compared_bytes(compare: &Compare) -> usize {
    match &compare.target {
        CompareTarget::Value(value) => value.len(),
        CompareTarget::Number(_) => MAX_VALUE_BYTES,
        _ => 0,
    }
}

fn holds_for(compare: &Compare, pair: Pair<'_>) -> StoreResult<bool> {
    let order = match &compare.target {
        CompareTarget::Value(value) => pair.value.cmp(value),
        CompareTarget::Version(version) => pair.version.cmp(version),
        CompareTarget::Create(revision) => pair.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => pair.mod_revision.cmp(revision),
        CompareTarget::Lease(lease) => pair.lease.cmp(lease),
        CompareTarget::Unchanged(_) => unreachable!("the history decides this condition"),
        CompareTarget::Number(operand) => {
            number::parse(pair.value).map_err(|_| StoreError::NotANumber)?.cmp(operand)
        }
    };
    Ok(match compare.relation {
        Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Less => order.is_lt(),
        Relation::Greater => order.is_gt(),
    })
}
