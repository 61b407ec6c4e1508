//! Tests when a node checks the user of a request, how it paces logins, and how it keeps tokens
//! alive.

mod history;
mod passwords;

use std::assert_matches;

use kvstore::internals::replica::{UserOptions, hash_password};
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::journal::{Fact, JournalRequest};
use kvstore_protocol::client::users::AuthError::{InvalidToken, NoUser, WrongPassword};
use kvstore_protocol::client::users::*;
use kvstore_protocol::client::{
    Actor, ExportStep, LeaseBatch, LeaseGroup, Range, RenewalResult, StoreError,
};

use super::taking_snapshots::IMPATIENT;
use super::*;

/// The name of a user that may read and write the prefix `app/`. It is also its role, its password
/// and its first token.
const APP: &str = "app";
const TTL: Duration = Duration::from_secs(2);
/// The request id of a call whose response is taken immediately.
const CALL: u64 = 1 << 40;
const READ_KEY: &str = r#"read permission for the key "app/k""#;
const READ_PREFIX: &str = r#"read permission for the prefix "app/""#;
const ABSENT: ResponseBody = ResponseBody::Value(None);

fn hash(password: &str) -> Secret {
    hash_password(password.as_bytes(), 4, 0).unwrap()
}

fn options(root_password: Option<&str>) -> UserOptions {
    UserOptions {
        token_ttl: TTL,
        bcrypt_cost: 4,
        root_hash: root_password.map(hash),
        resets_root: false,
    }
}

fn failed(error: AuthError) -> ResponseBody {
    ResponseBody::Error(error.into())
}

/// Returns the denial of a request for which [`APP`] lacks `permission`.
fn needs(permission: &str) -> ResponseBody {
    ResponseBody::Denied(format!("the user \"app\" needs {permission}"))
}

fn is_busy(body: &ResponseBody) -> bool {
    matches!(body, ResponseBody::Error(RequestError::Busy { .. }))
}

fn by(requester: Requester, body: RequestBody) -> Call {
    Call { options: RequestOptions { requester, ..RequestOptions::default() }, body }
}

fn with_token(token: &str, body: RequestBody) -> Call {
    by(Requester::user(Proof::Token(Secret::new(token))), body)
}

fn as_root(body: RequestBody) -> Call {
    by(Requester::user(Proof::Certificate(ROOT.into())), body)
}

fn login(name: &str, password: &str, token: &str) -> RequestBody {
    let password = Secret::new(password);
    let token = Secret::new(token);
    RequestBody::LogIn { name: name.into(), password, token, caller: Caller::NONE }
}

fn login_from(host: u64, connection: u64, password: &str) -> RequestBody {
    login_of(APP, host, connection, password)
}

fn login_of(name: &str, host: u64, connection: u64, password: &str) -> RequestBody {
    let caller = Caller { client: Account(host), connection: Account(connection) };
    RequestBody::LogIn {
        name: name.into(),
        password: Secret::new(password),
        token: Secret::new("new"),
        caller,
    }
}

fn watch() -> RequestBody {
    let keys = KeyRange::prefix("app/");
    RequestBody::Watch {
        keys,
        from: Revision(0),
        previous: false,
        credit: u32::MAX,
        resumed: false,
        attributed: false,
    }
}

fn stale_get() -> RequestBody {
    RequestBody::Get { key: "app/k".into(), stale: true }
}

fn changing(change: UserChange) -> Operation {
    Operation::ChangeUsers(Box::new(change))
}

fn grant_role(role: &str) -> Operation {
    changing(UserChange::GrantRole { user: APP.into(), role: role.into() })
}

fn revoke_role(role: &str) -> Operation {
    changing(UserChange::RevokeRole { user: APP.into(), role: role.into() })
}

/// Sends a request, and returns its response, which must arrive without time passing.
#[track_caller]
fn call(world: &mut World, node: usize, request: impl Into<Call>) -> ResponseBody {
    world.ask(node, CALL, request);
    world.settle();
    body_of(world, CALL).expect("the request gets an immediate response")
}

fn body_of(world: &mut World, id: u64) -> Option<ResponseBody> {
    world.response(id).map(|(_, response)| response.body)
}

/// Returns a write in a new session. Node 0 must be the leader.
fn new_write(world: &mut World, operation: Operation) -> RequestBody {
    let nonce = 100 + world.node(0).raft().log().last_index().0;
    let client = ClientId::Ephemeral { born: ClusterTime(0), nonce };
    RequestBody::Write(Write {
        client,
        sequence: Sequence(1),
        acknowledged: Sequence(0),
        operation,
    })
}

#[track_caller]
fn commit(world: &mut World, operation: Operation) {
    let write = as_root(new_write(world, operation));
    let body = call(world, 0, write);
    let is_done = matches!(
        &body,
        ResponseBody::Written { outcome, .. } if !matches!(outcome, Outcome::Failed(_))
    );
    assert!(is_done, "{body:?}");
}

fn cluster_with(options: &UserOptions, snapshots: SnapshotOptions) -> World {
    let disks = Vec::from_iter((0..3).map(|_| Free::default()));
    for disk in disks.iter() {
        disk.users.replace(options.clone());
    }
    World::bootstrapped_on(disks, snapshots)
}

/// Returns three nodes with authentication on, in which [`ROOT`] and [`APP`] have logged in with
/// their names as tokens.
fn closed_with(snapshots: SnapshotOptions) -> World {
    close(cluster_with(&options(None), snapshots))
}

fn close(mut world: World) -> World {
    for name in [ROOT, APP] {
        commit(&mut world, changing(UserChange::AddUser(name.into(), Some(hash(name)))));
        commit(&mut world, changing(UserChange::AddRole(name.into())));
        commit(
            &mut world,
            changing(UserChange::GrantRole { user: name.into(), role: name.into() }),
        );
    }
    let grant = Grant { keys: KeyRange::prefix("app/"), access: Access::ReadWrite };
    commit(&mut world, changing(UserChange::Grant(APP.into(), grant)));
    commit(&mut world, changing(UserChange::Enable));
    for name in [ROOT, APP] {
        assert_eq!(call(&mut world, 0, login(name, name, name)), written(false));
    }
    world.pass(50);
    world
}

fn closed() -> World {
    closed_with(SnapshotOptions::default())
}

#[test]
fn lagging_follower_accepts_a_new_token_and_denies_a_revoked_read() {
    let mut world = closed();
    world.cut_off.insert(2);
    assert_eq!(call(&mut world, 0, login(ROOT, ROOT, "new")), written(false));
    commit(&mut world, revoke_role(APP));
    let requests =
        [("new", get("app/k")), ("new", stale_get()), (APP, get("app/k")), (APP, watch())];
    for (id, (token, body)) in (1..).zip(requests) {
        world.ask(2, id, with_token(token, body));
    }
    world.cut_off.clear();
    world.pass(500);
    let expected = [ABSENT, ABSENT, needs(READ_KEY), needs(READ_PREFIX)].map(Some);
    assert_eq!([1, 2, 3, 4].map(|id| body_of(&mut world, id)), expected);
}

#[test]
fn leader_refuses_a_revoked_certificate_that_the_node_of_its_client_has_accepted() {
    use kvstore_core::types::account::certificate_id;
    use kvstore_protocol::client::users::Revocation;

    let mut world = closed();
    let revocation = Revocation { issuer: "CN=CA".into(), serial: "a1".into(), name: APP.into() };
    commit(&mut world, changing(UserChange::RevokeCertificate(revocation)));
    for (id, serial, is_revoked) in [(1, "a1", true), (3, "a2", false)] {
        let write = new_write(&mut world, changing(UserChange::Enable));
        for (id, body) in [(id, write), (id + 1, RequestBody::History)] {
            let mut call = with_token(ROOT, body);
            call.options.certificate = Some(certificate_id("CN=CA", serial));
            world.ask(0, id, call);
            world.pass(50);
            assert_eq!(is_busy(&body_of(&mut world, id).unwrap()), is_revoked, "{id}");
        }
    }
}

#[test]
fn follower_that_applies_the_switch_but_not_yet_the_login_accepts_the_token_of_a_stale_read() {
    let mut world = closed();
    commit(&mut world, changing(UserChange::Disable));
    world.pass(50);
    // Node 2 is paused while the others commit both entries.
    let mut delayed = VecDeque::new();
    for body in [new_write(&mut world, changing(UserChange::Enable)), login(APP, APP, "new")] {
        world.ask(0, 1, body);
        for _ in 0..10 {
            for node in 0..2 {
                world.turn(node);
            }
            delayed.extend(world.network.queue.iter().filter(|sent| sent.1 == NodeId(3)).cloned());
            world.network.queue.retain(|sent| sent.1 != NodeId(3));
            world.deliver_all();
        }
        assert_eq!(body_of(&mut world, 1), Some(written(false)));
    }
    // The message with the login reports only the entry before it as committed.
    delayed.retain(|sent| {
        matches!(
            &sent.2,
            PeerMessage::Raft(Message::AppendEntries(append)) if !append.entries.is_empty()
        )
    });
    world.network.queue = delayed;
    world.deliver_all();
    world.ask(2, 2, with_token("new", stale_get()));
    world.pass(100);
    assert_eq!(body_of(&mut world, 2), Some(ABSENT));
}

#[test]
fn node_without_a_leader_serves_the_tokens_that_it_knows_and_calls_no_other_invalid() {
    let mut world = closed();
    world.cut_off.insert(2);
    assert_eq!(call(&mut world, 0, login(APP, APP, "new")), written(false));
    world.pass(600);
    assert_eq!(call(&mut world, 2, with_token(APP, stale_get())), ABSENT);
    assert_eq!(call(&mut world, 2, stale_get()), failed(NoUser));
    assert_eq!(
        call(&mut world, 2, with_token("new", stale_get())),
        ResponseBody::Error(RequestError::NoLeader)
    );
}

#[test]
fn write_behind_a_revocation_in_the_log_is_denied_and_later_ones_take_no_entry() {
    let mut world = closed();
    let revocation = new_write(&mut world, revoke_role(APP));
    let put = with_token(APP, ephemeral_put(1, "app/k", "v"));
    world.ask(0, 1, as_root(revocation));
    assert_eq!(call(&mut world, 0, put.clone()), failed(AuthError::DENIED));
    let last = world.node(0).raft().log().last_index();
    assert_eq!(call(&mut world, 0, put), needs(r#"write permission for the key "app/k""#));
    assert_eq!(world.node(0).raft().log().last_index(), last);
    assert!((0..3).all(|node| call(&mut world, node, as_root(get("app/k"))) == ABSENT));
}

#[test]
fn batch_renews_only_the_leases_that_the_user_of_each_group_may_renew() {
    use RenewalResult::{NotFound, Renewed, Skipped};
    let mut world = closed();
    for (id, key) in [(LeaseId(1), "app/k"), (LeaseId(2), "other")] {
        commit(&mut world, Operation::grant_lease(id, 5_000));
        commit(&mut world, Operation::Txn(Txn::default().then(Put::new(key, "").with_lease(id))));
    }
    world.pass(10);
    let deadline = |world: &mut World| world.node(0).state().leases().get(LeaseId(2)).copied();
    let before = deadline(&mut world);
    let batch = |tokens: &[Option<&str>]| {
        let group = |token: &Option<&str>| LeaseGroup {
            proof: token.map(|token| Proof::Token(Secret::new(token))),
            ids: [2, 1, 3].map(LeaseId).into(),
        };
        RequestBody::RenewLeases(LeaseBatch { groups: tokens.iter().map(group).collect() })
    };
    let of_app = [Skipped, Renewed { ttl_ms: 5_000 }, NotFound];
    assert_eq!(
        call(&mut world, 0, batch(&[None, Some("guess"), Some(APP)])),
        ResponseBody::LeasesRenewed([[Skipped; 3], [Skipped; 3], of_app].concat())
    );
    assert_eq!(
        call(&mut world, 0, with_token(APP, batch(&[None]))),
        ResponseBody::LeasesRenewed(of_app.into())
    );
    let last = world.node(0).raft().log().last_index();
    call(&mut world, 0, batch(&[None, Some("guess")]));
    assert_eq!((world.node(0).raft().log().last_index(), deadline(&mut world)), (last, before));
}

#[test]
fn new_leader_judges_by_the_change_that_it_has_inherited() {
    let id = LeaseId(7);
    let ttl_ms = 5_000;
    let denial = needs(&format!("write permission for all keys of lease {id}"));
    for (first, last, expected) in [
        (grant_role(APP), revoke_role(APP), denial),
        (revoke_role(APP), grant_role(APP), ResponseBody::LeaseRenewed { ttl_ms }),
    ] {
        let mut world = closed();
        commit(&mut world, Operation::grant_lease(id, ttl_ms));
        commit(
            &mut world,
            Operation::Txn(Txn::default().then(Put::new("app/k", "").with_lease(id))),
        );
        commit(&mut world, first);
        world.pass(50);
        let last = as_root(new_write(&mut world, last));
        world.ask(0, 9, last);
        // The leader acknowledges the change, and dies before the followers learn that it is
        // committed.
        for node in [0, 1, 2, 0] {
            world.deliver_all();
            world.turn(node);
        }
        assert_eq!(body_of(&mut world, 9), Some(written(false)));
        world.network.queue.clear();
        world.kill(0);
        for node in 1..3 {
            world.ask(node, node as u64, with_token(APP, RequestBody::RenewLease { id }));
        }
        world.pass(100);
        let leader = world.leader().unwrap();
        assert_eq!(body_of(&mut world, leader as u64), Some(expected));
    }
}

#[test]
fn retried_change_of_the_callers_password_succeeds_although_it_has_ended_the_token() {
    let mut world = closed();
    let change = with_token(
        ROOT,
        new_write(&mut world, changing(UserChange::SetPassword(ROOT.into(), hash("new")))),
    );
    assert_eq!(call(&mut world, 0, change.clone()), written(false));
    let revision = world.node(0).state().users().revision();
    world.kill(0);
    world.pass(100);
    let leader = world.leader().unwrap();
    assert_eq!(call(&mut world, leader, change), written(true));
    assert_eq!(world.node(leader).state().users().revision(), revision);
    assert_eq!(call(&mut world, leader, with_token(ROOT, get("k"))), failed(InvalidToken));
}

#[test]
fn same_password_keeps_its_hash_and_a_replaced_one_no_longer_matches() {
    let mut world = closed();
    let mut hashed = |password: &str| {
        let body = RequestBody::HashPassword {
            name: APP.into(),
            password: Secret::new(password),
            salt: 1,
        };
        call(&mut world, 0, as_root(body))
    };
    assert_eq!(hashed(APP), ResponseBody::Users(UserReport::Hash(hash(APP))));
    let ResponseBody::Users(UserReport::Hash(new)) = hashed("new") else { panic!("no hash") };
    assert_eq!(hashed(&"x".repeat(73)), failed(AuthError::PasswordTooLong));
    commit(&mut world, changing(UserChange::SetPassword(APP.into(), new)));
    assert_eq!(call(&mut world, 0, login_from(1, 1, "new")), written(false));
    assert_eq!(call(&mut world, 0, login_from(1, 1, APP)), failed(WrongPassword));
}

#[test]
fn watch_ends_before_any_event_that_follows_its_revocation() {
    for (change, error) in [
        (revoke_role(APP), needs(READ_PREFIX)),
        (changing(UserChange::DeleteUser(APP.into())), failed(InvalidToken)),
    ] {
        let mut world = closed();
        world.ask(1, 1, with_token(APP, watch()));
        world.ask(1, 2, with_token(ROOT, watch()));
        world.settle();
        world.network.responses.clear();
        // The follower applies both entries in one turn.
        let change = as_root(new_write(&mut world, change));
        world.ask(0, 3, change);
        world.ask(0, 4, as_root(put(1, "app/k", "secret")));
        world.pass(50);
        assert_eq!([1, 1].map(|id| body_of(&mut world, id)), [Some(error), None]);
        assert_matches!(body_of(&mut world, 2), Some(ResponseBody::Events { .. }));
    }
}

#[test]
fn relayed_denial_is_explained_only_once_every_member_can_decode_that() {
    for (cluster_version, expected) in
        [(6, failed(AuthError::DENIED)), (7, needs(r#"write permission for the key "k""#))]
    {
        let disks = disks_up_to_version(cluster_version);
        for disk in &disks {
            disk.users.replace(options(None));
        }
        let mut world = close(World::bootstrapped_on(disks, SnapshotOptions::default()));
        let mut relayed =
            with_token(APP, new_write(&mut world, Operation::Delete { key: "k".into() }));
        relayed.options.unresponsive_leader =
            Some(UnresponsiveLeader { id: NodeId(1), term: Term(1), relay: true });
        assert_eq!(call(&mut world, 1, relayed), expected);
    }
}

#[test]
fn turning_authentication_on_ends_anonymous_watches() {
    let mut world = closed();
    commit(&mut world, changing(UserChange::Disable));
    world.ask(0, 1, watch());
    world.settle();
    assert_matches!(body_of(&mut world, 1), Some(ResponseBody::WatchCreated { .. }));
    commit(&mut world, changing(UserChange::Enable));
    assert_eq!(body_of(&mut world, 1), Some(failed(NoUser)));
}

#[test]
fn reads_and_idle_watches_on_followers_keep_their_tokens_while_an_unused_one_expires() {
    let mut world = closed();
    assert_eq!(call(&mut world, 0, login(APP, APP, "watcher")), written(false));
    world.ask(2, 1, with_token("watcher", watch()));
    for _ in 0..4 {
        assert_eq!(call(&mut world, 1, with_token(APP, stale_get())), ABSENT);
        for _ in 0..TTL.as_millis() / 20 {
            world.step(20);
        }
    }
    let responses =
        [APP, "watcher", ROOT].map(|token| call(&mut world, 0, with_token(token, get("app/k"))));
    assert_eq!(responses, [ABSENT, ABSENT, failed(InvalidToken)]);
}

#[test]
fn token_outlasts_full_disks_on_which_it_cannot_be_renewed() {
    let mut world = closed();
    for disk in &world.free {
        disk.set(0);
    }
    for _ in 0..4 {
        for _ in 0..TTL.as_millis() / 20 {
            world.step(20);
        }
        assert_eq!(call(&mut world, 0, with_token(ROOT, get("k"))), ABSENT);
    }
}

#[test]
fn token_reaches_a_follower_in_a_snapshot_and_survives_a_restart_of_all_nodes() {
    let mut world = closed_with(IMPATIENT);
    let behind = world.node(2).raft().log().last_index();
    world.kill(2);
    assert_eq!(call(&mut world, 0, login(APP, APP, "new")), written(false));
    for _ in 0..30 {
        commit(
            &mut world,
            Operation::Put { key: "k".into(), value: vec![0; 1_000].into(), ttl_ms: None },
        );
        world.step(10);
    }
    assert!(world.peek_status(0).first_index > behind.next(), "the login has left the log");
    world.restart(2);
    world.pass(300);
    for node in 0..3 {
        world.kill(node);
    }
    for node in 0..3 {
        world.restart(node);
    }
    world.pass(600);
    for node in 0..3 {
        assert_eq!(call(&mut world, node, with_token("new", get("app/k"))), ABSENT);
        assert_eq!(call(&mut world, node, get("app/k")), failed(NoUser));
    }
}

#[test]
fn invitation_without_an_address_is_rejected_while_authentication_or_tls_is_on() {
    let mut with_tls = World::bootstrapped(3);
    with_tls.node(0).note_tls();
    for mut world in [closed(), with_tls] {
        let seen = world.node(0).seen_members();
        let change = kvstore_protocol::client::MemberChange::add(NodeId(4), false);
        let body = call(&mut world, 0, as_root(RequestBody::ChangeMembers { seen, change }));
        let ResponseBody::Error(RequestError::Members(why)) = body else { panic!("{body:?}") };
        assert!(why.contains(kvstore_protocol::client::ADDRESS_ADVICE), "{why}");
    }
}

#[test]
fn node_that_restarts_without_a_leader_exports_only_to_root() {
    let disks = disks_up_to_version(4);
    for disk in &disks {
        disk.users.replace(options(None));
    }
    let mut world = close(World::bootstrapped_on(disks, SnapshotOptions::default()));
    for node in 0..3 {
        world.kill(node);
    }
    world.restart(2);
    world.pass(10);
    assert!(!world.node(2).state().users().is_enabled(), "the users are only in the log");
    world.hide_directory(2);
    let begin = || RequestBody::Export(ExportStep::BeginLocal);
    assert_eq!(call(&mut world, 2, begin()), failed(NoUser));
    assert_eq!(call(&mut world, 2, with_token("forged", begin())), failed(InvalidToken));
    assert_eq!(call(&mut world, 2, with_token(APP, begin())), failed(AuthError::DENIED));

    let first = call(&mut world, 2, with_token(ROOT, begin()));
    let ResponseBody::ExportChunk { export, .. } = first else { panic!("{first:?}") };
    let read = || RequestBody::Export(ExportStep::Read { export, offset: 0 });
    for body in [read().into(), with_token(APP, read())] {
        assert_matches!(call(&mut world, 2, body), ResponseBody::Error(_));
    }
    assert_eq!(call(&mut world, 2, with_token(ROOT, read())), first);

    // Only the log could tell whose token that was.
    world.return_directory(2);
    world.restart(1);
    world.pass(2_000);
    let body = call(&mut world, 2, with_token(ROOT, RequestBody::Journal(JournalRequest::Read)));
    let ResponseBody::Journal(journal) = body else { panic!("{body:?}") };
    let users = journal.records.into_iter().filter_map(|record| match record.fact {
        Fact::Done { user, .. } => Some(user),
        _ => None,
    });
    assert_eq!(Vec::from_iter(users), [Some(ROOT.to_owned())], "replayed changes are not recorded");
}

/// Checks that `node`, which has no leader, acts as if authentication were on.
fn assert_closed_only_in_log(world: &mut World, node: usize) {
    assert!(!world.node(node).state().users().is_enabled(), "the switch is only in the log");
    let no_leader = ResponseBody::Error(RequestError::NoLeader);
    for body in [
        RequestBody::RecordBackup,
        RequestBody::Snapshot,
        RequestBody::Journal(JournalRequest::Read),
    ] {
        assert_eq!(call(world, node, body.clone()), failed(NoUser));
        assert_eq!(call(world, node, with_token("forged", body)), no_leader);
    }
    for body in [RequestBody::Status.into(), as_root(RequestBody::Status)] {
        assert_matches!(call(world, node, body), ResponseBody::Status(_));
    }
}

#[test]
fn node_that_restarts_without_a_leader_is_closed_by_the_switch_in_its_log() {
    let mut world = closed();
    for node in 0..3 {
        world.kill(node);
    }
    world.restart(2);
    assert_closed_only_in_log(&mut world, 2);
}

#[test]
fn follower_that_loses_its_leader_is_closed_by_the_switch_in_its_log() {
    let mut world = closed();
    commit(&mut world, changing(UserChange::Disable));
    world.pass(50);
    let enable = new_write(&mut world, changing(UserChange::Enable));
    world.ask(0, 9, enable);
    // The leader acknowledges the change, and dies before the followers learn that it is committed.
    for node in [0, 1, 2, 0] {
        world.deliver_all();
        world.turn(node);
    }
    assert_eq!(body_of(&mut world, 9), Some(written(false)));
    world.network.queue.clear();
    world.kill(1);
    world.kill(0);
    world.pass(600);
    assert_closed_only_in_log(&mut world, 2);
    assert_eq!(call(&mut world, 2, stale_get()), failed(NoUser));
}

#[test]
fn node_that_awaits_its_root_password_without_a_leader_serves_no_call_that_needs_root() {
    let mut world = World::bootstrapped(3);
    for node in 0..3 {
        world.kill(node);
    }
    world.free[2].users.replace(options(Some("first")));
    world.restart(2);
    // The gateway sends etcd's `Defragment` as a request for the status that needs `root`.
    for needs_root in [false, true] {
        let body = by(Requester { proof: Some(Proof::Missing), needs_root }, RequestBody::Status);
        assert_eq!(is_busy(&call(&mut world, 2, body)), needs_root);
    }
}

#[test]
fn cluster_with_a_root_password_is_never_open_and_only_a_reset_replaces_that_password() {
    let mut world = cluster_with(&options(Some("first")), SnapshotOptions::default());
    for _ in 0..15 {
        for (node, body) in [(0, put(1, "k", "v")), (1, get("k")), (2, stale_get())] {
            let response = call(&mut world, node, body);
            assert!(is_busy(&response) || response == failed(NoUser), "{response:?}");
        }
        world.step(10);
    }
    for (resets_root, valid) in [(false, "first"), (true, "second")] {
        world.kill(2);
        world.free[2].users.replace(UserOptions { resets_root, ..options(Some("second")) });
        world.restart(2);
        world.pass(400);
        assert_eq!(call(&mut world, 0, login(ROOT, valid, valid)), written(false));
    }
    commit(&mut world, changing(UserChange::SetPassword(ROOT.into(), hash("third"))));
    world.pass(400);
    assert_eq!(
        call(&mut world, 0, login(ROOT, "third", "third")),
        written(false),
        "a start resets only once"
    );
}

#[test]
fn leader_ignores_a_root_password_from_a_non_member() {
    let mut world = World::bootstrapped(3);
    for (sender, is_member) in [(4, false), (2, true)] {
        let now = world.now;
        let command = UserCommand::SetRoot { hash: hash(ROOT), revision: 1 };
        world.node(0).on_message(now, member(sender), PeerMessage::Users(command));
        world.settle();
        assert_eq!(world.node(0).state().users().is_enabled(), is_member);
    }
}

/// Reads the journal of `node` with a password, from a `host` whose turn it is.
fn read_journal(
    world: &mut World,
    node: usize,
    host: u64,
    name: &str,
    password: &str,
) -> ResponseBody {
    let caller = Caller { client: Account(host), connection: Account(host) };
    let read =
        JournalRequest::ReadAs { name: name.into(), password: Secret::new(password), caller };
    world.ask(node, CALL, RequestBody::Journal(read));
    world.pass(5);
    body_of(world, CALL).expect("the host is not paused")
}

#[test]
fn password_of_root_opens_only_the_journal_of_a_node_without_a_quorum() {
    let mut world = closed();
    world.pass(50);
    world.kill(0);
    world.kill(1);
    world.pass(600);
    let before = (world.node(2).raft().log().last_index(), world.node(2).state().users().digest());
    assert_eq!(read_journal(&mut world, 2, 1, APP, APP), needs("the role root"));
    assert_eq!(read_journal(&mut world, 2, 2, "absent", "guess"), failed(WrongPassword));
    assert_eq!(read_journal(&mut world, 2, 3, ROOT, "guess"), failed(WrongPassword));

    // The host that has guessed must wait, and the operator need not.
    let caller = Caller { client: Account(3), connection: Account(3) };
    let guess = JournalRequest::ReadAs { name: ROOT.into(), password: Secret::new("2"), caller };
    world.ask(2, 7, RequestBody::Journal(guess));
    assert_matches!(read_journal(&mut world, 2, 4, ROOT, ROOT), ResponseBody::Journal(_));
    assert_eq!(body_of(&mut world, 7), None);
    world.pass(300);
    assert_eq!(body_of(&mut world, 7), Some(failed(WrongPassword)));

    for body in [RequestBody::Journal(JournalRequest::Read), stale_get()] {
        assert_eq!(call(&mut world, 2, body), failed(NoUser));
    }
    let after = (world.node(2).raft().log().last_index(), world.node(2).state().users().digest());
    assert_eq!(after, before, "no token was created");
}

#[test]
fn node_that_has_not_caught_up_since_its_start_checks_no_password() {
    for has_snapshot in [false, true] {
        let mut world = closed();
        if has_snapshot {
            world.ask(2, 7, as_root(RequestBody::Snapshot));
        }
        world.pass(100);
        (0..3).for_each(|node| world.kill(node));
        world.restart(2);
        assert_eq!(world.node(2).state().users().is_enabled(), has_snapshot);
        for password in [ROOT, "guess"] {
            assert_eq!(
                read_journal(&mut world, 2, 1, ROOT, password),
                failed(AuthError::NotCaughtUp)
            );
        }
    }
}

#[test]
fn new_leader_knows_the_user_of_a_lease_that_has_not_been_renewed() {
    let mut world = closed();
    let grant = new_write(&mut world, Operation::grant_lease(LeaseId(7), 60_000));
    call(&mut world, 0, with_token(APP, grant));
    commit(&mut world, super::leases::attach(LeaseId(7), ["app/lock".to_owned()]));
    world.ask(0, 7, as_root(RequestBody::Transfer { to: NodeId(2) }));
    world.pass(100);
    let list = RequestBody::LeasedKeys { prefix: "".into(), from: "".into() };
    let body = call(&mut world, 1, as_root(list));
    let ResponseBody::LeasedKeys(page) = body else { panic!("{body:?}") };
    assert_eq!(page.keys[0].user.as_deref(), Some(APP));
}

#[test]
fn reader_of_a_prefix_sees_neither_other_prefixes_nor_the_addresses_of_other_users() {
    let mut world = closed();
    let id = LeaseId(7);
    let address = "10.0.0.7:4000".parse().unwrap();
    let caller = Caller::new(None, address, 1);
    let grant = Operation::GrantLease { id, ttl_ms: 60_000, caller, caller_address: Some(address) };
    let grant = new_write(&mut world, grant);
    call(&mut world, 0, as_root(grant));
    commit(&mut world, super::leases::attach(id, ["app/lock".to_owned()]));
    commit(&mut world, Operation::Put { key: "apple".into(), value: "".into(), ttl_ms: None });

    let list = || RequestBody::LeasedKeys { prefix: "app/".into(), from: "".into() };
    let holder = |world: &mut World, request: Call| {
        let body = call(world, 0, request);
        let ResponseBody::LeasedKeys(mut page) = body else { panic!("{body:?}") };
        page.keys.remove(0)
    };
    assert_eq!(holder(&mut world, as_root(list())).caller_address, Some(address));
    let seen = holder(&mut world, with_token(APP, list()));
    let unknown = kvstore_protocol::client::LeaseOrigin::Unknown;
    assert_eq!((seen.caller_address, seen.origin), (None, unknown));
    // A renewal makes the reader the holder, but the address is still that of the grant.
    world.ask(0, 7, with_token(APP, RequestBody::RenewLease { id }));
    world.pass(100);
    let seen = holder(&mut world, with_token(APP, list()));
    assert_eq!((seen.user.as_deref(), seen.caller_address), (Some(APP), None));

    let usage = RequestBody::Usage { prefix: "app/".into(), from: Default::default() };
    let body = call(&mut world, 0, with_token(APP, usage));
    let ResponseBody::Usage(page) = body else { panic!("{body:?}") };
    let segments = Vec::from_iter(page.segments.iter().map(|item| &item.segment[..]));
    assert_eq!((segments, page.lease_bytes), (vec![&b"lock"[..]], 0));
}
