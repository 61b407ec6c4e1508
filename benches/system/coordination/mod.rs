//! Measures watches, leases, locks and large ranges against their targets.
//!
//! Run it with `cargo bench --bench system -- coordination [PART...]`; `--help` lists the parts.
//! Each part starts its own clusters and prints a table. A missed target does not change the exit
//! status, because it depends on the machine. A wrong result, such as a missing event, does.

mod drivers;
mod fan_out;
mod in_flight;
mod large;
mod leases;
mod locks;
mod watches;

use anyhow::Result;
use clap::{Parser, ValueEnum};

use crate::rounds::mean;
use crate::table::{self, Row};

/// The value of every put. It is as long as the default of `kv_client bench`.
const VALUE: &[u8] = &[b'v'; 64];

/// A measurement that can run by itself.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// One client with 1,000 calls in flight while the leader is killed
    InFlight,
    /// The time from sending a put to receiving its event
    WatchLatency,
    /// The cost of 10,000 idle watches
    IdleWatches,
    /// Events per second for 1,000 watchers of one key
    FanOut,
    /// How soon a watch resumes after its node is killed or frozen
    Resume,
    /// 100,000 leases that are kept alive while leaders are killed
    Leases,
    /// How long after its deadline a lease expires
    Expiry,
    /// A lock that is passed among 10 contenders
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
    /// Uses sizes that only check that the benchmark works
    #[arg(long, alias = "test")]
    quick: bool,
}

impl Plan {
    /// Returns `full`, or `quick` in a quick run.
    fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns the option of `kv_client bench` that ends one round.
    fn round_length(&self) -> &'static str {
        self.size("--seconds 1", "--count 100")
    }
}

impl Part {
    fn measure(self, plan: &Plan) -> Result<Vec<Row>> {
        match self {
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
    table::print_parts(&plan.parts, plan.quick, |part| part.measure(&plan))
}

/// Returns the mean of three rounds of `measure`, which starts a new cluster each time.
fn mean_rate(plan: &Plan, measure: impl Fn() -> Result<f64>) -> Result<f64> {
    Ok(mean(&(0..plan.size(3, 1)).map(|_| measure()).collect::<Result<Vec<_>>>()?))
}
