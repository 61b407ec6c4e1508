//! Removes the `:authority` header from every request before `h2` reads it.
//!
//! Older versions of etcd's Go client send a URL, or a list of URLs, as the authority. etcd ignores
//! the header, and so does the gateway, but `h2` resets the stream and has no option to accept it.
//! It does accept a request that has no authority.
//!
//! In HPACK (RFC 7541), a field can add itself to a table, and later fields can refer to it by its
//! distance from the newest entry. So the filter remembers which of the caller's entries are
//! authorities. It drops the fields that refer to them, and subtracts them from the distances in
//! all other fields. It needs neither Huffman decoding nor the sizes of entries: the table of `h2`
//! gets a subset of the caller's entries and has the same capacity, so it never evicts one that the
//! caller still has.

use bytes::{BufMut, BytesMut};
use h2::Reason;

use crate::server::limits::MAX_HEADER_BLOCK_BYTES;
use crate::server::protocol::HTTP2_PREFACE;

const FRAME_HEAD_BYTES: usize = 9;
/// The largest payload of a frame, in bytes. The gateway does not raise this default of HTTP/2.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;

// Frame types.
const HEADERS: u8 = 0x01;
const PING: u8 = 0x06;
const WINDOW_UPDATE: u8 = 0x08;
const CONTINUATION: u8 = 0x09;

// Frame flags.
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The HPACK index of the name `:authority` in the static table.
const AUTHORITY_INDEX: u32 = 1;
/// The HPACK index of the newest entry in the dynamic table.
const NEWEST_INDEX: u32 = 62;
/// The name `:authority` in HPACK's Huffman code. A string has only one valid encoding.
const HUFFMAN_AUTHORITY: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

/// An error that ends the connection: its HTTP/2 code, and a description for the log.
pub(super) type FrameError = (Reason, &'static str);

/// Rewrites the header blocks of one connection, and copies all its other bytes.
#[derive(Default)]
pub(super) struct AuthorityFilter {
    /// The number of bytes to copy before the next frame begins.
    to_copy: usize,
    /// The start of a frame that cannot be handled yet.
    incomplete: BytesMut,
    /// The header block whose last frame has not arrived.
    block: Option<Block>,
    /// Bit `n` is set if the caller's table entry at distance `n` from the newest is an authority.
    /// The table has 4,096 bytes and an entry counts as at least 32, so there are at most 128.
    authorities: u128,
}

#[derive(Clone, Copy)]
struct FrameHead {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

/// A HEADERS frame, and the CONTINUATION frames after it.
struct Block {
    first: FrameHead,
    /// The payloads, without padding and priority. `h2` ignores priorities.
    fields: Vec<u8>,
    /// The size of the frames including their heads, so that empty frames count too.
    received_bytes: usize,
}

impl AuthorityFilter {
    pub(super) fn new() -> Self {
        Self { to_copy: HTTP2_PREFACE.len(), ..Self::default() }
    }

    /// Takes the next bytes of the connection, and appends those that are ready for `h2` to
    /// `output`. Omits each PING or WINDOW_UPDATE frame for which `takes_frame` returns `true`. The
    /// filter must not be used after an error.
    pub(super) fn apply(
        &mut self,
        bytes: BytesMut,
        output: &mut BytesMut,
        mut takes_frame: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), FrameError> {
        self.incomplete.unsplit(bytes);
        let input = std::mem::take(&mut self.incomplete);
        output.reserve(input.len());
        let mut rest = &input[..];
        loop {
            let (copied, frames) = rest.split_at(self.to_copy.min(rest.len()));
            output.extend_from_slice(copied);
            self.to_copy -= copied.len();
            rest = frames;
            let Some(head) = FrameHead::read(rest) else { break };
            if head.length > MAX_PAYLOAD_BYTES {
                return Err((Reason::FRAME_SIZE_ERROR, "a frame is larger than 16 KiB"));
            }
            if !matches!(head.kind, HEADERS | PING | WINDOW_UPDATE) && self.block.is_none() {
                self.to_copy = FRAME_HEAD_BYTES + head.length;
                continue;
            }
            let Some(frame) = rest.split_off(..FRAME_HEAD_BYTES + head.length) else { break };
            if head.kind == HEADERS || self.block.is_some() {
                self.on_header_frame(head, &frame[FRAME_HEAD_BYTES..], output)?;
            } else if !takes_frame(frame) {
                output.extend_from_slice(frame);
            }
        }
        self.incomplete = rest.into(); // A slice would keep the whole read buffer.
        Ok(())
    }

    /// Returns whether the output so far ends with a complete frame, so that another may be
    /// inserted.
    pub(super) fn is_between_frames(&self) -> bool {
        self.to_copy == 0
    }

    /// Returns the bytes that wait for the rest of their frame or block.
    pub(super) fn held_bytes(&self) -> usize {
        self.incomplete.len() + self.block.as_ref().map_or(0, |block| block.fields.len())
    }

    fn on_header_frame(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        output: &mut BytesMut,
    ) -> Result<(), FrameError> {
        let (mut block, fields) = match self.block.take() {
            None => {
                let error = (Reason::PROTOCOL_ERROR, "a HEADERS frame is too short for its flags");
                let fields = strip_padding_and_priority(head.flags, payload).ok_or(error)?;
                (Block { first: head, fields: Vec::new(), received_bytes: 0 }, fields)
            }
            Some(block) if head.kind == CONTINUATION && head.stream == block.first.stream => {
                (block, payload)
            }
            Some(_) => {
                return Err((Reason::PROTOCOL_ERROR, "another frame interrupts a header block"));
            }
        };
        block.received_bytes += FRAME_HEAD_BYTES + head.length;
        if block.received_bytes > MAX_HEADER_BLOCK_BYTES {
            return Err((Reason::ENHANCE_YOUR_CALM, "the headers of a request are too large"));
        }
        block.fields.extend_from_slice(fields);
        if head.flags & END_HEADERS == 0 {
            self.block = Some(block);
            return Ok(());
        }
        let error = (Reason::COMPRESSION_ERROR, "invalid HPACK encoding");
        write_block(block.first, &self.filter_fields(&block.fields).ok_or(error)?, output);
        Ok(())
    }

    /// Returns a whole block without its authorities, or `None` if it is malformed. `h2` checks
    /// what remains.
    fn filter_fields(&mut self, mut fields: &[u8]) -> Option<Vec<u8>> {
        let mut kept = Vec::with_capacity(fields.len());
        while let Some(&first) = fields.first() {
            // The high bits of the first byte select the representation, and the others begin an
            // integer.
            let (mask, is_literal, adds_entry) = match first {
                0x80.. => (0x7f, false, false),
                0x40.. => (0x3f, true, true),
                // A dynamic table size update, which is copied unchanged.
                0x20.. => {
                    write_integer(0x20, 0x1f, read_integer(&mut fields, 0x1f)?, &mut kept);
                    continue;
                }
                _ => (0x0f, true, false),
            };
            let (index, mut is_authority) = self.translate(read_integer(&mut fields, mask)?)?;
            let strings = fields;
            if is_literal {
                if index == 0 {
                    let name = read_string(&mut fields)?;
                    is_authority =
                        matches!(name, (false, b":authority") | (true, HUFFMAN_AUTHORITY));
                }
                read_string(&mut fields)?;
            }
            if adds_entry {
                self.authorities = self.authorities << 1 | u128::from(is_authority);
            }
            if !is_authority {
                write_integer(first & !mask, mask, index, &mut kept);
                kept.extend_from_slice(&strings[..strings.len() - fields.len()]);
            }
        }
        Some(kept)
    }

    /// Converts an index into the caller's HPACK table to the index of the same entry in the table
    /// of `h2`. Also returns whether the entry is an authority. Returns `None` if the index is too
    /// high for any table.
    fn translate(&self, index: u32) -> Option<(u32, bool)> {
        let Some(distance) = index.checked_sub(NEWEST_INDEX) else {
            return Some((index, index == AUTHORITY_INDEX));
        };
        let entry = 1_u128.checked_shl(distance)?;
        Some((index - (self.authorities & (entry - 1)).count_ones(), self.authorities & entry != 0))
    }
}

impl FrameHead {
    fn read(bytes: &[u8]) -> Option<Self> {
        let &[high, middle, low, kind, flags, ref stream @ ..] =
            bytes.first_chunk::<FRAME_HEAD_BYTES>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // The highest bit of the stream's id is reserved, and must be ignored.
        Some(Self { length, kind, flags, stream: u32::from_be_bytes(*stream) & u32::MAX >> 1 })
    }
}

/// Returns the bytes that `frame` adds to the flow-control window of the whole connection.
pub(super) fn connection_window_increment(frame: &[u8]) -> usize {
    match (FrameHead::read(frame), frame.last_chunk()) {
        (Some(FrameHead { kind: WINDOW_UPDATE, stream: 0, .. }), Some(payload)) => {
            (u32::from_be_bytes(*payload) & u32::MAX >> 1) as usize
        }
        _ => 0,
    }
}

/// Returns the fields in the payload of a HEADERS frame, or `None` if it is too short.
fn strip_padding_and_priority(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    let padding = if flags & PADDED == 0 { 0 } else { usize::from(*payload.split_off_first()?) };
    let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
    payload.get(priority..payload.len().checked_sub(padding)?)
}

/// Writes `fields` as a HEADERS frame for the stream of `first`, and as many CONTINUATION frames as
/// they need.
fn write_block(first: FrameHead, mut fields: &[u8], output: &mut BytesMut) {
    let mut kind = HEADERS;
    let mut flags = first.flags & END_STREAM;
    loop {
        let (payload, rest) = fields.split_at(fields.len().min(MAX_PAYLOAD_BYTES));
        output.put_uint(payload.len() as u64, 3);
        output.put_slice(&[kind, if rest.is_empty() { flags | END_HEADERS } else { flags }]);
        output.put_u32(first.stream);
        output.put_slice(payload);
        if rest.is_empty() {
            return;
        }
        kind = CONTINUATION;
        flags = 0;
        fields = rest;
    }
}

/// Takes an HPACK integer that begins in the `mask` bits of the first byte. Like `h2`, accepts at
/// most five bytes.
fn read_integer(bytes: &mut &[u8], mask: u8) -> Option<u32> {
    let mut value = u32::from(bytes.split_off_first()? & mask);
    if value < mask.into() {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = bytes.split_off_first()?;
        value += u32::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Writes an HPACK integer that begins in the `mask` bits of a byte whose other bits are `tag`.
fn write_integer(tag: u8, mask: u8, value: u32, output: &mut Vec<u8>) {
    output.push(tag | value.min(mask.into()) as u8);
    if let Some(rest) = value.checked_sub(mask.into()) {
        // The rest of an HPACK integer has the same variable-length encoding as a protobuf integer.
        prost::encoding::encode_varint(rest.into(), output);
    }
}

/// Takes an HPACK string. Returns whether it is in Huffman code, and its encoded bytes.
fn read_string<'a>(bytes: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = bytes.first()? & 0x80 != 0;
    let length = read_integer(bytes, 0x7f)?;
    Some((is_huffman, bytes.split_off(..length as usize)?))
}
