//! Puts and reads at any node, their retries, and the limits on those that wait.

use super::*;

#[test]
fn put_at_the_leader_is_read_on_every_node() {
    let mut world = World::bootstrapped(3);
    assert_eq!(world.leader(), Some(0), "the lowest id bootstraps and leads first");
    world.ask(0, 1, put(1, "key", "value"));
    world.settle();
    assert_eq!(world.response(1).unwrap().1.body, written(false));
    for node in 0..3 {
        world.ask(node, 2, get("key"));
        world.settle();
        let (answered_by, response) = world.response(2).unwrap();
        assert_eq!(answered_by, node, "a read is answered by the node that was asked");
        assert_eq!(response.body, ResponseBody::Value(Some(Bytes::from_static(b"value"))));
    }
}

#[test]
fn put_at_a_follower_is_redirected_to_the_leader() {
    let mut world = World::bootstrapped(3);
    world.ask(1, 1, put(1, "key", "value"));
    world.settle();
    let ResponseBody::Error(RequestError::NotLeader { leader: Some(leader), .. }) =
        world.response(1).unwrap().1.body
    else {
        panic!("not referred");
    };
    assert_eq!((leader.id, leader.address.as_str()), (NodeId(1), "127.0.0.1:9001"));
}

#[test]
fn put_retried_after_failover_gets_the_first_response() {
    let mut world = World::bootstrapped(3);
    world.ask(0, 1, put(1, "key", "value"));
    world.settle();
    let first = world.response(1).unwrap().1;
    world.kill(0);
    world.pass(30);
    let leader =
        world.leader().expect("a survivor is elected soon after the leader's death is detected");
    world.ask(leader, 2, put(1, "key", "value"));
    world.pass(1);
    let again = world.response(2).unwrap().1;
    assert_eq!((again.body, again.revision), (written(true), first.revision));
    world.ask(leader, 3, put(1, "key", "another value"));
    world.pass(1);
    assert_eq!(
        world.response(3).unwrap().1.body,
        ResponseBody::Error(RequestError::SequenceReused)
    );
}

/// Promise: Exactly-once writes.
#[test]
fn concurrent_duplicate_put_appends_one_entry() {
    let mut world = World::bootstrapped(3);
    world.settle();
    let before = world.node(0).raft().log().last_index();
    world.ask(0, 1, ephemeral_put(1, "key", "value"));
    world.ask(0, 2, ephemeral_put(1, "key", "value"));
    world.settle();
    let first = world.response(1).unwrap().1;
    let second = world.response(2).unwrap().1;
    assert_eq!((first.body, first.revision), (second.body, second.revision));
    assert_eq!(world.node(0).raft().log().last_index(), before.next());
}

#[test]
fn only_the_newest_attempt_of_a_write_gets_a_large_result() {
    let mut world = World::bootstrapped(1);
    world.write_at_leader(1, put(1, "large", &"x".repeat(2_000)));
    let RequestBody::Write(write) = ephemeral_put(1, "key", "") else { unreachable!() };
    let txn =
        Txn::default().then(Range::new(KeyRange::key("large"))).then(Put::new("key", "value"));
    let write = Write { operation: Operation::Txn(txn), ..write };
    for id in 2..5 {
        world.ask(0, id, RequestBody::Write(write.clone()));
    }
    world.settle();
    assert!((2..4).all(|id| world.is_rejected(id, &RequestError::LeadershipLost)));
    assert_matches!(
        world.response(4).unwrap().1.body,
        ResponseBody::Written { outcome: Outcome::Txn(_), .. }
    );
}

#[test]
fn acknowledged_write_survives_killing_all_nodes() {
    let mut world = World::bootstrapped(3);
    world.ask(0, 1, put(1, "key", "value"));
    world.settle();
    assert_eq!(world.response(1).unwrap().1.body, written(false));
    for node in 0..3 {
        world.kill(node);
    }
    for node in 0..3 {
        world.restart(node);
    }
    world.pass(600);
    world.ask(2, 2, get("key"));
    world.settle();
    assert_eq!(
        world.response(2).unwrap().1.body,
        ResponseBody::Value(Some(Bytes::from_static(b"value")))
    );
}

#[test]
fn request_without_a_leader_is_parked_and_then_rejected() {
    let mut world = World::bootstrapped(3);
    world.kill(0);
    world.kill(1);
    world.pass(300);
    world.ask(2, 1, put(1, "key", "value"));
    world.pass(149);
    assert!(world.response(1).is_none(), "it waits for a leader");
    world.pass(2);
    assert_eq!(world.response(1).unwrap().1.body, ResponseBody::Error(RequestError::NoLeader));
}

#[test]
fn request_parked_until_a_leader_is_elected_is_served() {
    let mut world = World::bootstrapped(3);
    world.kill(0);
    for node in 1..3 {
        world.ask(node, node as u64, put(1, "key", "value"));
    }
    world.pass(60);
    let leader = world.leader().expect("a survivor leads");
    assert_eq!(world.response(leader as u64).unwrap().1.body, written(false));
    let other = if leader == 1 { 2 } else { 1 };
    let referred = world.response(other).unwrap().1.body;
    assert_matches!(referred, ResponseBody::Error(RequestError::NotLeader { .. }));
}

#[test]
fn request_that_reports_the_leader_as_unresponsive_is_parked() {
    let mut world = World::bootstrapped(3);
    let unresponsive_leader =
        Some(UnresponsiveLeader { id: NodeId(1), term: Term(1), relay: false });
    let request = Request {
        id: 1,
        time_left_ms: 5_000,
        options: reporting(unresponsive_leader),
        body: put(1, "key", "value"),
    };
    let now = world.now;
    world.node(1).on_request(now, CLIENT, request);
    world.settle();
    assert!(world.response(1).is_none(), "the client is not redirected to the unresponsive leader");
    world.pass(151);
    let ResponseBody::Error(RequestError::NotLeader { leader, .. }) =
        world.response(1).unwrap().1.body
    else {
        panic!("{:?}", world.response(1));
    };
    assert_eq!(
        leader.map(|leader| leader.id),
        Some(NodeId(1)),
        "this node still hears from the leader"
    );
}

#[test]
fn unreplicated_writes_fail_as_soon_as_a_new_leader_is_elected() {
    let mut world = World::bootstrapped(3);
    // The leader's writes reach no follower, and the followers consider it dead.
    for id in 1..=5 {
        world.ask(0, id, put(id, "key", "value"));
    }
    let now = world.now;
    world.network.sender = 0;
    world.nodes[0].as_mut().unwrap().process_ready(now, &mut || now, &mut world.network).unwrap();
    world.network.queue.clear();
    for node in 1..3 {
        world.node(node).on_link_down(now, member(1));
        world.node(node).on_peer_dead(now, member(1));
    }
    world.pass(60);
    assert!(world.leader().is_some_and(|leader| leader != 0));
    for id in 1..=5 {
        let lost = ResponseBody::Error(RequestError::LeadershipLost);
        assert_eq!(world.response(id).map(|(_, response)| response.body), Some(lost), "write {id}");
    }
}

#[test]
fn pending_read_is_sent_to_a_new_leader_immediately() {
    let mut world = World::bootstrapped(3);
    world.ask(1, 1, get("key"));
    world.turn(1);
    world.network.queue.clear();
    let now = world.now;
    world.node(1).on_message(now, member(3), heartbeat(2));
    world.turn(1);
    world.turn(1);
    let asked = world
        .network
        .queue
        .iter()
        .find(|(_, _, message)| matches!(message, PeerMessage::Raft(Message::ReadIndex(_))));
    assert_eq!(asked.map(|(_, to, _)| *to), Some(NodeId(3)));
}

#[test]
fn reelected_leader_does_not_confuse_new_and_overwritten_writes() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    for id in 1..=4 {
        world.ask(0, id, put(id, "key", "lost with its leader"));
    }
    world.pass(600);
    let leader = world.leader().expect("the majority elected a leader");
    world.cut_off.clear();
    world.pass(100);
    world.ask(leader, 9, RequestBody::Transfer { to: NodeId(1) });
    world.pass(30);
    assert_eq!(world.leader(), Some(0));
    world.network.responses.clear();
    for id in 11..=13 {
        world.ask(0, id, put(id, "key", "value"));
    }
    world.settle();
    for id in 11..=13 {
        assert_eq!(world.response(id).unwrap().1.body, written(false), "write {id}");
    }
}

#[test]
fn retries_of_a_pending_write_count_against_the_limit() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    for id in 0..=1 << 16 {
        world.ask(0, id, put(1, "key", "value"));
    }
    world.turn(0);
    let rejected =
        world.response(1 << 16).expect("the request over the limit gets a response").1.body;
    assert_matches!(rejected, ResponseBody::Error(RequestError::Busy { .. }));
}

#[test]
fn parked_requests_are_limited_by_their_bytes_too() {
    let mut world = World::bootstrapped(3);
    world.kill(0);
    world.kill(1);
    world.pass(300);
    let large = "x".repeat(1 << 20);
    for id in 1..=100 {
        world.ask(2, id, put(id, "key", &large));
    }
    world.turn(2);
    let rejected = world.response(100).expect("the request over the limit gets a response").1.body;
    assert_matches!(rejected, ResponseBody::Error(RequestError::Busy { .. }));
    assert!(world.response(1).is_none());
    world.ask(2, 102, put(102, "key", "small"));
    world.turn(2);
    assert!(
        world.response(102).is_none(),
        "a small request is subject only to the limit on their number"
    );
    world.pass(151);
    world.ask(2, 101, put(101, "key", &large));
    world.turn(2);
    assert!(world.response(101).is_none(), "there is capacity again");
}

#[test]
fn request_that_reports_an_unresponsive_leader_of_a_later_term_is_parked() {
    let mut world = World::bootstrapped(3);
    let unresponsive_leader =
        Some(UnresponsiveLeader { id: NodeId(3), term: Term(7), relay: false });
    let request = Request {
        id: 1,
        time_left_ms: 5_000,
        options: reporting(unresponsive_leader),
        body: put(1, "key", "value"),
    };
    let now = world.now;
    world.node(1).on_request(now, CLIENT, request);
    world.settle();
    assert!(world.response(1).is_none(), "this node's leader is older than the reported one");
}

#[test]
fn large_reads_are_spread_over_several_turns() {
    let mut world = World::bootstrapped(1);
    world.ask(0, 1, put(1, "key", &"x".repeat(1 << 20)));
    world.settle();
    for id in 100..200 {
        let RequestBody::Get { key, .. } = get("key") else { unreachable!() };
        world.ask(0, id, RequestBody::Get { key, stale: id % 2 == 0 });
    }
    world.network.responses.clear();
    world.turn(0);
    let first = world.network.responses.len();
    assert!((1..50).contains(&first), "{first} in one turn");
    assert!(world.has_work(0), "the next turn goes on at once");
    world.settle();
    assert_eq!(world.network.responses.len(), 100);
}
