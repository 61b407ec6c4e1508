//! Measures what a node is sent after it was briefly away.

use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{bootstrapped, eventually, kv, run};
use rustix::process::Signal;

const VALUE_BYTES: usize = 256 << 10;

/// Returns the bytes that have arrived on the open TCP connections of `node`, as counted by the
/// kernel.
fn received_bytes(cluster: &Cluster, node: usize) -> Result<u64> {
    let mut command = Command::new("ss");
    command.args(["--tcp", "--info", "--numeric", "--processes", "--oneline"]);
    let sockets = run(command, b"")?;
    let owner = format!("pid={},", cluster.pid(node)?.as_raw_nonzero());
    let fields =
        sockets.text().lines().filter(|line| line.contains(&owner)).flat_map(str::split_whitespace);
    fields
        .filter_map(|field| field.strip_prefix("bytes_received:"))
        .map(|bytes| Ok(bytes.parse::<u64>()?))
        .sum()
}

#[test]
fn node_that_missed_some_writes_and_a_snapshot_is_sent_only_those_writes() -> Result<()> {
    require_program("ss");
    let mut cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    let put = |number: usize| client.put(format!("key{number}"), "x".repeat(VALUE_BYTES)).map(drop);
    let wait_for_log = |cluster: &Cluster, node: usize| {
        let committed = cluster.status(cluster.wait_until_whole()?)?.commit;
        eventually("the node catches up", || {
            cluster.status(node).ok().filter(|status| status.applied >= committed)
        })
    };
    (0..60).try_for_each(put)?;
    let away = (cluster.wait_until_whole()? + 1) % 3;
    wait_for_log(&cluster, away)?;
    cluster.signal(away, Signal::KILL)?;
    cluster.wait_for_exit(away)?;
    // 6 MiB is more than a leader caches.
    (60..84).try_for_each(put)?;
    for node in (0..3).filter(|node| *node != away) {
        ensure!(kv(&cluster, node, "snapshot")?.status == 0);
    }
    cluster.start(away)?;
    wait_for_log(&cluster, away)?;
    let missed = 24 * VALUE_BYTES as u64;
    let received = received_bytes(&cluster, away)?;
    ensure!(
        (missed..2 * missed).contains(&received),
        "{received} bytes arrived for {missed} missed ones"
    );
    Ok(())
}
