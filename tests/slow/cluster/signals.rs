//! Terminates, pauses and kills nodes with signals while clients write.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::Consistency;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{
    CALM, PATIENT, bootstrapped, bootstrapped_with, client_of, eventually, kv, prepared_with,
    running, stop,
};
use kvstore_testkit::writers::{Writers, check_nothing_is_lost};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

use crate::raw::Raw;

/// Promise: Rolling upgrades.
#[test]
fn rolling_restart_under_load_loses_no_write_and_shows_clients_no_error() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let writers = Writers::start(&cluster, 3, 3, "rolling", TIMEOUT);
    for signal in [Signal::TERM, Signal::KILL] {
        for node in 0..3 {
            writers.wait_for(10)?;
            cluster.signal(node, signal)?;
            let status = cluster.wait_for_exit(node)?;
            ensure!(
                signal == Signal::KILL || status.success(),
                "node {} left with {status}",
                node + 1
            );
            writers.wait_for(10)?;
            cluster.start(node)?;
            wait_until_caught_up(&cluster, node)?;
        }
    }
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    for node in 0..3 {
        check_nothing_is_lost(&cluster, node, &written)?;
    }
    Ok(())
}

/// Waits until `node` has applied all writes that were acknowledged before this call.
fn wait_until_caught_up(cluster: &Cluster, node: usize) -> Result<()> {
    let mark = cluster.client()?.put("mark", "")?.index;
    eventually("a node that has caught up", || {
        let view = cluster.status(node).ok()?;
        (view.leader.is_some() && view.applied.0 >= mark.0).then_some(())
    })
}

/// Promise: Automatic failover.
#[test]
fn sigterm_under_load_transfers_leadership_without_client_errors() -> Result<()> {
    // The leader gives its successor one heartbeat interval to catch up. A long interval allows for
    // slow disks.
    let mut cluster = bootstrapped_with(3, &PATIENT)?;
    let writers = Writers::start(&cluster, 3, 4, "leaving", TIMEOUT);
    writers.wait_for(20)?;
    let reported = Instant::now();
    cluster.signal(0, Signal::TERM)?;
    cluster.wait_for_line(0, reported, |line| line.contains("transferring leadership"))?;
    let elected = cluster.wait_for(reported, |line| line.text.contains("elected leader"))?;
    ensure!(elected.text.contains("cause=\"leadership transfer\""), "{}", elected.text);
    ensure!(cluster.wait_for_exit(0)?.success(), "the leader did not exit 0");
    writers.wait_for(20)?;
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    for node in [1, 2] {
        check_nothing_is_lost(&cluster, node, &written)?;
    }
    Ok(())
}

/// Peers detect a dead node by a refused redial. If a dying node accepted or dropped the redial, it
/// would prove nothing.
#[test]
fn killed_node_refuses_new_connections_as_soon_as_old_ones_break() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    for _ in 0..20 {
        let (mut connection, _) = Raw::client(cluster.port(0))?;
        cluster.signal(0, Signal::KILL)?;
        ensure!(connection.next()?.is_none(), "the killed node sent a frame");
        let dialled = TcpStream::connect(cluster.endpoint(0)).map_err(|error| error.kind());
        ensure!(matches!(dialled, Err(ErrorKind::ConnectionRefused)), "{dialled:?}");
        cluster.wait_for_exit(0)?;
        cluster.start(0)?;
    }
    Ok(())
}

/// Promise: Automatic failover.
#[test]
fn stopped_leader_is_replaced_and_follows_when_it_resumes() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &BRISK)?;
    let writers = Writers::start(&cluster, 3, 2, "stopped", TIMEOUT);
    writers.wait_for(20)?;
    let stopped = Instant::now();
    stop(&cluster, 0)?;
    cluster.wait_for(stopped, |line| line.node != 0 && line.text.contains("elected leader"))?;
    writers.wait_for(20)?;
    let continued = Instant::now();
    cluster.signal(0, Signal::CONT)?;
    cluster.wait_for_line(0, continued, |line| line.contains("stepping down"))?;
    writers.wait_for(20)?;
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    cluster.wait_until_whole()?;
    for node in 0..3 {
        check_nothing_is_lost(&cluster, node, &written)?;
    }
    Ok(())
}

/// Timeouts short enough to detect a stopped node soon, and long enough to tolerate a slow machine.
const BRISK: [&str; 4] = ["--heartbeat-ms", "100", "--election-ms", "1500-2000"];

/// Four seconds is far longer than the election timeout. When the follower resumes, it must read
/// the heartbeats queued in its sockets before it acts on its election timer.
///
/// Promise: Stable leadership.
#[test]
fn follower_stopped_for_longer_than_a_timeout_causes_no_election() -> Result<()> {
    let cluster = bootstrapped_with(3, &BRISK)?;
    let before = cluster.status(0)?;
    let writers = Writers::start(&cluster, 3, 1, "follower", TIMEOUT);
    for follower in [1, 2] {
        stop(&cluster, follower)?;
        std::thread::sleep(Duration::from_secs(4));
        cluster.signal(follower, Signal::CONT)?;
        writers.wait_for(10)?;
    }
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    cluster.wait_until_whole()?;
    let after = cluster.status(0)?;
    ensure!(
        (after.term, after.leader) == (before.term, before.leader),
        "{after:?}, before {before:?}"
    );
    Ok(())
}

#[test]
fn second_signal_aborts_the_leadership_transfer() -> Result<()> {
    let mut cluster = bootstrapped_with(3, &PATIENT)?;
    // With no follower to transfer leadership to, the leader would wait for the maximum election
    // timeout.
    stop(&cluster, 1)?;
    stop(&cluster, 2)?;
    let reported = Instant::now();
    cluster.signal(0, Signal::TERM)?;
    cluster.wait_for_line(0, reported, |line| line.contains("shutting down"))?;
    cluster.signal(0, Signal::INT)?;
    let status = cluster.wait_for_exit(0)?;
    ensure!(status.code() == Some(1), "it left with {status}");
    Ok(())
}

/// Log rotation tools send these signals to make a daemon reopen its log file.
#[test]
fn leader_ignores_log_rotation_signals() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let term = cluster.status(0)?.term;
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        cluster.signal(0, signal)?;
        ensure!(kv(&cluster, 0, "put key value")?.status == 0, "after {signal:?}");
    }
    ensure!(
        cluster.wait_until_whole()? == 0 && cluster.status(0)?.term == term,
        "leadership has moved"
    );
    Ok(())
}

/// Closing a terminal sends SIGHUP twice: once from the shell and once from the kernel.
#[test]
fn leader_transfers_leadership_and_exits_when_its_terminal_closes() -> Result<()> {
    let mut cluster = prepared_with(3, &CALM)?;
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
    unlockpt(&terminal)?;
    let own = cluster.command(0);
    let mut on_terminal = Command::new("sh");
    on_terminal
        .args(["-c", "exec \"$@\" 2>$TERMINAL", "sh"])
        .arg(own.get_program())
        .args(own.get_args());
    on_terminal.env("TERMINAL", ptsname(&terminal, Vec::new())?.to_str()?);
    cluster.start_as(0, on_terminal)?;
    cluster.start(1)?;
    cluster.start(2)?;
    ensure!(cluster.wait_until_whole()? == 0);
    let closed = Instant::now();
    drop(terminal);
    cluster.signal(0, Signal::HUP)?;
    cluster.signal(0, Signal::HUP)?;
    let elected = cluster.wait_for(closed, |line| line.text.contains("elected leader"))?;
    ensure!(elected.text.contains("cause=\"leadership transfer\""), "{}", elected.text);
    ensure!(cluster.wait_for_exit(0)?.success());
    Ok(())
}

#[test]
fn cluster_of_one_serves_and_keeps_what_it_acknowledged() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    for signal in [Signal::KILL, Signal::TERM] {
        let key = format!("key{}", signal.as_raw());
        ensure!(kv(&cluster, 0, &format!("put {key} kept"))?.status == 0);
        cluster.signal(0, signal)?;
        let status = cluster.wait_for_exit(0)?;
        ensure!(signal == Signal::KILL || status.success(), "it left with {status}");
        cluster.start(0)?;
        ensure!(kv(&cluster, 0, &format!("get {key}"))?.text() == "kept\n");
    }
    Ok(())
}

/// Promise: Availability.
#[test]
fn five_nodes_tolerate_two_failures_but_not_three() -> Result<()> {
    let mut cluster = bootstrapped(5)?;
    let writers = Writers::start(&cluster, 5, 2, "five", TIMEOUT);
    writers.wait_for(20)?;
    for node in [0, 3] {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
        writers.wait_for(20)?;
    }
    let written = writers.stop();
    ensure!(written.errors.is_empty(), "{:?}", written.errors);
    cluster.wait_until_whole()?;
    cluster.signal(1, Signal::KILL)?;
    cluster.wait_for_exit(1)?;
    stands_still(&cluster)?;
    for node in [0, 1, 3] {
        cluster.start(node)?;
    }
    cluster.wait_until_whole()?;
    for node in 0..5 {
        check_nothing_is_lost(&cluster, node, &written)?;
    }
    Ok(())
}

/// Checks that two of five nodes serve stale reads and status, but no writes or linearizable reads.
fn stands_still(cluster: &Cluster) -> Result<()> {
    let mut client = client_of(cluster, &[2, 4], Duration::from_millis(500))?;
    ensure!(client.put("minority", "").is_err(), "a minority took a write");
    ensure!(client.get("five-0-000000").is_err(), "a minority answered a read");
    client.set_timeout(TIMEOUT);
    ensure!(
        client.with_consistency(Consistency::Stale).get("five-0-000000")?.value.as_deref()
            == Some(&b"value 0"[..])
    );
    eventually("no leader in status", || {
        let ended = kv(cluster, 2, "status").ok()?;
        (ended.status == 1 && ended.stderr.contains("no leader")).then_some(())
    })
}

/// Linux closes a killed process's descriptors from the highest number down, and closing a deleted
/// snapshot can take longer than an election timeout.
#[cfg(target_os = "linux")]
#[test]
fn connections_leave_the_lowest_descriptors_to_files() -> Result<()> {
    /// The number of descriptors that a node reserves for everything except connections.
    const RESERVED: u32 = 64;

    let cluster = bootstrapped(3)?;
    // The links of all nodes together include both dialled and accepted connections.
    for node in 0..3 {
        let pid = cluster.pid(node)?.as_raw_nonzero();
        let path = |descriptor: u32| format!("/proc/{pid}/fd/{descriptor}");
        let is_file = |descriptor| std::path::Path::new(&path(descriptor)).is_file();
        let is_tcp = |descriptor| {
            let mut protocol = [0; 16];
            rustix::fs::getxattr(path(descriptor), "system.sockprotoname", &mut protocol).is_ok()
                && protocol.starts_with(b"TCP")
        };
        ensure!((3..RESERVED).any(is_file), "the log has no low descriptor");
        // A new connection has a low number until the node has moved it.
        eventually("the links have higher descriptors than files", || {
            (!(3..RESERVED).any(is_tcp) && (RESERVED..200).any(is_tcp)).then_some(())
        })?;
    }
    Ok(())
}
