//! Encodes responses.

use std::io::Write;

use bytes::Bytes;

/// The interim response that asks a client to send its body.
pub const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A response whose body is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code, such as 200.
    pub status: u16,
    /// The value of the `Content-Type` header.
    pub content_type: &'static str,
    /// The body, which is sent unchanged.
    pub body: Bytes,
}

impl Response {
    /// Returns a response whose body is JSON.
    pub fn json(status: u16, body: impl Into<Bytes>) -> Self {
        Self { status, content_type: "application/json", body: body.into() }
    }

    /// Returns a response whose body is `line` and a line break, as plain text.
    pub fn line(status: u16, line: &str) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8", body: format!("{line}\n").into() }
    }

    /// Returns a response whose body only names its status, such as `Not Found`.
    pub fn plain(status: u16) -> Self {
        Self::line(status, reason(status))
    }
}

/// Returns the standard name of a status, or an empty string for a status that this project never
/// sends.
pub fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        307 => "Temporary Redirect",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        500 => "Internal Server Error",
        501 => "Not Implemented",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        _ => "",
    }
}

/// Writes the response to one request: either a [`Response`], or a *stream* of unknown length.
///
/// The `headers` argument of its methods lists extra header names and values, which must not
/// contain a line break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Responder {
    /// Whether a stream is sent in chunks. Otherwise, as in HTTP/1.0, it ends with the connection.
    pub is_chunked: bool,
    /// Whether the request was `HEAD`, so that the body of a [`Response`] is not sent.
    pub omits_body: bool,
    /// Whether the caller closes the connection after this response.
    pub closes: bool,
    /// Whether the head of a stream has been written.
    pub is_streaming: bool,
}

impl Responder {
    /// The responder for the last response on a connection. It uses no chunks, so every client
    /// understands it.
    pub const LAST: Self =
        Self { is_chunked: false, omits_body: false, closes: true, is_streaming: false };

    /// Appends a complete response to `out`.
    pub fn respond(self, response: &Response, headers: &[(&str, &str)], out: &mut Vec<u8>) {
        self.begin_head(response.status, response.content_type, headers, out);
        _ = write!(out, "Content-Length: {}\r\n\r\n", response.body.len());
        if !self.omits_body {
            out.extend_from_slice(&response.body);
        }
    }

    /// Appends the head of a stream to `out`, unless it has been written.
    pub fn begin_stream(
        &mut self,
        status: u16,
        content_type: &str,
        headers: &[(&str, &str)],
        out: &mut Vec<u8>,
    ) {
        if !std::mem::replace(&mut self.is_streaming, true) {
            self.begin_head(status, content_type, headers, out);
            out.extend_from_slice(if self.is_chunked {
                b"Transfer-Encoding: chunked\r\n\r\n"
            } else {
                b"\r\n"
            });
        }
    }

    /// Appends a part of a stream to `out`. An empty part ends the stream.
    pub fn part(self, part: &[u8], out: &mut Vec<u8>) {
        self.begin_part(part.len(), out);
        out.extend_from_slice(part);
        self.end_part(out);
    }

    /// Starts a part of `length` bytes. The caller appends them, and then calls
    /// [`end_part`](Self::end_part).
    pub fn begin_part(self, length: usize, out: &mut Vec<u8>) {
        if self.is_chunked {
            _ = write!(out, "{length:x}\r\n");
        }
    }

    /// Ends the part that [`begin_part`](Self::begin_part) started.
    pub fn end_part(self, out: &mut Vec<u8>) {
        if self.is_chunked {
            out.extend_from_slice(b"\r\n");
        }
    }

    fn begin_head(
        self,
        status: u16,
        content_type: &str,
        headers: &[(&str, &str)],
        out: &mut Vec<u8>,
    ) {
        _ = write!(out, "HTTP/1.1 {status} {}\r\nContent-Type: {content_type}\r\n", reason(status));
        for (name, value) in headers {
            _ = write!(out, "{name}: {value}\r\n");
        }
        if self.closes {
            out.extend_from_slice(b"Connection: close\r\n");
        }
    }
}
