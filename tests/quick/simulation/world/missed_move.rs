//! Scenarios: a member is down while another moves or is replaced, and the two are then the only
//! majority. No operator corrects the `--peers` of any node.

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::MemberChange;
use kvstore_testkit::sim_disk::End;

use super::{SimEvent, World, behind};
use crate::addresses::refuses_when_vacant;
use crate::node::id_of;
use crate::pipe_plan::Mode;

/// The time allowed for each step.
const STEP: Duration = Duration::from_secs(3);

/// Moves the node with the index `moved`, and panics unless the last majority commits an entry.
/// Returns whether the old address refuses connections. Otherwise it is silent.
pub fn run(seed: u64, moved: usize) -> bool {
    let mut plan = behind::plan(seed, Mode::Bytes);
    plan.clients.asking = 0;
    let mut world = World::new(seed, plan, false);
    world.run_until(Instant::ZERO + STEP);
    let is_refusing = refuses_when_vacant(world.network.pipes.book().address(moved));
    let new = world.network.pipes.book().unused();

    let lagging = (moved + 1) % 3;
    world.end_process(lagging, End::Kill);
    world.run_until(world.now + STEP);
    // The running process keeps its links and its advertised address.
    world.network.pipes.book().rename(moved, new.to_string(), new);
    let address = Some(new.to_string());
    world.ask_leader(MemberChange::Describe { id: id_of(moved), address, metadata: "m".into() });
    world.run_until(world.now + STEP);
    world.end_process(moved, End::Kill);
    world.queue.add(world.now, SimEvent::Start { node: moved });
    world.run_until(world.now + STEP);

    world.end_process((moved + 2) % 3, End::Kill);
    world.run_until(world.now + STEP);
    let committed = world.checker.committed_index();
    world.queue.add(world.now, SimEvent::Start { node: lagging });
    world.run_until(world.now + STEP);
    assert!(
        world.checker.committed_index() > committed,
        "seed {seed}: no commit after node {} moved",
        moved + 1
    );
    is_refusing
}

/// Replaces node 2 by node 4 while node 3 is down, and kills node 1. Panics unless nodes 3 and 4
/// then commit an entry.
pub fn run_replacement(seed: u64) {
    let mut plan = behind::plan(seed, Mode::Bytes);
    plan.clients.asking = 0;
    plan.nodes = 4;
    plan.spares = 1;
    let mut world = World::new(seed, plan, false);
    world.run_until(Instant::ZERO + STEP);
    world.end_process(2, End::Kill);
    world.run_until(world.now + STEP);
    world.ask_leader(MemberChange::replace(id_of(1), Some(id_of(3))));
    world.run_until(world.now + STEP * 3);
    assert_eq!(world.voters(), [0, 2, 3], "seed {seed}");

    world.end_process(0, End::Kill);
    world.end_process(1, End::Kill);
    world.run_until(world.now + STEP);
    let committed = world.checker.committed_index();
    world.queue.add(world.now, SimEvent::Start { node: 2 });
    world.run_until(world.now + STEP);
    assert!(
        world.nodes[2].peers.iter().all(|(node, _)| *node != 3),
        "seed {seed}: an operator has helped"
    );
    assert!(
        world.checker.committed_index() > committed,
        "seed {seed}: no commit with the new member"
    );
}
