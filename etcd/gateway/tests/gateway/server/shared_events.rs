//! Responses whose events are shared, and so are encoded as the caller reads.

use std::sync::Arc;

use kv_gateway::api::{Event, KeyValue, Method, ResponseHeader, Status, WatchResponse};
use kv_gateway::call::{EventFilter, Payload, SharedEvents, SharedResponse};
use kv_gateway::server::limits::CALL_UNSENT_BYTES;
use kvstore_client::KeyRange;

use super::frames::{DATA, open, open_json, parse, window_update};
use super::wire::Wire;

/// Returns two fragments of about 1 MiB, with values of every length modulo 3.
fn fragments() -> Vec<SharedResponse> {
    let pair = |length| {
        Some(KeyValue { key: "k".into(), value: vec![7; length].into(), ..KeyValue::default() })
    };
    let event = |length| Event { r#type: 0, kv: pair(length), prev_kv: pair(2_000 - length) };
    let all = Arc::new(Vec::from_iter((0..1_000).map(event).map(Into::into)));
    let filter = EventFilter {
        keys: KeyRange::key("k"),
        with_previous: true,
        omits_puts: false,
        omits_deletes: false,
    };
    let fragment = |(indexes, fragment)| SharedResponse {
        head: WatchResponse {
            header: Some(ResponseHeader::default()),
            watch_id: 3,
            fragment,
            ..Default::default()
        },
        events: SharedEvents { all: Arc::clone(&all), indexes, filter: filter.clone() },
    };
    [(0..500, true), (500..1_000, false)].map(fragment).into()
}

/// Returns the output of a watch stream that is sent the fragments between two other responses, and
/// then fails.
fn output(mut wire: Wire, is_shared: bool, window_updates: &[u8]) -> Vec<u8> {
    wire.protocol.send(0, Payload::Response(WatchResponse::default().into(), None));
    if is_shared {
        wire.protocol.send(0, Payload::Revision(fragments()));
        assert!(
            !wire.protocol.has_capacity(0) && wire.protocol.held_bytes() < 2 * CALL_UNSENT_BYTES
        );
    } else {
        fragments()
            .into_iter()
            .for_each(|fragment| wire.protocol.send(0, Payload::Response(fragment.into(), None)));
    }
    wire.protocol.send(0, Payload::Response(WatchResponse::default().into(), None));
    wire.protocol.finish(0, Err(Status::STOPPED));
    let mut output = wire.protocol.take_output(wire.now);
    assert_eq!(wire.protocol.large_progress().is_some_and(|bytes| bytes > 0), is_shared);
    wire.write(window_updates);
    output.extend(wire.read());
    assert_eq!(wire.protocol.large_progress(), None);
    output
}

#[test]
fn shared_events_have_the_same_bytes_as_ordinary_ones() {
    for version in ["1.0", "1.1"] {
        let request = format!(
            "POST /v3/watch HTTP/{version}\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{{}}"
        );
        let json = |is_shared| output(Wire::new(request.as_bytes()), is_shared, &[]);
        assert!(json(true) == json(false), "HTTP/{version}");
    }
    let http2 = |request: &[u8], is_shared| {
        let mut wire = Wire::http2();
        wire.write(request);
        let output = output(
            wire,
            is_shared,
            &[window_update(0, 1 << 30), window_update(1, 1 << 30)].concat(),
        );
        let frames = parse(&output).into_iter().filter(|(kind, ..)| *kind == DATA);
        frames.map(|(.., data)| data).collect::<Vec<_>>().concat()
    };
    for request in [open(1, Method::Watch), open_json(1, "/v3/watch")] {
        assert!(http2(&request, true) == http2(&request, false));
    }
}
