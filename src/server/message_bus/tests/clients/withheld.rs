//! Tests for responses that wait for space in an output buffer.

use super::*;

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
            busy += usize::from(matches!(
                response.body,
                ResponseBody::Error(RequestError::Busy { .. })
            ));
        }
    }
    assert!(ids.into_iter().eq(0..100));
    assert!((30..40).contains(&busy), "{busy} responses were Busy");
    for name in ["client_withheld_bytes", "all_clients_withheld_bytes", "client_requests"] {
        assert_eq!(resource(&mut world, name).used, 0, "{name}");
    }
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
        |reply: &Response| matches!(reply.body, ResponseBody::Error(RequestError::Busy { .. }));
    let busy: Vec<bool> = responses.iter().map(is_busy).collect();
    assert_eq!(
        busy,
        [false, false, true],
        "the first response is sent, the second just fits, and the third does not"
    );
    assert_eq!(world.node(1).bus.clients.withheld_pool().sum(), others);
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
