//! The status with which each malformed gRPC call ends, as the `h2` crate's client decodes it.

use std::assert_matches;
use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use kv_gateway::api::{Code, Method, Request, RequestOp, Status, TxnRequest};
use kv_gateway::call::Input;
use kv_gateway::server::protocol::HTTP2_PREFACE;
use kvstore_core::time::{Duration, Instant};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{prefix, prefixed};
use super::wire::Wire;

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The client's socket, which leads straight to the server's protocol.
struct Socket {
    wire: Rc<RefCell<Wire>>,
    /// The number of bytes to drop, because the server has already been given the preface.
    skipped: usize,
    unread: Vec<u8>,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let output = self.wire.borrow_mut().read();
        self.unread.extend(output);
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(self.unread.drain(..count).as_slice());
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let skipped = std::mem::take(&mut self.skipped);
        Poll::Ready(Ok(skipped + self.wire.borrow_mut().write(&bytes[skipped..])))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Makes one call, which the service ends with a fixed error if the request reaches it. Returns the
/// status as `CODE TEXT`, and the service's inputs.
fn call(
    path: &str,
    headers: &[(&'static str, &str)],
    body: Vec<u8>,
) -> (String, Vec<(u64, Input)>) {
    let context = &mut Context::from_waker(Waker::noop());
    let wire = Rc::new(RefCell::new(Wire::new(HTTP2_PREFACE)));
    let socket =
        Socket { wire: Rc::clone(&wire), skipped: HTTP2_PREFACE.len(), unread: Vec::new() };
    let Poll::Ready(Ok((mut client, mut connection))) =
        pin!(h2::client::handshake(socket)).poll(context)
    else {
        panic!("the handshake failed");
    };
    let request = http::Request::post(format!("http://gateway{path}"))
        .header("content-type", "application/grpc");
    let mut request = request.body(()).unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    let (mut response, mut sender) = client.send_request(request, false).unwrap();
    sender.send_data(body.into(), true).unwrap();
    for _ in 0..1_000 {
        assert!(
            Pin::new(&mut connection).poll(context).is_pending(),
            "the connection must survive"
        );
        let mut wire = wire.borrow_mut();
        if let Poll::Ready(response) = Pin::new(&mut response).poll(context) {
            let response = response.unwrap();
            let text = |name| response.headers()[name].to_str().unwrap();
            let status = format!("{} {}", text("grpc-status"), text("grpc-message"));
            return (status, std::mem::take(&mut wire.inputs));
        }
        if wire.count(|input| matches!(input, Input::Request(_))) > 0 {
            wire.protocol.finish(0, Err(Status::new(Code::UNKNOWN, "100% café\n!")));
        }
    }
    panic!("the call did not end");
}

#[track_caller]
fn assert_status(path: &str, headers: &[(&'static str, &str)], body: Vec<u8>, expected: &str) {
    let (status, inputs) = call(path, headers, body);
    assert!(status.starts_with(expected), "{status}");
    assert_matches!(inputs[..], [] | [(0, Input::Opened(_)), (0, Input::Cancelled)]);
}

#[test]
fn metadata_reaches_the_service_and_its_error_is_percent_encoded() {
    let (status, inputs) =
        call(PUT, &[("grpc-timeout", "1500m"), ("hasleader", "true")], prefixed(&[]));
    assert_eq!(status, "2 100%25 caf%C3%A9%0A!");
    let [(0, Input::Opened(head)), (0, Input::Request(Request::Put(_)))] = &inputs[..] else {
        panic!("{inputs:?}")
    };
    let deadline = Instant::ZERO + Duration::from_millis(1_500);
    assert_eq!(
        (head.method, head.deadline, head.requires_leader),
        (Method::Put, Some(deadline), true)
    );
    assert!(call(PUT, &[("grpc-timeout", "99999999H")], prefixed(&[])).0.starts_with("2 "));
}

#[test]
fn methods_that_are_not_served_name_their_equivalent() {
    for (path, expected) in [
        ("/etcdserverpb.KV/Nothing", "12 unknown method Nothing for service etcdserverpb.KV"),
        ("/nothing.Here/Put", "12 unknown service nothing.Here"),
    ] {
        assert_status(path, &[], prefixed(&[]), expected);
    }
    let (status, _) = call("/etcdserverpb.Maintenance/Downgrade", &[], prefixed(&[]));
    assert!(status.starts_with("12 ") && status.contains("run.md"), "{status}");
}

#[test]
fn bad_headers_are_rejected() {
    for (header, expected) in [
        (("grpc-timeout", "soon"), "13 malformed grpc-timeout"),
        (("grpc-timeout", "S"), "13 malformed grpc-timeout"),
        (
            ("grpc-encoding", "gzip"),
            "12 grpc: Decompressor is not installed for grpc-encoding \"gzip\"",
        ),
        (
            ("origin", "http://example.com"),
            "7 kvstore: requests that have an Origin header are rejected",
        ),
    ] {
        assert_status(PUT, &[header], prefixed(&[]), expected);
    }
}

#[test]
fn bad_messages_are_rejected() {
    for (body, expected) in [
        (prefixed(&[0x0a, 0x05, b'k']), "13 grpc: error unmarshalling request: "),
        (prefix(3 << 20), "8 grpc: received message larger than max (3145728 vs. 2097152)"),
        (vec![1, 0, 0, 0, 0], "13 grpc: compressed flag set with identity or empty encoding"),
        (prefix(10), "13 grpc: the stream ended before the request was complete"),
        (Vec::new(), "13 grpc: the stream ended before the request was complete"),
    ] {
        assert_status(PUT, &[], body, expected);
    }
}

#[test]
fn a_million_empty_operations_are_rejected_before_they_are_decoded() {
    let too_many = "3 etcdserver: too many operations in txn request";
    let empty = [0x12, 0].repeat(1_000_000);
    assert_status(TXN, &[], prefixed(&empty), too_many);

    let nest = |txn| {
        let operation = RequestOp { request_txn: Some(Box::new(txn)), ..RequestOp::default() };
        TxnRequest { failure: vec![operation], ..TxnRequest::default() }
    };
    let wide = TxnRequest { success: vec![RequestOp::default(); 13_000], ..TxnRequest::default() };
    assert_status(TXN, &[], prefixed(&nest(nest(wide)).encode_to_vec()), too_many);

    // `prost` decodes a field that overruns its parent completely before it notices.
    let overrun = [&[0x12, 4, 0x22, 0x80, 0x89, 0x7a][..], &empty].concat();
    assert_status(
        TXN,
        &[],
        prefixed(&overrun),
        "13 grpc: error unmarshalling request: unexpected EOF",
    );
}
