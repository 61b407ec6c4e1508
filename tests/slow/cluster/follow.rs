//! Runs `follow` against a real cluster.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use kvstore::client::{Put, Txn};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually, running};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, Signal, test_kill_process};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

use crate::background::{Background, kv_command};

/// Prints a run's input on one line.
const PRINT: &str = r#"tr -d ' \n"'; echo"#;

fn follow(cluster: &Cluster, options: &[&str], script: &str) -> Result<Background> {
    let words = [&["follow", "app/"], options, &["--", "sh", "-c", script]].concat();
    let mut command = kv_command(cluster, 0, &words);
    command.current_dir(cluster.directory());
    Background::start(command)
}

fn next_pid(follow: &Background) -> Result<Pid> {
    Ok(Pid::from_raw(follow.line()?.trim().parse()?).expect("a process id is not 0"))
}

/// Returns whether `id` exists and is no zombie.
fn is_running(id: Pid) -> bool {
    test_kill_process(id).is_ok()
        && !fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|it| it.contains(") Z "))
}

/// Promise: Following a prefix.
#[test]
fn follow_skips_a_repeated_input_and_an_empty_one_unless_registrations_have_ended() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let mut follow = follow(&cluster, &["--interval=1ms"], PRINT)?;
    follow.expect_on_stderr("no key starts with app/ at revision 1")?;
    let lease = client.grant_lease(100 * TIMEOUT)?.value;
    client.put_with_lease("app/web", "1", lease)?;
    follow.expect("{app/web:1}")?;
    client.delete("app/web")?;
    follow.expect("{}")?;
    client.put("app/a", "1")?;
    follow.expect("{app/a:1}")?;
    client.put("app/a", "1")?;
    client.delete("app/a")?;
    follow.expect_on_stderr("no key starts with app/ at revision 6")?;
    client.put_with_lease("app/lock", "", lease)?;
    follow.expect_on_stderr("no key without a lease starts with app/ at revision 7")?;
    client.revoke_lease(lease)?;
    client.put("app/a", "2")?;
    follow.expect("{app/a:2}")
}

#[test]
fn first_change_runs_without_the_interval_and_later_ones_wait_for_it() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("app/a", "0")?;
    let follow = follow(&cluster, &["--interval=1h"], PRINT)?;
    follow.expect("{app/a:0}")?;
    client.put("app/a", "1")?;
    follow.expect("{app/a:1}")?;
    for value in 2..50 {
        client.put("app/a", value.to_string())?;
    }
    follow.signal(Signal::TERM)?;
    ensure!(follow.line().is_err());
    Ok(())
}

/// Promise: Following a prefix.
#[test]
fn signalled_follow_lets_its_command_read_all_keys_and_then_ends_it() -> Result<()> {
    let cluster = bootstrapped(1)?;
    cluster.client()?.put("app/large", vec![b'x'; 1 << 20])?;
    let script = "echo $$; until [ -e go ]; do sleep 0.01; done; tr -cd x | wc -c; exec sleep 600";
    let mut follow = follow(&cluster, &[], script)?;
    let command = next_pid(&follow)?;
    follow.signal(Signal::TERM)?;
    fs::write(cluster.directory().join("go"), "")?;
    follow.expect(&(1 << 20).to_string())?;
    follow.expect_on_stderr("ended sh")?;
    ensure!(!is_running(command));
    Ok(())
}

/// Promise: Following a prefix.
#[test]
fn command_dies_with_a_killed_follow_but_the_daemon_of_an_earlier_run_stays() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("app/a", "1")?;
    let script = "sleep 60 >/dev/null 2>&1 & echo $!; if [ -e ran ]; then wait; fi; touch ran";
    let follow = follow(&cluster, &[], script)?;
    let daemon = next_pid(&follow)?;
    client.put("app/a", "2")?;
    let child = next_pid(&follow)?;
    follow.signal(Signal::KILL)?;
    eventually("the command's child exits", || (!is_running(child)).then_some(()))?;
    ensure!(is_running(daemon));
    Ok(rustix::process::kill_process(daemon, Signal::KILL)?)
}

#[test]
fn follow_runs_although_its_idle_watchdog_was_stopped_or_killed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    for (signal, value) in [(Signal::STOP, "1"), (Signal::KILL, "2")] {
        client.delete("app/a")?;
        let mut follow = follow(&cluster, &[], PRINT)?;
        follow.expect_on_stderr("no key starts with")?;
        let children = Command::new("pgrep").args(["-P", &follow.pid().to_string()]).output()?;
        let watchdog = Pid::from_raw(String::from_utf8(children.stdout)?.trim().parse()?);
        rustix::process::kill_process(watchdog.expect("a process id is not 0"), signal)?;
        client.put("app/a", value)?;
        follow.expect(&format!("{{app/a:{value}}}"))?;
    }
    Ok(())
}

#[test]
fn follow_reaps_orphans_and_sees_a_success_if_its_parent_ignores_sigchld() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("app/a", "1")?;
    let script = format!("sleep 0.2 & echo $!; {PRINT}");
    let mut command = Command::new("bash");
    command.args(["-c", r#"trap '' CHLD; exec "$@""#, "-", env!("CARGO_BIN_EXE_kv_client")]);
    command.args([
        "--port",
        &cluster.port(0).to_string(),
        "follow",
        "app/",
        "--",
        "sh",
        "-c",
        &script,
    ]);
    let follow = Background::start(command)?;
    let orphan = next_pid(&follow)?;
    follow.expect("{app/a:1}")?;
    eventually("the orphan is reaped", || test_kill_process(orphan).err())?;
    // After a failure, this would cause another run with the same input.
    client.put("app/a", "1")?;
    client.put("app/a", "2")?;
    next_pid(&follow)?;
    follow.expect("{app/a:2}")
}

#[test]
fn detached_follow_runs_on_after_its_terminal_has_closed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    unlockpt(&master)?;
    let terminal = open(ptsname(&master, [])?, OFlags::RDWR | OFlags::NOCTTY, Mode::empty())?;
    let mut command = kv_command(&cluster, 0, &["follow", "app/", "--", "sh", "-c", "cat >seen"]);
    let _follow = ChildGuard(command.current_dir(cluster.directory()).stdout(terminal).spawn()?);
    let expect = |value: &str| {
        client.put("app/a", value)?;
        let seen = || fs::read_to_string(cluster.directory().join("seen")).ok();
        eventually("the command runs", || seen().filter(|text| text.contains(value)))
    };
    expect("before")?;
    drop(master);
    expect("after").map(drop)
}

#[test]
fn follow_runs_once_for_each_batch_of_changes_through_a_failover_and_retries() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let client = cluster.client()?;
    // Each run prints its input on one line, and exits with the status that the test then gives it.
    let status = cluster.directory().join("status");
    let script = r#"tr -d ' \n"'; echo
        until [ -s "$0" ]; do sleep 0.01; done
        code=$(cat "$0"); rm "$0"; exit "$code""#;
    let mut command = kv_command(
        &cluster,
        leader,
        &["follow", "app/", "--allow-empty", "--interval=1ms", "--", "sh", "-c", script],
    );
    command.arg(&status);
    let mut follow = Background::start(command)?;
    follow.expect("{}")?;
    fs::write(&status, "0")?;

    client.txn(Txn::default().then(Put::new("app/a", "1")).then(Put::new("app/b", "1")))?;
    follow.expect("{app/a:1,app/b:1}")?;
    fs::write(&status, "7")?;
    follow.expect_on_stderr("exit status: 7")?;
    follow.expect("{app/a:1,app/b:1}")?;
    fs::write(&status, "0")?;

    cluster.signal(leader, Signal::KILL)?;
    cluster.wait_for_exit(leader)?;
    let lease = client.grant_lease(100 * TIMEOUT)?.value;
    client.put_with_lease("app/a", "2", lease)?;
    follow.expect("{app/a:2,app/b:1}")?;
    // This change happens during a run.
    client.delete("app/b")?;
    fs::write(&status, "0")?;
    follow.expect("{app/a:2}")?;
    fs::write(&status, "0")?;
    client.delete("app/a")?;
    follow.expect("{}")
}

#[test]
fn command_of_follow_may_ignore_more_input_than_a_pipe_holds() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("app/large", vec![b'x'; 1 << 20])?;
    let follow = Background::kv(&cluster, 0, "follow app/ -- echo ran")?;
    follow.expect("ran")?;
    client.put("app/small", "x")?;
    follow.expect("ran")
}

#[test]
fn follow_exits_with_the_reader_of_its_output() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut command = kv_command(&cluster, 0, &["follow", "app/", "--", "cat"]);
    let mut follow = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?);
    drop(follow.0.stdout.take());
    ensure!(eventually("follow exits", || follow.0.try_wait().ok().flatten())?.success());
    Ok(())
}
