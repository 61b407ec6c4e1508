//! Users and roles: how a request names its user, and how clients read and change the table of
//! users.

use std::fmt;
use std::sync::Arc;

use kvstore_wire::layout::{Field, UpTo, layout};
use kvstore_wire::{DecodeResult, MAX_ADDRESS_BYTES, Reader, Writer};
use thiserror::Error;

use super::KeyRange;

/// The name of the role that may do everything, and of the user that always has it while
/// authentication is on.
pub const ROOT: &str = "root";
/// The longest password that can be set, in bytes. bcrypt would ignore the rest.
pub const MAX_PASSWORD_BYTES: usize = 72;
/// The most users, roles and revoked certificates together.
pub const MAX_USERS_AND_ROLES: usize = 16_384;
/// The largest encoding of all users, roles and grants, in bytes. Any part of them therefore fits
/// in one response.
pub const MAX_USER_TABLE_BYTES: usize = 2 << 20;
/// The most tokens that one log entry renews or expires.
pub const MAX_TOKENS_PER_ENTRY: usize = 1_024;

/// Returns whether a user or role can have this name: 1 to 256 bytes, without control characters.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=MAX_ADDRESS_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

/// A password, a password's hash or a token. Its `Debug` form hides the content, so that no log can
/// show it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret(Arc<[u8]>);

impl Secret {
    /// Every valid secret is shorter than this, in bytes.
    const MAX_BYTES: usize = 128;

    /// Copies at most the first 128 bytes of `bytes`.
    pub fn new(bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        Self(bytes[..bytes.len().min(Self::MAX_BYTES)].into())
    }

    /// Returns the content.
    #[must_use]
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

impl Field for Secret {
    fn put(secret: &Self, out: &mut Writer) {
        out.byte_string(&secret.0);
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Self> {
        bytes.byte_string(name, Self::MAX_BYTES).map(Self::new)
    }
}

/// How a request shows who its user is. Nodes ignore it while authentication is off.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proof {
    /// The caller of a proxy has presented no token and no certificate.
    Missing,
    /// The token of an earlier [`LogIn`](super::RequestBody::LogIn).
    Token(Secret),
    /// The name in a verified certificate. A node accepts it only from the holder of that
    /// certificate, from a holder of one for [`ROOT`], or from its own process.
    Certificate(String),
}

layout! { enum Proof "proof" { 0 => Missing, 1 => Token(token), 2 => Certificate(name) } }

/// The user on whose behalf a request is made. The default names no user, so the request is made
/// for the connection itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The user. If this is set, even a request for the status needs a valid user.
    pub proof: Option<Proof>,
    /// Whether that user needs the role [`ROOT`], whatever the request is.
    pub needs_root: bool,
}

impl Requester {
    /// Returns a requester for the user that `proof` identifies, which need not have the role
    /// `root`.
    #[must_use]
    pub fn user(proof: Proof) -> Self {
        Self { proof: Some(proof), needs_root: false }
    }
}

layout! { struct Requester { proof, needs_root } }

/// The first 128 bits of a token's SHA-256. Nodes store only this, so their files and backups
/// contain no usable token.
pub type TokenId = u128;

/// A [`Proof`] in the form that a log entry may contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Author {
    /// The request names no user.
    #[default]
    Anonymous,
    /// The user that has logged in with this token.
    Token(TokenId),
    /// The user with this name. The name is empty if the sender was not entitled to state it.
    Name(String),
}

layout! { enum Author "author" { 0 => Anonymous, 1 => Token(id), 2 => Name(name) } }

/// What a grant allows. Writing does not include reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading, comparing and watching.
    Read,
    /// Putting and deleting.
    Write,
    /// Both `Read` and `Write`.
    ReadWrite,
}

impl Access {
    /// All values, each at the index that is its number in etcd's API and files.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::ReadWrite];
}

layout! { enum Access "access" { 0 => Read, 1 => Write, 2 => ReadWrite } }

/// A role's permission for some keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The keys. Neither the range nor its start may be empty.
    pub keys: KeyRange,
    /// What the role may do with them.
    pub access: Access,
}

layout! { struct Grant { keys, access } }

/// A client's certificate that the cluster no longer accepts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revocation {
    /// The name of the CA that has signed it, such as `CN=Example CA, O=Example`.
    pub issuer: String,
    /// Its serial number, in lower-case hexadecimal without leading zeros.
    pub serial: String,
    /// Its common name, or an empty string if that is unknown. It is only shown.
    pub name: String,
}

impl Revocation {
    /// The first cluster version that has revocations.
    pub const VERSION: u32 = 7;

    /// Returns whether `other` is for the same certificate.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        self.serial == other.serial && self.issuer == other.issuer
    }
}

layout! { struct Revocation { issuer, serial, name } }

/// A change of the users, the roles, the revoked certificates, or whether authentication is on.
/// Names must be [valid](is_valid_name).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserChange {
    /// Turns authentication on. The user [`ROOT`] must have the role of that name.
    Enable,
    /// Turns authentication off, and ends all tokens.
    Disable,
    /// Adds a user with a password hash from [`HashPassword`](super::RequestBody::HashPassword).
    /// With `None`, adds a user that can never have a password.
    AddUser(String, Option<Secret>),
    /// Deletes a user, and ends its tokens.
    DeleteUser(String),
    /// Replaces a user's password hash, and ends the user's tokens if the new hash differs. A user
    /// without a password keeps having none.
    SetPassword(String, Secret),
    /// Gives a role to a user.
    GrantRole {
        /// The user's name.
        user: String,
        /// The role's name. [`ROOT`] can be granted without having been added.
        role: String,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Adds a role without grants.
    AddRole(String),
    /// Deletes a role, and takes it from all users.
    DeleteRole(String),
    /// Adds a grant to a role. It replaces one for the same range.
    Grant(String, Grant),
    /// Removes a role's grant for exactly this range.
    Revoke(String, KeyRange),
    /// Revokes a client's certificate, unless it is revoked already.
    RevokeCertificate(Revocation),
    /// Accepts a revoked certificate again.
    LiftRevocation(Revocation),
}

layout! {
    enum UserChange "change of users" {
        1 => Enable,
        2 => Disable,
        3 => AddUser(name, hash),
        4 => DeleteUser(name),
        5 => SetPassword(name, hash),
        6 => GrantRole { user, role },
        7 => RevokeRole { user, role },
        8 => AddRole(name),
        9 => DeleteRole(name),
        10 => Grant(role, grant),
        11 => Revoke(role, keys),
        #[since(7)] 12 => RevokeCertificate(revocation),
        #[since(7)] 13 => LiftRevocation(revocation),
    }
}

/// A linearizable read of the users and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserQuery {
    /// Requests whether authentication is on, as a [`UserReport::Switch`].
    Switch,
    /// Lists the name of the request's user, or nothing if authentication is off. Every user may
    /// ask. With [`Requester::needs_root`], it lists the name of a [`Proof::Certificate`] even while
    /// authentication is off. That name is empty if the node does not accept it.
    Caller,
    /// Lists the names of all users.
    Users,
    /// Lists the names of all roles.
    Roles,
    /// Lists the roles of a user. Users may ask this about themselves.
    RolesOf(String),
    /// Lists the grants of a role. Users may ask this about their own roles.
    GrantsOf(String),
    /// Lists the revoked certificates. This needs no user, because a gateway may have none.
    Revocations,
    /// Like `Revocations`, but from the state of any node, so it needs no leader.
    AppliedRevocations,
}

layout! {
    enum UserQuery "query of users" {
        1 => Switch,
        2 => Caller,
        3 => Users,
        4 => Roles,
        5 => RolesOf(user),
        6 => GrantsOf(role),
        7 => Revocations,
        8 => AppliedRevocations,
    }
}

/// The result of a [`UserQuery`] or of [`HashPassword`](super::RequestBody::HashPassword).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserReport {
    /// Whether authentication is on, and the revision of the table of users and roles.
    Switch {
        /// Whether requests need a user.
        is_enabled: bool,
        /// The table's revision. It starts at 1, and every change of a user or a role adds one. So
        /// does [`UserChange::Disable`].
        revision: u64,
    },
    /// Names of users or roles, in ascending order.
    Names(Vec<String>),
    /// Grants, in the order of their first keys.
    Grants(Vec<Grant>),
    /// A bcrypt hash.
    Hash(Secret),
    /// The revoked certificates, oldest revocation first.
    Revocations(Vec<Revocation>),
}

layout! {
    enum UserReport "report of users" {
        1 => Switch { is_enabled, revision },
        2 => Names(names),
        3 => Grants(grants),
        4 => Hash(hash),
        5 => Revocations(revocations),
    }
}

/// A log command about users that a node creates itself. Applying one twice is harmless, so it
/// needs no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserCommand {
    /// Makes a token valid, after the leader has checked a password.
    LogIn {
        /// The user's name.
        name: String,
        /// The hash that the password has matched. The login fails if the user's hash has changed
        /// since then.
        hash: Secret,
        /// The new token.
        token: TokenId,
        /// How long the token lives without a renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Extends the life of tokens that have been used.
    RenewTokens {
        /// At most [`MAX_TOKENS_PER_ENTRY`] tokens. Unknown ones are ignored.
        tokens: Vec<TokenId>,
        /// How long they live from now on, in milliseconds.
        ttl_ms: u64,
    },
    /// Gives the user [`ROOT`] a password and its role, and turns authentication on.
    SetRoot {
        /// The hash of the password.
        hash: Secret,
        /// The revision that the table of users must have, so that a delayed command cannot undo a
        /// later change.
        revision: u64,
    },
}

layout! {
    enum UserCommand "command about users" {
        1 => LogIn { name, hash, token, ttl_ms },
        2 => RenewTokens { tokens: UpTo<MAX_TOKENS_PER_ENTRY>, ttl_ms },
        3 => SetRoot { hash, revision },
    }
}

/// The reason why a login, a user's request or a change of the users was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum AuthError {
    /// Authentication is on, and the request has neither a token nor a certificate's name.
    #[error("authentication is on, and the request names no user; log in")]
    NoUser,
    /// The token is forged or has ended.
    #[error("the token is invalid or has expired; log in again")]
    InvalidToken,
    /// The user's roles do not allow the request. Only the protocol has this error: a client's call
    /// fails with `Rejection::Denied` instead.
    // The attribute makes a program that still expects this error from a call fail to compile.
    #[non_exhaustive]
    #[error("permission denied: {}", Self::UNEXPLAINED)]
    Denied,
    /// The user of a login does not exist, or has another password or none.
    #[error("the user name or the password is wrong")]
    WrongPassword,
    /// A login was sent while authentication is off.
    #[error("authentication is off, so no login is needed")]
    NotEnabled,
    /// A user with the name exists.
    #[error("the user already exists")]
    UserExists,
    /// No user has the name.
    #[error("the user does not exist")]
    UserNotFound,
    /// A role with the name exists.
    #[error("the role already exists")]
    RoleExists,
    /// No role has the name.
    #[error("the role does not exist")]
    RoleNotFound,
    /// The user does not have the role that is revoked.
    #[error("the user does not have that role")]
    RoleNotGranted,
    /// The role has no grant for the range that is revoked.
    #[error("the role has no grant for exactly that range")]
    RangeNotGranted,
    /// Authentication cannot be turned on without the user [`ROOT`].
    #[error("the user root does not exist; add it first")]
    NoRootUser,
    /// Authentication cannot be turned on until the user [`ROOT`] has its role.
    #[error("the user root does not have the role root; grant it first")]
    NoRootRole,
    /// The change would lock the operator out.
    #[error("the user root must keep the role root while authentication is on")]
    RootRequired,
    /// A grant has an empty key or covers no key.
    #[error("the key or the range of the grant is empty")]
    EmptyRange,
    /// A new user's name is not [valid](is_valid_name).
    #[error("a user's name must have 1 to 256 bytes, and no control characters")]
    InvalidUserName,
    /// A new role's name is not [valid](is_valid_name).
    #[error("a role's name must have 1 to 256 bytes, and no control characters")]
    InvalidRoleName,
    /// A new password exceeds [`MAX_PASSWORD_BYTES`].
    #[error("the password is too long; the limit is {MAX_PASSWORD_BYTES} bytes")]
    PasswordTooLong,
    /// The table would exceed [`MAX_USERS_AND_ROLES`] or [`MAX_USER_TABLE_BYTES`].
    #[error(
        "the users, roles and revoked certificates would exceed their limit of \
         {MAX_USERS_AND_ROLES} names or {MAX_USER_TABLE_BYTES} bytes; delete some"
    )]
    TableFull,
    /// The node cannot check a password by itself, because its table of users may be out of date.
    #[error(
        "the node cannot check passwords, because it has not caught up with a leader; read its log \
         instead"
    )]
    NotCaughtUp,
    /// The certificate whose revocation is lifted has none.
    #[error("the certificate is not revoked")]
    NotRevoked,
}

impl AuthError {
    /// The variant [`Denied`](Self::Denied), which other crates cannot name as a value.
    #[doc(hidden)]
    pub const DENIED: Self = Self::Denied;
    /// The reason for a denial that the node has not explained.
    #[doc(hidden)]
    pub const UNEXPLAINED: &str =
        "the user that the login or the certificate names has no role that allows this";

    /// Returns whether a new login may make the same request succeed.
    #[must_use]
    pub fn needs_login(self) -> bool {
        matches!(self, Self::NoUser | Self::InvalidToken)
    }
}

layout! {
    enum AuthError "authentication error" {
        1 => NoUser,
        2 => InvalidToken,
        3 => Denied,
        4 => WrongPassword,
        5 => NotEnabled,
        6 => UserExists,
        7 => UserNotFound,
        8 => RoleExists,
        9 => RoleNotFound,
        10 => RoleNotGranted,
        11 => RangeNotGranted,
        12 => NoRootUser,
        13 => NoRootRole,
        14 => RootRequired,
        15 => EmptyRange,
        16 => InvalidUserName,
        17 => InvalidRoleName,
        18 => PasswordTooLong,
        19 => TableFull,
        20 => NotCaughtUp,
        #[since(7)] 21 => NotRevoked,
    }
}

impl From<AuthError> for super::RequestError {
    fn from(error: AuthError) -> Self {
        Self::Store(super::StoreError::Auth(error))
    }
}
