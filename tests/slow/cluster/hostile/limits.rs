//! Tests nodes with very many connections, or with too few file descriptors.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore_testkit::setup::{CALM, bootstrapped, eventually, prepared_with};
use kvstore_testkit::skip;

use super::{Target, processor_time};
use crate::raw::{Raw, client_hello};

/// Skips the test unless this process may open `connections` sockets beside its other files.
fn require_descriptors(connections: usize) {
    let descriptors = kvstore_net::raise_descriptor_limit();
    if descriptors < connections as u64 + 2_000 {
        skip(&format!("the limit on open files is {descriptors}"));
    }
}

/// Promise: Resource limits.
#[test]
fn ten_thousand_idle_clients_are_served_and_take_little_memory() -> Result<()> {
    const IDLE: usize = 10_000;
    require_descriptors(IDLE);
    let target = Target::new()?;
    target.withstands(|| {
        let mut idle = Vec::new();
        for _ in 0..IDLE {
            let mut raw = Raw::connect(target.port())?;
            raw.send(&client_hello())?;
            idle.push(raw);
        }
        for raw in &mut idle {
            raw.next()?.context("the connection was closed before the server hello")?;
        }
        let growth = target.growth()? as usize;
        ensure!(growth < IDLE * (10 << 10), "{growth} bytes for {IDLE} idle clients");
        let (used, _) = target.resource("client_connections")?;
        ensure!(used as usize >= IDLE, "only {used} clients are counted");
        Ok(())
    })
}

/// Each node may open only 1,024 files, and more clients than that connect to the leader.
#[test]
fn node_without_descriptors_survives_and_recovers_and_its_peers_still_connect() -> Result<()> {
    const CLIENTS: usize = 2_000;
    require_descriptors(CLIENTS);
    let mut cluster = prepared_with(3, &CALM)?;
    for node in 0..3 {
        let own = cluster.command(node);
        let mut command = Command::new("sh");
        command
            .args(["-c", "ulimit -n 1024; exec \"$@\"", "sh"])
            .arg(own.get_program())
            .args(own.get_args());
        cluster.start_as(node, command)?;
    }
    ensure!(cluster.wait_until_whole()? == 0);
    let mut crowd = Vec::new();
    for _ in 0..CLIENTS {
        let mut raw = Raw::connect(cluster.port(0))?;
        raw.send(&client_hello())?;
        crowd.push(raw);
    }
    // The node accepts as many clients as it can, and rejects or evicts the rest.
    let kinds = crowd
        .iter_mut()
        .map(|raw| Ok(raw.next()?.map(|frame| frame.kind)))
        .collect::<Result<Vec<_>>>()?;
    let connected = kinds
        .iter()
        .filter(|kind| **kind == Some(kvstore_wire::frame::FrameKind::ServerHello))
        .count();
    ensure!((200..600).contains(&connected), "{connected} of {CLIENTS} clients were accepted");

    // A restarted peer can still connect, although clients have used up their share of the
    // descriptors.
    cluster.signal(2, rustix::process::Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    cluster.start(2)?;
    eventually("the peer is a follower again", || {
        cluster.status(2).ok()?.leader.is_some_and(|leader| leader.0 == 1).then_some(())
    })?;
    let before = processor_time(&cluster, 0)?;
    thread::sleep(Duration::from_secs(1)); // the measurement period
    let spent = processor_time(&cluster, 0)? - before;
    ensure!(spent < Duration::from_millis(500), "a full node spent {spent:?} of a second");

    drop(crowd);
    ensure!(cluster.wait_until_whole()? == 0, "leadership has moved");
    let client = cluster.client()?;
    client.put("after", "the crowd")?;
    Ok(())
}

/// No other process may inherit a node's descriptors and keep its port or lock after it exits.
#[test]
fn node_leaves_no_process_and_no_lock_behind() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    let pid = cluster.pid(0)?.as_raw_nonzero();
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.count();
    ensure!(
        threads <= 14,
        "a node has {threads} threads: one for signals, one that waits for its end, the loop, the \
         log's writer, the purger, the reader of the memory limit, and eight for jobs"
    );
    cluster.signal(0, rustix::process::Signal::TERM)?;
    ensure!(cluster.wait_for_exit(0)?.success());
    cluster.start(0)
}
