//! The latency of a watch, the cost of idle watches, and how soon a watch resumes on another node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, KeyRange, WatchOptions, Watcher};
use kvstore_support::local_cluster::TIMEOUT;
use rustix::process::Signal;

use super::{Plan, VALUE};
use crate::deployment::{Deployment, figure};
use crate::rounds::{alternate, mean, millis, quantile};
use crate::table::{Row, Target};

/// The roles of a watcher's node, with the distance of such a node's index from the leader's.
const ROLES: [(&str, usize); 2] = [("leader", 0), ("follower", 1)];
/// The number of clients that share the idle watches.
const IDLE_CLIENTS: usize = 10;

/// Measures the time from sending a put to its response, and to its event at another client.
pub(super) fn latency(plan: &Plan) -> Result<Vec<Row>> {
    let deployment = Deployment::start()?;
    let (puts, mut rows) = (plan.size(3_000, 50), Vec::new());
    for (role, offset) in [("leader", 0), ("first follower", 1), ("second follower", 2)] {
        println!("  {puts} puts, one at a time, with a watcher on the {role}");
        let node = deployment.settle()? + offset;
        let summary = deployment.bench(node, &format!("--op watch --count {puts}"))?;
        let (put, event) = (figure(&summary, "p50_us")?, figure(&summary, "event_p50_us")?);
        rows.extend([
            Row::new(format!("{role}: put, p50"), put, 0, "us"),
            Row::new(format!("{role}: event, p50"), event, 0, "us"),
            Row::judged(format!("{role}: event / put"), event / put, 2, "times", Target::AtMost(1.3)),
        ]);
    }
    Ok(rows)
}

/// Compares a cluster whose leader holds idle watches with one that has none.
pub(super) fn idle(plan: &Plan) -> Result<Vec<Row>> {
    let count = plan.size(10_000, 200);
    let deployments = [Deployment::start()?, Deployment::start()?];
    let (watched, leader) = (&deployments[1], deployments[1].settle()?);
    println!("  opening {count} watches on the leader, from {IDLE_CLIENTS} clients");
    let clients: Vec<Client> = (0..IDLE_CLIENTS).map(|_| watched.client_of(leader)).collect::<Result<_>>()?;
    let without = watched.resident_bytes(leader)?;
    // The watched keys lie between those of the load, so that no put can skip the index of watches.
    let watch = |(number, client): (usize, &Client)| {
        client.watch(KeyRange::key(format!("bench/{number:010}/idle")), WatchOptions::default())
    };
    let watchers: Vec<Watcher> =
        (0..count).zip(clients.iter().cycle()).map(watch).collect::<Result<_, _>>()?;
    let each = (watched.resident_bytes(leader)? - without) / count as f64;
    let mut rows = vec![Row::judged("memory in the node", each, 0, "bytes/watch", Target::Under(1024.0))];
    for (clients, name) in [(1, "1 client"), (64, "64 clients")] {
        println!("  {name}");
        let words = format!("--clients {clients} {}", plan.round_length());
        let rates =
            alternate(plan.size(6, 1), ["without", "with"], "puts/s", |side| deployments[side].rate(&words))?;
        let [without, with] = rates.map(|rates| mean(&rates));
        rows.extend([
            Row::new(format!("{name}, no watches"), without, 0, "puts/s"),
            Row::new(format!("{name}, {count} watches"), with, 0, "puts/s"),
            Row::judged(format!("{name}, with / without"), with / without, 2, "times", Target::AtLeast(0.95)),
        ]);
    }
    for mut watcher in watchers {
        ensure!(watcher.next_timeout(Duration::ZERO)?.is_none(), "an idle watch received an event");
    }
    Ok(rows)
}

/// Measures the time from a fault of the watcher's node to the event of a put that is sent after the fault.
/// If that node is the leader, this includes the election.
pub(super) fn resume(plan: &Plan) -> Result<Vec<Row>> {
    let mut deployment = Deployment::start()?;
    let (trials, mut rows) = (plan.size(20, 1), Vec::new());
    for (fault, signal, target_ms) in [("killed", Signal::KILL, 50.0), ("frozen", Signal::STOP, 500.0)] {
        for (role, offset) in ROLES {
            println!("  {role} {fault}, {trials} trials");
            let times = (0..trials).map(|_| resume_once(&mut deployment, offset, signal));
            let times: Vec<f64> = times.collect::<Result<_>>()?;
            let (p50, p95) = (quantile(&times, 0.5), quantile(&times, 0.95));
            rows.push(Row::new(format!("{role} {fault}, p50"), p50, 1, "ms"));
            rows.push(Row::judged(format!("{role} {fault}, p95"), p95, 1, "ms", Target::AtMost(target_ms)));
        }
    }
    Ok(rows)
}

fn resume_once(deployment: &mut Deployment, offset: usize, signal: Signal) -> Result<f64> {
    let node = (deployment.settle()? + offset) % 3;
    let writer = deployment.cluster.client()?;
    let mut watcher = deployment.client_of(node)?.watch(KeyRange::key("key"), WatchOptions::default())?;
    let mut put_and_receive = || {
        let revision = writer.put("key", VALUE)?.revision;
        let changes = watcher.next_timeout(TIMEOUT)?.context("the watch did not deliver the put")?;
        ensure!(
            changes.revision == revision,
            "the watch delivered revision {}, not {revision}",
            changes.revision
        );
        Ok(())
    };
    put_and_receive()?;
    let struck = Instant::now();
    deployment.cluster.signal(node, signal)?;
    put_and_receive()?;
    let resumed = struck.elapsed();
    if signal == Signal::KILL {
        deployment.cluster.wait_for_exit(node)?;
        deployment.cluster.start(node)?;
    } else {
        deployment.cluster.signal(node, Signal::CONT)?;
    }
    Ok(millis(resumed))
}
