//! `kv_client bench`: generates load and measures throughput and latency.
//!
//! The benchmark runs three phases on the same connections. A warm-up fills the pipeline of each
//! client once, which opens the connections and sessions. With `--fill`, the second phase writes
//! every key once. Only the third phase is measured. Afterwards, the written keys are deleted.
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
mod timestamps;
mod watchers;
mod workload;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arguments::{BenchArguments, Op};
use clients::{Clients, Phase};
use kvstore_cli::{ProgressReporter, print_error};
use kvstore_client::{Client, Error, Options};
use kvstore_core::time::Duration;
use kvstore_net as net;
use kvstore_process::{exit_on_second_signal, pid_one};
use kvstore_protocol::client::{DeleteRange, KeyRange, Txn};
use pace::StopCondition;
use report::Summary;
use watchers::Watchers;
use workload::PREFIX;

use crate::Failure;

/// The benchmark stops if no request succeeds for this many times the request timeout, because the
/// cluster is then probably down.
const MAX_FAILED_TIMEOUTS: u32 = 12;

/// How many requests the warm-up sends at a time. TLS handshakes are slow on both sides, so if all
/// clients connected together, many dials would time out and be repeated.
const MAX_CONCURRENT_CONNECTS: u64 = 64;

/// How many keys one transaction of the clean-up deletes. A larger one would delay other clients.
const DELETES_PER_TXN: usize = 1_000;

/// Runs the benchmark, and returns whether every request succeeded.
pub(crate) fn run(
    arguments: &BenchArguments,
    options: &Options,
    json: bool,
) -> Result<bool, Failure> {
    // If the limit on file descriptors stays too low, connecting fails later with an error.
    net::raise_descriptor_limit();
    // After the first signal, the benchmark stops and prints its summary.
    let is_over = exit_on_second_signal().map_err(cannot_run)?;
    pid_one::stop_exiting_on_signal();
    let seconds = StopCondition::Elapsed(Duration::from_secs(arguments.seconds));
    let until = arguments.count.map_or(seconds, StopCondition::Count);
    if arguments.op == Op::Lock {
        let measurements = &locks::measure(arguments, until, options, &is_over)?;
        Summary { arguments, measurements, deliveries: None, idle: 0 }.print(json)?;
        return Ok(measurements.failures() == 0);
    }
    let mut clients = Clients::new(arguments, options, &is_over).map_err(cannot_run)?;
    let result = measure(&mut clients, arguments, until, options, json);
    // Clean up after a failure too, because `--fill` may have used up the quota.
    let (written, prefix) = (clients.into_written_keys(), PREFIX.as_str());
    if arguments.keep {
        print_error(format_args!("kv_client: note: the keys remain under {prefix}"));
    } else if let Err(error) = delete_keys(&written, options) {
        print_error(format_args!("kv_client: note: keys may remain under {prefix}: {error}"));
    }
    result
}

/// Runs the three phases and prints the summary. Returns whether every request succeeded.
fn measure(
    clients: &mut Clients<'_>,
    arguments: &BenchArguments,
    until: StopCondition,
    options: &Options,
    json: bool,
) -> Result<bool, Failure> {
    prepare(clients, arguments)?;
    let watchers = match arguments.op {
        Op::Watch => Some(Watchers::start(options, arguments.watchers.unwrap_or(1))?),
        _ => None,
    };
    report::heading(&report::describe(arguments));
    let mut measurements = clients.run(Phase::Measure, until).map_err(cannot_run)?;
    let deliveries = watchers.map(|watchers| watchers.finish(|error| measurements.on_error(error)));
    let idle = clients.idle();
    Summary { arguments, measurements: &measurements, deliveries, idle }.print(json)?;
    clients.close_sessions().map_err(cannot_run)?;
    Ok(measurements.failures() == 0)
}

/// Deletes the keys with these numbers.
fn delete_keys(keys: &[u64], options: &Options) -> Result<(), Error> {
    if keys.is_empty() {
        return Ok(());
    }
    let deleted = Arc::new(AtomicUsize::new(0));
    let _progress = ProgressReporter::begin("kv_client", {
        let (deleted, total) = (Arc::clone(&deleted), keys.len());
        move || format!("deleted {} of {total} keys", deleted.load(Ordering::Relaxed))
    });
    let client = Client::connect(options.clone())?;
    for batch in keys.chunks(DELETES_PER_TXN) {
        let deletes = batch.iter().map(|key| DeleteRange::new(KeyRange::key(workload::name(*key))));
        client.txn(deletes.fold(Txn::default(), Txn::then))?;
        deleted.fetch_add(batch.len(), Ordering::Relaxed);
    }
    Ok(())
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

/// Opens the connections, and writes every key once if `--fill` is given.
fn prepare(clients: &mut Clients<'_>, arguments: &BenchArguments) -> Result<(), Failure> {
    // The first request goes alone, and decides which cluster is measured.
    run_unmeasured(clients, Phase::WarmUp, 1)?;
    clients.use_one_cluster();
    // Send as many requests as can be in flight. The clients get requests in turn, so every client
    // opens its connections.
    let requests = u64::from(arguments.clients * arguments.pipeline);
    for begun in (1..requests).step_by(MAX_CONCURRENT_CONNECTS as usize) {
        run_unmeasured(clients, Phase::WarmUp, MAX_CONCURRENT_CONNECTS.min(requests - begun))?;
    }
    let count = arguments.idle as usize;
    let open = clients.open_idle(count).map_err(cannot_run)?;
    if open < count {
        return Err(Failure::IdleConnections { open, count });
    }
    if arguments.data.fill {
        let keys = arguments.data.keys;
        report::heading(&format!("putting {keys} keys"));
        run_unmeasured(clients, Phase::Fill, keys)?;
    }
    Ok(())
}

/// Sends `count` requests of the warm-up or fill phase. Returns an error if any of them fails,
/// since the measurement would then be misleading.
fn run_unmeasured(clients: &mut Clients<'_>, phase: Phase, count: u64) -> Result<(), Failure> {
    let measurements = clients.run(phase, StopCondition::Count(count)).map_err(cannot_run)?;
    measurements.first_error.map_or(Ok(()), |error| Err(error.into()))
}

fn cannot_run(error: io::Error) -> Failure {
    Error::out_of_resources("run the benchmark", &error).into()
}
