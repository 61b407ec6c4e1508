//! Single episodes that replay reports from etcd's users. `SIM_TRACE=1` prints their logs.

use kvstore_core::time::{Duration, Instant};
use testkit::sim_disk::End;

use super::episodes::{Crash, Episode};
use super::rules::{ELECTION_STEPS, SLACK};
use super::{Stalled, Stalls};
use crate::operations::Asked;
use crate::pipe_plan::Mode;
use crate::plan::Plan;
use crate::settings::number;
use crate::world::World;

/// Returns a healthy cluster in byte mode that serves its clients.
fn cluster(nodes: usize) -> World {
    let plan = Plan { nodes, ..Plan::draw(1, Mode::Bytes).healthy() };
    let mut world = World::new(1, plan, number("SIM_TRACE").is_some());
    world.start_serving();
    world
}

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
    let mut world = cluster(5);
    let sync = Duration::from_secs(2);
    world.slow_down_disks(&[0, 1, 2, 3, 4], &[sync; 5], Instant::MAX);
    for node in 0..5 {
        world.end_process(node, End::Kill);
    }
    for node in 0..5 {
        world.start(node);
    }
    world.serve(Duration::ZERO, sync * ELECTION_STEPS);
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
#[ignore = "slow: `make test-all` runs it"]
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
    let mut world = cluster(1);
    world.end_process(0, End::Kill);
    world.start(0);
    world.run_until(world.now + world.plan.timing.election_min / 2);
    assert_eq!(world.leader(), Some(0));
}

/// Runs the cluster for ten seconds, and returns the time within which nine in ten writes ended.
fn write_time(world: &mut World) -> Duration {
    let first = world.operations.records().len();
    world.serve(Duration::from_secs(10), SLACK);
    let records = world.operations.records()[first..].iter();
    let writes = records.filter(|record| matches!(record.asked, Asked::Write(_)));
    let mut times = Vec::from_iter(writes.filter_map(|it| Some(it.ended?.since(it.began))));
    times.sort_unstable();
    times[times.len() * 9 / 10]
}

#[test]
fn puts_are_as_fast_with_a_slow_and_distant_arbiter_as_without_it() {
    // Only message mode can delay single routes.
    let cluster = |nodes| {
        let plan = Plan { nodes, ..Plan::draw(1, Mode::Messages).healthy() };
        let mut world = World::new(1, plan, number("SIM_TRACE").is_some());
        world.start_serving();
        world
    };
    let without = write_time(&mut cluster(2));

    let mut world = cluster(3);
    let arbiter = world.await_leader(SLACK);
    let (sync, delay) = (Duration::from_millis(200), Duration::from_millis(100));
    world.slow_down_disks(&[arbiter], &[sync], Instant::MAX);
    for other in (0..3 + world.plan.clients.count).filter(|site| *site != arbiter) {
        world.network.delay((arbiter, other), Instant::MAX, delay);
        world.network.delay((other, arbiter), Instant::MAX, delay);
    }
    let election = (sync + delay * 2) * ELECTION_STEPS;
    world.commit_priority(arbiter, 0);
    // Each good machine is lost while it leads, and then returns.
    for _ in 0..2 {
        world.serve(election, election);
        let leaders = world.checker.leader_count();
        let with = write_time(&mut world);
        assert!(with <= without * 5 / 4, "{with:?} with the arbiter, and {without:?} without it");
        world.check_elections(leaders, 0);

        let lost = world.await_leader(SLACK);
        world.end_process(lost, End::PowerCut);
        world.serve(election * 2, election);
        assert_eq!(world.leader(), (0..3).find(|node| ![arbiter, lost].contains(node)));
        world.start(lost);
    }
}
