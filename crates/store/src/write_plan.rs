//! Decides what each kind of write would do, without changing the state.

use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::LeaseId;
use kvstore_core::types::account::Account;
use kvstore_protocol::client::users::{AuthError, Author, UserChange};
use kvstore_protocol::client::{Operation, StoreError, StoreResult, Write};

use super::keyspace::ARCHIVE_VERSION;
use super::lease::{NewLease, Payer, key_hash};
use super::number::{self, NumberError};
use super::sessions::Summary;
use super::txn::{Plan, Step};
use super::users::Table;
use super::{KEY_LEASE_VERSION, StateMachine};

impl StateMachine {
    /// Decides what `write`, which `account` has sent as `author`, would do if it is new.
    pub(super) fn plan(&self, account: Account, author: &Author, write: &Write) -> (Plan, Summary) {
        let done = |step| (Plan::of(step), Summary::Done);
        let unchanged = |summary| (Plan::default(), summary);
        let put = |key: &Bytes, value: &Bytes, lease| {
            let (mut plan, ttl_ms) = (Plan::default(), write.operation.ttl_ms());
            plan.put((self, account), (key.clone(), value.clone()), lease, ttl_ms);
            (plan, Summary::Done)
        };
        let store = &self.keyspace.store;
        match &write.operation {
            Operation::Put { key, value, .. } => put(key, value, LeaseId::NONE),
            Operation::Delete { key } if store.pair(key).is_some() => {
                done(Step::Delete(key.clone()))
            }
            Operation::CompareAndSet { key, expected, new, .. } => {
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
            Operation::SetTtl { key, .. } if let Some(pair) = store.pair(key) => {
                match self.leases.get(pair.lease) {
                    Some(lease) if lease.key_hash != key_hash(key) => {
                        unchanged(Summary::Failed(StoreError::KeyHasLease(lease.id)))
                    }
                    _ => put(key, &pair.owned_value(), LeaseId::NONE),
                }
            }
            Operation::Txn(txn) => Plan::txn(self, account, txn, self.hidden_before(author)),
            // Closing the writer's session never reports `NotFound`. If that session does not
            // exist, the session check either opens it first or rejects this write.
            Operation::CloseSession { client }
                if *client == write.client || self.sessions.is_open(client) =>
            {
                done(Step::CloseSession(client.clone()))
            }
            Operation::Delete { .. }
            | Operation::SetTtl { .. }
            | Operation::CloseSession { .. } => unchanged(Summary::NotFound),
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
                (Plan::end_leases(&self.leases, [*id]), summary)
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
        Ok((id, Plan::of(Step::GrantLease(NewLease { id, ttl_ms, payer, key_hash: 0 }))))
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
        let (mut lease, mut plan) =
            (pair.map_or(LeaseId::NONE, |pair| pair.lease), Plan::default());
        let mut ttl_ms = ttl_ms.filter(|_| lease == LeaseId::NONE);
        if self.rules_version < KEY_LEASE_VERSION
            && let Some(ttl_ms) = ttl_ms.take()
            && pair.is_none()
        {
            let payer = Payer { account, ..Payer::default() };
            (lease, plan) =
                self.plan_grant(LeaseId::NONE, ttl_ms, payer).map_err(Summary::Failed)?;
        }
        plan.put((self, account), (key.clone(), sum.to_string().into()), lease, ttl_ms);
        Ok((plan, Summary::Sum(sum)))
    }
}
