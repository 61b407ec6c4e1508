//! The simulator's tests in message mode and byte mode. `lib.rs` is the simulator itself, and
//! `suite.rs` describes the environment variables that select seeds.

mod shrinking_tests;
mod slow_machine_tests;

use std::time::Duration;

use kvstore_simulator::narrow::{self, Outcome};
use kvstore_simulator::settings::{modes, number};
use kvstore_simulator::suite::{self, NativeClients};
use kvstore_simulator::wide::{Measurements, Wide};
use kvstore_simulator::{Case, Counter, Mode, Plan, behind, missed_move, rollback, runner};

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn one_seed_twice_is_the_same_run() {
    suite::assert_one_seed_is_reproducible(&NativeClients);
}

/// Promise: A single history.
/// Promise: Availability.
#[test]
fn a_few_seeds_with_whole_messages_violate_no_rule() {
    suite::assert_seeds_pass(&NativeClients, Mode::Messages, 1..=5);
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn many_seeds_violate_no_rule() {
    suite::assert_many_seeds_pass(&NativeClients);
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn seeds_that_failed_once_pass() {
    suite::assert_kept_seeds_pass(&NativeClients, include_str!("kept_seeds.txt"));
}

/// Runs seeds in which each client can reach only one node. `SIM_EMBEDDED=n` runs n of them in each
/// mode.
#[test]
fn a_few_seeds_with_embedded_nodes_violate_no_rule() {
    let from = number("SIM_FROM").unwrap_or(1);
    let count = number("SIM_EMBEDDED").unwrap_or(1);
    for mode in modes(&NativeClients) {
        let seeds = (from..).filter(|seed| Case::whole(mode, *seed).plan(&[]).clients.embeds_node);
        let (_, failures) =
            runner::run_many(&NativeClients, mode, seeds.take(count as usize), Duration::MAX);
        assert!(failures.is_empty(), "{} runs failed; see the output above", failures.len());
    }
}

/// Runs seeds in which an operator changes priorities. `SIM_PRIORITIES=n` runs n of them in each
/// mode.
#[test]
fn a_few_seeds_with_priorities_violate_no_rule() {
    let from = number("SIM_FROM").unwrap_or(1);
    let count = number("SIM_PRIORITIES").unwrap_or(1);
    for mode in modes(&NativeClients) {
        let seeds = (from..).filter(|seed| Case::whole(mode, *seed).plan(&[]).changes_priorities);
        let (_, failures) =
            runner::run_many(&NativeClients, mode, seeds.take(count as usize), Duration::MAX);
        assert!(failures.is_empty(), "{} runs failed; see the output above", failures.len());
    }
}

#[test]
fn majority_serves_although_one_of_it_has_missed_the_move_of_the_other() {
    // The seed decides whether the old address refuses connections or is silent, so run seeds until
    // both have occurred.
    let mut kinds = std::collections::BTreeSet::new();
    let has_both = (1..=20).any(|seed| {
        kinds.insert(missed_move::run(seed, (seed as usize - 1) % 3));
        kinds.len() == 2
    });
    assert!(has_both, "one kind of old address was not tried");
}

#[test]
fn majority_serves_although_one_of_it_has_never_met_the_other() {
    for seed in 1..=3 {
        missed_move::run_replacement(seed);
    }
}

/// `SIM_ROLLBACKS=n` runs n seeds.
///
/// Promise: Old copies of a data directory.
#[test]
fn node_that_returns_after_a_rollback_keeps_its_writes_and_stops() {
    (1..=number("SIM_ROLLBACKS").unwrap_or(12)).for_each(rollback::run);
}

/// Promise: Old copies of a data directory.
#[test]
fn old_copy_of_an_only_voter_serves_nothing_while_later_members_dial_it() {
    (1..=number("SIM_ROLLBACKS").unwrap_or(2)).for_each(rollback::run_only_voter);
}

/// Promise: Old copies of a data directory.
#[test]
fn two_old_copies_serve_on_when_the_third_node_returns_with_lost_writes() {
    (1..=number("SIM_ROLLBACKS").unwrap_or(4)).for_each(rollback::run_two_copies);
}

#[test]
fn cluster_of_old_copies_names_the_newest_once_it_hears_all_members() {
    (1..=number("SIM_ROLLBACKS").unwrap_or(2)).for_each(rollback::run_stranded);
}

/// Runs seeds in which the users change during faults. `SIM_USERS=n` runs at least n of them in
/// each mode.
#[test]
fn a_few_seeds_with_users_violate_no_rule() {
    let from = number("SIM_FROM").unwrap_or(1);
    let count = number("SIM_USERS").unwrap_or(1);
    for mode in modes(&NativeClients) {
        let mut seeds =
            (from..).filter(|seed| Case::whole(mode, *seed).plan(&[]).clients.has_users);
        let mut missing = vec![
            Counter::UserChanges,
            Counter::DeniedCalls,
            Counter::DeniedWatches,
            Counter::RepeatedLogins,
        ];
        // A seed's faults can keep its cluster from serving, so add seeds until each event has
        // occurred. Every seed must pass.
        for _ in 0..10 {
            let batch: Vec<u64> = seeds.by_ref().take(count as usize).collect();
            let (stats, failures) =
                runner::run_many(&NativeClients, mode, batch.into_iter(), Duration::MAX);
            assert!(failures.is_empty(), "{} runs failed; see the output above", failures.len());
            missing.retain(|counter| stats.coordination.get(*counter) == 0);
            if missing.is_empty() {
                break;
            }
        }
        assert!(missing.is_empty(), "the runs had no {missing:?}");
    }
}

/// Runs seeds with flipped bits until one has had a repair under deadlines. `SIM_FLIPS=n` asks for
/// n such runs, and `SIM_SLOW=1` skips all seeds without slow machines.
///
/// Promise: Detection and repair of wrong data.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "flips bits through /proc")]
fn flipped_bits_are_noticed_and_repaired() {
    let mode = if modes(&NativeClients) == [Mode::Bytes] { Mode::Bytes } else { Mode::Messages };
    let wanted = number("SIM_FLIPS").unwrap_or(1) as usize;
    let only_slow = number("SIM_SLOW") == Some(1);
    let is_wanted = |plan: Plan| plan.flips_bits && (!only_slow || plan.slowness.is_some());
    let seeds = (number("SIM_FROM").unwrap_or(1)..)
        .filter(|seed| is_wanted(Case::whole(mode, *seed).plan(&[])));
    let runs = seeds.take(5 * wanted).map(|seed| {
        runner::run(&NativeClients, mode, seed, false).unwrap_or_else(|failure| panic!("{failure}"))
    });
    assert_eq!(runs.filter(|outcome| outcome.stats.repairs > 0).take(wanted).count(), wanted);
}

/// Prints the times from which `docs/reference/performance.md` has its table of wide links. `WIDE_SEEDS=n`
/// takes medians over n failovers, and that table used 3.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn wide_links_cost_little_more_than_their_round_trips() {
    let seeds = number("WIDE_SEEDS").unwrap_or(1);
    println!(
        "| nodes | round trip | heartbeat, election | put, least | put | killed, least | killed | \
         silent, least | silent |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    let ms = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);
    for round_trip in [1, 10, 50, 150].map(Duration::from_millis) {
        for nodes in [3, 5, 7] {
            let wide = Wide { nodes, round_trip };
            let timing = wide.timing();
            let least = wide.least();
            let found = wide.measure(seeds);
            let Measurements { put, killed, unresponsive } = found;
            // Allow for disks and turns. Also, a dying listener accepts redials for up to 5 ms, and
            // they are retried every 5 ms.
            let spare = Duration::from_millis(15);
            assert!(put <= least.put + spare, "{wide:?}: a put takes {put:?}");
            assert!(killed <= least.killed + spare, "{wide:?}: a failover takes {killed:?}");
            // The election timeout is random, and the vote may split once.
            let drawn = timing.election_max + timing.heartbeat;
            assert!(
                unresponsive <= least.unresponsive + drawn + spare,
                "{wide:?}: after silence it takes {unresponsive:?}"
            );
            println!(
                "| {nodes} | {} ms | {}, {}-{} ms | {} | {} | {} | {} | {} | {} |",
                round_trip.as_millis(),
                timing.heartbeat.as_millis(),
                timing.election_min.as_millis(),
                timing.election_max.as_millis(),
                ms(least.put),
                ms(put),
                ms(least.killed),
                ms(killed),
                ms(least.unresponsive),
                ms(unresponsive),
            );
        }
    }
}

/// A follower keeps waiting while a large entry arrives over a slow link, even beyond the shortest
/// election timeout. With TLS, a record cannot be read until it is complete.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn entries_that_take_longer_to_arrive_than_a_timeout_cause_no_election() {
    for (seed, is_secured) in [(1, false), (1, true), (2, false), (2, true)] {
        let Outcome { terms: [before, after], puts } = narrow::run(seed, is_secured);
        assert_eq!(before, after, "seed {seed}, TLS: {is_secured}: elections among {puts} puts");
        assert!(puts > 60, "seed {seed}, TLS: {is_secured}: only {puts} puts");
    }
}

/// With one chunk per 30 ms round trip, clients would write more during the transfer than the log
/// retains, and the follower would need one snapshot after another.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn follower_that_is_sent_a_snapshot_under_load_catches_up_soon() {
    for mode in [Mode::Messages, Mode::Bytes] {
        for slow_disk in [Duration::ZERO, Duration::from_millis(5)] {
            let outcome = behind::run(1, mode, slow_disk);
            let behind::Outcome { took, chunks, installed } = outcome;
            assert!(chunks > 100 && installed > 0, "{outcome:?}");
            let one_by_one =
                Duration::from_millis(30) * u32::try_from(chunks).expect("a small state");
            assert!(took < one_by_one / 2, "{mode:?}, disk {slow_disk:?}: {outcome:?}");
        }
    }
}
