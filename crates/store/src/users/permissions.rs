//! Decides whether a user may make a request. `docs/reference/users.md` has the same rules as a
//! table.

use std::fmt;

use bytes::Bytes;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, ClientName, LeaseId};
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

/// The most bytes of a key that the explanation of a denial shows.
const SHOWN_KEY_BYTES: usize = 64;

/// A permission that a user lacks. It holds only what the request has named, so its text reveals
/// nothing about the store.
pub enum Need {
    /// The role `root`.
    Root,
    /// Reading these keys.
    Read(KeyRange),
    /// Writing these keys.
    Write(KeyRange),
    /// Reading all keys of this lease.
    ReadLease(LeaseId),
    /// Writing all keys of this lease.
    WriteLease(LeaseId),
    /// Reading the keys of all leases.
    ReadLeases,
    /// Using the session with this name.
    Session(ClientName),
}

impl Need {
    /// Fails with the result of `need` unless the user `has` that permission.
    fn unless(has: bool, need: impl FnOnce() -> Self) -> Result<(), Self> {
        if has { Ok(()) } else { Err(need()) }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => f.write_str("the role root"),
            Self::Read(keys) => write!(f, "read permission for {keys:.SHOWN_KEY_BYTES$}"),
            Self::Write(keys) => write!(f, "write permission for {keys:.SHOWN_KEY_BYTES$}"),
            Self::ReadLease(id) => write!(f, "read permission for all keys of lease {id}"),
            Self::WriteLease(id) => write!(f, "write permission for all keys of lease {id}"),
            Self::ReadLeases => f.write_str("read permission for the keys of all leases"),
            Self::Session(name) => write!(
                f,
                "write permission for {:.SHOWN_KEY_BYTES$}, which must name a session that no \
                 other user has used",
                KeyRange::key(name.as_bytes().to_vec())
            ),
        }
    }
}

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
            _ => self.require(author, |user| user.check_request(body)),
        }
    }

    /// Returns why [`authorize`](Self::authorize) denies `body`, or `None` if it does not.
    pub fn explain_denial(&self, author: &Author, body: &RequestBody) -> Option<String> {
        self.explain(author, |user| user.check_request(body))
    }

    /// Returns why [`require`](Self::require) denies `author`, or `None` if it does not.
    pub fn explain(
        &self,
        author: &Author,
        check: impl FnOnce(&Permissions) -> Result<(), Need>,
    ) -> Option<String> {
        match self.permissions_of(author) {
            Ok(user) => {
                let user = user?;
                Some(format!("the user {:?} needs {}", user.name, check(&user).err()?))
            }
            Err(AuthError::DENIED) => Some(
                "the node does not accept the name in the certificate as a user. Log in with a \
                 password, or start the nodes with --client-cert-auth"
                    .to_owned(),
            ),
            Err(_) => None,
        }
    }

    /// Checks that `author` may make `write`, or may get its recorded result.
    pub(crate) fn authorize_write(&self, author: &Author, write: &Write) -> Result<(), AuthError> {
        let result = self.require(author, |user| user.check_write(write));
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
        self.require(author, |_| Err(Need::Root))
    }

    /// Checks that authentication is off, or that `author` has the role `root` or permissions that
    /// pass `check`.
    pub fn require(
        &self,
        author: &Author,
        check: impl FnOnce(&Permissions) -> Result<(), Need>,
    ) -> Result<(), AuthError> {
        let Some(user) = self.permissions_of(author)? else { return Ok(()) };
        check(&user).map_err(|_| AuthError::DENIED)
    }

    /// Returns the permissions of `author`, or `None` if it may do everything.
    #[inline]
    fn permissions_of<'a>(
        &'a self,
        author: &'a Author,
    ) -> Result<Option<Permissions<'a>>, AuthError> {
        let Some(name) = self.users.name_of(author)? else { return Ok(None) };
        let roles = match self.users.table.roles_by_user.get(name) {
            Some(Some(roles)) => &roles[..],
            Some(None) => return Ok(None),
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
        Ok(Some(permissions))
    }
}

impl Permissions<'_> {
    /// Checks that the user may read every possible key in `keys`.
    pub fn check_read(&self, keys: &KeyRange) -> Result<(), Need> {
        Need::unless(self.readable.covers(keys), || Need::Read(keys.clone()))
    }

    fn check_read_key(&self, key: &Bytes) -> Result<(), Need> {
        Need::unless(self.readable.contains(key), || Need::Read(KeyRange::key(key.clone())))
    }

    fn check_write_key(&self, key: &Bytes) -> Result<(), Need> {
        Need::unless(self.writable.contains(key), || Need::Write(KeyRange::key(key.clone())))
    }

    fn check_request(&self, body: &RequestBody) -> Result<(), Need> {
        let may_read_lease = |id| self.readable.covers_lease(self.leases, id);
        match body.properties().subject {
            Subject::Write(write) => self.check_write(write),
            Subject::Txn(txn) => self.check_txn(txn),
            Subject::Key(key) => self.check_read_key(key),
            Subject::Range(range) | Subject::Page(range) => self.check_read(&range.keys),
            Subject::Watch(keys) | Subject::Log(keys) => self.check_read(keys),
            Subject::Inspection(prefix, _) => self.check_read(&KeyRange::prefix(prefix.clone())),
            Subject::Renewal(id) => self.check_lease(*id),
            // Deny a whole batch of renewals: the leader checks each of its leases separately, as a
            // `Subject::Renewal`.
            Subject::Renewals(_) => Err(Need::Root),
            Subject::Lease(id, Some(_)) => {
                Need::unless(may_read_lease(*id), || Need::ReadLease(*id))
            }
            Subject::Leases => {
                Need::unless(self.leases.granted_ids().all(may_read_lease), || Need::ReadLeases)
            }
            Subject::Users(UserQuery::RolesOf(user)) if user == self.name => Ok(()),
            Subject::Users(UserQuery::GrantsOf(role))
                if self.table.users.get(self.name).is_some_and(|user| user.has_role(role)) =>
            {
                Ok(())
            }
            Subject::Users(UserQuery::Caller) | Subject::Lease(_, None) | Subject::Status => Ok(()),
            Subject::Users(_) | Subject::Admin => Err(Need::Root),
        }
    }

    fn check_write(&self, write: &Write) -> Result<(), Need> {
        match &write.operation {
            Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::SetTtl { key, .. } => self.check_write_key(key),
            Operation::CompareAndSet { key, .. } | Operation::Add { key, .. } => {
                self.check_write_key(key).and_then(|()| self.check_read_key(key))
            }
            Operation::Txn(txn) => self.check_txn(txn),
            Operation::GrantLease { .. } => Ok(()),
            Operation::RevokeLease { id, .. } => self.check_lease(*id),
            Operation::CloseSession { client: named @ ClientId::Named(_) } => {
                self.check_session(named)
            }
            Operation::CloseSession { client } if *client == write.client => Ok(()),
            Operation::CloseSession { .. }
            | Operation::ChangeUsers(_)
            | Operation::Compact { .. }
            | Operation::SetHistoryAge { .. }
            | Operation::SetAutomaticHistory
            | Operation::ForgetHistory
            | Operation::SetHistoryLimit { .. }
            | Operation::SetLeaseLimit { .. } => Err(Need::Root),
        }?;
        self.check_session(&write.client)
    }

    /// Checks that the user may write in the session of `client`. For a named session, the user
    /// needs write permission on the key with the same name. If the session is open, its last write
    /// must also be this user's. Another user could otherwise forge a retry, and get the recorded
    /// result.
    fn check_session(&self, client: &ClientId) -> Result<(), Need> {
        let ClientId::Named(name) = client else { return Ok(()) };
        // A session has no owner if its last write was made while authentication was off.
        let owner = self.sessions.owner_of(client);
        let may_use = self.writable.contains(name.as_bytes())
            && owner.is_none_or(|owner| owner == Account::of_user(self.name));
        Need::unless(may_use, || Need::Session(name.clone()))
    }

    /// Checks that the user may run `txn`. It checks both branches at every depth, so that the
    /// verdict reveals nothing about the compared keys.
    fn check_txn(&self, txn: &Txn) -> Result<(), Need> {
        txn.compares.iter().try_for_each(|compare| self.check_read(&compare.keys))?;
        txn.ops().try_for_each(|op| match op {
            Op::Range(range) => self.check_read(&range.keys),
            Op::Put(put) => {
                self.check_write_key(&put.key)?;
                if put.previous {
                    self.check_read_key(&put.key)?;
                }
                put.lease.map_or(Ok(()), |id| self.check_lease(id))
            }
            Op::Delete(delete) => {
                let keys = &delete.keys;
                Need::unless(self.writable.covers(keys), || Need::Write(keys.clone()))?;
                if delete.previous { self.check_read(keys) } else { Ok(()) }
            }
            Op::Txn(nested) => self.check_txn(nested),
        })
    }

    /// Checks that the user may renew or revoke a lease, or attach a key to it.
    fn check_lease(&self, id: LeaseId) -> Result<(), Need> {
        Need::unless(self.writable.covers_lease(self.leases, id), || Need::WriteLease(id))
    }
}
