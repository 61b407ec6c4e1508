//! Splits a request body into JSON objects.

use bytes::{Buf, BytesMut};

use crate::api::{Code, FixedLimit, Method, Request, Status};
use crate::server::limits::{MAX_JSON_ELEMENTS, MAX_STREAM_MESSAGE_BYTES};
use crate::server::routes;

/// Finds the end of each object in a body that arrives in pieces. It looks at each byte once, and
/// checks an object's size before anything is allocated for its contents.
///
/// Its owner keeps the *content*: the part of the body that has not been decoded. Between two
/// calls, the owner may only append to it.
#[derive(Default)]
pub(in crate::server) struct Splitter {
    /// The length of the prefix of the content that the remaining fields describe.
    scanned: usize,
    depth: usize,
    elements: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Splitter {
    /// Takes and decodes the next request, or returns `None` if it is incomplete. `content` is then
    /// empty unless a request has begun.
    pub(in crate::server) fn next_request(
        &mut self,
        content: &mut BytesMut,
        method: Method,
    ) -> Result<Option<Request>, Status> {
        if self.scanned == 0 {
            content.advance(content.len() - content.trim_ascii_start().len());
            if let Some(first) = content.first().filter(|first| **first != b'{') {
                let first = first.escape_ascii();
                let message = format!("invalid character '{first}' looking for a JSON object");
                return Err(Status::new(Code::INVALID_ARGUMENT, message));
            }
        }
        let is_complete = self.scan(content);
        // Only a stream's messages need a size check here. The body of a unary call has been
        // checked as a whole.
        if method.is_streaming() && self.scanned > MAX_STREAM_MESSAGE_BYTES {
            return Err(routes::too_large(self.scanned as u64, MAX_STREAM_MESSAGE_BYTES));
        }
        if self.elements > MAX_JSON_ELEMENTS {
            return Err(if method == Method::Txn {
                Status::TOO_MANY_OPERATIONS.at(FixedLimit::TxnItems)
            } else {
                Status::REQUEST_TOO_LARGE.at(FixedLimit::RequestSize)
            });
        }
        if content.is_empty() {
            *content = BytesMut::new(); // An idle watch keeps no buffer.
        }
        if !is_complete {
            return Ok(None);
        }
        let object = content.split_to(self.scanned);
        self.scanned = 0;
        self.elements = 0;
        decode(method, &object).map(Some)
    }

    /// Scans to the end of the object or of the content, and returns whether the object is
    /// complete.
    fn scan(&mut self, content: &[u8]) -> bool {
        for byte in &content[self.scanned..] {
            self.scanned += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b',' => self.elements += 1,
                b'{' | b'[' => {
                    self.depth += 1;
                    self.elements += 1;
                }
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return true;
                    }
                }
                _ => {}
            }
        }
        false
    }
}

/// Decodes the complete body of a unary call. As in etcd, an empty one means `{}`, and text after
/// the object is ignored.
pub(crate) fn only_request(content: &mut BytesMut, method: Method) -> Result<Request, Status> {
    match Splitter::default().next_request(content, method)? {
        Some(request) => Ok(request),
        None if content.is_empty() => decode(method, b"{}"),
        None => Err(super::truncated()),
    }
}

/// Decodes one JSON object.
fn decode(method: Method, object: &[u8]) -> Result<Request, Status> {
    // Shorten the error, because it can quote a string from the request that is megabytes long.
    method.decode_json(object).map_err(|error| {
        Status::new(Code::INVALID_ARGUMENT, routes::shorten(&error.to_string()).to_owned())
    })
}
