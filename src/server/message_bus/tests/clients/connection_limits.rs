//! Tests for the limits on the number of connections.

use super::*;

#[test]
fn client_over_the_limit_is_rejected_until_another_disconnects() {
    let mut world = World::bootstrapped(1);
    let first = world.connected(1);
    let _second = world.connected(1);
    let mut third = world.client(1);
    third.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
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
fn one_identity_cannot_take_the_last_client_connection() {
    let mut world = World { ca: Some(TestCa::new()), ..World::new() }.bootstrap(1);
    let mut clients = Vec::new();
    for (name, is_accepted) in [("mallory", true), ("mallory", false), ("alice", true)] {
        let mut client = world.tls_client(1, name);
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
        world.talk(&mut client);
        assert_eq!(
            matches!(world.inbound(1)[..], [Inbound::ClientHello(..)]),
            is_accepted,
            "{name}"
        );
        clients.push(client);
    }
}
