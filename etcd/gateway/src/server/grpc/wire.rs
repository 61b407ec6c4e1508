//! gRPC's conventions on top of HTTP/2: its headers, its trailers, and the prefix of each message.

use std::fmt::Display;
use std::io::Cursor;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use kvstore_core::time::Instant;
use kvstore_http::{Body, Head, Responder};
use kvstore_protocol::client::MAX_TXN_ITEMS;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use prost::encoding::bytes as bytes_field;

use super::pipe::Outgoing;
use crate::api::{Code, FixedLimit, Method, Request, Response, Status};
use crate::call::{CallHead, EncodedEvent, Encoding, Payload, SharedResponse};
use crate::server::limits::{MAX_STREAM_MESSAGE_BYTES, RequestLimit};
use crate::server::pieces::Pieces;
use crate::server::protocol::CallSource;
use crate::server::routes;
use crate::shares::Permit;

pub(super) const GRPC_CONTENT_TYPE: &str = "application/grpc";
/// The length of a message's prefix: one byte that says whether it is compressed, and four for its
/// length.
pub(super) const PREFIX_BYTES: usize = 5;
/// The longest error text that is sent, in bytes before encoding. Clients limit the size of
/// trailers.
const MAX_ERROR_BYTES: usize = 1 << 10;
/// The ASCII characters that are escaped in an error text. All bytes above 127 are escaped too.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
/// The longest timeout. Longer ones are shortened, so that a deadline cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The deepest nesting of transactions that is scanned. `prost` rejects deeper ones as well.
const MAX_TXN_DEPTH: usize = 50;
/// The protobuf field number of `WatchResponse::events`, which is its last field.
const EVENTS: u32 = 11;

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
static GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static TOKEN: HeaderName = HeaderName::from_static("token");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Returns whether a request is a gRPC call at all.
pub(super) fn is_grpc(request: &Parts) -> bool {
    let content_type = request.headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    request.method == http::Method::POST && content_type.starts_with(GRPC_CONTENT_TYPE.as_bytes())
}

/// Returns what a gRPC call's headers say, or the error with which the call ends.
pub(super) fn read_head(
    now: Instant,
    request: &Parts,
    source: &CallSource,
) -> Result<CallHead, Status> {
    let headers = &request.headers;
    if headers.contains_key(ORIGIN) {
        return Err(routes::from_browser());
    }
    let method = routes::grpc_method(request.uri.path())?;
    if let Some(encoding) = headers.get(&GRPC_ENCODING).filter(|encoding| *encoding != "identity") {
        let encoding = routes::shorten(encoding.to_str().unwrap_or_default());
        let message = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
        return Err(Status::new(Code::UNIMPLEMENTED, message));
    }
    let malformed = || Status::new(Code::INTERNAL, "malformed grpc-timeout");
    let timeout = headers
        .get(&GRPC_TIMEOUT)
        .map(|value| read_timeout(value.as_bytes()).ok_or_else(malformed));
    let token = headers.get(&TOKEN).or_else(|| headers.get(AUTHORIZATION));
    Ok(CallHead {
        method,
        encoding: Encoding::Grpc,
        common_name: source.common_name.clone(),
        address: None,
        token: token.map(|token| routes::token(token.as_bytes())),
        caller: source.caller,
        deadline: timeout.transpose()?.map(|timeout| now + timeout),
        requires_leader: headers.get(&HAS_LEADER).is_some_and(|value| value == "true"),
    })
}

/// Parses a `grpc-timeout` header, which is at most eight digits and a unit.
fn read_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    Some((unit * str::from_utf8(digits).ok()?.parse::<u32>().ok()?).min(MAX_TIMEOUT))
}

/// Returns the head of a request that is not gRPC, in the form that HTTP/1.1 has.
pub(super) fn plain_head(request: &Parts) -> Head {
    let header = |(name, value): (&HeaderName, &HeaderValue)| {
        (name.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    Head {
        method: request.method.as_str().to_owned(),
        path: request.uri.path().to_owned(),
        query: request.uri.query().unwrap_or_default().to_owned(),
        headers: request.headers.iter().map(header).collect(),
        body: Body::Complete,
        responder: Responder::LAST,
        expects_continue: false,
    }
}

/// Returns the error for a stream that ends in the middle of a request.
pub(super) fn truncated() -> Status {
    Status::new(Code::INTERNAL, "grpc: the stream ended before the request was complete")
}

/// Returns the trailers of a call that ends with `error`, or successfully.
pub(super) fn trailers(error: Option<&Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(3);
    let Some(Status { code, message, .. }) = error else {
        trailers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
        return trailers;
    };
    let message = message[..message.floor_char_boundary(MAX_ERROR_BYTES)].trim();
    let encoded = utf8_percent_encode(message, ESCAPED).to_string();
    trailers.insert(&GRPC_STATUS, code.0.into());
    trailers.insert(&GRPC_MESSAGE, encoded.try_into().expect("the text is printable ASCII"));
    trailers
}

/// Returns the responses in `payload`, each with its prefix.
pub(super) fn encode(payload: Payload) -> Outgoing {
    match payload {
        Payload::Response(response, permit) => encode_response(response, permit),
        Payload::Events(response) => encode_events(response),
        Payload::Revision(responses) => encode_revision(responses),
    }
}

/// Returns a response with its prefix. See [`Pieces::take`] for `permit`.
fn encode_response(mut response: Response, permit: Option<Permit>) -> Outgoing {
    let length = response.protobuf_len();
    let rest = Pieces::take(&mut response, Encoding::Grpc, permit).map(Box::new);
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + if rest.is_some() { 0 } else { length });
    put_prefix(length, &mut bytes);
    if rest.is_none() {
        response.encode_protobuf(&mut bytes);
    }
    Outgoing { piece: Cursor::new(bytes), rest, remaining: PREFIX_BYTES + length }
}

/// Returns a response of a watch with its prefix.
fn encode_events(SharedResponse { head, events }: SharedResponse<Vec<EncodedEvent>>) -> Outgoing {
    let length = head.encoded_len() + events.iter().map(event_field_len).sum::<usize>();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(length, &mut bytes);
    head.encode_raw(&mut bytes);
    for event in &events {
        bytes_field::encode(EVENTS, &event.bytes, &mut bytes);
    }
    bytes.into()
}

/// Returns the length of `event` as a field. Protobuf frames a nested message like a byte string.
fn event_field_len(event: &EncodedEvent) -> usize {
    bytes_field::encoded_len(EVENTS, &event.bytes)
}

/// Returns the responses for a large revision, each with its prefix. There must be at least one.
fn encode_revision(responses: Vec<SharedResponse>) -> Outgoing {
    let mut pieces = Pieces::default();
    let mut remaining = 0;
    for SharedResponse { head, events } in responses {
        let length =
            head.encoded_len() + events.clone().map(|event| event_field_len(&event)).sum::<usize>();
        put_prefix(length, &mut pieces.tail);
        head.encode_raw(&mut pieces.tail);
        pieces.add_events(events, Some(EVENTS));
        remaining += PREFIX_BYTES + length;
    }
    Outgoing::in_pieces(remaining, pieces)
}

fn put_prefix(length: usize, bytes: &mut Vec<u8>) {
    bytes.put_u8(0);
    bytes.put_u32(length.try_into().expect("the service limits responses to far less than 4 GiB"));
}

/// Returns the length, with its prefix, of the message at the start of `bytes`, or `None` if the
/// prefix is incomplete. Fails if the prefix shows that the message is not acceptable.
pub(super) fn message_length(
    method: Method,
    bytes: &[u8],
    limit: RequestLimit,
) -> Result<Option<usize>, Status> {
    let Some(&[flag, ref length @ ..]) = bytes.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length);
    // These methods get a small limit, because a caller without credentials must not be able to
    // fill the memory budget.
    let limit = if method.is_streaming() || method.is_auth() || method.is_probe() {
        MAX_STREAM_MESSAGE_BYTES
    } else {
        limit.protobuf_bytes()
    };
    let message = match flag {
        _ if length as usize > limit => return Err(routes::too_large(length.into(), limit)),
        0 => return Ok(Some(PREFIX_BYTES + length as usize)),
        1 => "grpc: compressed flag set with identity or empty encoding".to_owned(),
        _ => format!("grpc: received unexpected payload format {flag}"),
    };
    Err(Status::new(Code::INTERNAL, message))
}

/// Decodes a request, without its prefix.
pub(super) fn decode(method: Method, message: Bytes) -> Result<Request, Status> {
    if method == Method::Txn {
        count_txn_elements(&message, 0, &mut 0)?;
    }
    method.decode_protobuf(message).map_err(malformed)
}

fn malformed(reason: impl Display) -> Status {
    Status::new(Code::INTERNAL, format!("grpc: error unmarshalling request: {reason}"))
}

/// Adds a transaction's comparisons and operations to `count` without allocating, and fails once
/// there are too many. Transactions are the only large requests with repeated fields.
fn count_txn_elements(mut txn: &[u8], depth: usize, count: &mut usize) -> Result<(), Status> {
    // The field numbers in `TxnRequest` and `RequestOp`.
    const COMPARE: usize = 1;
    const FAILURE: usize = 3;
    const REQUEST_TXN: usize = 4;

    while !txn.is_empty() {
        let (field @ COMPARE..=FAILURE, mut element) = next_field(&mut txn)? else { continue };
        *count += 1;
        if *count > MAX_TXN_ITEMS || depth > MAX_TXN_DEPTH {
            return Err(Status::TOO_MANY_OPERATIONS.at(FixedLimit::TxnItems));
        }
        while field != COMPARE && !element.is_empty() {
            if let (REQUEST_TXN, nested) = next_field(&mut element)? {
                count_txn_elements(nested, depth + 1, count)?;
            }
        }
    }
    Ok(())
}

/// Takes one protobuf field from `bytes`. Returns its number and its contents, which are empty for
/// a varint.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Result<(usize, &'a [u8]), Status> {
    let mut varint = || prost::decode_length_delimiter(&mut *bytes).map_err(malformed);
    let key = varint()?;
    let length = match key & 7 {
        0 => varint().map(|_| 0)?,
        1 => 8,
        2 => varint()?,
        5 => 4,
        wire_type => return Err(malformed(format_args!("illegal wire type {wire_type}"))),
    };
    Ok((key >> 3, bytes.split_off(..length).ok_or_else(|| malformed("unexpected EOF"))?))
}
