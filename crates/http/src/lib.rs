//! HTTP/1.1 (RFC 9112) for the node's pages, the gateway, `kv_client view` and `kvstore probe`.
//!
//! This crate only parses and encodes bytes. Its users own the connections, the timeouts and the
//! paths. A server handles each request in three steps:
//!
//! 1. [`Head::take`] removes the request line and the headers from the input.
//! 2. [`Body::decode`] removes the body. The next request starts right after it.
//! 3. The head's [`Responder`] writes a complete [`Response`], or a stream of parts.
//!
//! A client sends the request from [`get`], and reads the response with [`split_response`].
//!
//! This crate is not a stable API.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod body;
mod head;
mod response;

pub use self::body::{Body, MalformedChunk};
pub use self::head::{Head, is_loopback};
pub use self::response::{CONTINUE, Responder, Response, reason};

/// The largest request head (the request line and the headers), in bytes. A proxy may add large
/// cookies.
pub const MAX_HEAD_BYTES: usize = 16 << 10;
/// The most headers in a head.
const MAX_HEADERS: usize = 100;

/// Returns a `GET` request that asks the server to close the connection after its response. No
/// argument may contain a line break.
pub fn get(host: &str, path: &str, headers: &[(&str, &str)]) -> String {
    let headers: Vec<String> =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{}\r\n", headers.concat())
}

/// Returns the status of a response and the bytes after its head, or `None` if it has no valid
/// head.
pub fn split_response(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(length)) = response.parse(bytes) else { return None };
    Some((response.code?, &bytes[length..]))
}
