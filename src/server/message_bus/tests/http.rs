//! Tests for HTTP connections: sequential requests, timeouts and limits.

use super::*;
use crate::server::http::{HttpResponse, HttpRoute};
use crate::server::metrics::StepKind;

const LIVEZ: &[u8] = b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n";

/// Returns a single-node cluster and an HTTP client that has sent `bytes` to it.
fn asked(bytes: &[u8]) -> (World, TestClient) {
    let mut world = World::bootstrapped(1);
    let mut client = world.client(1);
    client.send_bytes(bytes);
    world.settle();
    (world, client)
}

/// Responds to every pending HTTP request, and returns the pages that were requested.
fn show(world: &mut World) -> Vec<HttpRoute> {
    let mut pages = Vec::new();
    for inbound in world.inbound(1) {
        let Inbound::Http(id, page) = inbound else { panic!("{inbound:?}") };
        world.node(1).bus.respond_http(id, &HttpResponse::line(200, "shown"));
        pages.push(page);
    }
    world.node(1).bus.flush();
    pages
}

/// Returns the text that the client has received since the last call.
fn read(client: &mut TestClient) -> String {
    let mut text = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(count) = client.socket.read(&mut buffer) {
        client.is_closed |= count == 0;
        if count == 0 {
            break;
        }
        text.extend_from_slice(&buffer[..count]);
    }
    String::from_utf8(text).unwrap()
}

fn note_step(world: &mut World) {
    let now = world.now;
    world.node(1).bus.steps.note(now, StepKind::Snapshot, None, kvstore_core::types::Term(7));
}

#[test]
fn next_http_request_is_read_after_the_previous_response_is_sent() {
    let (mut world, mut client) =
        asked(&[LIVEZ, b"HEAD /readyz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"].concat());
    assert_eq!(show(&mut world), [HttpRoute::Alive]);
    assert!(read(&mut client).ends_with("\r\n\r\nshown\n"));
    world.settle();
    assert_eq!(show(&mut world), [HttpRoute::Ready]);
    world.settle();
    let last = read(&mut client);
    assert!(
        last.ends_with("Connection: close\r\nContent-Length: 6\r\n\r\n") && client.is_closed,
        "{last}"
    );
    assert_eq!(world.node(1).bus.connections.len(), 0);
}

#[test]
fn binary_frame_on_an_http_connection_gets_status_400() {
    let (mut world, mut client) = asked(LIVEZ);
    show(&mut world);
    read(&mut client);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.settle();
    assert_eq!(world.inbound(1), []);
    assert!(read(&mut client).starts_with("HTTP/1.1 400 "));
    world.pass(1_001);
    read(&mut client);
    assert!(client.is_closed);
}

#[test]
fn http_request_times_out_after_two_seconds_and_idle_connection_after_a_minute() {
    let (mut world, mut client) = asked(&LIVEZ[..1]);
    for byte in &LIVEZ[1..] {
        world.pass(100);
        _ = client.socket.write(&[*byte]);
    }
    read(&mut client);
    assert!(client.is_closed);

    let (mut world, mut client) = asked(LIVEZ);
    show(&mut world);
    world.pass(59_000);
    client.send_bytes(LIVEZ);
    world.settle();
    assert_eq!(show(&mut world), [HttpRoute::Alive]);
    world.pass(59_000);
    read(&mut client);
    assert!(!client.is_closed);
    world.pass(1_001);
    read(&mut client);
    assert!(client.is_closed);
}

#[test]
fn http_client_that_does_not_read_responses_is_paused_and_closed() {
    let (mut world, _client) = asked(&LIVEZ.repeat(2_000));
    let mut answered = 0;
    loop {
        let pages = show(&mut world).len();
        answered += pages;
        world.settle();
        if pages == 0 {
            break;
        }
    }
    assert!(answered < 2_000, "the node stops reading requests once the socket is full");
    world.pass(10_001);
    assert_eq!(world.node(1).bus.connections.len(), 0);
}

#[test]
fn http_connection_over_the_limit_evicts_the_longest_idle_one() {
    let (mut world, mut first) = asked(LIVEZ);
    show(&mut world);
    let mut second = world.client(1);
    second.send_bytes(LIVEZ);
    world.settle();
    show(&mut world);
    first.send_bytes(LIVEZ);
    world.settle();
    show(&mut world);
    let mut third = world.client(1);
    third.send_bytes(LIVEZ);
    world.settle();
    assert_eq!(show(&mut world), [HttpRoute::Alive]);
    let closed = [&mut first, &mut second, &mut third].map(|client| {
        read(client);
        client.is_closed
    });
    assert_eq!(closed, [false, true, false]);
}

const EVENTS: &[u8] = b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n";

/// Returns a single-node cluster and an HTTP client that is subscribed to its event stream.
fn watched() -> (World, TestClient) {
    let (mut world, mut client) = asked(EVENTS);
    let Some(Inbound::Http(id, HttpRoute::Events(_))) = world.inbound(1).pop() else {
        panic!("expected a request for /events")
    };
    world.node(1).bus.respond_http(id, &HttpResponse::Events { from: 0, reader: None });
    world.node(1).bus.flush();
    let head = read(&mut client);
    assert!(head.contains("text/event-stream") && !head.contains("Content-Length"), "{head}");
    (world, client)
}

#[test]
fn viewer_receives_each_step_once_and_never_times_out_as_idle() {
    let (mut world, mut client) = watched();
    note_step(&mut world);
    for expected in [1, 0] {
        let bus = &mut world.node(1).bus;
        bus.http.update_viewers(&mut bus.connections, &bus.steps, Some("{}"));
        world.node(1).bus.flush();
        let text = read(&mut client);
        assert_eq!(text.matches("\"what\":\"snapshot\"").count(), expected, "{text}");
        assert!(text.ends_with("event: state\ndata: {}\n\n"), "{text}");
    }
    client.send_bytes(b"what it says is of no interest");
    world.pass(120_000);
    assert!(!world.node(1).bus.connections.limits.viewers.is_empty());
    drop(client);
    world.settle();
    assert!(world.node(1).bus.connections.limits.viewers.is_empty());
}

#[test]
fn viewer_asks_for_the_state_by_sending_a_byte() {
    let (mut world, mut client) = watched();
    world.settle();
    assert!(!world.node(1).bus.http.is_state_wanted);
    client.send_bytes(b"\n");
    world.settle();
    assert!(world.node(1).bus.http.is_state_wanted);
}

#[test]
fn viewer_that_does_not_read_has_limited_output_and_is_closed() {
    let (mut world, _client) = watched();
    let state = "x".repeat(10 << 10);
    for _ in 0..100 {
        note_step(&mut world);
        let bus = &mut world.node(1).bus;
        bus.http.update_viewers(&mut bus.connections, &bus.steps, Some(&state));
        world.node(1).bus.flush();
    }
    let resources = world.node(1).bus.resources();
    let resource =
        resources.iter().find(|resource| resource.name == "viewer_output_bytes").unwrap();
    assert!(resource.used > 50 << 10 && resource.used <= resource.limit, "{resource:?}");
    world.pass(10_001);
    assert!(world.node(1).bus.connections.limits.viewers.is_empty());
}
