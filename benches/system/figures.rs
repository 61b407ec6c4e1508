//! Measures the data for the plots in `docs/performance.md` and writes it as JSON lines. `plot.py` draws it.
//!
//! `make figures` does both, writes to `docs/plots`, and takes about four minutes on two cores. `cargo bench
//! --bench system -- figures --quick` takes half a minute and writes to `target/plots`; it only checks that
//! the command works.
//!
//! The first line of each file has the plot's title, axes and conditions. Every following line is a series or
//! a mark. A series is drawn as a line, or as separate points if it has a `marker`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::load::{Nodes, figure, machine};

/// The size of the run.
struct Extent {
    seconds: u64,
    trials: u32,
    clients: &'static [u32],
    is_quick: bool,
}

pub(crate) fn run(words: &[String]) -> Result<()> {
    let has = |name: &str| words.iter().any(|word| word == name);
    let quick = has("--quick") || has("--test");
    let extent = match quick {
        true => Extent { seconds: 1, trials: 5, clients: &[1, 64], is_quick: true },
        false => Extent { seconds: 5, trials: 100, clients: &[1, 4, 16, 64, 256, 1_024], is_quick: false },
    };
    latency(&extent)?;
    throughput(&extent)?;
    fail_over(&extent)?;
    timeline(&extent)
}

/// Measures the cumulative distribution of request latency.
fn latency(extent: &Extent) -> Result<()> {
    let nodes = Nodes::filled("")?;
    let mut lines = vec![json!({
        "title": "Latency of a request",
        "x": { "label": "microseconds", "log": true },
        "y": { "label": "share answered", "log": false },
        "conditions": conditions("three nodes"),
    })];
    for op in ["put", "get", "stale-get"] {
        for clients in [1, 64] {
            eprintln!("latency: {op}, {clients} clients");
            let words = format!("--op {op} --clients {clients} --seconds {}", extent.seconds);
            let summary = nodes.bench(&words)?;
            let curve = summary["curve_us"].as_array().context("a curve")?;
            let points = curve.iter().map(|point| json!([point[1], point[0]])).collect::<Vec<Value>>();
            let name = format!("{op}, {clients} client{}", if clients == 1 { "" } else { "s" });
            lines.push(json!({ "series": name, "points": points }));
        }
    }
    write_lines(extent.is_quick, "latency", &lines)
}

/// Measures closed-loop throughput for increasing numbers of clients.
fn throughput(extent: &Extent) -> Result<()> {
    let nodes = Nodes::filled("")?;
    let mut lines = vec![json!({
        "title": "Throughput against clients, one request in flight each",
        "x": { "label": "clients", "log": true },
        "y": { "label": "answers a second", "log": false },
        "conditions": conditions("three nodes"),
    })];
    for op in ["put", "get", "stale-get"] {
        let mut points = Vec::new();
        for clients in extent.clients {
            eprintln!("throughput: {op}, {clients} clients");
            let words = format!("--op {op} --clients {clients} --seconds {}", extent.seconds);
            points.push(json!([clients, figure(&nodes.bench(&words)?, "ops_per_s")?]));
        }
        lines.push(json!({ "series": op, "points": points }));
    }
    write_lines(extent.is_quick, "throughput", &lines)
}

/// Measures how long a connected client waits after each kind of leader failure.
fn fail_over(extent: &Extent) -> Result<()> {
    let mut lines = vec![json!({
        "title": format!("From the leader's end to the next acknowledged write, {} trials each", extent.trials),
        "x": { "label": "milliseconds", "log": true },
        "y": { "label": "share over", "log": false },
        "conditions": conditions("three nodes, one client"),
    })];
    for kind in ["kill", "term", "stop", "cut"] {
        eprintln!("fail-over: {kind}");
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["failover", "--json", "--trials", &extent.trials.to_string(), "--signal", kind]);
        let output = command.output().context("cannot start the failover bench")?;
        ensure!(
            output.status.success(),
            "the failover bench failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let trials = String::from_utf8(output.stdout)?;
        let waits = trials
            .lines()
            .map(|line| -> Result<f64> { figure(&serde_json::from_str(line)?, "first_write_ms") });
        let mut waits = waits.collect::<Result<Vec<f64>>>()?;
        waits.sort_by(f64::total_cmp);
        let count = waits.len() as f64;
        let points = waits.iter().enumerate().map(|(place, wait)| json!([wait, (place + 1) as f64 / count]));
        lines.push(json!({ "series": kind, "points": points.collect::<Vec<Value>>() }));
    }
    write_lines(extent.is_quick, "fail-over", &lines)
}

/// Measures latency over time for puts at a constant rate, across a snapshot and a leader kill.
fn timeline(extent: &Extent) -> Result<()> {
    let mut nodes = Nodes::start(3)?;
    // A snapshot is triggered at 64 MiB of log, which this rate reaches about halfway through the full run.
    let (seconds, rate, bytes) = if extent.is_quick { (4, 1_000, 1_024) } else { (20, 3_000, 2_048) };
    eprintln!("timeline: {seconds} s");
    let words =
        format!("--rate {rate} --clients 16 --value-bytes {bytes} --seconds {seconds} --interval-ms 20");
    let load = nodes.begin_bench(&words)?;
    let began = load.began();
    // Kill the leader three quarters of the way through the run.
    thread::sleep(Duration::from_secs(seconds * 3 / 4).saturating_sub(began.elapsed()));
    let killed = began.elapsed();
    nodes.kill_leader()?;
    let summary = load.finish()?;
    let mut lines = vec![json!({
        "title": format!("Puts over time, {rate} a second of {bytes} bytes, across a snapshot and a fail-over"),
        "x": { "label": "seconds", "log": false },
        "y": { "label": "microseconds", "log": true },
        "conditions": conditions("three nodes, open loop, intervals of 20 ms"),
    })];
    let intervals = summary["intervals"].as_array().context("intervals")?;
    for name in ["p50_us", "max_us"] {
        let points = intervals.iter().map(|interval| json!([interval["at_s"], interval[name]]));
        lines.push(json!({ "series": name.replace("_us", ""), "points": points.collect::<Vec<Value>>() }));
    }
    lines.push(json!({ "mark": "leader killed", "at": killed.as_secs_f64() }));
    for (node, at) in nodes.snapshots_since(began) {
        lines.push(json!({ "mark": format!("snapshot, node {node}"), "at": at.as_secs_f64() }));
    }
    write_lines(extent.is_quick, "timeline", &lines)
}

/// Returns the caption of a plot: `what`, followed by the machine and the version.
pub(crate) fn conditions(what: &str) -> String {
    format!("{what}; {}; nodes and load share the machine; kvstore {}", machine(), env!("CARGO_PKG_VERSION"))
}

/// Writes the data of the plot `name` to `docs/plots`, or to `target/plots` in a quick run.
pub(crate) fn write_lines(is_quick: bool, name: &str, lines: &[Value]) -> Result<()> {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(if is_quick { "target/plots" } else { "docs/plots" });
    fs::create_dir_all(&directory)?;
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    Ok(fs::write(directory.join(format!("{name}.jsonl")), text)?)
}
