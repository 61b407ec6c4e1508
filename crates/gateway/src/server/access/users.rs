//! The contents of the access file.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::identity::{Identity, Permission, Principal};
use serde::Deserialize;

use super::passwords::{Digest, PasswordHash};
use super::tokens::Tokens;

/// The longest user name, in bytes. A token contains the name, and must fit into the headers of a request.
pub(super) const MAX_NAME_BYTES: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    user: Option<Vec<Table>>,
}

/// One `[[user]]`, as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    name: String,
    password_hash: Option<String>,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default)]
    admin: bool,
}

/// What the file says about one user. A user has *changed* if its entry differs, which the order of its prefixes does
/// not affect.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) hash: Option<PasswordHash>,
    /// The user's permissions, in the form that the nodes enforce.
    pub(super) identity: Arc<Identity>,
}

/// Parses an access file for a gateway of the cluster named `cluster`. No error quotes a password hash.
pub(super) fn parse(text: &str, cluster: &str) -> anyhow::Result<Vec<Entry>> {
    let file: File = toml::from_str(text).map_err(|error| {
        let start = error.span().map_or(0, |span| span.start);
        let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
        // The whole error would quote the line. The message quotes only a value of the wrong type.
        match error.message().rsplit_once(", expected ") {
            Some((found, expected)) if found.starts_with("invalid type") => {
                anyhow!("line {line}: expected {expected}")
            }
            _ => anyhow!("line {line}: {}", error.message()),
        }
    })?;
    // An editor may empty the file before it writes it, which must not end every call.
    let mut tables = file.user.context("it has no [[user]]: to reject all callers, write `user = []`")?;
    tables.sort_by(|first, second| first.name.cmp(&second.name));
    if let Some([table, _]) = tables.array_windows().find(|[first, second]| first.name == second.name) {
        bail!("user {:?} is listed twice", table.name);
    }
    tables
        .iter()
        .map(|table| table.check(cluster).with_context(|| format!("user {:?}", table.name)))
        .collect()
}

impl Table {
    fn check(&self, cluster: &str) -> anyhow::Result<Entry> {
        ensure!(
            (1..=MAX_NAME_BYTES).contains(&self.name.len()),
            "a name must have 1 to {MAX_NAME_BYTES} bytes"
        );
        let sorted = |prefixes: &[String]| {
            let mut prefixes: Vec<_> = prefixes.iter().map(|prefix| prefix.clone().into_bytes()).collect();
            prefixes.sort();
            prefixes.into_iter()
        };
        let permissions = (self.admin.then_some(Permission::Admin).into_iter())
            .chain(sorted(&self.write).map(|prefix| Permission::Write(prefix.into())))
            .chain(sorted(&self.read).map(|prefix| Permission::Read(prefix.into())));
        Ok(Entry {
            name: self.name.clone(),
            hash: self.password_hash.as_deref().map(PasswordHash::parse).transpose()?,
            identity: identity(cluster, permissions)?,
        })
    }
}

/// Returns an identity with `permissions`, without those that an earlier one includes.
///
/// The nodes use only the cluster and the permissions of a forwarded identity. Its name is fixed, because etcd allows
/// names that an identity does not, such as `system:node:a`.
pub(super) fn identity(
    cluster: &str,
    permissions: impl IntoIterator<Item = Permission<'static>>,
) -> anyhow::Result<Arc<Identity>> {
    let mut kept: Vec<Permission> = Vec::new();
    for permission in permissions {
        if !kept.iter().any(|earlier| earlier.includes(&permission)) {
            kept.push(permission);
        }
        ensure!(kept.len() <= Identity::MAX_PERMISSIONS, "more than {} prefixes", Identity::MAX_PERMISSIONS);
    }
    Ok(Arc::new(Identity::new(cluster, Principal::User { name: "caller".to_owned(), permissions: kept })?))
}

/// Returns an identity that may do exactly what both `certificate` and `user` may, in the cluster of `certificate`.
pub(super) fn intersection(certificate: &Identity, user: &Identity) -> anyhow::Result<Arc<Identity>> {
    // Two prefixes overlap only if one extends the other. So each permission of the result has the prefix of a
    // granted one, and is that permission or the reading that it includes.
    let granted = [certificate, user].into_iter().flat_map(|identity| match identity.who() {
        Principal::User { permissions, .. } => permissions.as_slice(),
        Principal::Node(_) => &[],
    });
    let reads = granted.clone().filter_map(|permission| match permission {
        Permission::Write(prefix) => Some(Permission::Read(prefix.clone())),
        _ => None,
    });
    let common = granted.cloned().chain(reads).filter(|both| certificate.may(both) && user.may(both));
    identity(certificate.cluster(), common)
}

/// A user, and what the gateway has learned about it. A change to the entry creates a new `User`.
pub(super) struct User {
    pub(super) entry: Entry,
    /// `None` for a user without a password. Its key would not be secret, so it must have no tokens.
    pub(super) tokens: Option<RefCell<Tokens>>,
    /// The digest of the last password that matched the hash.
    pub(super) known_password: Cell<Option<Digest>>,
    account: Account,
}

impl User {
    fn new(entry: Entry) -> Self {
        Self {
            tokens: Tokens::new(&entry).map(RefCell::new),
            known_password: Cell::new(None),
            account: Account::named(&format!("user/{}", entry.name)),
            entry,
        }
    }

    /// Returns the caller whose shares this user has on the connection of `anonymous`.
    pub(super) fn caller(&self, anonymous: Caller) -> Caller {
        let connection = Account::named(&format!("connection/{}/{}", self.account.0, anonymous.connection.0));
        Caller { client: self.account, connection }
    }
}

/// The users that are in force, by name.
#[derive(Default)]
pub(super) struct Users(BTreeMap<String, Rc<User>>);

impl Users {
    /// Replaces all users. Those that have not changed stay the same `User`.
    pub(super) fn replace(&mut self, entries: Vec<Entry>) {
        let users = entries.into_iter().map(|entry| {
            let unchanged = self.0.get(&entry.name).filter(|user| user.entry == entry).cloned();
            (entry.name.clone(), unchanged.unwrap_or_else(|| Rc::new(User::new(entry))))
        });
        self.0 = users.collect();
    }

    pub(super) fn get(&self, name: &str) -> Option<&Rc<User>> {
        self.0.get(name)
    }

    /// Returns whether `user` has been neither removed nor changed.
    pub(super) fn contains(&self, user: &Rc<User>) -> bool {
        self.get(&user.entry.name).is_some_and(|current| Rc::ptr_eq(current, user))
    }

    /// Returns the entries, in order of name.
    pub(super) fn entries(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.0.values().map(|user| &user.entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2y$04$abcdefghijklmnopqrstuuABCDEFGHIJKLMNOPQRSTUVWXYZ0123u";

    fn entry(fields: &str) -> Entry {
        parse(&format!("[[user]]\nname = 'a'\n{fields}"), "prod").unwrap().remove(0)
    }

    #[test]
    fn malformed_file_is_explained_without_its_secrets() {
        let user = |fields: &str| format!("[[user]]\nname = 'a'\n{fields}");
        let prefixes = |count: usize, width: usize| {
            user(&format!("read = {:?}", (0..count).map(|n| format!("{n:0width$}")).collect::<Vec<_>>()))
        };
        for (text, expected) in [
            (String::new(), "it has no [[user]]"),
            ("[[users]]".to_owned(), "line 1: unknown field `users`"),
            ("[[user]]".to_owned(), "line 1: missing field `name`"),
            ("[[user]]\nname = ''".to_owned(), "user \"\": a name must have 1 to 256 bytes"),
            (user(&user("")), "user \"a\" is listed twice"),
            (user("password = 'abcdef'"), "line 3: unknown field `password`"),
            (user("admin = 'abcdef'"), "line 3: expected a boolean"),
            (user("write = 'abcdef'"), "line 3: expected a sequence"),
            (user(&format!("password_hash = '{HASH}")), "line 3: "),
            (user("password_hash = ''"), "user \"a\": password_hash is not a bcrypt hash"),
            (user("password_hash = 'abcdef'"), "user \"a\": password_hash is not a bcrypt hash"),
            (
                user(&format!("password_hash = '{}'", HASH.replace("2y", "2x"))),
                "user \"a\": password_hash is not",
            ),
            (
                user(&format!("password_hash = '{}'", HASH.replace("04", "03"))),
                "user \"a\": password_hash has the cost 3",
            ),
            (
                user(&format!("password_hash = '{}'", HASH.replace("04", "15"))),
                "user \"a\": password_hash has the cost 15",
            ),
            (prefixes(129, 3), "user \"a\": more than 128 prefixes"),
            (prefixes(100, 50), "user \"a\": cluster, name and permissions are too long"),
        ] {
            let error = format!("{:#}", parse(&text, "prod").err().expect(&text));
            assert!(error.starts_with(expected) && !error.contains("abcdef"), "{text}: {error}");
        }
        assert!(parse("user = []", "prod").is_ok() && parse(&prefixes(128, 24), "prod").is_ok());
    }

    #[test]
    fn truncated_file_grants_nothing_that_the_whole_file_does_not() {
        let text = format!(
            "[[user]]\nname = \"ab\"\npassword_hash = \"{HASH}\"\nread = [\"r/a\", \"r/b\"]\nwrite = [\"w/\"]\nadmin = false"
        );
        let whole = parse(&text, "prod").unwrap().remove(0);
        for part in (0..text.len()).filter_map(|length| parse(&text[..length], "prod").ok()).flatten() {
            assert!(part.name == whole.name && (part.hash.is_none() || part.hash == whole.hash));
            assert_eq!(intersection(&part.identity, &whole.identity).unwrap(), part.identity);
        }
    }

    #[test]
    fn order_of_prefixes_and_redundant_ones_are_not_a_change() {
        assert!(entry("write = ['a', 'b']") == entry("read = ['a']\nwrite = ['b', 'ab', 'a']"));
        assert!(entry("write = ['a', 'b']") != entry("read = ['a']\nwrite = ['b']"));
    }

    #[test]
    fn intersection_allows_exactly_what_both_identities_allow() {
        let prefixes = ["", "a", "ab", "b"].map(str::as_bytes);
        let on_keys = prefixes
            .into_iter()
            .flat_map(|key| [Permission::Read(key.into()), Permission::Write(key.into())]);
        let all: Vec<_> = on_keys.chain([Permission::Observe, Permission::Admin]).collect();
        let pairs =
            all.iter().flat_map(|first| all.iter().map(move |second| [first.clone(), second.clone()]));
        let identities: Vec<_> = pairs.map(|pair| identity("prod", pair).unwrap()).collect();
        for (first, second) in
            identities.iter().flat_map(|first| identities.iter().map(move |second| (first, second)))
        {
            let both = intersection(first, second).unwrap();
            for needed in &all {
                assert_eq!(
                    both.may(needed),
                    first.may(needed) && second.may(needed),
                    "{first} {second} {needed}"
                );
            }
        }
    }
}
