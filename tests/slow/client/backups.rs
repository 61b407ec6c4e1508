//! Tests for backups that fail or are interrupted.

use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::task::{Context, Waker};

use kvstore::client::{AsyncClient, BackupOptions, Options};
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::client::{ExportId, ExportStep, RequestBody, RequestError, ResponseBody};
use rustix::process::{Pid, Signal, kill_process};

use crate::command_line::{command, line};
use crate::fake_node::{FakeNode, Reaction};

fn chunk(bytes: usize, remaining_bytes: u64) -> Reaction {
    let export = ExportId { node: NodeId(1), index: LogIndex(7), number: 0 };
    Reaction::Respond(
        7,
        ResponseBody::ExportChunk { export, remaining_bytes, chunk: vec![0; bytes].into() },
    )
}

/// Returns a node that sends the first 9 of a backup's 41 bytes, and reacts to a request for the
/// rest with `rest`.
fn node_with(rest: impl Fn() -> Reaction + Send + 'static) -> FakeNode {
    FakeNode::alone(Box::new(move |request| match request.body {
        RequestBody::Export(ExportStep::Begin) => chunk(9, 32),
        RequestBody::Export(ExportStep::Read { .. }) => rest(),
        _ => Reaction::Respond(7, ResponseBody::ExportEnded),
    }))
}

/// Returns a node that sends the first chunk of a backup and ignores the request for the next.
fn slow_node() -> FakeNode {
    node_with(|| Reaction::Ignore)
}

fn send(signal: Signal, child: &Child) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

/// Returns whether this process, and therefore its children, ignores `signal`. Background jobs of a
/// shell ignore SIGINT.
fn is_ignored(signal: Signal) -> bool {
    kvstore_process::resources::ignores_signal(signal.as_raw())
}

#[test]
fn backup_that_is_interrupted_leaves_nothing() {
    for signal in
        [Signal::HUP, Signal::INT, Signal::TERM].into_iter().filter(|signal| !is_ignored(*signal))
    {
        let node = slow_node();
        let place = tempfile::tempdir().unwrap();
        let mut backup = command(&node.address);
        let mut backup = backup.arg("backup").arg(place.path().join("all")).spawn().unwrap();
        node.requests.iter().take(2).for_each(drop);
        let files = || place.path().read_dir().unwrap().count();
        assert_eq!(files(), 1, "the first bytes are there when the next are asked for");
        send(signal, &backup);
        assert_eq!(backup.wait().unwrap().signal(), Some(signal.as_raw()));
        assert_eq!(files(), 0, "{signal:?}");
    }
}

#[test]
fn dropped_backup_releases_its_export_before_or_after_the_first_chunk() {
    for has_first_chunk in [true, false] {
        let (arrive, arrived) = mpsc::channel();
        let (proceed, may_proceed) = mpsc::channel::<()>();
        let node = FakeNode::alone(Box::new(move |request| match request.body {
            RequestBody::Export(ExportStep::Begin) => {
                if !has_first_chunk {
                    _ = arrive.send(());
                    _ = may_proceed.recv();
                }
                chunk(9, 32)
            }
            RequestBody::Export(ExportStep::Read { .. }) => {
                _ = arrive.send(());
                Reaction::Ignore
            }
            _ => Reaction::Respond(7, ResponseBody::ExportEnded),
        }));
        let place = tempfile::tempdir().unwrap();
        let client = AsyncClient::connect(Options::new([&node.address])).unwrap();
        let backup = client.backup(place.path().join("all"), BackupOptions::default());
        let mut backup = Box::pin(backup);
        assert!(backup.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        arrived.recv().unwrap();
        drop((backup, proceed));
        node.expect("the end of the export", |body| {
            matches!(body, RequestBody::Export(ExportStep::End { .. }))
        });
    }
}

#[test]
fn backup_over_the_file_size_limit_fails_and_leaves_no_file() {
    let node = slow_node();
    let place = tempfile::tempdir().unwrap();
    let mut backup = Command::new("sh");
    backup.args([
        "-c",
        "ulimit -f 0; exec \"$@\"",
        "sh",
        env!("CARGO_BIN_EXE_kv_client"),
        "--endpoints",
    ]);
    let ended =
        backup.arg(&node.address).arg("backup").arg(place.path().join("all")).output().unwrap();
    let stderr = String::from_utf8(ended.stderr).unwrap();
    assert!(
        ended.status.code() == Some(4) && stderr.contains("File too large"),
        "{}: {stderr}",
        ended.status
    );
    assert_eq!(place.path().read_dir().unwrap().count(), 0, "something is left of it");
}

#[test]
fn backup_under_nohup_outlives_its_terminal() {
    let node = slow_node();
    let place = tempfile::tempdir().unwrap();
    let mut backup = Command::new("nohup");
    backup.arg(env!("CARGO_BIN_EXE_kv_client")).args(["--endpoints", &node.address, "backup"]);
    let mut backup = backup.arg(place.path().join("all")).stderr(Stdio::null()).spawn().unwrap();
    node.requests.iter().take(2).for_each(drop);
    send(Signal::HUP, &backup);
    send(Signal::TERM, &backup);
    assert_eq!(backup.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
}

/// Promise: Consistent backups.
#[test]
fn backup_with_a_wrong_checksum_or_size_replaces_no_file_and_gets_no_checksum() {
    for (bytes, remaining_bytes) in [(32, 0), (31, 0), (33, 0), (0, 32), (32, 32)] {
        let node = node_with(move || chunk(bytes, remaining_bytes));
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("all");
        std::fs::write(&file, "the one before").unwrap();
        let (status, _, stderr) =
            line(&node.address, &format!("backup --force {}", file.display()));
        assert!(status == 4 && stderr.contains("node 1 sent a damaged snapshot"), "{stderr}");
        assert_eq!(std::fs::read(&file).unwrap(), b"the one before");
        assert_eq!(place.path().read_dir().unwrap().count(), 1);
        let (status, stdout, stderr) = line(&node.address, "backup -");
        assert_eq!((status, stdout.len()), (4, 9), "{stderr}");
    }
}

#[test]
fn cancelled_backup_starts_again_a_limited_number_of_times_unless_it_goes_to_stdout() {
    let cancelling = node_with(|| {
        Reaction::Respond(
            7,
            ResponseBody::Error(RequestError::Malformed("no such download".into())),
        )
    });
    let place = tempfile::tempdir().unwrap();
    let (_, _, stderr) =
        line(&cancelling.address, &format!("backup {}/all", place.path().display()));
    assert!(
        stderr.contains("restarting the backup") && stderr.contains("cancelled every download"),
        "{stderr}"
    );
    assert_eq!(place.path().read_dir().unwrap().count(), 0);
    let (status, stdout, stderr) = line(&cancelling.address, "backup -");
    assert_eq!((status, stdout.len()), (4, 9), "{stderr}");
    assert!(stderr.contains("the output is not a valid backup"), "{stderr}");
}

#[test]
fn backup_to_a_closed_pipe_fails_quietly() {
    let (node, (reader, writer)) = (slow_node(), std::io::pipe().unwrap());
    drop(reader);
    let ended = command(&node.address).args(["backup", "-"]).stdout(writer).output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr.as_slice()), (Some(4), &b""[..]), "{ended:?}");
}
