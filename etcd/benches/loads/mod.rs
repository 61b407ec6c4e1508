//! Runs the loads of large users on `kv_etcd` and on etcd, at one size and at four times that size.
//!
//! Run `make loads`. The [Go program](crate::generator) sends each load and checks its results. The
//! benchmark fails if a load fails on `kv_etcd`, unless it also fails on etcd.
//!
//! Each measurement has a new cluster with default settings, because neither system returns all
//! its memory after a load. A load first stores its data, on fast disks. The CPU time is that of
//! all members from then on, until they serve a put after the load's clients have disconnected. The
//! memory is the peak resident set of the largest member, which for etcd includes its mapped file.

mod report;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Parser, ValueEnum, value_parser};
use kvstore_testkit::bench_report::machine;
use kvstore_testkit::slow_disks::SlowDisks;
use tempfile::TempDir;

use self::report::{Case, Cost, Outcome, Report};
use crate::etcd::{self, Etcd, Program};
use crate::gateway::servers::{NODES, Servers, memory_mib};
use crate::generator;
use crate::hosts::Hosts;

/// The ratio of the second size of a load to its first.
const GROWTH: u64 = 4;
/// The time without any progress after which a load has failed, on fast disks.
const HANG: Duration = Duration::from_secs(20);
/// The number of syncs by which slow disks extend that time.
const HANG_SYNCS: u32 = 10;

/// The name of each load in `generator/loads.go`, its first size, and what the size counts.
const LOADS: [(&str, u64, &str); 17] = [
    ("prefix-puts", 2_500, "watchers of one prefix, which gets 10 puts"),
    ("prefix-large-revisions", 10, "watchers of one prefix, from which one call deletes 5 MB"),
    ("prefix-catch-up", 100, "watchers of one prefix that start 1,000 changes back"),
    ("keys-puts", 1_500, "watchers of single keys, each of which gets a put"),
    ("keys-large-revisions", 5_000, "watchers of single keys, which one call deletes"),
    ("keys-catch-up", 1_000, "watchers of single keys, with 10 past changes for each watcher"),
    ("ranges-large-revisions", 2_000, "watchers of 20 kB each, all of which one call deletes"),
    ("unread-watches", 10, "watch streams that are not read, on a connection with other calls"),
    ("streams", 750, "watch streams on one connection, each of which gets a put"),
    ("connections", 400, "clients that connect together, each with a watch and a put"),
    ("burst", 2_500, "puts that are sent at the same time"),
    ("leases", 1_500, "leases that are renewed for longer than their TTL"),
    ("lists", 10_000, "keys that 12 clients list, in one call or in pages"),
    ("large-values", 16, "values of 1 MB that are written and read"),
    ("large-burst", 32, "puts of 1 MB that are sent at the same time"),
    ("locks", 250, "sessions, of which five compete for each lock"),
    ("idle", 5_000, "keys in a cluster that gets no calls"),
];

/// The conditions under which a load reaches the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Setting {
    /// Each client connects to a member
    Direct,
    /// A proxy in front of each member puts all its clients on few connections
    Proxy,
    /// Each client connects to a member, and every sync takes --sync-ms longer
    SlowDisks,
}

/// Runs the loads of large users on `kv_etcd` and on etcd.
#[derive(Debug, Parser)]
struct Options {
    /// The loads to run [default: all]
    #[arg(value_name = "LOAD", value_parser = load_names())]
    loads: Vec<String>,
    /// The settings in which each load runs [default: all]
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',')]
    settings: Vec<Setting>,
    /// The systems on which each load runs [default: both]
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',')]
    systems: Vec<Program>,
    /// Multiplies both sizes of every load
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    #[arg(default_value_if("quick", "true", "0.02"))]
    scale: f64,
    /// Runs each load only at this size
    #[arg(long, value_name = "N", conflicts_with = "scale")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    size: Option<u64>,
    /// The number of members. With 1, that member carries the whole load
    #[arg(long, value_name = "N", default_value_t = NODES as u8)]
    #[arg(default_value_if("quick", "true", "1"), value_parser = value_parser!(u8).range(1..=7))]
    members: u8,
    /// The delay of each sync in the setting slow-disks
    #[arg(long, value_name = "MS", default_value_t = 250)]
    #[arg(default_value_if("quick", "true", "10"))]
    sync_ms: u32,
    /// The TTL of the leases, and the length of the load idle
    #[arg(long, value_name = "S", default_value_t = 9)]
    #[arg(default_value_if("quick", "true", "3"), value_parser = value_parser!(u32).range(3..))]
    seconds: u32,
    /// The directory that contains `kv_etcd` [default: that of this build]
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Only checks that the benchmark works. Runs each load once on one `kv_etcd`, at a tiny size,
    /// and takes the settings in turn
    #[arg(long, alias = "test")]
    quick: bool,
}

fn load_names() -> PossibleValuesParser {
    LOADS.map(|(name, size, unit)| PossibleValue::new(name).help(format!("{size} {unit}"))).into()
}

impl Options {
    /// Returns the measurements to make, in their order.
    fn cases(&self) -> Vec<Case> {
        let settings = chosen_or(&self.settings, Setting::value_variants());
        let all_systems = if self.quick { &[Program::KvEtcd] } else { Program::value_variants() };
        let systems = chosen_or(&self.systems, all_systems);
        let mut cases = Vec::new();
        for (index, (load, size, _)) in LOADS.into_iter().enumerate() {
            if !self.loads.is_empty() && !self.loads.iter().any(|name| name == load) {
                continue;
            }
            let size = self.size.unwrap_or((size as f64 * self.scale).ceil().max(1.0) as u64);
            let mut sizes = vec![size];
            if self.size.is_none() && !self.quick {
                sizes.push(size * GROWTH);
            }
            let turn = index % settings.len();
            for &setting in if self.quick { &settings[turn..=turn] } else { settings } {
                for &size in &sizes {
                    cases.extend(systems.iter().map(|&system| Case {
                        load,
                        setting,
                        system,
                        size,
                    }));
                }
            }
        }
        cases
    }
}

/// Returns `chosen`, or `default` if that is empty.
fn chosen_or<'a, T>(chosen: &'a [T], default: &'a [T]) -> &'a [T] {
    if chosen.is_empty() { default } else { chosen }
}

/// Prints a line for each measurement, and then the table and the verdict.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let options = Options::parse_from(["loads".to_owned()].iter().chain(words));
    let cases = options.cases();
    if cases.iter().any(|case| case.system == Program::Etcd) {
        println!("{}", etcd::version().context("install etcd, or pass --systems kv_etcd")?);
    }
    let generator = generator::build()?;
    // The members inherit the limit.
    kvstore_net::raise_descriptor_limit();
    println!("{}. The members and the load share this machine.", machine());
    let mut report = Report::default();
    for (index, &case) in cases.iter().enumerate() {
        let outcome = measure(case, &options, &generator)
            .unwrap_or_else(|error| Outcome::Failed { checks: 1, error: format!("{error:#}") });
        println!("{}/{} {case}: {outcome}", index + 1, cases.len());
        report.add(case, outcome);
    }
    report.print();
    report.verdict()
}

/// Runs one load on a new cluster.
fn measure(case: Case, options: &Options, generator: &Path) -> Result<Outcome> {
    let directory = TempDir::with_prefix("kvstore-loads-")?;
    let nodes = options.members.into();
    let is_slow = case.setting == Setting::SlowDisks;
    let disks = is_slow.then(|| SlowDisks::new(directory.path())).transpose()?;
    let set_delay =
        |delay| disks.iter().try_for_each(|it| (0..nodes).try_for_each(|n| it.set_delay(n, delay)));
    let delay = Duration::from_millis(if is_slow { options.sync_ms.into() } else { 0 });
    let hosts = Hosts { nodes, disks: disks.clone(), ..Hosts::default() };
    let mut cluster = Etcd::new(case.system, hosts, Vec::new())?;
    if let (Program::KvEtcd, Some(binaries)) = (case.system, &options.binaries) {
        cluster.path = binaries.join(case.system.name());
    }
    let cluster = cluster.started()?;

    let mut command = Command::new(generator);
    command.args([
        format!("-load={}", case.load),
        format!("-size={}", case.size),
        format!("-proxy={}", case.setting == Setting::Proxy),
        format!("-period={}s", options.seconds),
        format!("-hang={:?}", HANG + delay * HANG_SYNCS),
    ]);
    command.args(cluster.ports().iter().map(|port| format!("127.0.0.1:{port}")));
    let mut before = None;
    let (passed, failed, error) = generate(command, || {
        before = Some((Instant::now(), cluster.cpu_seconds()?));
        set_delay(delay)
    })?;
    if failed > 0 {
        return Ok(Outcome::Failed { checks: failed, error });
    }
    let (began, cpu_before) = before.context("the load never began")?;
    let seconds = began.elapsed().as_secs_f64();

    set_delay(Duration::ZERO)?;
    let mut peak_mib = 0.0;
    for (node, process) in cluster.pids().into_iter().enumerate() {
        peak_mib = memory_mib(process, "VmHWM:")?.max(peak_mib);
        cluster.wait_for_put(node)?;
    }
    ensure!(passed > 0, "the load has checked nothing");
    let cpu_seconds = cluster.cpu_seconds()? - cpu_before;
    Ok(Outcome::Passed(Cost { checks: passed, seconds, cpu_seconds, peak_mib }))
}

/// Runs the Go program, and calls `begin` between the preparation and the load. Returns the numbers
/// of checks that passed and that failed, and the first error.
fn generate(
    mut command: Command,
    begin: impl FnOnce() -> Result<()>,
) -> Result<(u64, u64, String)> {
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
    let mut lines = output.lines().map_while(Result::ok).peekable();
    // A load whose preparation hangs prints only its result.
    let begun = lines.next_if_eq("ready").map_or(Ok(()), |_| begin());
    drop(process.stdin.take());
    let result = lines.next().unwrap_or_default();
    let status = process.wait()?;
    begun?;
    ensure!(status.success(), "the Go client failed with {status}");
    serde_json::from_str(&result).context(result)
}
