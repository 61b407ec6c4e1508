//! Runs seeds, and reports each failure with the command that reproduces it.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::time::Instant as RealTime;

use kvstore_core::time::{Duration, Instant};

use super::case::Case;
use super::pipe_plan::Mode;
use super::plan::DueFault;
use super::settings::number;
use super::stats::Stats;
use super::suite::Suite;
use super::world::World;

/// The result of a successful run.
pub struct Outcome {
    pub stats: Stats,
    pub trace_hash: u64,
    /// The faults that occurred.
    pub faults: Vec<DueFault>,
}

/// A run that violated a rule.
#[derive(Clone, Debug)]
pub struct Failure {
    pub case: Case,
    pub event: u64,
    pub at: Instant,
    /// The name of the rule, or the location of the assertion that failed.
    pub rule: String,
    pub message: String,
    pub trace_hash: u64,
    /// The faults that occurred before the failure.
    pub faults: Vec<DueFault>,
}

thread_local! {
    /// The source location of this thread's last panic during a run.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static IS_RUNNING: RefCell<bool> = const { RefCell::new(false) };
}

/// Runs one seed to its end.
pub fn run(
    suite: &dyn Suite,
    mode: Mode,
    seed: u64,
    is_printed: bool,
) -> Result<Outcome, Box<Failure>> {
    run_case(suite, &Case::whole(mode, seed), &[], is_printed)
}

/// Runs a seed and returns its faults, whether it passes or fails.
pub fn faults_of(suite: &dyn Suite, mode: Mode, seed: u64) -> Vec<DueFault> {
    run(suite, mode, seed, false).map_or_else(|failure| failure.faults, |outcome| outcome.faults)
}

/// Runs `case`. `faults` are the faults of the seed's complete run.
pub fn run_case(
    suite: &dyn Suite,
    case: &Case,
    faults: &[DueFault],
    is_printed: bool,
) -> Result<Outcome, Box<Failure>> {
    catch_panics_quietly();
    let mut world = World::new(case.seed, case.plan(faults), is_printed);
    IS_RUNNING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(|| play(suite, &mut world, case)));
    IS_RUNNING.set(false);
    match result {
        Ok(()) => {
            let stats = world.stats;
            let trace_hash = world.trace.hash();
            let faults = world.trace.faults;
            Ok(Outcome { stats, trace_hash, faults })
        }
        Err(payload) => Err(Box::new(failure(case, world, payload.as_ref()))),
    }
}

fn play(suite: &dyn Suite, world: &mut World, case: &Case) {
    suite.play(world, case.seed);
    let simulated = world.now.since(Instant::ZERO);
    let sockets = world.socket_faults();
    let stats = &mut world.stats;
    stats.faults.at_sockets = sockets;
    (stats.runs, stats.simulated) = (1, simulated);
    stats.secured = u64::from(world.plan.pipes.is_secured);
    stats.responses = world.operations.answered;
    stats.leaders = world.checker.leader_count() as u64;
    stats.quota_rejections = world.checker.reference.quota_rejections;
    stats.events = world.trace.events;
    stats.members = world.checker.membership.counts;
    stats.snapshots = world.checker.transfers.counts;
    if stats.in_slow_episodes.is_zero() && stats.responses >= 20 * simulated.as_secs() {
        stats.counted = simulated;
        stats.members.counted = if world.plan.spares > 0 { simulated } else { Duration::ZERO };
    }
}

fn failure(case: &Case, world: World, payload: &(dyn std::any::Any + Send)) -> Failure {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let message = text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned();
    let place = PANIC.take().unwrap_or_default();
    let rule = match message.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((rule, _)) => rule.to_owned(),
        None => format!("assertion in {place}"),
    };
    let event = world.trace.events;
    let trace_hash = world.trace.hash();
    let case = case.clone();
    let at = world.now;
    let faults = world.trace.faults;
    Failure { case, event, at, rule, message, trace_hash, faults }
}

/// Installs a panic hook that records the location of a panic during a run instead of printing it.
fn catch_panics_quietly() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if IS_RUNNING.with_borrow(|is_running| *is_running) {
                let place =
                    info.location().map(|place| format!("{}:{}", place.file(), place.line()));
                PANIC.set(place);
            } else {
                usual(info);
            }
        }));
    });
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Failure { case, event, rule, message, trace_hash, .. } = self;
        let seed = case.seed;
        let mode = case.mode.name();
        write!(
            f,
            "seed {seed}, mode {mode}, event {event}, trace {trace_hash:016x}: violated: \
             {rule}\n{message}"
        )?;
        write!(f, "\nreplay with its log: {}", case.command("SIM_TRACE=1"))?;
        match case.mode {
            Mode::Gateway => Ok(()),
            Mode::Messages | Mode::Bytes => {
                write!(f, "\nshrink it: {}", case.command("SIM_SHRINK=1"))
            }
        }
    }
}

/// Runs `seeds` until they are exhausted or `at_most` has elapsed, and prints every failure.
pub fn run_many(
    suite: &dyn Suite,
    mode: Mode,
    seeds: impl Iterator<Item = u64>,
    at_most: Duration,
) -> (Stats, Vec<Failure>) {
    let began = RealTime::now();
    let mut stats = Stats::default();
    let mut failures = Vec::new();
    let prints_hashes = number("SIM_HASHES") == Some(1);
    for seed in seeds {
        match run(suite, mode, seed, false) {
            Ok(outcome) => {
                if prints_hashes {
                    println!(
                        "seed {seed}, mode {}, trace {:016x}",
                        mode.name(),
                        outcome.trace_hash
                    );
                }
                stats.add(&outcome.stats);
            }
            Err(failure) => {
                eprintln!("{failure}\n");
                failures.push(*failure);
            }
        }
        let runs = stats.runs + failures.len() as u64;
        if began.elapsed() >= at_most && runs >= mode.least_runs() {
            break;
        }
    }
    println!("{}", suite.report(&stats, began.elapsed()));
    (stats, failures)
}
