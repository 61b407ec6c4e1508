//! Tests `kv_client du` and `kv_client locks` with etcd's clients, and with authentication.

use std::process::{Command, Stdio};

use anyhow::Result;
use kv_gateway::api::{LeaseGrantRequest, PutRequest};
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually};
use serde_json::Value;

use crate::harness::{leader, new_cluster, running_with_long_timeouts, start_all};
use crate::native::{Gateway, kv_client};
use crate::users::{PASSWORD, add_user, set_root_password};

/// Starts an etcdctl that keeps running, with space-separated `words` as its arguments.
fn spawn_etcdctl(url: &str, words: &str) -> Result<ChildGuard> {
    kvstore_testkit::require_etcd();
    let mut command = Command::new("etcdctl");
    command.args(["--endpoints", url, "--dial-timeout=30s"]).args(words.split(' '));
    Ok(ChildGuard(command.stdout(Stdio::null()).spawn()?))
}

/// Waits until the only lock satisfies `is_wanted`, and returns it. `options` are for `kv_client`.
fn wait_for_lock(port: u16, options: &[&str], is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually("the expected lock", || {
        let output = kv_client(port, &[options, &["--json", "locks"]].concat()).ok()?;
        serde_json::from_str(&output).ok().filter(&is_wanted)
    })
}

fn is_local(address: &Value) -> bool {
    address.as_str().is_some_and(|address| address.starts_with("127.0.0.1:"))
}

#[test]
fn election_through_a_gateway_shows_the_caller_and_the_gateway() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let port = cluster.port(0);
    let gateway = Gateway::start(&["--endpoints", &cluster.endpoint(0)])?;
    let _first = spawn_etcdctl(&gateway.url(), "elect primary db-1")?;
    wait_for_lock(port, &[], |_| true)?;
    let _second = spawn_etcdctl(&gateway.url(), "elect primary db-2")?;
    let lock = wait_for_lock(port, &[], |lock| lock["waiter_count"] == 1)?;
    let holder = &lock["holder"];
    assert_eq!([&lock["name"], &holder["value"]], ["primary", "db-1"]);
    assert!(is_local(&holder["address"]) && is_local(&holder["gateway"]), "{lock}");
    assert_ne!(holder["address"], holder["gateway"]);
    assert_ne!(holder["address"], lock["waiters"][0]["address"]);
    Ok(())
}

#[test]
fn locks_shows_each_user_and_member_and_both_commands_need_root() -> Result<()> {
    let mut members = new_cluster(3, set_root_password)?;
    start_all(&mut members)?;
    add_user(&members[0], "app")?;
    let port = members[0].client_port.number();
    let (root, app) = (format!("--user=root:{PASSWORD}"), format!("--user=app:{PASSWORD}"));

    // One contender uses the leader's gateway, and the requests of the other two are relayed.
    let mut contenders = Vec::new();
    for (place, (member, user)) in members.iter().zip(["app", "root", "app"]).enumerate() {
        let words = format!("--user={user}:{PASSWORD} lock app/job");
        contenders.push(spawn_etcdctl(&member.client_url(), &words)?);
        let newest = |lock: &Value| match place {
            0 => lock["holder"].clone(),
            _ => lock["waiters"][place - 1].clone(),
        };
        let lock = wait_for_lock(port, &[&root], |lock| newest(lock)["user"].is_string())?;
        let contender = newest(&lock);
        assert_eq!([&contender["user"], &contender["member"]], [user, member.name.as_str()]);
        assert!(is_local(&contender["address"]), "{lock}");
    }

    assert!(kv_client(port, &[&root, "du"])?.contains("app/job/"));
    let table = kv_client(port, &[&app, "locks", "app/"])?;
    let rows = Vec::from_iter(table.lines().skip(1).map(|row| row.contains("hidden")));
    assert_eq!(rows, [false, true, false], "{table}");
    for command in ["du", "locks"] {
        let error = kv_client(port, &[&app, command, "other/"]).unwrap_err().to_string();
        assert!(error.contains("permission denied"), "{error}");
        let error = kv_client(port, &[command]).unwrap_err().to_string();
        assert!(error.contains("the request names no user"), "{error}");
    }
    Ok(())
}

#[test]
fn new_leader_keeps_the_address_of_a_holder_and_learns_its_member_from_a_renewal() -> Result<()> {
    // An election for any other reason would make the leader forget the member too.
    let mut members = running_with_long_timeouts(3)?;
    let old = leader(&members)?;
    let survivor = (old + 1) % 3;
    let port = members[survivor].client_port.number();
    let mut client = members[survivor].client()?;
    client.call(&LeaseGrantRequest { ttl: 3_600, id: 0x1f })?;
    client.call(&PutRequest { key: "job/1f".into(), lease: 0x1f, ..PutRequest::default() })?;
    let before = wait_for_lock(port, &[], |_| true)?;
    assert!(is_local(&before["holder"]["address"]), "{before}");

    members[old].kill()?;
    let after = wait_for_lock(port, &[], |lock| lock["holder"]["member"].is_null())?;
    assert_eq!(after["holder"]["address"], before["holder"]["address"]);
    members[survivor].etcdctl(&["lease", "keep-alive", "--once", "1f"])?;
    let renewed = wait_for_lock(port, &[], |_| true)?;
    assert_eq!(renewed["holder"]["member"], members[survivor].name);
    Ok(())
}
