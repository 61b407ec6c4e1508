//! Checks that a write is applied only once when it is retried from another process, at another
//! leader, or after a restart.

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{bootstrapped, kv};
use rustix::process::Signal;

const WRITE: &str = "--client-id shop --seq 3 put stock 10";
const COMPARE: &str = "--client-id shop --seq 4 cas stock 10 9";
const DELETE: &str = "--client-id shop --seq 5 delete nothing";

/// Promise: Exactly-once writes.
#[test]
fn write_retried_after_failover_and_full_restart_is_applied_once() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    expect(&cluster, 0, WRITE, 0, "OK\n")?;
    expect(&cluster, 1, COMPARE, 0, "OK\n")?;
    expect(&cluster, 2, DELETE, 1, "")?;
    expect(&cluster, 0, "put stock 500", 0, "OK\n")?;
    all_are_cached(&cluster, 2)?;

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    all_are_cached(&cluster, 1)?;
    all_are_cached(&cluster, 2)?;

    for node in [1, 2] {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
    }
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    for node in 0..3 {
        all_are_cached(&cluster, node)?;
    }
    let reused = kv(&cluster, 1, "--client-id shop --seq 3 put stock 11")?;
    ensure!(reused.status == 4 && reused.stderr.contains("seq reused"), "{reused:?}");
    expect(&cluster, 0, "get stock", 0, "500\n")
}

#[test]
fn close_retried_after_failover_is_cached_and_spares_a_newer_session() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    expect(&cluster, 0, WRITE, 0, "OK\n")?;
    let close = "--client-id admin --seq 1 session close shop";
    let closed = kv(&cluster, 0, &format!("--json {close}"))?.json();
    ensure!(closed["existed"] == true && closed["cached"] == false, "{closed}");
    expect(&cluster, 1, "session close shop", 0, "OK (no such session)\n")?;
    expect(&cluster, 2, WRITE, 0, "OK\n")?;

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let again = kv(&cluster, 1, &format!("--json {close}"))?.json();
    ensure!(again["existed"] == true && again["cached"] == true, "{again}");
    expect(&cluster, 2, WRITE, 0, "OK (cached)\n")?;
    let own = kv(&cluster, 1, "--client-id shop --seq 9 session close shop")?;
    ensure!(own.status == 4 && own.stderr.contains("cannot close itself"), "{own:?}");
    ensure!(!own.stderr.contains("version"), "{own:?}");
    Ok(())
}

fn expect(cluster: &Cluster, node: usize, words: &str, status: i32, stdout: &str) -> Result<()> {
    let ended = kv(cluster, node, words)?;
    ensure!((ended.status, ended.text()) == (status, stdout), "{words}: {ended:?}");
    Ok(())
}

/// Checks that each retry gets the cached original result, and does not overwrite the value written
/// since.
fn all_are_cached(cluster: &Cluster, node: usize) -> Result<()> {
    expect(cluster, node, WRITE, 0, "OK (cached)\n")?;
    for (words, status) in [(COMPARE, 0), (DELETE, 1)] {
        let ended = kv(cluster, node, &format!("--json {words}"))?;
        ensure!(ended.status == status, "{words}: {ended:?}");
        ensure!(ended.json()["cached"] == true, "{words}: {ended:?}");
    }
    expect(cluster, node, "get stock", 0, "500\n")
}
