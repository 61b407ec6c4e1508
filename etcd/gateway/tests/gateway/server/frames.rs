//! Builds HTTP/2 frames, including those that no real client would send.

use kv_gateway::api::{Method, Rpc};
use kv_gateway::server::protocol::HTTP2_PREFACE;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload]
        .concat()
}

/// Returns what a client sends first.
pub(super) fn preface() -> Vec<u8> {
    [HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, ACK, 0, &[])].concat()
}

/// Returns the ids of a client's first `count` streams.
pub(super) fn streams(count: u32) -> impl Iterator<Item = u32> {
    (0..count).map(|index| 2 * index + 1)
}

/// Returns the headers of a call, as HPACK literals.
pub(super) fn header_block(method: Method) -> Vec<u8> {
    post_block(method.grpc_path(), "application/grpc")
}

/// Opens a stream for a JSON call to `path`.
pub(super) fn open_json(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &post_block(path, "application/json"))
}

fn post_block(path: &str, content_type: &str) -> Vec<u8> {
    let headers =
        [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", content_type)];
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    headers.map(literal).concat()
}

pub(super) fn open(stream: u32, method: Method) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &header_block(method))
}

pub(super) fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes())
}

pub(super) fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

/// Returns the gRPC prefix of a message of `length` bytes.
pub(super) fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &(length as u32).to_be_bytes()].concat()
}

pub(super) fn prefixed(message: &[u8]) -> Vec<u8> {
    [&prefix(message.len()), message].concat()
}

/// Returns a whole unary call with a small request.
pub(super) fn call<R: Rpc>(stream: u32, request: &R) -> Vec<u8> {
    [open(stream, R::METHOD), frame(DATA, END_STREAM, stream, &prefixed(&request.encode_to_vec()))]
        .concat()
}

/// Splits a server's output into the kind, stream and payload of each complete frame.
pub(super) fn parse(mut bytes: &[u8]) -> Vec<(u8, u32, &[u8])> {
    let mut frames = Vec::new();
    while let Some((&[a, b, c, kind, _, ref stream @ ..], rest)) = bytes.split_first_chunk::<9>()
        && let Some((payload, rest)) =
            rest.split_at_checked(u32::from_be_bytes([0, a, b, c]) as usize)
    {
        frames.push((kind, u32::from_be_bytes(*stream), payload));
        bytes = rest;
    }
    frames
}
