//! The identity and permissions of a TLS peer, as stated in its certificate.
//!
//! A certificate contains one identity URI, such as `kvstore://prod/node/2` or
//! `kvstore://prod/user/alice?can=write:app/,read:conf/`. Permissions are in the certificate rather than in
//! the store, so they can be checked without a leader, and before the cluster exists.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use thiserror::Error;

use super::NodeId;

/// The prefix of every identity URI.
const SCHEME: &str = "kvstore://";

/// A node or user of a named cluster.
///
/// Construction and parsing apply the same checks, so every value can be formatted as a URI and parsed back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    cluster: String,
    who: Principal,
}

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A node. It has every permission, because its private key is stored next to the data anyway.
    Node(NodeId),
    /// A person or application that uses the store.
    User {
        /// The user name. Keeping it unique within the cluster is the CA's responsibility.
        name: String,
        /// The permissions granted in addition to [`Permission::Observe`], which every user has.
        permissions: Vec<Permission<'static>>,
    },
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Node(id) => write!(f, "node {id}"),
            Principal::User { name, .. } => f.write_str(name),
        }
    }
}

/// A permission that a user has or that a request needs. Each variant includes the weaker ones: for example,
/// `Write` also allows reading the keys with the same prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// Allows viewing the cluster's status, but no keys or values.
    Observe,
    /// Allows reading the keys that start with this prefix.
    Read(Cow<'a, [u8]>),
    /// Allows reading and writing the keys that start with this prefix.
    Write(Cow<'a, [u8]>),
    /// Allows everything, including backups and membership changes.
    Admin,
}

/// The reason why an identity is invalid. The messages are meant for the issuer of the certificate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdentityError {
    /// The text is not a kvstore identity URI.
    #[error(
        "{0:?} is not of the form kvstore://CLUSTER/node/ID or kvstore://CLUSTER/user/NAME?can=PERMISSION,..."
    )]
    Form(String),
    /// The cluster name is invalid.
    #[error("{0:?} is not a valid cluster name: use 1 to 63 lower-case letters, digits and hyphens")]
    Cluster(String),
    /// The user name is invalid.
    #[error(
        "{0:?} is not a valid user name: use 1 to 64 letters, digits and . _ - @, starting with a letter \
         or digit"
    )]
    User(String),
    /// The node id is not a positive integer in canonical form.
    #[error("{0:?} is not a valid node id: use an integer of 1 or more")]
    Node(String),
    /// A permission is unknown or has an invalid prefix.
    #[error(
        "{0:?} is not a valid permission: use observe, read, write, admin, read:PREFIX or \
         write:PREFIX. In a prefix, write any byte other than letters, digits and - . _ ~ / : @ as \
         %HH"
    )]
    Permission(String),
    /// The user has too many permissions. Contains their number.
    #[error("{0} permissions are too many: {max} at most", max = Identity::MAX_PERMISSIONS)]
    TooManyPermissions(usize),
    /// The identity URI is too long. Contains its length in bytes.
    #[error("cluster, name and permissions are too long together: {0} bytes, {max} at most", max = Identity::MAX_BYTES)]
    TooLong(usize),
}

impl Identity {
    /// The maximum number of permissions of one identity.
    pub const MAX_PERMISSIONS: usize = 128;
    /// The maximum length of an identity URI, in bytes.
    pub const MAX_BYTES: usize = 4096;

    /// Creates an identity in `cluster`. Fails if a name is invalid or a limit is exceeded.
    pub fn new(cluster: &str, who: Principal) -> Result<Self, IdentityError> {
        let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        // The cluster name is the URI's host part, and other certificate parsers require a valid host name
        // there.
        if !(1..=63).contains(&cluster.len()) || !cluster.bytes().all(is_word) {
            return Err(IdentityError::Cluster(cluster.to_owned()));
        }
        match &who {
            Principal::Node(id) if *id < NodeId::MIN => return Err(IdentityError::Node(id.to_string())),
            Principal::Node(_) => {}
            Principal::User { name, .. } if !is_user_name(name) => {
                return Err(IdentityError::User(name.clone()));
            }
            Principal::User { permissions, .. } if permissions.len() > Self::MAX_PERMISSIONS => {
                return Err(IdentityError::TooManyPermissions(permissions.len()));
            }
            Principal::User { .. } => {}
        }
        let identity = Self { cluster: cluster.to_owned(), who };
        match identity.to_string().len() {
            length if length > Self::MAX_BYTES => Err(IdentityError::TooLong(length)),
            _ => Ok(identity),
        }
    }

    /// Returns the cluster name that the operator chose.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the node or user that this identity names.
    #[must_use]
    pub fn who(&self) -> &Principal {
        &self.who
    }

    /// Returns the user that this identity is while authentication is on. A node counts as `root`.
    #[must_use]
    pub fn user(&self) -> &str {
        match &self.who {
            Principal::Node(_) => "root",
            Principal::User { name, .. } => name,
        }
    }

    /// Returns whether this identity has a permission that includes `needed`.
    #[must_use]
    pub fn may(&self, needed: &Permission<'_>) -> bool {
        match &self.who {
            Principal::Node(_) => true,
            Principal::User { permissions, .. } => {
                *needed == Permission::Observe
                    || permissions.iter().any(|permission| permission.includes(needed))
            }
        }
    }

    /// Returns the prefixes of the keys that this identity may read, or `None` if it may read every key.
    #[must_use]
    pub fn readable_prefixes(&self) -> Option<Vec<Bytes>> {
        self.prefixes(|prefix| Permission::Read(prefix.into()))
    }

    /// Returns the prefixes of the keys that this identity may write, or `None` if it may write every key.
    #[must_use]
    pub fn writable_prefixes(&self) -> Option<Vec<Bytes>> {
        self.prefixes(|prefix| Permission::Write(prefix.into()))
    }

    /// Returns the prefixes of the keys that every one of `identities` may write, or `None` if they all may
    /// write every key.
    #[must_use]
    pub fn prefixes_writable_by_all<'a>(
        identities: impl IntoIterator<Item = &'a Self>,
    ) -> Option<Vec<Bytes>> {
        identities.into_iter().filter_map(Self::writable_prefixes).reduce(|first, second| {
            // A key starts with two prefixes only if one extends the other, and the longer one then decides.
            let is_within =
                |prefix: &&Bytes, others: &[Bytes]| others.iter().any(|other| prefix.starts_with(other));
            let from_first = first.iter().filter(|prefix| is_within(prefix, &second));
            from_first.chain(second.iter().filter(|prefix| is_within(prefix, &first))).cloned().collect()
        })
    }

    /// Returns the prefixes for which this identity has the permission that `needed` creates, or `None` if it
    /// has that permission for the empty prefix.
    fn prefixes(&self, needed: fn(&[u8]) -> Permission<'_>) -> Option<Vec<Bytes>> {
        let Principal::User { permissions, .. } = &self.who else { return None };
        let prefixes = permissions.iter().filter_map(|permission| match permission {
            Permission::Read(prefix) | Permission::Write(prefix) if permission.includes(&needed(prefix)) => {
                Some(Bytes::copy_from_slice(prefix))
            }
            _ => None,
        });
        (!self.may(&needed(b""))).then(|| prefixes.collect())
    }
}

fn is_user_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    (1..=64).contains(&name.len())
        && name.bytes().all(is_plain)
        && name.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(name: &str) -> Result<Self, IdentityError> {
        // Check the length first, so that no error message quotes a huge input.
        if name.len() > Self::MAX_BYTES {
            return Err(IdentityError::TooLong(name.len()));
        }
        let form = || IdentityError::Form(name.to_owned());
        let rest = name.strip_prefix(SCHEME).ok_or_else(form)?;
        let (cluster, rest) = rest.split_once('/').ok_or_else(form)?;
        let (kind, rest) = rest.split_once('/').ok_or_else(form)?;
        let who = match kind {
            "node" => Principal::Node(node_id(rest)?),
            "user" => {
                let (user, permissions) = match rest.split_once('?') {
                    Some((user, query)) => (user, query.strip_prefix("can=").ok_or_else(form)?),
                    None => (rest, ""),
                };
                let permissions = permissions.split(',').filter(|_| !permissions.is_empty()).map(str::parse);
                Principal::User { name: user.to_owned(), permissions: permissions.collect::<Result<_, _>>()? }
            }
            _ => return Err(form()),
        };
        Self::new(cluster, who)
    }
}

/// Parses a node id in canonical form only, so that each node has exactly one URI.
fn node_id(text: &str) -> Result<NodeId, IdentityError> {
    let id = text.parse::<NodeId>().ok().filter(|id| id.to_string() == text);
    id.ok_or_else(|| IdentityError::Node(text.to_owned()))
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.cluster)?;
        match &self.who {
            Principal::Node(id) => write!(f, "node/{id}"),
            Principal::User { name, permissions } => {
                write!(f, "user/{name}")?;
                for (number, permission) in permissions.iter().enumerate() {
                    write!(f, "{}{permission}", if number == 0 { "?can=" } else { "," })?;
                }
                Ok(())
            }
        }
    }
}

impl Permission<'_> {
    /// Returns whether this permission allows everything that `needed` allows.
    #[must_use]
    pub fn includes(&self, needed: &Permission<'_>) -> bool {
        match (self, needed) {
            (Permission::Admin, _) | (_, Permission::Observe) => true,
            (Permission::Read(own), Permission::Read(prefix))
            | (Permission::Write(own), Permission::Read(prefix) | Permission::Write(prefix)) => {
                prefix.starts_with(own)
            }
            (Permission::Observe | Permission::Read(_) | Permission::Write(_), _) => false,
        }
    }
}

impl FromStr for Permission<'static> {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let rejected = || IdentityError::Permission(text.to_owned());
        let (kind, prefix) = match text.split_once(':') {
            // Reject an empty prefix, so that a forgotten prefix does not grant access to all keys.
            Some((_, "")) => return Err(rejected()),
            Some((kind, prefix)) => (kind, Some(unescape(prefix).ok_or_else(rejected)?)),
            None => (text, None),
        };
        match (kind, prefix) {
            ("observe", None) => Ok(Permission::Observe),
            ("read", prefix) => Ok(Permission::Read(prefix.unwrap_or_default().into())),
            ("write", prefix) => Ok(Permission::Write(prefix.unwrap_or_default().into())),
            ("admin", None) => Ok(Permission::Admin),
            _ => Err(rejected()),
        }
    }
}

impl fmt::Display for Permission<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, prefix) = match self {
            Permission::Observe => return f.write_str("observe"),
            Permission::Admin => return f.write_str("admin"),
            Permission::Read(prefix) => ("read", prefix),
            Permission::Write(prefix) => ("write", prefix),
        };
        f.write_str(kind)?;
        if !prefix.is_empty() {
            f.write_str(":")?;
        }
        prefix.iter().try_for_each(|byte| match is_plain_in_prefix(*byte) {
            true => write!(f, "{}", char::from(*byte)),
            false => write!(f, "%{byte:02X}"),
        })
    }
}

/// Returns whether `byte` can appear unescaped in a prefix. This excludes the separator `,` and the
/// characters that URIs reserve.
fn is_plain_in_prefix(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~/:@".contains(&byte)
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut bytes = text.bytes();
    let mut plain = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        let digit =
            |digit: Option<u8>| char::from(digit?).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
        plain.push(match byte {
            b'%' => digit(bytes.next())? << 4 | digit(bytes.next())?,
            byte if is_plain_in_prefix(byte) => byte,
            _ => return None,
        });
    }
    Some(plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn user(permissions: &[Permission<'static>]) -> Identity {
        Identity::new("prod", Principal::User { name: "alice".to_owned(), permissions: permissions.to_vec() })
            .unwrap()
    }

    fn read(prefix: &[u8]) -> Permission<'static> {
        Permission::Read(prefix.to_vec().into())
    }

    fn write(prefix: &[u8]) -> Permission<'static> {
        Permission::Write(prefix.to_vec().into())
    }

    #[test]
    fn identity_uris_format_and_parse() {
        let cases = [
            ("kvstore://prod/node/2", Identity::new("prod", Principal::Node(NodeId(2))).unwrap()),
            ("kvstore://prod/user/alice", user(&[])),
            ("kvstore://prod/user/alice?can=write:app/,read:conf/", user(&[write(b"app/"), read(b"conf/")])),
            ("kvstore://prod/user/alice?can=admin,observe,read,write", {
                user(&[Permission::Admin, Permission::Observe, read(b""), write(b"")])
            }),
            ("kvstore://prod/user/alice?can=read:a%2Cb%25%00%FF", user(&[read(b"a,b%\0\xff")])),
        ];
        for (text, identity) in cases {
            assert_eq!(identity.to_string(), text);
            assert_eq!(text.parse(), Ok(identity));
        }
    }

    #[test]
    fn malformed_identity_is_rejected() {
        let many =
            format!("kvstore://prod/user/alice?can={}", ["read"; Identity::MAX_PERMISSIONS + 1].join(","));
        let long = format!("kvstore://prod/user/alice?can=read:{}", "a".repeat(Identity::MAX_BYTES));
        let cases = [
            "",
            "kvstore://",
            "kvstore://prod",
            "kvstore://prod/",
            "kvstore://prod/node",
            "https://prod/node/2",
            "KVSTORE://prod/node/2",
            "kvstore:///node/2",
            "kvstore://Prod/node/2",
            "kvstore://a.b/node/2",
            "kvstore://prod:1/node/2",
            "kvstore://x@prod/node/2",
            "kvstore://prod/node/",
            "kvstore://prod/node/0",
            "kvstore://prod/node/02",
            "kvstore://prod/node/+2",
            "kvstore://prod/node/-2",
            "kvstore://prod/node/2/",
            "kvstore://prod/node/2?can=admin",
            "kvstore://prod/node/18446744073709551616",
            "kvstore://prod/other/2",
            "kvstore://prod/user/",
            "kvstore://prod/user/../x",
            "kvstore://prod/user/.x",
            "kvstore://prod/user/a b",
            "kvstore://prod/user/a%20b",
            "kvstore://prod/user/a\nb",
            "kvstore://prod/user/alice?",
            "kvstore://prod/user/alice?may=read",
            "kvstore://prod/user/alice?can=read,",
            "kvstore://prod/user/alice?can=Read",
            "kvstore://prod/user/alice?can=read:",
            "kvstore://prod/user/alice?can=write:",
            "kvstore://prod/user/alice?can=admin:x",
            "kvstore://prod/user/alice?can=observe:x",
            "kvstore://prod/user/alice?can=read:a%",
            "kvstore://prod/user/alice?can=read:a%2",
            "kvstore://prod/user/alice?can=read:a%+1",
            "kvstore://prod/user/alice?can=read:a+b",
            "kvstore://prod/user/alice?can=read:a&can=admin",
            "kvstore://prod/user/alice?can=read:ä",
            "kvstore://prod/user/alice#admin",
            &many,
            &long,
        ];
        for text in cases {
            assert!(text.parse::<Identity>().is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn permission_includes_weaker_permissions() {
        let all =
            [Permission::Observe, read(b"app/"), read(b""), write(b"app/"), write(b""), Permission::Admin];
        // Rows are the granted permissions, and columns are the needed ones.
        let table = ["100000", "110000", "111000", "110100", "111110", "111111"];
        for (own, row) in all.iter().zip(table) {
            let included: String =
                all.iter().map(|needed| u8::from(own.includes(needed)).to_string()).collect();
            assert_eq!(included, row, "{own}");
        }
        assert!(read(b"app/").includes(&read(b"app/x")));
        assert!(!read(b"app/").includes(&read(b"app")), "a scan of a shorter prefix would reveal other keys");
        assert!(!read(b"app/").includes(&read(b"apq/x")));
    }

    #[test]
    fn user_without_permissions_may_observe() {
        assert!(user(&[]).may(&Permission::Observe));
        assert!(!user(&[]).may(&read(b"x")));
        assert!(user(&[read(b"a"), write(b"b")]).may(&write(b"bc")));
        assert!(!user(&[read(b"a"), write(b"b")]).may(&write(b"a")));
        assert!(Identity::new("prod", Principal::Node(NodeId(1))).unwrap().may(&Permission::Admin));
    }

    #[test]
    fn prefix_may_contain_any_byte() {
        for byte in 0..=u8::MAX {
            let permission = write(&[b'a', byte]);
            assert_eq!(permission.to_string().parse(), Ok(permission));
        }
    }

    proptest! {
        #[test]
        fn parsed_identity_round_trips(
            text in "(kvstore://)?[a-c]{0,2}/?(node|user)?/?[a-c0-9]{0,3}(\\?can=)?((read|write|admin|observe)[:%,a-f0-9]{0,5}){0,3}",
        ) {
            if let Ok(identity) = text.parse::<Identity>() {
                prop_assert_eq!(identity.to_string().parse(), Ok(identity));
            }
        }

        #[test]
        fn parsing_random_text_does_not_panic(text in any::<String>()) {
            let (identity, permission) = (text.parse::<Identity>(), text.parse::<Permission<'static>>());
            prop_assert!(identity.is_err());
            prop_assert!(permission.is_err() || text.is_ascii());
        }
    }
}
