//! Tests for the hello, requests, and frames that are rejected.

use super::*;

#[test]
fn client_connects_sends_a_request_and_receives_the_response() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_get(5);
    world.settle();
    let inbound = world.inbound(1);
    assert!(matches!(&inbound[..], [Inbound::Request(from, get)] if *from == name && get.id == 5));
    world.node(1).bus.reply(name, &response(5, 3));
    world.node(1).bus.flush();
    assert_eq!(client.receive()[0].kind, FrameKind::Response);
    drop(client);
    world.settle();
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
    world.node(1).bus.reply(name, &response(6, 3));
    assert_eq!(world.node(1).bus.connections.len(), 0);
}

#[test]
fn large_request_directly_after_the_hello_is_accepted() {
    let mut world = World::bootstrapped(1);
    let mut client = world.client(1);
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |_| {});
    let body = RequestBody::Get { key: Bytes::from(vec![7; 4096]), stale: true };
    let request = Request { id: 1, time_left_ms: 0, unresponsive_leader: None, body };
    frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
    client.send_bytes(&out.into_bytes());
    world.settle();
    assert!(matches!(world.inbound(1)[..], [Inbound::ClientHello(..), Inbound::Request(..)]));
}

#[test]
fn malformed_request_gets_an_error_and_the_connection_stays_open() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    client.send(FrameKind::Request, |out| {
        out.u64(7);
        out.put(b"nonsense");
    });
    let body = RequestBody::Get { key: Bytes::from(vec![7; 4097]), stale: true };
    let request = Request { id: 8, time_left_ms: 0, unresponsive_leader: None, body };
    client.send(FrameKind::Request, |out| request.encode(out));
    client.send_get(9);
    world.settle();
    let responses: Vec<Response> = client
        .receive()
        .into_iter()
        .map(|frame| Response::decode(frame.payload).unwrap())
        .collect();
    assert_eq!((responses[0].id, responses[1].id), (7, 8));
    assert!(matches!(responses[0].body, ResponseBody::Error(RequestError::Malformed(_))));
    assert!(matches!(responses[1].body, ResponseBody::Error(RequestError::TooLarge(_))));
    assert!(matches!(&world.inbound(1)[..], [Inbound::Request(_, request)] if request.id == 9));
}

#[test]
fn oversized_frame_is_rejected_and_the_client_is_reported_gone_once() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    let mut out = Writer::new();
    frame::encode(FrameKind::Request, &mut out, |_| {});
    let mut bytes = out.into_bytes().to_vec();
    bytes[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    bytes.extend([7; 1000]);
    client.send_bytes(&bytes);
    world.settle();
    assert_eq!(client.rejection(), RejectReason::FrameTooLarge);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
    world.pass(1_100);
    client.receive();
    assert!(client.is_closed);
    assert_eq!(world.inbound(1), []);
}

#[test]
fn rejection_reaches_a_client_that_has_half_closed() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    client.receive();
    for client in [&mut world.client(1), &mut client] {
        client.send(FrameKind::ServerHello, |_| {});
        client.socket.close_half();
        world.settle();
        assert_eq!(client.rejection(), RejectReason::Malformed);
    }
}

#[test]
fn unknown_protocol_is_closed_without_a_response() {
    let mut world = World::bootstrapped(1);
    let mut client = world.client(1);
    client.send_bytes(b"helo example.org\r\n");
    world.settle();
    assert_eq!(client.receive(), []);
    assert!(client.is_closed);
}

#[test]
fn unexpected_frame_kind_is_rejected_before_and_after_the_hello() {
    let mut world = World::bootstrapped(1);
    let mut unknown = world.client(1);
    unknown.send_get(1);
    let (mut client, _) = world.connected(1);
    client.send(FrameKind::Message, |out| heartbeat(1).encode(out));
    world.settle();
    assert_eq!(unknown.rejection(), RejectReason::Malformed);
    assert_eq!(client.rejection(), RejectReason::Malformed);
}

#[test]
fn malformed_message_closes_the_link_without_a_panic() {
    let mut world = World::bootstrapped(2);
    let link = world.node(2).bus.link(member(1)).unwrap();
    world.node(2).bus.connections.queue(link, FrameKind::Message, |out| out.put(b"\xff\xff"));
    world.node(2).bus.flush();
    world.settle();
    assert_eq!(world.inbound(1)[0], Inbound::LinkDown(member(2)));
}

#[test]
fn relayed_step_of_a_live_move_is_dropped_and_keeps_the_link() {
    use kvstore_core::types::account::Account;
    use kvstore_core::types::{ClientId, Sequence};
    use kvstore_protocol::client::{Operation, Write};
    use kvstore_protocol::peer::RelayRequest;

    let write = Write {
        client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: 1 },
        sequence: Sequence(1),
        acknowledged: Sequence(1),
        operation: Operation::SetHistoryAge { max_age_ms: 0 },
    };
    let request = Request { body: RequestBody::Write(write), ..request(1) };
    let relayed = RelayRequest { boot: BootNumber(1), account: Account::ANONYMOUS, request };
    let mut out = Writer::new();
    PeerMessage::RelayRequest(Box::new(relayed)).encode(&mut out);
    // This build cannot encode a step, so replace the type of the operation, 11, by that of a step.
    let mut bytes = out.into_bytes().to_vec();
    *bytes.iter_mut().rfind(|byte| **byte == 11).unwrap() = 12;

    let mut world = World::bootstrapped(2);
    let link = world.node(2).bus.link(member(1)).unwrap();
    world.node(2).bus.connections.queue(link, FrameKind::Message, |out| out.put(&bytes));
    world.node(2).bus.flush();
    world.settle();
    assert_eq!(world.inbound(1), []);
}

#[test]
fn entry_from_a_newer_version_stops_the_node_and_is_not_delivered() {
    let mut newer = cluster_of(&[1, 2]);
    newer.cluster_version = VersionRange::SUPPORTED.highest + 1;
    let unknown = Payload::Command(Bytes::from_static(b"\xff"));
    for (payload, hint) in
        [(Payload::Configuration(newer), "install kvstore 0.4"), (unknown, "use the kvstore")]
    {
        let entries = vec![Entry::new(LogIndex(2), Term(1), ClusterTime::ZERO, payload)];
        let prev_log_index = LogIndex(1);
        let prev_log_term = Term(0);
        let term = Term(1);
        let append = AppendEntries {
            term,
            prev_log_index,
            prev_log_term,
            entries,
            leader_commit: LogIndex(1),
        };
        let mut world = World::bootstrapped(2);
        world.node(2).bus.send(member(1), &PeerMessage::Raft(Message::AppendEntries(append)));
        world.node(2).bus.flush();
        world.settle();
        let inbound = world.inbound(1);
        assert!(
            matches!(&inbound[0], Inbound::Unfit(reported) if reported.contains(hint)),
            "{inbound:?}"
        );
        assert!(inbound.iter().all(|inbound| !matches!(inbound, Inbound::Message(..))));
    }
}
