//! Tests for the hello, requests, and frames that are rejected.

use std::assert_matches;

use kvstore_protocol::peer::RelayRequest;
use kvstore_wire::layout::to_bytes;

use super::*;

/// Returns two encodings of [`request`] by a later release: one with an unknown option, and one with
/// an unknown field at the end of its body.
fn requests_with_an_unknown_field(id: u64) -> [Vec<u8>; 2] {
    /// The offset of the options' length, after the id and the time left.
    const OPTIONS_AT: usize = 12;
    let mut out = Writer::new();
    request(id).encode(&mut out);
    let (head, rest) = out.as_slice().split_at(OPTIONS_AT);
    let body = rest.strip_prefix(&0_u32.to_le_bytes()).expect("the request has no options");
    // The known options come first, and their defaults take eight zero bytes.
    let options = [0, 0, 0, 0, 0, 0, 0, 0, 1];
    [[head, &9_u32.to_le_bytes(), &options, body].concat(), [out.as_slice(), &[1]].concat()]
}

#[test]
fn hello_without_the_current_protocol_version_is_rejected() {
    // A client from before the first release sends an empty hello.
    for (payload, version) in [(&[][..], 0), (&2_u32.to_le_bytes(), 2)] {
        let mut world = World::bootstrapped(1);
        let mut client = world.client(1);
        client.send(FrameKind::ClientHello, |out| out.put(payload));
        client.send_get(1);
        world.settle();
        let rejection = client.receive_reject();
        assert_eq!(rejection.reason, RejectReason::ClusterVersion);
        let expected = format!(
            "the client has protocol version {version}, but this node serves version 1: use a \
             client for kvstore {}",
            env!("CARGO_PKG_VERSION")
        );
        assert_eq!(rejection.message, expected);
        assert_eq!(world.inbound(1), []);
    }
}

#[test]
fn client_connects_sends_a_request_and_receives_the_response() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_get(5);
    world.settle();
    let inbound = world.inbound(1);
    assert_matches!(&inbound[..], [Inbound::Request(from, get)] if *from == name && get.id == 5);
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
fn denial_is_explained_only_to_a_client_that_has_asked() {
    let explained = ResponseBody::Denied("why".to_owned());
    let plain = ResponseBody::Error(kvstore_protocol::client::users::AuthError::DENIED.into());
    // The first hello is that of release 0.6.
    for (hello, expected) in [(&[1, 0, 0, 0][..], plain), (&[1, 0, 0, 0, 1], explained.clone())] {
        let mut world = World::bootstrapped(1);
        let mut client = world.client(1);
        client.send(FrameKind::ClientHello, |out| out.put(hello));
        client.send_get(1);
        world.settle();
        let Inbound::ClientHello(name, _) = world.inbound(1)[0] else { panic!("no hello") };
        let denial = Response { body: explained.clone(), ..response(1, 0) };
        world.node(1).bus.reply(name, &denial);
        world.node(1).bus.stream(name, &denial);
        world.settle();
        let frames = client.receive().into_iter();
        let bodies = frames.map(|frame| Response::decode(frame.payload).unwrap().body);
        assert_eq!(Vec::from_iter(bodies), [expected.clone(), expected]);
    }
}

#[test]
fn large_request_directly_after_the_hello_is_accepted() {
    let mut world = World::bootstrapped(1);
    let mut client = world.client(1);
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |out| ClientHello::CURRENT.encode(out));
    let body = RequestBody::Get { key: Bytes::from(vec![7; 4096]), stale: true };
    let request = Request { id: 1, time_left_ms: 0, options: Default::default(), body };
    frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
    client.send_bytes(&out.into_bytes());
    world.settle();
    assert_matches!(world.inbound(1)[..], [Inbound::ClientHello(..), Inbound::Request(..)]);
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
    let request = Request { id: 8, time_left_ms: 0, options: Default::default(), body };
    client.send(FrameKind::Request, |out| request.encode(out));
    client.send_get(9);
    world.settle();
    let responses: Vec<Response> = client
        .receive()
        .into_iter()
        .map(|frame| Response::decode(frame.payload).unwrap())
        .collect();
    assert_eq!((responses[0].id, responses[1].id), (7, 8));
    assert_matches!(responses[0].body, ResponseBody::Error(RequestError::Malformed(_)));
    assert_matches!(responses[1].body, ResponseBody::Error(RequestError::TooLarge(_)));
    assert_matches!(&world.inbound(1)[..], [Inbound::Request(_, request)] if request.id == 9);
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
fn request_with_an_unknown_field_is_unsupported_and_the_connection_stays_open() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    for payload in requests_with_an_unknown_field(7) {
        client.send(FrameKind::Request, |out| out.put(&payload));
        client.send_get(8);
        world.settle();
        assert_eq!(world.inbound(1), [Inbound::Request(name, request(8))]);
        world.node(1).bus.reply(name, &response(8, 3));
        world.node(1).bus.flush();
        let frames = client.receive().into_iter();
        let responses = Vec::from_iter(frames.map(|it| Response::decode(it.payload).unwrap()));
        let [Response { id: 7, body: ResponseBody::Error(error), .. }, served] = &responses[..]
        else {
            panic!("{responses:?}")
        };
        assert_matches!(error, RequestError::Unsupported(_));
        assert_eq!(*served, response(8, 3));
    }
}

#[test]
fn relayed_request_with_an_unknown_field_is_unsupported_and_keeps_the_link() {
    let relayed =
        RelayRequest { boot: BootNumber(1), account: Account::ANONYMOUS, request: Ok(request(7)) };
    let known = to_bytes(&PeerMessage::RelayRequest(Box::new(relayed)));
    let head = known.strip_suffix(&to_bytes(&request(7))[..]).expect("the request comes last");
    let mut world = World::bootstrapped(2);
    let link = world.node(2).bus.link(member(1)).unwrap();
    for payload in requests_with_an_unknown_field(7) {
        let message = [head, &payload].concat();
        world.node(2).bus.connections.queue(link, FrameKind::Message, |out| out.put(&message));
        world.node(2).bus.send(member(1), &heartbeat(1));
        world.node(2).bus.flush();
        world.settle();
        let inbound = world.inbound(1);
        let [Inbound::Message(_, PeerMessage::RelayRequest(relayed)), next] = &inbound[..] else {
            panic!("{inbound:?}")
        };
        let undecoded = relayed.request.as_ref().unwrap_err();
        assert_eq!(undecoded.id, 7);
        assert_matches!(undecoded.rejection, RequestError::Unsupported(_), "{undecoded:?}");
        assert_eq!(*next, Inbound::Message(member(2), heartbeat(1)));
    }
    assert_eq!(world.node(2).bus.link(member(1)), Some(link));
}

#[test]
fn entry_from_a_newer_version_stops_the_node_and_is_not_delivered() {
    let mut newer = cluster_of(&[1, 2]);
    newer.cluster_version = VersionRange::SUPPORTED.highest + 1;
    let unknown = Payload::Command(Bytes::from_static(b"\xff"));
    for (payload, hint) in
        [(Payload::Configuration(newer), "install kvstore 0.8"), (unknown, "use the kvstore")]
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
        assert_matches!(&inbound[0], Inbound::Unfit(reported) if reported.contains(hint),
            "{inbound:?}");
        assert!(inbound.iter().all(|inbound| !matches!(inbound, Inbound::Message(..))));
    }
}
