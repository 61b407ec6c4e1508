//! `kvstore` with output that cannot be written: the reader has gone, the disk is full, or the pipe
//! is full.

use std::fs::{self, OpenOptions};
use std::io::{PipeReader, PipeWriter, Write};
use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually, kv, prepared, program};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};

use crate::backups::backup;

#[test]
fn closed_stdout_pipe_is_ignored_and_a_full_disk_is_an_error() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    let data = cluster.data(0);
    let file = cluster.directory().join("all.backup");
    ensure!(backup(&cluster, 0, &file, &[])?.status == 0);
    cluster.signal(0, Signal::TERM)?;
    cluster.wait_for_exit(0)?;
    let data = data.display().to_string();
    let file = file.display().to_string();
    let new = cluster.directory().join("new").display().to_string();
    let cases: [(&[&str], i32); 9] = [
        (&["inspect", &data], 0),
        (&["inspect", &data, "--json"], 0),
        (&["inspect", &new, "--json"], 1),
        (&["inspect", &file], 0),
        (&["inspect", &file, "--json"], 0),
        (&["restore", &file, "--id", "1", "--port", "9001", "--data-dir", &new], 0),
        (&["certs", &new, "node-1", "127.0.0.1"], 0),
        (&["--help"], 0),
        (&["--version"], 0),
    ];
    for (words, status) in cases {
        let (reader, unread) = std::io::pipe()?;
        drop(reader);
        let ended = Command::new(program()).args(words).stdout(unread).output()?;
        let is_quiet = !String::from_utf8_lossy(&ended.stderr).contains("standard output");
        ensure!(ended.status.code() == Some(status) && is_quiet, "{words:?}: {ended:?}");
        _ = fs::remove_dir_all(&new);

        let full = OpenOptions::new().write(true).open("/dev/full")?;
        let ended = Command::new(program()).args(words).stdout(full).output()?;
        let stderr = String::from_utf8(ended.stderr)?;
        let expected = "kvstore: cannot write to standard output: No space left";
        // The result of a restore is its directory, not its output.
        let status = i32::from(words[0] != "restore");
        ensure!(
            ended.status.code() == Some(status) && stderr.contains(expected),
            "{words:?}: {stderr}"
        );
        _ = fs::remove_dir_all(&new);
    }
    Ok(())
}

/// Returns a pipe on which the next write blocks for as long as the reader is kept.
fn full_pipe() -> Result<(PipeReader, PipeWriter)> {
    let (reader, mut writer) = std::io::pipe()?;
    fcntl_setfl(&writer, OFlags::NONBLOCK)?;
    while writer.write(b".").is_ok() {}
    fcntl_setfl(&writer, OFlags::empty())?;
    Ok((reader, writer))
}

#[test]
fn node_starts_fails_and_exits_although_its_output_is_a_full_pipe() -> Result<()> {
    let cluster = prepared(1)?;
    let (_reader, pipe) = full_pipe()?;
    let start = |options: &[&str]| -> Result<ChildGuard> {
        let mut command = cluster.command(0);
        command.env("RUST_LOG", "kvstore=malformed");
        Ok(ChildGuard(
            command.args(options).stdout(pipe.try_clone()?).stderr(pipe.try_clone()?).spawn()?,
        ))
    };
    let exit_code = |mut node: ChildGuard| -> Result<Option<i32>> {
        Ok(eventually("the node exits", || node.0.try_wait().ok().flatten())?.code())
    };
    let node = start(&[])?;
    eventually("the node serves", || {
        kv(&cluster, 0, "put key value").ok().filter(|put| put.status == 0)
    })?;
    ensure!(exit_code(start(&[])?)? == Some(1), "the port is in use");
    ensure!(exit_code(start(&["--no-such-option"])?)? == Some(2));
    kill_process(Pid::from_child(&node.0), Signal::TERM)?;
    ensure!(exit_code(node)? == Some(0));
    Ok(())
}
