//! Tests the root password, and that users and tokens last through restarts, changes of members and
//! conversions.

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    AuthRoleGrantPermissionRequest, AuthenticateRequest, DefragmentRequest, HashKvRequest,
    LeaseGrantRequest, Permission, PutRequest, RangeRequest, SnapshotRequest, Status,
    StatusRequest,
};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;

use crate::conversion::{INCOMPLETE, RARE_FLUSHES, etcd_with, kill_all};
use crate::harness::{KV_ETCD, Member, READY, http_get, new_cluster, start_all};
use crate::start::{add_last, fails_with, file, follow_advice, restore, save, stop_etcd};

/// The password of every user. It is distinctive, so that a search finds it in no other text.
pub(crate) const PASSWORD: &str = "open-sesame";
const FAST_HASHES: &str = "--bcrypt-cost=4";
/// The name of a user, of its role, and of a key that the role may read and write.
const APP: &str = "app";
/// Metadata that ends a call which waits for a leader.
const SHORT_TIMEOUT: &[(&str, &str)] = &[("grpc-timeout", "200m")];

/// Gives `member` the root password, and makes its etcdctl log in as `root`.
pub(crate) fn set_root_password(member: &mut Member) -> Result<()> {
    fs::write(member.directory.path().join("password"), format!("{PASSWORD}\n"))?;
    act_as_root(member.add_options(&["--root-password-file=password", FAST_HASHES]));
    Ok(())
}

fn act_as_root(member: &mut Member) {
    member.user = Some(format!("root:{PASSWORD}"));
}

/// Adds a user that may read and write the keys which start with its name.
pub(crate) fn add_user(member: &Member, name: &str) -> Result<()> {
    member.etcdctl(&["user", "add", &format!("{name}:{PASSWORD}")])?;
    member.etcdctl(&["role", "add", name])?;
    member.etcdctl(&["role", "grant-permission", name, "--prefix", "readwrite", name])?;
    member.etcdctl(&["user", "grant-role", name, name]).map(drop)
}

/// Returns a new token of the user `name`.
pub(crate) fn log_in(member: &Member, name: &str) -> Result<String> {
    Ok(member
        .client()?
        .call(&AuthenticateRequest { name: name.into(), password: PASSWORD.into() })?
        .token)
}

/// Adds the users `root` and [`APP`] to a running cluster, and turns authentication on.
fn close(members: &mut [Member]) -> Result<()> {
    ["root", APP].iter().try_for_each(|name| add_user(&members[0], name))?;
    members[0].etcdctl(&["auth", "enable"])?;
    members.iter_mut().for_each(act_as_root);
    Ok(())
}

/// Starts a cluster and closes it. Its members have no root password, so only their data can keep
/// them closed.
fn closed_cluster(size: usize) -> Result<Vec<Member>> {
    let mut members = new_cluster(size, |member| {
        member.add_options(&[FAST_HASHES]);
        Ok(())
    })?;
    start_all(&mut members)?;
    close(&mut members)?;
    Ok(members)
}

fn put_request(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "written".into(), ..Default::default() }
}

fn put(member: &Member, token: &str, key: &'static str) -> Result<(), Status> {
    let mut client = member.client().expect("the member is running");
    client.call_with(&put_request(key), &[("token", token)]).map(drop)
}

fn serializable_read() -> RangeRequest {
    RangeRequest { key: APP.into(), serializable: true, ..Default::default() }
}

/// Checks that each of `members` gives `token` the permissions of [`APP`], and rejects a caller
/// without a user.
fn assert_enforced(members: &[Member], token: &str) -> Result<()> {
    for member in members {
        assert_eq!(put(member, token, APP), Ok(()), "on {}", member.name);
        assert_eq!(put(member, token, "other"), Err(Status::PERMISSION_DENIED));
        assert_eq!(member.client()?.call(&serializable_read()), Err(Status::USER_EMPTY));
    }
    Ok(())
}

/// Calls `member` without a user, from before it listens until it asks for one. Fails if any call
/// succeeds.
fn call_until_rejected(member: &Member) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let mut client = eventually("a connection", || member.client().ok())?;
    while Instant::now() < deadline {
        let write = client.start(&put_request(APP), &[])?;
        let read = client.start(&serializable_read(), &[])?;
        let results = [client.finish(write).map(drop), client.finish(read).map(drop)];
        ensure!(results.iter().all(Result::is_err), "{} was open: {results:?}", member.name);
        if results.iter().all(|result| *result == Err(Status::USER_EMPTY)) {
            return Ok(());
        }
    }
    anyhow::bail!("{} has not asked for a user", member.name)
}

/// Promise: Authentication stays on.
#[test]
fn new_cluster_with_a_root_password_is_closed_from_its_first_call() -> Result<()> {
    for (variable, value) in
        [("ETCD_ROOT_PASSWORD", PASSWORD), ("ETCD_ROOT_PASSWORD_FILE", "password")]
    {
        let mut members = new_cluster(3, |_| Ok(()))?;
        for member in &mut members {
            fs::write(member.directory.path().join("password"), PASSWORD)?;
            member.spawn_command(member.command().arg(FAST_HASHES).env(variable, value))?;
        }
        thread::scope(|scope| {
            let callers = Vec::from_iter(
                members.iter().map(|member| scope.spawn(|| call_until_rejected(member))),
            );
            callers
                .into_iter()
                .try_for_each(|caller| caller.join().expect("the caller does not panic"))
        })?;
        for member in &mut members {
            member.wait_for_log(READY)?;
            act_as_root(member);
            assert_eq!(member.etcdctl(&["get", APP])?, "");
            let mut search = Command::new("grep");
            search.args(["-r", PASSWORD, "data", "log"]).current_dir(&member.directory);
            assert_eq!(
                search.status()?.code(),
                Some(1),
                "the password is on the disk or in the log"
            );
        }
    }
    Ok(())
}

#[test]
fn member_whose_root_password_cannot_close_the_cluster_exits() -> Result<()> {
    let mut members = new_cluster(3, |_| Ok(()))?;
    start_all(&mut members)?;
    add_user(&members[0], APP)?;
    members[2].terminate()?;
    set_root_password(&mut members[2])?;
    let log = members[2].fail_to_start()?;
    assert!(log.contains("--reset-root-password") && log.contains("remove the root password"));
    members[0].put("other", "still open")?;

    members[2].add_options(&["--reset-root-password"]).start()?;
    members[2].wait_for_log("the root password has been reset")?;
    assert!(members[0].put("other", "closed").is_err());
    assert_eq!(members[2].etcdctl(&["user", "list"])?, "app\nroot\n");
    Ok(())
}

#[test]
fn root_password_of_a_cluster_with_users_changes_only_with_a_reset() -> Result<()> {
    let mut members = closed_cluster(3)?;
    let root = log_in(&members[0], "root")?;
    let app = log_in(&members[0], APP)?;
    members[2].terminate()?;
    members[2].add_options(&["--root-password=new"]).start()?;
    assert_eq!(put(&members[2], &root, "other"), Ok(()));

    members[2].terminate()?;
    members[2].add_options(&["--reset-root-password"]).start()?;
    members[2].wait_for_log("the root password has been reset")?;
    assert_eq!(put(&members[0], &root, "other"), Err(Status::INVALID_AUTH_TOKEN));
    assert!(log_in(&members[0], "root").is_err());
    members[0].user = Some("root:new".into());
    assert_eq!(members[0].etcdctl(&["user", "list"])?, "app\nroot\n");
    assert_enforced(&members, &app)
}

#[test]
fn token_works_on_every_member_after_a_failover_and_a_restart_of_all() -> Result<()> {
    let mut members = closed_cluster(3)?;
    let token = log_in(&members[0], APP)?;
    assert_enforced(&members, &token)?;
    let leads = |member: &Member| {
        let status =
            member.client().ok()?.call_with(&StatusRequest {}, &[("token", &token)]).ok()?;
        Some(status.header?.member_id == status.leader)
    };
    let leader =
        eventually("a leader", || members.iter().position(|member| leads(member) == Some(true)))?;
    members.swap(0, leader);
    members[0].kill()?;
    assert_enforced(&members[1..], &token)?;
    kill_all(&mut members)?;
    start_all(&mut members)?;
    assert_enforced(&members, &token)
}

#[test]
fn closed_cluster_gains_and_loses_members() -> Result<()> {
    let mut members = closed_cluster(1)?;
    let token = log_in(&members[0], APP)?;
    members.push(Member::new("plain")?);
    add_last(&mut members)?;
    // The root password of a member that joins must not replace the cluster's.
    members.push(Member::new("with-password")?);
    act_as_root(members[2].add_options(&["--root-password=other", FAST_HASHES]));
    add_last(&mut members)?;
    assert_enforced(&members, &token)?;

    let status = members[0].client()?.call_with(&StatusRequest {}, &[("token", &token)])?;
    let id = format!("{:x}", status.header.context("no header")?.member_id);
    members[2].etcdctl(&["member", "remove", &id])?;
    members[0].wait_for_exit()?;
    assert_enforced(&members[1..], &token)
}

/// Promise: Authentication stays on.
#[test]
fn forced_member_keeps_the_users_but_not_their_tokens() -> Result<()> {
    let mut members = closed_cluster(2)?;
    let token = log_in(&members[0], APP)?;
    kill_all(&mut members)?;
    members[0].add_options(&["--force-new-cluster"]).spawn()?;
    call_until_rejected(&members[0])?;
    assert_eq!(put(&members[0], &token, APP), Err(Status::INVALID_AUTH_TOKEN));
    members[1].fail_to_start()?;
    follow_advice(&mut members, 1, 0)?;
    members[1].start()?;
    assert_enforced(&members, &log_in(&members[1], APP)?)
}

/// Promise: Authentication stays on.
#[test]
fn member_that_restarts_without_a_quorum_stays_closed() -> Result<()> {
    // The conversion leaves a snapshot of an open store with a key. Only the log after it closes
    // the store.
    let mut members = etcd_with(2, &[FAST_HASHES])?;
    stop_etcd(&mut members)?;
    start_all(&mut members)?;
    close(&mut members)?;
    let root = log_in(&members[0], "root")?;
    let app = log_in(&members[0], APP)?;
    // A node that starts keeps only the last 4 MiB of its commands in memory.
    for _ in 0..6 {
        let large = PutRequest { value: vec![0; 1 << 20].into(), ..put_request("large") };
        members[0].client()?.call_with(&large, &[("token", &root)])?;
    }
    kill_all(&mut members)?;
    members[0].spawn()?;
    let mut client = eventually("a connection", || members[0].client().ok())?;
    for metadata in [&[("token", root.as_str())][..], &[("token", app.as_str())], &[]] {
        let mut download = client.start(&SnapshotRequest {}, metadata)?;
        let status = client.receive(&mut download).map(drop).unwrap_err();
        assert!(status.message.contains("this member has no leader"), "{status:?}");
    }
    assert_eq!(client.call(&DefragmentRequest {}).map(drop), Err(Status::USER_EMPTY));
    assert_eq!(client.call(&StatusRequest {}).map(drop), Err(Status::USER_EMPTY));
    let as_app = [("token", app.as_str()), SHORT_TIMEOUT[0]];
    assert!(client.call_with(&DefragmentRequest {}, &as_app).is_err());
    assert_eq!(http_get(members[0].client_port.number(), "/")?.0, 401, "the live view");
    assert!(client.call_with(&serializable_read(), SHORT_TIMEOUT).is_err());
    assert!(client.call_with(&HashKvRequest::default(), SHORT_TIMEOUT).is_err());
    members[1].spawn()?;
    call_until_rejected(&members[0])?;
    members[1].wait_for_log(READY)?;
    assert_enforced(&members, &app)
}

#[test]
fn former_access_file_stops_the_start_and_the_advice_closes_the_existing_data() -> Result<()> {
    let mut member = Member::new("m0")?;
    member.add_options(&[FAST_HASHES]).start()?;
    member.put("key", "kept")?;
    member.terminate()?;
    for command in [
        member.command().arg("--access=users.toml"),
        member.command().env("ETCD_ACCESS", "users.toml"),
    ] {
        member.spawn_command(command)?;
        assert!(!member.wait_for_exit()?.success());
        member.wait_for_log("Set ETCD_ROOT_PASSWORD instead")?;
    }
    member.spawn_command(member.command().env("ETCD_ROOT_PASSWORD", PASSWORD))?;
    call_until_rejected(&member)?;
    act_as_root(&mut member);
    assert_eq!(member.etcdctl(&["get", "key"])?, "key\nkept\n");
    add_user(&member, APP)?;
    let token = log_in(&member, APP)?;
    assert_enforced(&[member], &token)
}

/// Returns what etcdctl prints about the users and roles.
fn describe_users(member: &Member) -> Result<String> {
    let commands: [&[&str]; 3] =
        [&["user", "list"], &["role", "list"], &["user", "get", APP, "--detail"]];
    commands.iter().map(|command| member.etcdctl(command)).collect()
}

#[test]
fn users_of_etcd_3_5_and_3_4_are_converted_and_etcd_serves_them_from_our_snapshot() -> Result<()> {
    kvstore_testkit::require_etcd();
    kvstore_testkit::require_program("/usr/bin/etcd");
    for program in ["etcd", "/usr/bin/etcd"] {
        let mut members = new_cluster(2, |member| {
            member.add_options(&[FAST_HASHES, "--heartbeat-interval=50", "--election-timeout=500"]);
            member.program = program.into();
            Ok(())
        })?;
        start_all(&mut members)?;
        close(&mut members)?;
        members[0].etcdctl(&["user", "add", "certified", "--no-password"])?;
        members[0].etcdctl(&["role", "grant-permission", APP, "read", "single"])?;
        members[0].etcdctl(&["role", "grant-permission", APP, "write", "x", "--from-key"])?;
        let expected = describe_users(&members[1])?;
        for member in &mut members {
            member.signal(Signal::TERM)?;
            member.wait_for_exit()?;
            member.program = KV_ETCD.into();
        }
        members.iter_mut().try_for_each(Member::spawn)?;
        members.iter().try_for_each(call_until_rejected)?;
        assert_eq!(describe_users(&members[0])?, expected, "from {program}");
        assert_enforced(&members, &log_in(&members[0], APP)?)?;

        // This hash is ours, and the others are etcd's.
        add_user(&members[0], "later")?;
        let expected = describe_users(&members[0])?;
        let snapshot = save(&members[0], "snapshot")?;
        for program in ["etcd", KV_ETCD] {
            let mut restored = [Member::new("restored")?];
            restore(&restored[0], &restored, &snapshot, &[])?;
            restored[0].program = program.into();
            restored[0]
                .add_options(&["--heartbeat-interval=10", "--election-timeout=50"])
                .start()?;
            act_as_root(&mut restored[0]);
            assert_eq!(describe_users(&restored[0])?, expected, "in {program}");
            assert_enforced(&restored, &log_in(&restored[0], APP)?)?;
            log_in(&restored[0], "later")?;
            let empty = AuthenticateRequest { name: "certified".into(), password: "".into() };
            assert!(restored[0].client()?.call(&empty).is_err());
        }
    }
    Ok(())
}

#[test]
fn grants_that_allow_nothing_in_etcd_3_4_are_dropped_with_a_warning() -> Result<()> {
    kvstore_testkit::require_program("/usr/bin/etcd");
    let mut members = new_cluster(1, |member| {
        member.add_options(&[FAST_HASHES, "--heartbeat-interval=10", "--election-timeout=50"]);
        member.program = "/usr/bin/etcd".into();
        Ok(())
    })?;
    start_all(&mut members)?;
    close(&mut members)?;
    let member = &mut members[0];
    let root = log_in(member, "root")?;
    // Type 2 allows reading and writing, and type 7 does not exist.
    for (perm_type, key, end) in
        [(2, "", "\0"), (2, "", "z"), (2, "", ""), (2, "other", "c"), (2, "p", "p"), (7, "n", "z")]
    {
        let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
        let grant = AuthRoleGrantPermissionRequest { name: APP.into(), perm };
        member.client()?.call_with(&grant, &[("token", &root)])?;
    }
    let token = log_in(member, APP)?;
    assert_eq!(put(member, &token, "other"), Err(Status::PERMISSION_DENIED));
    put(member, &token, APP)?;
    member.signal(Signal::TERM)?;
    member.wait_for_exit()?;
    member.program = KV_ETCD.into();
    member.start()?;
    assert_enforced(&members, &log_in(&members[0], APP)?)?;
    members[0].wait_for_log("an unknown type (count: 6, first role: ").map(drop)
}

/// Promise: Authentication stays on.
#[test]
fn change_of_users_that_is_only_in_the_log_of_a_killed_etcd_is_never_lost() -> Result<()> {
    let enable = &["auth", "enable"][..];
    let revoke = &["user", "revoke-role", APP, APP][..];
    for (stored, logged) in [(revoke, enable), (enable, revoke)] {
        let mut members = etcd_with(1, &[FAST_HASHES, RARE_FLUSHES])?;
        ["root", APP].iter().try_for_each(|name| add_user(&members[0], name))?;
        act_as_root(&mut members[0]);
        members[0].etcdctl(stored)?;
        save(&members[0], "snapshot")?;
        // etcd writes its database right after some of these changes. The old file stands for a
        // kill before that.
        let database = fs::read(file(&members[0], "snap/db"))?;
        members[0].etcdctl(logged)?;
        kill_all(&mut members)?;
        let member = &mut members[0];
        fs::write(file(member, "snap/db"), database)?;
        fails_with(member, INCOMPLETE)?;
        fails_with(
            member.add_options(&["--force-new-cluster"]),
            "only etcd can tell their effects",
        )?;

        member.options.pop();
        member.program = "etcd".into();
        member.start()?;
        member.etcdctl(&["put", "any", "key"])?;
        stop_etcd(&mut members)?;
        members[0].start()?;
        assert_eq!(
            put(&members[0], &log_in(&members[0], APP)?, APP),
            Err(Status::PERMISSION_DENIED)
        );
    }
    Ok(())
}

/// Starts a closed etcd whose further writes stay only in its log. Returns it with a token of
/// [`APP`].
fn closed_etcd() -> Result<(Vec<Member>, String)> {
    let mut members = etcd_with(1, &[FAST_HASHES, RARE_FLUSHES])?;
    close(&mut members)?;
    save(&members[0], "snapshot")?;
    let token = log_in(&members[0], APP)?;
    Ok((members, token))
}

#[test]
fn forced_conversion_keeps_the_permitted_writes_that_are_only_in_the_log() -> Result<()> {
    let (mut members, token) = closed_etcd()?;
    put(&members[0], &token, APP)?;
    members[0].client()?.call_with(&LeaseGrantRequest { id: 1, ttl: 600 }, &[("token", &token)])?;
    members[0].etcdctl(&["put", "leased", "by root", "--lease=1"])?;
    let expected = members[0].etcdctl(&["get", "", "--prefix"])?;
    kill_all(&mut members)?;
    fails_with(&mut members[0], INCOMPLETE)?;
    members[0].add_options(&["--force-new-cluster"]).start()?;
    assert_eq!(members[0].etcdctl(&["get", "", "--prefix"])?, expected);
    assert_enforced(&members, &log_in(&members[0], APP)?)
}

#[test]
fn forced_conversion_does_not_apply_a_write_that_etcd_has_denied() -> Result<()> {
    for has_user in [true, false] {
        let (mut members, token) = closed_etcd()?;
        let metadata = Vec::from_iter(has_user.then_some(("token", token.as_str())));
        assert!(members[0].client()?.call_with(&put_request("other"), &metadata).is_err());
        kill_all(&mut members)?;
        fails_with(
            members[0].add_options(&["--force-new-cluster"]),
            "only etcd can tell their effects",
        )?;
    }
    Ok(())
}

/// Waits until `member` logs `last`, and returns the messages of its JSON log, one on each line.
fn messages_until(member: &Member, last: &str) -> Result<String> {
    member.wait_for_log(last)?;
    let message = |line: &str| {
        let entry: serde_json::Value = line.parse().ok()?;
        Some(format!("{}\n", entry["msg"].as_str()?))
    };
    Ok(member.log().lines().filter_map(message).collect())
}

#[test]
fn changes_of_users_and_downloads_are_logged_once_with_their_user() -> Result<()> {
    let mut members = closed_cluster(2)?;
    members[0].etcdctl(&["role", "grant-permission", APP, "read", "a\"\nforged"])?;
    members[0].etcdctl(&["role", "add", "x\" by=\"y"])?;
    assert!(members[0].etcdctl(&["role", "add", APP]).is_err());
    save(&members[0], "snapshot")?;
    assert!(messages_until(&members[0], "download")?.contains(r#"download started by="root""#));
    members[0].etcdctl(&["auth", "disable"])?;
    for member in &members {
        let log = messages_until(member, "authentication disabled")?;
        for line in [
            r#"user added user="app" by=unknown"#,
            r#"role added role="app""#,
            r#"role granted user="app" role="app" by=unknown"#,
            r#"permission granted role="app" access=readwrite from="app" before="apq""#,
            "authentication enabled by=unknown",
            r#"authentication disabled by="root""#,
            r#"access=read key="a\"\nforged" by="root""#,
            r#"role added role="x\" by=\"y" by="root""#,
        ] {
            assert_eq!(log.matches(line).count(), 1, "{line} in {log}");
        }
        assert!(!log.contains(PASSWORD) && !log.contains("$2"), "{log}");
    }

    // Both members have the entries on disk, because a majority of two is both.
    kill_all(&mut members)?;
    start_all(&mut members)?;
    members[0].user = None;
    members[0].etcdctl(&["role", "delete", APP])?;
    for member in &members {
        let log = messages_until(member, "role deleted")?;
        assert_eq!(log.matches(" by=").count(), 1, "{log}");
    }
    Ok(())
}
