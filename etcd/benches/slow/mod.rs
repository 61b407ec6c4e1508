//! Compares kvstore behind `kv_gateway` with etcd on slow disks, paused hosts and slow links.
//!
//! Run `make slow`. `OPTIONS="ROW..."` selects rows, and etcd/docs/performance.md has results. If a row
//! cannot be measured, the benchmark fails, but only after all other rows have run.
//!
//! Each row starts both systems with their default settings, and runs them at the same time. Three
//! callers send puts and one sends linearizable gets, to the gateway or to the etcd member that was
//! the leader when the fault began. etcd gives up on a call after 7 s, whatever its deadline is.
//! The counts of puts and gets include only successful calls, but the longest call may have failed.
//!
//! A seccomp filter delays each sync, in any thread of either system. Concurrent syncs do not wait
//! for each other, writes are not delayed, and the delay stays with its node when the leader
//! changes. A TCP proxy slows the links between nodes, but not those of the callers or the gateway.

mod calls;
mod faults;

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Parser, value_parser};
use kvstore_testkit::bench_report::{machine, quantile};

use self::calls::CALL_TIMEOUT;
use self::faults::{Fault, Measurement, ROWS, Row, Start};
use crate::etcd::{self, Etcd};
use crate::gateway::servers::Kvstore;

/// The rows of a quick run. The others take several seconds however short the load is.
const QUICK_ROWS: [&str; 2] = ["slow-leader", "sole-voter"];

const KVSTORE: (&str, Start) = ("kvstore", |hosts| Ok(Box::new(Kvstore::start_on(hosts, 1)?)));
const ETCD: (&str, Start) = ("etcd", |hosts| Ok(Box::new(Etcd::start_on(hosts, Vec::new())?)));

/// Compares kvstore behind its gateway with etcd, on machines that are slow but not dead.
#[derive(Debug, Parser)]
struct Options {
    /// The rows to measure [default: all, or two in a quick run]
    #[arg(value_name = "ROW", value_parser = PossibleValuesParser::new(ROWS.map(|row| row.name)))]
    rows: Vec<String>,
    /// How long each row starts new calls [default: 15, or 1 in a quick run]
    #[arg(long, value_name = "S", value_parser = value_parser!(u64).range(1..=3_600))]
    seconds: Option<u64>,
    /// Only checks that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Like --quick, but also skips etcd, which may be missing or slow on a test machine
    #[arg(long)]
    test: bool,
}

impl Options {
    fn is_quick(&self) -> bool {
        self.quick || self.test
    }

    fn includes(&self, row: &Row) -> bool {
        if self.rows.is_empty() {
            return !self.is_quick() || QUICK_ROWS.contains(&row.name);
        }
        self.rows.iter().any(|name| name == row.name)
    }
}

/// Measures the chosen rows, and prints a Markdown table.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let options = Options::parse_from(["slow".to_owned()].iter().chain(words));
    let length =
        Duration::from_secs(options.seconds.unwrap_or(if options.is_quick() { 1 } else { 15 }));
    let systems: &[_] =
        if !options.test && etcd::version().is_some() { &[KVSTORE, ETCD] } else { &[KVSTORE] };
    println!("{}. The nodes and the load share this machine.", machine());
    println!("Each row starts calls for {length:?}, and a call fails after {CALL_TIMEOUT:?}.\n");
    println!(
        "| Fault | System | Puts | Gets | Failed calls | Median put, ms | Longest call, ms | \
         Elections |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|");
    let mut notes = Vec::new();
    let mut broken = Vec::new();
    for row in ROWS.iter().filter(|row| options.includes(row)) {
        let systems = if matches!(row.fault, Fault::Arbiter { .. }) { &[KVSTORE] } else { systems };
        // The load is light, so the systems can run side by side. They then also suffer the same
        // noise.
        let results: Vec<Result<Measurement>> = thread::scope(|scope| {
            let runs: Vec<_> = systems
                .iter()
                .map(|(_, start)| scope.spawn(|| row.fault.measure(*start, length)))
                .collect();
            runs.into_iter().map(|run| run.join().expect("a measurement does not panic")).collect()
        });
        for (((system, _), result), title) in systems.iter().zip(&results).zip([row.title, ""]) {
            match result {
                Ok(measured) => {
                    println!("| {title} | {system} | {} |", cells(measured).join(" | "));
                    notes.extend(
                        notes_on(measured).map(|note| format!("{}, {system}: {note}", row.name)),
                    );
                }
                Err(error) => broken.push(format!("{}, {system}: {error:#}", row.name)),
            }
        }
    }
    println!("\n{}", notes.join("\n"));
    ensure!(broken.is_empty(), "these rows could not be measured:\n{}", broken.join("\n"));
    Ok(())
}

fn cells(Measurement { calls, elections, .. }: &Measurement) -> [String; 6] {
    let median =
        (!calls.puts_ms.is_empty()).then(|| format!("{:.1}", quantile(&calls.puts_ms, 0.5)));
    [
        calls.puts_ms.len().to_string(),
        calls.gets.to_string(),
        calls.errors.len().to_string(),
        median.unwrap_or_default(),
        format!("{:.0}", calls.longest_ms),
        elections.to_string(),
    ]
}

/// Returns the results that have no column.
fn notes_on(measured: &Measurement) -> impl Iterator<Item = String> {
    let lease = measured.lease_life.as_ref().map(|life| match life {
        Ok(life) => format!("the abandoned lease lasted {life:.1?}"),
        Err(error) => format!("the abandoned lease was not measured: {error:#}"),
    });
    lease
        .into_iter()
        .chain(measured.calls.errors.first().map(|error| format!("the first error was {error}")))
}
