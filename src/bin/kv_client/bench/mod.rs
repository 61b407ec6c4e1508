//! `kv_client bench`: generates load and measures throughput and latency.
//!
//! The benchmark runs three phases on the same connections. A warm-up fills the pipeline of each
//! client once, which opens the connections and sessions. With `--fill`, the second phase writes
//! every key once. Only the third phase is measured.
//!
//! [`arguments`] defines the options. [`workload`] and [`distribution`] generate the requests, and
//! [`pace`] schedules them. [`clients`] sends them, and waits in [`poll`]. [`measurements`] records
//! the results, and [`report`] prints them. [`watchers`] receives the events of `--op watch`, and
//! [`locks`] runs `--op lock`, which has a single phase.

pub(crate) mod arguments;
mod clients;
mod distribution;
mod locks;
mod measurements;
mod pace;
mod poll;
mod report;
mod watchers;
mod workload;

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arguments::{BenchArguments, Op};
use clients::{Clients, Load};
use kvstore::client::{Client, Error, Options};
use kvstore_cli::{ignore_broken_pipe, print_error};
use kvstore_core::time::Duration;
use kvstore_net as net;
use kvstore_process::{pid_one, stdout};
use measurements::{Interval, Measurements};
use pace::{Pace, StopCondition};
use signal_hook::consts::{SIGINT, SIGTERM};
use watchers::Watchers;
use workload::{Task, Workload};

use crate::Failure;

/// The benchmark stops if no request succeeds for this many times the request timeout, because the
/// cluster is then probably down.
const MAX_FAILED_TIMEOUTS: u32 = 12;

/// How many requests the warm-up sends at a time. TLS handshakes are slow on both sides, so if all
/// clients connected together, many dials would time out and be repeated.
const MAX_CONCURRENT_CONNECTS: u64 = 64;

/// Runs the benchmark, and returns whether every request succeeded.
pub(crate) fn run(
    arguments: &BenchArguments,
    options: &Options,
    json: bool,
) -> Result<bool, Failure> {
    net::raise_descriptor_limit(); // If the limit stays too low, connecting fails later with an error.
    let is_over = end_early_on_signal().map_err(cannot_run)?;
    let seconds = StopCondition::Elapsed(Duration::from_secs(arguments.seconds));
    let until = arguments.count.map_or(seconds, StopCondition::Count);
    if arguments.op == Op::Lock {
        let measurements = &locks::measure(arguments, until, options, &is_over)?;
        print(
            report::Result { arguments, measurements, deliveries: None, unsent: 0, idle: 0 },
            json,
        )?;
        return Ok(measurements.failures() == 0);
    }
    let clients = Clients::new(options, arguments.clients as usize, arguments.pipeline as usize)
        .map_err(cannot_run)?;
    let workload = Workload::new(arguments.op, &arguments.data, rand::random());
    let timeout = options.timeout * MAX_FAILED_TIMEOUTS;
    let mut bench = Bench { arguments, clients, workload, is_over, timeout };
    bench.connect((arguments.clients * arguments.pipeline).into())?;
    bench.open_idle()?;
    if arguments.data.fill {
        bench.fill()?;
    }
    let watchers = (arguments.op == Op::Watch)
        .then(|| Watchers::start(options, arguments.watchers.unwrap_or(1)));
    let watchers = watchers.transpose()?;
    report::heading(&report::describe(arguments));
    let (mut measurements, unsent) =
        bench.load(arguments.rate, until, &mut Workload::next, &mut report::progress)?;
    let deliveries = watchers.map(|watchers| watchers.finish(|error| measurements.on_error(error)));
    let deliveries = deliveries.as_ref();
    let idle = bench.clients.idle();
    print(
        report::Result { arguments, measurements: &measurements, deliveries, unsent, idle },
        json,
    )?;
    bench.clients.close_sessions().map_err(cannot_run)?;
    Ok(measurements.failures() == 0)
}

fn print(result: report::Result<'_>, json: bool) -> io::Result<()> {
    let mut out = stdout();
    let printed = if json { result.write_json(&mut out) } else { result.write_text(&mut out) };
    ignore_broken_pipe(printed.and_then(|()| out.flush()))
}

/// Creates `count` blocking clients. Each starts at a different endpoint, which spreads them over
/// the nodes.
fn connect_blocking(options: &Options, count: u32) -> Result<Vec<Client>, Error> {
    let connect = |client: usize| {
        let mut options = options.clone();
        let first = client % options.endpoints.len();
        options.endpoints.rotate_left(first);
        Client::connect(options)
    };
    (0..count as usize).map(connect).collect()
}

/// The state shared by the benchmark's three phases.
struct Bench<'a> {
    arguments: &'a BenchArguments,
    clients: Clients,
    workload: Workload,
    is_over: Arc<AtomicBool>,
    /// How long a benchmark phase may go without a successful request before it is stopped.
    timeout: Duration,
}

impl Bench<'_> {
    /// Warms up by sending as many requests as can be in flight. Capacity is used in FIFO order, so
    /// every client opens its connections. The first request goes alone, and decides which cluster
    /// is measured.
    fn connect(&mut self, requests: u64) -> Result<(), Failure> {
        self.warm_up(1)?;
        self.clients.use_one_cluster();
        for begun in (1..requests).step_by(MAX_CONCURRENT_CONNECTS as usize) {
            self.warm_up(MAX_CONCURRENT_CONNECTS.min(requests - begun))?;
        }
        Ok(())
    }

    fn warm_up(&mut self, requests: u64) -> Result<(), Failure> {
        let (measurements, _) =
            self.load(None, StopCondition::Count(requests), &mut Workload::next, &mut |_, _| {})?;
        all_answered(measurements)
    }

    fn open_idle(&mut self) -> Result<(), Failure> {
        let count = self.arguments.idle as usize;
        let open = self.clients.open_idle(count).map_err(cannot_run)?;
        if open < count {
            return Err(Failure::IdleConnections { open, count });
        }
        Ok(())
    }

    /// Writes every key once.
    fn fill(&mut self) -> Result<(), Failure> {
        let keys = self.arguments.data.keys;
        report::heading(&format!("putting {keys} keys"));
        let mut next_key = 0;
        let mut put_next = |workload: &mut Workload| -> Task {
            next_key += 1;
            workload.put(next_key - 1)
        };
        let (measurements, _) =
            self.load(None, StopCondition::Count(keys), &mut put_next, &mut report::progress)?;
        all_answered(measurements)
    }

    /// Runs one phase. Returns its measurements, and the number of requests that were due but never
    /// sent.
    fn load(
        &mut self,
        rate: Option<u64>,
        until: StopCondition,
        next: &mut dyn FnMut(&mut Workload) -> Task,
        on_interval: &mut dyn FnMut(&Interval, Option<kvstore_core::types::NodeId>),
    ) -> Result<(Measurements, u64), Failure> {
        let now = self.clients.now();
        let mut pace = Pace::new(now, rate, until);
        let mut measurements = Measurements::new(now);
        let mut responded_at = Duration::ZERO;
        let mut on_interval = |interval: &Interval, leader| {
            on_interval(interval, leader);
            if interval.responses > 0 {
                responded_at = interval.at;
            }
            let in_vain = interval.at.saturating_sub(responded_at);
            if in_vain >= self.timeout && !self.is_over.swap(true, Ordering::Relaxed) {
                print_error(format_args!(
                    "no request has succeeded for {in_vain:.0?}: stopping the benchmark"
                ));
            }
        };
        let mut load = Load {
            workload: &mut self.workload,
            next,
            pace: &mut pace,
            measurements: &mut measurements,
            is_over: &self.is_over,
            interval: Duration::from_millis(self.arguments.interval_ms),
            on_interval: &mut on_interval,
        };
        self.clients.run(&mut load).map_err(cannot_run)?;
        Ok((measurements, pace.unsent()))
    }
}

/// Returns an error if any request of the warm-up or fill phase failed, since the measurement would
/// then be misleading.
fn all_answered(measurements: Measurements) -> Result<(), Failure> {
    measurements.first_error.map_or(Ok(()), |error| Err(error.into()))
}

fn cannot_run(error: io::Error) -> Failure {
    Error::out_of_resources("run the benchmark", &error).into()
}

/// Returns a flag that the first SIGINT or SIGTERM sets, so that the benchmark stops and prints its
/// summary. A second signal exits immediately.
fn end_early_on_signal() -> io::Result<Arc<AtomicBool>> {
    let is_over = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(&is_over))?;
        signal_hook::flag::register(signal, Arc::clone(&is_over))?;
    }
    pid_one::stop_exiting_on_signal();
    Ok(is_over)
}
