//! Applies log entries to the state machine, in one call or spread over several.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvstore_core::types::account::Account;
use kvstore_core::types::{
    ClientId, ClusterId, ClusterTime, LeaseId, LogIndex, Revision, Sequence, Term,
};
use kvstore_protocol::client::users::{Author, UserCommand};
use kvstore_protocol::client::{
    Actor, Attribution, Command, Operation, Outcome, RequestError, RequestResult, Write,
};
use kvstore_wire::entry::{Configuration, Entry, Payload};

use super::keyspace::{ARCHIVE_VERSION, Budget};
use super::sessions::{Receipt, Sender, SessionCheck, Summary};
use super::txn::{self, Plan, Step};
use super::{Applied, FORGET_VERSION, OperationCounts, StateMachine, Users, check_write};

/// The approximate cost of expiring one session, in the unit of `work_bytes`: bytes of data
/// processed.
const SESSION_WORK_BYTES: u64 = 4 << 10;
/// The approximate cost of creating, renewing or removing one lease, in bytes of data processed.
const LEASE_WORK_BYTES: u64 = 2 << 10;
/// The approximate cost of adding or renewing one login token, in bytes of data processed.
const TOKEN_WORK_BYTES: u64 = 8 << 10;
/// An entry that needs more work than this, about a millisecond, is spread over several calls of
/// `StateMachine::resume`.
const MAX_IMMEDIATE_WORK_BYTES: u64 = 4 << 20;
/// The most leases that one `ExpireKeys` entry ends. Changing it needs a new cluster version.
pub const MAX_EXPIRED_KEYS: usize = 2_048;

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
            Command::ExpireKeys { before, unix_ms } => {
                self.attribute(unix_ms, |_| Actor::LeaseEnd);
                let expired = self.leases.expired_keys(before).take(MAX_EXPIRED_KEYS);
                let plan = Plan::end_leases(&self.leases, expired);
                self.execute(index, timestamp, plan, |_| Ok(Report::Known(Applied::Done)))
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
        let plan = Plan::end_leases(&self.leases, expired);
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
        self.ended_leases.clear();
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

    /// Takes the ids of the renewed leases that the last entry has ended so far.
    pub fn take_ended_leases(&mut self) -> Vec<LeaseId> {
        std::mem::take(&mut self.ended_leases)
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
            reading @ (Operation::Add { .. } | Operation::SetTtl { .. }) => {
                self.estimate_write(reading, 0)
            }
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
        for step in &plan.steps {
            if let &Step::DeleteLeased(id) = step {
                self.operations += OperationCounts::of_lease_end(self.leases.key_count(id));
            }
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
            if self.perform(step, &plan.needed_leases) {
                *done += 1;
            }
            if self.work_bytes() >= end {
                break;
            }
        }
        *done == plan.steps.len()
    }

    /// Performs `step`, or its next part if it deletes several keys. Returns whether the step is
    /// complete. The key leases in `needed` stay even if they lose their last key.
    fn perform(&mut self, step: &Step, needed: &BTreeSet<LeaseId>) -> bool {
        match step {
            Step::Put { key, value, lease } => {
                let previous = self.keyspace.put(self.cluster_time, key, value, *lease);
                if previous != *lease {
                    self.detach(previous, key, 1, needed);
                    self.leases.attach(*lease, key);
                }
            }
            Step::Delete(key) => return self.delete_some(key, 1, None, needed),
            Step::DeleteAll(span) => {
                let store = &self.keyspace.store;
                let first = store.within(span).next().expect("the span has a key").key.to_vec();
                return self.delete_some(&first, store.count(span), None, needed);
            }
            &Step::DeleteLeased(id) => {
                let first = self.leases.keys(id).next().expect("the lease has a key").clone();
                return self.delete_some(&first, self.leases.key_count(id), Some(id), needed);
            }
            &Step::GrantLease(lease) => {
                self.other_work_bytes += LEASE_WORK_BYTES;
                self.leases.grant(lease, self.index, self.cluster_time);
            }
            Step::SetUsers(table) => self.users.set_table(Arc::clone(table)),
            &Step::RemoveLease(id) => self.remove_lease(id),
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

    /// Detaches `count` consecutive keys from `lease`, starting with `first`. Ends a key lease that
    /// has no key left, unless it is `needed`.
    fn detach(&mut self, lease: LeaseId, first: &[u8], count: usize, needed: &BTreeSet<LeaseId>) {
        self.leases.detach(lease, first, count);
        if lease != LeaseId::NONE
            && self.leases.is_key_lease(lease)
            && self.leases.keys(lease).next().is_none()
            && !needed.contains(&lease)
        {
            self.other_work_bytes += LEASE_WORK_BYTES;
            self.remove_lease(lease);
        }
    }

    fn remove_lease(&mut self, id: LeaseId) {
        if self.leases.remove(id) {
            self.ended_leases.push(id);
        }
    }

    /// Deletes some of the `count` keys from `first` onwards. If `lease` is given, only its keys
    /// count. Returns whether it has deleted them all.
    fn delete_some(
        &mut self,
        first: &[u8],
        mut count: usize,
        lease: Option<LeaseId>,
        needed: &BTreeSet<LeaseId>,
    ) -> bool {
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
            self.detach(lease, &first, length, needed);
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
