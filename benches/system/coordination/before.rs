//! The parts that compare this build with the one in `--before`.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::Plan;
use super::deployment::{Deployment, checked_figure, current_build};
use crate::rounds::{alternate, mean, quantile};
use crate::table::{Row, Target};

const SIDES: [&str; 2] = ["before", "now"];
const NO_BEFORE: &str = "needs --before DIR";
/// The ratio up to which a failover counts as unchanged. Medians of a few milliseconds vary by this much.
const FAILOVER_TOLERANCE: f64 = 1.1;
/// How long the client writes before the leader is killed.
const LOAD_BEFORE_KILL: Duration = Duration::from_millis(20);

/// Measures puts per second. A warm-up fills the history first, so that each put also drops an old change.
pub(super) fn put(plan: &Plan) -> Result<Vec<Row>> {
    let Some(before) = &plan.before else { return Ok(vec![Row::skipped("puts, now / before", NO_BEFORE)]) };
    let deployments = [Deployment::start_build(before, 3)?, Deployment::start()?];
    let warm_up = plan.size(600_000, 1_000);
    println!("  warming up each cluster with {warm_up} puts");
    for deployment in &deployments {
        deployment.rate(&format!("--clients 8 --pipeline 128 --count {warm_up}"))?;
    }
    let history = deployments[1].cluster.client()?.history()?.value;
    let filled = 100.0 * history.bytes as f64 / history.max_bytes as f64;
    let mut rows = vec![Row::new("history in use after the warm-up", filled, 0, "%")];
    for (clients, name, target) in [(1, "1 client", 0.90), (64, "64 clients", 0.85)] {
        println!("  {name}");
        let words = format!("--clients {clients} {}", plan.round_length());
        let rates = alternate(plan.size(8, 1), SIDES, "puts/s", |side| deployments[side].rate(&words))?;
        let [before, now] = rates.map(|rates| mean(&rates));
        rows.extend([
            Row::new(format!("{name}, before"), before, 0, "puts/s"),
            Row::new(format!("{name}, now"), now, 0, "puts/s"),
            Row::judged(format!("{name}, now / before"), now / before, 2, "times", Target::AtLeast(target)),
        ]);
    }
    Ok(rows)
}

/// Measures the longest time between two responses to a client that writes while the leader is killed.
pub(super) fn failover(plan: &Plan) -> Result<Vec<Row>> {
    let Some(before) = &plan.before else {
        return Ok(vec![Row::skipped("failover, now / before", NO_BEFORE)]);
    };
    let mut deployments = [Deployment::start_build(before, 3)?, Deployment::start()?];
    let gaps = alternate(plan.size(41, 1), SIDES, "ms", |side| fail_over(&mut deployments[side]))?;
    let mut rows = Vec::new();
    for (side, gaps) in SIDES.iter().zip(&gaps) {
        rows.push(Row::new(format!("pause in writes, {side}, p50"), quantile(gaps, 0.5), 1, "ms"));
        rows.push(Row::new(format!("pause in writes, {side}, max"), quantile(gaps, 1.0), 1, "ms"));
    }
    let ratio = quantile(&gaps[1], 0.5) / quantile(&gaps[0], 0.5);
    rows.push(Row::judged("p50, now / before", ratio, 2, "times", Target::AtMost(FAILOVER_TOLERANCE)));
    Ok(rows)
}

fn fail_over(deployment: &mut Deployment) -> Result<f64> {
    let leader = deployment.settle()?;
    let load = deployment.begin_bench(leader, "--clients 1 --seconds 60")?;
    thread::sleep(LOAD_BEFORE_KILL);
    let killed = Instant::now();
    deployment.kill(leader)?;
    deployment.cluster.wait_for(killed, |line| line.text.contains("elected leader"))?;
    let gap = checked_figure(&load.interrupt()?, "longest_gap_ms")?;
    deployment.cluster.start(leader)?;
    Ok(gap)
}

/// Measures resident memory per key of 16 bytes with a value of 64 bytes. The history is left out, because
/// its size is a setting that does not depend on the number of keys.
pub(super) fn memory(plan: &Plan) -> Result<Vec<Row>> {
    let Some(before) = &plan.before else { return Ok(vec![Row::skipped("memory, now - before", NO_BEFORE)]) };
    let keys = plan.size(500_000, 2_000);
    println!("  one node with {keys} keys and no history, restarted from its snapshot");
    let builds = [(before.as_path(), None), (current_build(), Some("history --max-bytes 0"))];
    let sizes = alternate(plan.size(2, 1), SIDES, "bytes/key", |side| {
        let (build, setup) = builds[side];
        bytes_per_key(build, setup, keys)
    })?;
    let [before, now] = sizes.map(|sizes| mean(&sizes));
    Ok(vec![
        Row::new("memory, before", before, 1, "bytes/key"),
        Row::new("memory, now", now, 1, "bytes/key"),
        Row::judged("memory, now - before", now - before, 1, "bytes/key", Target::AtMost(24.0)),
    ])
}

/// Runs the `kv_client` command `setup` on a new node, fills it, and returns its growth per key. The node is
/// restarted first, so that the buffers that it used while it was filled do not count.
fn bytes_per_key(build: &Path, setup: Option<&str>, keys: u64) -> Result<f64> {
    let mut deployment = Deployment::start_build(build, 1)?;
    setup.map(|words| deployment.run(words)).transpose()?;
    let empty = deployment.resident_bytes(0)?;
    deployment.fill(keys)?;
    deployment.run("snapshot")?;
    deployment.kill(0)?;
    deployment.cluster.start(0)?;
    deployment.settle()?;
    Ok((deployment.resident_bytes(0)? - empty) / keys as f64)
}
