//! The two test suites' common interface, and the tests that both of them run.

use kvstore_core::time::{Duration, Instant};

use super::case::Case;
use super::pipe_plan::Mode;
use super::plan::{Fault, Plan};
use super::settings::{self, modes, number};
use super::slowness::Slowness;
use super::stats::Stats;
use super::world::World;
use super::{runner, shrinking};

/// The maximum number of runs spent on shrinking one failure.
const SHRINKING_RUNS: u32 = 1_000;

/// The part of a run that depends on the kind of its clients. `etcd/simulation` implements it for
/// gateways, so that this crate does not depend on them.
pub trait Suite {
    /// Returns the modes that this suite can play.
    fn modes(&self) -> &'static [Mode];

    /// Plays the run of `seed` in a new world. Panics if the run violates a rule.
    fn play(&self, world: &mut World, seed: u64);

    /// Returns what the runs in `stats` should have exercised but did not.
    fn shortcomings(&self, mode: Mode, stats: &Stats) -> Vec<String>;

    /// Formats the statistics of runs that took the time `real`.
    fn report(&self, stats: &Stats, real: Duration) -> String;
}

/// The suite whose clients use kvstore's own protocol.
pub struct NativeClients;

impl Suite for NativeClients {
    fn modes(&self) -> &'static [Mode] {
        &[Mode::Messages, Mode::Bytes]
    }

    fn play(&self, world: &mut World, seed: u64) {
        if world.plan.slowness == Some(Slowness::Episodes) {
            return world.play_slow_episodes(seed);
        }
        match world.plan.flips_bits {
            true => world.play_corruption(seed),
            false => world.run_until(Instant::ZERO + world.plan.turmoil),
        }
        world.reach_goals();
        world.check_no_second_bootstrap();
        world.check_priorities();
        world.check_liveness();
        world.check_rest();
    }

    fn shortcomings(&self, mode: Mode, stats: &Stats) -> Vec<String> {
        stats.shortcomings(mode)
    }

    fn report(&self, stats: &Stats, real: Duration) -> String {
        stats.report(real)
    }
}

/// Runs a seed twice in each mode, and fails if it violates a rule or the runs differ.
///
/// `SIM_SEED=n` runs one seed, and `SIM_TRACE=1` prints its log. `SIM_SKIP`, `SIM_CLIENTS` and
/// `SIM_TURMOIL_MS` leave out parts of the run. `SIM_SHRINK=1` searches for the smallest run that
/// still fails.
pub fn assert_one_seed_is_reproducible(suite: &dyn Suite) {
    // In byte mode the default seed uses TLS, whose random numbers must not affect the run.
    let seed = number("SIM_SEED").unwrap_or(4);
    let is_printed = number("SIM_TRACE").is_some();
    if number("SIM_SHRINK").is_some() {
        return shrink_one_seed(suite, seed);
    }
    for mode in modes(suite) {
        let case = Case { reduction: settings::reduction(), ..Case::whole(mode, seed) };
        let faults =
            if case.is_whole() { Vec::new() } else { runner::faults_of(suite, mode, seed) };
        let run = |is_printed| {
            runner::run_case(suite, &case, &faults, is_printed)
                .unwrap_or_else(|failure| panic!("{failure}"))
        };
        let first = run(is_printed);
        let second = run(false);
        assert_eq!(
            first.trace_hash, second.trace_hash,
            "seed {seed} in {mode:?} is not reproducible"
        );
    }
}

/// Shrinks a failing seed and then panics, so that the test still fails.
fn shrink_one_seed(suite: &dyn Suite, seed: u64) {
    for mode in modes(suite) {
        let case = Case { reduction: settings::reduction(), ..Case::whole(mode, seed) };
        match shrinking::shrink(suite, &case, SHRINKING_RUNS) {
            Some(smallest) => panic!("the smallest run found with the same failure:\n{smallest}"),
            None => {
                println!("seed {seed} in mode {} violates no rule: nothing to shrink", mode.name())
            }
        }
    }
}

/// Runs `seeds`, and fails if any of them violates a rule.
pub fn assert_seeds_pass(suite: &dyn Suite, mode: Mode, seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        runner::run(suite, mode, seed, false).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Runs consecutive seeds in each mode, and fails if any of them violates a rule.
///
/// `SIM_SEEDS=n` runs n seeds and `SIM_SECONDS=n` runs for n seconds, starting at seed `SIM_FROM`.
/// With `SIM_JUDGE_SPEED=1`, the test also fails if it is slower than expected of a release build.
/// `SIM_IMPOSTORS=1` skips all seeds without clones, rollbacks and empty directories, and
/// `SIM_SLOW=1` all seeds without slow machines. `SIM_HASHES=1` prints each seed's trace hash.
pub fn assert_many_seeds_pass(suite: &dyn Suite) {
    let from = number("SIM_FROM").unwrap_or(1);
    let count = number("SIM_SEEDS");
    let seconds = number("SIM_SECONDS").unwrap_or(if count.is_some() { 1 << 20 } else { 15 });
    let only_impostors = number("SIM_IMPOSTORS") == Some(1);
    let only_slow = number("SIM_SLOW") == Some(1);
    for mode in modes(suite).into_iter().filter(|mode| !only_impostors || *mode == Mode::Bytes) {
        let seeds = (0..count.unwrap_or(u64::MAX)).map(|offset| from.wrapping_add(offset));
        let seeds =
            seeds.filter(|seed| !only_impostors || Plan::draw(*seed, mode).has(Fault::Clone));
        let seeds = seeds
            .filter(|seed| !only_slow || Case::whole(mode, *seed).plan(&[]).slowness.is_some());
        let began = std::time::Instant::now();
        let (stats, failures) = runner::run_many(suite, mode, seeds, Duration::from_secs(seconds));
        let took = began.elapsed();
        assert!(failures.is_empty(), "{} runs failed; see the output above", failures.len());
        if count.is_none() {
            let shortcomings = suite.shortcomings(mode, &stats);
            assert!(shortcomings.is_empty(), "the runs exercised too little: {shortcomings:?}");
        }
        if number("SIM_JUDGE_SPEED") == Some(1) {
            let speed = stats.speed(took);
            let least = mode.least_speed();
            assert!(
                speed >= least,
                "{speed:.0} simulated seconds per second, expected at least {least:.0}"
            );
        }
    }
}

/// Runs the seeds in `list`, the text of a `kept_seeds.txt`, and fails if any violates a rule.
pub fn assert_kept_seeds_pass(suite: &dyn Suite, list: &str) {
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let kept: Vec<(Mode, u64)> = lines.map(|line| kept_seed(suite, line)).collect();
    for mode in modes(suite) {
        let seeds = kept.iter().filter(|(of, _)| *of == mode).map(|(_, seed)| *seed);
        let (_, failures) = runner::run_many(suite, mode, seeds, Duration::MAX);
        assert!(failures.is_empty(), "{} runs failed; see the output above", failures.len());
    }
}

/// Parses a line of `kept_seeds.txt`: "MODE SEED reason", or "SEED reason" for the suite's first
/// mode.
fn kept_seed(suite: &dyn Suite, line: &str) -> (Mode, u64) {
    let named = line.split_once(' ').and_then(|(name, rest)| Some((Mode::named(name)?, rest)));
    let (mode, rest) = named.unwrap_or((suite.modes()[0], line));
    assert!(suite.modes().contains(&mode), "this seed belongs in the other suite's list: {line}");
    let seed = rest.split(' ').next().and_then(|seed| seed.parse().ok());
    (mode, seed.expect("a line names its seed"))
}
