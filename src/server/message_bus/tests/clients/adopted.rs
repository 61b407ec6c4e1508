//! Tests for connections that another thread has passed to the node.

use kvstore_net::Stream;

use super::*;
use crate::server::conn::Adopted;

/// Makes node 1 adopt a connection on which a hello and then `more` have arrived. It reports no
/// later events.
fn adopt(world: &mut World, adopted: Adopted, more: &[u8]) -> (TestClient, ClientConnection) {
    let mut listener = world.network.listen(address(9));
    let mut client = world.client(9);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    if !more.is_empty() {
        client.send_bytes(more);
    }
    let accept = |id| listener.accept(ListenerKind::Main, id).map(Stream::connected);
    world.node(1).bus.connections.adopt(adopted, accept);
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
fn full_node_closes_a_connection_that_only_awaits_new_leaders() {
    let mut world = World::bootstrapped(1);
    let [(mut spare, name), (mut used, _)] = [(); LIMITS.clients].map(|()| world.connected(1));
    spare.send_get(1);
    let listen = Request { body: RequestBody::AnnounceLeaders, ..request(1) };
    for client in [&mut spare, &mut used] {
        client.send(FrameKind::Request, |out| listen.encode(out));
    }
    used.send_get(2);
    world.settle();
    world.inbound(1);
    let mut clients = [(); 2].map(|()| world.client(1));
    for client in &mut clients {
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
        world.settle();
    }
    let events = world.inbound(1);
    assert!(
        matches!(events[..], [Inbound::ClientGone(gone), Inbound::ClientHello(..)] if gone == name)
    );
    assert_eq!(clients[1].rejection(), RejectReason::Busy);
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
fn pipe_is_read_however_many_of_its_requests_are_in_flight() {
    let mut world = World::bootstrapped(1);
    let mut gets = Writer::new();
    for id in 0..1_500 {
        frame::encode(FrameKind::Request, &mut gets, |out| request(id).encode(out));
    }
    let mut listener = world.network.listen(address(9));
    let mut pipe = world.client(9);
    pipe.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    pipe.send_bytes(gets.as_slice());
    let accept = |id| listener.accept(ListenerKind::Main, id).map(Stream::connected);
    world.node(1).bus.connections.adopt(Adopted::Pipe, accept);
    world.pass(20);
    let is_request = |inbound: &Inbound| matches!(inbound, Inbound::Request(..));
    assert_eq!(world.inbound(1).into_iter().filter(is_request).count(), 1_500);
}
