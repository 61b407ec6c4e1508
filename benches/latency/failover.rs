//! Measures the time from a signal to the leader until a new leader has acknowledged a write.
//!
//! docs/internals/failover.md explains where that time goes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use criterion::Criterion;
use kvstore_local_cluster::{TIMEOUT, place_of};
use rustix::process::Signal;

use crate::nodes::{Nodes, Role};
use crate::table::Table;

/// Runs the benchmarks, and adds their latencies to `table`.
pub(crate) fn run(criterion: &mut Criterion, table: &mut Table) {
    let mut group = table.group(criterion, "failover");
    for (name, signal) in
        [("SIGKILL", Signal::KILL), ("SIGTERM", Signal::TERM), ("SIGSTOP", Signal::STOP)]
    {
        group.measure(name, Nodes::start, |nodes| fail_over(nodes, signal));
    }
}

/// Sends `signal` to the leader, and returns how long the failover took. It then restarts the old
/// leader. Criterion's budget includes that time, although its result does not.
fn fail_over(nodes: &mut Nodes, signal: Signal) -> Result<Duration> {
    // Each trial has a new client, because a client waits longer for a leader after recent delays.
    let (_, client) = nodes.connect(Role::Leader)?;
    let before = client.put("key", "before")?;
    let leader = place_of(before.node)?;

    let signalled = Instant::now();
    nodes.cluster.signal(leader, signal)?;
    // The old leader may acknowledge a few more writes before it handles SIGTERM.
    while client.put("key", "after")?.term == before.term {
        ensure!(signalled.elapsed() < TIMEOUT, "the leader still leads after {TIMEOUT:?}");
    }
    let latency = signalled.elapsed();

    // Replace a stopped process instead of continuing it. A node that remembers several stalls
    // extends its election timeout, which would slow down later trials.
    if signal == Signal::STOP {
        nodes.cluster.signal(leader, Signal::KILL)?;
    }
    let status = nodes.cluster.wait_for_exit(leader)?;
    ensure!(signal != Signal::TERM || status.success(), "the old leader ended with {status}");
    nodes.cluster.start(leader)?;
    Ok(latency)
}
