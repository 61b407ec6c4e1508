//! Flips a bit in the memory of a real node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::{Compare, Put, Relation, Txn};
use kvstore_local_cluster::Cluster;
use kvstore_storage::{FileDisk, salvage};
use kvstore_testkit::bit_flips::flip_in_process;
use kvstore_testkit::setup::{eventually, kv, running, stop};
use kvstore_testkit::writers::{Writers, check_nothing_is_lost};
use rustix::process::Signal;

use crate::http::page;

pub(crate) const VALUE: &str =
    "0-is-the-first-byte-of-a-value-that-is-long-enough-for-a-separate-allocation";

/// The alignment of an allocation, which selects the stored value and leaves most copies in buffers
/// alone.
pub(crate) const ALLOCATED: usize = 16;

pub(crate) fn flip_value(cluster: &Cluster, node: usize, alignment: usize) -> Result<()> {
    stop(cluster, node)?;
    let pid = cluster.pid(node)?.as_raw_nonzero().get().cast_unsigned();
    let flipped = flip_in_process(pid, &VALUE.as_bytes()[..16], alignment);
    cluster.signal(node, Signal::CONT)?;
    ensure!(flipped? > 0, "the value is not in the node's memory");
    Ok(())
}

/// Promise: Detection and repair of wrong data.
#[test]
fn leader_with_a_flipped_bit_is_repaired_without_a_failed_call() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    cluster.client()?.put("key", VALUE)?;
    cluster.wait_until_whole()?;
    let began = Instant::now();
    flip_value(&cluster, leader, ALLOCATED)?;
    let writers = Writers::start(&cluster, 3, 2, "load", Duration::from_secs(60));
    writers.wait_for(10)?;
    // This comparison holds only on the damaged node.
    let compare = Compare::value("key", Relation::Equal, VALUE.replacen('0', "1", 1));
    cluster.client()?.txn(Txn::default().when(compare).then(Put::new("key", "wrong")))?;
    for text in ["this node is quarantined", "this node is repaired", "kept this node's files"] {
        cluster.wait_for_line(leader, began, |line| line.contains(text))?;
    }
    writers.wait_for(10)?;
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    for node in 0..3 {
        let read = kv(&cluster, node, "get --stale key")?;
        ensure!(read.text().trim_end() == VALUE, "node {node}: {read:?}");
        let count = format!("\nkvstore_quarantines_total {}\n", u8::from(node == leader));
        eventually("the alarm ends", || {
            let (_, metrics) = page(cluster.port(node), "/metrics").ok()?;
            (metrics.contains(&count) && metrics.contains("\nkvstore_corruption_alarm 0\n"))
                .then_some(())
        })?;
    }
    let evidence = tempfile::tempdir()?;
    for file in std::fs::read_dir(cluster.data(leader))? {
        let file = file?;
        if let Some(name) = file.file_name().to_string_lossy().strip_suffix(".quarantined") {
            std::fs::copy(file.path(), evidence.path().join(name))?;
        }
    }
    let kept = salvage(&mut FileDisk::read_only(evidence.path())?)?;
    ensure!(kept.entries.len() > 10, "the copies hold the log from before the repair");
    check_nothing_is_lost(&cluster, leader, &written)
}

#[test]
fn only_node_with_a_flipped_bit_is_not_ready_and_raises_the_alarm() -> Result<()> {
    let (mut cluster, _) = running(1)?;
    cluster.client()?.put("key", VALUE)?;
    let began = Instant::now();
    flip_value(&cluster, 0, ALLOCATED)?;
    cluster.wait_for_line(0, began, |line| line.contains("does not match its digest"))?;
    ensure!(page(cluster.port(0), "/readyz")? == (503, "quarantined".to_owned()));
    ensure!(page(cluster.port(0), "/livez")? == (503, "quarantined".to_owned()));
    ensure!(page(cluster.port(0), "/metrics")?.1.contains("\nkvstore_corruption_alarm 1\n"));

    // The files are intact, so the restart that `/livez` asks for repairs the node.
    cluster.signal(0, Signal::TERM)?;
    cluster.wait_for_exit(0)?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "get key")?.text().trim_end() == VALUE);
    ensure!(page(cluster.port(0), "/livez")? == (200, "ok".to_owned()));
    Ok(())
}

/// Each write of the log includes the earlier records of its first page, from a copy in memory.
#[test]
fn flipped_bit_does_not_reach_the_records_that_are_already_on_disk() -> Result<()> {
    let (mut cluster, _) = running(1)?;
    let client = cluster.client()?;
    // A failed transaction leaves its value only in the log, so the node is not quarantined and
    // keeps writing.
    let compare = Compare::value("key", Relation::Equal, "absent");
    client.txn(Txn::default().when(compare).then(Put::new("key", VALUE)))?;
    flip_value(&cluster, 0, 1)?;
    client.put("other", "value")?;
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "get other")?.text().trim_end() == "value");
    Ok(())
}
