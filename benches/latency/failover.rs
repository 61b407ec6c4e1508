//! Measures the time from a signal to the leader until a new leader has served a call.
//!
//! docs/internals/failover.md explains where that time goes.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use criterion::Criterion;
use kvstore_client::{Client, KeyRange, Term, WatchOptions};
use kvstore_local_cluster::TIMEOUT;
use rustix::process::Signal;

use crate::VALUE_BYTES;
use crate::nodes::{Nodes, Role};
use crate::table::{Group, Table};

/// The number of clients in the loaded case. Each sends its next put as soon as it has a response.
const WRITERS: usize = 16;
/// The number of keys in the loaded case. The writers only overwrite them, because a failover takes
/// longer with a larger store, and the result must not depend on the number of trials.
const KEYS: usize = 100_000;
/// The leader is killed once every writer has completed this many puts.
const PUTS_BEFORE_KILL: usize = 20;
/// A new cluster on new ports replaces the old one after this many trials. Each kill leaves the
/// leader's connections in TIME_WAIT for a minute. If a later redial reuses the ports of one, Linux
/// refuses only its second SYN, two ticks later. That would delay a few percent of the trials.
const TRIALS_PER_CLUSTER: usize = 12;
/// How long a new cluster runs before a freeze. It replaces a leader early only once it has timed the
/// heartbeats for 500 ms.
const NEW_CLUSTER_AGE: Duration = Duration::from_millis(600);
/// How long a client calls before a freeze.
const STEADY_CALLS: Duration = Duration::from_millis(150);
/// How long a frozen leader stays so after it has been replaced. That is longer than the election
/// timeout, so the freeze is no false alarm.
const FREEZE: Duration = Duration::from_millis(300);
/// A short pause of the leader, and the time from then until the freeze.
const PAUSE: Duration = Duration::from_millis(60);
const AFTER_PAUSE: Duration = Duration::from_secs(10);
/// How many idle clusters wait for that time together, so that a trial need not wait for all of it.
const PAUSED_CLUSTERS: usize = 4;

/// Makes one call, and returns the term of the node that served it.
type Call = fn(&Client) -> Result<Term>;

/// A failover that has just ended.
struct Failover {
    /// The old leader.
    leader: usize,
    signalled: Instant,
    latency: Duration,
    /// The client that has found the new leader.
    client: Client,
}

/// Runs the benchmarks in which the leader exits, and adds their latencies to `table`.
pub(crate) fn run_exits(criterion: &mut Criterion, table: &mut Table) {
    let mut group = table.group(criterion, "failover");
    for (name, signal) in [("SIGKILL", Signal::KILL), ("SIGTERM", Signal::TERM)] {
        measure(&mut group, name, Nodes::start, |nodes| end_leader(nodes, signal));
    }
    measure(&mut group, "SIGKILL, 16 writers", start_with_keys, fail_over_under_load);
}

/// Runs the benchmarks in which the leader freezes, and adds their latencies to `table`.
pub(crate) fn run_freezes(criterion: &mut Criterion, table: &mut Table) {
    let mut group = table.group(criterion, "failover");
    let freeze_during = |call: Call| move |nodes: &mut Nodes| freeze(nodes, call, STEADY_CALLS);
    group.measure("SIGSTOP", start_and_settle, freeze_during(write));
    group.measure("SIGSTOP, only reads", start_and_settle, freeze_during(read));
    group.measure("SIGSTOP, watch event", start_and_settle, freeze_under_watcher);
    group.measure("SIGSTOP after a restart", start_and_settle, freeze_after_restart);
    let start_paused = || (0..PAUSED_CLUSTERS).map(|_| start_and_pause()).collect();
    group.measure("SIGSTOP after a pause", start_paused, freeze_after_pause);
}

fn write(client: &Client) -> Result<Term> {
    Ok(client.put("key", "value")?.term)
}

fn read(client: &Client) -> Result<Term> {
    Ok(client.get("key")?.term)
}

/// Runs the benchmark `name`, and calls `start` for each [`TRIALS_PER_CLUSTER`] of its trials.
fn measure(
    group: &mut Group<'_>,
    name: &str,
    start: impl Fn() -> Result<Nodes>,
    trial: impl Fn(&mut Nodes) -> Result<Duration>,
) {
    let mut trials = 0;
    group.measure(name, &start, |nodes| {
        trials += 1;
        if trials % TRIALS_PER_CLUSTER == 0 {
            *nodes = start()?;
        }
        trial(nodes)
    });
}

/// Sends `signal` to the leader, and returns how long it took until a write was acknowledged in a later
/// term. It then restarts the old leader. Criterion's budget includes that time, although its result
/// does not.
fn end_leader(nodes: &mut Nodes, signal: Signal) -> Result<Duration> {
    let Failover { leader, latency, .. } = fail_over(nodes, signal, write, Duration::ZERO)?;
    let status = nodes.cluster.wait_for_exit(leader)?;
    ensure!(signal != Signal::TERM || status.success(), "the old leader ended with {status}");
    nodes.cluster.start(leader)?;
    Ok(latency)
}

/// Repeats `call` for the time `before`, sends `signal` to the leader, and continues until a call is
/// served in a later term.
fn fail_over(nodes: &Nodes, signal: Signal, call: Call, before: Duration) -> Result<Failover> {
    // Each trial has a new client, because a client waits longer for a leader after recent delays.
    let (mut leader, client) = nodes.connect(Role::Leader)?;
    let mut term = call(&client)?;
    let began = Instant::now();
    while began.elapsed() < before {
        let latest = call(&client)?;
        // A stall of the machine can cause an election.
        if latest > term {
            (leader, term) = (nodes.cluster.wait_until_whole()?, latest);
        }
    }

    let signalled = Instant::now();
    nodes.cluster.signal(leader, signal)?;
    // The old leader may acknowledge a few more writes before it handles SIGTERM.
    while call(&client)? == term {
        ensure!(signalled.elapsed() < TIMEOUT, "the leader still leads after {TIMEOUT:?}");
    }
    Ok(Failover { leader, signalled, latency: signalled.elapsed(), client })
}

fn start_and_settle() -> Result<Nodes> {
    Nodes::start().inspect(|_| thread::sleep(NEW_CLUSTER_AGE))
}

/// Times a [`fail_over`] from a frozen leader, which then continues.
fn freeze(nodes: &Nodes, call: Call, before: Duration) -> Result<Duration> {
    let Failover { leader, latency, .. } = fail_over(nodes, Signal::STOP, call, before)?;
    thaw(nodes, leader).map(|()| latency)
}

fn thaw(nodes: &Nodes, frozen: usize) -> Result<()> {
    thread::sleep(FREEZE);
    nodes.cluster.signal(frozen, Signal::CONT)
}

/// Returns the time from a freeze until a watcher on the frozen leader has the event of a later write.
fn freeze_under_watcher(nodes: &mut Nodes) -> Result<Duration> {
    loop {
        let (watched, client) = nodes.connect(Role::Leader)?;
        let mut watcher = client.watch(KeyRange::key("after"), WatchOptions::default())?;
        let Failover { leader, signalled, client, .. } =
            fail_over(nodes, Signal::STOP, write, STEADY_CALLS)?;
        client.put("after", "value")?;
        watcher.next_timeout(TIMEOUT)?.context("the event has not arrived")?;
        let latency = signalled.elapsed();
        thaw(nodes, leader)?;
        // After an election before the freeze, the watcher's node has stayed healthy.
        if leader == watched {
            return Ok(latency);
        }
    }
}

/// Times a freeze just after a follower has restarted.
fn freeze_after_restart(nodes: &mut Nodes) -> Result<Duration> {
    let (follower, _) = nodes.connect(Role::Follower)?;
    nodes.cluster.signal(follower, Signal::TERM)?;
    nodes.cluster.wait_for_exit(follower)?;
    nodes.cluster.start(follower)?;
    freeze(nodes, write, STEADY_CALLS / 10)
}

/// Starts a cluster, and pauses its leader while a client writes. Returns when the pause ended.
fn start_and_pause() -> Result<(Nodes, Instant)> {
    let nodes = start_and_settle()?;
    let (leader, client) = nodes.connect(Role::Leader)?;
    write(&client)?;
    nodes.cluster.signal(leader, Signal::STOP)?;
    let writing = thread::spawn(move || write(&client));
    thread::sleep(PAUSE);
    nodes.cluster.signal(leader, Signal::CONT)?;
    let ended = Instant::now();
    writing.join().expect("the writer has panicked")?;
    Ok((nodes, ended))
}

/// Times a freeze on the first of the `paused` clusters, and replaces that cluster.
fn freeze_after_pause(paused: &mut VecDeque<(Nodes, Instant)>) -> Result<Duration> {
    let (nodes, ended) = paused.pop_front().expect("each trial adds a cluster");
    thread::sleep((AFTER_PAUSE - STEADY_CALLS).saturating_sub(ended.elapsed()));
    let Failover { latency, .. } = fail_over(&nodes, Signal::STOP, write, STEADY_CALLS)?;
    drop(nodes);
    paused.push_back(start_and_pause()?);
    Ok(latency)
}

/// Starts a cluster that stores [`KEYS`] keys.
fn start_with_keys() -> Result<Nodes> {
    let nodes = Nodes::start()?;
    let mut writers = Vec::new();
    for first in 0..WRITERS {
        let client = nodes.cluster.client()?;
        let mut keys = (first..KEYS).step_by(WRITERS);
        writers.push(thread::spawn(move || keys.try_for_each(|key| put(&client, key).map(drop))));
    }
    for writer in writers {
        writer.join().expect("a writer has panicked")?;
    }
    Ok(nodes)
}

/// Kills the leader while [`WRITERS`] clients write, and returns how long it took until a new
/// leader had acknowledged a write of any of them. It then restarts the old leader.
fn fail_over_under_load(nodes: &mut Nodes) -> Result<Duration> {
    let (leader, client) = nodes.connect(Role::Leader)?;
    let term = put(&client, 0)?;
    let (busy, is_busy) = mpsc::channel();
    let mut writers = Vec::new();
    for _ in 0..WRITERS {
        let client = nodes.cluster.client_of(leader)?.with_timeout(TIMEOUT);
        let busy = busy.clone();
        writers.push(thread::spawn(move || write_during(term, &client, &busy)));
    }
    for _ in 0..WRITERS {
        is_busy.recv_timeout(TIMEOUT).context("a writer has stopped before the kill")?;
    }

    let signalled = Instant::now();
    nodes.cluster.signal(leader, Signal::KILL)?;
    let ends = writers.into_iter().map(|writer| writer.join().expect("a writer has panicked"));
    let first = ends.collect::<Result<Vec<_>>>()?.into_iter().min().expect("there are writers");
    ensure!(first > signalled, "the leader changed before the kill: run this on an idle machine");

    nodes.cluster.wait_for_exit(leader)?;
    nodes.cluster.start(leader)?;
    Ok(first - signalled)
}

/// Overwrites random keys until the leader of a term after `term` acknowledges a put, and returns
/// that time. Sends a message to `busy` after [`PUTS_BEFORE_KILL`] puts.
fn write_during(term: Term, client: &Client, busy: &Sender<()>) -> Result<Instant> {
    let mut puts = 0;
    while put(client, rand::random_range(0..KEYS))? == term {
        puts += 1;
        if puts == PUTS_BEFORE_KILL {
            busy.send(())?;
        }
    }
    Ok(Instant::now())
}

/// Puts the key with this `number`, and returns the term of the leader that acknowledged it.
fn put(client: &Client, number: usize) -> Result<Term> {
    Ok(client.put(format!("key{number:06}"), [b'v'; VALUE_BYTES])?.term)
}
