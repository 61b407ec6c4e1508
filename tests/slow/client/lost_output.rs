//! Tests `kv_client` when its output cannot be written, because the reader has exited or writes
//! fail.

use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use kvstore_core::types::Revision;
use kvstore_protocol::client::{RangeResult, RequestBody, ResponseBody};
use kvstore_testkit::setup::{ChildGuard, eventually};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use socket2::{Domain, Socket, Type};

use crate::command_line::{command, run};
use crate::fake_node::{FakeNode, Reaction, Store, unused_address};

/// Returns an output on which every write fails: a socket without a destination. Only Linux has
/// `/dev/full`.
fn failing_output() -> OwnedFd {
    Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap().into()
}

/// Each command that prints, with its normal exit code. Snapshot commands are missing because the
/// fake node has no snapshots.
const PRINTING: [(&str, i32); 16] = [
    ("put colour blue", 0),
    ("--json put colour blue", 0),
    ("get colour", 0),
    ("cas colour red green", 1),
    ("--json cas colour red green", 1),
    ("--json get nothing", 1),
    ("scan", 0),
    ("--json scan", 0),
    ("delete colour", 0),
    ("status", 0),
    ("--json status", 0),
    ("transfer 1", 0),
    ("session list", 0),
    ("session close unknown", 0),
    ("bench --count 10", 0),
    ("--help", 0),
];

#[test]
fn closed_stdout_pipe_does_not_change_the_exit_code() {
    let node = Store::node();
    for (words, expected) in PRINTING {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let ended = command(&node.address).args(words.split(' ')).stdout(writer).output().unwrap();
        assert_eq!(ended.status.code(), Some(expected), "{words}");
        assert!(
            words.starts_with("bench") || expected == 1 || ended.stderr.is_empty(),
            "{words}: {ended:?}"
        );
    }
}

/// The command may have taken effect, so its exit code must mean "unknown", not "no" or "rejected".
#[test]
fn result_that_cannot_be_printed_exits_3() {
    let node = Store::node();
    for (words, _) in PRINTING {
        let ended = command(&node.address)
            .args(words.split(' '))
            .stdout(failing_output())
            .output()
            .unwrap();
        let stderr = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(3), "{words}: {stderr}");
        assert!(
            stderr.contains("kv_client: cannot write to standard output: Destination address"),
            "{stderr}"
        );
    }
}

#[test]
fn reader_that_leaves_early_ends_the_output_quietly() {
    let node = Store::node();
    let value = "v".repeat(100_000);
    for key in ["a", "b", "c", "d"] {
        assert!(run(&node.address, &["put", key, &value]).status.success());
    }
    let mut scan = command(&node.address);
    let mut scan = scan.arg("scan").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(scan.stdout.take());
    let mut stderr = String::new();
    scan.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!((scan.wait().unwrap().code(), stderr.as_str()), (Some(0), ""));
}

#[test]
fn command_that_has_nothing_to_print_exits_when_its_reader_does() {
    let pipe = || std::io::pipe().map(|(reader, writer)| [reader.into(), writer.into()]);
    let socket = || UnixStream::pair().map(|(reader, writer)| [reader.into(), writer.into()]);
    for words in ["watch key", "elect job --observe"] {
        for ends in [pipe(), socket()] {
            let node = FakeNode::alone(Box::new(|request| {
                let body = match request.body {
                    RequestBody::Range { .. } => ResponseBody::Range(RangeResult::default()),
                    RequestBody::Watch { .. } => ResponseBody::WatchCreated { oldest: Revision(1) },
                    _ => return Reaction::Ignore,
                };
                Reaction::Respond(10, body)
            }));
            let [reader, writer]: [OwnedFd; 2] = ends.unwrap();
            let child = command(&node.address).args(words.split(' ')).stdout(writer).spawn();
            let mut child = ChildGuard(child.unwrap());
            node.expect("a watch", |body| matches!(body, RequestBody::Watch { .. }));
            drop(reader);
            let status = eventually(words, || child.0.try_wait().unwrap()).unwrap();
            assert!(status.success(), "{words}: {status}");
        }
    }
}

#[test]
fn reader_may_take_longer_than_the_timeout() {
    let node = Store::node();
    let value = "v".repeat(100_000);
    for key in ["a", "b", "c", "d"] {
        assert!(run(&node.address, &["put", key, &value]).status.success());
    }
    let mut scan = command(&node.address);
    let mut scan =
        scan.args(["scan", "--timeout-ms", "2000"]).stdout(Stdio::piped()).spawn().unwrap();
    while !matches!(node.requests.recv().unwrap().body, RequestBody::Range { .. }) {}
    // The first page is larger than a pipe's buffer, so the command blocks past its timeout.
    thread::sleep(Duration::from_millis(2100));
    let mut rows = String::new();
    scan.stdout.take().unwrap().read_to_string(&mut rows).unwrap();
    assert_eq!((scan.wait().unwrap().code(), rows.lines().count()), (Some(0), 4));
}

/// Makes a pipe non-blocking, as a parent process with an event loop often does.
fn never_block(pipe: impl AsFd) {
    fcntl_setfl(&pipe, fcntl_getfl(&pipe).unwrap() | OFlags::NONBLOCK).unwrap();
}

#[test]
fn non_blocking_stdin_and_stdout_transfer_a_whole_value() {
    let node = Store::node();
    let value = vec![b'v'; 1 << 20];
    // The value is larger than a pipe's buffer, so the command repeatedly finds the pipe empty or
    // full.
    let (input, mut feed) = std::io::pipe().unwrap();
    never_block(&input);
    let mut put = command(&node.address).args(["put", "k", "-"]).stdin(input).spawn().unwrap();
    feed.write_all(&value).unwrap();
    drop(feed);
    assert!(put.wait().unwrap().success());
    let (mut reported, output) = std::io::pipe().unwrap();
    never_block(&output);
    let mut get =
        command(&node.address).args(["get", "k", "--raw"]).stdout(output).spawn().unwrap();
    let mut read = Vec::new();
    reported.read_to_end(&mut read).unwrap();
    assert!(get.wait().unwrap().success() && read == value, "{} bytes", read.len());
}

#[test]
fn closed_stderr_pipe_does_not_change_the_exit_code() {
    let node = Store::node();
    let unused = unused_address();
    let unread = || std::io::pipe().unwrap().1;
    let cases = [
        (node.address.as_str(), &["get", "nothing"][..], 1),
        (node.address.as_str(), &["put"], 2),
        (unused.as_str(), &["put", "key", "value", "--timeout-ms", "1"], 4),
    ];
    for (address, words, expected) in cases {
        let status =
            command(address).args(words).stdout(Stdio::null()).stderr(unread()).status().unwrap();
        assert_eq!(status.code(), Some(expected), "{words:?}");
    }
    let kvstore = || Command::new(env!("CARGO_BIN_EXE_kvstore"));
    let status = kvstore().args(["--id", "0", "--port", "1"]).stderr(unread()).status().unwrap();
    assert_eq!(status.code(), Some(2));
    let status = kvstore().args(["inspect", "/nowhere/at/all"]).stderr(unread()).status().unwrap();
    assert_eq!(status.code(), Some(1));
}

#[test]
fn closed_stdin_or_stdout_is_a_usage_error() {
    let node = Store::node();
    for (words, expected) in [("put k - <&-", 2), ("backup - >&-", 2), ("put k - </dev/null", 0)] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec \"$@\" {words}"), "sh", env!("CARGO_BIN_EXE_kv_client")]);
        let ended = shell.args(["--endpoints", &node.address]).output().unwrap();
        let says_so = String::from_utf8_lossy(&ended.stderr).contains("is closed");
        assert_eq!(
            (ended.status.code(), says_so),
            (Some(expected), expected != 0),
            "{words}: {ended:?}"
        );
    }
}
