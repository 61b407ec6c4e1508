//! Formats the log lines about changes of users and roles.
//!
//! Clients choose the names and keys, so both are quoted and escaped. They can then neither start
//! a line nor add a field to one.

use std::fmt;

use kvstore_protocol::client::users::{Access, Author, Revocation, UserChange, UserCommand};
use kvstore_protocol::client::{Command, KeyRange, Operation, RangeEnd};
use kvstore_store::Users;

/// The most bytes of a key that a line shows.
const MAX_KEY_BYTES: usize = 256;

/// A change of the users, the roles or authentication.
pub(crate) struct Change {
    /// What has changed.
    pub(crate) message: String,
    /// The user that made the change, if authentication was on.
    pub(crate) user: Option<String>,
    /// Whether a client made the change, and not a node.
    has_client: bool,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.has_client { write!(f, " by={}", quote_user(self.user.as_deref())) } else { Ok(()) }
    }
}

/// Returns what changes if `command` succeeds, or `None` if it changes no user or role. Call this
/// before applying the command, because applying it may invalidate its author's token.
pub(crate) fn describe(command: &Command, users: &Users) -> Option<Change> {
    if let Command::Users(UserCommand::SetRoot { revision, .. }) = command {
        let message = "authentication enabled with a node's root password".to_owned();
        // Nodes repeat this command, and a repetition succeeds without any effect.
        return (*revision == users.revision()).then_some(Change {
            message,
            user: None,
            has_client: false,
        });
    }
    let Command::Write { author, write, .. } = command else { return None };
    let Operation::ChangeUsers(change) = &write.operation else { return None };
    (!users.is_unchanged_by(change)).then(|| Change {
        message: describe_change(change),
        user: user_of(author, users),
        has_client: true,
    })
}

/// Returns the name of `author`, or `None` if it is unknown, as when authentication is off.
pub(crate) fn user_of(author: &Author, users: &Users) -> Option<String> {
    users.name_of(author).ok().flatten().map(str::to_owned)
}

/// Returns the value of the field `by=`: the quoted name of `user`, or `unknown`.
pub(crate) fn quote_user(user: Option<&str>) -> String {
    user.map_or_else(|| "unknown".to_owned(), |name| format!("{name:?}"))
}

fn describe_change(change: &UserChange) -> String {
    match change {
        UserChange::Enable => "authentication enabled".to_owned(),
        UserChange::Disable => "authentication disabled".to_owned(),
        UserChange::AddUser(user, _) => format!("user added user={user:?}"),
        UserChange::DeleteUser(user) => format!("user deleted user={user:?}"),
        UserChange::SetPassword(user, _) => format!("password changed user={user:?}"),
        UserChange::GrantRole { user, role } => format!("role granted user={user:?} role={role:?}"),
        UserChange::RevokeRole { user, role } => {
            format!("role revoked user={user:?} role={role:?}")
        }
        UserChange::AddRole(role) => format!("role added role={role:?}"),
        UserChange::DeleteRole(role) => format!("role deleted role={role:?}"),
        UserChange::Grant(role, grant) => {
            let access = match grant.access {
                Access::Read => "read",
                Access::Write => "write",
                Access::ReadWrite => "readwrite",
            };
            let keys = describe_keys(&grant.keys);
            format!("permission granted role={role:?} access={access} {keys}")
        }
        UserChange::Revoke(role, keys) => {
            format!("permission revoked role={role:?} {}", describe_keys(keys))
        }
        UserChange::RevokeCertificate(Revocation { issuer, serial, name }) => {
            format!("certificate revoked name={name:?} issuer={issuer:?} serial={serial:?}")
        }
        UserChange::LiftRevocation(Revocation { issuer, serial, name }) => {
            format!("revocation lifted name={name:?} issuer={issuer:?} serial={serial:?}")
        }
    }
}

fn describe_keys(keys: &KeyRange) -> String {
    let quote = |key: &[u8]| match key.split_at_checked(MAX_KEY_BYTES) {
        Some((shown, [_, ..])) => format!("\"{}\"...", shown.escape_ascii()),
        _ => format!("\"{}\"", key.escape_ascii()),
    };
    let start = quote(&keys.start);
    match &keys.end {
        RangeEnd::Single => format!("key={start}"),
        RangeEnd::Before(end) => format!("from={start} before={}", quote(end)),
        RangeEnd::Unbounded => format!("from={start}"),
    }
}
