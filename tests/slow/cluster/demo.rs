//! Tests `kvstore demo` under bad conditions. However it exits, it must stop its nodes and remove
//! its directory.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_testkit::exits::has_ended;
use kvstore_testkit::setup::{ChildGuard, ProcessOutput, eventually, program, run};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::full_disk::SmallDisk;
use crate::http::exchange;

/// Returns the command for a demo that creates its directory in `place` and runs until it is
/// killed.
fn demo(place: &Path) -> Command {
    let mut demo = Command::new(program());
    demo.args(["demo", "--view"]).env("TMPDIR", place).stdin(Stdio::null());
    demo
}

/// Starts a demo and waits until its nodes are running. Returns the process, its directory and the
/// pid of node 1.
fn running(place: &Path) -> Result<(Child, PathBuf, Pid)> {
    let mut demo = demo(place).stdout(Stdio::piped()).spawn()?;
    // Keep the pipe open, because the demo exits when its stdout is closed.
    let mut reported =
        BufReader::new(demo.stdout.as_mut().context("a demo without stdout")?).lines();
    reported.next().context("the demo says nothing")??;
    let directory = fs::read_dir(place)?.next().context("no directory")??.path();
    let pid =
        fs::read_to_string(directory.join("node-1/lock"))?.parse().ok().and_then(Pid::from_raw);
    Ok((demo, directory, pid.context("no process in the lock")?))
}

/// The cleanup must not depend on the nodes' cooperation, so this test stops one with SIGSTOP
/// first.
#[test]
fn killed_demo_cleans_up_only_its_nodes_and_directory() -> Result<()> {
    let place = TempDir::new()?;
    let (mut demo, directory, node) = running(place.path())?;
    let mut reader = Command::new("tail")
        .arg("-f")
        .arg(directory.join("node-1/lock"))
        .stdout(Stdio::piped())
        .spawn()?;
    // Once `tail` prints something, it has the file open.
    let mut printed = reader.stdout.take().context("a reader without stdout")?;
    printed.read_exact(&mut [0])?;
    kill_process(node, Signal::STOP)?;
    demo.kill()?;
    demo.wait()?;
    ensure!(has_ended(node, TIMEOUT)?, "node 1 still runs");
    eventually("the end of its directory", || (!directory.exists()).then_some(()))?;
    let went_on = reader.try_wait()?.is_none();
    reader.kill()?;
    reader.wait()?;
    ensure!(went_on, "a process that only read a file of the demo was ended");
    Ok(())
}

/// Checks that the demo exits with code 1, prints one line that contains `words`, and leaves no
/// files behind.
fn rejected(demo: Command, place: &Path, words: &[&str]) -> Result<ProcessOutput> {
    let ended = run(demo, b"")?;
    ensure!(ended.status == 1 && ended.stderr.lines().count() == 1, "{ended:?}");
    ensure!(words.iter().all(|word| ended.stderr.contains(word)), "{words:?}: {ended:?}");
    ensure!(fs::read_dir(place)?.next().is_none(), "it left something behind");
    Ok(ended)
}

#[test]
fn playground_without_input_keeps_serving_on_the_chosen_port() -> Result<()> {
    let places = [TempDir::new()?, TempDir::new()?];
    let free = free_ports(1)?;
    let port = free[0].number();
    let [mut first, second] = places.each_ref().map(|place| {
        let mut demo = demo(place.path());
        demo.args(["--port", &port.to_string()]);
        demo
    });
    let _first = ChildGuard(first.stdout(Stdio::null()).spawn()?);
    // Only the main loop performs an action, and it would handle the end of the input first.
    let body = r#"{"action": "pause"}"#;
    let request = format!(
        "POST /action HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nContent-Length: \
         {}\r\n\r\n{body}",
        body.len()
    );
    eventually("an action", || exchange(port, &request).ok().filter(|it| it.contains(" 200 ")))?;
    rejected(second, places[1].path(), &[&port.to_string(), "choose another --port"])?;
    ensure!(exchange(port, &request)?.contains(" 200 "));
    Ok(())
}

#[test]
fn demo_with_closed_stdout_exits_quietly_and_cleans_up() -> Result<()> {
    let place = TempDir::new()?;
    let mut demo = Command::new(program());
    let demo =
        demo.arg("demo").env("TMPDIR", place.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut demo = demo.spawn()?;
    BufReader::new(demo.stdout.take().context("a demo without stdout")?)
        .read_line(&mut String::new())?;
    let ended = demo.wait_with_output()?;
    // The demo did not finish its checks, so it must not report success.
    ensure!(ended.status.code() == Some(1) && ended.stderr.is_empty(), "{ended:?}");
    ensure!(fs::read_dir(place.path())?.next().is_none(), "it left something behind");
    Ok(())
}

#[test]
fn demo_reports_a_failed_write_to_stdout_and_cleans_up() -> Result<()> {
    let place = TempDir::new()?;
    let full: File = OpenOptions::new().write(true).open("/dev/full")?;
    let mut demo = demo(place.path());
    demo.stdout(full).stderr(Stdio::piped());
    let ended = demo.spawn()?.wait_with_output()?;
    let stderr = String::from_utf8(ended.stderr)?;
    let expected = "kvstore demo: cannot write to standard output: No space left";
    ensure!(ended.status.code() == Some(1) && stderr.starts_with(expected), "{stderr}");
    ensure!(fs::read_dir(place.path())?.next().is_none(), "it left something behind");
    Ok(())
}

#[test]
fn demo_reports_an_unusable_temporary_directory() -> Result<()> {
    let place = TempDir::new()?;
    rejected(
        demo(&place.path().join("nowhere")),
        place.path(),
        &["TMPDIR", "No such file or directory"],
    )?;
    let disk = SmallDisk::mount(place.path(), "size=1m")?;
    rejected(
        demo(place.path()),
        place.path(),
        &["node 1 did not start", "No space left", "free some space"],
    )?;
    drop(disk);
    Ok(())
}
