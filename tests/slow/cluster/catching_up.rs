//! Measures what a node is sent after it was briefly away.

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{bootstrapped, eventually, kv};
use rustix::process::Signal;

use crate::http::Scrape;

const VALUE_BYTES: usize = 256 << 10;

/// Returns the size of the messages that `node` has received from its peers since it started. The
/// kernel's counters would miss the bytes of a link that has since been replaced.
fn received_bytes(cluster: &Cluster, node: usize) -> Result<u64> {
    let mut samples = Scrape::of(cluster, node)?.samples;
    samples.retain(|name, _| name.starts_with("kvstore_peer_received_bytes_total"));
    Ok(samples.values().sum::<f64>() as u64)
}

#[test]
fn node_that_missed_some_writes_and_a_snapshot_is_sent_only_those_writes() -> Result<()> {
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
