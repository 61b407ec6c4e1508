//! Tests which requests at a follower, node 1, make it replace an unresponsive leader, node 0,
//! before the election timeout.

use kvstore_wire::raft::Message;

use super::*;

/// Less than the shortest election timeout, even if the last heartbeat is an interval old.
const EARLY_MS: u64 = 100;

/// Returns a cluster whose followers have measured their leader.
fn measured() -> World {
    let disks = Vec::from_iter((0..3).map(|_| Free::default()));
    for disk in &disks {
        disk.detects_on_demand.set(true);
    }
    let mut world = World::bootstrapped_on(disks, SnapshotOptions::default());
    world.pass(700);
    assert_eq!(world.leader(), Some(0));
    world
}

/// Cuts off the leader, and sends `call` to a follower. Returns whether another node leads
/// [`EARLY_MS`] later.
fn is_replaced_early(call: Call) -> bool {
    let mut world = measured();
    world.cut_off.insert(0);
    world.ask(1, 1, call);
    world.pass(EARLY_MS);
    (1..3).any(|node| world.node(node).raft().is_leader())
}

/// Returns a put of `bytes` bytes that reports the leader as unresponsive.
fn reported_put(bytes: usize, relay: bool) -> Call {
    let leader = UnresponsiveLeader { id: NodeId(1), term: Term(1), relay };
    Call { options: reporting(Some(leader)), body: put(1, "key", &"v".repeat(bytes)) }
}

#[test]
fn parked_report_starts_an_early_election_but_a_redirected_request_does_not() {
    assert!(is_replaced_early(reported_put(1, false)));
    assert!(!is_replaced_early(put(1, "key", "v").into()));
}

#[test]
fn relayed_request_starts_an_early_election_unless_it_is_large() {
    assert!(is_replaced_early(reported_put(1, true)));
    assert!(!is_replaced_early(reported_put(64 << 10, true)));
}

#[test]
fn probe_after_a_stream_of_writes_asks_for_no_separate_commits() {
    let mut world = measured();
    for sequence in 1..=10 {
        world.ask(0, 1, put(sequence, "key", "v"));
        world.settle();
    }
    world.now += Duration::from_millis(3);
    world.turn(1);
    let is_probe = |(_, _, message): &(_, _, PeerMessage)| matches!(message, PeerMessage::Raft(Message::ReadIndex(it)) if it.is_only_probe);
    assert!(world.network.queue.iter().any(is_probe));
}
