//! Tests `kv_client backup --keep`, above all that it never removes a file that it should have kept.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use kvstore::kv::{SessionLimits, SnapshotWriter, StateMachine};
use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Term};
use kvstore_core::wire::client::{RequestBody, ResponseBody};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{Configuration, Member, Snapshot};
use kvstore_storage::{SnapshotCheck, encode_backup};
use tempfile::{TempDir, tempdir};
use testkit::setup::{ChildGuard, ProcessOutput, run};

use crate::backups::slow_node;
use crate::command_line::command;
use crate::fake_node::{FakeNode, Reaction};

const CLUSTER: ClusterId = ClusterId(0xabc);
const PAST: &str = "20010101T000000Z";
const FUTURE: &str = "29990101T000000Z";

/// Returns a node that sends a backup with valid checksums, whose state lacks its last `missing_bytes`.
fn node_without(missing_bytes: usize) -> FakeNode {
    let (index, timestamp) = (LogIndex(1), ClusterTime(1));
    let voter = (Member { id: NodeId(1), incarnation: Incarnation(1) }, "127.0.0.1:9001".to_owned());
    let configuration = Configuration::bootstrap(CLUSTER, VersionRange::SUPPORTED.highest, [voter]).unwrap();
    let mut state = StateMachine::new(SessionLimits::STANDARD);
    state.advance(index, timestamp);
    let mut writer = SnapshotWriter::new(state);
    let mut state: Vec<u8> = std::iter::from_fn(|| writer.next_slice(1 << 16)).flatten().collect();
    state.truncate(state.len() - missing_bytes);
    let snapshot = Snapshot { index, term: Term(1), timestamp, configuration };
    let file: Vec<u8> = encode_backup(&snapshot, std::iter::once(state.into())).flatten().collect();
    let mut check = SnapshotCheck::begin(None);
    check.feed(&file).unwrap();
    let (_, snapshot) = check.finish().unwrap();
    FakeNode::alone(Box::new(move |request| {
        let body = match request.body {
            RequestBody::RecordBackup => ResponseBody::BackupRecorded,
            _ => ResponseBody::BackupChunk { snapshot, offset: 0, chunk: file.clone().into() },
        };
        Reaction::Respond(10, body)
    }))
}

fn healthy_node() -> FakeNode {
    node_without(0)
}

fn name(timestamp: &str, cluster: ClusterId, number: u64) -> String {
    format!("kvstore-{timestamp}-{cluster}-{number:06}.backup")
}

fn directory_with(names: &[String]) -> TempDir {
    let directory = tempdir().unwrap();
    for name in names {
        fs::write(directory.path().join(name), "old").unwrap();
    }
    directory
}

fn files(directory: &Path) -> BTreeSet<String> {
    directory.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn backup_command(node: &FakeNode, keep: &str, directory: &Path) -> Command {
    let mut command = command(&node.address);
    command.args(["--json", "backup", "--keep", keep]).arg(directory);
    command
}

fn backup(node: &FakeNode, keep: &str, directory: &Path) -> ProcessOutput {
    run(backup_command(node, keep, directory), b"").unwrap()
}

/// Returns the name of the file that a successful run reports.
fn saved(output: &ProcessOutput) -> String {
    assert_eq!(output.status, 0, "{output:?}");
    output.json()["file"].as_str().unwrap().rsplit('/').next().unwrap().to_owned()
}

fn assert_fails(output: &ProcessOutput, status: i32, phrase: &str) {
    // A slow run also prints progress lines, which end with the elapsed seconds.
    let lines: Vec<&str> = output.stderr.lines().filter(|line| !line.ends_with(" s")).collect();
    assert!(output.status == status && matches!(lines[..], [line] if line.contains(phrase)), "{output:?}");
}

/// Runs `backup --keep 1` as a user without privileges.
fn backup_unprivileged(node: &FakeNode, directory: &Path) -> ProcessOutput {
    // That user may be unable to reach the build directory. Copy in another process: a file cannot be executed
    // while a fork of this process has it open for writing.
    let home = tempdir().unwrap();
    fs::set_permissions(&home, Permissions::from_mode(0o755)).unwrap();
    let original = backup_command(node, "1", directory);
    assert!(Command::new("cp").arg(original.get_program()).arg(home.path()).status().unwrap().success());
    let mut command = Command::new(home.path().join("kv_client"));
    command.args(original.get_args());
    if rustix::process::getuid().is_root() {
        command.uid(65_534).gid(65_534);
    }
    run(command, b"").unwrap()
}

#[test]
fn only_the_newest_backups_are_kept_however_fast_they_follow_each_other() {
    let (node, directory) = (healthy_node(), tempdir().unwrap());
    let mut names: Vec<String> = Vec::new();
    for number in 1..=4 {
        let output = backup(&node, "2", directory.path());
        names.push(saved(&output));
        assert!(names[number - 1].ends_with(&format!("Z-{CLUSTER}-00000{number}.backup")), "{names:?}");
        let (expired, kept) = names.split_at(number.saturating_sub(2));
        assert_eq!(files(directory.path()), kept.iter().cloned().collect());
        let removed = Vec::from_iter(expired.last().map(|name| directory.path().join(name)));
        assert_eq!(output.json()["removed"], serde_json::json!(removed));
    }
}

#[test]
fn retention_ignores_a_clock_that_jumped() {
    let old =
        [name(FUTURE, CLUSTER, 999_998), name(FUTURE, CLUSTER, 999_999), name(PAST, CLUSTER, 1_000_000)];
    let directory = directory_with(&old);
    let output = backup(&healthy_node(), "2", directory.path());
    assert_eq!(files(directory.path()), [old[2].clone(), saved(&output)].into());
    assert!(output.stderr.contains("check the clock"), "{output:?}");
}

#[test]
fn retention_spares_other_clusters_and_files_that_it_did_not_name() {
    let ours = name(PAST, CLUSTER, 1);
    let others = [
        name(PAST, ClusterId(5), 2),
        name(PAST, ClusterId(5), 3),
        name("before_upgrade_1", CLUSTER, 1),
        format!("{ours}.gz"),
        format!("copy-{ours}"),
        ours.replace("abc", "ABC"),
        ours.replace("-000001", "-1"),
        "all.backup".to_owned(),
    ];
    let directory = directory_with(&others);
    let inside = |name: &str| directory.path().join(name);
    std::os::unix::fs::symlink("all.backup", inside(&name(PAST, CLUSTER, 4))).unwrap();
    fs::create_dir(inside(&name(PAST, CLUSTER, 5))).unwrap();
    let mut expected = files(directory.path());
    fs::write(inside(&ours), "old").unwrap();
    let output = backup(&healthy_node(), "1", directory.path());
    expected.insert(saved(&output));
    assert_eq!(files(directory.path()), expected);
    assert!(output.stderr.contains("keeping 2 backup(s) of other clusters"), "{output:?}");
}

#[test]
fn backup_that_cannot_be_restored_is_discarded_and_removes_nothing() {
    let old = [name(PAST, CLUSTER, 1), name(PAST, CLUSTER, 2)];
    let directory = directory_with(&old);
    let output = backup(&node_without(1), "1", directory.path());
    assert_fails(&output, 4, "failed verification");
    assert_eq!(output.json()["error"], "backup");
    assert_eq!(files(directory.path()), old.into());
}

#[test]
fn concurrent_run_is_rejected_and_files_of_killed_runs_do_not_pile_up() {
    let old = name(PAST, CLUSTER, 1);
    // The second file is what a run leaves if it is killed during the verification.
    let directory = directory_with(&[old.clone(), ".kvstore-unverified".to_owned()]);
    let healthy = healthy_node();
    for _ in 0..2 {
        let slow = slow_node();
        let running = ChildGuard(backup_command(&slow, "1", directory.path()).spawn().unwrap());
        slow.requests.iter().take(2).for_each(drop);
        assert_fails(&backup(&healthy, "1", directory.path()), 4, "another backup into");
        drop(running);
        let left = Vec::from_iter(files(directory.path()));
        assert_eq!(left, [".kvstore-backup.lock", ".kvstore-unverified.kvstore.part", &old]);
    }
    let new = saved(&backup(&healthy, "2", directory.path()));
    assert_eq!(files(directory.path()), [old, new].into());
}

#[test]
fn unusable_arguments_are_rejected_before_any_request() {
    let (node, directory) = (healthy_node(), directory_with(&["file".to_owned()]));
    let path = directory.path();
    assert_fails(&backup(&node, "0", path), 2, "1 or more");
    assert_fails(&backup(&node, "1", Path::new("-")), 2, "needs the path of a directory");
    assert_fails(&backup(&node, "1", Path::new("")), 2, "needs the path of a directory");
    assert_fails(&backup(&node, "1", &path.join("missing")), 2, "create the directory");
    assert_fails(&backup(&node, "1", &path.join("file")), 2, "give a directory");
    let mut forced = backup_command(&node, "1", path);
    forced.arg("--force");
    assert_fails(&run(forced, b"").unwrap(), 2, "--force");
    fs::set_permissions(path, Permissions::from_mode(0o555)).unwrap();
    let denied = backup_unprivileged(&node, path);
    fs::set_permissions(path, Permissions::from_mode(0o700)).unwrap();
    assert_fails(&denied, 2, "chown");
    assert_eq!(files(path), ["file".to_owned()].into());
    assert!(node.requests.try_recv().is_err());
}

#[test]
#[ignore = "needs root: `make test-all` runs it"]
fn old_backup_that_cannot_be_removed_is_an_error_and_the_others_are_still_removed() {
    if !rustix::process::getuid().is_root() {
        testkit::skip("only root can create files of two users");
    }
    let old = [1, 2, 3].map(|number| name(PAST, CLUSTER, number));
    let directory = directory_with(&old);
    // In a sticky directory, a user cannot remove the file that still belongs to root.
    fs::set_permissions(&directory, Permissions::from_mode(0o1777)).unwrap();
    for name in [&old[0], &old[2]] {
        std::os::unix::fs::chown(directory.path().join(name), Some(65_534), None).unwrap();
    }
    assert_fails(&backup_unprivileged(&healthy_node(), directory.path()), 4, "saved and verified");
    let left = Vec::from_iter(files(directory.path()));
    assert!(left.len() == 2 && left[0] == old[1] && left[1].ends_with("-000004.backup"), "{left:?}");
}
