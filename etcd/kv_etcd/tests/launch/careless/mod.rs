//! Plays a careless operator on real members, and checks that no mistake splits the cluster or
//! silently loses data.
//!
//! | module | responsibility |
//! |---|---|
//! | `plan` | the steps, and their generation from a seed |
//! | `operator` | runs the steps, and reports them and their effects to the oracle |
//! | `repair` | follows the members' advice until all of them serve |
//! | `advice` | finds the commands in a message |
//! | `oracle` | decides what the members must and must not do, without any I/O |
//! | `control` | replays the steps on etcd, and lists where `kv_etcd` may do worse |
//! | `fleet` | all machines, and the operations that apply to `kv_etcd` and etcd alike |
//! | `machine` | one member's process, files and responses |
//!
//! docs/internals/testing.md shows the commands, and the variables that select the seeds and the
//! program.

mod advice;
mod control;
mod fleet;
mod machine;
mod operator;
mod oracle;
mod plan;
mod repair;

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{env, fs, panic, thread};

use anyhow::{Context, Result, anyhow, bail, ensure};

use self::operator::Operator;
use self::plan::Plan;
use crate::harness::KV_ETCD;

/// This many plans run at a time even on a busy machine.
const MIN_JOBS: usize = 4;
/// At most this many plans run at a time. A plan mostly waits.
const MAX_JOBS: usize = 24;
/// The number of runnable threads per core from which the machine counts as busy.
const MAX_LOAD_PER_CORE: f64 = 4.0;
/// The pause between the starts of two plans.
const START_PERIOD: Duration = Duration::from_millis(300);

#[test]
fn kept_seeds() -> Result<()> {
    let lines =
        include_str!("kept.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let plans = lines.map(|line| {
        let (name, steps) = line.split_once(": ").context("a kept plan has no name")?;
        Ok((format!("kept-{name}"), steps.parse()?))
    });
    run_all(plans.collect::<Result<_>>()?)
}

#[test]
fn fresh_seeds() -> Result<()> {
    let from = number("SIM_FROM")?.unwrap_or(1);
    let count = number("CARELESS_SEEDS")?;
    run_all(match env::var("CARELESS_STEPS") {
        Ok(steps) => {
            let replays =
                (1..=count.unwrap_or(1)).map(|run| Ok((format!("replay-{run}"), steps.parse()?)));
            replays.collect::<Result<_>>()?
        }
        Err(_) => {
            let seeds = from..from + count.unwrap_or(3);
            seeds.map(|seed| (format!("seed-{seed}"), Plan::generate(seed))).collect()
        }
    })
}

/// Returns the value of an environment variable, if it is set.
fn number(name: &str) -> Result<Option<u64>> {
    env::var(name)
        .ok()
        .map(|text| text.parse().with_context(|| format!("{name} is no number")))
        .transpose()
}

/// Runs the named `plans` in parallel, and prints the progress and each failure.
fn run_all(plans: Vec<(String, Plan)>) -> Result<()> {
    kvstore_testkit::require_etcd();
    kvstore_net::raise_descriptor_limit();
    let cores = thread::available_parallelism()?.get();
    let began = Instant::now();
    let (sender, results) = mpsc::channel();
    let mut started = 0;
    let mut done = 0;
    let mut followed = 0;
    let mut compared = 0;
    let mut failed = Vec::new();
    let mut load = 0.0;
    thread::scope(|scope| {
        while done < plans.len() {
            // On an overloaded machine, members would miss the deadlines through no fault of their
            // own.
            load = 0.8 * load + 0.2 * runnable_threads().unwrap_or_default();
            let limit = if load < MAX_LOAD_PER_CORE * cores as f64 { MAX_JOBS } else { MIN_JOBS };
            if let Some((name, plan)) = plans.get(started).filter(|_| started - done < limit) {
                scope.spawn(|| {
                    let result = panic::catch_unwind(|| run(name, plan));
                    sender.send((
                        name.as_str(),
                        result.unwrap_or_else(|_| Err(anyhow!("the test has panicked"))),
                    ))
                });
                started += 1;
            }
            let Ok((name, result)) = results.recv_timeout(START_PERIOD) else { continue };
            match result {
                Ok((advice_count, was_compared)) => {
                    followed += advice_count;
                    compared += usize::from(was_compared);
                }
                Err(error) => {
                    eprintln!("\n{name} FAILED: {error:#}\n");
                    failed.push(name);
                }
            }
            done += 1;
            let seconds = began.elapsed().as_secs();
            let total = plans.len();
            let failures = failed.len();
            eprintln!(
                "{seconds:4} s: {done:3} of {total} plans, {failures} failed, {compared} \
                 replayed on etcd, advice followed {followed} times"
            );
        }
    });
    ensure!(failed.is_empty(), "these plans failed: {}", failed.join(", "));
    Ok(())
}

/// Returns the number of threads on this machine that use or await a core, if the system reports
/// it.
fn runnable_threads() -> Option<f64> {
    fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(3)?.parse().ok()
}

/// Runs one plan. Returns how often it followed advice, and whether it was replayed on etcd. An
/// error says what happened and how to replay it.
fn run(name: &str, plan: &Plan) -> Result<(usize, bool)> {
    let program = env::var_os("CARELESS_PROGRAM").unwrap_or(KV_ETCD.into());
    let mut operator = Operator::new(program.into())?;
    let result = plan.0.iter().try_for_each(|step| operator.run(step));
    let logs = operator.fleet.shut_down();
    if result.is_ok() && env::var_os("CARELESS_STEPS").is_some() {
        eprintln!("{}", operator.journal.join("\n"));
    }
    let Err(error) = result else { return Ok((operator.advice_count, operator.was_compared)) };
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("careless-{name}.log"));
    fs::write(&path, logs)?;
    bail!(
        "{error:#}\n{}\nThe members' logs are in {}. To replay the steps, run:\n    make careless \
         SEEDS=1 STEPS='{plan}'",
        operator.journal.join("\n"),
        path.display()
    )
}
