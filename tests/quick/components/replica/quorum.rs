//! A leader that loses contact with the majority steps down (thesis 6.2).

use super::*;

#[test]
fn leader_without_a_quorum_steps_down_while_clients_keep_writing() {
    // With five nodes, one follower stays with the leader and keeps acknowledging its entries.
    for (count, unreachable) in [(3, 1..3), (5, 2..5)] {
        let mut world = World::bootstrapped(count);
        world.cut_off.extend(unreachable);
        let deadline = world.now + world.node(0).raft().config().election_max;
        let mut sequence = 0;
        while world.now < deadline {
            sequence += 1;
            world.ask(0, sequence, put(sequence, "key", "value"));
            world.pass(5);
        }
        assert_eq!(world.node(0).leader(), None, "{count} nodes");
    }
}
