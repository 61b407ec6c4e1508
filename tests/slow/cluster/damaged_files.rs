//! Flips bits in the files of real nodes. The node must detect the damage and name the file, and
//! the other nodes must be unaffected.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{ProcessOutput, bootstrapped, kv, run};
use rustix::process::Signal;

/// The number of offsets per file at which a bit is flipped, one at a time.
const PLACES: usize = 12;

fn file_of(cluster: &Cluster, node: usize, ending: &str) -> Result<PathBuf> {
    let files = fs::read_dir(cluster.data(node))?.filter_map(|entry| Some(entry.ok()?.path()));
    let is_wanted = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(ending) && !name.starts_with("spare")
    };
    files.filter(is_wanted).max().with_context(|| format!("no {ending}"))
}

/// Runs a node that is expected to exit at startup.
fn start(cluster: &Cluster, node: usize) -> Result<ProcessOutput> {
    run(cluster.command(node), b"")
}

/// Promise: Damage detection.
#[test]
fn flipped_bit_in_snapshot_or_log_stops_only_that_node() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    for number in 0..40 {
        ensure!(kv(&cluster, 0, &format!("put key{number} value{number}"))?.status == 0);
    }
    ensure!(kv(&cluster, 2, "snapshot")?.status == 0);
    ensure!(kv(&cluster, 0, "put last one")?.status == 0);
    cluster.wait_until_whole()?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;

    for ending in [".snap", ".wal"] {
        let path = file_of(&cluster, 2, ending)?;
        let sound = fs::read(&path)?;
        // In the log, damage only the bytes that hold records, because the rest is not checked.
        // Skip the last page of records too, where only the sync marker can reveal damage.
        let used = sound.iter().rposition(|byte| *byte != 0).context("an empty file")? + 1;
        let used = if ending == ".wal" { used.saturating_sub(2 * 4096).max(4200) } else { used };
        for place in 0..PLACES {
            let at = place * used / PLACES;
            let mut damaged = sound.clone();
            damaged[at] ^= 0x10;
            fs::write(&path, &damaged)?;
            let rejected = start(&cluster, 2)?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let words = [&*name, " at offset ", "Keep the directory"];
            let is_reported = words.iter().all(|word| rejected.stderr.contains(word));
            let is_version =
                (8..12).contains(&at) && rejected.stderr.contains("has format version");
            ensure!(
                rejected.status == 1 && (is_reported || is_version),
                "byte {at} of {name}: {rejected:?}"
            );
            ensure!(fs::read(&path)? == damaged, "what is refused is left as it is");
        }
        fs::write(&path, &sound)?;
    }
    ensure!(kv(&cluster, 0, "put while-one-is-damaged yes")?.status == 0, "the others go on");
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    ensure!(kv(&cluster, 2, "get while-one-is-damaged")?.text() == "yes\n");
    Ok(())
}

#[test]
fn file_that_is_only_named_like_a_snapshot_survives_a_restart() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    ensure!(kv(&cluster, 0, "snapshot")?.status == 0);
    let snapshot = file_of(&cluster, 0, ".snap")?;
    let replaced = fs::read(&snapshot)?;
    ensure!(
        kv(&cluster, 0, "put key value")?.status == 0 && kv(&cluster, 0, "snapshot")?.status == 0
    );
    crate::restores::kill(&mut cluster, 0)?;
    // A crash can leave the replaced snapshot behind, and only that file is the node's to delete.
    fs::write(&snapshot, &replaced)?;
    let files = [
        ("1704067200.snap", &b"a user's file"[..]),
        ("1704067201.snap", &replaced),
        ("0000000000.snap", b""),
    ];
    for (name, content) in files {
        fs::write(cluster.data(0).join(name), content)?;
    }
    let mut restore = std::process::Command::new(kvstore_testkit::setup::program());
    restore.arg("restore").arg(cluster.data(0)).args([
        "--id",
        "1",
        "--port",
        "15001",
        "--data-dir",
    ]);
    restore.arg(cluster.directory().join("restored"));
    ensure!(run(restore, b"")?.status == 0);
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "get key")?.text() == "value\n" && !snapshot.exists());
    for (name, content) in files {
        ensure!(fs::read(cluster.data(0).join(name))? == content, "{name}");
    }
    Ok(())
}
