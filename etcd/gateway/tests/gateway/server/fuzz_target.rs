//! The fuzz target for both of the gateway's protocols. `etcd/gateway/fuzz/gateway_protocols.rs`
//! includes this file.

use std::collections::BTreeMap;
use std::rc::Rc;

use kv_gateway::api::{Method, PutResponse, Request};
use kv_gateway::call::{Input, Payload, STALL_TIMEOUT};
use kv_gateway::server::detect_protocol;
use kv_gateway::server::protocol::{Event, HTTP2_PREFACE, Protocol};
use kvstore_core::time::Instant;
use kvstore_core::types::account::Caller;

/// Passes `data` to a connection, whole and in pieces, and returns the number of requests in it.
/// The first byte selects the protocol and the size of the pieces.
///
/// # Panics
/// If the service would get inputs out of order, if a call is forgotten, or if the requests in
/// HTTP/1.1 depend on how they are split.
pub(crate) fn gateway_protocols(data: &[u8]) -> usize {
    let Some((mode, data)) = data.split_first() else { return 0 };
    let is_http2 = mode & 1 == 1;
    let bytes = [if is_http2 { HTTP2_PREFACE } else { &[] }, data].concat();
    let whole = run(&bytes, usize::MAX);
    let split = run(&bytes, usize::from(mode >> 1) + 1);
    // An error can end the connection earlier in one of the runs. In HTTP/2, a reset can also
    // overtake a request.
    if !bytes.starts_with(HTTP2_PREFACE) {
        assert!(
            whole.starts_with(&split) || split.starts_with(&whole),
            "{whole:?} differs from {split:?}"
        );
    }
    split.len()
}

fn run(bytes: &[u8], piece_bytes: usize) -> Vec<Request> {
    let Some(protocol) =
        detect_protocol(bytes, &Rc::default(), 0, Caller::NONE, Default::default(), false)
    else {
        return Vec::new();
    };
    let mut service = CheckingService {
        protocol,
        open: BTreeMap::new(),
        last_opened: None,
        requests: Vec::new(),
    };
    for piece in bytes.chunks(piece_bytes) {
        if service.protocol.is_closed() {
            break;
        }
        service.protocol.receive(Instant::ZERO, piece.into());
        service.settle(Instant::ZERO);
    }
    let later = Instant::ZERO + STALL_TIMEOUT;
    service.protocol.on_deadline(later);
    service.settle(later);
    assert!(
        service.protocol.deadline() > later,
        "a deadline that has passed would make the loop spin"
    );
    assert_eq!(service.protocol.abort(), service.open.into_keys().collect::<Vec<_>>());
    service.requests
}

/// A service that responds to every request, and checks the order of its inputs.
struct CheckingService {
    protocol: Box<dyn Protocol>,
    /// The method of each open call, and whether its requests have ended.
    open: BTreeMap<u64, (Method, bool)>,
    last_opened: Option<u64>,
    requests: Vec<Request>,
}

impl CheckingService {
    /// Handles events and discards output until the protocol has nothing left to do.
    fn settle(&mut self, now: Instant) {
        loop {
            while let Some(event) = self.protocol.next_event(now) {
                match event {
                    Event::Call(call, input) => self.on_input(call, input),
                    Event::Page(page) => {
                        self.protocol.send_page(page.render(|_| true, Default::default))
                    }
                }
            }
            if self.protocol.take_output(now).is_empty() && !self.protocol.has_work() {
                return;
            }
        }
    }

    fn on_input(&mut self, call: u64, input: Input) {
        if let Input::Opened(head) = input {
            assert!(
                self.last_opened.replace(call) < Some(call),
                "call {call} is opened out of order"
            );
            self.open.insert(call, (head.method, false));
            return;
        }
        let (method, has_ended) = self.open.get_mut(&call).expect("an input is for an open call");
        let method = *method;
        match input {
            Input::Request(request) => {
                assert!(!*has_ended, "a request follows the end of the requests");
                self.requests.push(request);
                self.protocol.send(call, Payload::Response(PutResponse::default().into(), None));
                if !method.is_streaming() {
                    self.finish(call);
                }
            }
            Input::RequestsEnded => {
                assert!(method.is_streaming() && !std::mem::replace(has_ended, true));
                if method == Method::LeaseKeepAlive {
                    self.finish(call);
                }
            }
            Input::Cancelled => _ = self.open.remove(&call),
            Input::Opened(_) | Input::Writable => panic!("unexpected {input:?}"),
        }
    }

    fn finish(&mut self, call: u64) {
        self.protocol.finish(call, Ok(()));
        self.open.remove(&call);
    }
}
