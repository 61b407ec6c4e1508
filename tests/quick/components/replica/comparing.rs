//! Tests what a node serves before it has compared its data after a start, and while it differs from
//! another member.

use kvstore_testkit::bit_flips::flip;

use super::quarantine::{VALUE, with_learner};
use super::*;

fn stale_get() -> RequestBody {
    RequestBody::Get { key: "key".into(), stale: true }
}

impl World {
    /// Makes the files of `node` lead to a wrong state, and leaves it killed. Only a node that is
    /// short of space saves a snapshot that no majority has confirmed.
    fn spoil_files(&mut self, node: usize) {
        self.diverge(&[node]);
        self.cut_off.insert(node);
        let reserve_bytes = self.peek_status(node).disk.reserve_bytes;
        self.free[node].set(reserve_bytes / 2);
        self.ask(node, 3, RequestBody::Snapshot);
        self.idle(120);
        assert!(!self.has_failed(3));
        self.free[node].set(1 << 40);
        self.cut_off.clear();
        self.kill(node);
    }

    /// Returns the value that `body` reads on `node`, or `None` if the request is rejected.
    #[track_caller]
    fn read_on(&mut self, node: usize, body: RequestBody) -> Option<Bytes> {
        self.ask(node, 50, body);
        self.idle(200);
        match self.response(50).expect("the read does not wait for ever").1.body {
            ResponseBody::Value(value) => value,
            _ => None,
        }
    }
}

/// Promise: Detection and repair of wrong data.
#[test]
fn node_that_restarts_on_wrong_files_serves_no_wrong_read() {
    let mut world = World::with_value(cluster_of(3));
    world.spoil_files(2);
    world.restart(2);
    let mut served = 0;
    for id in (100..600).step_by(2) {
        world.ask(2, id, get("key"));
        world.ask(2, id + 1, stale_get());
        world.step_once();
        for (_, response) in world.network.responses.drain(..) {
            let is_stale = response.id % 2 == 1;
            if let ResponseBody::Value(value) = response.body {
                // Stale reads show the differing data until the majority's verdict arrives.
                assert!(value == Some("new".into()) || is_stale, "{value:?}");
                served += u32::from(!is_stale);
            }
        }
    }
    assert!(served > 0 && world.quarantines() == [0, 0, 1]);
}

/// Promise: Detection and repair of wrong data.
#[test]
fn restarted_leader_reveals_no_data_in_a_write_before_its_first_comparison() {
    let mut world = World::with_value(cluster_of(2));
    (0..2).for_each(|node| world.kill(node));
    (0..2).for_each(|node| world.restart(node));
    let run_without_digests = |world: &mut World, turns| {
        for _ in 0..turns {
            world.now += Duration::from_millis(5);
            (0..2).for_each(|node| world.turn(node));
            world.network.queue.retain(|(.., it)| !matches!(it, PeerMessage::DigestReport(_)));
            world.deliver_all();
        }
    };
    run_without_digests(&mut world, 150);
    let leader = (0..2).find(|node| world.node(*node).raft().is_leader()).unwrap();
    let RequestBody::Write(write) = put(2, "", "") else { unreachable!() };
    let operation = Operation::Add { key: "sum".into(), amount: 1, ttl_ms: None };
    world.ask(leader, 2, RequestBody::Write(Write { operation, ..write }));
    world.ask(leader, 3, ephemeral_put(1, "other", "value"));
    run_without_digests(&mut world, 10);
    assert!(!world.has_failed(3) && world.response(2).is_none());
    world.idle(50);
    assert!(!world.has_failed(2));
}

#[test]
fn healthy_node_serves_after_a_restart_without_waiting_for_a_timer() {
    for (configuration, node) in [(cluster_of(2), 1), (with_learner(2), 1), (cluster_of(3), 2)] {
        let mut world = World::with_value(configuration);
        world.kill(node);
        world.restart(node);
        world.ask(node, 2, get("key"));
        world.settle();
        assert_eq!(world.response(2).unwrap().1.body, ResponseBody::Value(Some(VALUE.into())));
    }
}

#[test]
fn every_node_serves_after_a_cold_start_even_with_a_minority_down() {
    for (configuration, started) in [(cluster_of(1), 1), (with_learner(2), 1), (cluster_of(3), 2)] {
        let mut world = World::with_value(configuration);
        world.running().into_iter().for_each(|node| world.kill(node));
        (0..started).for_each(|node| world.restart(node));
        world.idle(600);
        world.assert_healthy_with(VALUE);
    }
}

#[test]
fn node_whose_only_peer_is_quarantined_serves_after_a_restart() {
    let mut world = World::with_value(cluster_of(2));
    flip(&world.stored(1)[0]);
    world.ask(1, 3, RequestBody::Snapshot);
    world.until_quarantined(1);
    world.kill(0);
    world.restart(0);
    world.idle(1_000);
    assert_eq!(world.read_on(0, get("key")), Some(VALUE.into()));
}

#[test]
fn follower_with_a_link_only_to_its_leader_serves_after_a_restart() {
    let mut world = World::with_value(cluster_of(5));
    world.kill(4);
    world.restart(4);
    world.ask(4, 2, get("key"));
    for _ in 0..20 {
        world.running().into_iter().for_each(|node| world.turn(node));
        world.network.queue.retain(|(from, to, _)| *to != NodeId(5) || *from == 0);
        world.deliver_all();
    }
    assert_eq!(world.response(2).unwrap().1.body, ResponseBody::Value(Some(VALUE.into())));
}

/// Promise: Detection and repair of wrong data.
#[test]
fn nodes_that_differ_without_a_majority_serve_only_stale_reads_and_plain_writes() {
    let mut world = World::with_value(cluster_of(2));
    world.diverge(&[1]);
    world.idle(600);
    for (node, value) in [(0, "new"), (1, VALUE)] {
        assert_eq!(world.read_on(node, get("key")), None);
        assert_eq!(world.read_on(node, stale_get()), Some(value.into()));
    }
    let RequestBody::Write(write) = put(2, "", "") else { unreachable!() };
    let operation = Operation::Txn(Txn::default().then(Put::new("other", "value")));
    world.ask(0, 4, RequestBody::Write(Write { operation, ..write }));
    world.settle();
    assert!(world.has_failed(4));
    world.write_at_leader(5, put(3, "other", "value"));
}

#[test]
fn node_that_returns_with_other_data_does_not_stop_the_reads_of_a_confirmed_node() {
    let mut world = World::with_value(cluster_of(3));
    world.spoil_files(2);
    world.restart(2);
    world.kill(2);
    world.idle(600);
    world.kill(1);
    world.restart(2);
    world.write_at_leader(4, put(2, "other", "value"));
    world.idle(1_000);
    assert_eq!(world.read_on(2, get("key")), None);
    assert_eq!(world.read_on(2, stale_get()), Some(VALUE.into()));
    assert_eq!(world.read_on(0, get("key")), Some("new".into()));
}
