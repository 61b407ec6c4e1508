//! The command-line options of `kv_client bench`.

use clap::{Args, ValueEnum};
use kvstore_client::MAX_VALUE_BYTES;

use super::timestamps::TIMESTAMP_BYTES;

/// The kind, concurrency and duration of the benchmark load.
#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// The operation to benchmark
    #[arg(long, value_enum, default_value_t = Op::Put)]
    pub(crate) op: Op,
    /// Number of clients, each with separate connections
    #[arg(long, value_name = "C", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) clients: u32,
    /// Requests in flight per client
    #[arg(long, value_name = "P", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_024))]
    pub(crate) pipeline: u32,
    /// Open loop: schedule R evenly spaced requests per second. Latency is measured from the time a
    /// request was due, so it includes any wait for a free session
    #[arg(long, value_name = "R")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(crate) rate: Option<u64>,
    /// Stop after S seconds
    #[arg(long, value_name = "S", default_value_t = 10, conflicts_with = "count")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,
    /// Stop after N requests instead of after a fixed time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Number of extra connections that complete the handshake and then stay idle
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub(crate) idle: u32,
    /// Number of watchers with --op watch, each with a separate connection [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) watchers: Option<u32>,
    /// Number of clients that hold the lock together, with --op lock
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) slots: Option<u32>,
    /// Milliseconds between progress lines
    #[arg(long, value_name = "T", default_value_t = 1_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub(crate) interval_ms: u64,
    /// Keep the keys that the benchmark wrote, instead of deleting them at the end
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) data: DataArguments,
}

impl BenchArguments {
    /// Returns an error message if an option does not apply to the chosen operation.
    pub(crate) fn conflict(&self) -> Option<&'static str> {
        let shapes_requests =
            self.pipeline > 1 || self.rate.is_some() || self.idle > 0 || self.data.fill;
        match self.op {
            op if op != Op::Mixed && self.data.reads.is_some() => {
                Some("--reads requires --op mixed")
            }
            op if op != Op::Watch && self.watchers.is_some() => {
                Some("--watchers requires --op watch")
            }
            op if op != Op::Lock && self.slots.is_some() => Some("--slots requires --op lock"),
            Op::Watch if (self.data.value_bytes as usize) < TIMESTAMP_BYTES => Some(
                "--op watch needs --value-bytes 16 or more, because each value contains a \
                 timestamp",
            ),
            Op::Lock if shapes_requests => {
                Some("--op lock does not take --pipeline, --rate, --idle or --fill")
            }
            _ => None,
        }
    }
}

/// The keys and values that the benchmark uses.
#[derive(Clone, Debug, Args)]
pub(crate) struct DataArguments {
    /// Number of distinct keys, each 25 bytes long
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) keys: u64,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(..=MAX_VALUE_BYTES as i64))]
    pub(crate) value_bytes: u32,
    /// How keys are chosen, using the distributions of the YCSB benchmark
    #[arg(long, value_enum, default_value_t = DistributionName::Uniform)]
    pub(crate) distribution: DistributionName,
    /// Percentage of requests that are reads, with --op mixed [default: 50]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(..=100))]
    pub(crate) reads: Option<u32>,
    /// Put every key once before the measurement begins
    #[arg(long)]
    pub(crate) fill: bool,
}

/// The operation that each benchmark request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Op {
    /// Set a key
    Put,
    /// Set a key that expires after ten minutes
    PutTtl,
    /// Linearizable read
    Get,
    /// Read the node's local state, which may be out of date
    StaleGet,
    /// Puts and linearizable gets
    Mixed,
    /// Compare and set, expecting the value that the benchmark last saw for the key
    Cas,
    /// A transaction that compares one key, and then reads it and writes it and a second key
    Txn,
    /// Puts, whose events --watchers clients receive
    Watch,
    /// Acquire and release one lock, for which all clients contend
    Lock,
}

/// The key distributions that `--distribution` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DistributionName {
    /// Every key is equally likely
    Uniform,
    /// The k-th most popular key has a probability proportional to 1/k^0.99; popular keys are
    /// scattered
    Zipfian,
    /// Writes cycle through the keys; reads prefer recently written keys, with a zipfian
    /// distribution
    Latest,
}

/// Returns the name of an enum value as it is typed on the command line.
pub(super) fn name_of(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no variant is hidden from clap").get_name().to_owned()
}
