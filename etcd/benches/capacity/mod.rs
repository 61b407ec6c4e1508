//! Measures memory, pauses and recovery with gigabytes of data, on kvstore behind `kv_gateway` and
//! then on etcd.
//!
//! Run `make capacity`. `OPTIONS="STEP..."` selects steps, and etcd/docs/performance.md has results. If
//! a step fails on kvstore, the benchmark fails, but only after all other steps have run.
//!
//! Both systems get the same gRPC client, and the history is compacted before each step. The
//! measurements use these terms:
//!
//! - **Memory** is the resident set, and a peak is `VmHWM`. For etcd, it includes the mapped pages
//!   of its database file.
//! - **Stored** is the bytes of the live keys and values plus those of the history. The benchmark
//!   counts them itself, and adds no overhead per item.
//! - A **pause** is the longest time between two successful puts of one caller, which repeats a put
//!   after 100 ms.
//! - An **old page** has 500 keys from a random start key, at the revision before a large round of
//!   changes. Its CPU time is that of all server processes.
//! - **Elections** are the increase of the term.
//! - The **restart time** lasts until a killed follower has caught up.
//! - The bytes **sent to a node** are all traffic on the loopback interface until that node has
//!   caught up, so the machine must be idle.
//!
//! The step with ten watchers needs about 5 GiB of memory for their responses.

mod data;
mod deployment;
mod report;
mod steps;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use kvstore_testkit::bench_report::machine;

use self::data::Data;
use self::deployment::Deployment;
use self::report::Report;
use self::steps::{Run, Step};
use crate::etcd;

/// The systems, in the order of their runs and columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum System {
    Kvstore,
    Etcd,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Kvstore => "kvstore",
            System::Etcd => "etcd",
        }
    }
}

/// Compares kvstore behind its gateway with etcd, on a large store.
#[derive(Debug, Parser)]
struct Options {
    /// The steps to run after the load, always in the order below [default: all]
    #[arg(value_enum, value_name = "STEP")]
    steps: Vec<Step>,
    /// Runs only this system [default: both]
    #[arg(long, value_enum)]
    system: Option<System>,
    /// The number of keys [default: 500000, or 1000 in a quick run]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1_000..))]
    keys: Option<u32>,
    /// The size of each value
    #[arg(long, value_name = "BYTES", default_value_t = 2_048)]
    #[arg(value_parser = value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// How often the leader is killed [default: 10; 5 with a full history; 1 in a quick run]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    kills: Option<u8>,
    /// The limit of the full history [default: the size of the data]
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u32).range(1..))]
    history_mib: Option<u32>,
    /// The time after which a step counts as failed
    #[arg(long, value_name = "S", default_value_t = 300)]
    step_seconds: u32,
    /// Uses sizes and waits that only check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Like --quick, but also skips etcd, which may be missing or slow on a test machine
    #[arg(long)]
    test: bool,
}

impl Options {
    /// Returns `full`, or `quick` in a quick run.
    fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick || self.test { quick } else { full }
    }

    fn includes(&self, step: Step) -> bool {
        step == Step::Load || self.steps.is_empty() || self.steps.contains(&step)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.step_seconds.into())
    }
}

/// Runs the chosen steps on each system, and prints one table.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let options = Options::parse_from(["capacity".to_owned()].iter().chain(words));
    let keys = options.keys.unwrap_or(options.size(500_000, 1_000));
    let data = Data::new(keys as usize, options.value_bytes as usize);
    println!("{}. The nodes and the load share this machine.\n{data}", machine());
    if options.size(false, true) {
        println!("This is a quick run. Its sizes are too small for meaningful results.");
    }
    let mut report = Report::default();
    let mut failed = Vec::new();
    if options.system != Some(System::Etcd) {
        failed = measure(System::Kvstore, &options, &data, &mut report);
    }
    if options.system != Some(System::Kvstore)
        && !options.test
        && let Some(version) = etcd::version()
    {
        println!("\n{version}");
        measure(System::Etcd, &options, &data, &mut report);
    }
    report.print();
    ensure!(failed.is_empty(), "these steps failed on kvstore: {failed:?}");
    Ok(())
}

/// Runs the chosen steps on one deployment of `system`, and returns those that failed.
fn measure(system: System, options: &Options, data: &Data, report: &mut Report) -> Vec<Step> {
    let mut deployment = None;
    let mut failed = Vec::new();
    for &step in Step::value_variants().iter().filter(|step| options.includes(**step)) {
        println!("\n{}: {step:?}", system.name());
        let began = Instant::now();
        let mut run_step = || {
            ensure!(!failed.contains(&Step::Load), "the load has failed");
            let deployment = match &mut deployment {
                Some(deployment) => deployment,
                None => deployment.insert(Deployment::start(system, options.deadline())?),
            };
            deployment.deadline = options.deadline();
            Run { system, options, data, deployment, report }.step(step)
        };
        if let Err(error) = run_step() {
            println!("  FAILED: {error:#}");
            report.fail(system, step);
            failed.push(step);
        }
        println!("  ({:.1} s)", began.elapsed().as_secs_f64());
    }
    failed
}
