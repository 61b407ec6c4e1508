//! Tests that back-pressure works with frames that finish no request, and requests that get no
//! response.

use kvstore_protocol::client::{Event, EventKind, KeyValue};

use super::*;

fn frame_of(id: u64, body: ResponseBody) -> Response {
    Response { body, ..response(id, 0) }
}

fn events(bytes: usize) -> Response {
    let pair = KeyValue { key: "key".into(), value: vec![7; bytes].into(), ..KeyValue::default() };
    let events = vec![Event { kind: EventKind::Put, pair, previous: None }];
    frame_of(1, ResponseBody::Events { events, complete: Revision(1) })
}

fn requests_in_flight(world: &mut World) -> u64 {
    world
        .node(1)
        .bus
        .resources()
        .iter()
        .find(|resource| resource.name == "client_requests")
        .unwrap()
        .used
}

#[test]
fn streamed_frames_do_not_count_as_responses() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    (0..10).for_each(|id| client.send_get(id));
    world.settle();
    (0..10).for_each(|_| world.node(1).bus.stream(name, &events(1)));
    assert_eq!(requests_in_flight(&mut world), 10);
}

#[test]
fn credit_and_cancellations_are_never_in_flight() {
    let mut world = World::bootstrapped(1);
    let (mut client, _) = world.connected(1);
    for id in 0..1_100 {
        for body in
            [RequestBody::WatchCredit { watch: 1, bytes: 1 }, RequestBody::CancelWatch { watch: 1 }]
        {
            client.send(FrameKind::Request, |out| Request { body, ..request(id) }.encode(out));
        }
    }
    // A turn reads at most 128 frames from one client.
    (0..20).for_each(|_| _ = world.turn_of(0));
    assert_eq!((world.inbound(1).len(), requests_in_flight(&mut world)), (2_200, 0));
}

#[test]
fn stream_pauses_while_the_client_does_not_read_and_resumes_when_it_does() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    let mut sent = 0;
    while world.node(1).bus.may_stream(name) {
        world.node(1).bus.stream(name, &events(10_000));
        world.settle();
        sent += 1;
        assert!(sent < 100, "a client that does not read is sent unlimited events");
    }
    assert_eq!(world.inbound(1), []);
    for _ in 0..10 {
        sent -= client.receive().len();
        world.settle();
    }
    assert_eq!((sent, world.inbound(1)), (0, vec![Inbound::ClientDrained(name)]));
    assert!(world.node(1).bus.may_stream(name));
}

/// etcd#15402.
#[test]
fn large_responses_and_a_stream_on_one_connection_do_not_starve_each_other() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    (100..120).for_each(|id| world.node(1).bus.reply(name, &response(id, 1 << 20)));
    world
        .node(1)
        .bus
        .reply(name, &frame_of(1, ResponseBody::WatchCreated { oldest: Revision::FIRST }));
    let mut received = Vec::new();
    for _ in 0..1_000 {
        while world.node(1).bus.may_stream(name) {
            world.node(1).bus.stream(name, &events(300_000));
        }
        world.settle();
        received.extend(
            client.receive().into_iter().map(|frame| Response::decode(frame.payload).unwrap()),
        );
        if received.iter().any(|response| response.id == 119) {
            break;
        }
    }
    assert_eq!(
        received.iter().find(|response| response.id == 1).unwrap().body,
        ResponseBody::WatchCreated { oldest: Revision::FIRST }
    );
    let ids: Vec<u64> = received.iter().map(|response| response.id).collect();
    assert!(ids.contains(&119) && ids.windows(4).all(|ids| ids.contains(&1)), "{ids:?}");
}

#[test]
fn client_that_only_receives_a_stream_is_not_idle() {
    let mut world = World::bootstrapped(1);
    let (mut client, name) = world.connected(1);
    for _ in 0..30 {
        world.now += Duration::from_secs(60);
        world.pass(1);
        world.node(1).bus.stream(name, &events(1));
        world.settle();
        assert_eq!(client.receive().len(), 1);
    }
}

#[test]
fn streams_pause_at_half_of_the_output_memory_and_only_clients_that_do_not_read_are_closed() {
    for stalled in [0, 4] {
        let (mut world, mut clients) = super::clients::small_node(8);
        let mut ready: Vec<ClientConnection> = clients.iter().map(|(_, name)| *name).collect();
        let never_read = ready[..stalled].to_vec();
        let mut received = 0;
        let mut paused = Vec::new();
        for _ in 0..60 {
            for name in ready.drain(..) {
                match world.node(1).bus.may_stream(name) {
                    true => world.node(1).bus.stream(name, &events(1_400_000)),
                    false => paused.push(name),
                }
            }
            world.pass(50);
            clients[stalled..]
                .iter_mut()
                .for_each(|(client, _)| received += client.receive().len());
            for inbound in world.inbound(1) {
                match inbound {
                    Inbound::ClientDrained(name) => {
                        ready.extend(paused.extract_if(.., |other| *other == name))
                    }
                    Inbound::ClientGone(name) => assert!(never_read.contains(&name)),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(received, 8 - stalled);
    }
}
