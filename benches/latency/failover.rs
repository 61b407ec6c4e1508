//! Measures the time from a signal to the leader until a new leader has served a call.
//!
//! docs/internals/failover.md explains where that time goes.

use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use criterion::Criterion;
use kvstore_client::{Client, Term};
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
/// How long a client calls before a freeze. A restarted node replaces a leader early only once it
/// has timed the heartbeats for 500 ms, and a client hedges early only once it has timed its calls.
const WARM_UP: Duration = Duration::from_millis(700);
/// The pause between two calls of the warm-up.
const PAUSE: Duration = Duration::from_millis(2);

/// Makes one call, and returns the term of the node that served it.
type Call = fn(&Client) -> Result<Term>;

/// Runs the benchmarks in which the leader exits, and adds their latencies to `table`.
pub(crate) fn run_exits(criterion: &mut Criterion, table: &mut Table) {
    let mut group = table.group(criterion, "failover");
    for (name, signal) in [("SIGKILL", Signal::KILL), ("SIGTERM", Signal::TERM)] {
        measure(&mut group, name, Nodes::start, |nodes| fail_over(nodes, signal, write));
    }
    measure(&mut group, "SIGKILL, 16 writers", start_with_keys, fail_over_under_load);
}

/// Runs the benchmarks in which the leader freezes, and adds their latencies to `table`.
pub(crate) fn run_freezes(criterion: &mut Criterion, table: &mut Table) {
    let mut group = table.group(criterion, "failover");
    let calls: [(&str, Call); 2] = [("SIGSTOP", write), ("SIGSTOP, only reads", read)];
    for (name, call) in calls {
        measure(&mut group, name, Nodes::start, |nodes| fail_over(nodes, Signal::STOP, call));
    }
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

/// Sends `signal` to the leader, and returns how long it took until `call` was served in a later
/// term. It then restarts the old leader. Criterion's budget includes that time and the warm-up,
/// although its result does not.
fn fail_over(nodes: &mut Nodes, signal: Signal, call: Call) -> Result<Duration> {
    // Each trial has a new client, because a client waits longer for a leader after recent delays.
    let (mut leader, client) = nodes.connect(Role::Leader)?;
    let mut term = call(&client)?;
    let began = Instant::now();
    while signal == Signal::STOP && began.elapsed() < WARM_UP {
        thread::sleep(PAUSE);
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
    let latency = signalled.elapsed();

    // Replace a stopped process instead of continuing it. Its followers would otherwise take the
    // freeze for a false alarm, and leave the later trials to their election timers.
    if signal == Signal::STOP {
        nodes.cluster.signal(leader, Signal::KILL)?;
    }
    let status = nodes.cluster.wait_for_exit(leader)?;
    ensure!(signal != Signal::TERM || status.success(), "the old leader ended with {status}");
    nodes.cluster.start(leader)?;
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
