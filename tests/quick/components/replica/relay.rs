//! Tests of the requests that a follower, node 1, relays to the leader, node 0.

use std::assert_matches;

use kvstore_core::types::{BootNumber, LeaseId};
use kvstore_protocol::client::{KeyRange, LeaseBatch, LeaseGroup, Put, Range, RenewalResult, Txn};
use kvstore_protocol::peer::{RelayRequest, RelayResponse};
use kvstore_raft::{AppendEntriesResponse, AppendResult};
use kvstore_wire::layout::to_bytes;

use super::*;

const LOST: ResponseBody = ResponseBody::Error(RequestError::LeadershipLost);

impl World {
    fn relay(&mut self, client: ClientConnection, id: u64, body: RequestBody) {
        let unresponsive_leader =
            Some(UnresponsiveLeader { id: NodeId(1), term: Term(1), relay: true });
        let now = self.now;
        self.node(1).on_request(
            now,
            client,
            Request { id, time_left_ms: 5_000, options: reporting(unresponsive_leader), body },
        );
    }

    /// Relays a request and returns its response, without advancing time.
    fn relayed(&mut self, body: RequestBody) -> ResponseBody {
        self.relay(CLIENT, 77, body);
        self.settle();
        self.body_from_follower(77)
    }

    fn body_from_follower(&mut self, id: u64) -> ResponseBody {
        let (node, response) = self.response(id).expect("the request has a response");
        assert_eq!(node, 1);
        response.body
    }

    /// Relays a put, and runs the cluster until the leader's response is on its way. Returns that
    /// message.
    fn intercept_response(&mut self, id: u64, body: RequestBody) -> PeerMessage {
        self.relay(CLIENT, id, body);
        for _ in 0..10 {
            for node in 0..3 {
                self.turn(node);
            }
            let queue = &mut self.network.queue;
            if let Some(at) =
                queue.iter().position(|sent| matches!(sent.2, PeerMessage::RelayResponse(_)))
            {
                return queue.remove(at).unwrap().2;
            }
            self.deliver_all();
        }
        panic!("the leader does not respond");
    }
}

fn write(sequence: u64, operation: Operation) -> RequestBody {
    let client = ClientId::Ephemeral { born: ClusterTime(0), nonce: 7 };
    RequestBody::Write(Write {
        client,
        sequence: Sequence(sequence),
        acknowledged: Sequence(0),
        operation,
    })
}

/// Promise: A cut link to the leader.
#[test]
fn requests_for_the_leader_are_relayed_without_waiting() {
    let mut world = World::bootstrapped(3);
    let id = LeaseId(7);
    assert_eq!(world.relayed(put(1, "key", "value")), written(false));
    assert_eq!(world.relayed(put(1, "key", "value")), written(true));
    world.relayed(write(1, Operation::grant_lease(id, 500)));
    for _ in 0..3 {
        world.pass(499);
        assert_eq!(
            world.relayed(RequestBody::RenewLease { id }),
            ResponseBody::LeaseRenewed { ttl_ms: 500 }
        );
    }
    let lease = world.relayed(RequestBody::LeaseInfo { id, keys_from: None });
    assert_matches!(lease, ResponseBody::Lease(Some(_)));
    assert_matches!(world.relayed(RequestBody::Members), ResponseBody::Members(_));
}

/// Promise: A cut link to the leader.
#[test]
fn relayed_write_is_in_doubt_if_the_link_the_leader_or_the_response_is_lost() {
    let faults: [fn(&mut World); 4] = [
        |world| world.link(1, 0),
        |world| {
            let now = world.now;
            world.node(1).on_link_down(now, member(1));
        },
        |world| {
            world.cut_off.insert(0);
            world.pass(1_000);
        },
        |world| world.pass(15_000),
    ];
    for fault in faults {
        let mut world = World::bootstrapped(3);
        world.intercept_response(1, put(1, "key", "value"));
        fault(&mut world);
        world.settle();
        assert_eq!(world.body_from_follower(1), LOST);
    }
}

#[test]
fn response_from_another_node_or_for_an_earlier_boot_is_ignored() {
    let mut world = World::bootstrapped(3);
    let response = world.intercept_response(1, put(1, "key", "value"));
    let now = world.now;
    world.node(1).on_message(now, member(3), response.clone());
    world.settle();
    assert_eq!(world.response(1), None);

    world.kill(1);
    world.restart(1);
    world.pass(100);
    let current = world.intercept_response(2, put(2, "key", "other"));
    let now = world.now;
    world.node(1).on_message(now, member(1), response);
    world.settle();
    assert_eq!(world.response(2), None);
    world.node(1).on_message(now, member(1), current);
    world.settle();
    assert_eq!(world.body_from_follower(2), written(false));
}

#[test]
fn leader_ignores_a_request_that_a_non_member_relays() {
    let mut world = World::bootstrapped(3);
    world.relay(CLIENT, 1, put(1, "key", "value"));
    world.turn(1);
    let (.., request) = world.network.queue.pop_back().unwrap();
    assert_matches!(request, PeerMessage::RelayRequest(_));
    let now = world.now;
    let before = world.node(0).raft().log().last_index();
    world.node(0).on_message(now, member(4), request);
    assert_eq!(world.node(0).raft().log().last_index(), before);
}

/// Returns three nodes whose memory makes `relayed_bytes` 16 MiB.
fn cluster_that_queues_16_mebibytes() -> World {
    let machines: Vec<Free> = (0..3).map(|_| Free::default()).collect();
    machines.iter().for_each(|free| free.memory_bytes.set(4 << 30));
    World::bootstrapped_on(machines, SnapshotOptions::default())
}

#[test]
fn large_requests_wait_for_the_link_within_a_share_and_small_ones_pass() {
    let mut world = cluster_that_queues_16_mebibytes();
    let other = ClientConnection(2);
    world.node(1).on_client_hello(CLIENT, Account::of_user("mallory"));
    world.node(1).on_client_hello(other, Account::of_user("alice"));
    world.network.congested.insert(NodeId(1));
    let large = "x".repeat(1 << 20);
    for id in 1..=16 {
        world.relay(CLIENT, id, ephemeral_put(id, "key", &large));
    }
    world.relay(other, 17, put(1, "key", &large[..2_000]));
    assert_matches!(world.relayed(RequestBody::Members), ResponseBody::Members(_));
    assert_matches!(world.body_from_follower(16), ResponseBody::Error(RequestError::Busy { .. }));
    assert_eq!((world.response(1), world.response(17)), (None, None));

    world.network.congested.clear();
    world.settle();
    assert_eq!(world.body_from_follower(1), written(false));
    assert!(world.response(17).is_some());
}

#[test]
fn relayed_write_does_not_overtake_clients_that_wait_for_the_log() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    let large = "x".repeat(1 << 20);
    for id in 1..=16 {
        world.ask(0, id, put(id, "key", &large));
    }
    world.turn(0);
    let now = world.now;
    let last = world.node(0).raft().log().last_index();
    assert!(!world.node(0).takes_requests(now));
    // The acknowledgement frees capacity in the same turn in which the relayed write arrives.
    let ack =
        AppendEntriesResponse { term: Term(1), result: AppendResult::Match { match_index: last } };
    world.node(0).on_message(
        now,
        member(2),
        PeerMessage::Raft(Message::AppendEntriesResponse(ack)),
    );
    let request = Request {
        id: 1,
        time_left_ms: 5_000,
        options: Default::default(),
        body: ephemeral_put(1, "k", "v"),
    };
    let relayed =
        RelayRequest { boot: BootNumber(1), account: Account::ANONYMOUS, request: Ok(request) };
    world.node(0).on_message(now, member(2), PeerMessage::RelayRequest(Box::new(relayed)));
    assert_eq!(world.node(0).raft().log().last_index(), last);
}

#[test]
fn queued_requests_of_a_closed_connection_are_discarded() {
    let mut world = World::bootstrapped(3);
    world.network.congested.insert(NodeId(1));
    world.relay(CLIENT, 1, ephemeral_put(1, "key", &"x".repeat(2_000)));
    assert!(world.used(1, "relayed_bytes") > 2_000);
    world.node(1).on_client_gone(CLIENT);
    assert_eq!((world.used(1, "relayed_bytes"), world.used(1, "relayed_requests")), (0, 0));
}

#[test]
fn large_responses_wait_for_the_link_and_the_excess_is_in_doubt() {
    let mut world = cluster_that_queues_16_mebibytes();
    world.relayed(put(1, "key", &"x".repeat(1 << 20)));
    world.network.congested.insert(NodeId(2));
    let txn = Txn::default().then(Put::new("other", "")).then(Range::new(KeyRange::key("key")));
    for id in 1..=17 {
        world.relay(CLIENT, id, write(id, Operation::Txn(txn.clone())));
    }
    world.settle();
    assert_eq!(world.body_from_follower(17), LOST);
    assert_eq!(world.response(16), None);

    world.network.congested.clear();
    world.settle();
    assert_matches!(world.body_from_follower(16), ResponseBody::Written { .. });
}

#[test]
fn request_for_the_members_and_the_warnings_of_the_leader_is_relayed() {
    let mut world = World::bootstrapped(3);
    let now = world.now;
    let term = world.node(0).raft().term();
    for node in [0, 1] {
        let unresponsive_leader = Some(UnresponsiveLeader { id: NodeId(1), term, relay: true });
        let request = Request {
            id: node as u64,
            time_left_ms: 40,
            options: reporting(unresponsive_leader),
            body: RequestBody::Members,
        };
        world.node(node).on_request(now, CLIENT, request);
    }
    world.pass(40);
    for id in [0, 1] {
        let body = world.response(id).unwrap().1.body;
        let ResponseBody::Members(list) = body else { panic!("{body:?}") };
        assert_eq!(list.warnings, []);
    }
}

fn full_batch(id: LeaseId) -> RequestBody {
    let groups = vec![LeaseGroup { proof: None, ids: vec![id; LeaseBatch::MAX_LEASES] }];
    RequestBody::RenewLeases(LeaseBatch { groups })
}

#[test]
fn batches_of_renewals_are_relayed_although_the_link_is_busy() {
    let mut world = World::bootstrapped(3);
    let id = LeaseId(7);
    world.relayed(write(1, Operation::grant_lease(id, 500)));
    world.pass(50);
    world.network.congested.extend([1, 2].map(NodeId));
    (0..20).for_each(|number| world.relay(CLIENT, number, full_batch(id)));
    world.settle();
    let results = vec![RenewalResult::Renewed { ttl_ms: 500 }; LeaseBatch::MAX_LEASES];
    let expected = ResponseBody::LeasesRenewed(results);
    assert!((0..20).all(|number| world.body_from_follower(number) == expected));
}

#[test]
fn leader_rejects_a_relayed_request_with_an_unknown_field_or_type_and_does_not_propose_it() {
    let mut world = World::bootstrapped(3);
    let mut body = put(1, "key", "value");
    // The unknown field must follow the last known one.
    let RequestBody::Write(Write { operation: Operation::Put { ttl_ms, .. }, .. }) = &mut body
    else {
        unreachable!()
    };
    *ttl_ms = Some(60_000);
    let known = to_bytes(&body);
    let last = world.node(0).raft().log().last_index();
    for unknown in [[&known[..], b"new field"].concat(), vec![u8::MAX]] {
        world.relay(CLIENT, 1, body.clone());
        world.turn(1);
        let (from, to, message) = world.network.queue.pop_back().unwrap();
        // Replace the body with one that a follower of a later release could send.
        let sent = to_bytes(&message);
        let later = Bytes::from([sent.strip_suffix(&known[..]).unwrap(), &unknown].concat());
        let message = PeerMessage::decode(later.clone()).expect("the link stays open");
        assert_eq!(to_bytes(&message), later);
        world.network.queue.push_back((from, to, message));
        world.settle();
        let response = world.body_from_follower(1);
        assert_matches!(response, ResponseBody::Error(RequestError::Unsupported(_)));
        assert_eq!(world.node(0).raft().log().last_index(), last);
    }
    assert_eq!(world.relayed(body), written(false));
}

/// On a slow link, results delay the leader's heartbeats, and a read can end between any two of
/// them. A former leader rejects every new request, which must not prevent an election.
#[test]
fn results_but_not_errors_keep_a_leader_whose_heartbeats_are_behind_them() {
    for (body, leader) in [(written(false), Some(member(1))), (LOST, None)] {
        let mut world = World::bootstrapped(3);
        for id in 0..100 {
            world.now += Duration::from_millis(20);
            let (now, follower) = (world.now, world.node(1));
            follower.on_unread(now, member(1));
            let (revision, index, term) = Default::default();
            let response = Response { id, revision, index, term, body: body.clone() };
            let relayed = RelayResponse { boot: BootNumber::default(), response };
            follower.on_message(now, member(1), PeerMessage::RelayResponse(relayed.into()));
            follower.on_drained(now, member(1));
            world.turn(1);
        }
        assert_eq!(world.node(1).leader(), leader, "{body:?}");
    }
}
