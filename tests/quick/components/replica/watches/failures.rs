//! Watches through elections, outages and removals.

use super::*;

#[test]
fn election_ends_no_watch() {
    let mut world = World::bootstrapped(3);
    world.open_watch(2, WATCH, watch("a", 0));
    world.change(put_of("a", ""));
    world.nodes[0] = None;
    world.pass(1_500);
    world.change(put_of("a", ""));
    let received = world.received(WATCH);
    assert_eq!((received.revisions(), received.error), (vec![2, 3], None));
}

#[test]
fn node_that_is_cut_off_ends_its_watches() {
    for node in [0, 2] {
        let mut world = World::bootstrapped(3);
        world.open_watch(node, WATCH, watch("a", 0));
        world.cut_off.insert(node);
        world.pass(1_000);
        assert_eq!(world.received(WATCH).error, Some(RequestError::NoLeader), "node {node}");
        assert_eq!(
            (world.usage(node, "watches"), world.node(node).reports().watch_counters().ended),
            (0, 1)
        );
    }
}

#[test]
fn new_watch_is_not_ended_by_an_outage_that_is_over() {
    for node in [0, 2] {
        let mut world = World::bootstrapped(3);
        world.open_watch(node, WATCH, watch("a", 0));
        world.cut_off.insert(node);
        world.pass(1_000);
        assert_eq!(world.received(WATCH).error, Some(RequestError::NoLeader), "node {node}");
        world.cut_off.clear();
        world.pass(500);
        world.open_watch(node, OTHER_WATCH, watch("a", 0));
        world.pass(200);
        let revision = world.change(put_of("a", ""));
        let received = world.received(OTHER_WATCH);
        assert_eq!((received.revisions(), received.error), (vec![revision], None), "node {node}");
    }
}

#[test]
fn follower_that_hears_the_leader_but_gets_no_entries_ends_its_watches() {
    let mut world = World::bootstrapped(3);
    world.open_watch(2, WATCH, watch("a", 0));
    world.propose(put_of("a", ""));
    for _ in 0..1_200 {
        world.now += Duration::from_millis(1);
        for node in 0..3 {
            world.turn(node);
        }
        world.network.queue.retain(|(_, to, message)| {
            to.0 != 3 || !matches!(message, PeerMessage::Raft(Message::AppendEntries(_)))
        });
        world.deliver_all();
    }
    assert_eq!(world.node(2).leader(), Some(member(1)));
    assert_eq!(world.received(WATCH).error, Some(RequestError::NoLeader));
}

#[test]
fn removed_node_ends_its_watches() {
    let mut world = World::bootstrapped(3);
    world.open_watch(2, WATCH, watch("a", 0));
    world.nodes[2].as_mut().unwrap().dismiss_clients(&mut world.network);
    assert_matches!(world.received(WATCH).error, Some(RequestError::NotLeader { .. }));
}

#[test]
fn watch_catches_up_while_the_log_is_full() {
    let mut world = World::bootstrapped(3);
    world.open_watch(0, WATCH, watch("a", 0));
    world.network.full.insert(CLIENT);
    world.change(put_of("a", ""));
    world.cut_off.insert(0);
    for _ in 0..17 {
        world.propose(put_of("b", &"x".repeat(1 << 20)));
    }
    world.turn(0);
    let now = world.now;
    assert!(!world.node(0).takes_requests(now));
    world.network.full.clear();
    world.node(0).on_client_drained(CLIENT);
    world.turn(0);
    assert_eq!(world.received(WATCH).revisions(), [2]);
}
