//! Tests of the users, their permissions and their tokens.

use std::assert_matches;
use std::sync::Arc;

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::users::AuthError::*;
use kvstore_protocol::client::users::UserChange::{
    AddRole, AddUser, DeleteRole, DeleteUser, Disable, Enable, Revoke, SetPassword,
};
use kvstore_protocol::client::users::*;
use kvstore_protocol::client::{
    Compare, DeleteRange, KeyRange, Op, Put, RangeEnd, Relation, RequestBody, StoreError,
};

use super::backups::through_etcd_snapshot;
use super::driver::{Driver, get};
use super::*;
use crate::users::{Content, Role, Table};

type Permitted = Result<(), AuthError>;

const TTL_MS: u64 = 100_000;

fn user(name: &str) -> Author {
    Author::Name(name.into())
}

fn grant_role(user: &str, role: &str) -> UserChange {
    UserChange::GrantRole { user: user.into(), role: role.into() }
}

fn revoke_role(user: &str, role: &str) -> UserChange {
    UserChange::RevokeRole { user: user.into(), role: role.into() }
}

fn grant(role: &str, keys: KeyRange, access: Access) -> UserChange {
    UserChange::Grant(role.into(), Grant { keys, access })
}

fn request(operation: Operation) -> RequestBody {
    RequestBody::Write(write(&ephemeral(0, 1), 1, operation))
}

fn verdict(applied: Applied) -> Permitted {
    match applied {
        Applied::Rejected(RequestError::Store(StoreError::Auth(error)))
        | Applied::Written { outcome: Outcome::Failed(StoreError::Auth(error)), .. } => Err(error),
        Applied::Written { outcome, .. } if !matches!(outcome, Outcome::Failed(_)) => Ok(()),
        other => panic!("{other:?}"),
    }
}

impl Driver {
    /// Returns a store with authentication on. Each user's hash is its name. `bob` may do nothing,
    /// and `alice` may read the prefixes `r/` and `rw/`, and write `w/` and `rw/`.
    fn with_users() -> Self {
        let mut driver = Self::new();
        driver
            .command(Command::Users(UserCommand::SetRoot { hash: Secret::new(ROOT), revision: 1 }));
        for name in ["alice", "bob"] {
            driver.change(AddUser(name.into(), Some(Secret::new(name)))).unwrap();
            driver.change(AddRole(name.into())).unwrap();
            driver.change(grant_role(name, name)).unwrap();
        }
        for (prefix, access) in ["r/", "w/", "rw/"].into_iter().zip(Access::ALL) {
            driver.change(grant("alice", KeyRange::prefix(prefix), access)).unwrap();
        }
        driver
    }

    /// Applies a command without advancing the cluster time.
    fn command(&mut self, command: Command) -> Applied {
        self.state.apply_fully(self.state.index().next(), self.state.cluster_time(), command)
    }

    fn write_as(&mut self, author: Author, write: &Write) -> Applied {
        self.command(Command::Write {
            account: Account::ANONYMOUS,
            author,
            write: write.clone(),
            unix_ms: 0,
        })
    }

    fn run_as_root(&mut self, operation: Operation) -> Permitted {
        let write = self.next_write(operation);
        verdict(self.write_as(user(ROOT), &write))
    }

    fn change(&mut self, change: UserChange) -> Permitted {
        self.run_as_root(Operation::ChangeUsers(Box::new(change)))
    }

    fn log_in(&mut self, name: &str, token: TokenId) -> Permitted {
        let login = UserCommand::LogIn {
            name: name.into(),
            hash: Secret::new(name),
            token,
            ttl_ms: TTL_MS,
        };
        verdict(self.command(Command::Users(login)))
    }

    fn renew_token(&mut self, token: TokenId, ttl_ms: u64) {
        self.command(Command::Users(UserCommand::RenewTokens { tokens: vec![token], ttl_ms }));
    }

    fn expire_tokens(&mut self, now_ms: u64) {
        self.state.apply_fully(
            self.state.index().next(),
            ClusterTime(now_ms),
            Command::ExpireSessions,
        );
    }

    fn has_token(&self, token: TokenId) -> bool {
        self.state.users.name_of(&Author::Token(token)).is_ok()
    }

    /// Asserts the verdict for `alice`, that `root` may make the request, and that a caller without
    /// a user may not.
    #[track_caller]
    fn assert_alice_may(&self, body: &RequestBody, is_allowed: bool) {
        let authors = [user("alice"), user(ROOT), Author::Anonymous, Author::Token(404), user("")];
        let for_alice = if is_allowed { Ok(()) } else { Err(AuthError::DENIED) };
        let expected = [for_alice, Ok(()), Err(NoUser), Err(InvalidToken), Err(AuthError::DENIED)];
        assert_eq!(authors.map(|author| self.state.authorize(&author, body)), expected, "{body:?}");
        assert_eq!(self.state.explain_denial(&user("alice"), body).is_none(), is_allowed);
    }
}

#[test]
fn denial_names_the_user_and_the_missing_permission_but_nothing_else_from_the_store() {
    let mut driver = Driver::with_users();
    let id = LeaseId(7);
    driver.run_as_root(Operation::grant_lease(id, TTL_MS)).unwrap();
    let txn = |txn: Txn| request(Operation::Txn(txn));
    let attach = |key: &'static str| Txn::default().then(Put::new(key, "secret").with_lease(id));
    driver.run_as_root(Operation::Txn(attach("hidden"))).unwrap();
    let get = |key: Vec<u8>| RequestBody::Get { key: key.into(), stale: false };
    let shortened = format!("read permission for the key \"{}\"...", "k".repeat(64));
    let of_lease = |access| format!("{access} permission for all keys of lease {id}");
    for (body, need) in [
        (get(b"a\n\"\xff".to_vec()), r#"read permission for the key "a\n\"\xff""#),
        (get(vec![b'k'; 65]), &shortened),
        (
            request(Operation::Add { key: "w/n".into(), amount: 1, ttl_ms: None }),
            r#"read permission for the key "w/n""#,
        ),
        (
            txn(Txn::default().then(Put::new("w/a", "")).then(Put::new("r/b", "secret"))),
            r#"write permission for the key "r/b""#,
        ),
        (
            txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("r/")))),
            r#"write permission for the prefix "r/""#,
        ),
        (txn(attach("w/a")), &of_lease("write")),
        (RequestBody::RenewLease { id }, &of_lease("write")),
        (RequestBody::LeaseInfo { id, keys_from: Some(Bytes::new()) }, &of_lease("read")),
        (RequestBody::ListLeases, "read permission for the keys of all leases"),
        (
            RequestBody::Write(put_of(&named("job"), "w/a".into(), "secret".into())),
            "write permission for the key \"job\", which must name a session that no other user \
             has used",
        ),
        (RequestBody::Snapshot, "the role root"),
    ] {
        let expected = format!("the user \"alice\" needs {need}");
        assert_eq!(driver.state.explain_denial(&user("alice"), &body), Some(expected));
        assert_eq!(driver.state.explain_denial(&Author::Anonymous, &body), None);
        let unaccepted = driver.state.explain_denial(&user(""), &body).unwrap();
        assert!(unaccepted.ends_with("--client-cert-auth"), "{unaccepted}");
    }
}

#[test]
fn invalid_change_gets_its_error_and_changes_nothing() {
    let mut driver = Driver::with_users();
    let before = driver.state.users.digest();
    for (change, error) in [
        (AddUser("alice".into(), None), UserExists),
        (AddUser(String::new(), None), InvalidUserName),
        (AddUser("a\nb".into(), None), InvalidUserName),
        (AddRole("alice".into()), RoleExists),
        (AddRole(String::new()), InvalidRoleName),
        (DeleteUser("carol".into()), UserNotFound),
        (SetPassword("carol".into(), Secret::new("x")), UserNotFound),
        (DeleteRole("carol".into()), RoleNotFound),
        (grant_role("carol", "alice"), UserNotFound),
        (grant_role("alice", "carol"), RoleNotFound),
        (revoke_role("alice", "bob"), RoleNotGranted),
        (grant("carol", KeyRange::key("a"), Access::Read), RoleNotFound),
        (grant("alice", KeyRange::key(""), Access::Read), EmptyRange),
        (grant("alice", KeyRange::between("a", "a"), Access::Read), EmptyRange),
        (grant("alice", KeyRange::between("b", "a"), Access::Read), EmptyRange),
        (Revoke("alice".into(), KeyRange::key("r/")), RangeNotGranted),
        (DeleteUser(ROOT.into()), RootRequired),
        (DeleteRole(ROOT.into()), RootRequired),
        (revoke_role(ROOT, ROOT), RootRequired),
    ] {
        assert_eq!(driver.change(change.clone()), Err(error), "{change:?}");
        assert_eq!(driver.state.users.digest(), before, "{change:?}");
    }
    // The session has recorded each error, so the snapshot contains them.
    driver.restart();
}

#[test]
fn authentication_needs_the_root_user_with_its_role() {
    let mut driver = Driver::new();
    assert_eq!(driver.state.users.digest(), 0, "a store without users has nothing to hash");
    assert_eq!(driver.change(Enable), Err(NoRootUser));
    driver.change(AddUser(ROOT.into(), Some(Secret::new(ROOT)))).unwrap();
    assert_eq!((driver.change(Enable), driver.log_in(ROOT, 1)), (Err(NoRootRole), Err(NotEnabled)));
    driver.change(grant_role(ROOT, ROOT)).unwrap();
    assert_eq!((driver.change(Enable), driver.log_in(ROOT, 1)), (Ok(()), Ok(())));
    assert_eq!((driver.state.users.revision(), driver.state.revision()), (3, Revision::FIRST));
}

#[test]
fn delayed_root_password_does_not_undo_a_later_change() {
    let mut driver = Driver::with_users();
    let set_root =
        |revision| Command::Users(UserCommand::SetRoot { hash: Secret::new("new"), revision });
    driver.command(set_root(driver.state.users.revision() - 1));
    assert_eq!(driver.log_in(ROOT, 1), Ok(()));
    driver.command(set_root(driver.state.users.revision()));
    assert_eq!((driver.has_token(1), driver.log_in("alice", 2)), (false, Ok(())));
}

#[test]
fn each_use_of_a_key_needs_its_access_in_both_branches_and_at_every_depth() {
    let driver = Driver::with_users();
    for (key, reads, writes) in
        [("r/k", true, false), ("w/k", false, true), ("rw/k", true, true), ("k", false, false)]
    {
        let keys = KeyRange::key(key);
        let value = Bytes::new();
        let delete = DeleteRange::new(keys.clone());
        for (op, is_allowed) in [
            (Op::Range(get(key)), reads),
            (Op::Txn(Txn::default().when(Compare::version(key, Relation::Equal, 0))), reads),
            (Op::Put(Put::new(key, "")), writes),
            (Op::Put(Put::new(key, "").with_previous(true)), reads && writes),
            (Op::Delete(delete.clone()), writes),
            (Op::Delete(delete.with_previous(true)), reads && writes),
        ] {
            let otherwise = Txn::default().otherwise(op.clone());
            for txn in [Txn::default().then(op), Txn::default().then(otherwise.clone()), otherwise]
            {
                driver.assert_alice_may(&request(Operation::Txn(txn)), is_allowed);
            }
        }
        for (body, is_allowed) in [
            (RequestBody::Get { key: key.into(), stale: true }, reads),
            (
                RequestBody::Log { keys: keys.clone(), since_unix_ms: 0, from: Default::default() },
                reads,
            ),
            (
                RequestBody::Changes {
                    keys: keys.clone(),
                    from: Default::default(),
                    until: Revision(1),
                },
                reads,
            ),
            (
                RequestBody::Past { keys: keys.clone(), revision: Revision(1), continues: true },
                reads,
            ),
            (RequestBody::Range { range: get(key), stale: false }, reads),
            (RequestBody::ResultPage { range: get(key), stale: false }, reads),
            (RequestBody::Read { txn: Txn::default().otherwise(get(key)), stale: false }, reads),
            (
                RequestBody::Watch {
                    keys,
                    from: Revision(0),
                    previous: false,
                    credit: 1,
                    resumed: true,
                    attributed: false,
                },
                reads,
            ),
            (
                request(Operation::Put { key: key.into(), value: value.clone(), ttl_ms: None }),
                writes,
            ),
            (request(Operation::Delete { key: key.into() }), writes),
            (
                request(Operation::CompareAndSet {
                    key: key.into(),
                    expected: None,
                    new: value,
                    ttl_ms: None,
                }),
                reads && writes,
            ),
            (request(Operation::Add { key: key.into(), amount: 1, ttl_ms: None }), reads && writes),
            (
                RequestBody::Write(write(&named(key), 1, Operation::Delete { key: "w/k".into() })),
                writes,
            ),
        ] {
            driver.assert_alice_may(&body, is_allowed);
        }
    }
}

#[test]
fn only_root_administers_and_a_user_sees_only_its_own_roles() {
    let driver = Driver::with_users();
    for body in [
        request(Operation::ChangeUsers(Box::new(SetPassword("alice".into(), Secret::new("x"))))),
        request(Operation::Compact { revision: Revision(1) }),
        request(Operation::SetLeaseLimit { max_leases: 1 }),
        request(Operation::SetHistoryLimit { max_bytes: 1 }),
        request(Operation::SetHistoryAge { max_age_ms: 1 }),
        request(Operation::SetAutomaticHistory),
        request(Operation::ForgetHistory),
        request(Operation::CloseSession { client: named("driver") }),
        RequestBody::HashPassword { name: "bob".into(), password: Secret::new("guess"), salt: 0 },
        RequestBody::Export(kvstore_protocol::client::ExportStep::Begin),
        RequestBody::ListSessions,
        RequestBody::Top { after: None },
        RequestBody::Users(UserQuery::Users),
        RequestBody::Users(UserQuery::Roles),
    ] {
        driver.assert_alice_may(&body, false);
    }
    for name in ["alice", "bob"] {
        for query in [UserQuery::RolesOf(name.into()), UserQuery::GrantsOf(name.into())] {
            driver.assert_alice_may(&RequestBody::Users(query), name == "alice");
        }
    }
}

#[test]
fn inspection_needs_read_access_to_its_whole_prefix() {
    let driver = Driver::with_users();
    for (prefix, is_allowed) in
        [("r/", true), ("rw/a", true), ("w/", false), ("r", false), ("", false)]
    {
        // A page that starts at a readable key does not make up for its prefix.
        let from = kvstore_protocol::client::UsageCursor { key: "r/".into(), ..Default::default() };
        for body in [
            RequestBody::Usage { prefix: prefix.into(), from },
            RequestBody::LeasedKeys { prefix: prefix.into(), from: "r/".into() },
        ] {
            driver.assert_alice_may(&body, is_allowed);
        }
    }
}

#[test]
fn lease_needs_access_to_all_of_its_keys() {
    let id = LeaseId(7);
    for (key, reads, writes) in
        [("r/k", true, false), ("w/k", false, true), ("rw/k", true, true), ("rw0", false, false)]
    {
        let mut driver = Driver::with_users();
        let attach = |key| Operation::Txn(Txn::default().then(Put::new(key, "").with_lease(id)));
        for operation in [Operation::grant_lease(id, 1_000), attach("rw/a"), attach(key)] {
            driver.run_as_root(operation).unwrap();
        }
        driver.assert_alice_may(&RequestBody::RenewLease { id }, writes);
        driver.assert_alice_may(&request(Operation::revoke_lease(id)), writes);
        driver.assert_alice_may(&request(attach("rw/b")), writes);
        driver.assert_alice_may(&RequestBody::ListLeases, reads);
        driver.assert_alice_may(&RequestBody::LeaseInfo { id, keys_from: Some("z".into()) }, reads);
        driver.assert_alice_may(&RequestBody::LeaseInfo { id, keys_from: None }, true);
    }
}

/// The bounds of random ranges. They include the lowest key, and keys with no other key between
/// them.
const BOUNDS: [&[u8]; 6] = [b"\0", b"a", b"a\0", b"ab", b"b", b"\xff"];

fn key_range() -> impl Strategy<Value = KeyRange> {
    let bound = || proptest::sample::select(&BOUNDS[..]).prop_map(Bytes::from_static);
    let end = prop_oneof![
        2 => Just(RangeEnd::Single),
        1 => Just(RangeEnd::Unbounded),
        5 => bound().prop_map(RangeEnd::Before),
    ];
    (bound(), end).prop_map(|(start, end)| KeyRange { start, end })
}

proptest! {
    #[test]
    fn range_is_allowed_exactly_if_each_of_its_keys_is(
        grants in proptest::collection::vec((0..2_usize, key_range(), 0..3_usize), 0..10),
        ranges in proptest::collection::vec(key_range(), 20),
    ) {
        let mut driver = Driver::with_users();
        driver.change(AddRole("other".into())).unwrap();
        driver.change(grant_role("bob", "other")).unwrap();
        let mut model: Vec<(usize, KeyRange, Access)> = Vec::new();
        for (role, keys, access) in grants.into_iter().filter(|(_, keys, _)| !keys.is_empty()) {
            driver
                .change(grant(["bob", "other"][role], keys.clone(), Access::ALL[access]))
                .unwrap();
            model.retain(|old| (old.0, &old.1) != (role, &keys));
            model.push((role, keys, Access::ALL[access]));
        }
        // Access can change only at a bound or directly after one, so these keys stand for all
        // others.
        let all_keys = BOUNDS.map(|bound| [bound.to_vec(), [bound, b"\0"].concat()]).concat();
        for keys in ranges {
            let read = Op::Range(Range::new(keys.clone()));
            for (op, needed) in
                [(read, Access::Read), (DeleteRange::new(keys.clone()).into(), Access::Write)]
            {
                let usable = model
                    .iter()
                    .filter(|(.., access)| [needed, Access::ReadWrite].contains(access));
                let mut touched =
                    all_keys.iter().filter(|key| keys.contains(key) || **key == keys.start);
                let expected =
                    touched.all(|key| usable.clone().any(|(_, granted, _)| granted.contains(key)));
                let body = request(Operation::Txn(Txn::default().then(op)));
                prop_assert_eq!(
                    driver.state.authorize(&user("bob"), &body).is_ok(),
                    expected,
                    "{:?}",
                    body
                );
            }
        }
    }
}

#[test]
fn grant_from_the_lowest_key_covers_the_empty_prefix() {
    let mut driver = Driver::with_users();
    for first in [1, 0] {
        driver.change(grant("alice", KeyRange::from_etcd(&[first], &[0]), Access::Read)).unwrap();
        driver.assert_alice_may(
            &RequestBody::Range { range: driver::everything(), stale: false },
            first == 0,
        );
    }
}

#[test]
fn role_that_is_added_again_does_not_return_to_its_old_users() {
    let mut driver = Driver::with_users();
    for change in [
        DeleteRole("alice".into()),
        AddRole("alice".into()),
        grant("alice", KeyRange::key("k"), Access::Read),
    ] {
        driver.change(change).unwrap();
    }
    driver.assert_alice_may(&RequestBody::Get { key: "k".into(), stale: false }, false);
}

#[test]
fn denied_write_changes_nothing_and_can_be_retried_after_a_login() {
    let mut driver = Driver::with_users();
    let put = put_of(&ephemeral(0, 1), "w/k".into(), "v".into());
    for (author, error) in [
        (Author::Anonymous, NoUser),
        (Author::Token(1), InvalidToken),
        (user("bob"), AuthError::DENIED),
    ] {
        assert_eq!(driver.write_as(author, &put), Applied::Rejected(error.into()));
    }
    driver.log_in("alice", 1).unwrap();
    assert_eq!(driver.write_as(Author::Token(1), &put), done(1));
}

#[test]
fn cached_result_with_a_value_is_denied_to_another_user() {
    let compare = Operation::CompareAndSet {
        key: "rw/k".into(),
        expected: None,
        new: Bytes::new(),
        ttl_ms: None,
    };
    let txn = Operation::Txn(Txn::default().then(Put::new("rw/k", "").with_previous(true)));
    let add = Operation::Add { key: "rw/k".into(), amount: 1, ttl_ms: None };
    for client in [ephemeral(0, 1), named("rw/job")] {
        for operation in [&compare, &txn, &add] {
            let mut driver = Driver::with_users();
            driver.change(grant("bob", KeyRange::prefix("rw/"), Access::Write)).unwrap();
            driver
                .run_as_root(Operation::Put {
                    key: "rw/k".into(),
                    value: "4711".into(),
                    ttl_ms: None,
                })
                .unwrap();
            let first = write(&client, 1, operation.clone());
            verdict(driver.write_as(user("alice"), &first)).unwrap();

            assert_eq!(
                driver.write_as(user("bob"), &first),
                Applied::Rejected(AuthError::DENIED.into())
            );
            assert_eq!(
                driver.state.authorize(&user("bob"), &RequestBody::Write(first.clone())),
                Err(AuthError::DENIED)
            );
            let permitted = write(&client, 1, Operation::Delete { key: "rw/k".into() });
            // A named session belongs to its user, because others can guess its id.
            let error = if matches!(client, ClientId::Named(_)) {
                AuthError::DENIED.into()
            } else {
                RequestError::SequenceReused
            };
            assert_eq!(driver.write_as(user("bob"), &permitted), Applied::Rejected(error));
            assert_matches!(
                driver.write_as(user("alice"), &first),
                Applied::Written { cached: true, .. }
            );
        }
    }
}

#[test]
fn full_table_rejects_growth_but_can_shrink_and_take_a_root_password() {
    let many_names =
        (0..MAX_USERS_AND_ROLES).map(|number| (number.to_string(), Arc::default())).collect();
    let large = Grant { keys: KeyRange::key(vec![1; MAX_KEY_BYTES]), access: Access::Read };
    let large = Role::new(vec![large; MAX_USER_TABLE_BYTES / MAX_KEY_BYTES]);
    let many_bytes = BTreeMap::from([("0".to_owned(), Arc::default()), ("1".to_owned(), large)]);
    for roles in [many_names, many_bytes] {
        let mut driver = Driver::new();
        driver.state.users.table = Arc::new(Table::new(Content { roles, ..Content::default() }));
        assert_eq!(driver.change(AddUser("alice".into(), None)), Err(TableFull));
        driver
            .command(Command::Users(UserCommand::SetRoot { hash: Secret::new(ROOT), revision: 1 }));
        driver.restart();
        assert_eq!(
            (driver.log_in(ROOT, 1), driver.change(DeleteRole("0".into()))),
            (Ok(()), Ok(()))
        );
        assert_eq!(
            through_etcd_snapshot(&driver.state).users.digest(),
            driver.state.users.table.digest
        );
    }
}

#[test]
fn token_ends_with_its_password_its_user_or_authentication() {
    let (alice, hash) = (|| "alice".to_owned(), || Secret::new("alice"));
    for (changes, are_kept) in [
        (vec![SetPassword(alice(), hash()), DeleteRole(alice()), Enable], [true, true]),
        (
            vec![SetPassword(alice(), Secret::new("new")), SetPassword(alice(), hash())],
            [false, true],
        ),
        (vec![DeleteUser(alice()), AddUser(alice(), Some(hash()))], [false, true]),
        (vec![Disable, Enable], [false, false]),
    ] {
        let mut driver = Driver::with_users();
        driver.log_in("alice", 1).and(driver.log_in("bob", 2)).unwrap();
        changes.iter().for_each(|change| driver.change(change.clone()).unwrap());
        driver.renew_token(1, TTL_MS);
        assert_eq!([1, 2].map(|token| driver.has_token(token)), are_kept, "{changes:?}");
    }
}

#[test]
fn login_fails_if_the_checked_hash_is_not_the_current_one() {
    let mut driver = Driver::with_users();
    driver.change(SetPassword("alice".into(), Secret::new("new"))).unwrap();
    driver.change(AddUser("carol".into(), None)).unwrap();
    driver.change(SetPassword("carol".into(), Secret::new("carol"))).unwrap();
    assert_eq!(
        ["alice", "carol", "dave"].map(|name| driver.log_in(name, 1)),
        [Err(WrongPassword); 3]
    );
    assert!(!driver.has_token(1));
}

#[test]
fn token_expires_at_its_deadline_which_a_renewal_can_only_extend() {
    let mut driver = Driver::with_users();
    (1..=2).for_each(|token| driver.log_in("alice", token).unwrap());
    driver.renew_token(1, 1);
    driver.renew_token(2, TTL_MS + 1);
    driver.restart();
    assert_eq!(driver.state.next_expiry(), ClusterTime(TTL_MS));
    for (now_ms, are_kept) in
        [(TTL_MS - 1, [true, true]), (TTL_MS, [false, true]), (TTL_MS + 1_000, [false, false])]
    {
        driver.expire_tokens(now_ms);
        assert_eq!([1, 2].map(|token| driver.has_token(token)), are_kept, "at {now_ms} ms");
    }
    assert_eq!(
        (driver.state.users.digest(), driver.state.users.tokens.bytes()),
        (driver.state.users.table.digest, 0)
    );
}

#[test]
fn flood_of_logins_evicts_only_the_idle_tokens_of_its_own_user() {
    let mut driver = Driver::with_users();
    let limit = MAX_TOKENS as TokenId;
    driver.log_in("bob", 0).unwrap();
    (1..limit).for_each(|token| driver.log_in("alice", token).unwrap());
    driver.renew_token(1, 2 * TTL_MS);
    driver.log_in("alice", limit).unwrap();
    let ended =
        |driver: &Driver| Vec::from_iter((0..=limit).filter(|token| !driver.has_token(*token)));
    assert_eq!(ended(&driver), [2]);
    driver.expire_tokens(TTL_MS);
    assert_eq!(ended(&driver).len(), 1 + MAX_TOKENS_PER_ENTRY, "the work of one entry is limited");
}

#[test]
fn snapshots_keep_the_users_and_only_a_restore_ends_the_tokens() {
    let mut driver = Driver::with_users();
    driver.change(AddUser("carol".into(), None)).unwrap();
    driver.change(grant("bob", KeyRange::key("k"), Access::Read)).unwrap();
    driver.change(grant("bob", KeyRange::from_etcd(b"k", &[0]), Access::Write)).unwrap();
    let without_tokens = driver.state.users.digest();
    driver.log_in("alice", 0).and(driver.log_in("bob", TokenId::MAX)).unwrap();
    driver.restart();
    assert!(driver.has_token(0) && driver.has_token(TokenId::MAX));
    let restored = driver.state.clone().into_restored(&super::configuration(9, 6), Revision(9));
    for state in [through_etcd_snapshot(&driver.state), restored] {
        assert_eq!(state.users.digest(), without_tokens);
        driver.state = state;
        for key in ["r/k", "w/k"] {
            driver.assert_alice_may(
                &RequestBody::Get { key: key.into(), stale: false },
                key == "r/k",
            );
        }
    }
}

#[test]
fn backup_keeps_users_and_roles_with_the_longest_names() {
    let mut driver = Driver::with_users();
    // This many names need two levels of branches.
    for number in 0..120 {
        let name = format!("{number:0256}");
        driver.change(AddUser(name.clone(), None)).unwrap();
        driver.change(AddRole(name)).unwrap();
    }
    assert_eq!(through_etcd_snapshot(&driver.state).users.digest(), driver.state.users.digest());
}

#[test]
fn damaged_snapshot_never_yields_other_users() {
    let mut state = StateMachine::new(SessionLimits::STANDARD);
    let mut driver = Driver::with_users();
    driver.log_in("alice", 1).unwrap();
    state.users = driver.state.users.clone();
    let intact = SnapshotWriter::new(state).next_slice(usize::MAX).unwrap();
    for position in 0..intact.len() {
        let mut bytes = intact.to_vec();
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        bytes[position] ^= 1;
        if let Ok(read) = reader.feed(&bytes).and_then(|()| reader.finish()) {
            assert_eq!(read.users.digest(), driver.state.users.digest(), "byte {position}");
        }
    }
}

#[test]
fn named_session_from_before_authentication_belongs_to_its_next_user() {
    let mut driver = Driver::with_users();
    driver.change(grant_role("bob", "alice")).unwrap();
    driver.change(Disable).unwrap();
    let numbered =
        |sequence| write(&named("w/job"), sequence, Operation::Delete { key: "w/k".into() });
    let certificate = Account::of_user("gateway");
    verdict(driver.command(sent_by(certificate, numbered(1)))).unwrap();
    driver.change(Enable).unwrap();
    assert_eq!(verdict(driver.write_as(user("alice"), &numbered(2))), Ok(()));
    assert_eq!(verdict(driver.write_as(user("bob"), &numbered(2))), Err(AuthError::DENIED));
}
