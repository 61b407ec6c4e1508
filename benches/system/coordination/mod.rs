//! Measures watches, leases, locks and large ranges, and what the history costs a put, against their targets.
//!
//! Run it with `cargo bench --bench system -- coordination [PART...] [--before DIR]`; `--help` lists the
//! parts. Each part starts its own clusters and prints a table. A missed target does not change the exit
//! status, because it depends on the machine. A wrong result, such as a missing event, does.

mod before;
mod deployment;
mod drivers;
mod fan_out;
mod in_flight;
mod large;
mod leases;
mod locks;
mod watches;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, ValueEnum};

use crate::compare::etcd;
use crate::rounds::{alternate, mean};
use crate::table::{self, Row, Target};

/// The value of every put. It is as long as the default of `kv_client bench`.
const VALUE: &[u8] = &[b'v'; 64];

/// A measurement that can run by itself.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Put throughput with a full history, against --before
    Put,
    /// The pause in writes when the leader is killed, against --before
    Failover,
    /// Memory per stored key, against --before
    Memory,
    /// One client with 1,000 calls in flight while the leader is killed
    InFlight,
    /// The time from sending a put to receiving its event
    WatchLatency,
    /// The cost of 10,000 idle watches
    IdleWatches,
    /// Events per second for 1,000 watchers of one key, against etcd
    FanOut,
    /// How soon a watch resumes after its node is killed or frozen
    Resume,
    /// 100,000 leases that are kept alive while leaders are killed
    Leases,
    /// How long after its deadline a lease expires
    Expiry,
    /// A lock that is passed among 10 contenders, against etcd
    Lock,
    /// Counting and deleting a million keys, and expiring a lease with 100,000 keys
    Large,
}

/// Measures the coordination features against their targets.
#[derive(Debug, Parser)]
struct Plan {
    /// The parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    /// A directory with the `kvstore` and `kv_client` binaries of an older commit
    #[arg(long, value_name = "DIR")]
    before: Option<PathBuf>,
    /// Uses sizes that only check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Like --quick, but also skips etcd, which may be missing or slow on a test machine
    #[arg(long)]
    test: bool,
}

impl Plan {
    fn is_quick(&self) -> bool {
        self.quick || self.test
    }

    /// Returns `full`, or `quick` in a quick run.
    fn size<T>(&self, full: T, quick: T) -> T {
        if self.is_quick() { quick } else { full }
    }

    /// Returns the option of `kv_client bench` that ends one round.
    fn round_length(&self) -> &'static str {
        self.size("--seconds 1", "--count 100")
    }
}

impl Part {
    fn measure(self, plan: &Plan) -> Result<Vec<Row>> {
        match self {
            Part::Put => before::put(plan),
            Part::Failover => before::failover(plan),
            Part::Memory => before::memory(plan),
            Part::InFlight => in_flight::measure(plan),
            Part::WatchLatency => watches::latency(plan),
            Part::IdleWatches => watches::idle(plan),
            Part::FanOut => fan_out::measure(plan),
            Part::Resume => watches::resume(plan),
            Part::Leases => leases::keep_alive(plan),
            Part::Expiry => leases::expiry(plan),
            Part::Lock => locks::measure(plan),
            Part::Large => large::measure(plan),
        }
    }
}

/// Runs the chosen parts, and prints a table for each.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let plan = Plan::parse_from(["coordination".to_owned()].iter().chain(words));
    table::print_parts(&plan.parts, plan.is_quick(), |part| part.measure(&plan))
}

/// Alternates between the rates that `on_kvstore` and `on_etcd` measure. Their ratio should reach `target`.
fn against_etcd(
    plan: &Plan,
    unit: &str,
    target: f64,
    on_kvstore: impl Fn() -> Result<f64>,
    on_etcd: impl Fn() -> Result<f64>,
) -> Result<Vec<Row>> {
    let version =
        if plan.test { Err("--test omits etcd") } else { etcd::version().ok_or("etcd is not installed") };
    match version {
        Ok(version) => println!("  {version}"),
        Err(reason) => {
            return Ok(vec![
                Row::new("kvstore", on_kvstore()?, 0, unit),
                Row::skipped("kvstore / etcd", reason),
            ]);
        }
    }
    let measure = |side| if side == 0 { on_kvstore() } else { on_etcd() };
    let [ours, etcd] =
        alternate(plan.size(3, 1), ["kvstore", "etcd"], unit, measure)?.map(|rates| mean(&rates));
    Ok(vec![
        Row::new("kvstore", ours, 0, unit),
        Row::new("etcd", etcd, 0, unit),
        Row::judged("kvstore / etcd", ours / etcd, 2, "times", Target::AtLeast(target)),
    ])
}
