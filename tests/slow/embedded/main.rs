//! Tests of nodes that run inside the test's process.

mod cluster;
mod guest;
mod host;
mod lone;
mod verdicts;

use std::process::Command;

use anyhow::Result;
use kvstore::{EmbeddedNode, NodeError, NodeErrorKind, NodeOptions};
use kvstore_testkit::setup::{ProcessOutput, run};

/// Runs `kv_client` against `node`, with the space-separated `words`.
fn kv(node: &EmbeddedNode, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(kvstore_testkit::binary("kv_client"));
    command.args(["--endpoints", node.address()]).args(words.split(' '));
    run(command, b"")
}

/// Returns the error of a start that must fail with `kind`.
#[track_caller]
fn failed_start(options: NodeOptions, kind: NodeErrorKind) -> NodeError {
    let error = EmbeddedNode::start(options).expect_err("the start fails");
    assert_eq!(error.kind(), kind, "{error}");
    error
}
