//! Tests for client connections: the handshake, requests, rejections and limits.

use kvstore_core::raft::AppendEntries;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_core::wire::entry::{Entry, Payload};

use super::*;
use crate::server::clients::SOFT_OUTPUT_BYTES;

/// The ID of an imaginary client, used to fill the shared memory pools.
const ELSEWHERE: ConnectionId = ConnectionId { generation: u32::MAX, slot: u32::MAX };

#[test]
fn client_connects_sends_a_request_and_receives_the_response() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_get(5);
    world.settle();
    let inbound = world.inbound(1);
    assert!(
        matches!(&inbound[..], [Inbound::Request(from, request)] if *from == name && request.id == 5)
    );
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
fn entry_from_a_newer_version_stops_the_node_and_is_not_delivered() {
    let mut newer = cluster_of(&[1, 2]);
    newer.cluster_version = VersionRange::SUPPORTED.highest + 1;
    let unknown = Payload::Command(Bytes::from_static(b"\xff"));
    for (payload, hint) in
        [(Payload::Configuration(newer), "install kvstore 0.3"), (unknown, "use the kvstore")]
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

#[test]
fn client_over_the_limit_is_rejected_until_another_disconnects() {
    let mut world = World::bootstrapped(1);
    let first = world.connected(1);
    let _second = world.connected(1);
    let mut third = world.client(1);
    third.send(FrameKind::ClientHello, |_| {});
    world.settle();
    assert_eq!(third.rejection(), RejectReason::Busy);
    drop(first);
    world.settle();
    world.inbound(1);
    world.connected(1);
}

#[test]
fn connections_without_a_hello_are_evicted_and_time_out() {
    let mut world = World::bootstrapped(1);
    let mut idle: Vec<TestClient> = (0..10).map(|_| world.client(1)).collect();
    world.settle();
    let mut open = 0;
    for client in &mut idle {
        client.receive();
        open += usize::from(!client.is_closed);
    }
    assert_eq!(open, LIMITS.unknown);
    world.pass(2_001);
    for client in &mut idle {
        client.receive();
        assert!(
            client.is_closed,
            "a connection without a hello is closed after the handshake timeout"
        );
    }
}

#[test]
fn closing_connections_count_against_the_unknown_limit() {
    let mut world = World::bootstrapped(1);
    let mut rejected = Vec::new();
    for _ in 0..10 {
        let (mut client, _) = world.connected(1);
        client.send(FrameKind::PeerHello, |_| {});
        world.settle();
        rejected.push(client);
    }
    assert_eq!(world.node(1).bus.connections.len(), LIMITS.unknown);
}

#[test]
fn incomplete_frame_times_out() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_bytes(b"KV\x01\x06");
    world.pass(9_000);
    assert_eq!(world.inbound(1), []);
    world.pass(1_001);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn briefly_idle_client_stays_connected() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    world.pass(30_000);
    client.send_get(1);
    world.settle();
    assert!(matches!(world.inbound(1)[..], [Inbound::Request(..)]));
}

#[test]
fn client_that_does_not_read_responses_is_paused_and_then_closed() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    world.node(1).bus.reply(name, &response(1, SOFT_OUTPUT_BYTES + (300 << 10)));
    world.node(1).bus.flush();
    client.send_get(2);
    world.settle();
    assert_eq!(world.inbound(1), [], "the client is not read while its responses are unsent");
    for _ in 0..10 {
        client.receive();
        world.settle();
    }
    assert!(
        matches!(world.inbound(1)[..], [Inbound::Request(..)]),
        "reading resumes once the responses are sent"
    );
    world.node(1).bus.reply(name, &response(2, 1 << 20));
    world.node(1).bus.flush();
    world.pass(2 * 10_000);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn client_that_reads_responses_slowly_stays_connected() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    world.node(1).bus.reply(name, &response(1, SOFT_OUTPUT_BYTES));
    world.node(1).bus.flush();
    for _ in 0..8 {
        world.pass(4_000);
        client.socket.read(&mut [0; 100_000]).unwrap();
    }
    assert_eq!(world.inbound(1), [], "each read resets the 10 s stall timeout");
}

#[test]
fn client_that_always_has_a_partial_frame_but_makes_progress_stays_connected() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    let mut out = Writer::new();
    frame::encode(FrameKind::Request, &mut out, |out| request(1).encode(out));
    let bytes = out.into_bytes();
    client.send_bytes(&bytes[..20]);
    for _ in 0..8 {
        world.pass(4_000);
        client.send_bytes(&bytes[20..]);
        client.send_bytes(&bytes[..20]);
    }
    let inbound = world.inbound(1);
    assert!(inbound.iter().all(|inbound| matches!(inbound, Inbound::Request(..))), "{inbound:?}");
}

#[test]
fn client_waiting_for_a_response_is_not_idle() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_get(1);
    world.pass(1);
    world.inbound(1).clear();
    for _ in 0..3 {
        world.now += Duration::from_secs(601);
        world.pass(1);
    }
    assert_eq!(world.inbound(1), []);
    world.node(1).bus.reply(name, &response(1, 1));
    world.now += Duration::from_secs(1_200);
    world.pass(1);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn client_is_closed_after_ten_minutes_without_a_request() {
    let mut world = World::bootstrapped(1);
    let (_idle, idle_name) = world.connected(1);
    let (mut busy, busy_name) = world.connected(1);
    world.now += Duration::from_secs(599);
    busy.send_get(1);
    world.pass(1);
    world.inbound(1).clear();
    world.node(1).bus.reply(busy_name, &response(1, 1));
    world.now += Duration::from_secs(2);
    world.pass(1);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(idle_name)]);
    world.now += Duration::from_secs(1200);
    world.pass(1);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(busy_name)]);
}

#[test]
fn client_at_the_request_limit_is_paused_until_half_are_complete() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    client.send_get(0); // Keeps the request limit from falling on a multiple of the turn's budget.
    world.settle();
    (1..1_500).for_each(|id| client.send_get(id));
    world.pass(20);
    assert_eq!(world.inbound(1).len(), 1_024);
    assert_eq!(
        world.node(1).bus.ready_clients(),
        0,
        "a paused client does not keep the loop awake"
    );
    for id in 0..512 {
        world.node(1).bus.reply(name, &response(id, 1));
    }
    world.node(1).bus.flush();
    world.pass(20);
    assert_eq!(world.inbound(1).len(), 0);
    world.node(1).bus.reply(name, &response(512, 1));
    world.node(1).bus.flush();
    world.pass(20);
    assert_eq!(world.inbound(1).len(), 1_500 - 1_024);
}

#[test]
fn withheld_responses_are_all_delivered_in_order() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    for id in 0..=24 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let mut ids = Vec::new();
    while ids.len() <= 24 {
        let queued = world.node(1).bus.resources();
        let queued = queued.iter().find(|resource| resource.name == "client_output_bytes").unwrap();
        assert!(queued.used <= (3 << 20), "{} bytes are unsent", queued.used);
        let before = ids.len();
        for _ in 0..1000 {
            world.settle();
            let frames = client.receive().into_iter();
            ids.extend(frames.map(|frame| Response::decode(frame.payload).unwrap().id));
            if ids.len() > before {
                break;
            }
        }
        assert!(ids.len() > before, "no more responses arrived after the first {before}");
    }
    assert!(ids.into_iter().eq(0..=24));
    client.send_get(1);
    world.settle();
    assert_eq!(world.inbound(1).len(), 1, "the client is read again");
}

#[test]
fn responses_over_the_withheld_limit_become_busy_errors() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    (0..100).for_each(|id| client.send_get(id));
    world.settle();
    for id in 0..100 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let resource = |world: &mut World, name: &str| {
        let resources = world.node(1).bus.resources();
        resources.into_iter().find(|resource| resource.name == name).unwrap()
    };
    let withheld = resource(&mut world, "client_withheld_bytes");
    assert!(withheld.used > withheld.limit / 2 && withheld.used <= withheld.limit, "{withheld:?}");
    let mut ids = Vec::new();
    let mut busy = 0;
    while ids.len() < 100 {
        world.settle();
        for frame in client.receive() {
            let response = Response::decode(frame.payload).unwrap();
            ids.push(response.id);
            busy +=
                usize::from(matches!(response.body, ResponseBody::Error(RequestError::Busy(_))));
        }
    }
    assert!(ids.into_iter().eq(0..100));
    assert!((30..40).contains(&busy), "{busy} responses were Busy");
    for name in ["client_withheld_bytes", "all_clients_withheld_bytes", "client_requests"] {
        assert_eq!(resource(&mut world, name).used, 0, "{name}");
    }
}

/// Returns a node with the smallest budget, and `count` clients of it.
pub(super) fn small_node(count: usize) -> (World, Vec<(TestClient, ClientConnection)>) {
    let limits = Limits { clients: count, budget: Budget::for_memory(0), ..LIMITS };
    let mut world = World { limits, ..World::new() }.bootstrap(1);
    let clients = (0..count).map(|_| world.connected(1)).collect();
    (world, clients)
}

/// Reads until `count` responses have arrived, and returns their bodies.
fn read_responses(world: &mut World, client: &mut TestClient, count: usize) -> Vec<ResponseBody> {
    let mut bodies = Vec::new();
    while bodies.len() < count {
        assert!(!client.is_closed, "the connection was closed after {} responses", bodies.len());
        world.settle();
        bodies.extend(
            client.receive().into_iter().map(|frame| Response::decode(frame.payload).unwrap().body),
        );
    }
    bodies
}

#[test]
fn write_response_over_the_withheld_limit_is_sent_or_retried_but_never_rejected() {
    let (mut world, mut clients) = small_node(1);
    let (client, name) = &mut clients[0];
    let bus = &mut world.node(1).bus;
    // The first response fills the output buffer, and the next four use up the limit on withheld
    // responses.
    bus.reply(*name, &response(0, 1 << 20));
    (1..5).for_each(|id| bus.reply(*name, &response(id, (1 << 20) - 64)));
    let small = ResponseBody::Written { outcome: Outcome::Done, cached: false };
    let outcome = Outcome::Mismatch { current: Some(vec![7; 1000].into()), truncated: false };
    for body in [small.clone(), ResponseBody::Written { outcome, cached: false }] {
        bus.reply(*name, &Response { body, ..response(5, 0) });
    }
    let bodies = read_responses(&mut world, client, 7);
    assert_eq!(bodies[5..], [small, ResponseBody::Error(RequestError::LeadershipLost)]);
}

/// Returns a request of more than `bytes` bytes that the message bus itself responds to, because it
/// is malformed.
fn large_frame(bytes: usize) -> Writer {
    let mut frame = Writer::new();
    frame::encode(FrameKind::Request, &mut frame, |out| {
        request(1).encode(out);
        out.put(&vec![0; bytes]);
    });
    frame
}

/// The frames add up to more than the node's memory for input, and all arrive at the same pace.
#[test]
fn large_frames_over_the_input_limit_take_turns_and_close_no_connection() {
    for (count, bytes, step) in [(12, 1 << 20, 40_000), (600, 20_000, 4_000)] {
        let (mut world, mut clients) = small_node(count);
        let frame = large_frame(bytes);
        let mut unsent = vec![frame.as_slice(); count];
        let mut responses = 0;
        for _ in 0..2000 {
            for ((client, _), unsent) in clients.iter_mut().zip(&mut unsent) {
                if !unsent.is_empty() {
                    *unsent = &unsent
                        [client.socket.write(&unsent[..unsent.len().min(step)]).unwrap_or(0)..];
                }
            }
            if !world.turn_of(0) && world.node(1).bus.ready_clients() == 0 {
                break;
            }
        }
        clients.iter_mut().for_each(|(client, _)| responses += client.receive().len());
        assert_eq!((world.inbound(1), responses), (vec![], count));
    }
}

#[test]
fn frame_waits_without_spinning_and_gets_the_turn_from_a_client_that_trickles() {
    let (mut world, mut clients) = small_node(2);
    for chunk in large_frame(3 << 20).as_slice()[..2_900_000].chunks(50_000) {
        clients[0].0.send_bytes(chunk);
        (0..3).for_each(|_| _ = world.turn_of(0));
    }
    clients[1].0.send_bytes(large_frame(40_000).as_slice());
    let mut trickle = |world: &mut World, millis: u64| {
        for _ in 0..millis / 40 {
            clients[0].0.send_bytes(&[0]);
            world.pass(40);
        }
        clients[1].0.receive().len()
    };
    assert_eq!((trickle(&mut world, 900), world.node(1).bus.ready_clients()), (0, 0));
    assert_eq!((trickle(&mut world, 200), world.inbound(1)), (1, vec![]));
}

#[test]
fn client_that_has_stopped_reading_is_closed_when_a_response_needs_its_memory() {
    let (mut world, mut clients) = small_node(5);
    let (mut healthy, name) = clients.pop().unwrap();
    clients.iter().for_each(|(_, name)| world.node(1).bus.reply(*name, &response(1, 1_150_000)));
    for (millis, closed) in [(900, 0), (200, 1)] {
        world.pass(millis);
        world.node(1).bus.reply(name, &response(1, 1_500_000));
        let is_served =
            matches!(read_responses(&mut world, &mut healthy, 1)[..], [ResponseBody::Value(_)]);
        assert_eq!((usize::from(is_served), world.inbound(1).len()), (closed, closed));
    }
}

#[test]
fn large_responses_over_the_output_limit_become_busy_errors_and_close_no_connection() {
    let (mut world, mut clients) = small_node(8);
    clients.iter().for_each(|(_, name)| world.node(1).bus.reply(*name, &response(1, 1 << 20)));
    let bodies = clients.iter_mut().flat_map(|(client, _)| read_responses(&mut world, client, 1));
    let is_busy: Vec<bool> =
        bodies.map(|body| matches!(body, ResponseBody::Error(RequestError::Busy(_)))).collect();
    assert_eq!(is_busy, [false, false, false, false, true, true, true, true]);
    assert_eq!(world.inbound(1), []);
}

#[test]
fn flush_to_clients_is_limited_and_continues_in_order() {
    const RESPONSE_BYTES: usize = 200 << 10;
    let mut world = World { limits: Limits { clients: 50, ..LIMITS }, ..World::new() }.bootstrap(2);
    let mut clients: Vec<(TestClient, ClientConnection)> =
        (0..50).map(|_| world.connected(1)).collect();
    for (id, (client, name)) in clients.iter_mut().enumerate() {
        client.receive();
        world.node(1).bus.reply(*name, &response(id as u64, RESPONSE_BYTES));
    }
    world.node(1).bus.send(member(2), &heartbeat(7));
    let mut answered = Vec::new();
    for flush in 0..3 {
        assert!(world.node(1).bus.has_work());
        world.node(1).bus.flush();
        let before = answered.len();
        for (client, _) in &mut clients {
            let frames = client.receive().into_iter();
            answered.extend(frames.map(|frame| Response::decode(frame.payload).unwrap().id));
        }
        let share = (4 << 20) / RESPONSE_BYTES;
        assert!(flush == 2 || (answered.len() - before).abs_diff(share) <= 1, "{answered:?}");
    }
    assert!(answered.into_iter().eq(0..50));
    assert!(!world.node(1).bus.has_work());
    let turn_of_the_other = 1;
    world.turn_of(turn_of_the_other);
    assert_eq!(
        world.inbound(2),
        [Inbound::Message(member(1), heartbeat(7))],
        "output to nodes does not wait for clients"
    );
}

#[test]
fn input_of_incomplete_frames_is_counted_until_they_are_complete_or_closed() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    let used = |world: &mut World| {
        let resources = world.node(1).bus.resources();
        resources.iter().find(|resource| resource.name == "all_clients_input_bytes").unwrap().used
    };
    let mut out = Writer::new();
    frame::encode(FrameKind::Request, &mut out, |out| request(1).encode(out));
    let bytes = out.into_bytes();
    client.send_bytes(&bytes[..20]);
    world.settle();
    assert_eq!(used(&mut world), 20);
    client.send_bytes(&bytes[20..]);
    world.settle();
    assert_eq!(used(&mut world), 0);
    client.send_bytes(&bytes[..20]);
    world.settle();
    drop(client);
    world.settle();
    assert_eq!(used(&mut world), 0);
}

#[test]
fn partial_frame_is_timed_from_its_first_byte() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    let id = ConnectionId::from_u64(name.0);
    let partial = |world: &mut World| world.node(1).bus.clients.partial_frame(id).unwrap();
    client.send_bytes(b"KV\x01");
    world.settle();
    let began = world.now;
    assert_eq!(partial(&mut world), (began, 3));
    world.pass(50);
    client.send_bytes(b"\x06");
    world.settle();
    assert_eq!(
        partial(&mut world),
        (began, 4),
        "the frame keeps the arrival time of its first byte"
    );
    let mut out = Writer::new();
    frame::encode(FrameKind::Request, &mut out, |out| request(1).encode(out));
    let rest = out.into_bytes().split_off(4);
    world.pass(50);
    client.send_bytes(&rest);
    client.send_bytes(b"KV");
    world.settle();
    assert_eq!(partial(&mut world), (world.now, 2), "the next frame has a new arrival time");
}

#[test]
fn withheld_responses_are_released_when_the_client_disconnects() {
    let mut world = World::bootstrapped(1);
    let (client, name) = world.connected(1);
    for id in 0..10 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let withheld = |world: &mut World| {
        let resources = world.node(1).bus.resources();
        resources
            .iter()
            .find(|resource| resource.name == "all_clients_withheld_bytes")
            .unwrap()
            .used
    };
    assert!(withheld(&mut world) > 0);
    drop(client);
    world.settle();
    assert_eq!(withheld(&mut world), 0);
}

#[test]
fn link_has_a_higher_output_limit_than_a_client() {
    let mut world = World::bootstrapped(2);
    let link = world.node(1).bus.link(member(2)).unwrap();
    world
        .node(1)
        .bus
        .connections
        .queue(link, FrameKind::Message, |out| out.put(&vec![0; LIMITS.client_output_bytes]));
    world.node(1).bus.settle();
    assert_eq!(world.node(1).bus.link(member(2)), Some(link));
    world
        .node(1)
        .bus
        .connections
        .queue(link, FrameKind::Message, |out| out.put(&vec![0; LIMITS.peer_output_bytes]));
    world.node(1).bus.settle();
    assert_ne!(world.node(1).bus.link(member(2)), Some(link), "a link's output is limited too");
}

/// Pretends that other connections of `account` have buffered `bytes` of input, in frames of a
/// usual size.
fn use_input_elsewhere(world: &mut World, account: Account, bytes: usize) {
    const FRAME_BYTES: usize = 1 << 20;
    for (generation, used) in (0..).zip((0..bytes).step_by(FRAME_BYTES)) {
        let id = ConnectionId { generation, ..ELSEWHERE };
        world.node(1).bus.clients.input_pool().update(
            account,
            id,
            &mut 0,
            FRAME_BYTES.min(bytes - used),
        );
    }
}

#[test]
fn client_with_the_oldest_partial_frame_is_evicted_when_the_input_pool_is_full() {
    let mut world = World::bootstrapped(1);
    let (mut slow, slow_name) = world.connected(1);
    let (mut quick, _) = world.connected(1);
    slow.send_bytes(b"KV");
    world.pass(1);
    quick.send_bytes(b"K");
    world.settle();
    use_input_elsewhere(&mut world, Account::ANONYMOUS, LIMITS.budget.input_bytes - 3);
    world.settle();
    assert_eq!(world.inbound(1), [], "the input pool is exactly full");
    quick.send_bytes(b"V");
    world.settle();
    assert_eq!(world.inbound(1), [Inbound::ClientGone(slow_name)]);
}

#[test]
fn unidentified_connections_do_not_evict_clients_or_links() {
    let mut world = World::bootstrapped(2);
    let (mut first, _) = world.connected(1);
    let (mut second, _) = world.connected(1);
    let _idle: Vec<TestClient> = (0..10).map(|_| world.client(1)).collect();
    world.settle();
    assert_eq!(world.inbound(1), [], "neither clients nor the link to node 2 are lost");
    for client in [&mut first, &mut second] {
        client.receive();
        assert!(!client.is_closed);
    }
}

#[test]
fn withheld_responses_of_all_clients_share_a_limit() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    // Pretend that responses to other clients use the rest of the memory for withheld responses.
    let others = LIMITS.budget.withheld_bytes - response(0, 1 << 20).body.payload_bytes();
    world.node(1).bus.clients.withheld_pool().update(Account::ANONYMOUS, ELSEWHERE, &mut 0, others);
    for id in 0..3 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let mut responses = Vec::new();
    while responses.len() < 3 {
        world.settle();
        responses.extend(
            client.receive().into_iter().map(|frame| Response::decode(frame.payload).unwrap()),
        );
    }
    let is_busy =
        |reply: &Response| matches!(reply.body, ResponseBody::Error(RequestError::Busy(_)));
    let busy: Vec<bool> = responses.iter().map(is_busy).collect();
    assert_eq!(
        busy,
        [false, false, true],
        "the first response is sent, the second just fits, and the third does not"
    );
    assert_eq!(world.node(1).bus.clients.withheld_pool().sum(), others);
}

#[test]
fn paused_client_that_disconnects_is_removed_and_its_output_released() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    world.node(1).bus.reply(name, &response(1, SOFT_OUTPUT_BYTES + (300 << 10)));
    client.send_get(2);
    world.settle();
    assert_eq!(world.inbound(1), [], "the client is not read while its responses are unsent");
    assert!(world.node(1).bus.clients.output_bytes() > 0);
    drop(client);
    world.settle();
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
    assert_eq!(world.node(1).bus.clients.output_bytes(), 0);
}

#[test]
fn reset_of_a_client_at_the_request_limit_is_noticed_immediately() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    (0..1_100).for_each(|id| client.send_get(id));
    world.pass(20);
    assert_eq!(world.inbound(1).len(), 1_024);
    world.network.reset(world.network.pipes() - 1);
    world.settle();
    assert_eq!(
        world.inbound(1),
        [Inbound::ClientGone(name)],
        "the reset is noticed although 76 requests are unread"
    );
}

#[test]
fn response_does_not_overtake_withheld_responses() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    for id in 0..2 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let queued = |world: &mut World| {
        let id = ConnectionId::from_u64(name.0);
        world.node(1).bus.connections.get(id).unwrap().stream.unsent()
    };
    let mut responses = Vec::new();
    while queued(&mut world) > SOFT_OUTPUT_BYTES {
        world.settle();
        responses.extend(client.receive());
    }
    world.node(1).bus.reply(name, &response(2, 1));
    while responses.len() < 3 {
        world.settle();
        responses.extend(client.receive());
    }
    let ids = responses.into_iter().map(|frame| Response::decode(frame.payload).unwrap().id);
    assert!(ids.eq(0..3));
}

#[test]
fn flushing_and_closing_many_clients_is_spread_over_several_turns() {
    const CROWD: usize = 3_000;
    let mut world =
        World { limits: Limits { clients: CROWD, unknown: 256, ..LIMITS }, ..World::new() }
            .bootstrap(1);
    let mut clients: Vec<(TestClient, ClientConnection)> =
        (0..CROWD).map(|_| world.connected(1)).collect();
    for (client, name) in &mut clients {
        client.receive();
        world.node(1).bus.reply(*name, &response(1, 1));
    }
    world.node(1).bus.flush();
    let answered =
        clients.iter_mut().filter_map(|(client, _)| (!client.receive().is_empty()).then_some(()));
    assert_eq!(answered.count(), 1_024, "one flush writes to at most 1,024 clients");
    assert!(world.node(1).bus.has_work());
    (0..2).for_each(|_| world.node(1).bus.flush());
    assert!(!world.node(1).bus.has_work());
    for (_, name) in &clients {
        world.node(1).bus.end(ConnectionId::from_u64(name.0), CloseCause::Local("tested"));
    }
    while world.node(1).bus.next_inbound().is_some() {}
    for is_done in [false, false, true] {
        world.node(1).bus.reap();
        assert_eq!(!world.node(1).bus.has_work(), is_done);
    }
}

#[test]
fn closing_a_client_releases_its_withheld_responses_once() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    // The first response fills the output buffer, so the others are held back. Frames of watches
    // are never withheld, so the connection is closed when they exceed the limit on its output.
    for id in 0..3 {
        world.node(1).bus.reply(name, &response(id, 1 << 20));
    }
    let bus = &mut world.node(1).bus;
    let mut others = 0;
    let free = LIMITS.budget.withheld_bytes - bus.clients.withheld_pool().sum();
    bus.clients.withheld_pool().update(Account::ANONYMOUS, ELSEWHERE, &mut others, free);
    (3..10).for_each(|id| bus.stream(name, &response(id, 1 << 20)));
    // The socket drains before the connection is closed.
    let id = ConnectionId::from_u64(name.0);
    while bus.connections.flush(id) > 0 {
        client.receive();
        bus.on_event(id, Readiness { writable: true, ..Readiness::default() });
    }
    bus.flush();
    assert_eq!(bus.clients.withheld_pool().sum(), others);
    world.settle();
    assert_eq!(world.inbound(1), [Inbound::ClientDrained(name), Inbound::ClientGone(name)]);
}

#[test]
fn identity_that_holds_most_input_loses_a_connection_although_another_is_slower() {
    let mut world = World { ca: Some(TestCa::new()), ..World::new() }.bootstrap(1);
    let mut connect = |name: &str, partial_frame: &[u8]| {
        let mut client = world.tls_client(1, name);
        client.send(FrameKind::ClientHello, |_| {});
        client.stream.output().put(partial_frame);
        world.talk(&mut client);
        world.pass(1);
        let Some(Inbound::ClientHello(name, account)) = world.inbound(1).pop() else {
            panic!("expected a client hello")
        };
        (client, name, account)
    };
    let (mut alice, ..) = connect("alice", b"K");
    let (_mallory, name, account) = connect("mallory", b"K");
    use_input_elsewhere(&mut world, account, LIMITS.budget.input_bytes - 2);
    alice.stream.output().put(b"V");
    world.talk(&mut alice);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn one_identity_cannot_take_the_last_client_connection() {
    let mut world = World { ca: Some(TestCa::new()), ..World::new() }.bootstrap(1);
    let mut clients = Vec::new();
    for (name, is_accepted) in [("mallory", true), ("mallory", false), ("alice", true)] {
        let mut client = world.tls_client(1, name);
        client.send(FrameKind::ClientHello, |_| {});
        world.talk(&mut client);
        assert_eq!(
            matches!(world.inbound(1)[..], [Inbound::ClientHello(..)]),
            is_accepted,
            "{name}"
        );
        clients.push(client);
    }
}

#[test]
fn withheld_errors_and_mismatches_count_with_their_contents() {
    let mut world = World::bootstrapped(1);
    let (_client, name) = world.connected(1);
    let bus = &mut world.node(1).bus;
    bus.reply(name, &response(0, 1 << 20));
    let outcome = Outcome::Mismatch { current: Some(vec![7; 1000].into()), truncated: false };
    let malformed = ResponseBody::Error(RequestError::Malformed("x".repeat(1000)));
    for body in [malformed, ResponseBody::Written { outcome, cached: false }] {
        let before = bus.clients.withheld_pool().sum();
        bus.reply(
            name,
            &Response { id: 1, revision: Revision(1), index: LogIndex(50), term: Term(3), body },
        );
        assert!(bus.clients.withheld_pool().sum() >= before + 1000);
    }
}

/// Makes node 1 adopt a connection on which a hello and then `more` have arrived. It reports no
/// later events.
fn adopt(world: &mut World, adopted: Adopted, more: &[u8]) -> (TestClient, ClientConnection) {
    let mut listener = world.network.listen(address(9));
    let mut client = world.client(9);
    client.send(FrameKind::ClientHello, |_| {});
    if !more.is_empty() {
        client.send_bytes(more);
    }
    let accept =
        |id| MemorySocket::accept(&mut listener, ListenerKind::Main, id).map(Stream::connected);
    world.node(1).bus.adopt(adopted, accept);
    world.settle();
    let hello = world.inbound(1).pop();
    let Some(Inbound::ClientHello(name, _)) = hello else { panic!("{hello:?}") };
    (client, name)
}

#[test]
fn client_that_was_passed_to_the_node_is_closed_after_ten_minutes_without_a_request() {
    let mut world = World::bootstrapped(1);
    let (_client, name) =
        adopt(&mut world, Adopted::Passed { is_confined: false, _slot: Box::new(()) }, &[]);
    world.now += Duration::from_secs(599);
    world.pass(1);
    assert_eq!(world.inbound(1), []);
    world.now += Duration::from_secs(2);
    world.pass(1);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn pipe_is_accepted_at_the_limit_on_clients() {
    let mut world = World::bootstrapped(1);
    let _others: Vec<_> = (0..LIMITS.clients).map(|_| world.connected(1)).collect();
    adopt(&mut world, Adopted::Pipe, &[]);
}

#[test]
fn pipe_does_not_wait_for_clients_that_make_the_input_scarce() {
    let (mut world, mut clients) = small_node(2);
    for chunk in large_frame(3 << 20).as_slice()[..2_900_000].chunks(50_000) {
        clients[0].0.send_bytes(chunk);
        (0..3).for_each(|_| _ = world.turn_of(0));
    }
    let frame = large_frame(40_000);
    clients[1].0.send_bytes(frame.as_slice());
    let (mut pipe, _) = adopt(&mut world, Adopted::Pipe, frame.as_slice());
    assert_eq!((clients[1].0.receive().len(), pipe.receive().len()), (0, 1));
}

#[test]
fn responses_to_a_pipe_are_withheld_although_other_clients_have_used_up_the_shared_limit() {
    let mut world = World::bootstrapped(1);
    let (mut pipe, name) = adopt(&mut world, Adopted::Pipe, &[]);
    let bus = &mut world.node(1).bus;
    bus.clients.withheld_pool().update(
        Account::ANONYMOUS,
        ELSEWHERE,
        &mut 0,
        LIMITS.budget.withheld_bytes,
    );
    // The first response fills the output buffer.
    let sent = [0, 1, 2].map(|id| response(id, 1 << 20));
    sent.iter().for_each(|response| bus.reply(name, response));
    assert_eq!(bus.clients.withheld_pool().sum(), LIMITS.budget.withheld_bytes);
    let mut received = Vec::new();
    for _ in 0..1000 {
        bus.on_event(
            ConnectionId::from_u64(name.0),
            Readiness { writable: true, ..Readiness::default() },
        );
        bus.flush();
        received.extend(
            pipe.receive().into_iter().map(|frame| Response::decode(frame.payload).unwrap()),
        );
    }
    assert!(received == sent, "a response was lost, or replaced with an error");
}

#[test]
fn unread_response_above_the_usual_size_holds_back_only_another_of_that_size() {
    let (mut world, mut clients) = small_node(3);
    for ((_, name), bytes) in clients.iter().zip([7 << 20, 100 << 10, 7 << 20]) {
        world.node(1).bus.reply(*name, &response(0, bytes));
        world.settle();
    }
    let [unread, usual, second] =
        [0, 1, 2].map(|at| read_responses(&mut world, &mut clients[at].0, 1).remove(0));
    assert!(matches!(unread, ResponseBody::Value(_)));
    assert!(matches!(usual, ResponseBody::Value(_)));
    assert!(matches!(second, ResponseBody::Error(RequestError::Busy(_))));
}
