//! Works around etcd clients that send an invalid `:authority` header.
//!
//! For calls to one endpoint, such as `etcdctl endpoint status`, etcd's Go client 3.4 opens a new connection and
//! sends the endpoint's whole URL as the authority. etcd ignores the header, and so does the gateway, but `h2`
//! resets the stream and has no option to accept it. So the value is overwritten before `h2` reads it.
//!
//! The new value has the same encoded length and no Huffman coding. Encoders use that coding only to shorten a
//! value, so the entry in the gateway's HPACK table is no larger than the caller's, and is not evicted earlier.

use crate::server::protocol::HTTP2_PREFACE;

/// The bytes at the start of a connection within which the header must end.
const SEARCHED_BYTES: usize = 512;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 0x01;
/// The flags PADDED and PRIORITY, which move the header fields. The Go client sets neither.
const LAYOUT_FLAGS: u8 = 0x28;
/// In HPACK, starts a literal `:authority` field that is added to the table (RFC 7541, section 6.2.1).
const AUTHORITY_FIELD: u8 = 0x41;
/// Selects a string's length from its first byte. If all these bits are set, more length bytes follow.
const LENGTH_MASK: u8 = 0x7f;

/// Overwrites the `:authority` of a connection's first request. Later requests refer to its HPACK table entry.
#[derive(Debug, Default)]
pub(super) struct AuthorityEraser {
    /// The first [`SEARCHED_BYTES`] of the connection, as received.
    start: Vec<u8>,
}

impl AuthorityEraser {
    /// Takes the next bytes of the connection, and overwrites those that belong to the header's value.
    pub(super) fn apply(&mut self, bytes: &mut [u8]) {
        let offset = self.start.len();
        if offset == SEARCHED_BYTES {
            return;
        }
        self.start.extend(bytes.iter().take(SEARCHED_BYTES - offset));
        let Some(value) = find_authority(&self.start) else { return };
        let length = self.start[value] & LENGTH_MASK;
        for (position, byte) in (offset..=value + usize::from(length)).zip(bytes) {
            if position >= value {
                *byte = if position == value { length } else { b'x' };
            }
        }
    }
}

/// Returns the position of the length byte of the first request's authority, once that byte has arrived. Returns
/// `None` if the request is not encoded as the Go client encodes it.
fn find_authority(bytes: &[u8]) -> Option<usize> {
    let mut position = HTTP2_PREFACE.len();
    let frame_end = loop {
        let &[high, middle, low, kind, flags] = bytes.get(position..)?.first_chunk()?;
        position += FRAME_HEADER_BYTES;
        let end = position + u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == HEADERS_FRAME {
            break (flags & LAYOUT_FLAGS == 0).then_some(end)?;
        }
        position = end;
    };
    loop {
        match *bytes.get(position)? {
            // A field from the table, such as `:method: POST`.
            0x81..=0xfe => position += 1,
            // A name from the table with a literal value, such as `:path`.
            field @ 0x41..=0x7e => {
                let length = bytes.get(position + 1)? & LENGTH_MASK;
                let end = position + 2 + usize::from(length);
                if length == LENGTH_MASK || end > frame_end.min(SEARCHED_BYTES) {
                    return None;
                }
                if field == AUTHORITY_FIELD {
                    return Some(position + 1);
                }
                position = end;
            }
            _ => return None,
        }
    }
}
