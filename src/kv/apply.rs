//! Applies log entries to the state machine, in one call or spread over several.

use bytes::Bytes;

use super::keyspace::Budget;
use super::lease::Payer;
use super::sessions::{Receipt, SessionCheck, Summary};
use super::txn::{self, Plan, Step};
use super::{Applied, History, PinnedKeys, Retired, StateMachine, check_write};
use crate::types::account::Account;
use crate::types::{ClusterId, ClusterTime, LeaseId, LogIndex, Revision};
use crate::wire::client::{Command, Operation, Outcome, Write};

/// The approximate cost of expiring one session, in the unit of `work_bytes`: bytes of data processed.
const SESSION_WORK_BYTES: u64 = 4 << 10;
/// The approximate cost of renewing one lease, in the same unit.
const LEASE_WORK_BYTES: u64 = 2 << 10;
/// An entry that needs more work than this, about a millisecond, is spread over several calls.
const MAX_IMMEDIATE_WORK_BYTES: u64 = 4 << 20;
/// A compaction that drops more bytes than this leaves freeing them to the caller.
const MAX_FREED_BYTES: u64 = 8 << 20;

/// An entry that is being applied to a clone of the state, which replaces the visible state when it is done.
#[derive(Clone)]
pub(super) struct Unfinished {
    next: StateMachine,
    plan: Plan,
    /// The number of steps that are complete.
    done: usize,
    report: Report,
}

/// How to describe an entry's result once its steps are complete.
#[derive(Clone)]
enum Report {
    Known(Applied),
    /// A new write, with what is left of its budget for computing its results.
    Written(Account, Operation, Receipt, Budget),
}

/// The client that sent a write, as far as the log entry describes it.
#[derive(Clone, Copy, Default)]
struct Caller<'a> {
    account: Account,
    /// The key prefixes that the client may write, or `None` if no lease needs to be checked against them.
    writable: Option<&'a [Bytes]>,
}

impl StateMachine {
    /// Applies the command in the next log entry.
    ///
    /// An entry that changes many keys returns [`Applied::InProgress`]. Call [`StateMachine::resume`] until it
    /// is complete.
    ///
    /// # Panics
    /// If `index` is not the next index, or the timestamp is earlier than that of the last entry. Either means
    /// that this state was built from a different log. Also if the previous entry is still in progress.
    pub fn apply(&mut self, index: LogIndex, timestamp: ClusterTime, command: Command) -> Applied {
        match command {
            Command::Write(write) => self.apply_write(index, timestamp, Caller::default(), write),
            Command::AuthenticatedWrite(account, write) => {
                self.apply_write(index, timestamp, Caller { account, writable: None }, write)
            }
            Command::RestrictedWrite(account, prefixes, write) => {
                self.apply_write(index, timestamp, Caller { account, writable: Some(&prefixes) }, write)
            }
            Command::ExpireSessions => self.execute(index, timestamp, Plan::default(), |state| {
                let count = state.sessions.expire(timestamp);
                state.other_work_bytes += count as u64 * SESSION_WORK_BYTES;
                Ok(Report::Known(Applied::Expired { count }))
            }),
            Command::RenewLeases(ids) => self.execute(index, timestamp, Plan::default(), |state| {
                state.other_work_bytes += ids.len() as u64 * LEASE_WORK_BYTES;
                let ttls_ms = ids.iter().map(|id| state.leases.renew(*id, timestamp)).collect();
                Ok(Report::Known(Applied::Renewed { ttls_ms }))
            }),
            Command::SetStorageLimits(limits) => self.execute(index, timestamp, Plan::default(), |state| {
                state.storage_limits = limits;
                Ok(Report::Known(Applied::LimitsSet))
            }),
            Command::ExpireLeases => {
                let expired = self.leases.expired(timestamp).next();
                let plan = expired.map(|id| Plan::end_lease(&self.leases, id)).unwrap_or_default();
                self.execute(index, timestamp, plan, |_| Ok(Report::Known(Applied::LeaseExpired(expired))))
            }
        }
    }

    /// Applies the command in the next log entry completely, however long that takes.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn apply_fully(&mut self, index: LogIndex, timestamp: ClusterTime, command: Command) -> Applied {
        let applied = self.apply(index, timestamp, command);
        let applied = self.resume(u64::MAX).unwrap_or(applied);
        (self.pinned, self.retired, self.uncompacted) = (None, None, None);
        applied
    }

    /// Applies a configuration entry of the cluster `cluster`.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn apply_configuration(&mut self, index: LogIndex, timestamp: ClusterTime, cluster: ClusterId) {
        self.advance(index, timestamp);
        self.cluster = cluster;
    }

    /// Advances the index and the cluster time past an entry that changes nothing else, such as a no-op.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn advance(&mut self, index: LogIndex, timestamp: ClusterTime) {
        assert!(!self.is_busy(), "the previous entry is still in progress");
        assert_eq!(index, self.index.next(), "entries must be applied in order");
        assert!(
            timestamp >= self.cluster_time,
            "timestamp {timestamp} is earlier than the cluster time {}",
            self.cluster_time
        );
        self.index = index;
        self.cluster_time = timestamp;
    }

    /// Returns whether an entry is in progress. Until it is complete, all other methods show the state before
    /// that entry.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Continues the entry in progress for about `work_bytes` of work, and at least one key. Returns its
    /// result once it is complete, and `None` before that or if no entry is in progress.
    pub fn resume(&mut self, work_bytes: u64) -> Option<Applied> {
        let Unfinished { next, plan, done, .. } = &mut **self.unfinished.as_mut()?;
        let end = next.work_bytes().saturating_add(work_bytes);
        while let Some(step) = plan.steps.get(*done) {
            *done += usize::from(next.perform(step));
            if next.work_bytes() >= end && *done < plan.steps.len() {
                return None;
            }
        }
        let Unfinished { mut next, report, .. } = *self.unfinished.take()?;
        let applied = next.finish(report);
        if let Some((_, pinned)) = &mut next.pinned {
            pinned.read_earlier_from(&self.keyspace);
        }
        // The old state shares everything that `finish` may have retired.
        self.retired = Some(Retired::new(std::mem::replace(self, next)));
        Some(applied)
    }

    /// Takes the history as it was just before the last entry compacted it, if that entry did. Watches
    /// may still need the dropped changes.
    pub fn take_uncompacted(&mut self) -> Option<History> {
        self.uncompacted.take()
    }

    /// Takes the keys from which the results of the last entry can be read, with the account of its writer, if
    /// its outcome was an [`Outcome::Outline`]. The history may drop those revisions at any time.
    pub fn take_pinned(&mut self) -> Option<(Account, PinnedKeys)> {
        self.pinned.take()
    }

    /// Takes the memory that the last large entry or compaction made obsolete. Freeing it can take long, so
    /// an event loop should call this after applying and drop the result on another thread.
    pub fn take_retired(&mut self) -> Option<Retired> {
        self.retired.take()
    }

    fn apply_write(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        caller: Caller<'_>,
        write: Write,
    ) -> Applied {
        if let Operation::Txn(txn) = &write.operation {
            self.other_work_bytes += txn::fixed_work_bytes(txn);
        }
        if let Err(error) = check_write(&write) {
            self.advance(index, timestamp);
            return Applied::Rejected(error);
        }
        let (mut plan, mut summary) = self.plan(caller, &write);
        if let Err(error) = self.check_quota(&plan) {
            plan.steps.clear();
            summary = Summary::Failed(error);
        }
        let revision = if plan.changes_keys() { self.revision().next() } else { self.revision() };
        let budget = plan.budget.rest();
        self.execute(index, timestamp, plan, |state| {
            let receipt = Receipt { revision, summary };
            match state.sessions.record(caller.account, &write, &receipt, timestamp, state.quota_bytes()) {
                SessionCheck::New => Ok(Report::Written(caller.account, write.operation, receipt, budget)),
                SessionCheck::Recorded(receipt) => {
                    Err(state.written(&write.operation, receipt, true, budget))
                }
                SessionCheck::Rejected(error) => Err(Applied::Rejected(error)),
            }
        })
    }

    /// Decides what `write` would do if it is new.
    fn plan(&self, Caller { account, writable }: Caller<'_>, write: &Write) -> (Plan, Summary) {
        let done = |step| (Plan::of(step), Summary::Done);
        let unchanged = |summary| (Plan::default(), summary);
        let put = |key: &Bytes, value: &Bytes| {
            done(Step::Put { key: key.clone(), value: value.clone(), lease: LeaseId::NONE })
        };
        let store = &self.keyspace.store;
        match &write.operation {
            Operation::Put { key, value } => put(key, value),
            Operation::Delete { key } if store.pair(key).is_some() => done(Step::Delete(key.clone())),
            Operation::CompareAndSet { key, expected, new } => match store.pair(key).map(|pair| pair.value) {
                current if current == expected.as_deref() => put(key, new),
                current => unchanged(Summary::mismatch(current)),
            },
            Operation::Txn(txn) => {
                Plan::txn(&self.keyspace, txn, &mut |id| self.leases.check_access(id, writable))
            }
            // Closing the writer's session always succeeds, because this write first opens that session if it
            // does not exist.
            Operation::CloseSession { client }
                if *client == write.client || self.sessions.is_open(client) =>
            {
                done(Step::CloseSession(client.clone()))
            }
            Operation::Delete { .. } | Operation::CloseSession { .. } => unchanged(Summary::NotFound),
            &Operation::GrantLease { id, ttl_ms, caller } => {
                let payer = Payer { account, caller };
                let has_capacity = self.leases.check_capacity(payer, self.max_leases_in_quota());
                match has_capacity.and_then(|()| self.leases.new_id(id, self.cluster, self.index)) {
                    Ok(id) => (
                        Plan::of(Step::GrantLease { id, ttl_ms, payer }),
                        Summary::LeaseGranted { id, ttl_ms },
                    ),
                    Err(error) => unchanged(Summary::Failed(error)),
                }
            }
            &Operation::RevokeLease { id } => match self.leases.check_access(id, writable) {
                Ok(()) => (Plan::end_lease(&self.leases, id), Summary::Done),
                Err(error) => unchanged(Summary::Failed(error)),
            },
            Operation::Compact { revision } => Plan::compact(&self.keyspace, *revision),
            Operation::SetLeaseLimit { max_leases } => done(Step::SetLeaseLimit(*max_leases)),
            Operation::SetHistoryLimit { max_bytes } => done(Step::SetHistoryLimit(*max_bytes)),
        }
    }

    /// Advances to the next entry and calls `begin`, which returns `Err` with the entry's result if the plan
    /// must not run. Otherwise performs the plan, or starts to if it is large.
    fn execute(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        plan: Plan,
        begin: impl FnOnce(&mut Self) -> Result<Report, Applied>,
    ) -> Applied {
        self.other_work_bytes += plan.budget.work_bytes();
        let is_large = plan.exceeds(&self.keyspace.store, &self.leases, MAX_IMMEDIATE_WORK_BYTES);
        let before = is_large.then(|| Box::new(self.clone()));
        self.advance(index, timestamp);
        let report = match begin(self) {
            Ok(report) => report,
            Err(applied) => return applied,
        };
        if let Some(before) = before {
            let next = std::mem::replace(self, *before);
            self.unfinished = Some(Box::new(Unfinished { next, plan, done: 0, report }));
            return Applied::InProgress;
        }
        for step in &plan.steps {
            while !self.perform(step) {}
        }
        self.finish(report)
    }

    /// Performs `step`, or its next part if it deletes several keys. Returns whether the step is complete.
    fn perform(&mut self, step: &Step) -> bool {
        match step {
            Step::Put { key, value, lease } => self.put_key(key, value, *lease),
            Step::Delete(key) => self.delete_key(key),
            Step::DeleteAll(span) => {
                let Some(key) = self.keyspace.store.within(span).next().map(|pair| pair.key.to_vec()) else {
                    return true;
                };
                self.delete_key(&key);
                return false;
            }
            Step::DeleteLeased(id) => {
                let Some(key) = self.leases.keys(*id).next().cloned() else { return true };
                self.delete_key(&key);
                return false;
            }
            Step::GrantLease { id, ttl_ms, payer } => {
                self.leases.grant(*id, *ttl_ms, *payer, self.cluster_time)
            }
            Step::RemoveLease(id) => self.leases.remove(*id),
            Step::SetLeaseLimit(max_leases) => self.leases.set_limit(*max_leases),
            Step::Compact(revision) => self.compact(*revision),
            Step::SetHistoryLimit(max_bytes) => self.keyspace.history.set_max_bytes(*max_bytes),
            Step::CloseSession(client) => self.sessions.close(client, self.cluster_time),
        }
        true
    }

    fn put_key(&mut self, key: &[u8], value: &[u8], lease: LeaseId) {
        let previous = self.keyspace.put(self.cluster_time, key, value, lease);
        if previous != lease {
            self.leases.detach(previous, key);
            self.leases.attach(lease, key);
        }
    }

    fn delete_key(&mut self, key: &[u8]) {
        let lease = self.keyspace.delete(self.cluster_time, key).expect("a plan deletes only existing keys");
        self.leases.detach(lease, key);
    }

    /// Completes the entry's revision and returns its result.
    fn finish(&mut self, report: Report) -> Applied {
        self.keyspace.commit();
        self.pinned = None;
        let applied = match report {
            Report::Known(applied) => applied,
            Report::Written(account, operation, receipt, budget) => {
                let applied = self.written(&operation, receipt, false, budget);
                if let (Operation::Txn(txn), Applied::Written { outcome: Outcome::Outline(outline), .. }) =
                    (&operation, &applied)
                {
                    self.pinned =
                        Some((account, PinnedKeys::for_results(&self.keyspace, txn, outline.changed_key())));
                }
                applied
            }
        };
        // The results come first, because they may need the history that this drops.
        if let Some(revision) = self.keyspace.history.excess(self.history_capacity_bytes()) {
            self.compact(revision);
        }
        applied
    }

    fn written(
        &mut self,
        operation: &Operation,
        receipt: Receipt,
        cached: bool,
        mut budget: Budget,
    ) -> Applied {
        let revision = receipt.revision;
        let outcome = txn::outcome(&self.keyspace, operation, receipt, &mut budget);
        self.other_work_bytes += budget.work_bytes();
        Applied::Written { revision, outcome, cached }
    }

    fn compact(&mut self, revision: Revision) {
        let before = self.keyspace.history.clone();
        self.keyspace.history.compact(revision);
        if before.bytes() - self.keyspace.history.bytes() > MAX_FREED_BYTES {
            self.retired = Some(Retired::new(before.clone()));
        }
        self.uncompacted = Some(before);
    }
}
