//! Applies log entries to the state machine, in one call or spread over several.

use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::account::Account;
use kvstore_core::types::{
    ClientId, ClusterId, ClusterTime, LeaseId, LogIndex, Revision, Sequence, Term,
};
use kvstore_protocol::client::users::{AuthError, Author, UserChange, UserCommand};
use kvstore_protocol::client::{
    Actor, Attribution, Command, Operation, Outcome, RequestError, RequestResult, StoreError,
    StoreResult, Write,
};
use kvstore_wire::entry::{Configuration, Entry, Payload};

use super::keyspace::{ARCHIVE_VERSION, Budget};
use super::lease::Payer;
use super::number::{self, NumberError};
use super::sessions::{Receipt, Sender, SessionCheck, Summary};
use super::txn::{self, Plan, Step};
use super::users::Table;
use super::{Applied, FORGET_VERSION, OperationCounts, StateMachine, Users, check_write};

/// The approximate cost of expiring one session, in the unit of `work_bytes`: bytes of data
/// processed.
const SESSION_WORK_BYTES: u64 = 4 << 10;
/// The approximate cost of renewing one lease, in bytes of data processed.
const LEASE_WORK_BYTES: u64 = 2 << 10;
/// The approximate cost of adding or renewing one login token, in bytes of data processed.
const TOKEN_WORK_BYTES: u64 = 8 << 10;
/// An entry that needs more work than this, about a millisecond, is spread over several calls of
/// `StateMachine::resume`.
const MAX_IMMEDIATE_WORK_BYTES: u64 = 4 << 20;

/// An entry that is partly applied.
#[derive(Clone)]
pub(super) struct Unfinished {
    plan: Plan,
    /// The number of steps that are complete.
    done: usize,
    report: Report,
    /// The digest of the state before the entry.
    pub(super) digest: u64,
}

/// How to describe an entry's result once its steps are complete.
#[derive(Clone)]
enum Report {
    Known(Applied),
    /// A new write, with what is left of its budget for computing its results.
    Written(Operation, Receipt, Budget),
}

impl StateMachine {
    /// Applies the command in the next log entry.
    ///
    /// An entry that changes many keys returns [`Applied::InProgress`]. Call
    /// [`StateMachine::resume`] until it is complete.
    ///
    /// # Panics
    /// If `index` is not the next index, which means that this state was built from a different
    /// log. Also if the previous entry is still in progress.
    pub fn apply(&mut self, index: LogIndex, timestamp: ClusterTime, command: Command) -> Applied {
        let timestamp = timestamp.max(self.cluster_time);
        match command {
            Command::Write { account, author, write, unix_ms } => {
                self.attribute(unix_ms, |users| match users.name_of(&author) {
                    _ if matches!(write.operation, Operation::RevokeLease { .. }) => {
                        Actor::LeaseEnd
                    }
                    Ok(Some(name)) => Actor::User(name.to_owned()),
                    _ => Actor::Unknown,
                });
                self.apply_write(index, timestamp, account, &author, write)
            }
            Command::Users(command) => self.apply_user_command(index, timestamp, command),
            Command::ExpireSessions => {
                self.advance(index, timestamp);
                Arc::make_mut(&mut self.users.tokens).expire(timestamp);
                let count = self.sessions.expire(timestamp);
                self.other_work_bytes += count as u64 * SESSION_WORK_BYTES;
                self.finish(Report::Known(Applied::Expired { count }))
            }
            Command::RenewLeases(mut ids) => {
                self.advance(index, timestamp);
                self.other_work_bytes += ids.len() as u64 * LEASE_WORK_BYTES;
                ids.retain(|id| self.leases.renew(*id, index));
                self.finish(Report::Known(Applied::Renewed(ids)))
            }
            Command::SetStorageLimits(limits) => {
                self.advance(index, timestamp);
                self.storage_limits = limits;
                self.finish(Report::Known(Applied::Done))
            }
            Command::ExpireLease { id, version, unix_ms } => {
                self.attribute(unix_ms, |_| Actor::LeaseEnd);
                self.expire_lease(index, timestamp, id, version)
            }
            Command::Timestamp => {
                self.advance(index, timestamp);
                self.finish(Report::Known(Applied::Done))
            }
        }
    }

    /// Sets the time and the cause of the revision that the next entry may create.
    fn attribute(&mut self, unix_ms: u64, actor: impl FnOnce(&Users) -> Actor) {
        if self.rules_version >= Command::ATTRIBUTION_VERSION {
            self.keyspace.history.attribution = Attribution { unix_ms, actor: actor(&self.users) };
        }
    }

    fn apply_user_command(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        command: UserCommand,
    ) -> Applied {
        self.advance(index, timestamp);
        let count =
            if let UserCommand::RenewTokens { tokens, .. } = &command { tokens.len() } else { 1 };
        self.other_work_bytes += count as u64 * TOKEN_WORK_BYTES;
        match self.users.apply(timestamp, command) {
            Ok(()) => Applied::Written {
                revision: self.revision(),
                outcome: Outcome::Done,
                cached: false,
            },
            Err(error) => Applied::Rejected(error.into()),
        }
    }

    /// Ends the lease `id` if it still has `version`, that is, if no entry has renewed it since the
    /// leader proposed its expiry.
    fn expire_lease(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        id: LeaseId,
        version: LogIndex,
    ) -> Applied {
        let expired = self.leases.get(id).filter(|lease| lease.version == version).map(|_| id);
        let plan = expired.map_or_default(|id| Plan::end_lease(&self.leases, id));
        self.execute(index, timestamp, plan, |_| Ok(Report::Known(Applied::LeaseExpired(expired))))
    }

    /// Applies the command in the next log entry completely, however long that takes.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn apply_fully(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        command: Command,
    ) -> Applied {
        let applied = self.apply(index, timestamp, command);
        let applied = self.resume(u64::MAX).unwrap_or(applied);
        self.release_history(self.revision().next());
        applied
    }

    /// Applies the next log entry completely, and discards its result.
    ///
    /// # Panics
    /// If the entry's command cannot be decoded, and under the same conditions as
    /// [`StateMachine::apply`].
    pub fn replay(&mut self, entry: &Entry) {
        let Entry { index, timestamp, .. } = *entry;
        match &entry.payload {
            Payload::Configuration(next) => self.apply_configuration(index, timestamp, next),
            Payload::NoOp { .. } => self.begin_term(index, timestamp, entry.term),
            Payload::Command(command) => {
                let command =
                    Command::decode(command.clone()).expect("stored commands have been validated");
                self.apply_fully(index, timestamp, command);
            }
        }
    }

    /// Applies a write from the log of another store to a state that was imported from that store.
    /// This uses neither a log index nor a session.
    ///
    /// # Errors
    /// Fails, and changes nothing, if `author` would get an error for this write.
    pub fn apply_imported(&mut self, author: &Author, operation: Operation) -> RequestResult {
        let client = ClientId::Ephemeral { born: self.cluster_time, nonce: 0 };
        let write = Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
        check_write(&write)?;
        self.authorize_write(author, &write)?;
        let (plan, summary) = self.plan(Account::ANONYMOUS, author, &write);
        if let Summary::Failed(error) = summary {
            return Err(RequestError::Store(error));
        }
        self.perform_steps(&plan, &mut 0, u64::MAX);
        self.keyspace.history.commit();
        Ok(())
    }

    /// Applies a configuration entry.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn apply_configuration(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        configuration: &Configuration,
    ) {
        self.advance(index, timestamp);
        let is_new_cluster = self.cluster == ClusterId(0);
        let before = self.rules_version;
        self.adopt(configuration);
        if before < ARCHIVE_VERSION && self.rules_version >= ARCHIVE_VERSION {
            self.users.entitle_all(Some(self.revision()));
        }
        if is_new_cluster && self.rules_version != 0 {
            self.keyspace.history.set_age(None);
        }
    }

    /// Applies the no-op with which a leader begins `term`. It gives a whole TTL to each lease that
    /// the previous leader may have renewed only in its memory, without a log entry.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn begin_term(&mut self, index: LogIndex, timestamp: ClusterTime, term: Term) {
        self.advance(index, timestamp);
        self.leases.begin_term(term, self.cluster_time);
    }

    /// Advances the index and the cluster time to those of the next entry.
    pub(super) fn advance(&mut self, index: LogIndex, timestamp: ClusterTime) {
        assert!(!self.is_busy(), "the previous entry is still in progress");
        assert_eq!(index, self.index.next(), "entries must be applied in order");
        self.index = index;
        self.ended_lease = None;
        // Never let the cluster time go back. Only a faulty leader sends a lower timestamp, but a
        // follower cannot always check that before it stores the entry.
        self.cluster_time = timestamp.max(self.cluster_time);
    }

    /// Returns whether an entry is only partly applied. Until it is complete, the keys must not be
    /// read and the state must not be saved. Meanwhile, the state reports the index, revision,
    /// digest and history from before the entry.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Continues the entry in progress for about `work_bytes` of work, and at least one key.
    /// Returns its result once it is complete, and `None` before that or if no entry is in
    /// progress.
    pub fn resume(&mut self, work_bytes: u64) -> Option<Applied> {
        let mut entry = self.unfinished.take()?;
        if self.perform_steps(&entry.plan, &mut entry.done, work_bytes) {
            return Some(self.finish(entry.report));
        }
        self.unfinished = Some(entry);
        None
    }

    /// Takes the id of the lease that the last entry has revoked or expired, if it has.
    pub fn take_ended_lease(&mut self) -> Option<LeaseId> {
        self.ended_lease.take()
    }

    /// Takes the oldest revision that is needed to read the results of the last entry's
    /// transaction. It is set only if the outcome was an [`Outcome::Outline`], which omits the
    /// results so that they are read later. That revision may already be compacted.
    pub fn take_revision_of_results(&mut self) -> Option<Revision> {
        self.revision_of_results.take()
    }

    /// Takes the counts of the operations that entries have performed since the previous call.
    pub fn take_operations(&mut self) -> OperationCounts {
        std::mem::take(&mut self.operations)
    }

    /// Stops retaining the compacted changes before `revision`. Returns their memory, which is
    /// freed when it is dropped. That can take long, so an event loop should leave large amounts to
    /// another thread.
    pub fn release_history(&mut self, revision: Revision) -> impl Send + use<> {
        self.keyspace.history.release(revision)
    }

    /// Moves the key-value pairs from key `first` onwards to new allocations, at most a few
    /// megabytes of them. Returns the key from which to continue, or `None` after the last pair.
    /// This changes nothing that a client or another node can observe.
    pub fn reallocate(&mut self, first: &[u8]) -> Option<Vec<u8>> {
        self.keyspace.store.reallocate_leaf(first)
    }

    /// Plans a client's write, and performs the plan only if the client's session finds that the
    /// write is new. A retry gets the result that the session recorded for the first attempt.
    fn apply_write(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        account: Account,
        author: &Author,
        write: Write,
    ) -> Applied {
        self.other_work_bytes += match &write.operation {
            Operation::Txn(txn) => txn::fixed_work_bytes(txn),
            Operation::ChangeUsers(_) => self.users.table.work_bytes(),
            add @ Operation::Add { .. } => self.estimate_write(add, 0),
            _ => 0,
        };
        // A write that is denied leaves no result in its session, so its client can retry it after
        // a new login.
        if let Err(error) =
            check_write(&write).and_then(|()| Ok(self.authorize_write(author, &write)?))
        {
            self.advance(index, timestamp);
            return Applied::Rejected(error);
        }
        let sender = match write.client {
            // A named session belongs to its user, not to the certificate's account, because
            // several users can share a certificate.
            ClientId::Named(_) if let Ok(Some(user)) = self.users.name_of(author) => {
                Sender { account: Account::of_user(user), is_owner: true }
            }
            _ => Sender { account, is_owner: false },
        };
        let (mut plan, mut summary) = self.plan(sender.account, author, &write);
        if let Err(error) = self.check_quota(&plan) {
            plan.steps.clear();
            summary = Summary::Failed(error);
        }
        let revision = plan.revision_after(self.revision());
        let budget = plan.budget.rest();
        self.execute(index, timestamp, plan, |state| {
            let receipt = Receipt { revision, summary };
            // ANCHOR: session
            match state.sessions.record_if_new(
                sender,
                &write,
                &receipt,
                timestamp,
                state.quota_bytes(),
            ) {
                SessionCheck::New => Ok(Report::Written(write.operation, receipt, budget)),
                SessionCheck::Recorded(receipt) => {
                    // The retry succeeds. `Err` only tells `execute` not to run the plan again.
                    Err(state.written(&write.operation, receipt, true, budget))
                }
                SessionCheck::Rejected(error) => Err(Applied::Rejected(error)),
            }
            // ANCHOR_END: session
        })
    }

    /// Decides what `write`, which `account` has sent as `author`, would do if it is new.
    fn plan(&self, account: Account, author: &Author, write: &Write) -> (Plan, Summary) {
        let done = |step| (Plan::of(step), Summary::Done);
        let unchanged = |summary| (Plan::default(), summary);
        let put = |key: &Bytes, value: &Bytes, lease| {
            done(Step::Put { key: key.clone(), value: value.clone(), lease })
        };
        let store = &self.keyspace.store;
        match &write.operation {
            Operation::Put { key, value } => put(key, value, LeaseId::NONE),
            Operation::Delete { key } if store.pair(key).is_some() => {
                done(Step::Delete(key.clone()))
            }
            Operation::CompareAndSet { key, expected, new } => {
                let pair = store.pair(key);
                let kept = pair.filter(|_| self.rules_version >= 6);
                match pair.map(|pair| pair.value) {
                    current if current == expected.as_deref() => {
                        put(key, new, kept.map_or(LeaseId::NONE, |pair| pair.lease))
                    }
                    current => unchanged(Summary::mismatch(current)),
                }
            }
            Operation::Add { key, amount, ttl_ms } => {
                self.plan_addition(account, key, *amount, *ttl_ms).unwrap_or_else(unchanged)
            }
            Operation::Txn(txn) => {
                Plan::txn(&self.keyspace, txn, &self.leases, self.hidden_before(author))
            }
            // Closing the writer's session never reports `NotFound`. If that session does not
            // exist, the session check either opens it first or rejects this write.
            Operation::CloseSession { client }
                if *client == write.client || self.sessions.is_open(client) =>
            {
                done(Step::CloseSession(client.clone()))
            }
            Operation::Delete { .. } | Operation::CloseSession { .. } => {
                unchanged(Summary::NotFound)
            }
            &Operation::GrantLease { id, ttl_ms, caller, caller_address } => {
                let payer = Payer { account, caller, caller_address };
                match self.plan_grant(id, ttl_ms, payer) {
                    Ok((id, plan)) => (plan, Summary::LeaseGranted { id, ttl_ms }),
                    Err(error) => unchanged(Summary::Failed(error)),
                }
            }
            Operation::RevokeLease { id, held_key } if self.leases.contains(*id) => {
                let is_held = |key: &Bytes| store.pair(key).is_some_and(|pair| pair.lease == *id);
                let is_lost = held_key.as_ref().is_some_and(|key| !is_held(key));
                let summary = if is_lost { Summary::NotFound } else { Summary::Done };
                (Plan::end_lease(&self.leases, *id), summary)
            }
            &Operation::RevokeLease { id, .. } => {
                unchanged(Summary::Failed(StoreError::LeaseNotFound(id)))
            }
            Operation::ChangeUsers(change) => match self.changed_users(change) {
                Ok(table) => done(Step::SetUsers(Arc::new(table))),
                Err(error) => unchanged(Summary::Failed(StoreError::Auth(error))),
            },
            Operation::Compact { revision } => Plan::compact(&self.keyspace, *revision),
            Operation::SetLeaseLimit { max_leases } => done(Step::SetLeaseLimit(*max_leases)),
            Operation::SetHistoryLimit { max_bytes } => done(Step::SetHistoryLimit(*max_bytes)),
            Operation::SetHistoryAge { max_age_ms } => done(Step::SetHistoryAge(Some(*max_age_ms))),
            Operation::SetAutomaticHistory => done(Step::SetHistoryAge(None)),
            Operation::ForgetHistory => done(Step::ForgetHistory),
        }
    }

    fn changed_users(&self, change: &UserChange) -> Result<Table, AuthError> {
        let is_news = self.rules_version >= ARCHIVE_VERSION && !self.users.is_unchanged_by(change);
        self.users.table.changed(change, is_news.then(|| self.revision()))
    }

    /// Plans the grant of a lease, and returns its id, which is `id` unless that is
    /// [`LeaseId::NONE`].
    fn plan_grant(&self, id: LeaseId, ttl_ms: u64, payer: Payer) -> StoreResult<(LeaseId, Plan)> {
        self.leases.check_capacity(payer, self.max_leases_in_quota())?;
        let id = self.leases.new_id(id, self.cluster, self.index)?;
        Ok((id, Plan::of(Step::GrantLease { id, ttl_ms, payer })))
    }

    /// Plans an [`Operation::Add`], or returns why it changes nothing.
    fn plan_addition(
        &self,
        account: Account,
        key: &Bytes,
        amount: i64,
        ttl_ms: Option<u64>,
    ) -> Result<(Plan, Summary), Summary> {
        let pair = self.keyspace.store.pair(key);
        let value = pair.map_or(&b"0"[..], |pair| pair.value);
        if self.rules_version < 6 && value.last().is_some_and(u8::is_ascii_whitespace) {
            return Err(Summary::NotANumber);
        }
        let sum = match number::parse(value) {
            Ok(number) => number.checked_add(amount).ok_or(Summary::Overflow)?,
            Err(NumberError::Syntax) => return Err(Summary::NotANumber),
            Err(NumberError::Overflow) => return Err(Summary::Overflow),
        };
        let (lease, mut plan) = match (pair, ttl_ms) {
            (Some(pair), _) => (pair.lease, Plan::default()),
            (None, None) => (LeaseId::NONE, Plan::default()),
            (None, Some(ttl_ms)) => {
                let payer = Payer { account, ..Payer::default() };
                self.plan_grant(LeaseId::NONE, ttl_ms, payer).map_err(Summary::Failed)?
            }
        };
        plan.steps.push(Step::Put { key: key.clone(), value: sum.to_string().into(), lease });
        Ok((plan, Summary::Sum(sum)))
    }

    /// Advances to the next entry and calls `begin`. If `begin` returns `Err`, the plan does not
    /// run, and the value in `Err` is the entry's result. Otherwise performs the plan, or its first
    /// part if it is large.
    fn execute(
        &mut self,
        index: LogIndex,
        timestamp: ClusterTime,
        plan: Plan,
        begin: impl FnOnce(&mut Self) -> Result<Report, Applied>,
    ) -> Applied {
        self.other_work_bytes += plan.budget.work_bytes();
        // A large plan may be interrupted, and the state must then still report its old digest.
        let digest = (!plan.is_small()).then(|| self.digest());
        self.advance(index, timestamp);
        let report = match begin(self) {
            Ok(report) => report,
            Err(applied) => return applied,
        };
        if let Some(&Step::DeleteLeased(id)) = plan.steps.first() {
            self.operations += OperationCounts::of_lease_end(self.leases.key_count(id));
        }
        let mut done = 0;
        let work_bytes = if digest.is_some() { MAX_IMMEDIATE_WORK_BYTES } else { u64::MAX };
        let is_complete = self.perform_steps(&plan, &mut done, work_bytes);
        if !is_complete && let Some(digest) = digest {
            self.unfinished = Some(Box::new(Unfinished { plan, done, report, digest }));
            return Applied::InProgress;
        }
        self.finish(report)
    }

    /// Continues `plan` after `done` steps, for about `work_bytes` of work. Returns whether it is
    /// complete.
    fn perform_steps(&mut self, plan: &Plan, done: &mut usize, work_bytes: u64) -> bool {
        let end = self.work_bytes().saturating_add(work_bytes);
        while let Some(step) = plan.steps.get(*done) {
            if self.perform(step) {
                *done += 1;
            }
            if self.work_bytes() >= end {
                break;
            }
        }
        *done == plan.steps.len()
    }

    /// Performs `step`, or its next part if it deletes several keys. Returns whether the step is
    /// complete.
    fn perform(&mut self, step: &Step) -> bool {
        match step {
            Step::Put { key, value, lease } => self.put_key(key, value, *lease),
            Step::Delete(key) => return self.delete_some(key, 1, None),
            Step::DeleteAll(span) => {
                let store = &self.keyspace.store;
                let first = store.within(span).next().expect("the span has a key").key.to_vec();
                return self.delete_some(&first, store.count(span), None);
            }
            &Step::DeleteLeased(id) => {
                let first = self.leases.keys(id).next().expect("the lease has a key").clone();
                return self.delete_some(&first, self.leases.key_count(id), Some(id));
            }
            Step::GrantLease { id, ttl_ms, payer } => {
                self.leases.grant(*id, *ttl_ms, *payer, self.index, self.cluster_time)
            }
            Step::SetUsers(table) => self.users.set_table(Arc::clone(table)),
            &Step::RemoveLease(id) => {
                self.leases.remove(id);
                self.ended_lease = Some(id);
            }
            Step::SetLeaseLimit(max_leases) => self.leases.limit = *max_leases,
            Step::Compact(revision) => {
                self.keyspace.history.compact(*revision);
                self.keyspace.archive = None;
            }
            &Step::SetHistoryLimit(max_bytes) => self.keyspace.history.limits.max_bytes = max_bytes,
            &Step::SetHistoryAge(max_age_ms) => self.keyspace.history.set_age(max_age_ms),
            Step::ForgetHistory => {
                self.keyspace.history.forget();
                self.keyspace.archive = None;
                if self.rules_version >= FORGET_VERSION {
                    self.sessions.forget_values(self.oldest_revision());
                    self.forgotten_at = self.index;
                }
            }
            Step::CloseSession(client) => self.sessions.close(client, self.cluster_time),
        }
        true
    }

    fn put_key(&mut self, key: &[u8], value: &[u8], lease: LeaseId) {
        let previous = self.keyspace.put(self.cluster_time, key, value, lease);
        if previous != lease {
            self.leases.detach(previous, key, 1);
            self.leases.attach(lease, key);
        }
    }

    /// Deletes some of the `count` keys from `first` onwards. If `lease` is given, only its keys
    /// count. Returns whether it has deleted them all.
    fn delete_some(&mut self, first: &[u8], mut count: usize, lease: Option<LeaseId>) -> bool {
        // Consecutive keys of one lease are detached together, which is several times as fast.
        let mut runs = Vec::<(LeaseId, Vec<u8>, usize)>::new();
        self.keyspace.delete_some(self.cluster_time, first, count, lease, |pair| {
            count -= 1;
            match runs.last_mut() {
                _ if pair.lease == LeaseId::NONE => {}
                Some((lease, _, length)) if *lease == pair.lease => *length += 1,
                _ => runs.push((pair.lease, pair.key.to_vec(), 1)),
            }
        });
        for (lease, first, length) in runs {
            self.leases.detach(lease, &first, length);
        }
        count == 0
    }

    /// Completes the entry's revision and returns its result.
    fn finish(&mut self, report: Report) -> Applied {
        self.keyspace.history.commit();
        let applied = match report {
            Report::Known(applied) => applied,
            Report::Written(operation, receipt, budget) => {
                let applied = self.written(&operation, receipt, false, budget);
                if let Applied::Written { outcome, .. } = &applied {
                    self.operations += OperationCounts::of_write(&operation, outcome);
                }
                if let Operation::Txn(txn) = &operation
                    && let Applied::Written { outcome: Outcome::Outline(outline), .. } = &applied
                {
                    let before = Revision(self.revision().0 - u64::from(outline.changed_key()));
                    self.revision_of_results = Some(txn::oldest_read(txn, before));
                }
                applied
            }
        };
        // Trim the history only after computing the results above, because they may need the
        // revisions that trimming drops.
        self.keyspace.trim(
            self.cluster_time,
            self.history_capacity_bytes(),
            self.quota_bytes(),
            self.rules_version,
        );
        applied
    }

    /// Builds the result of a write from its `Receipt`, the short summary that its session records.
    /// `cached` is set for a retry.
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
}
