//! The latency benchmarks, from the framing of one request to the failover of three processes.
//!
//! `cargo bench` runs all of them, and passes the arguments after `--` to criterion:
//!
//! ```text
//! cargo bench -- --list                  lists the benchmarks
//! cargo bench -- cluster                 runs those with "cluster" in their name
//! cargo bench -- --save-baseline old     saves the results under a name
//! cargo bench -- --baseline old          compares the results with the saved ones
//! cargo bench -- --sample-size 1000 KILL measures at least 1,000 kills, idle and under load
//! cargo bench -- --sample-size 200 STOP  measures enough freezes for a p99
//! cargo bench -- --test                  runs each benchmark once, to check that it works
//! ```
//!
//! Criterion reports the mean of many operations, which hides the slow ones. The benchmarks that
//! wait for a disk or a socket therefore also time each operation, for the closing [`table`].

mod cluster;
mod disturbance;
mod failover;
mod floor;
mod framing;
mod log;
mod nodes;
mod store;
mod table;
mod timers;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use criterion::Criterion;
use kvstore_process::allocator::Allocator;

use crate::table::Table;

/// The node's allocator, because the framing and the store spend much of their time in it.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The size of every value that the benchmarks put.
const VALUE_BYTES: usize = 64;
/// About the size of a put in the log.
const COMMAND_BYTES: usize = VALUE_BYTES + 56;

fn main() -> Result<()> {
    // Keep all temporary files below target/, because /tmp is often in memory, where a sync costs
    // nothing.
    let directory = env!("CARGO_TARGET_TMPDIR");
    fs::create_dir_all(directory).with_context(|| format!("cannot create {directory}"))?;
    tempfile::env::override_temp_dir(directory.as_ref()).expect("nothing else overrides it");

    let mut table = Table::default();
    framing::run(&mut criterion(2));
    timers::run(&mut criterion(2));
    store::run(&mut criterion(2));
    log::run(&mut criterion(3), &mut table);
    cluster::run(&mut criterion(2), &mut table);
    failover::run_exits(&mut criterion(30), &mut table);
    // A freeze is long, so the usual number of samples would not fit into the time.
    failover::run_freezes(&mut criterion_with_samples(18, 10), &mut table);
    Criterion::default().configure_from_args().final_summary();

    table.print();
    if let (Some(put), Some(floor)) = (table.median(cluster::PUT), table.median(cluster::FLOOR)) {
        let ratio = put.div_duration_f64(floor);
        println!("\nThe median put takes {ratio:.1} times its floor of syncs and round trips.");
    }
    Ok(())
}

/// Returns a runner that measures each benchmark for about `seconds`, unless the command line sets
/// another time.
fn criterion(seconds: u64) -> Criterion {
    criterion_with_samples(seconds, 100)
}

/// Like [`criterion()`], but divides the time into this many `samples` of at least one operation.
fn criterion_with_samples(seconds: u64, samples: usize) -> Criterion {
    let time = Duration::from_secs(seconds);
    Criterion::default()
        .warm_up_time(time / 10)
        .measurement_time(time)
        .sample_size(samples)
        // With the default of 100,000, the statistics take longer than the measurements.
        .nresamples(10_000)
        .configure_from_args()
}
