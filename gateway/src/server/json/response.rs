//! Writes HTTP/1.1 responses, with the bodies that etcd sends.

use std::io::Write;

use http::StatusCode;
use serde::Serialize;

use crate::api::{Event, Response, Status, WatchResponse};
use crate::call::SharedResponse;
use crate::server::pages::Reply;
use crate::server::pieces::Pieces;

/// The form of one response, and how much of it has been written.
#[derive(Debug, Default)]
pub(super) struct Responder {
    /// Whether the caller does not understand chunks. The end of the connection then ends a stream.
    pub(super) is_http_1_0: bool,
    /// Whether the request was `HEAD`.
    pub(super) omits_body: bool,
    /// Whether the connection is closed after this response.
    pub(super) closes: bool,
    /// Whether the head of a stream has been written.
    pub(super) is_streaming: bool,
}

/// One message of a stream.
#[derive(Serialize)]
struct Message<'a> {
    result: &'a Response,
}

impl Responder {
    /// Writes a complete response.
    pub(super) fn reply(&self, reply: &Reply, out: &mut Vec<u8>) {
        self.begin_head(reply.status, reply.content_type, out);
        _ = write!(out, "Content-Length: {}\r\n\r\n", reply.body.len());
        if !self.omits_body {
            out.extend_from_slice(&reply.body);
        }
    }

    /// Writes one message of a stream.
    pub(super) fn stream_message(&mut self, response: &Response, out: &mut Vec<u8>) {
        self.begin_stream(StatusCode::OK, out);
        self.chunk(to_json(&Message { result: response }), out);
    }

    /// Like [`stream_message`](Self::stream_message), but leaves the events to be encoded by `pieces`.
    pub(super) fn shared_message(
        &mut self,
        SharedResponse { head, events }: SharedResponse,
        pieces: &mut Pieces,
    ) {
        // The events are the last field, and an empty one marks their place.
        const END: &[u8] = b"]}}\n";
        let mut start =
            to_json(&Message { result: &WatchResponse { events: vec![Event::default()], ..head }.into() });
        start.truncate(start.len() - "{}]}}".len());
        self.begin_stream(StatusCode::OK, pieces.tail());
        if !self.is_http_1_0 {
            let with_commas: usize = events.clone().map(|event| json_len(event) + 1).sum();
            _ = write!(pieces.tail(), "{:x}\r\n", start.len() + with_commas - 1 + END.len());
        }
        pieces.tail().append(&mut start);
        pieces.add_events(events, None);
        pieces.tail().extend_from_slice(END);
        if !self.is_http_1_0 {
            pieces.tail().extend_from_slice(b"\r\n");
        }
    }

    /// Ends a stream, with a last message for the error if there is one.
    pub(super) fn end_stream(&mut self, error: Option<&Status>, out: &mut Vec<u8>) {
        let status = error.map_or(StatusCode::OK, |error| error.code.http_status());
        self.begin_stream(status, out);
        if let Some(Status { code, message }) = error {
            let (message, reason) = (quote(message), status.canonical_reason().unwrap_or_default());
            let codes = format!(r#""grpc_code":{},"http_code":{}"#, code.0, status.as_u16());
            let body = format!(r#"{{"error":{{{codes},"message":{message},"http_status":"{reason}"}}}}"#);
            self.chunk(body.into_bytes(), out);
        }
        if !self.is_http_1_0 {
            out.extend_from_slice(b"0\r\n\r\n");
        }
    }

    fn begin_head(&self, status: StatusCode, content_type: &str, out: &mut Vec<u8>) {
        _ = write!(out, "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n");
        if self.closes {
            out.extend_from_slice(b"Connection: close\r\n");
        }
    }

    /// Writes the head of a body of unknown length, unless it has been written.
    pub(super) fn begin_stream(&mut self, status: StatusCode, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.is_streaming, true) {
            self.begin_head(status, "application/json", out);
            out.extend_from_slice(if self.is_http_1_0 {
                b"\r\n"
            } else {
                b"Transfer-Encoding: chunked\r\n\r\n"
            });
        }
    }

    /// Writes a message and a newline as one chunk. etcd3gw parses each chunk, and APISIX each line.
    fn chunk(&self, mut message: Vec<u8>, out: &mut Vec<u8>) {
        message.push(b'\n');
        self.body_part(&message, out);
    }

    /// Writes a part of a body of unknown length. It must not be empty.
    pub(super) fn body_part(&self, part: &[u8], out: &mut Vec<u8>) {
        if self.is_http_1_0 {
            return out.extend_from_slice(part);
        }
        _ = write!(out, "{:x}\r\n", part.len());
        out.extend_from_slice(part);
        out.extend_from_slice(b"\r\n");
    }
}

/// Returns the reply to a unary call that succeeded.
pub(super) fn success(response: &Response) -> Reply {
    Reply::json(StatusCode::OK, to_json(response))
}

/// Returns the reply to a call that failed. Patroni 3.0 reads `error`, and newer clients read `message`.
pub(super) fn failure(Status { code, message }: &Status) -> Reply {
    let message = quote(message);
    Reply::json(code.http_status(), format!(r#"{{"error":{message},"message":{message},"code":{}}}"#, code.0))
}

/// Returns the reply to a request that is not a call, such as `Not Found`.
pub(super) fn plain(status: StatusCode) -> Reply {
    Reply::text(status, format!("{}\n", status.canonical_reason().unwrap_or_default()))
}

/// Returns the length of the JSON form of `event`, without encoding its values.
fn json_len(mut event: Event) -> usize {
    let mut omitted = 0;
    for pair in [&mut event.kv, &mut event.prev_kv].into_iter().flatten() {
        // Base64 has 4 characters for each 3 bytes. The first group stays, because an empty value has no field.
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
