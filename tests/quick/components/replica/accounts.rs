//! Tests that one client identity cannot exhaust a replica's limits for the others, or hold memory
//! that the limits do not count.

use std::assert_matches;

use kvstore_protocol::client::{KeyRange, Range, Txn};

use super::*;

const OTHER: ClientConnection = ClientConnection(77);
const OTHER_REQUEST: u64 = u64::MAX;

fn get(key: Bytes) -> RequestBody {
    RequestBody::Get { key, stale: false }
}

/// A cluster whose node 0 leads and commits nothing.
fn stalled_leader() -> (World, usize) {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    (world, 0)
}

/// A cluster whose node 2 has no leader, and parks all requests.
fn leaderless() -> (World, usize) {
    let mut world = World::bootstrapped(3);
    world.kill(0);
    world.kill(1);
    world.pass(300);
    (world, 2)
}

/// Sends `count` requests as one identity, which must reach the `limit` with this name, and then
/// one as another, which must be accepted.
fn assert_shared(
    (mut world, node): (World, usize),
    (limit, count): (&str, u64),
    body: impl Fn(u64) -> RequestBody,
) -> World {
    world.node(node).on_client_hello(CLIENT, Account::of_user("mallory"));
    world.node(node).on_client_hello(OTHER, Account::of_user("alice"));
    for id in 1..=count {
        world.ask(node, id, body(id));
    }
    let request = Request {
        id: OTHER_REQUEST,
        time_left_ms: 5_000,
        options: Default::default(),
        body: body(count + 1),
    };
    let now = world.now;
    world.node(node).on_request(now, OTHER, request);
    world.turn(node);
    let last = world.response(count).expect("the last request is rejected").1.body;
    assert_matches!(last, ResponseBody::Error(RequestError::Busy { .. }));
    assert_eq!(
        world.response(count * 3 / 4),
        None,
        "an identity that is alone gets most of a limit"
    );
    assert_eq!(world.response(OTHER_REQUEST), None, "the other identity's request waits");
    assert_eq!(Vec::from_iter(&world.network.reached_limits), [limit]);
    world
}

#[test]
fn waiting_reads_are_shared() {
    assert_shared(stalled_leader(), ("waiting_reads", 1 << 16), |_| get("key".into()));
    assert_shared(stalled_leader(), ("waiting_read_bytes", 1 << 13), |_| get(vec![7; 4096].into()));
}

#[test]
fn waiting_writes_are_shared() {
    assert_shared(stalled_leader(), ("waiting_writes", 1 << 16), |_| put(1, "key", "value"));
}

#[test]
fn uncommitted_log_is_shared_and_an_identity_at_its_share_gets_back_pressure() {
    let large = "x".repeat(1 << 20);
    let mut world =
        assert_shared(stalled_leader(), ("uncommitted_bytes", 16), |id| put(id, "key", &large));
    let now = world.now;
    assert!(!world.node(0).takes_requests(now));
    world.cut_off.clear();
    world.pass(100);
    let now = world.now;
    assert!(world.node(0).takes_requests(now));
}

#[test]
fn parked_requests_are_shared() {
    assert_shared(leaderless(), ("parked_requests", 1 << 16), |_| get("key".into()));
    let large = "x".repeat(1 << 20);
    assert_shared(leaderless(), ("parked_bytes", 32), |id| put(id, "key", &large));
}

#[test]
fn waiting_request_does_not_keep_its_input_buffer() {
    for (mut world, node) in [stalled_leader(), leaderless()] {
        let buffer = Bytes::from(vec![7; 256 << 10]);
        let slice = || buffer.slice(..1);
        for stale in [false, true] {
            world.ask(node, 1, RequestBody::Get { key: slice(), stale });
            let range = Range::new(KeyRange::between(slice(), slice()));
            world.ask(
                node,
                2,
                RequestBody::Read { txn: Txn::default().then(range.clone()), stale },
            );
            world.ask(node, 4, RequestBody::Range { range, stale });
        }
        let RequestBody::Write(write) = put(1, "key", "value") else { unreachable!() };
        let operation = Operation::CompareAndSet {
            key: slice(),
            expected: Some(slice()),
            new: slice(),
            ttl_ms: None,
        };
        world.ask(node, 3, RequestBody::Write(Write { operation, ..write }));
        assert!(buffer.is_unique());
    }
}
