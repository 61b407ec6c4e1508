//! Tests for full disks, using small dedicated file systems. The tests are skipped if mounting is
//! not permitted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, DIRECTORY_PREFIX};
use kvstore_testkit::setup::{CALM, eventually, kv, kv_client, prepared_with, run};
use kvstore_testkit::skip;
use rustix::process::Signal;

/// Enough space for two log segments, a spare segment, a snapshot and a small margin.
const SIZE: &str = "size=72m";
/// Enough space for three nodes that each have four more log segments than [`SIZE`] allows for.
const SIZE_FOR_ALL: &str = "size=480m";

/// A small file system mounted on one node's data directory, or on the directory of the whole
/// cluster.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `size` at `path`. Skips the test if mounting is not permitted.
    pub(crate) fn mount(path: &Path, size: &str) -> Result<Self> {
        fs::create_dir_all(path)?;
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", size, "tmpfs"]).arg(path);
        match run(command, b"") {
            Ok(ended) if ended.status == 0 => Ok(Self(path.to_owned())),
            rejected => {
                skip(&format!("no small file system can be mounted here: {rejected:?}"));
            }
        }
    }

    /// Mounts an ext4 file system backed by `file`, so that a test can make it read-only or
    /// simulate a power cut. Skips the test if that is not possible on this machine.
    pub(crate) fn mount_file(file: &Path, size_bytes: u64, path: &Path) -> Result<Self> {
        fs::create_dir_all(path)?;
        fs::File::create(file)?.set_len(size_bytes)?;
        let disk = Self(path.to_owned());
        let mut make = Command::new("mkfs.ext4");
        make.arg("-q").arg(file);
        let is_mounted = run(make, b"").and_then(|made| {
            ensure!(made.status == 0, "{made:?}");
            disk.mount_again(file)
        });
        if let Err(rejected) = is_mounted {
            skip(&format!("no file system can be made in a file here: {rejected}"));
        }
        Ok(disk)
    }

    /// Mounts a btrfs file system that is backed by `file`. Skips the test if that is not possible.
    fn mount_btrfs(file: &Path, path: &Path) -> Result<Self> {
        fs::create_dir_all(path)?;
        fs::File::create(file)?.set_len(2 << 30)?;
        let disk = Self(path.to_owned());
        let made = disk.shell(&format!("mkfs.btrfs -q '{}'", file.display()));
        if let Err(rejected) = made.and_then(|()| disk.mount_again(file)) {
            skip(&format!("no btrfs can be made in a file here: {rejected}"));
        }
        Ok(disk)
    }

    /// Runs `script` in the root of the file system.
    fn shell(&self, script: &str) -> Result<()> {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.0);
        let ended = run(command, b"")?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    /// Mounts the image `file`. The long commit interval means that the journal is almost only
    /// written on a sync.
    pub(crate) fn mount_again(&self, file: &Path) -> Result<()> {
        let mut command = Command::new("mount");
        command.args(["-o", "loop,commit=300"]).arg(file).arg(&self.0);
        let ended = run(command, b"")?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    pub(crate) fn unmount(&self) -> Result<()> {
        let mut command = Command::new("umount");
        command.arg(&self.0);
        let ended = run(command, b"")?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    /// Remounts the file system with the options `how`. No process may be writing to it.
    pub(crate) fn remount(&self, how: &str) -> Result<()> {
        let mut command = Command::new("mount");
        command.args(["-o", &format!("remount,{how}")]).arg(&self.0);
        let ended = run(command, b"")?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64> {
        let file_system = rustix::fs::statvfs(&self.0)?;
        Ok(file_system.f_bavail * file_system.f_frsize)
    }

    /// Writes a filler file that leaves only `free_bytes` free.
    fn fill(&self, free_bytes: u64) -> Result<()> {
        let count = usize::try_from(self.free_bytes()?.saturating_sub(free_bytes))?;
        fs::write(self.filler(), vec![1; count])?;
        Ok(())
    }

    fn clear(&self) -> Result<()> {
        Ok(fs::remove_file(self.filler())?)
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    /// Unmounts the disk and removes the cluster's directory, which the cluster could not do while
    /// a disk was mounted in it.
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
        let is_of_a_cluster = |place: &&Path| place.to_string_lossy().contains(DIRECTORY_PREFIX);
        if let Some(directory) = self.0.ancestors().take_while(is_of_a_cluster).last() {
            let _ = fs::remove_dir_all(directory);
        }
    }
}

/// Starts three nodes, and gives those in `nodes` a small disk. Skips the test if mounting is not
/// permitted. Drop the cluster before the disks.
fn with_small_disks(nodes: &[usize]) -> Result<(Cluster, Vec<SmallDisk>)> {
    let mut cluster = prepared_with(3, &CALM)?;
    let mut disks = Vec::new();
    for node in nodes {
        let disk = SmallDisk::mount(&cluster.data(*node), SIZE)?;
        disks.push(disk);
    }
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    // Grow the log until the node preallocates its next segment, which uses disk space.
    cluster.client()?.put("ballast", vec![7; 200 << 10])?;
    eventually("a spare", || {
        disks.iter().all(|disk| disk.0.join("spare.wal").exists()).then_some(())
    })?;
    Ok((cluster, disks))
}

/// Promise: Full disks.
#[test]
fn nodes_with_full_disks_reject_writes_and_recover_automatically() -> Result<()> {
    let (mut cluster, disks) = with_small_disks(&[0, 1])?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    let since = Instant::now();
    for disk in disks.iter() {
        disk.fill(4 << 20)?;
    }
    for node in [0, 1] {
        cluster.wait_for_line(node, since, |line| line.contains("the disk is nearly full"))?;
    }
    let rejected = eventually("writes are refused", || {
        // If the leader was briefly unresponsive, it may have appended an earlier attempt. The
        // outcome is then unknown, so retry.
        let ended = kv(&cluster, 2, "put key new").ok()?;
        (ended.status == 4).then_some(ended)
    })?;
    ensure!(rejected.stderr.contains("no space: node "), "{rejected:?}");
    ensure!(kv(&cluster, 2, "get key")?.status == 0, "reads go on");
    eventually("a definite no to programs", || {
        let json = kv_client(&cluster, 2, &["put", "key", "new", "--json"]).ok()?.json();
        (json["error"] == "no_space").then_some(())
    })?;
    ensure!(kv(&cluster, 2, "status")?.text().contains("(low)"));
    ensure!(kv(&cluster, 2, "delete key")?.status == 0, "a delete makes room");

    let since = Instant::now();
    disks.iter().try_for_each(SmallDisk::clear)?;
    cluster
        .wait_for_line(0, since, |line| line.contains("the disk has enough free space again"))?;
    eventually("writes are taken", || {
        (kv(&cluster, 2, "put key newer").ok()?.status == 0).then_some(())
    })?;
    drop(cluster);
    Ok(())
}

/// Promise: Full disks.
#[test]
fn follower_exits_when_its_disk_is_full_and_catches_up_after_a_restart() -> Result<()> {
    let (mut cluster, disks) = with_small_disks(&[2])?;
    let disk = &disks[0];
    disk.fill(0)?;
    let since = Instant::now();
    let client = &mut cluster.client()?;
    let value = vec![7; 900 << 10];
    for number in 0..48_u32 {
        client.put(number.to_be_bytes(), &value).with_context(|| format!("put {number}"))?;
    }
    let status = cluster.wait_for_exit(2)?;
    ensure!(status.code() == Some(1), "{status}");
    cluster.wait_for_line(2, since, |line| {
        line.contains("No space left") && line.contains("free some space")
    })?;

    disk.clear()?;
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    ensure!(
        cluster.client_of(2)?.get(47_u32.to_be_bytes())?.value == Some(value.into()),
        "it has caught up"
    );
    cluster.signal(2, Signal::TERM)?;
    ensure!(cluster.wait_for_exit(2)?.success());
    drop(cluster);
    Ok(())
}

/// Starts one node on btrfs, after running `script` there.
fn on_btrfs(script: &str) -> Result<(Cluster, SmallDisk)> {
    let mut cluster = prepared_with(1, &CALM)?;
    let disk = SmallDisk::mount_btrfs(&cluster.directory().join("image"), &cluster.data(0))?;
    disk.shell(script)?;
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    Ok((cluster, disk))
}

#[test]
fn node_under_a_quota_of_btrfs_rejects_writes_until_the_quota_is_raised() -> Result<()> {
    // The log itself can meet the quota, while a spare is being written or just after one has fitted.
    [150, 107, 52, 36].into_iter().try_for_each(fill_quota)
}

fn fill_quota(mebibytes: u32) -> Result<()> {
    let (cluster, disk) =
        on_btrfs(&format!("btrfs quota enable . && btrfs qgroup limit {mebibytes}M ."))?;
    let (client, value) = (cluster.client()?, vec![7; 100_000]);
    let error = (0..3_000_u32).find_map(|number| client.put(number.to_be_bytes(), &value).err());
    ensure!(
        error.as_ref().is_some_and(|error| error.code() == "no_space"),
        "{mebibytes} MiB: {error:?}"
    );
    ensure!(client.get(0_u32.to_be_bytes())?.value.is_some());
    disk.shell("btrfs qgroup limit none .")?;
    eventually("an accepted write", || client.put("key", &value).ok())?;
    drop(cluster);
    Ok(())
}

#[test]
fn node_on_btrfs_that_another_program_fills_rejects_even_deletes() -> Result<()> {
    let (cluster, disk) = on_btrfs("true")?;
    let client = cluster.client()?;
    client.put("key", vec![7; 200 << 10])?;
    eventually("a spare", || disk.0.join("spare.wal").exists().then_some(()))?;
    ensure!(cluster.status(0)?.disk.reserve_bytes >= 32 << 20);
    // Without the sync, btrfs reports the space of the filler as free.
    disk.shell("fallocate -l 1700M filler || true")?;
    disk.shell("cat /dev/zero >>filler || sync -f . && cat /dev/zero >>filler || true")?;
    eventually("a measurement of the full disk", || {
        (cluster.status(0).ok()?.disk.free_bytes < 4 << 20).then_some(())
    })?;
    let deleted = client.delete("key");
    ensure!(deleted.as_ref().is_err_and(|error| error.code() == "no_space"), "{deleted:?}");
    disk.shell("rm filler && sync -f .")?;
    ensure!(eventually("an accepted delete", || client.delete("key").ok())?.value);
    drop(cluster);
    Ok(())
}

#[test]
fn event_loop_measures_the_disk_only_before_its_first_turn() -> Result<()> {
    kvstore_testkit::require_program("strace");
    let mut cluster = prepared_with(1, &CALM)?;
    let (node, trace) = (cluster.command(0), cluster.directory().join("trace"));
    let mut command = Command::new("strace");
    command.args(["-D", "-f", "--decode-pids=comm", "--trace=statfs,fstatfs", "-o"]).arg(&trace);
    command.arg(node.get_program()).args(node.get_args());
    cluster.start_as(0, command)?;
    let calls = eventually("ten measurements", || {
        fs::read_to_string(&trace).ok().filter(|calls| calls.matches("statfs(").count() >= 10)
    })?;
    let is_of_worker = |call: &&str| call.contains("<kv1-space>");
    let calls = calls.lines().filter(|line| line.contains("statfs("));
    let later = Vec::from_iter(calls.skip_while(|call| !is_of_worker(call)));
    ensure!(later.len() > 5 && later.iter().all(is_of_worker), "{later:?}");
    Ok(())
}

fn is_low(line: &str) -> bool {
    line.contains("the disk is nearly full")
}

/// The disk has space for only one node's snapshot. Depending on timing, the other nodes abort
/// their snapshots or never start them. No node may exit.
#[test]
fn nodes_sharing_a_full_disk_survive_and_accept_writes_again() -> Result<()> {
    let mut cluster = prepared_with(3, &CALM)?;
    let directory = cluster.directory().to_owned();
    let disk = SmallDisk::mount(&directory, SIZE_FOR_ALL)?;
    for node in 0..3 {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    let client = &mut cluster.client()?;
    // Overwritten values stay in snapshots for as long as they are in the history.
    client.set_history_limit(1 << 20)?;
    // This writes about 60 MB of log, of which 20 MB is live data for a snapshot.
    let value = vec![7; 1_000_000];
    for number in 0..60_u32 {
        client.put((number % 20).to_be_bytes(), &value).with_context(|| format!("put {number}"))?;
    }
    // A follower that lags would use up its spare, and create another from the space that is meant
    // for the snapshot.
    eventually("the whole log on all disks", || {
        let members = client.members().ok()?.value.members;
        members.iter().all(|member| member.lag == Some(0)).then_some(())
    })?;
    eventually("spares", || {
        (0..3).all(|node| cluster.data(node).join("spare.wal").exists()).then_some(())
    })?;
    let since = Instant::now();
    disk.fill(34 << 20)?;
    // Wait for any one node: a node that checks the disk after another has freed space never sees
    // it low.
    cluster.wait_for(since, |line| is_low(&line.text))?;
    cluster.wait_for(since, |line| line.text.contains("snapshot saved"))?;
    ensure!(kv(&cluster, 0, "get absent")?.status == 1, "reads go on");
    // Each snapshot frees log segments, which leaves space for the next node's snapshot. No
    // operator is needed.
    eventually("free space on all nodes", || {
        let said = cluster.lines_since(since, |line| {
            is_low(line) || line.contains("the disk has enough free space again")
        });
        let last_of = |node| said.iter().rfind(|line| line.node == node);
        (0..3).all(|node| last_of(node).is_none_or(|line| !is_low(&line.text))).then_some(())
    })?;
    eventually("writes are taken", || {
        (kv(&cluster, 2, "put key new").ok()?.status == 0).then_some(())
    })?;
    // The test never restarts a node, so a response proves that the node did not exit.
    (0..3).try_for_each(|node| cluster.status(node).map(drop)).context("no process ended")?;
    drop(cluster);
    Ok(())
}
