//! Keeps the latency of each operation that criterion runs, and prints their percentiles.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use anyhow::Result;
use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, Criterion, SamplingMode};

use crate::disturbance::CpuTimes;

/// A row is marked if other programs have used more than this percentage of the CPU time. The kernel's
/// work for the benchmark's own syncs stays below it.
const DISTURBING_PERCENT: u64 = 12;
/// With fewer latencies than this, a single slow operation or two would decide the p99.
const MIN_COUNT_FOR_P99: usize = 200;

/// Calls `operation`, and returns its result and how long it took.
pub(crate) fn timed<T, E>(operation: impl FnOnce() -> Result<T, E>) -> Result<(T, Duration), E> {
    let start = Instant::now();
    let result = operation()?;
    Ok((result, start.elapsed()))
}

/// The closing table, with a row for each benchmark that has run in one of its groups.
#[derive(Default)]
pub(crate) struct Table {
    rows: Vec<Row>,
}

impl Table {
    /// Starts a group of benchmarks whose latencies go into this table.
    pub(crate) fn group<'a>(
        &'a mut self,
        criterion: &'a mut Criterion,
        name: &'a str,
    ) -> Group<'a> {
        let mut benchmarks = criterion.benchmark_group(name);
        benchmarks.sampling_mode(SamplingMode::Flat);
        Group { name, benchmarks, table: self }
    }

    /// Returns the median latency of the benchmark `name`, or `None` if it has not run.
    pub(crate) fn median(&self, name: &str) -> Option<Duration> {
        self.rows.iter().find(|row| row.name == name).map(|row| row.percentile(50))
    }

    /// Prints the table, unless it is empty.
    pub(crate) fn print(&self) {
        if self.rows.is_empty() {
            return;
        }
        let print_line = |[name, count, p50, p99, max, mark]: [&str; 6]| {
            println!("{name:<32} {count:>7} {p50:>12} {p99:>12} {max:>12}{mark}");
        };
        println!();
        print_line(["latency", "count", "p50", "p99", "max", ""]);
        for row in &self.rows {
            let count = row.ascending.len();
            let [p50, p99, max] = [50, 99, 100]
                .map(|percent| format!("{:.3} ms", row.percentile(percent).as_secs_f64() * 1e3));
            let p99 = if count < MIN_COUNT_FOR_P99 { "too few" } else { &p99 };
            print_line([
                &format!("{}/{}", row.group, row.name),
                &count.to_string(),
                &p50,
                p99,
                &max,
                if row.others_percent > DISTURBING_PERCENT { " *" } else { "" },
            ]);
        }
        let worst = self.rows.iter().map(|row| row.others_percent).max().unwrap_or(0);
        if worst > DISTURBING_PERCENT {
            println!(
                "\n* Other programs used up to {worst} % of the CPU time, so these times are too \
                 long. Repeat the run on an idle machine."
            );
        }
    }
}

/// The latencies of one benchmark.
struct Row {
    group: String,
    name: String,
    /// This is never empty.
    ascending: Vec<Duration>,
    /// The share of the CPU time that other programs have used meanwhile.
    others_percent: u64,
}

impl Row {
    /// Returns the lowest latency that `percent` percent of the operations did not exceed.
    fn percentile(&self, percent: usize) -> Duration {
        self.ascending[(self.ascending.len() * percent).div_ceil(100) - 1]
    }
}

/// A group of criterion's benchmarks, which also adds their latencies to a [`Table`].
pub(crate) struct Group<'a> {
    name: &'a str,
    benchmarks: BenchmarkGroup<'a, WallTime>,
    table: &'a mut Table,
}

impl Group<'_> {
    /// Runs the benchmark `name`, if the command line selects it. Only then does it call `set_up`,
    /// once. `operation` performs one operation, checks its result, and returns its latency.
    ///
    /// # Panics
    /// Panics if either function fails, because criterion has no other way to end a benchmark, and
    /// omitting the failed operation would distort the result.
    pub(crate) fn measure<T>(
        &mut self,
        name: &str,
        set_up: impl FnOnce() -> Result<T>,
        mut operation: impl FnMut(&mut T) -> Result<Duration>,
    ) {
        let (group, before) = (self.name, CpuTimes::read());
        let mut state = LazyCell::new(|| {
            set_up().unwrap_or_else(|error| panic!("cannot set up {group}/{name}: {error:#}"))
        });
        let mut latencies = Vec::new();
        let mut last_batch_size = 0;
        self.benchmarks.bench_function(name, |bencher| {
            let state = LazyCell::force_mut(&mut state);
            bencher.iter_custom(|batch_size| {
                // Criterion doubles the batch size while it warms up, and flat sampling then keeps
                // it constant. A new size therefore means that all earlier batches were warm-up.
                // Only the last of those can remain, if it happens to have the final size.
                if batch_size != last_batch_size {
                    last_batch_size = batch_size;
                    latencies.clear();
                }
                let mut total = Duration::ZERO;
                for _ in 0..batch_size {
                    let latency = operation(state)
                        .unwrap_or_else(|error| panic!("{group}/{name} failed: {error:#}"));
                    latencies.push(latency);
                    total += latency;
                }
                total
            });
        });
        if !latencies.is_empty() {
            latencies.sort_unstable();
            // The time of the nodes counts as this process's only once they have ended.
            drop(state);
            let times = CpuTimes::read().zip(before);
            let others_percent = times.map_or(0, |(after, before)| after.percent_of_others(before));
            let (group, name) = (group.to_owned(), name.to_owned());
            self.table.rows.push(Row { group, name, ascending: latencies, others_percent });
        }
    }
}
