//! The table of users and roles, and the rules for changing it.
//!
//! Changes are rare and the table is small, so each change builds a new table. Nothing is then
//! updated in place, and no cache can differ between a node that has applied the log and one that
//! has loaded a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvstore_core::types::Revision;
use kvstore_core::types::account::certificate_id;
use kvstore_protocol::client::users::{
    Access, AuthError, Grant, MAX_USER_TABLE_BYTES, MAX_USERS_AND_ROLES, ROOT, Revocation, Secret,
    UserChange, is_valid_name,
};
use kvstore_wire::layout::{Field, layout, put, take, to_bytes};
use kvstore_wire::{DecodeResult, Reader, Writer};
use smallvec::SmallVec;

use crate::store::{Hash64, Span, Spans};

/// The seed for the table's digest.
const TABLE_DOMAIN: u64 = 22;
/// The work of a change for each byte of the table, in the unit of `StateMachine::work_bytes`.
const WORK_PER_BYTE: u64 = 16;

/// A user's password and roles.
#[derive(Clone, Default)]
pub(crate) struct User {
    /// The bcrypt hash, or `None` if the user can never have a password.
    pub(crate) hash: Option<Secret>,
    /// The names of the roles, in ascending order.
    pub(crate) roles: Vec<String>,
}

layout! { struct User { hash, roles } }

impl User {
    pub(super) fn has_role(&self, name: &str) -> bool {
        self.roles.iter().any(|role| role == name)
    }
}

/// A role's grants, and the keys that they cover.
#[derive(Default)]
pub(crate) struct Role {
    /// The grants, in the order of their first keys.
    pub(crate) grants: Vec<Grant>,
    pub(super) readable: Spans,
    pub(super) writable: Spans,
}

impl Role {
    pub(crate) fn new(mut grants: Vec<Grant>) -> Arc<Self> {
        grants.sort_by(|first, second| first.keys.start.cmp(&second.keys.start));
        let mut role = Self::default();
        for Grant { keys, access } in &mut grants {
            // Copy the keys. A slice of the buffer that they were decoded from would keep a whole
            // log record or snapshot in memory.
            keys.detach();
            if *access != Access::Write {
                role.readable.insert(Span::of(keys), drop);
            }
            if *access != Access::Read {
                role.writable.insert(Span::of(keys), drop);
            }
        }
        Arc::new(Self { grants, ..role })
    }
}

/// Encodes the roles. Only their grants are stored, and the readable and writable keys are derived
/// again on decoding.
impl Field<BTreeMap<String, Arc<Role>>> for Role {
    fn put(roles: &BTreeMap<String, Arc<Role>>, out: &mut Writer) {
        out.list(roles.iter(), |out, (name, role)| {
            put(name, out);
            put(&role.grants, out);
        });
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<BTreeMap<String, Arc<Role>>> {
        let roles: Vec<(String, Vec<Grant>)> = take(bytes, name)?;
        Ok(roles.into_iter().map(|(name, grants)| (name, Role::new(grants))).collect())
    }
}

/// The users, the roles, the revoked certificates, and whether authentication is on.
///
/// Invariant: no change takes the role [`ROOT`] from the user of that name while `is_enabled` is
/// set.
#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) is_enabled: bool,
    pub(crate) revision: u64,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) roles: BTreeMap<String, Arc<Role>>,
    pub(crate) revocations: Vec<Revocation>,
    /// The store's revision when each user last got a new password, role or grant.
    pub(crate) entitled_at: BTreeMap<String, Revision>,
}

layout! { struct Content { is_enabled, revision, users, roles: Role; #[since(7)] revocations, #[since(7)] entitled_at } }

impl Default for Content {
    fn default() -> Self {
        Self {
            is_enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            revocations: Vec::new(),
            entitled_at: BTreeMap::new(),
        }
    }
}

/// The roles of each user, or `None` for a user that has the role [`ROOT`]. This is a cache for the
/// permission check of every request. Searching the two ordered maps of a [`Content`] would be most
/// of that check's cost.
#[cfg_attr(
    not(test),
    expect(
        clippy::disallowed_types,
        reason = "nothing iterates over this map, so its order has no effect"
    )
)]
type RolesByUser = std::collections::HashMap<String, Option<SmallVec<Arc<Role>, 2>>>;

/// A [`Content`] that no longer changes, with its size and digest. Both are 0 for the default
/// content, which a snapshot leaves out.
#[derive(Default)]
pub(crate) struct Table {
    pub(crate) content: Content,
    pub(crate) bytes: usize,
    pub(crate) digest: u64,
    pub(super) roles_by_user: RolesByUser,
    /// The ids of the revoked certificates.
    pub(super) revoked: BTreeSet<u64>,
}

impl Table {
    pub(crate) fn new(content: Content) -> Self {
        let encoded = to_bytes(&content);
        if encoded == to_bytes(&Content::default()) {
            return Self::default();
        }
        let roles_by_user = RolesByUser::from_iter(content.users.iter().map(|(name, user)| {
            let roles = user.roles.iter().filter_map(|role| content.roles.get(role).cloned());
            (name.clone(), (!user.has_role(ROOT)).then(|| roles.collect()))
        }));
        let revoked =
            content.revocations.iter().map(|it| certificate_id(&it.issuer, &it.serial)).collect();
        Self { content, bytes: encoded.len(), roles_by_user, revoked, digest: Self::hash(&encoded) }
    }

    /// Returns the digest of an encoded content.
    pub(crate) fn hash(encoded: &[u8]) -> u64 {
        Hash64::new(TABLE_DOMAIN).bytes(encoded).finish()
    }

    fn is_within_limits(&self) -> bool {
        let Content { users, roles, revocations, .. } = &self.content;
        self.bytes <= MAX_USER_TABLE_BYTES
            && users.len() + roles.len() + revocations.len() <= MAX_USERS_AND_ROLES
    }

    /// Returns the work of one change, in the unit of `StateMachine::work_bytes`.
    pub(crate) fn work_bytes(&self) -> u64 {
        self.bytes as u64 * WORK_PER_BYTE
    }

    /// Returns the table after `change`. Records the store's `revision`, if it is given, for the users
    /// that gain from the change.
    pub(crate) fn changed(
        &self,
        change: &UserChange,
        revision: Option<Revision>,
    ) -> Result<Self, AuthError> {
        let mut content = self.content.clone();
        if content.apply(change.clone())? {
            content.revision = content.revision.wrapping_add(1);
        }
        if let Some(revision) = revision {
            let gains = |name: &String, user: &User| match change {
                UserChange::AddUser(added, _) | UserChange::GrantRole { user: added, .. } => {
                    added == name
                }
                UserChange::SetPassword(changed, _) => {
                    changed == name && user.hash != self.content.users[name].hash
                }
                UserChange::Grant(role, _) => user.has_role(role),
                _ => false,
            };
            let gaining = content.users.iter().filter(|(name, user)| gains(name, user));
            content.entitled_at.extend(gaining.map(|(name, _)| (name.clone(), revision)));
        }
        let next = Self::new(content);
        if next.bytes > self.bytes && !next.is_within_limits() {
            return Err(AuthError::TableFull);
        }
        Ok(next)
    }
}

impl Content {
    /// Applies `change`, and returns whether it raises the revision. After an error, the content
    /// must be discarded.
    fn apply(&mut self, change: UserChange) -> Result<bool, AuthError> {
        match change {
            UserChange::Enable => {
                let root = self.users.get(ROOT).ok_or(AuthError::NoRootUser)?;
                require(root.has_role(ROOT), AuthError::NoRootRole)?;
                self.is_enabled = true;
                return Ok(false);
            }
            UserChange::Disable => return Ok(std::mem::take(&mut self.is_enabled)),
            UserChange::AddUser(name, hash) => {
                require(is_valid_name(&name), AuthError::InvalidUserName)?;
                require(
                    self.users.insert(name, User { hash, roles: Vec::new() }).is_none(),
                    AuthError::UserExists,
                )?;
            }
            UserChange::DeleteUser(name) => {
                require(!self.is_protected(&name), AuthError::RootRequired)?;
                self.users.remove(&name).ok_or(AuthError::UserNotFound)?;
                self.entitled_at.remove(&name);
            }
            UserChange::SetPassword(name, new) => {
                if let Some(hash) = &mut self.user(&name)?.hash {
                    *hash = new;
                }
            }
            UserChange::GrantRole { user, role } => {
                let exists = role == ROOT || self.roles.contains_key(&role);
                let roles = &mut self.user(&user)?.roles;
                require(exists, AuthError::RoleNotFound)?;
                let Err(position) = roles.binary_search(&role) else { return Ok(false) };
                roles.insert(position, role);
            }
            UserChange::RevokeRole { user, role } => {
                require(!(self.is_protected(&user) && role == ROOT), AuthError::RootRequired)?;
                let roles = &mut self.user(&user)?.roles;
                roles.remove(roles.binary_search(&role).map_err(|_| AuthError::RoleNotGranted)?);
            }
            UserChange::AddRole(name) => {
                require(is_valid_name(&name), AuthError::InvalidRoleName)?;
                require(self.roles.insert(name, Arc::default()).is_none(), AuthError::RoleExists)?;
            }
            UserChange::DeleteRole(name) => {
                require(!self.is_protected(&name), AuthError::RootRequired)?;
                self.roles.remove(&name).ok_or(AuthError::RoleNotFound)?;
                for user in self.users.values_mut() {
                    user.roles.retain(|role| *role != name);
                }
            }
            UserChange::Grant(name, grant) => {
                let start = &grant.keys.start;
                require(!start.is_empty() && grant.keys.contains(start), AuthError::EmptyRange)?;
                let role = self.role(&name)?;
                let others = role.grants.iter().filter(|other| other.keys != grant.keys);
                *role = Role::new(others.chain([&grant]).cloned().collect());
            }
            UserChange::Revoke(name, keys) => {
                let role = self.role(&name)?;
                let others =
                    Vec::from_iter(role.grants.iter().filter(|other| other.keys != keys).cloned());
                require(others.len() < role.grants.len(), AuthError::RangeNotGranted)?;
                *role = Role::new(others);
            }
            // These leave the revision, by which a node tells that the cluster never had users.
            UserChange::RevokeCertificate(revocation) => {
                if self.position_of(&revocation).is_none() {
                    self.revocations.push(revocation);
                }
                return Ok(false);
            }
            UserChange::LiftRevocation(revocation) => {
                self.revocations
                    .remove(self.position_of(&revocation).ok_or(AuthError::NotRevoked)?);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the user or role `name` must not be removed. That applies to `root` while
    /// authentication is on, because the operator needs it for access.
    fn is_protected(&self, name: &str) -> bool {
        self.is_enabled && name == ROOT
    }

    pub(super) fn position_of(&self, revocation: &Revocation) -> Option<usize> {
        self.revocations.iter().position(|other| other.is_like(revocation))
    }

    fn user(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    fn role(&mut self, name: &str) -> Result<&mut Arc<Role>, AuthError> {
        self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)
    }
}

fn require(condition: bool, error: AuthError) -> Result<(), AuthError> {
    if condition { Ok(()) } else { Err(error) }
}
