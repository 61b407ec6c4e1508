//! Runs etcdctl's commands against the gateway.

use std::assert_matches;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    CampaignRequest, LeaseGrantRequest, LockRequest, RangeRequest, ResignRequest, UnlockRequest,
};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{
    bootstrapped, bootstrapped_with, eventually, kv_client, program, run, running,
};
use rustix::process::Signal;
use serde_json::Value;

use super::Process;
use crate::harness::{Gateway, kill_leader};
use crate::session::{CHEAP_HASHES, Session};

/// Runs etcdctl against one gateway. Each method takes the arguments as one space-separated string.
struct Etcdctl(Gateway);

impl Etcdctl {
    fn new(cluster: &Cluster) -> Result<Self> {
        Gateway::start(cluster).map(Self)
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new("etcdctl");
        command.args(["--endpoints", &self.0.url(), "--dial-timeout=50s", "--command-timeout=50s"]);
        command.args(words.split(' '));
        command
    }

    fn start(&self, words: &str) -> Result<Process> {
        Process::start(self.command(words))
    }

    /// Returns stdout and stderr of a command that must succeed.
    fn output(&self, words: &str) -> Result<String> {
        let mut process = self.start(words)?;
        process.finish().with_context(|| format!("etcdctl {words}"))?;
        Ok(process.output().join("\n"))
    }

    fn json(&self, words: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.output(&format!("--write-out=json {words}"))?)?)
    }

    /// Checks that a command fails with a message that contains `text`.
    fn expect_error(&self, words: &str, text: &str) -> Result<()> {
        let output = run(self.command(words), b"")?;
        ensure!(output.status != 0 && output.stderr.contains(text), "etcdctl {words}: {output:?}");
        Ok(())
    }

    /// Grants a lease, and returns its id in hexadecimal.
    fn grant(&self, seconds: u32) -> Result<String> {
        let granted = self.json(&format!("lease grant {seconds}"))?;
        Ok(format!("{:016x}", granted["ID"].as_i64().context("no lease id")?))
    }

    /// Waits until a lock or an election has `count` participants.
    fn wait_for_queue(&self, name: &str, count: u64) -> Result<()> {
        eventually(&format!("{count} keys under {name}/"), || {
            (self.json(&format!("get --prefix {name}/")).ok()?["count"] == count).then_some(())
        })
    }
}

#[test]
fn etcdctl_watch_resumes_after_the_end_of_its_token_and_ends_after_a_removal() -> Result<()> {
    require_program("etcdctl");
    let cluster = bootstrapped_with(1, &CHEAP_HASHES)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    etcdctl.output("user add root:root-secret")?;
    etcdctl.output("auth enable")?;
    let mut root = Session::log_in(etcdctl.0.client()?, "root")?;
    root.add_user("a", &["read key"])?;
    for command in ["get key", "watch key"] {
        etcdctl.expect_error(command, "etcdserver: user name is empty")?;
    }
    etcdctl.expect_error(
        "--user=a:wrong get key",
        "authentication failed, invalid user ID or password",
    )?;
    etcdctl.expect_error("--user=a:a-secret put key value", "etcdserver: permission denied")?;
    let mut watch = etcdctl.start("--user=a:a-secret watch --rev=1 key")?;
    root.run("put key before")?;
    watch.wait_for("before")?;

    // This ends all tokens, but keeps the passwords.
    root.run_all("auth disable; auth enable; login root root-secret; put key after")?;
    watch.wait_for("after")?;

    root.run("user delete a")?;
    watch.wait_for("authentication failed").map(drop)
}

#[test]
fn etcdctl_reads_writes_and_compacts() -> Result<()> {
    kvstore_testkit::require_etcd();
    let (mut cluster, _) = running(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let first = etcdctl.json("put a 1")?["header"]["revision"].as_i64().context("no revision")?;
    assert_eq!(etcdctl.output("put b 2")?, "OK");
    assert_eq!(etcdctl.output("put a 3 --prev-kv")?, "OK\na\n1");
    kill_leader(&mut cluster)?;

    assert_eq!(etcdctl.output("get a")?, "a\n3");
    assert_eq!(etcdctl.output("get a --consistency=s --print-value-only")?, "3");
    assert_eq!(etcdctl.output(&format!("get a --rev={first}"))?, "a\n1");
    assert_eq!(etcdctl.output("get a c --sort-by=MODIFY --limit=1")?, "b\n2");
    assert_eq!(etcdctl.output("get a --from-key --keys-only --order=DESCEND")?, "b\n\na\n");

    let txn = b"value(\"a\") = \"3\"\n\nput c 4\nget c\n\ndel a\n\n";
    assert_eq!(run(etcdctl.command("txn"), txn)?.text(), "SUCCESS\n\nOK\n\nc\n4\n");
    assert_eq!(etcdctl.output("del a c --range --prev-kv")?, "2\na\n3\nb\n2");

    let next = first + 1;
    assert_eq!(
        etcdctl.output(&format!("compaction {next}"))?,
        format!("compacted revision {next}")
    );
    etcdctl
        .expect_error(&format!("get a --rev={first}"), "required revision has been compacted")?;
    etcdctl.expect_error("get a --rev=1000", "required revision is a future revision")
}

#[test]
fn etcdctl_watch_and_keep_alive_continue_through_a_leader_kill() -> Result<()> {
    require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let lease = etcdctl.grant(20)?;
    let mut keep_alive = etcdctl.start(&format!("lease keep-alive {lease}"))?;
    let renewed = format!("lease {lease} keepalived with TTL(20)");
    keep_alive.wait_for(&renewed)?;
    let start = &etcdctl.json(&format!("put key before --lease={lease}"))?["header"]["revision"];
    let mut watch = etcdctl.start(&format!("watch key --prev-kv --rev={start}"))?;
    watch.wait_for("before")?;

    kill_leader(&mut cluster)?;
    keep_alive.output();
    keep_alive.wait_for(&renewed)?;
    assert_eq!(etcdctl.output("lease list")?, format!("found 1 leases\n{lease}"));
    let remaining = etcdctl.output(&format!("lease timetolive {lease} --keys"))?;
    assert!(
        remaining.contains("TTL(20s)") && remaining.ends_with("attached keys([key])"),
        "{remaining}"
    );

    assert_eq!(etcdctl.output(&format!("lease revoke {lease}"))?, format!("lease {lease} revoked"));
    etcdctl.expect_error(&format!("lease revoke {lease}"), "requested lease not found")?;
    etcdctl.output("put key after")?;
    watch.wait_for("after")?;
    let events = ["PUT\nkey\nbefore", "DELETE\nkey\nbefore\nkey\n", "PUT\nkey\nafter"];
    assert_eq!(watch.output().join("\n"), events.join("\n"));
    Ok(())
}

#[test]
fn etcdctl_lock_and_kv_client_lock_exclude_each_other() -> Result<()> {
    require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let mut holder = etcdctl.start("lock job --ttl=600")?;
    holder.wait_for("job/")?;
    kill_leader(&mut cluster)?;
    let attempt = kv_client(
        &cluster,
        0,
        &["--json", "--timeout-ms", "20000", "lock", "job", "--no-wait", "--", "true"],
    )?;
    assert_eq!(attempt.json()["error"], "lock_held");
    holder.signal(Signal::INT)?;
    holder.finish()?;

    // The holder creates this file just before it releases the lock, and the waiter fails without
    // it.
    let released = cluster.directory().join("released");
    let mut command = Command::new(program().with_file_name("kv_client"));
    command.args([
        "--port",
        &cluster.port(0).to_string(),
        "--timeout-ms",
        "20000",
        "lock",
        "job",
        "--",
    ]);
    command.args(["sh", "-c", r#"echo holding; read line; touch "$0""#]).arg(&released);
    let mut holder = Process::start(command)?;
    holder.wait_for("holding")?;
    let mut command = etcdctl.command("lock job --ttl=600 -- test -e");
    command.arg(&released);
    let mut waiter = Process::start(command)?;
    etcdctl.wait_for_queue("job", 2)?;
    kill_leader(&mut cluster)?;
    holder.send_line("release")?;
    holder.finish()?;
    waiter.finish()
}

#[test]
fn lock_service_etcdctl_and_kv_client_take_turns_through_leader_kills() -> Result<()> {
    require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let mut client = etcdctl.0.client()?;
    for id in [1, 2] {
        client.call(&LeaseGrantRequest { id, ttl: 600 })?;
    }
    let first = client.call(&LockRequest { name: "job".into(), lease: 1 })?;
    let mut second = etcdctl.start("lock job --ttl=600")?;
    etcdctl.wait_for_queue("job", 2)?;
    let mut third = client.open()?;
    client.send(
        &mut third,
        &CampaignRequest { name: "job".into(), lease: 2, value: "third".into() },
    )?;
    etcdctl.wait_for_queue("job", 3)?;
    let mut command = Command::new(program().with_file_name("kv_client"));
    command.args([
        "--port",
        &cluster.port(0).to_string(),
        "--timeout-ms",
        "20000",
        "lock",
        "job",
        "--",
    ]);
    command.args(["sh", "-c", "echo token $KVSTORE_LOCK_TOKEN; read line"]);
    let mut fourth = Process::start(command)?;
    etcdctl.wait_for_queue("job", 4)?;

    kill_leader(&mut cluster)?;
    assert!(second.output().is_empty(), "{}", second.tail());
    client.call(&UnlockRequest { key: first.key })?;
    second.wait_for("job/")?;
    let mut fifth = client.open()?;
    client.send(&mut fifth, &LockRequest { name: "job".into(), lease: 1 })?;
    etcdctl.wait_for_queue("job", 4)?;
    kill_leader(&mut cluster)?;
    second.signal(Signal::INT)?;
    let leader = client.receive(&mut third)?.and_then(|won| won.leader).context("no leader")?;
    assert!(fourth.output().is_empty(), "{}", fourth.tail());
    let token = leader.rev;
    client.call(&ResignRequest { leader: Some(leader) })?;
    fourth.wait_for(&format!("token {}", token + 1))?;
    fourth.send_line("release")?;

    // The Lock service granted the lock at a revision at which every older key had gone.
    let granted =
        client.receive(&mut fifth)?.and_then(|granted| granted.header).context("no response")?;
    let queue = RangeRequest { key: "job/".into(), range_end: "job0".into(), ..Default::default() };
    let pairs = client.call(&RangeRequest { revision: granted.revision, ..queue })?.kvs;
    assert_matches!(&pairs[..], [only] if only.key == "job/1" && only.create_revision > token + 1);
    second.finish()?;
    fourth.finish()
}

#[test]
fn etcdctl_elect_keeps_its_leader_until_it_resigns() -> Result<()> {
    require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let mut first = etcdctl.start("elect primary first")?;
    first.wait_for("first")?;
    let mut observer = etcdctl.start("elect --listen primary")?;
    observer.wait_for("first")?;
    let mut second = etcdctl.start("elect primary second")?;
    etcdctl.wait_for_queue("primary", 2)?;

    kill_leader(&mut cluster)?;
    etcdctl.wait_for_queue("primary", 2)?;
    assert!(second.output().is_empty(), "{}", second.tail());
    first.signal(Signal::INT)?;
    first.finish()?;
    second.wait_for("second")?;
    observer.wait_for("second").map(drop)
}

#[test]
fn idle_etcdctl_watch_lock_and_election_survive_their_gateway() -> Result<()> {
    require_program("etcdctl");
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("job/holder", "")?;
    client.put("primary/leader", "")?;
    let mut etcdctl = Etcdctl::new(&cluster)?;
    let mut watch = etcdctl.start("watch idle --rev=1")?;
    let mut waiter = etcdctl.start("lock job --ttl=600")?;
    let mut standby = etcdctl.start("elect primary standby")?;
    for signal in [Signal::TERM, Signal::KILL] {
        eventually("three watches", || {
            let resources = cluster.status(0).ok()?.resources;
            resources
                .iter()
                .any(|resource| resource.name == "watches" && resource.used == 3)
                .then_some(())
        })?;
        client.put("other", "")?;
        etcdctl = Etcdctl(etcdctl.0.restart(&cluster, signal)?);
    }
    client.put("idle", "changed")?;
    watch.wait_for("changed")?;
    client.delete("job/holder")?;
    waiter.wait_for("job/")?;
    client.delete("primary/leader")?;
    standby.wait_for("standby").map(drop)
}

#[test]
fn etcdctl_inspects_the_cluster_and_moves_its_leader() -> Result<()> {
    require_program("etcdctl");
    let cluster = bootstrapped(3)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    let url = etcdctl.0.url();
    assert!(etcdctl.output("endpoint health")?.starts_with(&format!("{url} is healthy")));
    let status = &etcdctl.json("endpoint status")?[0]["Status"];
    assert_eq!((&status["version"], &status["leader"]), (&"3.6.4".into(), &1.into()));

    let members = etcdctl.output("member list")?;
    assert_eq!(members.lines().count(), 3, "{members}");
    for (line, id) in members.lines().zip(1..) {
        assert!(line.starts_with(&format!("{id}, started, ")) && line.contains(&url), "{members}");
    }
    assert!(etcdctl.output("move-leader 2")?.starts_with("Leadership transferred"));
    assert_eq!(cluster.wait_until_whole()?, 1);
    assert_eq!(etcdctl.json("endpoint status")?[0]["Status"]["leader"], 2);

    assert_eq!(etcdctl.output("alarm list")?, "");
    assert_eq!(etcdctl.output("defrag")?, format!("Finished defragmenting etcd member[{url}]"));
    Ok(())
}

#[test]
fn etcdctl_shows_the_replacement_for_an_unsupported_command() -> Result<()> {
    require_program("etcdctl");
    let cluster = bootstrapped(1)?;
    let etcdctl = Etcdctl::new(&cluster)?;
    etcdctl.expect_error("member remove 1", "Unimplemented")?;
    etcdctl.expect_error("member remove 1", "change the members at a node")?;
    assert_eq!(etcdctl.output("user list")? + &etcdctl.output("role list")?, "");
    assert_eq!(etcdctl.output("auth disable")?, "Authentication Disabled");
    // A client that is configured with a password continues without authentication.
    assert!(etcdctl.output("--user=name:password put key value")?.ends_with("OK"));
    Ok(())
}
