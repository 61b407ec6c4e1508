//! Tests for the memory that incomplete frames may use.

use super::*;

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
fn identity_that_holds_most_input_loses_a_connection_although_another_is_slower() {
    let mut world = World { ca: Some(TestCa::new()), ..World::new() }.bootstrap(1);
    let mut connect = |name: &str, partial_frame: &[u8]| {
        let mut client = world.tls_client(1, name);
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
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
