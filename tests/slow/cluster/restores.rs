//! Tests `kvstore restore`, which creates a new cluster from a backup.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore_core::types::ClusterId;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::old_format::OldDirectory;
use kvstore_testkit::setup::{
    ProcessOutput, bootstrapped, client_of, kv, kv_client, prepared, program, run,
};
use kvstore_testkit::writers::{Writers, Written, check_nothing_is_lost};
use rustix::process::Signal;

use crate::background::Background;
use crate::backups::{backup, fill, snapshot_file};
use crate::full_disk::SmallDisk;
use crate::inspect::inspect;
use crate::members::wait_until_durable;

/// Runs `kvstore restore` with the command-line options of `node`.
pub(crate) fn restore(cluster: &Cluster, node: usize, file: &Path) -> Result<ProcessOutput> {
    restore_with_input(cluster, node, file, b"")
}

fn restore_with_input(
    cluster: &Cluster,
    node: usize,
    file: &Path,
    stdin: &[u8],
) -> Result<ProcessOutput> {
    let start = cluster.command(node);
    let mut command = Command::new(program());
    command.arg("restore").arg(file).args(start.get_args());
    run(command, stdin)
}

/// Takes a backup from a follower during writes, and then destroys the cluster. Returns the backup
/// file, the writes acknowledged before the backup started, and the file's directory.
fn backup_of_a_lost_cluster(bytes: usize) -> Result<(PathBuf, Written, tempfile::TempDir)> {
    let cluster = bootstrapped(3)?;
    fill(&cluster, 40, bytes)?;
    ensure!(kv(&cluster, 0, "put named once")?.status == 0);
    let mut written = Writers::start(&cluster, 3, 2, "before", Duration::from_secs(5));
    written.wait_for(30)?;
    let before = written.stop();
    written = Writers::start(&cluster, 3, 2, "during", Duration::from_secs(5));
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("all.backup");
    let made = backup(&cluster, 2, &file, &[])?;
    ensure!(made.status == 0, "{made:?}");
    written.stop();
    Ok((file, before, directory))
}

fn check_all_is_there(cluster: &Cluster, before: &Written) -> Result<()> {
    cluster.wait_until_whole()?;
    for node in 0..3 {
        check_nothing_is_lost(cluster, node, before)?;
        let client = client_of(cluster, &[node], TIMEOUT)?;
        for number in [0, 17, 39] {
            let value = client.get(format!("fill-{number:06}"))?.value.context("a value")?;
            ensure!(value.ends_with(number.to_string().as_bytes()));
        }
    }
    ensure!(kv(cluster, 1, "put after yes")?.status == 0, "the new cluster takes writes");
    Ok(())
}

/// Returns the cluster in a report of `kvstore inspect`.
fn cluster_of(report: &serde_json::Value) -> Result<ClusterId> {
    Ok(ClusterId(u128::from_str_radix(report["cluster"].as_str().context("a cluster id")?, 16)?))
}

pub(crate) fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    Ok(())
}

/// The restored node serves immediately, and the other nodes join it with empty directories.
///
/// Promise: Consistent backups.
#[test]
fn restored_cluster_has_all_data_whichever_node_was_restored() -> Result<()> {
    let (file, before, _directory) = backup_of_a_lost_cluster(2_000)?;
    let old = cluster_of(&inspect(&file, &["--json"])?.json())?;
    for first in [0, 1] {
        let mut cluster = prepared(3)?;
        let restored = restore(&cluster, first, &file)?;
        ensure!(restored.status == 0, "{restored:?}");
        ensure!(restored.text().contains(&format!("--id {} --port", first + 1)), "{restored:?}");
        cluster.start(first)?;
        check_nothing_is_lost(&cluster, first, &before)?;
        let read = kv(&cluster, first, "get named --json")?;
        ensure!(
            read.json()["revision"].as_u64() > Some(1 << 40),
            "the revision comes from the clock: {read:?}"
        );
        for node in (0..3).filter(|node| *node != first) {
            cluster.start(node)?;
            let added = kv(&cluster, first, &format!("member add {} --wait", node + 1))?;
            ensure!(added.status == 0, "{added:?}");
        }
        check_all_is_there(&cluster, &before)?;
        for node in 0..3 {
            kill(&mut cluster, node)?;
            let found = inspect(&cluster.data(node), &["--json"])?.json();
            ensure!(found["would_start"] == true && found["snapshot"].is_object(), "{found}");
            let new = cluster_of(&found)?;
            ensure!(new != old, "a cluster of its own: {found}");
            // A gateway follows only a cluster that was restored from its own.
            ensure!(
                new.may_be_restored_from(old) && !new.may_be_restored_from(ClusterId(old.0 ^ 1)),
                "{found}"
            );
        }
        for node in [2, 0, 1] {
            cluster.start(node)?;
        }
        check_all_is_there(&cluster, &before)?;
    }
    Ok(())
}

/// Promise: Consistent backups.
#[test]
fn retry_after_a_restore_is_not_applied_again() -> Result<()> {
    let old = bootstrapped(1)?;
    let writes = [
        "put named first --client-id job --seq 7",
        "put library first --client-id library:00000000000000000000000000000001 --seq 1",
    ];
    for words in writes.into_iter().chain(["put named later", "put library later"]) {
        ensure!(kv(&old, 0, words)?.text() == "OK\n", "{words}");
    }
    let file = old.directory().join("all.backup");
    ensure!(backup(&old, 0, &file, &[])?.status == 0);

    let mut new = prepared(1)?;
    ensure!(restore(&new, 0, &file)?.status == 0);
    new.start(0)?;
    for words in writes {
        ensure!(kv(&new, 0, words)?.text() == "OK (cached)\n", "{words}");
    }
    ensure!(kv(&new, 0, "scan")?.text() == "library\tlater\nnamed\tlater\n");
    Ok(())
}

/// Only one data directory is left, and its log has writes that no snapshot covers.
#[test]
fn directory_of_a_survivor_is_restored_with_its_whole_log() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    fill(&cluster, 40, 100)?;
    let named = "put named once --client-id job --seq 7";
    ensure!(kv(&cluster, 0, named)?.status == 0);
    cluster.wait_until_whole()?;
    wait_until_durable(&cluster)?;
    // The survivor dies first, because a failover between two kills would add another term to its
    // log.
    for node in (0..3).rev() {
        kill(&mut cluster, node)?;
    }
    let mut fresh = prepared(1)?;
    let restored = restore(&fresh, 0, &cluster.data(2))?;
    ensure!(restored.status == 0 && restored.text().contains("term 1"), "{restored:?}");
    fresh.start(0)?;
    ensure!(kv_client(&fresh, 0, &["get", "fill-000039"])?.status == 0);
    ensure!(kv(&fresh, 0, named)?.text() == "OK (cached)\n", "a directory has the sessions");
    ensure!(inspect(&cluster.data(2), &[])?.status == 0, "the old directory is as it was");
    fs::write(cluster.data(1).join("0000000001.wal"), [7; 8192])?;
    let damaged = restore(&prepared(1)?, 0, &cluster.data(1))?;
    ensure!(
        damaged.status == 1 && damaged.stderr.contains("directory of another node"),
        "{damaged:?}"
    );
    Ok(())
}

/// Changes one byte of the first occurrence of `text` in a file. Returns the new content.
fn damage(file: &Path, text: &str) -> Result<Vec<u8>> {
    let mut content = fs::read(file)?;
    let offset = content
        .windows(text.len())
        .position(|bytes| bytes == text.as_bytes())
        .context("the text")?;
    content[offset] ^= 1;
    fs::write(file, &content)?;
    Ok(content)
}

/// Promise: Consistent backups.
#[test]
fn damaged_log_is_restored_fully_if_possible_and_otherwise_only_with_up_to_damage() -> Result<()> {
    let mut old = bootstrapped(1)?;
    for command in
        ["put a covered", "put b two", "snapshot", "put c three", "put d uncovered", "put e five"]
    {
        ensure!(kv(&old, 0, command)?.status == 0);
    }
    kill(&mut old, 0)?;
    let log = old.data(0).join("0000000001.wal");
    damage(&log, "covered")?;
    let rejected = run(old.command(0), b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("--up-to-damage"), "{rejected:?}");
    let mut complete = prepared(1)?;
    let restored = restore(&complete, 0, &old.data(0))?;
    ensure!(restored.status == 0 && restored.text().contains("no data is lost"), "{restored:?}");
    complete.start(0)?;
    ensure!(
        kv(&complete, 0, "get a")?.text() == "covered\n"
            && kv(&complete, 0, "get e")?.text() == "five\n"
    );

    let damaged = damage(&log, "uncovered")?;
    let mut partial = prepared(1)?;
    let rejected = restore(&partial, 0, &old.data(0))?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("add --up-to-damage"), "{rejected:?}");
    ensure!(!partial.data(0).exists());
    let mut command = Command::new(program());
    command
        .args(["restore", "--up-to-damage"])
        .arg(old.data(0))
        .args(partial.command(0).get_args());
    let restored = run(command, b"")?;
    ensure!(
        restored.status == 0 && restored.text().contains("all writes after log index"),
        "{restored:?}"
    );
    ensure!(fs::read(&log)? == damaged, "the source is not modified");
    partial.start(0)?;
    ensure!(kv(&partial, 0, "get c")?.text() == "three\n");
    ensure!(kv(&partial, 0, "get d")?.status == 1 && kv(&partial, 0, "get e")?.status == 1);
    Ok(())
}

#[test]
fn standard_input_is_inspected_and_other_content_is_not_called_damaged() -> Result<()> {
    let inspect_input = |input: &[u8]| {
        let mut command = Command::new(program());
        command.args(["inspect", "-"]);
        run(command, input)
    };
    let old = bootstrapped(1)?;
    let new = prepared(1)?;
    let backup = kv(&old, 0, "backup -")?.stdout;
    let whole = inspect_input(&backup)?;
    ensure!(whole.status == 0 && whole.text().contains("the snapshot is complete"), "{whole:?}");
    let truncated = inspect_input(&backup[..100])?;
    ensure!(truncated.status == 1 && truncated.text().contains("truncated"), "{truncated:?}");
    for input in [&b""[..], b"hello\n", &[7; 5000]] {
        let expected = "standard input is not a backup";
        let inspected = inspect_input(input)?;
        ensure!(inspected.status == 1 && inspected.text().contains(expected), "{inspected:?}");
        let restored = restore_with_input(&new, 0, Path::new("-"), input)?;
        ensure!(restored.status == 1 && restored.stderr.contains(expected), "{restored:?}");
    }
    Ok(())
}

#[test]
fn only_etcds_format_needs_a_temporary_directory_on_standard_input() -> Result<()> {
    let inspect_input = |input: &[u8]| {
        let mut command = Command::new(program());
        command.args(["inspect", "-"]).env("TMPDIR", "/nonexistent");
        run(command, input)
    };
    let cluster = bootstrapped(1)?;
    let native = inspect_input(&snapshot_file(&cluster, 0)?)?;
    ensure!(native.status == 0, "{native:?}");
    let of_etcd = inspect_input(&kv(&cluster, 0, "backup -")?.stdout)?;
    ensure!(of_etcd.status == 1 && of_etcd.text().contains("set TMPDIR"), "{of_etcd:?}");
    Ok(())
}

#[test]
fn directory_of_an_older_build_is_neither_started_nor_restored_and_stays_unchanged() -> Result<()> {
    let mut old = bootstrapped(1)?;
    ensure!(kv(&old, 0, "put colour blue")?.status == 0);
    kill(&mut old, 0)?;
    let directory = OldDirectory::new(&old.data(0))?;
    let new = prepared(1)?;
    for output in [run(old.command(0), b"")?, restore(&new, 0, &old.data(0))?] {
        ensure!(output.status == 1, "{output:?}");
        for expected in ["older than 0.4.0", "nothing was changed", "CHANGELOG.md"] {
            ensure!(output.stderr.contains(expected), "expected {expected:?} in {output:?}");
        }
    }
    directory.check_unchanged()
}

#[test]
fn restored_cluster_of_one_has_all_data() -> Result<()> {
    let (file, before, _directory) = backup_of_a_lost_cluster(100)?;
    let mut cluster = prepared(1)?;
    ensure!(restore(&cluster, 0, &file)?.status == 0);
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    check_nothing_is_lost(&cluster, 0, &before)?;
    kill(&mut cluster, 0)?;
    cluster.start(0)?;
    check_nothing_is_lost(&cluster, 0, &before)
}

/// Promise: Consistent backups.
#[test]
fn restored_cluster_keeps_its_leases_and_repeats_no_revision() -> Result<()> {
    let old = bootstrapped(1)?;
    let lease = kv(&old, 0, "lease grant --ttl 60m")?.text().trim_end().to_owned();
    ensure!(kv(&old, 0, &format!("put leased yes --lease {lease}"))?.status == 0);
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("leases.backup");
    ensure!(backup(&old, 0, &file, &[])?.status == 0);
    let mut revision =
        inspect(&file, &["--json"])?.json()["revision"].as_u64().context("a revision")?;
    let second = directory.path().join("restored.backup");
    let mut granted = vec![lease.clone()];
    // The first backup twice, and then a backup of a restored cluster twice.
    for file in [&file, &file, &second, &second] {
        let mut cluster = prepared(1)?;
        ensure!(restore(&cluster, 0, file)?.status == 0);
        cluster.start(0)?;
        cluster.wait_until_whole()?;
        let read = kv(&cluster, 0, "get leased --json")?.json();
        ensure!(read["lease"] == *lease && read["revision"].as_u64() > Some(revision), "{read}");
        ensure!(second.exists() || backup(&cluster, 0, &second, &[])?.status == 0);
        let new_lease = kv(&cluster, 0, "lease grant --ttl 60m")?.text().trim_end().to_owned();
        ensure!(!granted.contains(&new_lease), "{new_lease} is in {granted:?}");
        granted.push(new_lease);
        let past = kv(&cluster, 0, "get leased --revision 2 --json")?.json();
        ensure!(
            past["error"] == "compacted" && past["oldest_revision"] == read["revision"],
            "{past}"
        );
        ensure!(kv(&cluster, 0, &format!("lease keep-alive {lease} --once"))?.status == 0);
        ensure!(kv(&cluster, 0, &format!("lease revoke {lease}"))?.status == 0);
        let gone = kv(&cluster, 0, "get leased")?;
        ensure!(gone.status == 1, "{gone:?}");
        revision = read["revision"].as_u64().context("a revision")? + 1;
        ensure!(revision < 10_u64.pow(14), "Lua's JSON encoder would round {revision}");
    }
    Ok(())
}

#[test]
fn restore_starts_at_a_given_revision_and_never_below_the_backup() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("ahead.backup");
    let restore_at = |cluster: &Cluster, revision: u64| {
        let mut command = Command::new(program());
        command.arg("restore").arg(&file).args(cluster.command(0).get_args());
        command.args(["--revision", &revision.to_string()]);
        run(command, b"")
    };
    ensure!(backup(&bootstrapped(1)?, 0, &file, &[])?.status == 0);
    let mut ahead = prepared(1)?;
    ensure!(restore_at(&ahead, 1 << 60)?.status == 0);
    ahead.start(0)?;
    ahead.wait_until_whole()?;
    ensure!(backup(&ahead, 0, &file, &["--force"])?.status == 0);
    let cluster = prepared(1)?;
    // A backup ends with an empty revision.
    for rejected in [restore(&cluster, 0, &file)?, restore_at(&cluster, (1 << 60) + 1)?] {
        ensure!(
            rejected.status == 1 && rejected.stderr.contains("pass --revision"),
            "{rejected:?}"
        );
    }
    let rejected = restore_at(&cluster, 1)?;
    ensure!(rejected.stderr.contains(&format!("is at revision {},", 1_u64 << 60)), "{rejected:?}");
    ensure!(restore_at(&cluster, (1 << 60) + 2)?.status == 0);
    Ok(())
}

#[test]
fn recreated_cluster_grants_other_lease_ids() -> Result<()> {
    let first_id =
        || Ok::<_, anyhow::Error>(bootstrapped(1)?.client()?.grant_lease(TIMEOUT)?.value);
    ensure!(first_id()? != first_id()?);
    Ok(())
}

#[test]
fn snapshot_out_of_a_lost_nodes_directory_is_restored_like_a_backup() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    fill(&cluster, 40, 100)?;
    ensure!(kv(&cluster, 0, "snapshot")?.status == 0);
    kill(&mut cluster, 0)?;
    let files =
        fs::read_dir(cluster.data(0))?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    let file = files
        .iter()
        .find(|file| file.extension().is_some_and(|end| end == "snap"))
        .context("one")?;
    let mut fresh = prepared(1)?;
    ensure!(restore(&fresh, 0, file)?.status == 0);
    fresh.start(0)?;
    ensure!(kv_client(&fresh, 0, &["get", "fill-000039"])?.status == 0);
    Ok(())
}

#[test]
fn two_nodes_restored_from_one_backup_form_separate_clusters() -> Result<()> {
    let (file, _, _directory) = backup_of_a_lost_cluster(100)?;
    let mut cluster = prepared(2)?;
    let since = Instant::now();
    for node in [0, 1] {
        ensure!(restore(&cluster, node, &file)?.status == 0);
        cluster.start(node)?;
    }
    cluster.wait_for(since, |line| line.text.contains("is in cluster"))?;
    // To recover, empty one node's directory and add it to the other's cluster.
    kill(&mut cluster, 0)?;
    fs::remove_dir_all(cluster.data(0))?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 1, "member add 1 --wait")?.status == 0);
    cluster.wait_until_whole()?;
    Ok(())
}

#[test]
fn backup_passes_through_pipes_on_its_way_to_a_new_cluster() -> Result<()> {
    let old = bootstrapped(1)?;
    kv(&old, 0, "put colour blue")?;
    let made = kv(&old, 0, "backup -")?;
    ensure!(made.status == 0 && made.stderr.starts_with("OK node=1 index="), "{}", made.stderr);
    ensure!(!Path::new("-").exists());
    let mut new = prepared(1)?;
    let restore =
        |cluster: &Cluster, bytes: &[u8]| restore_with_input(cluster, 0, Path::new("-"), bytes);
    let torn = restore(&new, &made.stdout[..made.stdout.len() - 1])?;
    ensure!(
        torn.status == 1 && torn.stderr.contains("standard input: it is truncated"),
        "{torn:?}"
    );
    let whole = restore(&new, &made.stdout)?;
    ensure!(whole.status == 0, "{whole:?}");
    new.start(0)?;
    ensure!(kv(&new, 0, "get colour")?.text() == "blue\n");
    Ok(())
}

#[test]
fn compressed_backup_is_inspected_and_restored_through_a_process_substitution() -> Result<()> {
    let old = bootstrapped(1)?;
    kv(&old, 0, "put colour blue")?;
    ensure!(backup(&old, 0, &old.directory().join("all.db"), &[])?.status == 0);
    let mut new = prepared(1)?;
    let start = new.command(0);
    let shell = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-ec", script]).arg(program()).args(start.get_args());
        command.current_dir(old.directory());
        run(command, b"")
    };
    let inspected = shell(r#"gzip all.db; "$0" inspect --json <(zcat all.db.gz)"#)?;
    ensure!(inspected.status == 0 && inspected.json()["keys"] == 1, "{inspected:?}");
    let torn = shell(r#""$0" restore <(zcat all.db.gz | head -c -1) "$@""#)?;
    ensure!(torn.status == 1 && torn.stderr.contains("it is truncated"), "{torn:?}");
    ensure!(!new.data(0).exists());
    let whole = shell(r#""$0" restore <(zcat all.db.gz) "$@""#)?;
    ensure!(whole.status == 0, "{whole:?}");
    new.start(0)?;
    ensure!(kv(&new, 0, "get colour")?.text() == "blue\n");
    Ok(())
}

/// Promise: Consistent backups.
#[test]
fn restore_into_a_non_empty_directory_is_rejected() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    fill(&cluster, 3, 10)?;
    let file = cluster.directory().join("all.backup");
    ensure!(backup(&cluster, 0, &file, &[])?.status == 0);
    let running = restore(&cluster, 0, &file)?;
    ensure!(running.status == 1 && running.stderr.contains("in use"), "{running:?}");
    kill(&mut cluster, 0)?;
    let full = restore(&cluster, 0, &file)?;
    ensure!(full.status == 1 && full.stderr.contains("is not empty"), "{full:?}");
    cluster.start(0)?;
    let no_backup = cluster.directory().join("none");
    fs::write(&no_backup, [7; 5000])?;
    let other = prepared(1)?;
    let rejected = restore(&other, 0, &no_backup)?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("not a backup"), "{rejected:?}");
    let missing = restore(&other, 0, &cluster.directory().join("no/where"))?;
    ensure!(missing.status == 1 && missing.stderr.contains("; correct the path"), "{missing:?}");
    ensure!(!missing.stderr.contains("not a complete backup"), "{missing:?}");
    ensure!(!other.data(0).exists(), "nothing is made of what is no backup");
    fs::create_dir_all(other.data(0).join("node-1"))?;
    let above = restore(&other, 0, &file)?;
    ensure!(above.status == 1 && above.stderr.contains("it contains node-1"), "{above:?}");
    Ok(())
}

/// Promise: Consistent backups.
#[test]
fn interrupted_restore_blocks_startup_and_can_be_repeated() -> Result<()> {
    let (file, before, _directory) = backup_of_a_lost_cluster(100)?;
    let mut cluster = prepared(1)?;
    ensure!(restore(&cluster, 0, &file)?.status == 0);
    // An interrupted restore leaves this marker file.
    fs::write(cluster.data(0).join("restore.part"), "")?;
    let rejected = run(cluster.command(0), b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("unfinished restore"), "{rejected:?}");
    let said = inspect(&cluster.data(0), &[])?;
    ensure!(said.status == 1 && said.text().contains("unfinished restore"), "{said:?}");
    ensure!(restore(&cluster, 0, &file)?.status == 0);
    ensure!(!cluster.data(0).join("restore.part").exists());
    // A node with another id cannot start from the restored directory.
    let mut other = Command::new(program());
    other
        .args(["--id", "2", "--port", &cluster.port(0).to_string(), "--data-dir"])
        .arg(cluster.data(0));
    let rejected = run(other, b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("belongs to node 1"), "{rejected:?}");
    cluster.start(0)?;
    check_nothing_is_lost(&cluster, 0, &before)
}

#[test]
fn restore_on_a_full_disk_leaves_nothing_behind() -> Result<()> {
    let cluster = bootstrapped(1)?;
    fill(&cluster, 3, 10_000)?;
    let file = cluster.directory().join("all.backup");
    ensure!(backup(&cluster, 0, &file, &[])?.status == 0);
    let place = tempfile::tempdir()?;
    let _disk = SmallDisk::mount(place.path(), "size=16k")?;
    let mut command = Command::new(program());
    command.arg("restore").arg(&file).args(["--id", "1", "--port", "9001", "--data-dir"]);
    command.arg(place.path().join("node-1"));
    let rejected = run(command, b"")?;
    ensure!(rejected.status == 1 && rejected.stderr.contains("free some space"), "{rejected:?}");
    ensure!(fs::read_dir(place.path())?.next().is_none());
    Ok(())
}

/// Promise: Consistent backups.
#[test]
fn watch_and_keep_alive_report_an_outage_and_fail_once_the_cluster_is_replaced() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    let lease = kv(&cluster, 0, "lease grant --ttl 9s")?.text().trim_end().to_owned();
    let keeper = Background::kv(&cluster, 0, &format!("lease keep-alive {lease}"))?;
    keeper.expect("OK ttl_ms=9000")?;
    let watch = Background::kv(&cluster, 0, "watch k --from 2")?;
    kv(&cluster, 0, "put k v")?;
    watch.expect("2\tput\tk\tv")?;
    let file = cluster.directory().join("backup");
    ensure!(kv(&cluster, 0, &format!("backup {}", file.display()))?.status == 0);
    let mut commands = [keeper, watch];

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    for command in commands.iter_mut() {
        command.expect_on_stderr("no contact with the cluster")?;
    }
    cluster.start(0)?;
    for command in commands.iter_mut() {
        command.expect_on_stderr("contact with the cluster is back")?;
    }

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    fs::remove_dir_all(cluster.data(0))?;
    let restored = restore(&cluster, 0, &file)?;
    ensure!(restored.status == 0, "{restored:?}");
    cluster.start(0)?;
    for command in &mut commands {
        let stderr = command.expect_exit(4)?;
        ensure!(stderr.contains("the cluster was replaced"), "{stderr}");
    }
    Ok(())
}

#[test]
fn restore_reads_the_variables_of_the_node_and_needs_no_flag_for_serving() -> Result<()> {
    let (file, before, directory) = backup_of_a_lost_cluster(100)?;
    let mut cluster = prepared(1)?;
    let mut command = Command::new(program());
    command.arg("restore").arg(&file).current_dir(&directory);
    command.env("KVSTORE_NODE_ID", "1").env("KVSTORE_NODE_PORT", cluster.port(0).to_string());
    command.env("KVSTORE_NODE_DATA_DIR", cluster.data(0)).env("KVSTORE_NODE_HOST", "0.0.0.0");
    command.env("KVSTORE_NODE_ADVERTISE", cluster.endpoint(0));
    command.env("KVSTORE_NODE_ROOT_PASSWORD_FILE", "not-there-yet");
    let restored = run(command, b"")?;
    ensure!(restored.status == 0 && !directory.path().join("data").exists(), "{restored:?}");
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    check_nothing_is_lost(&cluster, 0, &before)
}
