//! Decides whether a user may make a request. `docs/reference/users.md` has the same rules as a
//! table.

use bytes::Bytes;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, LeaseId};
use kvstore_protocol::client::properties::Subject;
use kvstore_protocol::client::users::{AuthError, Author, UserQuery};
use kvstore_protocol::client::{KeyRange, Op, Operation, RangeEnd, RequestBody, Txn, Write};
use smallvec::SmallVec;

use super::Content;
use crate::sessions::Sessions;
use crate::store::{End, Spans};
use crate::{Leases, StateMachine};

/// The lowest key. No key is empty, so a grant that starts here also covers a range with an empty
/// start.
const FIRST_KEY: &[u8] = &[0];

/// The keys that several roles cover together.
#[derive(Default)]
struct KeySet<'a>(SmallVec<&'a Spans, 4>);

impl KeySet<'_> {
    fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|spans| spans.contains(key))
    }

    /// Returns the end of a span that contains `key`, if there is one.
    fn end_of_span(&self, key: &[u8]) -> Option<&End> {
        self.0.iter().find_map(|spans| spans.end_of_span(key))
    }

    /// Returns whether the set contains every possible key in `keys`. For an empty range, it must
    /// contain the start.
    fn covers(&self, keys: &KeyRange) -> bool {
        let mut next = FIRST_KEY.max(&keys.start);
        while let Some(end) = self.end_of_span(next) {
            match (end, &keys.end) {
                (End::Before(end), RangeEnd::Before(needed)) if end < needed => next = end,
                (End::Before(end), RangeEnd::Unbounded) => next = end,
                _ => return true,
            }
        }
        false
    }

    /// Returns whether the set contains all keys that are attached to a lease. It examines one key
    /// for each span.
    fn covers_lease(&self, leases: &Leases, id: LeaseId) -> bool {
        let mut start = Bytes::new();
        while let Some(key) = leases.keys_from(id, start).next() {
            match self.end_of_span(key) {
                None => return false,
                Some(End::Unbounded) => break,
                Some(End::Before(end)) => start = end.clone(),
            }
        }
        true
    }
}

/// What a user without the role `root` may do.
pub struct Permissions<'a> {
    name: &'a str,
    table: &'a Content,
    readable: KeySet<'a>,
    writable: KeySet<'a>,
    leases: &'a Leases,
    sessions: &'a Sessions,
}

impl StateMachine {
    /// Checks that `author` may make the request `body` now.
    pub fn authorize(&self, author: &Author, body: &RequestBody) -> Result<(), AuthError> {
        match body {
            RequestBody::LogIn { .. } => Ok(()),
            RequestBody::Write(write) => self.authorize_write(author, write),
            _ => self.require(author, |user| user.may_request(body)),
        }
    }

    /// Checks that `author` may make `write`, or may get its recorded result.
    pub(crate) fn authorize_write(&self, author: &Author, write: &Write) -> Result<(), AuthError> {
        let result = self.require(author, |user| user.may_write(write));
        if result.is_ok() || matches!(write.client, ClientId::Named(_)) {
            return result;
        }
        // The check has failed, but a few writes of ephemeral sessions are exempt. The id of such a
        // session is random, so a write that has it comes from that session's client.
        let is_exempt = match &write.operation {
            // A client may always close its own session, because a gateway has no user with which
            // it could do so.
            Operation::CloseSession { client } => {
                *client == write.client && self.sessions.is_open(client)
            }
            // A retry of these is never exempt, because their recorded results can contain values.
            Operation::Txn(_) | Operation::CompareAndSet { .. } | Operation::Add { .. } => false,
            // A retry may get its recorded result. The first attempt may have ended its own
            // author's token, for example by changing the password.
            _ => self.is_recorded(write),
        };
        if is_exempt { Ok(()) } else { result }
    }

    /// Checks that `author` may do everything.
    pub fn require_root(&self, author: &Author) -> Result<(), AuthError> {
        self.require(author, |_| false)
    }

    /// Checks that authentication is off, or that `author` has the role `root` or permissions that
    /// pass `test`.
    pub fn require(
        &self,
        author: &Author,
        test: impl FnOnce(&Permissions) -> bool,
    ) -> Result<(), AuthError> {
        let Some(name) = self.users.name_of(author)? else { return Ok(()) };
        let roles = match self.users.table.roles_by_user.get(name) {
            Some(Some(roles)) => &roles[..],
            Some(None) => return Ok(()),
            // A certificate can name a user that does not exist.
            None => &[],
        };
        let mut permissions = Permissions {
            name,
            table: &self.users.table.content,
            readable: KeySet::default(),
            writable: KeySet::default(),
            leases: &self.leases,
            sessions: &self.sessions,
        };
        for role in roles {
            permissions.readable.0.push(&role.readable);
            permissions.writable.0.push(&role.writable);
        }
        if test(&permissions) { Ok(()) } else { Err(AuthError::Denied) }
    }
}

impl Permissions<'_> {
    /// Returns whether the user may read every possible key in `keys`.
    pub fn may_read(&self, keys: &KeyRange) -> bool {
        self.readable.covers(keys)
    }

    fn may_request(&self, body: &RequestBody) -> bool {
        match body.properties().subject {
            Subject::Write(write) => self.may_write(write),
            Subject::Txn(txn) => self.may_run(txn),
            Subject::Key(key) => self.readable.contains(key),
            Subject::Range(range) | Subject::Page(range) => self.may_read(&range.keys),
            Subject::Watch(keys) | Subject::Log(keys) => self.may_read(keys),
            Subject::Inspection(prefix, _) => self.may_read(&KeyRange::prefix(prefix.clone())),
            Subject::Renewal(id) => self.may_use_lease(*id),
            // Deny a whole batch of renewals: the leader checks each of its leases separately, as a
            // `Subject::Renewal`.
            Subject::Renewals(_) => false,
            Subject::Lease(id, Some(_)) => self.readable.covers_lease(self.leases, *id),
            Subject::Leases => {
                self.leases.ids().all(|id| self.readable.covers_lease(self.leases, id))
            }
            Subject::Users(UserQuery::RolesOf(user)) => user == self.name,
            Subject::Users(UserQuery::GrantsOf(role)) => {
                self.table.users.get(self.name).is_some_and(|user| user.has_role(role))
            }
            Subject::Users(UserQuery::Caller) | Subject::Lease(_, None) | Subject::Status => true,
            Subject::Users(_) | Subject::Admin => false,
        }
    }

    fn may_write(&self, write: &Write) -> bool {
        if !self.may_use_session(&write.client) {
            return false;
        }
        match &write.operation {
            Operation::Put { key, .. } | Operation::Delete { key } => self.writable.contains(key),
            Operation::CompareAndSet { key, .. } | Operation::Add { key, .. } => {
                self.writable.contains(key) && self.readable.contains(key)
            }
            Operation::Txn(txn) => self.may_run(txn),
            Operation::GrantLease { .. } => true,
            Operation::RevokeLease { id, .. } => self.may_use_lease(*id),
            Operation::CloseSession { client: named @ ClientId::Named(_) } => {
                self.may_use_session(named)
            }
            Operation::CloseSession { client } => *client == write.client,
            Operation::ChangeUsers(_)
            | Operation::Compact { .. }
            | Operation::SetHistoryAge { .. }
            | Operation::SetAutomaticHistory
            | Operation::ForgetHistory
            | Operation::SetHistoryLimit { .. }
            | Operation::SetLeaseLimit { .. } => false,
        }
    }

    /// Returns whether the user may write in the session of `client`. For a named session, the user
    /// needs write permission on the key with the same name. If the session is open, its last write
    /// must also be this user's. Another user could otherwise forge a retry, and get the recorded
    /// result.
    fn may_use_session(&self, client: &ClientId) -> bool {
        let ClientId::Named(name) = client else { return true };
        // A session has no owner if its last write was made while authentication was off.
        let owner = self.sessions.owner_of(client);
        self.writable.contains(name.as_bytes())
            && owner.is_none_or(|owner| owner == Account::of_user(self.name))
    }

    /// Returns whether the user may run `txn`. It checks both branches at every depth, so that the
    /// verdict reveals nothing about the compared keys.
    fn may_run(&self, txn: &Txn) -> bool {
        txn.compares.iter().all(|compare| self.may_read(&compare.keys))
            && txn.ops().all(|op| match op {
                Op::Range(range) => self.may_read(&range.keys),
                Op::Put(put) => {
                    self.writable.contains(&put.key)
                        && (!put.previous || self.readable.contains(&put.key))
                        && put.lease.is_none_or(|id| self.may_use_lease(id))
                }
                Op::Delete(delete) => {
                    self.writable.covers(&delete.keys)
                        && (!delete.previous || self.may_read(&delete.keys))
                }
                Op::Txn(nested) => self.may_run(nested),
            })
    }

    /// Returns whether the user may renew or revoke a lease, or attach a key to it.
    fn may_use_lease(&self, id: LeaseId) -> bool {
        self.writable.covers_lease(self.leases, id)
    }
}
