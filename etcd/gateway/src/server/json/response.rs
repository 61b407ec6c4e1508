//! Writes the bodies of JSON responses, in the forms that etcd sends.

use kvstore_http::{Responder, Response as HttpResponse};
use serde::Serialize;

use crate::api::{Code, Event, Method, Response, Status, WatchResponse};
use crate::call::{Payload, SharedResponse};
use crate::server::pieces::{Pieces, event_len, to_json};

pub(in crate::server) const CONTENT_TYPE: &str = "application/json";

/// One message of a stream.
#[derive(Serialize)]
struct Message<'a> {
    result: &'a Response,
}

/// Returns a responder that writes neither a head nor chunks. HTTP/2 has its own frames for those.
pub(in crate::server) fn body_only() -> Responder {
    Responder { is_streaming: true, ..Responder::LAST }
}

/// Returns whether `error` must be sent as the last message of a stream, rather than as a
/// [`failure`]. etcd reports a malformed first request of a stream in the form of a unary error.
pub(in crate::server) fn ends_as_stream(method: Method, has_begun: bool, error: &Status) -> bool {
    method.is_streaming() && (has_begun || error.code != Code::INVALID_ARGUMENT)
}

/// Writes the head of a JSON body of unknown length, unless it has been written.
pub(in crate::server) fn begin_stream(responder: &mut Responder, status: u16, out: &mut Vec<u8>) {
    responder.begin_stream(status, CONTENT_TYPE, &[], out);
}

/// Writes the responses in `payload` as messages of a stream.
pub(in crate::server) fn stream(responder: &mut Responder, payload: Payload, out: &mut Vec<u8>) {
    begin_stream(responder, 200, out);
    payload.for_each(|response| chunk(*responder, to_json(&Message { result: &response }), out));
}

/// Writes a watch's `responses` like [`stream`], but adds them to `pieces`, which encodes the
/// events later as they are sent.
pub(in crate::server) fn stream_revision(
    responder: &mut Responder,
    responses: Vec<SharedResponse>,
    pieces: &mut Pieces,
) {
    // The events are the last field. Encode the message with one empty event, and cut it off there
    // to get the text that precedes the events.
    const END: &[u8] = b"]}}\n";
    for SharedResponse { head, events } in responses {
        let marked = WatchResponse { events: vec![Event::default()], ..head };
        let mut start = to_json(&Message { result: &marked.into() });
        start.truncate(start.len() - "{}]}}".len());
        let with_commas: usize = events.clone().map(|event| event_len(event) + 1).sum();
        begin_stream(responder, 200, &mut pieces.tail);
        responder.begin_part(start.len() + with_commas - 1 + END.len(), &mut pieces.tail);
        pieces.tail.append(&mut start);
        pieces.add_events(events, None);
        pieces.tail.extend_from_slice(END);
        responder.end_part(&mut pieces.tail);
    }
}

/// Ends a stream, with a last message for the error if there is one.
pub(in crate::server) fn end_stream(
    mut responder: Responder,
    error: Option<&Status>,
    out: &mut Vec<u8>,
) {
    let status = error.map_or(200, |error| error.code.http_status());
    begin_stream(&mut responder, status, out);
    if let Some(Status { code, message, .. }) = error {
        let message = quote(message);
        let reason = kvstore_http::reason(status);
        let codes = format!(r#""grpc_code":{},"http_code":{status}"#, code.0);
        let body =
            format!(r#"{{"error":{{{codes},"message":{message},"http_status":"{reason}"}}}}"#);
        chunk(responder, body.into_bytes(), out);
    }
    responder.part(&[], out);
}

/// Writes a message and a newline as one chunk. etcd3gw parses each chunk, and APISIX each line.
fn chunk(responder: Responder, mut message: Vec<u8>, out: &mut Vec<u8>) {
    message.push(b'\n');
    responder.part(&message, out);
}

/// Returns the reply to a call that failed. Patroni 3.0 reads `error`, and newer clients read
/// `message`.
pub(in crate::server) fn failure(Status { code, message, .. }: &Status) -> HttpResponse {
    let message = quote(message);
    let body = format!(r#"{{"error":{message},"code":{},"message":{message}}}"#, code.0);
    HttpResponse::json(code.http_status(), body)
}

fn quote(text: &str) -> serde_json::Value {
    text.into()
}
