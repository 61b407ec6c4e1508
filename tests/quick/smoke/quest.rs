//! Checks the eight requirements of the quest on `kvstore`, with SIGKILL and with SIGTERM.

use std::process::ExitStatus;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{answered_by, bootstrapped, kv};
use rustix::process::Signal;

/// Promise: Automatic failover.
#[test]
fn quest_passes_with_sigkill() -> Result<()> {
    check(bootstrapped(3)?, Signal::KILL).map(drop)
}

#[test]
fn quest_passes_with_sigterm() -> Result<()> {
    let status = check(bootstrapped(3)?, Signal::TERM)?;
    ensure!(status.success(), "the leader exited with {status}");
    Ok(())
}

/// Runs `kv_client` with the port of `node` and these arguments, and returns what it prints.
fn run(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
    let ended = kv(cluster, node, words)?;
    ensure!(ended.status == 0, "{words}: {ended:?}");
    Ok(ended.text().to_owned())
}

/// Returns the value of `key` from `node` itself, and not from a node that it redirects to.
fn get_from(cluster: &Cluster, node: usize, key: &str) -> Result<String> {
    let object = answered_by(cluster, node, &format!("--json get {key}"))?;
    Ok(object["value"].as_str().with_context(|| format!("{key}: {object}"))?.to_owned())
}

/// Checks all requirements on three new nodes, of which the first leads term 1. It ends that node
/// with `signal`, and returns its exit status.
fn check(mut cluster: Cluster, signal: Signal) -> Result<ExitStatus> {
    put(&cluster, 0, &["key1 value1", "key2 value2", "key3 value3"])?;
    let struck = Instant::now();
    let leader = fail_over(&mut cluster, 0, signal)?;
    let status = cluster.wait_for_exit(0)?;
    put(&cluster, leader, &["key4 value4", "key5 value5"])?;
    let follower = 3 - leader;
    check_all(&cluster, follower)?;
    write_twice(&cluster, follower)?;
    return_of_the_old_leader(&mut cluster, leader, struck)?;
    stop_and_continue(&mut cluster, leader)?;
    Ok(status)
}

fn put(cluster: &Cluster, node: usize, pairs: &[&str]) -> Result<()> {
    for pair in pairs {
        let printed = run(cluster, node, &format!("put {pair}"))?;
        ensure!(printed == "OK\n", "put {pair}: {printed:?}");
    }
    Ok(())
}

/// Sends `signal` to the leader, checks that the logs show an election, and returns the new leader.
fn fail_over(cluster: &mut Cluster, leader: usize, signal: Signal) -> Result<usize> {
    let struck = Instant::now();
    cluster.signal(leader, signal)?;
    let elected = cluster.wait_for(struck, |line| line.text.contains("elected leader"))?;
    let next = elected.node;
    ensure!(next != leader, "the leader that was struck was elected");
    cluster.wait_for_line(next, struck, |line| line.contains("election started"))?;
    for word in
        [format!("id={} ", next + 1), format!("port={} ", cluster.port(next)), "term=".into()]
    {
        ensure!(elected.text.contains(&word), "{word} is not in {}", elected.text);
    }
    wait_until_follows(cluster, 3 - leader - next, next, struck)?;
    Ok(next)
}

fn wait_until_follows(
    cluster: &mut Cluster,
    node: usize,
    leader: usize,
    since: Instant,
) -> Result<()> {
    let wanted = format!("new leader id={}", leader + 1);
    cluster.wait_for_line(node, since, |line| line.contains(&wanted)).map(drop)
}

/// Checks that `node` serves all five keys itself.
fn check_all(cluster: &Cluster, node: usize) -> Result<()> {
    for number in 1..=5 {
        let value = get_from(cluster, node, &format!("key{number}"))?;
        ensure!(value == format!("value{number}"), "key{number} is {value:?}");
    }
    Ok(())
}

/// Checks that a retried write is not applied again, which would undo another client's write in
/// between.
fn write_twice(cluster: &Cluster, node: usize) -> Result<()> {
    let line = "--client-id shop --seq 7 put once first";
    let first = run(cluster, node, line)?;
    put(cluster, node, &["once second"])?;
    let again = run(cluster, node, line)?;
    ensure!(first == "OK\n" && again == "OK (cached)\n", "{first:?}, then {again:?}");
    let value = run(cluster, node, "get once")?;
    ensure!(value == "second\n", "the duplicate was applied again: {value:?}");
    Ok(())
}

/// Restarts the old leader, and checks that it has stepped down: after the restart, or before it
/// exited if it transferred its leadership.
fn return_of_the_old_leader(cluster: &mut Cluster, leader: usize, struck: Instant) -> Result<()> {
    let restarted = Instant::now();
    cluster.start(0)?;
    let line = cluster.wait_for_line(0, struck, |line| line.contains("stepping down"))?;
    ensure!(line.text.contains("term=1 new_term=2"), "both terms are to be named: {}", line.text);
    wait_until_follows(cluster, 0, leader, restarted)?;
    check_all(cluster, 0)?;
    ensure_no_election(cluster, restarted)
}

fn stop_and_continue(cluster: &mut Cluster, leader: usize) -> Result<()> {
    let next = fail_over(cluster, leader, Signal::STOP)?;
    put(cluster, next, &["key6 value6"])?;
    let continued = Instant::now();
    cluster.signal(leader, Signal::CONT)?;
    cluster.wait_for_line(leader, continued, |line| line.contains("stepping down"))?;
    wait_until_follows(cluster, leader, next, continued)?;
    for node in 0..3 {
        check_all(cluster, node)?;
        ensure!(get_from(cluster, node, "key6")? == "value6", "node {} lacks key6", node + 1);
    }
    ensure_no_election(cluster, continued)
}

fn ensure_no_election(cluster: &mut Cluster, since: Instant) -> Result<()> {
    let elections = cluster.lines_since(since, |line| line.contains("election started"));
    ensure!(elections.is_empty(), "the old leader's return caused an election: {elections:?}");
    Ok(())
}
