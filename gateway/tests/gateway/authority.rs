//! Tests the workaround for etcd clients that send a URL as the `:authority` header.

use std::iter;
use std::rc::Rc;

use kv_gateway::call::Input;
use kv_gateway::server::protocol::{Event, HTTP2_PREFACE, detect};
use kvstore::time::Instant;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Encodes a header whose name has this index in HPACK's static table. The decoder adds it to its own table.
fn literal(name: u8, value: &str) -> Vec<u8> {
    [&[0x40 | name, value.len() as u8], value.as_bytes()].concat()
}

#[test]
fn a_url_as_authority_is_accepted_however_the_bytes_are_split() {
    let post_http = vec![0x83, 0x86];
    let path = literal(4, "/etcdserverpb.Maintenance/Status");
    let first = [post_http, path, literal(1, "http://127.0.0.1:2379"), literal(31, "application/grpc")];
    // The same headers, as references to the table entries that the first request added.
    let second = [0x83, 0x86, 0x80 | 64, 0x80 | 63, 0x80 | 62];
    let (settings, headers, end_headers) = (4, 1, 4);
    let bytes = [
        HTTP2_PREFACE.to_vec(),
        frame(settings, 0, 0, &[]),
        frame(headers, end_headers, 1, &first.concat()),
        frame(headers, end_headers, 3, &second),
    ]
    .concat();

    for chunk_bytes in 1..=bytes.len() {
        let mut protocol = detect(HTTP2_PREFACE, &Rc::default(), None).expect("HTTP/2");
        bytes.chunks(chunk_bytes).for_each(|chunk| protocol.receive(Instant::ZERO, chunk.into()));
        let events = iter::from_fn(|| protocol.next_event(Instant::ZERO));
        let opened = events.filter(|event| matches!(event, Event::Call(_, Input::Opened(_))));
        assert_eq!(opened.count(), 2, "in chunks of {chunk_bytes} bytes");
    }
}
