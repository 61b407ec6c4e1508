//! Tests how a protocol reacts to the first bytes of a connection that it will not serve.

use std::rc::Rc;

use kv_gateway::server::detect_protocol;
use kv_gateway::server::protocol::{HTTP2_PREFACE, Protocol, Shared};
use kvstore_core::time::Instant;
use kvstore_core::types::account::Caller;

fn open(first_bytes: &[u8], shared: Shared) -> Box<dyn Protocol> {
    let mut protocol =
        detect_protocol(first_bytes, &Rc::new(shared), 0, Caller::NONE, Default::default(), false)
            .expect("enough bytes");
    protocol.receive(Instant::ZERO, first_bytes.into());
    assert!(protocol.next_event(Instant::ZERO).is_none());
    protocol
}

#[test]
fn http2_connection_that_begins_during_a_shutdown_is_closed() {
    const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    let shared = Shared { is_stopping: true.into(), ..Shared::default() };
    let mut protocol = open(&[HTTP2_PREFACE, EMPTY_SETTINGS].concat(), shared);
    let deadline = protocol.deadline();
    assert!(deadline < Instant::MAX);
    protocol.on_deadline(deadline);
    while !protocol.take_output(deadline).is_empty() {}
    assert!(protocol.is_closed());
}

#[test]
fn large_body_of_a_rejected_request_is_not_awaited() {
    let head =
        b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nOrigin: null\r\nContent-Length: 1000000\r\n\r\n";
    let mut protocol = open(head, Shared::default());
    assert!(protocol.take_output(Instant::ZERO).starts_with(b"HTTP/1.1 403 "));
    assert!(protocol.is_closed());
}
