//! Single episodes that replay reports from etcd's users. `SIM_TRACE=1` prints their logs.

use kvstore_core::time::Duration;
use kvstore_simulator::scenarios::{self, Crash, Episode, Stalled, Stalls, cluster};
use kvstore_testkit::sim_disk::End;

/// Returns an episode with these sync delays. The first is the leader's.
fn slow_disks(millis: [u64; 3], crash: Crash) -> Episode {
    Episode::Slow {
        syncs: millis.map(Duration::from_millis).to_vec(),
        latency: Duration::ZERO,
        crash,
    }
}

/// Returns an episode in which all three nodes stall for 400 ms of every 2 s.
fn stalling(part: Stalled, is_staggered: bool) -> Episode {
    let stalls = Stalls {
        part,
        length: Duration::from_millis(400),
        period: Duration::from_millis(2_000),
        is_staggered,
    };
    Episode::Stalling { nodes: vec![0, 1, 2], stalls }
}

#[test]
fn fast_leader_with_slow_followers_serves() {
    cluster(3).play_episode(&slow_disks([0, 400, 400], Crash::None));
}

#[test]
fn slowest_disks_elect_a_leader_and_serve() {
    cluster(3).play_episode(&slow_disks([5_000; 3], Crash::LeaderFirst(End::Kill)));
}

#[test]
fn restarted_nodes_with_slow_disks_do_not_split_the_vote_forever() {
    scenarios::restart_all_nodes_on_slow_disks();
}

#[test]
fn abandoned_lease_ends_in_time_on_slow_disks() {
    cluster(3).play_episode(&slow_disks([600; 3], Crash::None));
}

#[test]
fn rare_slow_syncs_cause_few_elections() {
    cluster(3).play_episode(&stalling(Stalled::Disk, true));
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn host_pauses_cause_few_elections_and_failover_is_fast_afterwards() {
    let mut world = cluster(3);
    world.play_episode(&stalling(Stalled::Host, false));
    world.check_failover_is_fast_again(End::PowerCut);
}

#[test]
fn much_slower_leader_steps_aside() {
    cluster(3).play_episode(&slow_disks([100, 0, 0], Crash::None));
}

#[test]
fn leader_with_a_hung_disk_is_replaced() {
    cluster(3).play_episode(&Episode::Hung { nodes: vec![0] });
}

#[test]
fn only_voter_leads_without_waiting_for_a_timeout() {
    scenarios::restart_the_only_voter();
}

#[test]
fn puts_are_as_fast_with_a_slow_and_distant_arbiter_as_without_it() {
    scenarios::add_a_slow_and_distant_arbiter();
}
