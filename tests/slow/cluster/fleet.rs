//! Runs `register`, locks with several holders, and the commands that start during an outage.

use std::fs;

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{bootstrapped, eventually, kv};
use rustix::process::{Pid, Signal, test_kill_process};

use crate::background::{Background, kv_command};
use crate::commands::check;

/// Starts `kv_client` with `words`, for a command that prints a line, and then exits with the status
/// that it reads.
fn with_job(cluster: &Cluster, words: &[&str]) -> Result<Background> {
    let job = ["--", "sh", "-c", "echo started; read status; exit $status"];
    let mut command = kv_command(cluster, 0, &[words, &job].concat());
    command.current_dir(cluster.directory());
    Background::start(command)
}

fn await_value(cluster: &Cluster, value: Option<&str>) -> Result<()> {
    let client = cluster.client()?;
    eventually("the key's value", || {
        (client.get_text("web").ok()?.value.as_deref() == value).then_some(())
    })
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Promise: Registrations.
#[test]
fn registration_survives_an_outage_and_a_pause_and_yields_to_a_newer_one() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    kill(&mut cluster, 0)?;
    let mut old = with_job(&cluster, &["register", "web", "old", "--ttl=1s"])?;
    old.expect("started")?;
    old.expect_on_stderr("no leader responds")?;
    cluster.start(0)?;
    await_value(&cluster, Some("old"))?;
    old.signal(Signal::STOP)?;
    await_value(&cluster, None)?;
    old.signal(Signal::CONT)?;
    await_value(&cluster, Some("old"))?;

    let mut new = with_job(&cluster, &["register", "web", "new", "--ttl=1h"])?;
    await_value(&cluster, Some("new"))?;
    old.write("7\n")?;
    old.expect_exit(7)?;
    check(&cluster, "get web => 0 new$")?;
    new.expect("started")?;
    new.signal(Signal::TERM)?;
    new.expect_exit(143)?;
    await_value(&cluster, None)
}

#[test]
fn key_exists_only_while_its_check_passes_and_a_check_that_hangs_has_failed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let words = ["register", "web", "a", "--check", ". ./health", "--check-interval=500ms"];
    let mut service = with_job(&cluster, &words)?;
    service.expect("started")?;
    check(&cluster, "get web => 1")?;
    for (health, value) in
        [("true", Some("a")), ("sleep 600", None), ("true", Some("a")), ("false", None)]
    {
        fs::write(cluster.directory().join("health"), health)?;
        await_value(&cluster, value)?;
    }
    // `timeout` leaves the check's process group.
    let stray = "timeout 600 sleep 600 & echo $! >>strays; sleep 0.1";
    fs::write(cluster.directory().join("health"), stray)?;
    await_value(&cluster, Some("a"))?;
    let strays = fs::read_to_string(cluster.directory().join("strays"))?;
    let first = Pid::from_raw(strays.lines().next().unwrap().parse()?).unwrap();
    eventually("the end of the stray process", || test_kill_process(first).err())?;
    service.write("0\n")?;
    service.expect_exit(0)?;
    with_job(&cluster, &["register", "web", "a", "--check", ""])?.expect_exit(2)?;
    with_job(&cluster, &["register", "", "a"])?.expect_exit(2).map(drop)
}

/// Promise: Locks and elections.
#[test]
fn slots_admit_that_many_jobs_and_a_held_lock_has_its_own_exit_code() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut jobs = [(); 2].map(|()| with_job(&cluster, &["lock", "job", "--slots=2"]).unwrap());
    jobs.iter().try_for_each(|job| job.expect("started"))?;
    let table = kv(&cluster, 0, "locks")?.text().to_string();
    ensure!(table.matches("held (2 slots)").count() == 2, "{table}");
    check(&cluster, "lock job --slots 2 --no-wait -E 75 -- true => 75")?;
    check(&cluster, "lock job --no-wait -- true => 1")?;
    check(&cluster, "lock job --shared -- true => 2")?;
    jobs[1].write("0\n")?;
    jobs[1].expect_exit(0)?;
    check(&cluster, "lock job --slots 2 --no-wait -E 75 -- false => 1")
}

#[test]
fn commands_read_stale_data_or_wait_if_they_start_without_a_leader() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let lease = kv(&cluster, 0, "lease grant --ttl 1h")?.text().to_string();
    check(&cluster, "put a/1 x => 0 OK$")?;
    check(&cluster, "get a/1 => 0 x$")?;
    [1, 2].into_iter().try_for_each(|node| kill(&mut cluster, node))?;
    for words in ["scan a/", "scan a/ --shallow", "get --prefix a/"] {
        check(&cluster, &format!("{words} --stale => 0 a/1^x$"))?;
    }
    ensure!(kv(&cluster, 0, "export a/ --stale")?.json()["a/1"] == "x");
    Background::kv(&cluster, 0, "follow a/ --stale -- echo stale")?.expect("stale")?;

    let keep_alive = format!("lease keep-alive {}", lease.trim());
    let mut waiting = Vec::new();
    for (words, line) in [
        ("follow a/ -- echo current", "current"),
        ("watch a/1 --from 2", "2\tput\ta/1\tx"),
        (&keep_alive, "OK ttl_ms=3600000"),
    ] {
        waiting.push((Background::kv(&cluster, 0, words)?, line));
    }
    for (command, _) in &mut waiting {
        command.expect_on_stderr("waiting for the cluster")?;
    }
    cluster.start(1)?;
    waiting.iter().try_for_each(|(command, line)| command.expect(line))
}
