//! Simulates power cuts under real nodes.
//!
//! Each node's file system is backed by an image file. A copy of that file holds what a disk would
//! have kept, without the data that was only in the page cache. The test is skipped if mounting is
//! not permitted.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{prepared_with, stop};
use kvstore_testkit::writers::{Writers, check_nothing_is_lost};
use rustix::process::Signal;

use crate::full_disk::SmallDisk;

/// Causes a snapshot and a new segment every few dozen writes, so that power cuts also interrupt
/// those.
const SMALL_LOG: [&str; 2] = ["--snapshot-log-kib", "64"];
const DISK_BYTES: u64 = 24 << 20;

fn image(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory().join(format!("disk-{node}"))
}

/// Promise: Durability.
#[test]
fn power_cut_on_all_nodes_loses_no_acknowledged_write() -> Result<()> {
    let mut cluster = prepared_with(3, &SMALL_LOG)?;
    let mut disks = Vec::new();
    for node in 0..3 {
        let disk = SmallDisk::mount_file(&image(&cluster, node), DISK_BYTES, &cluster.data(node))?;
        disks.push(disk);
    }
    for node in 0..3 {
        cluster.start(node)?;
    }
    let mut all = Vec::new();
    for round in 0..4 {
        let writers = Writers::start(&cluster, 3, 4, &format!("round{round}"), TIMEOUT);
        writers.wait_for(200 + round * 37)?;
        cut_power(&mut cluster, &disks)?;
        for node in 0..3 {
            cluster.start(node)?;
        }
        writers.wait_for(1)?;
        all.push(writers.stop());
        cluster.wait_until_whole()?;
        for written in &all {
            for node in 0..3 {
                check_nothing_is_lost(&cluster, node, written)?;
            }
        }
    }
    Ok(())
}

/// Kills all nodes, and resets each disk to its state at the moment when all nodes had stopped.
fn cut_power(cluster: &mut Cluster, disks: &[SmallDisk]) -> Result<()> {
    for node in 0..disks.len() {
        stop(cluster, node)?;
    }
    let kept = cluster.directory().join("kept");
    for (node, disk) in disks.iter().enumerate() {
        fs::copy(image(cluster, node), &kept)?;
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
        disk.unmount()?; // this flushes the page cache, so restore the earlier copy
        fs::rename(&kept, image(cluster, node))?;
        disk.mount_again(&image(cluster, node))?;
    }
    Ok(())
}
