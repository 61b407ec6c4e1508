//! `kv_client bench`: a load, and what it came to.
//!
//! Three loads after one another, on the same connections: each request in flight once, which dials
//! and opens the sessions; with `--fill` every key once; then the one that is measured.
//!
//! [`arguments`] says what can be asked for. [`workload`], with [`distribution`], makes the requests,
//! [`pace`] says when they are due, [`driver`], over [`sockets`] and [`connection`], sends them,
//! [`measurements`] counts, and [`report`] prints.

pub(crate) mod arguments;
mod connection;
mod distribution;
mod driver;
mod measurements;
mod pace;
mod report;
mod sockets;
mod workload;

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvstore::client::{Error, Options};
use kvstore::net;
use kvstore::terminal::{print_error, reader_may_leave, stdout};
use kvstore::time::Duration;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::Failure;
use arguments::BenchArguments;
use driver::{Concurrency, Driver, Load};
use measurements::{Interval, Measurements};
use pace::{Pace, StopCondition};
use workload::{Task, Workload};

/// If no request has succeeded for so many timeouts, the cluster is gone, and the load ends.
const MAX_FAILED_TIMEOUTS: u32 = 12;

/// So many lanes connect at once. A handshake of TLS takes time on both sides: if all began together, many would not be
/// over before their sessions give them up and dial anew.
const MAX_CONCURRENT_CONNECTS: usize = 64;

/// Runs the load; whether every request of it was answered.
pub(crate) fn run(arguments: &BenchArguments, options: &Options, json: bool) -> Result<bool, Failure> {
    net::raise_descriptor_limit(); // where it stays lower, dialling says so
    let is_over = end_early_on_signal().map_err(no_poll)?;
    let size = Concurrency { clients: arguments.clients as usize, pipeline: arguments.pipeline as usize };
    let endpoints = &options.endpoints;
    let mut driver = Driver::new(options, size, rand::random()).map_err(no_poll)?;
    let workload = Workload::new(arguments.op, &arguments.data, rand::random());
    let timeout = options.timeout * MAX_FAILED_TIMEOUTS;
    let mut bench = Bench { arguments, driver: &mut driver, workload, is_over, timeout };
    bench.connect(size.clients * size.pipeline)?;
    bench.open_idle(endpoints)?;
    if arguments.data.fill {
        bench.fill()?;
    }
    let (measurements, unsent) = bench.measure()?;
    let idle = bench.driver.idle();
    let result = report::Result { arguments, measurements: &measurements, unsent, idle };
    let mut out = stdout();
    let printed = if json { result.write_json(&mut out) } else { result.write_text(&mut out) };
    reader_may_leave(printed.and_then(|()| out.flush()))?;
    driver.close_sessions().map_err(no_poll)?;
    Ok(measurements.failures() == 0)
}

/// The three loads.
struct Bench<'a> {
    arguments: &'a BenchArguments,
    driver: &'a mut Driver,
    workload: Workload,
    is_over: Arc<AtomicBool>,
    /// For how long a load goes on though every request fails.
    timeout: Duration,
}

impl Bench<'_> {
    /// Every lane once: those that have waited longest are the next.
    fn connect(&mut self, lanes: usize) -> Result<(), Failure> {
        for begun in (0..lanes).step_by(MAX_CONCURRENT_CONNECTS) {
            let pace = (None, StopCondition::Count(MAX_CONCURRENT_CONNECTS.min(lanes - begun) as u64));
            let (measurements, _) = self.load(pace, &mut Workload::next, &mut |_, _| {})?;
            all_answered(measurements)?;
        }
        Ok(())
    }

    fn open_idle(&mut self, endpoints: &[String]) -> Result<(), Failure> {
        let count = self.arguments.idle as usize;
        let open = self.driver.open_idle(endpoints, count).map_err(no_poll)?;
        if open < count {
            let message = format!(
                "only {open} of {count} idle connections were taken: see `ulimit -n` of the nodes and of this shell"
            );
            return Err(Error::Unreachable(message).into());
        }
        Ok(())
    }

    /// Every key once.
    fn fill(&mut self) -> Result<(), Failure> {
        let keys = self.arguments.data.keys;
        report::heading(&format!("putting {keys} keys"));
        let mut next_key = 0;
        let mut put_next = |workload: &mut Workload| -> Task {
            next_key += 1;
            workload.put(next_key - 1)
        };
        let (measurements, _) =
            self.load((None, StopCondition::Count(keys)), &mut put_next, &mut report::progress)?;
        all_answered(measurements)
    }

    /// The load that counts, and how many of its requests were never sent.
    fn measure(&mut self) -> Result<(Measurements, u64), Failure> {
        let arguments = self.arguments;
        report::heading(&report::describe(arguments));
        let seconds = StopCondition::Elapsed(Duration::from_secs(arguments.seconds));
        let until = arguments.count.map_or(seconds, StopCondition::Count);
        self.load((arguments.rate, until), &mut Workload::next, &mut report::progress)
    }

    fn load(
        &mut self,
        (rate, until): (Option<u64>, StopCondition),
        next: &mut dyn FnMut(&mut Workload) -> Task,
        on_interval: &mut dyn FnMut(&Interval, Option<kvstore::types::NodeId>),
    ) -> Result<(Measurements, u64), Failure> {
        let now = self.driver.now();
        let (mut pace, mut measurements) = (Pace::new(now, rate, until), Measurements::new(now));
        let mut responded_at = Duration::ZERO;
        let mut on_interval = |interval: &Interval, leader| {
            on_interval(interval, leader);
            if interval.responses > 0 {
                responded_at = interval.at;
            }
            let in_vain = interval.at.saturating_sub(responded_at);
            if in_vain >= self.timeout && !self.is_over.swap(true, Ordering::Relaxed) {
                print_error(format_args!("no request has succeeded for {in_vain:.0?}: the load ends"));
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
        self.driver.run(&mut load).map_err(no_poll)?;
        Ok((measurements, pace.unsent()))
    }
}

/// What comes before the measurement must be right, or it measures something else.
fn all_answered(measurements: Measurements) -> Result<(), Failure> {
    match measurements.first_error {
        None => Ok(()),
        Some(Error::Forbidden(_)) => {
            let needed = "this needs the right write:bench/, and your certificate does not have it";
            Err(Error::Forbidden(needed.to_owned()).into())
        }
        Some(error) => Err(error.into()),
    }
}

fn no_poll(error: io::Error) -> Failure {
    Error::Unreachable(format!("the load cannot run: {error}")).into()
}

/// Becomes true at the first SIGINT or SIGTERM: the load ends, and says what it came to. The second one
/// ends the process.
fn end_early_on_signal() -> io::Result<Arc<AtomicBool>> {
    let is_over = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(&is_over))?;
        signal_hook::flag::register(signal, Arc::clone(&is_over))?;
    }
    Ok(is_over)
}
