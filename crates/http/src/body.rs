//! Finds the end of a request's body, and removes the framing of its chunks.

use bytes::{Buf, BytesMut};

use super::Response;

/// The longest line in a chunked body, in bytes: a chunk's size with its extensions, or a trailer.
const MAX_LINE_BYTES: usize = 1 << 10;

/// The part of a request's body that is expected next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// This many bytes, which end the body.
    Length(u64),
    /// The line with a chunk's size.
    ChunkSize,
    /// This many bytes of a chunk.
    Chunk(u64),
    /// The line break after a chunk.
    ChunkEnd,
    /// A trailer, or the empty line that ends the body.
    Trailer,
    /// Nothing.
    Complete,
}

/// The error for a chunked body that violates the format.
#[derive(Debug)]
pub struct MalformedChunk;

impl Body {
    /// Returns the start of a body, given the request's `Content-Length` and `Transfer-Encoding`.
    pub(super) fn new<'a>(
        mut lengths: impl Iterator<Item = &'a str>,
        mut encodings: impl Iterator<Item = &'a str>,
    ) -> Result<Self, Response> {
        match (lengths.next(), encodings.next(), lengths.chain(encodings).next()) {
            (None, None, _) => Ok(Self::Complete),
            (Some(digits), None, None) => {
                // `parse` accepts a plus sign, but HTTP does not.
                match digits.parse() {
                    Ok(length) if !digits.starts_with('+') => {
                        Ok(if length == 0 { Self::Complete } else { Self::Length(length) })
                    }
                    _ => Err(Response::line(400, "the Content-Length is not a number")),
                }
            }
            (None, Some(name), None) if name.eq_ignore_ascii_case("chunked") => Ok(Self::ChunkSize),
            (None, Some(_), None) => {
                Err(Response::line(501, "the only supported Transfer-Encoding is chunked"))
            }
            // Reject several length headers to prevent request smuggling: a proxy in front of the
            // server could obey a different one than the server does.
            _ => Err(Response::line(
                400,
                "a request may have only one Content-Length or Transfer-Encoding",
            )),
        }
    }

    /// Moves the body's content from `input` to `content`, as far as it has arrived. The caller
    /// must limit `content`.
    ///
    /// # Errors
    /// Fails if a chunk violates the format. The caller must then close the connection.
    pub fn decode(
        &mut self,
        input: &mut BytesMut,
        content: &mut BytesMut,
    ) -> Result<(), MalformedChunk> {
        while *self != Self::Complete && !input.is_empty() {
            if let Self::Length(left) | Self::Chunk(left) = self {
                let count = input.len().min(*left as usize);
                content.extend_from_slice(&input[..count]);
                input.advance(count);
                *left -= count as u64;
                *self = match *self {
                    Self::Length(0) => Self::Complete,
                    Self::Chunk(0) => Self::ChunkEnd,
                    incomplete => incomplete,
                };
                continue;
            }
            let Some(end) = input.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n')
            else {
                return if input.len() < MAX_LINE_BYTES { Ok(()) } else { Err(MalformedChunk) };
            };
            *self = self.after_line(&input[..=end])?;
            input.advance(end + 1);
        }
        Ok(())
    }

    fn after_line(self, line: &[u8]) -> Result<Self, MalformedChunk> {
        match (self, line) {
            (Self::ChunkEnd, b"\r\n") => Ok(Self::ChunkSize),
            (Self::Trailer, b"\r\n") => Ok(Self::Complete),
            (Self::Trailer, [.., b'\r', b'\n']) => Ok(Self::Trailer),
            (Self::ChunkSize, [first, ..]) if first.is_ascii_hexdigit() => {
                match httparse::parse_chunk_size(line) {
                    Ok(httparse::Status::Complete((_, 0))) => Ok(Self::Trailer),
                    Ok(httparse::Status::Complete((_, size))) => Ok(Self::Chunk(size)),
                    _ => Err(MalformedChunk),
                }
            }
            _ => Err(MalformedChunk),
        }
    }
}
