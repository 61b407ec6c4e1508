//! Writes the bodies of JSON responses, in the forms that etcd sends.

use kvstore_http::{Responder, Response as HttpResponse};
use serde::Serialize;

use crate::api::{Event, Response, Status, WatchResponse};
use crate::call::SharedResponse;
use crate::server::pieces::Pieces;

/// One message of a stream.
#[derive(Serialize)]
struct Message<'a> {
    result: &'a Response,
}

/// Writes the head of a JSON body of unknown length, unless it has been written.
pub(super) fn begin_stream(responder: &mut Responder, status: u16, out: &mut Vec<u8>) {
    responder.begin_stream(status, "application/json", &[], out);
}

/// Writes one message of a stream.
pub(super) fn stream_message(responder: &mut Responder, response: &Response, out: &mut Vec<u8>) {
    begin_stream(responder, 200, out);
    chunk(*responder, to_json(&Message { result: response }), out);
}

/// Like [`stream_message`], but leaves the events to be encoded by `pieces`.
pub(super) fn shared_message(
    responder: &mut Responder,
    response: SharedResponse,
    pieces: &mut Pieces,
) {
    // The events are the last field, and an empty one marks their place.
    const END: &[u8] = b"]}}\n";
    let SharedResponse { head, events } = response;
    let mut start = to_json(&Message {
        result: &WatchResponse { events: vec![Event::default()], ..head }.into(),
    });
    start.truncate(start.len() - "{}]}}".len());
    let with_commas: usize = events.clone().map(|event| json_len(event) + 1).sum();
    begin_stream(responder, 200, &mut pieces.tail);
    responder.begin_part(start.len() + with_commas - 1 + END.len(), &mut pieces.tail);
    pieces.tail.append(&mut start);
    pieces.add_events(events, None);
    pieces.tail.extend_from_slice(END);
    responder.end_part(&mut pieces.tail);
}

/// Ends a stream, with a last message for the error if there is one.
pub(super) fn end_stream(mut responder: Responder, error: Option<&Status>, out: &mut Vec<u8>) {
    let status = error.map_or(200, |error| error.code.http_status());
    begin_stream(&mut responder, status, out);
    if let Some(Status { code, message }) = error {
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

/// Returns the reply to a unary call that succeeded.
pub(super) fn success(response: &Response) -> HttpResponse {
    HttpResponse::json(200, to_json(response))
}

/// Returns the reply to a call that failed. Patroni 3.0 reads `error`, and newer clients read
/// `message`.
pub(super) fn failure(Status { code, message }: &Status) -> HttpResponse {
    let message = quote(message);
    HttpResponse::json(
        code.http_status(),
        format!(r#"{{"error":{message},"code":{},"message":{message}}}"#, code.0),
    )
}

/// Returns the length of the JSON form of `event`, without encoding its values.
fn json_len(mut event: Event) -> usize {
    let mut omitted = 0;
    for pair in [&mut event.kv, &mut event.prev_kv].into_iter().flatten() {
        // Base64 has 4 characters for each 3 bytes. The first group stays, because an empty value
        // has no field.
        omitted += 4 * pair.value.len().div_ceil(3).saturating_sub(1);
        pair.value.truncate(3);
    }
    to_json(&event).len() + omitted
}

fn to_json(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have no maps, so they always serialize")
}

fn quote(text: &str) -> serde_json::Value {
    text.into()
}
