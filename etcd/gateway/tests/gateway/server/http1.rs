//! The exact bytes of HTTP/1.1 exchanges.

use std::assert_matches;
use std::rc::Rc;

use kv_gateway::api::{
    KeyValue, PutResponse, RangeResponse, Request, ResponseHeader, Status, WatchResponse,
};
use kv_gateway::call::{Input, Payload, STALL_TIMEOUT};
use kv_gateway::server::limits::{CALL_UNSENT_BYTES, PROGRESS_BYTES};
use kv_gateway::server::protocol::Shared;

use super::frames::{DATA, END_STREAM, frame, open_json, preface};
use super::wire::Wire;

const CHUNKED_WATCH: &[u8] =
    b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";

fn post(path: &str, body: &str) -> Vec<u8> {
    format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .into_bytes()
}

fn text(wire: &mut Wire) -> String {
    String::from_utf8(wire.read()).unwrap()
}

fn created() -> kv_gateway::api::Response {
    WatchResponse { created: true, ..WatchResponse::default() }.into()
}

#[test]
fn pipelined_requests_are_served_one_at_a_time() {
    let mut wire = Wire::new(
        &[post("/v3/kv/put", r#"{"key":"YQ=="}"#), post("/v3alpha/kv/put?x=1", "")].concat(),
    );
    assert_matches!(&wire.take_requests()[..], [(0, Request::Put(put))] if put.key == "a");
    wire.protocol.send(0, Payload::Response(PutResponse::default().into(), None));
    wire.protocol.finish(0, Ok(()));
    assert_eq!(
        text(&mut wire),
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
    );
    assert_matches!(&wire.take_requests()[..], [(1, Request::Put(put))] if put.key.is_empty());
    wire.protocol.finish(1, Err(Status::LEASE_NOT_FOUND));
    let response = text(&mut wire);
    let error = "\"etcdserver: requested lease not found\"";
    assert!(response.starts_with("HTTP/1.1 404 Not Found\r\n"));
    assert!(
        response.ends_with(&format!(r#"{{"error":{error},"code":5,"message":{error}}}"#)),
        "{response}"
    );
    assert!(!wire.protocol.is_closed());
}

#[test]
fn calls_beyond_max_streams_begin_in_order_of_arrival() {
    let shared = Rc::new(Shared { max_streams: Some(2), ..Shared::default() });
    // A caller without credentials takes no slot.
    let _login = Wire::with_shared(&post("/v3/auth/authenticate", "{}"), &shared);
    let http1 = post("/v3/kv/put", "{}");
    let http2 = [preface(), open_json(1, "/v3/kv/put"), frame(DATA, END_STREAM, 1, b"{}")].concat();
    let open = |bytes: &Vec<u8>| Wire::with_shared(bytes, &shared);
    let mut wires = [&http2, &http1, &http2, &http1, &http1].map(open);
    let new_requests = |wire: &mut Wire| {
        wire.deliver();
        wire.take_requests().len()
    };
    assert_eq!(wires.each_mut().map(new_requests), [1, 1, 0, 0, 0]);

    wires[0].protocol.finish(0, Err(Status::NO_LEADER));
    let mut late = open(&http1);
    assert_eq!(new_requests(&mut late), 0);
    assert_eq!(shared.json_slots.take_woken().len(), 1);
    assert_eq!(wires.each_mut().map(new_requests), [0, 0, 1, 0, 0]);

    // A call that gives up its place frees no slot.
    let [_, running, _, waiting, mut next] = wires;
    waiting.protocol.abort();
    assert_eq!([&mut late, &mut next].map(new_requests), [0, 0]);
    running.protocol.abort();
    assert_eq!([&mut late, &mut next].map(new_requests), [0, 1]);
}

/// Returns a range of 5 MiB, and its JSON form.
fn large_range() -> (RangeResponse, String) {
    let pair =
        |version| KeyValue { version, value: vec![7; 64 << 10].into(), ..KeyValue::default() };
    let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
    let range = RangeResponse { header, kvs: (0..80).map(pair).collect(), more: true, count: 81 };
    let json = serde_json::to_string(&range).unwrap();
    (range, json)
}

#[test]
fn a_large_range_is_encoded_as_it_is_read_and_precedes_the_next_request() {
    let (range, json) = large_range();
    let mut wire = Wire::new(&post("/v3/kv/range", "{}").repeat(2));
    assert_eq!(wire.take_requests().len(), 1);
    wire.protocol.send(0, Payload::Response(range.into(), None));
    wire.protocol.finish(0, Ok(()));
    let first = String::from_utf8(wire.protocol.take_output(wire.now)).unwrap();
    assert!(
        first.len() < 1 << 20 && wire.protocol.held_bytes() > 4 << 20 && !wire.protocol.is_idle()
    );
    assert!(wire.protocol.next_event(wire.now).is_none());

    let response = first + &text(&mut wire);
    let (_, chunks) = response.split_once("Transfer-Encoding: chunked\r\n\r\n").unwrap();
    let lines: Vec<&str> = chunks.strip_suffix("\r\n0\r\n\r\n").unwrap().split("\r\n").collect();
    assert!(lines.chunks(2).all(|chunk| usize::from_str_radix(chunk[0], 16) == Ok(chunk[1].len())));
    assert!(lines.chunks(2).map(|chunk| chunk[1]).collect::<String>() == json);
    assert_eq!(wire.take_requests().len(), 1);
}

#[test]
fn an_http_1_0_connection_closes_only_after_a_large_range() {
    let (range, json) = large_range();
    let mut wire = Wire::new(b"POST /v3/kv/range HTTP/1.0\r\n\r\n");
    wire.protocol.send(0, Payload::Response(range.into(), None));
    wire.protocol.finish(0, Ok(()));
    assert!(!wire.protocol.is_closed());
    assert!(text(&mut wire).ends_with(&format!("Connection: close\r\n\r\n{json}")));
    assert!(wire.protocol.is_closed());
}

#[test]
fn a_chunked_body_follows_100_continue_byte_by_byte() {
    let mut wire = Wire::new(
        b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: \
          chunked\r\n\r\n",
    );
    assert_eq!(text(&mut wire), "HTTP/1.1 100 Continue\r\n\r\n");
    for byte in b"4;x=y\r\n{\"ke\r\nA\r\ny\":\"YQ==\"}\r\n0\r\nTrailer: 1\r\n\r\n" {
        assert_eq!(wire.take_requests(), []);
        wire.write(&[*byte]);
    }
    assert_matches!(&wire.take_requests()[..], [(0, Request::Put(put))] if put.key == "a");
}

#[test]
fn a_stream_has_many_requests_and_one_message_per_chunk() {
    let mut wire = Wire::new(&post(
        "/v3beta/watch",
        "{\"create_request\":{},\"x\":\"}\\\"{\"}\n {\"progress_request\":{}}\n",
    ));
    assert_eq!(wire.count(|input| matches!(input, Input::RequestsEnded)), 1);
    assert_eq!(wire.take_requests().len(), 2);
    wire.protocol.send(0, Payload::Response(created(), None));
    wire.protocol.finish(0, Err(Status::NO_LEADER));
    let error = concat!(
        r#"{"grpc_code":14,"http_code":503,"message":"etcdserver: no leader","#,
        r#""http_status":"Service Unavailable"}"#
    );
    let expected = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n\
         1c\r\n{{\"result\":{{\"created\":true}}}}\n\r\n71\r\n{{\"error\":{error}}}\n\r\n0\r\n\r\n"
    );
    assert_eq!(text(&mut wire), expected);
}

#[test]
fn a_stream_that_is_not_read_takes_no_more_events_or_requests() {
    let mut wire = Wire::new(CHUNKED_WATCH);
    while wire.protocol.has_capacity(0) {
        wire.protocol.send(0, Payload::Response(created(), None));
        assert!(wire.protocol.held_bytes() < 2 * CALL_UNSENT_BYTES);
    }
    assert!(wire.write(&b"2\r\n{}\r\n".repeat(100_000)) <= 64 << 10);
    assert_eq!(wire.take_requests(), []);
    wire.read();
    assert_eq!(wire.count(|input| matches!(input, Input::Writable)), 1);
    assert!(wire.protocol.wants_input());
}

#[test]
fn bad_calls_get_an_error_and_keep_the_connection() {
    let empty_operations = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(500_000));
    let deep = format!(r#"{{"x":{}}}"#, "[".repeat(100_000));
    for (request, status, part) in [
        (post("/v3/kv/put", "nonsense"), 400, r#""code":3"#),
        (post("/v3/kv/put", r#"{"key":"#), 400, r#"{"error":"unexpected EOF","#),
        (post("/v3/kv/put", r#"{"key":"!"}"#), 400, "expected base64"),
        (post("/v3/watch", "{]"), 400, r#""code":3"#),
        (
            post("/v3/kv/txn", &empty_operations),
            400,
            "etcdserver: too many operations in txn request",
        ),
        (post("/v3/kv/range", &deep), 400, "etcdserver: request is too large"),
        (post("/v3/maintenance/downgrade", "{}"), 501, "run.md"),
        (post("/v3/kv/nothing", "{}"), 404, "Not Found\n"),
        (b"GET /v3/kv/range HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(), 405, "Method Not Allowed\n"),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nOrigin: null\r\n\r\n".to_vec(), 403, "Origin"),
    ] {
        let mut wire = Wire::new(&request);
        let response = text(&mut wire);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(part),
            "{response}"
        );
        assert_eq!(wire.take_requests(), []);
        assert!(!wire.protocol.is_closed() && wire.protocol.held_bytes() == 0, "{response}");
    }
}

#[test]
fn requests_without_a_clear_end_close_the_connection() {
    let put = |rest: &str| format!("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\n{rest}").into_bytes();
    for (request, status) in [
        (b"\x16\x03\x01 a TLS handshake".to_vec(), 400),
        (put(&format!("X: {}", "y".repeat(20_000))), 431),
        (put("Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n"), 400),
        (put("Transfer-Encoding: chunked\r\n\r\nxyz\r\n"), 400),
        (put("Transfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\n{"), 429),
        (put("Expect: 100-continue\r\nContent-Length: 4000000\r\n\r\n"), 429),
        ([CHUNKED_WATCH, b"ffff\r\n{", &[b' '; 20_000]].concat(), 429),
    ] {
        let mut wire = Wire::new(&request);
        let response = text(&mut wire);
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        assert!(
            response.contains("Connection: close\r\n") && wire.protocol.is_closed(),
            "{response}"
        );
    }
}

#[test]
fn incomplete_requests_time_out_but_idle_streams_do_not() {
    let body = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{";
    for request in [&b"POST /v3/kv"[..], body, &[CHUNKED_WATCH, b"9\r\n{"].concat()] {
        let mut wire = Wire::new(request);
        wire.wait(STALL_TIMEOUT / 2);
        wire.write(b"x");
        assert_eq!(text(&mut wire), "");
        wire.wait(STALL_TIMEOUT / 2);
        assert!(text(&mut wire).starts_with("HTTP/1.1 408 ") && wire.protocol.is_closed());
    }
    let mut wire = Wire::new(&[CHUNKED_WATCH, b"3\r\n{}\n\r\n"].concat());
    wire.wait(2 * STALL_TIMEOUT);
    assert_eq!(text(&mut wire), "");
}

#[test]
fn a_slow_request_arrives_however_long_it_takes() {
    let request = post("/v3/kv/put", &format!("{{{}}}", " ".repeat(4 * PROGRESS_BYTES)));
    let mut wire = Wire::new(&request[..100]);
    for piece in request[100..].chunks(PROGRESS_BYTES) {
        wire.wait(STALL_TIMEOUT / 2);
        wire.write(piece);
    }
    assert_eq!(wire.take_requests().len(), 1);
}
