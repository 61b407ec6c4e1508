//! Tests `kv_client lock` and `elect`: mutual exclusion, and the supervision of the command.
//! `lock_job` has the tests of its descendants and of its terminal.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::Deadline;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::exits::has_ended;
use kvstore_testkit::setup::{bootstrapped, bootstrapped_with, eventually, kv, run, running, stop};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::background::{Background, kv_command};

/// A script that survives SIGTERM, and has a child that ignores it. It prints the child's process
/// id.
const STUBBORN: &str =
    "(trap '' TERM; exec sleep 100) & trap 'echo TERM' TERM; echo $!; until wait; do :; done";

/// Returns the command that runs a shell script under the lock `job`.
pub(crate) fn locked(cluster: &Cluster, node: usize, ttl: &str, script: &str) -> Command {
    kv_command(cluster, node, &["lock", "job", "--ttl", ttl, "--", "sh", "-c", script])
}

pub(crate) fn pid_from(line: &str) -> Result<Pid> {
    Pid::from_raw(line.trim().parse()?).context("not a process id")
}

/// Starts [`STUBBORN`] under the lock. Returns `kv_client` and the script's child.
fn stubborn_holder(cluster: &Cluster, ttl: &str) -> Result<(Background, Pid)> {
    let holder = Background::start(locked(cluster, 0, ttl, STUBBORN))?;
    let child = pid_from(&holder.line()?)?;
    let name = format!("/proc/{}/comm", child.as_raw_nonzero());
    eventually("the child ignores SIGTERM", || {
        (fs::read_to_string(&name).ok()? == "sleep\n").then_some(())
    })?;
    Ok((holder, child))
}

pub(crate) fn wait_for_contenders(cluster: &Cluster, count: usize) -> Result<()> {
    let has_count = || {
        kv(cluster, 0, "scan job/ --count").is_ok_and(|scan| scan.text() == format!("{count}\n"))
    };
    eventually(&format!("{count} contenders"), || has_count().then_some(()))
}

/// Checks that `child` has exited by the time that the next contender gets the lock.
pub(crate) fn expect_end_before_next_holder(cluster: &Cluster, child: Pid) -> Result<()> {
    let _lock = cluster.client()?.lock("job", TIMEOUT, &Deadline::never())?;
    ensure!(
        has_ended(child, Duration::ZERO)?,
        "the command still runs although another client has the lock"
    );
    Ok(())
}

#[test]
fn lock_passes_on_the_token_the_streams_and_the_exit_status() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let ended = run(
        locked(&cluster, 0, "1h", "cat; echo $KVSTORE_LOCK_TOKEN; echo oops >&2; exit 42"),
        b"in ",
    )?;
    ensure!(
        (ended.status, ended.text(), ended.stderr.as_str()) == (42, "in 2\n", "oops\n"),
        "{ended:?}"
    );
    // With a TTL of an hour, each of these gets the lock only if the previous one has released it.
    ensure!(run(locked(&cluster, 0, "1h", "kill -9 $$"), b"")?.status == 137);
    for (program, status) in [("no-such-program", 127), ("/dev/null", 126)] {
        let ended =
            run(kv_command(&cluster, 0, &["lock", "job", "--ttl", "1h", "--", program]), b"")?;
        ensure!(ended.status == status && ended.stderr.contains(program), "{ended:?}");
    }
    ensure!(kv(&cluster, 0, "lease list")?.stdout.is_empty());
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn lock_serves_waiters_in_order_and_an_interrupted_waiter_leaves_the_queue() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut contenders = Vec::new();
    for count in 1..=3 {
        contenders.push(Background::start(locked(
            &cluster,
            0,
            "1h",
            "echo $KVSTORE_LOCK_TOKEN; read line",
        ))?);
        wait_for_contenders(&cluster, count)?;
    }
    contenders[0].expect("2")?;
    let held = run(
        kv_command(&cluster, 0, &["--json", "lock", "job", "--no-wait", "--", "echo", "ran"]),
        b"",
    )?;
    ensure!(held.status == 1 && held.json()["error"] == "lock_held", "{held:?}");
    contenders[1].signal(Signal::INT)?;
    ensure!(contenders[1].end()?.0.signal() == Some(Signal::INT.as_raw()));
    ensure!(contenders[1].line().is_err(), "the interrupted waiter ran its command");
    wait_for_contenders(&cluster, 2)?;
    contenders[0].write("\n")?;
    contenders[0].expect_exit(0)?;
    contenders[2].expect("4")
}

#[test]
fn only_wait_limits_the_wait_and_an_outlasted_timeout_says_so() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let lock = cluster.client()?.lock("job", TIMEOUT, &Deadline::never())?;
    for wait in ["0s", "200ms"] {
        let held = run(
            kv_command(&cluster, 0, &["--json", "lock", "job", "--wait", wait, "--", "echo"]),
            b"",
        )?;
        ensure!(held.status == 1 && held.json()["error"] == "lock_held", "{held:?}");
        ensure!(kv(&cluster, 0, "lease list")?.text().lines().count() == 1, "a lease is left");
    }
    let mut limited = Background::kv(&cluster, 0, "lock job --wait 1h -- echo limited")?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--endpoints", &cluster.endpoint(0), "--timeout", "3s"]);
    command.args(["lock", "job", "--", "echo", "unlimited"]);
    let mut unlimited = Background::start(command)?;
    unlimited.expect_on_stderr("--wait")?;
    lock.release()?;
    for (waiter, line) in [(&mut limited, "limited"), (&mut unlimited, "unlimited")] {
        waiter.expect(line)?;
        waiter.expect_exit(0)?;
    }
    Ok(())
}

#[test]
fn wait_also_ends_during_an_outage_which_is_not_reported_as_a_held_lock() -> Result<()> {
    for is_queued in [false, true] {
        let cluster = bootstrapped(1)?;
        let client = cluster.client()?;
        let _lock = client.lock("job", TIMEOUT, &Deadline::never())?;
        if !is_queued {
            stop(&cluster, 0)?;
        }
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        // The first attempt always runs to its end, so only the timeout limits it.
        let timeout = if is_queued { "1h" } else { "4s" };
        command.args(["--endpoints", &cluster.endpoint(0), "--timeout", timeout]);
        command.args(["lock", "job", "--wait", "3s", "--", "true"]);
        let mut waiter = Background::start(command)?;
        if is_queued {
            wait_for_contenders(&cluster, 2)?;
            stop(&cluster, 0)?;
        }
        ensure!(waiter.expect_exit(4)?.contains("the command was not run"));
        cluster.signal(0, Signal::CONT)?;
    }
    Ok(())
}

#[test]
fn exit_status_says_whether_the_command_had_started_when_the_lock_was_lost() -> Result<()> {
    let cluster = bootstrapped_with(1, &["--max-watches", "1"])?;
    let client = cluster.client()?;
    let _watcher = client.lock("other", TIMEOUT, &Deadline::never())?;
    eventually("the only watch is in use", || {
        let resources = cluster.status(0).ok()?.resources;
        resources.into_iter().find(|usage| usage.name == "watches" && usage.used == 1)
    })?;
    // The rejection of the lock's watch usually arrives before the command starts.
    let ended = run(locked(&cluster, 0, "1h", "exec sleep 100"), b"")?;
    let status = if ended.stderr.contains("ended the command") { 3 } else { 4 };
    ensure!(ended.status == status, "{ended:?}");
    Ok(())
}

#[test]
fn waiter_ignores_the_exit_of_an_inherited_child() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let lock = client.lock("job", TIMEOUT, &Deadline::never())?;
    let mut waiter = Background::start(locked(&cluster, 0, "1h", "echo ran"))?;
    wait_for_contenders(&cluster, 2)?;
    waiter.signal(Signal::CHILD)?;
    wait_for_contenders(&cluster, 2)?;
    lock.release()?;
    waiter.expect("ran")?;
    waiter.expect_exit(0).map(drop)
}

#[test]
fn waiter_whose_lease_ended_joins_the_queue_again() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let lock = client.lock("job", TIMEOUT, &Deadline::never())?;
    let mut waiter = Background::start(locked(&cluster, 0, "1h", "echo $KVSTORE_LOCK_TOKEN"))?;
    wait_for_contenders(&cluster, 2)?;
    let lease =
        client.leases()?.value.into_iter().find(|id| *id != lock.lease()).context("no lease")?;
    let revoked = client.revoke_lease(lease)?.revision;
    lock.release()?;
    ensure!(
        waiter.line()?.parse::<u64>()? > revoked.0,
        "the command ran with the token of a deleted key"
    );
    ensure!(waiter.expect_exit(0)?.contains("joining the queue again"));
    Ok(())
}

#[test]
fn signals_reach_the_locked_command() -> Result<()> {
    let cluster = bootstrapped(1)?;
    // The shell must not block. If it gets a signal just before `read`, it runs the trap only when
    // that returns.
    let script = "for name in HUP INT QUIT USR1 USR2; do trap \"echo $name\" $name; done; trap \
         'exit 7' TERM; echo ready; while :; do :; done";
    // `env` undoes any signals that the test runner ignores.
    let lock = locked(&cluster, 0, "1h", script);
    let mut command = Command::new("env");
    command.arg("--default-signal").arg(lock.get_program()).args(lock.get_args());
    let mut holder = Background::start(command)?;
    holder.expect("ready")?;
    let signals = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2];
    for (signal, name) in signals.into_iter().zip(["HUP", "INT", "QUIT", "USR1", "USR2"]) {
        holder.signal(signal)?;
        holder.expect(name)?;
    }
    holder.signal(Signal::TERM)?;
    holder.expect_exit(7)?;
    wait_for_contenders(&cluster, 0)
}

/// Promise: Locks and elections.
#[test]
fn command_is_terminated_and_then_killed_if_the_lease_cannot_be_renewed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (mut holder, child) = stubborn_holder(&cluster, "5s")?;
    stop(&cluster, 0)?;
    holder.expect("TERM")?;
    ensure!(holder.expect_exit(3)?.contains("could not be renewed"));
    ensure!(has_ended(child, Duration::ZERO)?, "the command's child still runs");
    Ok(())
}

#[test]
fn command_is_ended_if_the_key_of_its_lock_is_deleted() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut holder = Background::start(locked(&cluster, 0, "1h", "echo ready; sleep 100"))?;
    holder.expect("ready")?;
    kv(&cluster, 0, "delete job/ --prefix")?;
    ensure!(holder.expect_exit(3)?.contains("its key was deleted"));
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn watchdog_ends_the_command_if_kv_client_is_killed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (holder, child) = stubborn_holder(&cluster, "5s")?;
    kill_process_group(holder.pid(), Signal::KILL)?;
    holder.expect("TERM")?;
    expect_end_before_next_holder(&cluster, child)
}

/// Promise: Locks and elections.
#[test]
fn watchdog_ends_the_command_if_kv_client_is_stopped() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (mut holder, child) = stubborn_holder(&cluster, "5s")?;
    kill_process_group(holder.pid(), Signal::STOP)?;
    expect_end_before_next_holder(&cluster, child)?;
    holder.expect("TERM")?;
    holder.signal(Signal::CONT)?;
    holder.expect_exit(3).map(drop)
}

/// Returns the watchdog of the command whose process id is `command`.
fn watchdog_of(command: &str) -> Result<Pid> {
    let status = fs::read_to_string(format!("/proc/{command}/status"))?;
    pid_from(status.lines().find_map(|line| line.strip_prefix("PPid:")).context("no parent")?)
}

#[test]
fn command_is_terminated_if_kv_client_and_its_watchdog_are_both_killed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let holder = Background::start(locked(&cluster, 0, "1h", "echo $$; exec sleep 1000"))?;
    let command = holder.line()?;
    let watchdog = watchdog_of(&command)?;
    // Stop `kv_client` first, so that neither process can react to the death of the other.
    holder.signal(Signal::STOP)?;
    kill_process(watchdog, Signal::KILL)?;
    ensure!(has_ended(watchdog, TIMEOUT)?);
    holder.signal(Signal::KILL)?;
    ensure!(has_ended(pid_from(&command)?, TIMEOUT)?, "the command runs on without supervision");
    Ok(())
}

#[test]
fn command_is_ended_if_its_watchdog_is_killed() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut holder = Background::start(locked(&cluster, 0, "1h", "echo $$; sleep 100"))?;
    kill_process(watchdog_of(&holder.line()?)?, Signal::KILL)?;
    ensure!(holder.expect_exit(3)?.contains("watchdog"));
    Ok(())
}

#[test]
fn counter_under_the_lock_loses_no_increment_while_the_leader_is_killed() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let counter = cluster.directory().join("counter");
    fs::write(&counter, "0")?;
    let script = format!("n=$(cat {0}); sleep 0.01; echo $((n + 1)) >{0}", counter.display());
    let count = || fs::read_to_string(&counter).ok()?.trim().parse::<u32>().ok();
    thread::scope(|scope| {
        let start_worker = |_| {
            let runs: Vec<Command> =
                (0..8).map(|_| locked(&cluster, (leader + 1) % 3, "20s", &script)).collect();
            scope.spawn(|| {
                runs.into_iter().try_for_each(|command| {
                    let ended = run(command, b"")?;
                    ensure!(ended.status == 0, "{ended:?}");
                    Ok(())
                })
            })
        };
        let workers = [(); 3].map(start_worker);
        eventually("some increments", || count().filter(|count| *count >= 4))?;
        cluster.signal(leader, Signal::KILL)?;
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    cluster.wait_for_exit(leader)?;
    ensure!(count() == Some(24), "{:?} of 24 increments", count());
    Ok(())
}

#[test]
fn observer_prints_the_value_of_each_elected_leader() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let observer = Background::kv(&cluster, 1, "elect job --observe")?;
    let mut first = Background::kv(&cluster, 0, "elect job alice --ttl 1h -- head -n 1")?;
    observer.expect("alice")?;
    let _second = Background::kv(&cluster, 2, "elect job bob --ttl 1h -- head -n 1")?;
    wait_for_contenders(&cluster, 2)?;
    first.write("\n")?;
    first.expect_exit(0)?;
    observer.expect("bob")?;
    let leader = Background::kv(&cluster, 1, "--json elect job --observe")?.line()?;
    let leader: serde_json::Value = serde_json::from_str(&leader)?;
    ensure!(leader["value"] == "bob" && leader["token"] == 3, "{leader}");
    Ok(())
}

#[test]
fn observer_prints_neither_a_plain_key_nor_the_leader_of_a_nested_election() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let campaign = |name, value| client.campaign(name, value, TIMEOUT, &Deadline::after(TIMEOUT));
    client.put("db/password", "secret")?;
    let _nested = campaign("db/eu", "nested")?;
    let first = campaign("db", "first")?;
    let observer = Background::kv(&cluster, 0, "elect db --observe")?;
    observer.expect("first")?;
    client.put("db/user", "secret")?;
    let _later = campaign("db/us", "nested")?;
    first.release()?;
    let _second = campaign("db", "second")?;
    observer.expect("second")
}

#[test]
fn registration_under_the_name_blocks_and_is_named_but_does_not_lead() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let registration = client.lease(10 * TIMEOUT)?;
    client.put_with_lease("services/web/1", "registered", registration.id())?;
    let observer = Background::kv(&cluster, 0, "elect services/web --observe")?;
    let refused = kv(&cluster, 0, "lock services/web --no-wait -- true")?;
    ensure!(refused.status == 1 && refused.stderr.contains("services/web/1"), "{refused:?}");
    let waited = kv(&cluster, 0, "lock services/web --wait 500ms -- true")?;
    ensure!(waited.stderr.matches("services/web/1").count() == 1, "{waited:?}");
    let mut candidate = Background::kv(&cluster, 0, "elect services/web elected -- head -n 1")?;
    candidate.expect_on_stderr("services/web/1")?;
    ensure!(client.leader("services/web")?.value.is_none());
    registration.revoke()?;
    observer.expect("elected")
}
