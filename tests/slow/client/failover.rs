//! Tests how the client behaves when the leader fails during a request.

use std::assert_matches;
use std::io::Read;
use std::thread;
use std::time::Duration;

use kvstore::client::{Client, Error, Options, Rejection};
use kvstore_core::types::{ClientId, NodeId, Sequence, Term};
use kvstore_protocol::client::{
    Operation, Request, RequestBody, RequestError, UnresponsiveLeader, Write,
};
use kvstore_protocol::hello::MemberAddress;
use kvstore_testkit::stalls::StallWatch;

use crate::fake_node::{FakeNode, Reaction, address, listener, reject, written};

const PATIENT: Duration = Duration::from_secs(30);

fn write_of(request: Request) -> Write {
    match request.body {
        RequestBody::Write(write) => write,
        other => panic!("not a write: {other:?}"),
    }
}

/// Returns the writes that `node` has received so far. It leaves out the other requests, with which
/// a client checks on a node whenever a response happens to be late.
fn received_writes(node: &FakeNode) -> Vec<Write> {
    let writes =
        node.requests.try_iter().filter(|request| matches!(request.body, RequestBody::Write(_)));
    writes.map(write_of).collect()
}

fn is_put(request: &Request) -> bool {
    matches!(request.body, RequestBody::Write(Write { operation: Operation::Put { .. }, .. }))
}

#[test]
fn write_is_retried_with_the_same_id_when_the_leader_dies() {
    let nodes = FakeNode::cluster(vec![
        Box::new(|request: &Request| if is_put(request) { Reaction::Die } else { written(10) }),
        Box::new(|request: &Request| if is_put(request) { written(11) } else { Reaction::Ignore }),
        Box::new(|_| Reaction::Ignore),
    ]);
    let client =
        Client::connect(Options::new([nodes[2].address.clone()]).with_timeout(PATIENT)).unwrap();
    // Connect to the leader first. After a slow dial, the client would send the put to all nodes,
    // and node 2 could respond before the leader has received it.
    client.delete("k").unwrap();
    let reply = client.put("k", "v").unwrap();
    assert_eq!(reply.node, NodeId(2), "the client learns of node 2 from node 3's server hello");
    assert!(2 <= reply.attempts);
    let at_leader = nodes[0].requests.iter().find(is_put).unwrap();
    let at_other = nodes[1].requests.iter().find(is_put).unwrap();
    assert_eq!(at_leader.options.unresponsive_leader, None);
    assert_eq!(
        at_other.options.unresponsive_leader,
        Some(UnresponsiveLeader { id: NodeId(1), term: Term(5), relay: false })
    );
    assert_eq!(write_of(at_leader), write_of(at_other));
}

/// Promise: Automatic failover.
#[test]
fn unresponsive_leader_is_skipped_and_the_next_write_goes_to_the_new_one() {
    let nodes = FakeNode::cluster(vec![Box::new(|_| Reaction::Ignore), Box::new(|_| written(11))]);
    let options = Options::new([nodes[0].address.clone()]).with_timeout(PATIENT);
    let client = Client::connect(options).unwrap();
    assert_eq!(client.put("k", "v").unwrap().node, NodeId(2));
    let stalls = StallWatch::start();
    let second = client.put("k", "w").unwrap();
    // If the machine stalled, node 2 may also have seemed unresponsive.
    let may_ask_again = stalls.stop() > Duration::ZERO;
    assert_eq!(second.node, NodeId(2));
    assert!(second.attempts == 1 || may_ask_again, "{} attempts", second.attempts);
}

#[test]
fn client_follows_a_redirect_to_an_unknown_address() {
    let leader = FakeNode::alone(Box::new(|_| written(11)));
    let hint = MemberAddress { id: NodeId(9), address: leader.address.clone() };
    let follower = FakeNode::alone(Box::new(move |_| {
        reject(RequestError::NotLeader { term: Term(6), leader: Some(hint.clone()) })
    }));
    let options = Options::new([follower.address.clone()]).with_timeout(PATIENT);
    let reply = Client::connect(options).unwrap().put("k", "v").unwrap();
    assert!(2 <= reply.attempts);
    let first = follower.requests.recv().unwrap();
    let second = leader.requests.recv().unwrap();
    assert_eq!(write_of(first).operation, write_of(second).operation);
}

#[test]
fn dropped_client_closes_its_session_and_its_connection() {
    let node = FakeNode::alone(Box::new(|_| written(11)));
    let client = Client::connect(Options::new([node.address.clone()])).unwrap();
    client.put("k", "v").unwrap();
    client.put("k", "w").unwrap();
    drop(client);
    node.ends.recv_timeout(PATIENT).expect("the connection ends");
    let [first, second, last] = received_writes(&node).try_into().unwrap();
    assert_matches!(first.client, ClientId::Ephemeral { .. });
    assert_eq!((first.sequence, first.acknowledged), (Sequence(1), Sequence(1)));
    assert_eq!((second.sequence, second.acknowledged), (Sequence(2), Sequence(2)));
    assert_eq!((last.client, last.sequence), (first.client.clone(), Sequence(3)));
    assert_eq!(last.operation, Operation::CloseSession { client: first.client });
}

#[test]
fn client_dropped_after_an_unknown_outcome_leaves_its_session_open() {
    let node = FakeNode::alone(Box::new(|_| Reaction::Ignore));
    // The timeout is long enough to connect and send the write, but too short to retry on a new
    // connection.
    let options = Options::new([node.address.clone()]).with_timeout(Duration::from_millis(900));
    let client = Client::connect(options).unwrap();
    let error = client.put("k", "v").unwrap_err();
    assert_matches!(error, Error::Unknown { .. }, "{error}");
    drop(client);
    node.ends.recv_timeout(PATIENT).expect("the connection ends");
    assert_eq!(received_writes(&node).len(), 1, "the write alone, no close of its session");
}

#[test]
fn largest_value_reaches_a_slow_node_and_larger_ones_are_not_sent() {
    let node = FakeNode::alone(Box::new(|_| {
        thread::sleep(Duration::from_millis(20)); // simulate a slow node
        written(11)
    }));
    let options = Options::new([node.address.clone()]).with_timeout(PATIENT);
    let client = Client::connect(options).unwrap();
    client
        .compare_and_set(
            "k",
            Some(&vec![1; kvstore::client::MAX_VALUE_BYTES]),
            vec![2; kvstore::client::MAX_VALUE_BYTES],
        )
        .unwrap();
    let larger = vec![0; kvstore::client::MAX_VALUE_BYTES + 1];
    let errors = [
        client.put("k", &larger).unwrap_err(),
        client.compare_and_set("k", Some(&larger), "v").unwrap_err(),
        client.compare_and_set("k", None, &larger).unwrap_err(),
    ];
    assert!(
        errors
            .iter()
            .all(|error| matches!(error, Error::Rejected { reason: Rejection::TooLarge, .. })),
        "{errors:?}"
    );
    assert_eq!(received_writes(&node).len(), 1, "what is too large is not sent");
}

#[test]
fn clones_share_one_session_and_the_last_one_closes_it() {
    let node = FakeNode::alone(Box::new(|_| written(11)));
    let client =
        Client::connect(Options::new([node.address.clone()]).with_timeout(PATIENT)).unwrap();
    let clone = client.clone();
    thread::spawn(move || clone.put("k", "v").unwrap()).join().unwrap();
    client.put("k", "w").unwrap();
    drop(client);
    node.ends.recv_timeout(PATIENT).expect("the connection ends");
    let writes = received_writes(&node);
    assert!(writes.iter().map(|write| write.sequence.0).eq([1, 2, 3]), "{writes:?}");
    assert_eq!(writes[2].operation, Operation::CloseSession { client: writes[0].client.clone() });
}

#[test]
fn call_without_a_response_does_not_block_other_threads() {
    let node = FakeNode::alone(Box::new(|request| match request.body {
        RequestBody::Write(Write { operation: Operation::Delete { .. }, .. }) => Reaction::Ignore,
        _ => written(11),
    }));
    let client =
        Client::connect(Options::new([node.address.clone()]).with_timeout(PATIENT)).unwrap();
    thread::scope(|scope| {
        let ignored = scope.spawn(|| client.with_timeout(Duration::from_millis(900)).delete("k"));
        node.requests.recv().unwrap();
        // The other thread polls at first. This one must take over when the ignored call times out.
        while !ignored.is_finished() {
            assert_eq!(client.put("k", "v").unwrap().attempts, 1);
        }
        assert_matches!(ignored.join().unwrap(), Err(Error::Unknown { .. }));
    });
}

#[test]
fn dial_that_outlasts_its_call_is_completed_in_the_background() {
    let mute = listener();
    let client =
        Client::connect(Options::new([address(&mute)]).with_timeout(Duration::from_millis(100)))
            .unwrap();
    client.get("k").unwrap_err();
    // No call is in progress, so only the background thread can close the connection when its dial
    // times out.
    let (mut connection, _) = mute.accept().unwrap();
    connection.set_read_timeout(Some(PATIENT)).unwrap();
    let mut received = Vec::new();
    connection.read_to_end(&mut received).unwrap();
    assert_eq!(received, kvstore::client::unstable::connection::hello().as_slice());
}
