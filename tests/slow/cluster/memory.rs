//! Tests how a node learns its memory limit, and the ways back for one whose data does not fit.

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::lxc::Meminfo;
use kvstore_testkit::setup::{CALM, bootstrapped, eventually, kv, prepared_with};
use rustix::process::Signal;

use crate::http::page;

const MIB: u64 = 1 << 20;
const WARNING: &str = "which probably does not fit in this node's 64.0 MiB of memory";

fn limit_mib(cluster: &Cluster) -> Result<u64> {
    let (_, metrics) = page(cluster.port(0), "/metrics")?;
    let sample = metrics.lines().find_map(|line| line.strip_prefix("kvstore_memory_limit_bytes "));
    Ok(sample.context("no sample")?.parse::<u64>()? / MIB)
}

/// Starts a cluster of one node that sees `meminfo`.
fn start_in(meminfo: &Meminfo, options: &[&str]) -> Result<Cluster> {
    let mut cluster = prepared_with(1, &[&CALM, options].concat())?;
    cluster.start_as(0, meminfo.wrap(&cluster.command(0)))?;
    cluster.wait_until_whole()?;
    Ok(cluster)
}

#[test]
fn limit_in_meminfo_is_followed_unless_a_flag_sets_one() -> Result<()> {
    let meminfo = Meminfo::create(256 * MIB)?;
    // This node starts first, so it would also be the first to read the file again.
    let with_flag = start_in(&meminfo, &["--max-memory-bytes", &(1024 * MIB).to_string()])?;
    let mut measuring = start_in(&meminfo, &[])?;
    let quota_is_57_mib = |cluster: &Cluster| {
        cluster.status(0).is_ok_and(|status| status.quota.quota_bytes == 57 * MIB).then_some(())
    };
    eventually("the quota for 256 MiB", || quota_is_57_mib(&measuring))?;
    assert_eq!([limit_mib(&measuring)?, limit_mib(&with_flag)?], [256, 1024]);

    // No node fits in this.
    let since = Instant::now();
    meminfo.set(MIB)?;
    for text in ["limit has changed from 256.0 MiB to 1.0 MiB", "the memory is nearly full"] {
        measuring.wait_for_line(0, since, |line| line.contains(text))?;
    }
    assert_eq!([limit_mib(&measuring)?, limit_mib(&with_flag)?], [1, 1024]);
    quota_is_57_mib(&measuring).context("the quota has changed")
}

#[test]
fn node_serves_while_a_read_of_meminfo_blocks() -> Result<()> {
    let meminfo = Meminfo::create(256 * MIB)?;
    let path = meminfo.path();
    fs::remove_file(&path)?;
    ensure!(Command::new("mkfifo").arg(&path).status()?.success());
    // Only the read at the start gets a response.
    thread::spawn(move || fs::write(path, Meminfo::text(256 * MIB)));
    let cluster = start_in(&meminfo, &[])?;
    cluster.client()?.put("key", "value")?;
    assert_eq!(limit_mib(&cluster)?, 256);
    Ok(())
}

/// Starts three nodes, and fills their history with 50 MiB.
fn with_long_history() -> Result<Cluster> {
    let cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    for _ in 0..100 {
        client.put("key", vec![b'v'; 512 << 10])?;
    }
    cluster.wait_until_whole()?;
    Ok(cluster)
}

fn stop_last(cluster: &mut Cluster) -> Result<()> {
    cluster.signal(2, Signal::TERM)?;
    cluster.wait_for_exit(2).map(drop)
}

/// Starts the last node with 64 MiB. Returns whether it has warned that its data does not fit.
fn start_last_small(cluster: &mut Cluster) -> Result<bool> {
    let since = Instant::now();
    let mut command = cluster.command(2);
    command.args(["--join", "--max-memory-bytes", &(64 * MIB).to_string()]);
    cluster.start_as(2, command)?;
    // The node logs this after the warning. The line that `start_as` awaits can overtake both.
    cluster.wait_for_line(2, since, |line| line.contains("new leader"))?;
    cluster.wait_until_whole()?;
    Ok(!cluster.lines_since(since, |line| line.contains(WARNING)).is_empty())
}

/// Runs the commands of `docs/troubleshooting.md#kvstorememorynearlimit`.
fn shorten_history(cluster: &Cluster, running: &[usize]) -> Result<()> {
    ensure!(kv(cluster, 0, "history --max-bytes 1000000")?.status == 0);
    take_snapshots(cluster, running)
}

fn take_snapshots(cluster: &Cluster, nodes: &[usize]) -> Result<()> {
    for node in nodes {
        let output = kv(cluster, *node, "snapshot")?;
        ensure!(output.status == 0, "{output:?}");
    }
    Ok(())
}

#[test]
fn node_warns_of_data_that_does_not_fit_until_the_history_is_shorter() -> Result<()> {
    let mut cluster = with_long_history()?;
    take_snapshots(&cluster, &[2])?;
    stop_last(&mut cluster)?;
    ensure!(start_last_small(&mut cluster)?, "there was no warning");
    ensure!(cluster.status(2)?.quota.stored_bytes > 45 * MIB, "the node has dropped history");

    stop_last(&mut cluster)?;
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    shorten_history(&cluster, &[0, 1, 2])?;
    stop_last(&mut cluster)?;
    ensure!(!start_last_small(&mut cluster)?, "the node still warns");
    Ok(())
}

#[test]
fn node_whose_log_does_not_fit_is_replaced_after_the_history_is_shorter() -> Result<()> {
    let mut cluster = with_long_history()?;
    stop_last(&mut cluster)?;
    ensure!(start_last_small(&mut cluster)?, "there was no warning");
    stop_last(&mut cluster)?;

    shorten_history(&cluster, &[0, 1])?;
    fs::remove_dir_all(cluster.data(2))?;
    ensure!(kv(&cluster, 0, "member replace 3")?.status == 0);
    start_last_small(&mut cluster)?;
    stop_last(&mut cluster)?;
    ensure!(!start_last_small(&mut cluster)?, "the node still warns");
    Ok(())
}
