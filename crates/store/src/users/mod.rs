//! The users, their roles and their tokens. All are replicated state, so every node reaches the
//! same verdict on a write.
//!
//! | module | responsibility |
//! |---|---|
//! | `table` | the users, the roles, the revoked certificates, and the switch that turns authentication on |
//! | `tokens` | the tokens of the users that have logged in |
//! | `permissions` | decides whether a user may make a request |

mod permissions;
mod table;
mod tokens;

use std::sync::Arc;

use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterTime, Revision};
use kvstore_protocol::client::users::{
    AuthError, Author, ROOT, Revocation, Secret, UserChange, UserCommand, UserQuery, UserReport,
};

pub use self::permissions::{Need, Permissions};
pub(super) use self::table::{Content, Role, Table, User};
pub use self::tokens::MAX_TOKENS;
pub(super) use self::tokens::{Token, Tokens};

/// The table of users and roles, and the tokens. Cloning takes constant time, and the clone does
/// not see later changes.
///
/// Invariants: there are tokens only while authentication is on. Each belongs to a user whose
/// password has not changed since the login.
#[derive(Clone, Default)]
pub struct Users {
    pub(super) table: Arc<Table>,
    pub(super) tokens: Arc<Tokens>,
}

impl Users {
    /// Returns whether requests need a user.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.table.content.is_enabled
    }

    /// Returns the table's revision. It starts at 1, and rises with every change of a user or a role,
    /// and when authentication is turned off.
    pub fn revision(&self) -> u64 {
        self.table.content.revision
    }

    /// Returns whether `change` only repeats what is already the case. Such a change succeeds.
    pub fn is_unchanged_by(&self, change: &UserChange) -> bool {
        let Content { is_enabled, users, roles, .. } = &self.table.content;
        match change {
            UserChange::Enable => *is_enabled,
            UserChange::Disable => !is_enabled,
            UserChange::GrantRole { user, role } => {
                users.get(user).is_some_and(|user| user.has_role(role))
            }
            UserChange::Grant(role, grant) => {
                roles.get(role).is_some_and(|role| role.grants.contains(grant))
            }
            UserChange::SetPassword(user, _) => {
                users.get(user).is_some_and(|user| user.hash.is_none())
            }
            UserChange::RevokeCertificate(revocation) => {
                self.table.content.position_of(revocation).is_some()
            }
            _ => false,
        }
    }

    /// Returns the revoked certificates.
    pub fn revocations(&self) -> &[Revocation] {
        &self.table.content.revocations
    }

    /// Returns whether the certificate with the id `certificate` is revoked.
    pub fn has_revoked(&self, certificate: u64) -> bool {
        self.table.revoked.contains(&certificate)
    }

    /// Returns a hash that changes with the table, and so with the revoked certificates.
    pub fn table_digest(&self) -> u64 {
        self.table.digest
    }

    /// Returns a hash of the table and the tokens. It is 0 if the table has never been changed.
    pub fn digest(&self) -> u64 {
        self.table.digest.wrapping_add(self.tokens.digest())
    }

    /// Returns a hash of the users, the roles and their permissions. It ignores the passwords, the
    /// tokens and the table's revision.
    pub fn permissions_digest(&self) -> u64 {
        let mut content = Content { revision: 1, ..self.table.content.clone() };
        content.entitled_at.clear();
        for user in content.users.values_mut() {
            user.hash = None;
        }
        Table::new(content).digest
    }

    /// Returns whether there is a user with this name.
    pub fn exists(&self, name: &str) -> bool {
        self.table.content.users.contains_key(name)
    }

    /// Returns the names of all users.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.table.content.users.keys().map(|name| &name[..])
    }

    /// Returns the bcrypt hash of a user, or `None` if the user does not exist or has no password.
    pub fn hash_of(&self, name: &str) -> Option<&Secret> {
        self.table.content.users.get(name)?.hash.as_ref()
    }

    /// Returns the name of the user that `author` stands for, or `None` if authentication is off.
    pub fn name_of<'a>(&'a self, author: &'a Author) -> Result<Option<&'a str>, AuthError> {
        match author {
            _ if !self.is_enabled() => Ok(None),
            Author::Anonymous => Err(AuthError::NoUser),
            Author::Token(id) => self.tokens.user_of(*id).map(Some).ok_or(AuthError::InvalidToken),
            Author::Name(name) if name.is_empty() => Err(AuthError::DENIED),
            Author::Name(name) => Ok(Some(name)),
        }
    }

    /// Responds to a query that `author` is permitted to make.
    pub fn report(&self, author: &Author, query: &UserQuery) -> Result<UserReport, AuthError> {
        let Content { is_enabled, revision, users, roles, revocations, .. } = &self.table.content;
        Ok(match query {
            UserQuery::Switch => {
                UserReport::Switch { is_enabled: *is_enabled, revision: *revision }
            }
            UserQuery::Caller => {
                UserReport::Names(Vec::from_iter(self.name_of(author)?.map(str::to_owned)))
            }
            UserQuery::Users => UserReport::Names(users.keys().cloned().collect()),
            UserQuery::Roles => UserReport::Names(roles.keys().cloned().collect()),
            UserQuery::RolesOf(user) => {
                UserReport::Names(users.get(user).ok_or(AuthError::UserNotFound)?.roles.clone())
            }
            UserQuery::GrantsOf(role) => {
                UserReport::Grants(roles.get(role).ok_or(AuthError::RoleNotFound)?.grants.clone())
            }
            UserQuery::Revocations | UserQuery::AppliedRevocations => {
                UserReport::Revocations(revocations.clone())
            }
        })
    }

    /// Returns the store's revision when `author` last got a new password, role or grant, if that
    /// is known.
    pub(super) fn entitled_at(&self, author: &Author) -> Option<Revision> {
        self.table.content.entitled_at.get(self.name_of(author).ok()??).copied()
    }

    /// Counts every user's permissions from `revision` on, or records nothing if it is `None`.
    pub(super) fn entitle_all(&mut self, revision: Option<Revision>) {
        let mut content = self.table.content.clone();
        let entries = content.users.keys().filter_map(|name| Some((name.clone(), revision?)));
        content.entitled_at = entries.collect();
        self.table = Arc::new(Table::new(content));
    }

    /// Replaces the table. Ends the tokens of users that were deleted or whose password changed,
    /// and all tokens if authentication is now off.
    pub(super) fn set_table(&mut self, table: Arc<Table>) {
        let old = std::mem::replace(&mut self.table, table);
        let new = &self.table.content;
        Arc::make_mut(&mut self.tokens).retain_users(|name| {
            let [before, after] =
                [&old.content, new].map(|content| content.users.get(name).map(|user| &user.hash));
            new.is_enabled && before == after
        });
    }

    /// Applies a command from an entry with this `timestamp`. A command that fails changes nothing.
    pub(super) fn apply(
        &mut self,
        timestamp: ClusterTime,
        command: UserCommand,
    ) -> Result<(), AuthError> {
        // Round deadlines up to whole seconds, so that one log entry per second is enough to expire
        // all tokens on time.
        let deadline = |ttl_ms| {
            ClusterTime(
                timestamp.plus(Duration::from_millis(ttl_ms)).0.div_ceil(1000).saturating_mul(1000),
            )
        };
        match command {
            UserCommand::LogIn { .. } if !self.is_enabled() => return Err(AuthError::NotEnabled),
            UserCommand::LogIn { name, hash, token, ttl_ms } => {
                if self.hash_of(&name) != Some(&hash) {
                    return Err(AuthError::WrongPassword);
                }
                Arc::make_mut(&mut self.tokens).insert(Token {
                    id: token,
                    user: name,
                    deadline: deadline(ttl_ms),
                });
            }
            UserCommand::RenewTokens { tokens, ttl_ms } => {
                for id in tokens {
                    Arc::make_mut(&mut self.tokens).renew(id, deadline(ttl_ms));
                }
            }
            UserCommand::SetRoot { revision, .. } if revision != self.revision() => {}
            UserCommand::SetRoot { hash, .. } => {
                let mut content = self.table.content.clone();
                content.users.insert(
                    ROOT.to_owned(),
                    User { hash: Some(hash), roles: vec![ROOT.to_owned()] },
                );
                content.roles.entry(ROOT.to_owned()).or_default();
                content.is_enabled = true;
                content.revision = content.revision.wrapping_add(1);
                // Skip the check of the table's limits, so that the operator can always regain
                // access as root.
                self.set_table(Arc::new(Table::new(content)));
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for Users {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Content { is_enabled, users, roles, revocations, .. } = &self.table.content;
        let switch = if *is_enabled { "on" } else { "off" };
        write!(f, "authentication is {switch} (users: {}, roles: {}", users.len(), roles.len())?;
        match revocations.len() {
            0 => f.write_str(")"),
            count => write!(f, ", revoked certificates: {count})"),
        }
    }
}
