//! The eight requirements of the quest. The tests of `kvstore` and those of the small node both
//! include this file, so it uses only signals, the logs and a client's command line.

use std::process::ExitStatus;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use rustix::process::Signal;

/// The client program of the store under test.
pub(crate) trait Client {
    /// Runs the client with the port of `node` and these arguments, and returns what it prints.
    fn run(cluster: &Cluster, node: usize, words: &str) -> Result<String>;

    /// Returns the value of `key` from `node` itself, and not from a node that it redirects to.
    fn get_from(cluster: &Cluster, node: usize, key: &str) -> Result<String>;
}

/// Checks all requirements on three new nodes, of which the first leads term 1. It ends that node
/// with `signal`, and returns its exit status.
pub(crate) fn check<C: Client>(mut cluster: Cluster, signal: Signal) -> Result<ExitStatus> {
    put::<C>(&cluster, 0, &["key1 value1", "key2 value2", "key3 value3"])?;
    let struck = Instant::now();
    let leader = fail_over(&mut cluster, 0, signal)?;
    let status = cluster.wait_for_exit(0)?;
    put::<C>(&cluster, leader, &["key4 value4", "key5 value5"])?;
    let follower = 3 - leader;
    check_all::<C>(&cluster, follower)?;
    write_twice::<C>(&cluster, follower)?;
    return_of_the_old_leader::<C>(&mut cluster, leader, struck)?;
    stop_and_continue::<C>(&mut cluster, leader)?;
    Ok(status)
}

fn put<C: Client>(cluster: &Cluster, node: usize, pairs: &[&str]) -> Result<()> {
    for pair in pairs {
        let printed = C::run(cluster, node, &format!("put {pair}"))?;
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
fn check_all<C: Client>(cluster: &Cluster, node: usize) -> Result<()> {
    for number in 1..=5 {
        let value = C::get_from(cluster, node, &format!("key{number}"))?;
        ensure!(value == format!("value{number}"), "key{number} is {value:?}");
    }
    Ok(())
}

/// Checks that a retried write is not applied again, which would undo another client's write in
/// between.
fn write_twice<C: Client>(cluster: &Cluster, node: usize) -> Result<()> {
    let line = "--client-id shop --seq 7 put once first";
    let first = C::run(cluster, node, line)?;
    put::<C>(cluster, node, &["once second"])?;
    let again = C::run(cluster, node, line)?;
    ensure!(first == "OK\n" && again == "OK (cached)\n", "{first:?}, then {again:?}");
    let value = C::run(cluster, node, "get once")?;
    ensure!(value == "second\n", "the duplicate was applied again: {value:?}");
    Ok(())
}

/// Restarts the old leader, and checks that it has stepped down: after the restart, or before it
/// exited if it transferred its leadership.
fn return_of_the_old_leader<C: Client>(
    cluster: &mut Cluster,
    leader: usize,
    struck: Instant,
) -> Result<()> {
    let restarted = Instant::now();
    cluster.start(0)?;
    let line = cluster.wait_for_line(0, struck, |line| line.contains("stepping down"))?;
    ensure!(line.text.contains("term=1 new_term=2"), "both terms are to be named: {}", line.text);
    wait_until_follows(cluster, 0, leader, restarted)?;
    check_all::<C>(cluster, 0)?;
    ensure_no_election(cluster, restarted)
}

fn stop_and_continue<C: Client>(cluster: &mut Cluster, leader: usize) -> Result<()> {
    let next = fail_over(cluster, leader, Signal::STOP)?;
    put::<C>(cluster, next, &["key6 value6"])?;
    let continued = Instant::now();
    cluster.signal(leader, Signal::CONT)?;
    cluster.wait_for_line(leader, continued, |line| line.contains("stepping down"))?;
    wait_until_follows(cluster, leader, next, continued)?;
    for node in 0..3 {
        check_all::<C>(cluster, node)?;
        ensure!(C::get_from(cluster, node, "key6")? == "value6", "node {} lacks key6", node + 1);
    }
    ensure_no_election(cluster, continued)
}

fn ensure_no_election(cluster: &mut Cluster, since: Instant) -> Result<()> {
    let elections = cluster.lines_since(since, |line| line.contains("election started"));
    ensure!(elections.is_empty(), "the old leader's return caused an election: {elections:?}");
    Ok(())
}
