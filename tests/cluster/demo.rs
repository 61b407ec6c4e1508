//! `kvstore demo` in surroundings that are not as it wishes. Whatever ends it, its nodes and its directory go with it.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvstore::local_cluster::{TIMEOUT, has_ended};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::setup::{ChildGuard, ProcessOutput, eventually, program, run};

use crate::full_disk::SmallDisk;
use crate::http::page;

/// A demo that has its directory in `place`. It runs until its stdin is closed.
fn demo(place: &Path) -> Command {
    let mut demo = Command::new(program());
    demo.args(["demo", "--view"]).env("TMPDIR", place).stdin(Stdio::piped());
    demo
}

/// Starts one, and waits until its nodes run. With it: its directory, and the process of its first node.
fn running(place: &Path) -> Result<(Child, PathBuf, Pid)> {
    let mut demo = demo(place).stdout(Stdio::piped()).spawn()?;
    // The pipe stays open: a demo ends when its reader has gone.
    let mut reported = BufReader::new(demo.stdout.as_mut().context("a demo without stdout")?).lines();
    reported.next().context("the demo says nothing")??;
    let directory = fs::read_dir(place)?.next().context("no directory")??.path();
    let pid = fs::read_to_string(directory.join("node-1/lock"))?.parse().ok().and_then(Pid::from_raw);
    Ok((demo, directory, pid.context("no process in the lock")?))
}

/// The nodes have no say in it: one that is stopped ends, too.
#[test]
fn demo_that_is_killed_takes_its_nodes_and_its_directory_with_it_and_nothing_else() -> Result<()> {
    let place = TempDir::new()?;
    let (mut demo, directory, node) = running(place.path())?;
    let mut reader =
        Command::new("tail").arg("-f").arg(directory.join("node-1/lock")).stdout(Stdio::piped()).spawn()?;
    // It has the file open once it prints of it.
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

/// One line, status 1, and nothing is left.
fn rejected(demo: Command, place: &Path, words: &[&str]) -> Result<ProcessOutput> {
    let ended = run(demo, b"")?;
    ensure!(ended.status == 1 && ended.stderr.lines().count() == 1, "{ended:?}");
    ensure!(words.iter().all(|word| ended.stderr.contains(word)), "{words:?}: {ended:?}");
    ensure!(fs::read_dir(place)?.next().is_none(), "it left something behind");
    Ok(ended)
}

#[test]
fn demo_whose_reader_has_gone_ends_quietly_and_leaves_nothing_behind() -> Result<()> {
    let place = TempDir::new()?;
    let mut demo = Command::new(program());
    let demo = demo.arg("demo").env("TMPDIR", place.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut demo = demo.spawn()?;
    BufReader::new(demo.stdout.take().context("a demo without stdout")?).read_line(&mut String::new())?;
    let ended = demo.wait_with_output()?;
    // It has not seen all that success stands for.
    ensure!(ended.status.code() == Some(1) && ended.stderr.is_empty(), "{ended:?}");
    ensure!(fs::read_dir(place.path())?.next().is_none(), "it left something behind");
    Ok(())
}

#[test]
fn demo_whose_output_finds_no_room_says_so_and_leaves_nothing_behind() -> Result<()> {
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
fn demo_without_a_place_for_its_nodes_says_why_at_once() -> Result<()> {
    let place = TempDir::new()?;
    rejected(demo(&place.path().join("nowhere")), place.path(), &["TMPDIR", "No such file or directory"])?;
    let Some(disk) = SmallDisk::mount(place.path(), "size=1m")? else { return Ok(()) };
    rejected(
        demo(place.path()),
        place.path(),
        &["node 1 did not start", "No space left", "free some space"],
    )?;
    drop(disk);
    Ok(())
}

#[test]
fn demo_to_play_with_does_as_it_is_told_and_its_nodes_can_be_watched() -> Result<()> {
    let place = TempDir::new()?;
    let mut demo = Command::new(program());
    demo.args(["demo", "--view", "--slow", "2"]).env("TMPDIR", place.path());
    let mut demo = ChildGuard(demo.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut reported = BufReader::new(demo.0.stdout.take().context("a demo without stdout")?).lines();
    let mut orders = demo.0.stdin.take().context("a demo without stdin")?;
    let mut wait_for = |expected: &str| -> Result<String> {
        reported
            .find(|line| line.as_ref().is_ok_and(|line| line.contains(expected)))
            .context("it has ended")?
            .map_err(Into::into)
    };
    let address = wait_for("http://127.0.0.1:")?;
    let port = address.trim().trim_end_matches('/').rsplit(':').next().context("no port")?.parse()?;
    let is_leader = || Ok::<_, anyhow::Error>(page(port, "/readyz?leader")?.0 == 200);
    eventually("node 1 leads", || is_leader().ok()?.then_some(()))?;
    for (order, response) in [
        ("cut 1", "done: cut 1"),
        ("start 2", "node 2 runs; if it stands still or is cut off: continue 2"),
        ("kill 3", "done: kill 3"),
        ("stop 3", "node 3 does not run"),
        ("start 3", "done: start 3"),
        ("kill 4", "there is no node 4"),
        ("dance 1", "dance is none of these"),
    ] {
        writeln!(orders, "{order}")?;
        wait_for(response)?;
    }
    eventually("node 1 hears nobody", || (!is_leader().ok()?).then_some(()))?;
    for order in ["kill 1", "start 1"] {
        writeln!(orders, "{order}")?;
        wait_for(&format!("done: {order}"))?;
    }
    eventually("node 1 is back among the others", || (page(port, "/readyz").ok()?.0 == 200).then_some(()))?;
    writeln!(orders, "quit")?;
    ensure!(eventually("its end", || demo.0.try_wait().ok().flatten())?.success());
    ensure!(fs::read_dir(place.path())?.next().is_none(), "it left something behind");
    Ok(())
}
