//! The data for a plot of latency over time through one leader kill on each system. `plot.py` draws
//! it.
//!
//! The file has one JSON object per line. The first has the plot's title, axes and conditions.
//! Every following line is a series or a mark. A series is drawn as a line, or as separate points
//! if it has a `marker`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use kvstore_testkit::bench_report::{machine, millis};
use serde_json::{Value, json};

use super::Plan;
use super::faults::{Fault, Trial, load_description};
use super::go::{Call, DEADLINE};
use crate::table::Row;

/// The number of points per second in the plot.
const INTERVALS_PER_SECOND: f64 = 50.0;

/// Kills each system's leader once, and writes the plot's data.
pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let lead = Duration::from_millis(plan.size(750, 100));
    let margins = [lead, plan.size(DEADLINE + lead, lead)];
    let etcd = plan.etcd_version.as_deref().unwrap_or("etcd skipped");
    let mut lines = vec![json!({
        "title": "Latency of puts through a leader kill, with etcd's Go client",
        "x": { "label": "seconds since the kill", "log": false },
        "y": { "label": "slowest call in flight, milliseconds", "log": true },
        "conditions": format!(
            "{}; the client has one gateway, or all three etcd members; {etcd}; {}; nodes and load \
             share the machine; kvstore {}",
            load_description(),
            machine(),
            env!("CARGO_PKG_VERSION"),
        ),
    })];
    let mut rows = Vec::new();
    for mut servers in plan.start_sides()? {
        let name = servers.name();
        let trial = Trial::run(&plan.client, servers.as_mut(), Fault::LeaderKill, margins)?;
        lines.push(json!({ "series": name, "points": slowest_in_flight(&trial) }));
        let failures: Vec<Value> = trial
            .calls
            .iter()
            .filter(|call| call.is_failed)
            .map(|call| point(interval_of(&trial, call.began + call.latency), call.latency))
            .collect();
        if !failures.is_empty() {
            let label = format!("{name}: {} failed calls", failures.len());
            lines.push(json!({ "series": label, "marker": "x", "points": failures }));
        }
        rows.push(Row::new(format!("{name}: failed"), trial.failed_calls() as f64, 0, "calls"));
        rows.push(Row::new(format!("{name}: longest call"), trial.longest_ms(), 1, "ms"));
    }
    lines.push(json!({ "mark": "leader killed", "at": 0 }));
    let directory = plan.size(
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/plots"),
        env!("CARGO_TARGET_TMPDIR"),
    );
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    fs::write(Path::new(directory).join("leader-kill.jsonl"), text)?;
    Ok(rows)
}

/// Returns one point per interval, with the latency of the slowest call that was in flight during
/// it. Plotting each call only at its start or end would leave a gap while all callers wait.
fn slowest_in_flight(trial: &Trial) -> Vec<Value> {
    let mut slowest = BTreeMap::new();
    for &Call { began, latency, .. } in &trial.calls {
        for interval in interval_of(trial, began)..=interval_of(trial, began + latency) {
            let longest = slowest.entry(interval).or_insert(latency);
            *longest = latency.max(*longest);
        }
    }
    slowest.into_iter().map(|(interval, latency)| point(interval, latency)).collect()
}

/// Returns the number of the interval that contains `time`. Interval 0 begins with the fault.
fn interval_of(trial: &Trial, time: SystemTime) -> i64 {
    let seconds = match time.duration_since(trial.fault_time) {
        Ok(later) => later.as_secs_f64(),
        Err(earlier) => -earlier.duration().as_secs_f64(),
    };
    (seconds * INTERVALS_PER_SECOND).floor() as i64
}

/// Returns a point in seconds and milliseconds. It is rounded to keep the file small.
fn point(interval: i64, latency: Duration) -> Value {
    json!([interval as f64 / INTERVALS_PER_SECOND, (millis(latency) * 100.0).round() / 100.0])
}
