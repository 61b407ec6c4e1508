//! Clusters and scenarios for `slow_machine_tests.rs`.

use kvstore::internals::server::peers::dial_wait;
use kvstore_core::time::{Duration, Instant};
use kvstore_testkit::sim_disk::End;

pub use super::episodes::{Crash, Episode};
use super::rules::{ELECTION_STEPS, SLACK};
pub use super::{Stalled, Stalls};
use crate::operations::Asked;
use crate::pipe_plan::Mode;
use crate::plan::Plan;
use crate::settings::number;
use crate::world::World;

/// Returns a healthy cluster in byte mode that serves its clients.
pub fn cluster(nodes: usize) -> World {
    cluster_in(Mode::Bytes, nodes)
}

fn cluster_in(mode: Mode, nodes: usize) -> World {
    let plan = Plan { nodes, ..Plan::draw(1, mode).healthy() };
    let mut world = World::new(1, plan, number("SIM_TRACE").is_some());
    world.start_serving();
    world
}

/// Restarts five nodes whose syncs take 2 s. Panics unless they soon serve again.
pub fn restart_all_nodes_on_slow_disks() {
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

/// Restarts a cluster of one node. Panics unless it leads within half an election timeout after it
/// has waited for dials.
pub fn restart_the_only_voter() {
    let mut world = cluster(1);
    world.end_process(0, End::Kill);
    world.start(0);
    world.run_until(world.now + dial_wait(true) + world.plan.timing.election_min / 2);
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

/// Compares two nodes with two nodes and a slow, distant arbiter. Panics if the arbiter slows down
/// writes, or leads after a failover.
pub fn add_a_slow_and_distant_arbiter() {
    // Only message mode can delay single routes.
    let cluster = |nodes| cluster_in(Mode::Messages, nodes);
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
