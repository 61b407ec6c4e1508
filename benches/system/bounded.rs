//! Measures the cost of snapshots, compaction, catching up and restarts, and prints each result next to its
//! target.
//!
//! `cargo bench --bench system -- bounded` takes about five minutes, with three nodes and a million 16-byte
//! keys with 100-byte values. `--quick` uses a hundredth of the data and does not check the targets. A name
//! prefix selects parts to run: `pauses`, `disk`, `memory`, `restart` or `catch-up`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testkit::load::{Nodes, figure, machine};

const MIB: u64 = 1 << 20;

/// The size of the run.
struct Extent {
    keys: u64,
    is_quick: bool,
}

impl Extent {
    /// Scales a request count meant for a million keys to this run's number of keys.
    fn scaled(&self, of_a_million: u64) -> u64 {
        of_a_million * self.keys / 1_000_000
    }

    fn data(&self) -> String {
        format!("--keys {} --value-bytes 100", self.keys)
    }
}

/// A measurement and the target that it must not exceed.
struct Row {
    what: &'static str,
    measured: f64,
    target: f64,
    unit: &'static str,
}

type Part = fn(&Extent) -> Result<Vec<Row>>;

pub(crate) fn run(words: &[String]) -> Result<()> {
    let is_quick = words.iter().any(|word| word == "--quick" || word == "--test");
    let extent = Extent { keys: if is_quick { 10_000 } else { 1_000_000 }, is_quick };
    println!("{}. Nodes and load share it.", machine());
    println!("{} keys of 16 bytes, values of 100, three nodes, every write synced.\n", extent.keys);
    println!("| what | measured | at most | |\n|---|---:|---:|---|");
    let parts: [(&str, Part); 5] = [
        ("pauses", pauses),
        ("disk", disk),
        ("memory", memory),
        ("restart", restart),
        ("catch-up", catch_up),
    ];
    let names: Vec<&String> = words.iter().filter(|word| !word.starts_with("--")).collect();
    let is_wanted = |name: &str| names.is_empty() || names.iter().any(|word| name.starts_with(word.as_str()));
    for (_, part) in parts.into_iter().filter(|(name, _)| is_wanted(name)) {
        for Row { what, measured, target, unit } in part(&extent)? {
            let verdict = match measured <= target {
                true => "",
                false if extent.is_quick => "(not judged)",
                false => "**missed**",
            };
            println!("| {what} | {measured:.1} {unit} | {target:.1} {unit} | {verdict} |");
        }
    }
    Ok(())
}

/// Compares put latency at a moderate rate with and without snapshots. Reports the median ratio of three
/// rounds, because a shared disk also stalls for other reasons.
fn pauses(extent: &Extent) -> Result<Vec<Row>> {
    let mut nodes = Nodes::filled(&extent.data())?;
    let seconds = if extent.is_quick { 2 } else { 15 };
    let load = format!("--clients 16 --rate 500 --seconds {seconds} {}", extent.data());
    let since = Instant::now();
    let mut ratios = Vec::new();
    for _ in 0..3 {
        let calm = figure(&nodes.bench(&load)?, "p999_us")?;
        let running = nodes.begin_bench(&load)?;
        nodes.snapshot_each()?;
        ratios.push(figure(&running.finish()?, "p999_us")? / calm);
    }
    ratios.sort_by(f64::total_cmp);
    let longest = nodes.longest_snapshot_turn_ms(since)?;
    Ok(vec![
        Row {
            what: "put p99.9 during a snapshot, against calm",
            measured: ratios[1],
            target: 2.0,
            unit: "times",
        },
        Row {
            what: "longest hold-up of a turn by snapshot or compaction",
            measured: longest,
            target: 10.0,
            unit: "ms",
        },
    ])
}

/// Measures the size of the log after each key has been overwritten ten times.
fn disk(extent: &Extent) -> Result<Vec<Row>> {
    let nodes = Nodes::start(3)?;
    let count = extent.scaled(10_000_000);
    nodes.bench(&format!("--clients 64 --pipeline 16 --count {count} {}", extent.data()))?;
    let (log, snapshot) = nodes.log_and_snapshot_bytes()?;
    let target = (256 * MIB).max(snapshot * 3 / 2);
    let (measured, target) = ((log / MIB) as f64, (target / MIB) as f64);
    Ok(vec![Row { what: "log on disk after ten overwrites of each key", measured, target, unit: "MiB" }])
}

fn memory(extent: &Extent) -> Result<Vec<Row>> {
    let mut nodes = Nodes::filled(&extent.data())?;
    let holding = nodes.resident_mib()?;
    let running = nodes.begin_bench(&format!("--clients 16 --rate 500 --seconds 5 {}", extent.data()))?;
    nodes.snapshot_each()?;
    running.finish()?;
    // The kernel tracks peak memory less precisely, so it can be slightly below the current value.
    let peak = nodes.peak_resident_mib()?.max(holding);
    let row = |what, measured: u64| Row { what, measured: measured as f64, target: 400.0, unit: "MiB" };
    Ok(vec![row("memory that holds all keys", holding), row("the most of it, with snapshots", peak)])
}

/// Measures restarts after a kill, with the log almost at the size that triggers a snapshot.
fn restart(extent: &Extent) -> Result<Vec<Row>> {
    let mut nodes = Nodes::filled(&extent.data())?;
    nodes.snapshot_each()?;
    // A snapshot is triggered at 64 MiB of log, and each entry takes about 250 bytes.
    nodes.bench(&format!(
        "--clients 64 --pipeline 16 --count {} {}",
        extent.scaled(220_000),
        extent.data()
    ))?;
    let row = |what, took: Duration| Row { what, measured: took.as_secs_f64(), target: 2.0, unit: "s" };
    Ok(vec![
        row("restart to the first linearizable read", nodes.restart_follower()?),
        row("restart of all at once to the first write", nodes.restart_all()?),
    ])
}

/// Measures how a follower catches up under load after it has missed five writes per key.
fn catch_up(extent: &Extent) -> Result<Vec<Row>> {
    let mut nodes = Nodes::filled(&extent.data())?;
    let load = |seconds| format!("--clients 16 --rate 500 --seconds {seconds} {}", extent.data());
    let calm = load(if extent.is_quick { 2 } else { 10 });
    let before = figure(&nodes.bench(&calm)?, "p99_us")?;
    let away = nodes.kill_follower()?;
    let count = extent.scaled(5_000_000);
    nodes.bench(&format!("--clients 64 --pipeline 16 --count {count} {}", extent.data()))?;
    let since = Instant::now();
    let running = nodes.begin_bench(&load(if extent.is_quick { 3 } else { 25 }))?;
    let took = nodes.start_and_catch_up(away)?;
    let during = figure(&running.finish()?, "p99_us")?;
    let after = figure(&nodes.bench(&calm)?, "p99_us")?;
    let elections = nodes.elections_since(since);
    ensure!(took < Duration::from_secs(120), "it does not catch up");
    Ok(vec![
        Row {
            what: "follower back after five writes of each key",
            measured: took.as_secs_f64(),
            target: 20.0,
            unit: "s",
        },
        Row { what: "elections meanwhile", measured: elections as f64, target: 0.0, unit: "" },
        Row {
            what: "put p99 meanwhile, against calm before and after",
            measured: during * 2.0 / (before + after),
            target: 2.0,
            unit: "times",
        },
    ])
}
