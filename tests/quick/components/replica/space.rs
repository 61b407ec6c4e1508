//! Tests how a cluster behaves when disk space runs low.

use std::assert_matches;

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{MemberChange, NodeStatus, Put, Txn};
use kvstore_protocol::peer::JoinRequest;
use kvstore_wire::cluster_version::VersionRange;

use super::ranges::{delete_prefix, write};
use super::*;

/// An amount of free space in which no snapshot fits.
const NONE: u64 = 1 << 10;
const PLENTY: u64 = 1 << 30;

impl World {
    /// Sets the free space of some nodes and waits until they have noticed.
    fn set_free(&mut self, bytes: &[(usize, u64)]) {
        for (node, bytes) in bytes {
            self.free[*node].set(*bytes);
        }
        self.pass(150);
    }

    /// Returns an amount of free space at which `node` rejects puts but accepts deletes.
    fn low(&mut self, node: usize) -> u64 {
        self.pass(150); // let the spare segment be prepared, so that disk usage is stable
        self.status(node).disk.reserve_bytes - 1
    }

    pub(crate) fn status(&mut self, node: usize) -> NodeStatus {
        self.ask(node, 9_999, RequestBody::Status);
        self.pass(1);
        match self.response(9_999).expect("status gets an immediate response").1.body {
            ResponseBody::Status(status) => *status,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn write_at_leader(&mut self, id: u64, body: RequestBody) -> ResponseBody {
        let leader = self.leader().expect("there is a leader");
        self.ask(leader, id, body);
        self.pass(2);
        self.response(id).expect("the request gets a response").1.body
    }
}

fn is_no_space(body: &ResponseBody, node: u64) -> bool {
    let named = format!("node {node} has");
    matches!(body, ResponseBody::Error(rejected @ RequestError::NoSpace(message))
        if rejected.is_definite() && message.contains(&named)
            && message.contains("free some space"))
}

fn advises_deleting(body: &ResponseBody) -> bool {
    matches!(
        body,
        ResponseBody::Error(RequestError::NoSpace(message)) if message.contains("delete keys")
    )
}

fn delete(sequence: u64, key: &str) -> RequestBody {
    let RequestBody::Write(write) = put(sequence, key, "") else { unreachable!() };
    let operation = Operation::Delete { key: Bytes::copy_from_slice(key.as_bytes()) };
    RequestBody::Write(Write { operation, ..write })
}

fn close_session(name: &str) -> RequestBody {
    let RequestBody::Write(write) = put(1, "key", "") else { unreachable!() };
    let client = ClientId::Named(ClientName::new(name.as_bytes()).unwrap());
    let local = ClientId::Named(ClientName::new(b"operator").unwrap());
    RequestBody::Write(Write {
        client: local,
        operation: Operation::CloseSession { client },
        ..write
    })
}

#[test]
fn writes_are_rejected_while_a_majority_is_low_on_space() {
    let mut world = World::bootstrapped(3);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    let low = world.low(1);
    world.set_free(&[(1, low), (2, low)]);
    assert!(is_no_space(&world.write_at_leader(2, put(2, "key", "new")), 2));
    world.ask(0, 3, get("key"));
    world.pass(2);
    assert_eq!(
        world.response(3).unwrap().1.body,
        ResponseBody::Value(Some(Bytes::from_static(b"value")))
    );
    assert_eq!(
        world.write_at_leader(4, put(1, "key", "value")),
        written(true),
        "a retry gets the cached result"
    );

    // Reaching the reserve is not enough: the free space must be well above it.
    world.set_free(&[(1, low + 1)]);
    let rejected = world.write_at_leader(5, put(5, "key", "new"));
    assert!(is_no_space(&rejected, 2) || is_no_space(&rejected, 3), "{rejected:?}");
    world.set_free(&[(1, PLENTY)]);
    assert_eq!(world.write_at_leader(6, put(6, "key", "new")), written(false));
}

#[test]
fn leader_just_above_its_reserve_accepts_a_large_value_and_then_transfers_leadership() {
    let mut world = World::bootstrapped(3);
    let free = world.low(0) + 4_000;
    world.set_free(&[(0, free)]);
    assert_eq!(world.write_at_leader(1, put(1, "key", &"x".repeat(256 << 10))), written(false));
    world.pass(250);
    let disk = world.status(0).disk;
    assert!(disk.free_bytes < disk.reserve_bytes, "the next snapshot has grown: {disk:?}");
    assert_ne!(world.leader(), Some(0));
    assert_eq!(world.write_at_leader(2, put(2, "other", &"x".repeat(256 << 10))), written(false));
}

#[test]
fn writes_are_rejected_exactly_while_status_shows_less_free_space_than_the_reserve() {
    let mut world = World::bootstrapped(1);
    let value = "x".repeat(256 << 10);
    assert_eq!(world.write_at_leader(1, put(1, "key", &value)), written(false));
    // The last two steps are relative to the larger reserve of a node that is low.
    for (sequence, surplus) in (2..).zip([1_000, -1_000, -1_000, 1_000]) {
        let free = world.low(0).saturating_add_signed(surplus);
        world.set_free(&[(0, free)]);
        let disk = world.status(0).disk;
        assert_eq!(disk.free_bytes < disk.reserve_bytes, surplus < 0, "{disk:?}");
        let response = world.write_at_leader(sequence, put(sequence, "key", &value));
        assert_eq!(is_no_space(&response, 1), surplus < 0, "{response:?}");
    }
}

#[test]
fn burst_that_could_overrun_the_reserve_is_slowed_down() {
    let mut world = World::bootstrapped(1);
    world.turn_off_history();
    let value = "x".repeat(1 << 20);
    // After two puts, further ones no longer grow the snapshot, which includes the last replaced
    // value.
    for sequence in 1..=2 {
        assert_eq!(world.write_at_leader(sequence, put(sequence, "key", &value)), written(false));
    }
    let free = world.low(0) + 4_000;
    world.set_free(&[(0, free)]);
    for sequence in 3..=6 {
        world.ask(0, sequence, put(sequence, "key", &value));
    }
    world.pass(250);
    assert_eq!(world.response(3).unwrap().1.body, written(false));
    let response = world.response(6).unwrap().1.body;
    assert_matches!(response, ResponseBody::Error(RequestError::Busy { .. }));
    assert_eq!(world.write_at_leader(6, put(6, "key", &value)), written(false));
}

#[test]
fn writes_that_wait_for_a_slow_disk_count_against_the_free_space() {
    let mut world = World::bootstrapped(1);
    let free = world.low(0) + 4_000;
    world.set_free(&[(0, free)]);
    world.free[0].sync_ms.set(5_000);
    for sequence in 1..=6 {
        world.ask(0, sequence, put(sequence, "key", &"x".repeat(1 << 20)));
        world.pass(300);
    }
    let response = world.response(6).expect("the put is rejected").1.body;
    assert_matches!(response, ResponseBody::Error(RequestError::Busy { .. }));
}

#[test]
fn learner_that_is_low_on_space_gets_no_vote_until_it_has_space() {
    let disks = vec![Free::default(), Free::default()];
    let mut world = World::linked(TempDir::new().unwrap(), disks, SnapshotOptions::default());
    world.free[1].set(NONE);
    let now = world.now;
    world.node(0).bootstrap(now, cluster_of(1));
    world.pass(200);
    let seen = world.node(0).seen_members();
    let change = MemberChange::add(NodeId(2), false);
    world.ask(0, 1, RequestBody::ChangeMembers { seen, change });
    world.pass(50);
    let now = world.now;
    world.node(0).on_join_request(
        now,
        JoinRequest { member: member(2), address: "127.0.0.1:9002".to_owned() },
    );
    world.pass(50);
    // The server sends this message, and these tests run without it.
    let now = world.now;
    let index = world.node(0).seen_members().index;
    let configuration = world.node(0).configuration().unwrap().clone();
    world.node(1).on_message(
        now,
        member(1),
        PeerMessage::JoinAccept(JoinAccept { index, configuration }),
    );
    world.link_all();
    world.pass(3_000);
    let voters = |world: &mut World| world.node(0).configuration().unwrap().voters().count();
    assert_eq!(
        world.node(1).durable_index(),
        world.node(0).durable_index(),
        "the learner has caught up"
    );
    assert_eq!(voters(&mut world), 1);
    world.set_free(&[(1, PLENTY)]);
    world.pass(1_000);
    assert_eq!(voters(&mut world), 2);
}

#[test]
fn one_full_follower_does_not_block_writes() {
    let mut world = World::bootstrapped(3);
    world.set_free(&[(2, NONE)]);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    // Writes are rejected once that follower is needed for a majority.
    world.kill(1);
    world.pass(400);
    assert!(is_no_space(&world.write_at_leader(2, put(2, "key", "new")), 3));
    world.restart(1);
    world.pass(50);
    assert_eq!(world.write_at_leader(3, put(3, "key", "new")), written(false));
}

#[test]
fn flapping_link_or_lost_status_does_not_block_writes() {
    let mut world = World::bootstrapped(3);
    world.set_free(&[(1, NONE)]);
    let now = world.now;
    world.node(0).on_link_down(now, member(3));
    world.ask(0, 1, put(1, "key", "value"));
    world.node(0).on_link_up(now, member(3), BootNumber(1), "node:3", VersionRange::SUPPORTED);
    world.pass(2);
    assert_eq!(world.response(1).unwrap().1.body, written(false));
    // A status update that was lost while the link was cut is sent again.
    world.set_free(&[(2, NONE)]);
    assert!(is_no_space(&world.write_at_leader(2, put(2, "key", "new")), 2));
    world.cut_off.insert(2);
    world.set_free(&[(2, PLENTY)]);
    world.cut_off.remove(&2);
    world.pass(310);
    assert_eq!(world.write_at_leader(3, put(3, "key", "new")), written(false));
}

#[test]
fn leader_low_on_space_transfers_leadership() {
    let mut world = World::bootstrapped(3);
    let leader = world.leader().unwrap();
    let low = world.low(leader);
    world.set_free(&[(leader, low)]);
    world.pass(100);
    let next = world.leader().expect("another leads");
    assert_ne!(next, leader);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    world.pass(3_000);
    assert_eq!(world.leader(), Some(next), "leadership is not transferred back");
}

#[test]
fn write_during_a_low_space_transfer_is_redirected_to_the_next_leader() {
    let mut world = World::bootstrapped(3);
    let low = world.low(0);
    world.free[0].set(low);
    while !world.node(0).raft().status().is_transferring() {
        world.now += Duration::from_millis(1);
        world.turn(0);
    }
    world.ask(0, 1, put(1, "key", "value"));
    world.pass(10);
    let referred = world.response(1).expect("another leads by now").1.body;
    assert_matches!(referred, ResponseBody::Error(RequestError::NotLeader { .. }));
}

#[test]
fn leader_low_on_space_transfers_to_a_responsive_follower() {
    for (deaf, next) in [(1, 2), (2, 1)] {
        let mut world = World::bootstrapped(3);
        let low = world.low(0);
        world.cut_off.insert(deaf);
        world.pass(50);
        world.set_free(&[(0, low)]);
        world.pass(100);
        assert_eq!(world.leader(), Some(next), "node {} hears nothing", deaf + 1);
    }
}

#[test]
fn leader_low_on_space_transfers_to_the_most_up_to_date_follower() {
    for (behind, ahead) in [(1, member(3)), (2, member(2))] {
        let mut world = World::bootstrapped(3);
        let low = world.low(0);
        world.cut_off.insert(behind);
        assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
        world.free[0].set(low);
        let to = (0..200).find_map(|_| {
            world.pass(1);
            world.node(0).raft().status().transferring_to()
        });
        assert_eq!(to.or(world.node(0).leader()), Some(ahead));
    }
}

#[test]
fn full_single_node_accepts_deletes_until_its_log_is_full() {
    let mut world = World::bootstrapped(1);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    let low = world.low(0);
    world.set_free(&[(0, low)]);
    assert!(is_no_space(&world.write_at_leader(2, put(2, "key", "new")), 1));
    assert_eq!(world.write_at_leader(3, delete(3, "key")), written(false));
    assert!(
        !is_no_space(&world.write_at_leader(6, close_session("nobody")), 1),
        "closing a session frees space too"
    );
    world.set_free(&[(0, NONE)]);
    let is_written = |body: &ResponseBody| matches!(body, ResponseBody::Written { .. });
    assert!(
        is_written(&world.write_at_leader(4, delete(4, "key"))),
        "the log's files have space left"
    );
    let key = "k".repeat(2_000);
    let rejected = (10..200).find_map(|sequence| {
        world.pass(100);
        Some(world.write_at_leader(sequence, delete(sequence, &key)))
            .filter(|body| !is_written(body))
    });
    let rejected = rejected.expect("the log fills up");
    assert!(is_no_space(&rejected, 1) && !advises_deleting(&rejected), "{rejected:?}");
    assert_eq!(world.status(0).disk.free_bytes, NONE);
    world.set_free(&[(0, PLENTY)]);
    assert_eq!(world.write_at_leader(200, put(200, "key", "new")), written(false));
}

#[test]
fn deletes_are_accepted_when_no_snapshot_fits_and_advised_only_if_they_help() {
    let mut world = World::bootstrapped(1);
    for number in 1..=5 {
        world.write_at_leader(number, put(number, &format!("key{number}"), &"x".repeat(100_000)));
    }
    let low = world.low(0);
    world.set_free(&[(0, low)]);
    assert!(advises_deleting(&world.write_at_leader(6, put(6, "key", "value"))));
    world.set_free(&[(0, 300_000)]);
    let rejected = world.write_at_leader(7, put(7, "key", "value"));
    assert!(is_no_space(&rejected, 1) && !advises_deleting(&rejected), "{rejected:?}");
    assert_eq!(world.write_at_leader(8, delete(8, "key1")), written(false));
}

#[test]
fn full_cluster_still_elects_a_leader_and_serves_reads() {
    let mut world = World::bootstrapped(3);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    world.set_free(&[(0, NONE), (1, NONE), (2, NONE)]);
    let leader = world.leader().unwrap();
    let before = world.node(0).durable_index();
    world.kill(leader);
    world.pass(700);
    let next = world.leader().expect("another is elected");
    assert_ne!(next, leader);
    assert!(world.node(next).durable_index() > before, "its no-op is written");
    assert_matches!(
        world.write_at_leader(2, put(2, "a", "b")),
        ResponseBody::Error(RequestError::NoSpace(_))
    );
    world.ask(next, 3, get("key"));
    world.pass(2);
    assert_eq!(
        world.response(3).unwrap().1.body,
        ResponseBody::Value(Some(Bytes::from_static(b"value")))
    );
}

#[test]
fn deletes_and_compaction_lower_the_reserve_immediately() {
    let mut world = World::bootstrapped(1);
    let value = "x".repeat(100_000);
    for number in 1..=5 {
        world.write_at_leader(number, put(number, &format!("key{number}"), &value));
    }
    world.pass(200);
    let full = world.status(0).disk.reserve_bytes;
    assert!(full > 500_000, "a snapshot has all of it: {full}");
    world.set_free(&[(0, full - 50_000)]);
    assert!(is_no_space(&world.write_at_leader(11, put(11, "more", &value)), 1));
    for number in 1..=4 {
        assert_eq!(
            world.write_at_leader(20 + number, delete(20 + number, &format!("key{number}"))),
            written(false)
        );
    }
    let revision = world.node(0).state().revision();
    assert_eq!(
        world.write_at_leader(25, write(25, Operation::Compact { revision })),
        written(false)
    );
    world.pass(200);
    assert!(world.status(0).disk.reserve_bytes < full - 250_000);
    assert_eq!(world.write_at_leader(30, put(30, "more", &value)), written(false));
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn full_disk_gets_no_spare_segment() {
    let mut world = World::bootstrapped(1);
    world.set_free(&[(0, NONE)]);
    assert_eq!(world.files(0, "spare.wal"), 1, "the spare was prepared while there was space");
    // Elections are still written, and they fill the log.
    for round in 0.. {
        assert!(round < 1_000, "the log does not grow");
        world.kill(0);
        world.restart(0);
        world.pass(700);
        if world.files(0, "0000000002.wal") == 1 {
            break;
        }
    }
    world.pass(10);
    assert_eq!((world.files(0, "spare.wal"), world.files(0, "spare.tmp")), (0, 0));
    world.set_free(&[(0, PLENTY)]);
    assert_eq!(world.files(0, "spare.wal"), 1);
}

#[test]
fn snapshot_that_is_being_written_takes_what_was_reserved_for_it() {
    let mut world = World::bootstrapped_with(1, super::taking_snapshots::TINY);
    world.turn_off_history();
    world.put_numbers(1..50);
    world.pass(150);
    let free = world.status(0).disk.reserve_bytes + 5_000;
    world.set_free(&[(0, free)]);
    world.put_numbers(50..51);
    world.ask(0, 1, RequestBody::Snapshot);
    let draft = world.directory.path().join("0/snapshot.tmp");
    let mut most = 0;
    for number in 0..40 {
        let written = std::fs::metadata(&draft).map_or(0, |file| file.len());
        most = written.max(most);
        world.free[0].set(free - written);
        world.now += Duration::from_millis(150);
        world.turn(0);
        world.ask(0, 100 + number, put(100 + number, "key1", "value"));
    }
    world.pass(1);
    assert!(most > 8_000, "{most} bytes were seen of it");
    assert!(
        world
            .response(1)
            .is_some_and(|(_, response)| matches!(response.body, ResponseBody::SnapshotSaved(_)))
    );
    for number in 0..40 {
        assert_eq!(world.response(100 + number).unwrap().1.body, written(false), "write {number}");
    }
}

#[test]
fn leader_that_is_low_transfers_leadership_to_a_node_with_space() {
    for low_nodes in 1..=2 {
        let mut world = World::bootstrapped(5);
        let low = world.low(0);
        world.set_free(&(1..low_nodes).map(|node| (node, low)).collect::<Vec<_>>());
        let term = world.status(0).term;
        world.set_free(&[(0, low)]);
        assert_eq!(world.leader(), Some(low_nodes));
        assert_eq!(world.status(low_nodes).term, term.next(), "one transfer is enough");
    }
}

#[test]
fn only_writes_that_cannot_add_data_are_accepted_while_space_is_low() {
    let mut world = World::bootstrapped(1);
    assert_eq!(world.write_at_leader(1, put(1, "key", "value")), written(false));
    let low = world.low(0);
    world.set_free(&[(0, low)]);
    let nested_put = Txn::default().otherwise(Txn::default().then(Put::new("key", "value")));
    let operations = [
        (false, Operation::Txn(nested_put)),
        (false, Operation::grant_lease(LeaseId(7), 1_000)),
        (true, Operation::SetHistoryLimit { max_bytes: 8 << 20 }),
        (false, Operation::SetHistoryLimit { max_bytes: 1 << 30 }),
        (true, Operation::revoke_lease(LeaseId(7))),
        (true, delete_prefix("k")),
        (true, Operation::Compact { revision: Revision(3) }),
    ];
    for (sequence, (is_accepted, operation)) in (2..).zip(operations) {
        let body = world.write_at_leader(sequence, write(sequence, operation.clone()));
        assert_eq!(
            matches!(body, ResponseBody::Written { .. }),
            is_accepted,
            "{operation:?}: {body:?}"
        );
        assert_eq!(is_no_space(&body, 1), !is_accepted);
    }
}
