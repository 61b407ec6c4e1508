//! The simulator's tests in gateway mode. See `docs/internals/simulation.md`.
//!
//! [`kvstore_simulator::suite`] describes the environment variables that select seeds.

mod callers;
mod counts;
mod episodes;
mod locks;
mod process;
mod rules;
mod run;

use std::cell::RefCell;

use kvstore_core::time::Duration;
use kvstore_simulator::suite::{self, Suite};
use kvstore_simulator::{Mode, Stats, World};

use crate::counts::GatewayCounts;

/// The suite whose clients are gateways.
#[derive(Default)]
struct Gateways {
    /// The sum over all runs that have passed.
    counts: RefCell<GatewayCounts>,
}

impl Suite for Gateways {
    fn modes(&self) -> &'static [Mode] {
        &[Mode::Gateway]
    }

    fn play(&self, world: &mut World, seed: u64) {
        let counts = run::play(world, seed);
        self.counts.borrow_mut().add(&counts);
    }

    fn shortcomings(&self, _: Mode, stats: &Stats) -> Vec<String> {
        self.counts.borrow().shortcomings(stats.runs)
    }

    fn report(&self, stats: &Stats, real: Duration) -> String {
        let Stats { runs, secured, simulated, events, leaders, .. } = stats;
        format!(
            "{runs} runs ({secured} with TLS), {} simulated cluster-seconds in {:.1} s: {:.0} a \
             second\n\
             {events} events, {leaders} leaders, {}",
            simulated.as_secs(),
            real.as_secs_f64(),
            stats.speed(real),
            self.counts.borrow().report(),
        )
    }
}

#[test]
fn one_seed_twice_is_the_same_run() {
    suite::assert_one_seed_is_reproducible(&Gateways::default());
}

/// Each of these seeds catches one of the bugs in `tests/tools/planted`.
///
/// Promise: A single history.
/// Promise: A cut link to the leader.
#[test]
fn a_few_seeds_with_a_gateway_violate_no_rule() {
    suite::assert_seeds_pass(&Gateways::default(), Mode::Gateway, [204, 1024, 6094]);
}

#[test]
fn many_seeds_violate_no_rule() {
    suite::assert_many_seeds_pass(&Gateways::default());
}

#[test]
fn seeds_that_failed_once_pass() {
    suite::assert_kept_seeds_pass(&Gateways::default(), include_str!("kept_seeds.txt"));
}
