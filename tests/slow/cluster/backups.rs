//! Tests `kv_client snapshot` and `kv_client backup` against real nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore::client::{Client, Error, Options, Rejection};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{ExportStep, RequestBody, ResponseBody};
use kvstore_testkit::setup::{ProcessOutput, bootstrapped, eventually, kv, kv_client, run};
use kvstore_testkit::writers::Writers;
use rustix::process::Signal;

use crate::full_disk::SmallDisk;
use crate::inspect::inspect;

/// Makes `node` take a snapshot, and returns the contents of its file, which can serve as a backup.
pub(crate) fn snapshot_file(cluster: &Cluster, node: usize) -> Result<Vec<u8>> {
    ensure!(kv(cluster, node, "snapshot")?.status == 0);
    let paths = fs::read_dir(cluster.data(node))?.flatten().map(|entry| entry.path());
    let latest = paths.filter(|path| path.extension().is_some_and(|it| it == "snap")).max();
    Ok(fs::read(latest.context("no snapshot file")?)?)
}

/// Runs `kv_client backup` against `node`.
pub(crate) fn backup(
    cluster: &Cluster,
    node: usize,
    file: &Path,
    options: &[&str],
) -> Result<ProcessOutput> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command
        .args(["--port", &cluster.port(node).to_string(), "--json", "backup"])
        .arg(file)
        .args(options);
    run(command, b"")
}

/// Writes `keys` keys, each with a distinct value.
pub(crate) fn fill(cluster: &Cluster, keys: usize, value_bytes: usize) -> Result<()> {
    let client = cluster.client()?;
    for number in 0..keys {
        client.put(format!("fill-{number:06}"), format!("{}{number}", "x".repeat(value_bytes)))?;
    }
    Ok(())
}

#[test]
fn sync_that_is_not_supported_fails_no_backup_but_any_other_error_does() -> Result<()> {
    kvstore_testkit::require_program("strace");
    let cluster = bootstrapped(1)?;
    for (error, succeeds) in [("EINVAL", true), ("EOPNOTSUPP", true), ("EIO", false)] {
        let file = cluster.directory().join(error);
        let mut command = Command::new("strace");
        command.args(["-f", "-o/dev/null", "--trace=fsync,fdatasync"]);
        command.arg(format!("--inject=fsync,fdatasync:error={error}"));
        command.args([env!("CARGO_BIN_EXE_kv_client"), "--port", &cluster.port(0).to_string()]);
        command.arg("backup").arg(&file);
        let ended = run(command, b"")?;
        ensure!((ended.status == 0, file.exists()) == (succeeds, succeeds), "{error}: {ended:?}");
    }
    Ok(())
}

#[test]
fn snapshot_on_demand_is_durable_on_each_named_node() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    fill(&cluster, 20, 100)?;
    let ports = format!("{},{}", cluster.port(0), cluster.port(2));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &ports, "snapshot"]);
    let taken = run(command, b"")?;
    ensure!(taken.status == 0 && taken.text().lines().count() == 2, "{taken:?}");
    ensure!(
        taken.text().lines().all(|line| line.starts_with("OK node=") && line.contains(" bytes="))
    );
    for node in 0..3 {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
        let found = inspect(&cluster.data(node), &["--json"])?.json();
        ensure!(found["snapshot"].is_object() == (node != 1), "node {}: {found}", node + 1);
    }
    Ok(())
}

#[test]
fn repeated_snapshot_request_returns_the_existing_snapshot() -> Result<()> {
    let cluster = bootstrapped(1)?;
    kv(&cluster, 0, "put k v")?;
    // Retry until the snapshot also covers the write that closes the client's session. The
    // client exits before that write is applied.
    let first = eventually("a snapshot of all there is", || {
        let taken = kv(&cluster, 0, "snapshot --json").ok()?.json();
        let status = cluster.status(0).ok()?;
        (taken["index"].as_u64() == Some(status.last_index.0)).then_some(taken)
    })?;
    let again = kv(&cluster, 0, "snapshot --json")?.json();
    ensure!(
        first["index"] == again["index"] && first["bytes"] == again["bytes"],
        "{first} {again}"
    );
    Ok(())
}

#[test]
fn concurrent_snapshot_requests_are_coalesced() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    fill(&cluster, 300, 20_000)?;
    let since = std::time::Instant::now();
    let endpoint = cluster.endpoint(0);
    let ask = || -> Result<u64> {
        let client = Client::connect(Options::new([endpoint.clone()]).with_timeout(TIMEOUT))?;
        Ok(client.take_snapshot()?.value.index.0)
    };
    let taken: BTreeSet<u64> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..20).map(|_| scope.spawn(ask)).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<_>>()
    })?;
    ensure!(taken.len() <= 2, "expected at most two distinct snapshots: {taken:?}");
    let saved = cluster.lines_since(since, |line| line.contains("snapshot saved"));
    ensure!(saved.len() <= 2, "{saved:?}");
    Ok(())
}

/// Promise: Consistent backups.
#[test]
fn backup_from_a_follower_under_load_has_all_earlier_writes() -> Result<()> {
    let cluster = bootstrapped(3)?;
    fill(&cluster, 50, 30_000)?;
    let writers = Writers::start(&cluster, 3, 2, "under", Duration::from_secs(5));
    writers.wait_for(50)?;
    // The revision of a write that is acknowledged before the backup begins.
    let before = kv_client(&cluster, 0, &["put", "last-before", "yes", "--json"])?.json();
    let file = cluster.directory().join("all.backup");
    let made = backup(&cluster, 2, &file, &[])?;
    writers.wait_for(20)?;
    writers.stop();
    ensure!(made.status == 0, "{made:?}");
    ensure!(made.json()["node"] == 3, "{made:?}");
    ensure!(fs::metadata(&file)?.len() == made.json()["bytes"].as_u64().context("a size")?);
    let found = inspect(&file, &["--json"])?;
    ensure!(found.status == 0 && found.json()["format"] == "etcd", "{found:?}");
    ensure!(
        found.json()["revision"].as_u64()
            >= Some(before["revision"].as_u64().context("a revision")?)
    );
    ensure!(found.json()["revision"] == made.json()["revision"], "{found:?} after {made:?}");
    ensure!(found.json()["keys"].as_u64() >= Some(101), "{found:?}");
    ensure!(!cluster.directory().join("all.backup.kvstore.part").exists());
    Ok(())
}

#[test]
fn backup_overwrites_a_file_only_with_force() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let file = cluster.directory().join("mine");
    fs::write(&file, "precious")?;
    let rejected = backup(&cluster, 0, &file, &[])?;
    ensure!(rejected.status == 4 && rejected.stderr.contains("--force"), "{rejected:?}");
    ensure!(fs::read(&file)? == b"precious");
    ensure!(inspect(&file, &[])?.status == 1, "that is no backup");
    ensure!(backup(&cluster, 0, &file, &["--force"])?.status == 0);
    let directory = tempfile::tempdir()?;
    let rejected = backup(&cluster, 0, directory.path(), &["--force"])?;
    ensure!(rejected.status == 2 && rejected.stderr.contains("not a regular file"), "{rejected:?}");
    ensure!(directory.path().is_dir());
    ensure!(inspect(&file, &[])?.status == 0);
    let nowhere = backup(&cluster, 0, &cluster.directory().join("no/where"), &[])?;
    ensure!(
        nowhere.status == 2 && nowhere.stderr.contains("a file in an existing directory"),
        "{nowhere:?}"
    );
    Ok(())
}

#[test]
fn backup_keeps_the_file_that_it_would_replace_on_a_full_disk() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let directory = cluster.directory().join("backups");
    let _disk = SmallDisk::mount(&directory, "size=2m")?;
    // Only one backup fits.
    fill(&cluster, 20, 60_000)?;
    let file = directory.join("latest.db");
    let made = backup(&cluster, 0, &file, &[])?;
    ensure!(made.status == 0, "{made:?}");
    let failed = backup(&cluster, 0, &file, &["--force"])?;
    ensure!(failed.status == 4 && failed.stderr.contains("free some space"), "{failed:?}");
    ensure!(directory.read_dir()?.count() == 1);
    ensure!(inspect(&file, &["--json"])?.json()["keys"] == 20);
    Ok(())
}

#[test]
fn backup_is_not_held_in_memory() -> Result<()> {
    let cluster = bootstrapped(1)?;
    fill(&cluster, 320, 100_000)?;
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -d 30000; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_kv_client")]);
    command
        .args(["--port", &cluster.port(0).to_string(), "backup"])
        .arg(cluster.directory().join("all.db"));
    let output = run(command, b"")?;
    ensure!(output.status == 0, "{output:?}");
    Ok(())
}

#[test]
fn flipped_bit_in_a_backup_is_detected() -> Result<()> {
    let cluster = bootstrapped(1)?;
    fill(&cluster, 20, 100)?;
    let file = cluster.directory().join("all.backup");
    ensure!(backup(&cluster, 0, &file, &[])?.status == 0);
    let snapshot = snapshot_file(&cluster, 0)?;
    for whole in [&fs::read(&file)?, &snapshot] {
        for at in [0, 9, 30, 4094, 4100, whole.len() / 2, whole.len() - 1] {
            let mut content = whole.clone();
            content[at] ^= 4;
            fs::write(&file, content)?;
            let found = inspect(&file, &[])?;
            ensure!(
                found.status == 1 && found.text().contains("it is damaged"),
                "byte {at}: {found:?}"
            );
        }
        for missing_bytes in [8, 32] {
            fs::write(&file, &whole[..whole.len() - missing_bytes])?;
            ensure!(inspect(&file, &[])?.status == 1, "its end is missing");
        }
    }

    // An intact backup of another format version is not called incomplete.
    let mut older = snapshot;
    older[8] -= 1;
    let checksum = crc32c::crc32c(&older[..4092]);
    older[4092..4096].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&file, older)?;
    let found = inspect(&file, &[])?;
    ensure!(
        found.status == 1 && found.text().contains("written by another version of kvstore"),
        "{found:?}"
    );
    Ok(())
}

#[test]
fn backup_over_the_limit_is_busy_until_another_ends() -> Result<()> {
    let cluster = bootstrapped(1)?;
    fill(&cluster, 30, 30_000)?;
    // A complete backup releases its slot.
    for _ in 0..4 {
        ensure!(kv(&cluster, 0, "backup -")?.status == 0);
    }
    let connect = || Client::connect(Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT));
    let client = connect()?;
    let fetch = |client: &Client, step| match client.request(RequestBody::Export(step))?.value {
        ResponseBody::ExportChunk { export, remaining_bytes, chunk } => {
            Ok::<_, Error>((export, remaining_bytes, chunk.len() as u64))
        }
        other => panic!("{other:?}"),
    };
    let (export, remaining_bytes, offset) = fetch(&client, ExportStep::Begin)?;
    for _ in 0..3 {
        fetch(&client, ExportStep::Begin)?;
    }
    let rejected = fetch(&client.with_timeout(Duration::from_millis(500)), ExportStep::Begin);
    ensure!(
        matches!(rejected, Err(Error::Rejected { reason: Rejection::Busy, .. })),
        "{rejected:?}"
    );
    // A backup that has already started can continue on any connection, even after a newer snapshot
    // is taken.
    kv(&cluster, 0, "put newer yes")?;
    ensure!(kv(&cluster, 0, "snapshot")?.status == 0);
    let other = connect()?;
    // A client sends this request only to an endpoint whose node id it knows.
    other.status()?;
    let (_, left_bytes, chunk_bytes) = fetch(&other, ExportStep::Read { export, offset })?;
    ensure!(left_bytes + chunk_bytes == remaining_bytes);
    // The node keeps only the latest chunk, so it cannot continue at another offset.
    let rejected = fetch(&client, ExportStep::Read { export, offset: 1000 });
    ensure!(
        matches!(rejected, Err(Error::Rejected { reason: Rejection::Malformed, .. })),
        "{rejected:?}"
    );
    client.request(RequestBody::Export(ExportStep::End { export }))?;
    ensure!(fetch(&client, ExportStep::Begin)?.0.index > export.index);
    Ok(())
}

#[test]
fn backup_fails_over_when_its_node_is_killed() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    fill(&cluster, 60, 500_000)?;
    let file = cluster.directory().join("all.backup");
    let part = cluster.directory().join("all.backup.kvstore.part");
    let ports = format!("{},{}", cluster.port(2), cluster.port(1));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &ports, "--json", "backup"]).arg(&file);
    let making = std::thread::spawn(move || run(command, b""));
    // The client asks node 3 first. Kill that node once the first bytes have arrived.
    let has_begun = || fs::metadata(&part).is_ok_and(|part| part.len() > 0) || file.exists();
    eventually("the first bytes", || has_begun().then_some(()))?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    let made = making.join().expect("no panic")?;
    ensure!(made.status == 0, "{made:?}");
    ensure!(inspect(&file, &[])?.status == 0);
    // Unless node 3 had already finished, the client restarted the backup on node 2, or on node 1,
    // whose address it has learned.
    ensure!(made.json()["node"].is_u64(), "{made:?}");
    ensure!(
        made.stderr.is_empty()
            || made.stderr.contains("restarting the backup")
            || made.stderr.contains("MiB")
    );
    Ok(())
}
