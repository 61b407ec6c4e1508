//! Frames: how values are cut out of a stream of bytes.
//!
//! ```text
//! offset  bytes  field
//!      0      2  magic      4B 56 ("KV")
//!      2      1  version    1
//!      3      1  kind       what the payload is, see FrameKind
//!      4      4  length     of the payload, at most the receiver's limit
//!      8      4  checksum   CRC-32C of bytes 0 to 7 and of the payload
//!     12      n  payload
//! ```
//!
//! All integers are little-endian. A frame is valid **if and only if** (1) its magic and version
//! are these, (2) its kind is known, (3) its length is within the limit, (4) its checksum matches.
//! The first three are judged on the header alone, before any of the payload is kept.

use byteorder::{ByteOrder, LittleEndian};
use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

use super::codec::Writer;

/// The first two bytes of every frame. No HTTP, TLS or SSH greeting begins so.
pub const MAGIC: [u8; 2] = *b"KV";
/// The version of frames and of everything inside them.
pub const VERSION: u8 = 1;
/// Bytes before the payload.
pub const HEADER_BYTES: usize = 12;
/// Answers fit, and requests with small values.
const USUAL_BYTES: usize = 256;

/// What a frame's payload is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// A [`super::hello::PeerHello`], first in both directions between nodes.
    PeerHello = 1,
    /// A [`super::hello::ClientHello`], a client's first.
    ClientHello = 2,
    /// A [`super::hello::ServerHello`], the answer to it.
    ServerHello = 3,
    /// A [`super::hello::Reject`]: the sender closes next.
    Reject = 4,
    /// A [`super::peer::Message`].
    Message = 5,
    /// A [`super::client::Request`].
    Request = 6,
    /// A [`super::client::Response`].
    Response = 7,
    /// A [`super::hello::DialBack`]: the first and only word on its connection.
    DialBack = 8,
    /// A [`super::hello::Confirmation`]: the answer to it. The sender closes next.
    Confirmation = 9,
}

impl FrameKind {
    fn from_byte(byte: u8) -> Option<Self> {
        use FrameKind::{
            ClientHello, Confirmation, DialBack, Message, PeerHello, Reject, Request, Response, ServerHello,
        };
        let kinds =
            [PeerHello, ClientHello, ServerHello, Reject, Message, Request, Response, DialBack, Confirmation];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// One frame, cut out and checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// What the payload is.
    pub kind: FrameKind,
    /// The payload, not yet decoded.
    pub payload: Bytes,
}

/// Why a stream cannot be read on. The connection must be closed: nobody knows where the next
/// frame begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// Not our protocol: the first byte that no frame has there. What follows it may not have come.
    #[error("not this protocol: a frame begins with 4B 56, and {0:02X} came instead")]
    Magic(u8),
    /// A version that we do not speak.
    #[error("protocol version {0}, this node speaks version {VERSION}")]
    Version(u8),
    /// A kind that we do not know.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// Longer than the receiver allows here.
    #[error("frame of {length} bytes, at most {limit} are allowed here")]
    TooLarge {
        /// The length as claimed.
        length: u32,
        /// The receiver's limit.
        limit: u32,
    },
    /// Damaged on the way.
    #[error("frame checksum does not match")]
    Checksum,
}

impl FrameError {
    /// Whether the header was sound, so that the other end will understand a [`FrameKind::Reject`].
    #[must_use]
    pub fn header_was_sound(&self) -> bool {
        matches!(self, FrameError::TooLarge { .. } | FrameError::Kind(_) | FrameError::Checksum)
    }
}

/// Appends one frame to `out`, whose payload `write` appends.
///
/// # Panics
/// Beyond 4 GiB, which the limits of every payload forbid.
pub fn encode(kind: FrameKind, out: &mut Writer, write: impl FnOnce(&mut Writer)) {
    let start = out.len();
    if out.is_empty() {
        out.reserve(USUAL_BYTES);
    }
    out.put(&MAGIC);
    out.u8(VERSION);
    out.u8(kind as u8);
    out.u64(0); // length and checksum, filled in below
    write(out);
    let frame = &mut out.as_mut_slice()[start..];
    let length = u32::try_from(frame.len() - HEADER_BYTES).expect("limits keep payloads below 4 GiB");
    LittleEndian::write_u32(&mut frame[4..8], length);
    let checksum = checksum(frame);
    LittleEndian::write_u32(&mut frame[8..12], checksum);
}

/// The checksum that a frame should have. Its header is moved beside the payload meanwhile, since most frames are so
/// small that two runs take twice as long as one.
fn checksum(frame: &mut [u8]) -> u32 {
    let header: [u8; HEADER_BYTES] = *frame.first_chunk().expect("a frame begins with a header");
    frame.copy_within(..8, HEADER_BYTES - 8);
    let checksum = crc32c::crc32c(&frame[HEADER_BYTES - 8..]);
    frame[..HEADER_BYTES].copy_from_slice(&header);
    checksum
}

/// Cuts the first frame out of what has arrived; `None` if it is not whole yet. In which pieces it arrived makes no
/// difference, and no memory is taken for what a length only claims.
///
/// # Errors
/// The stream cannot be read on: nothing is taken out, and every later call gives the same error.
pub fn cut(received: &mut BytesMut, limit: u32) -> Result<Option<Frame>, FrameError> {
    let Some((kind, length)) = header(received, limit)? else { return Ok(None) };
    let Some(frame) = received.get_mut(..HEADER_BYTES + length) else { return Ok(None) };
    if LittleEndian::read_u32(&frame[8..]) != checksum(frame) {
        return Err(FrameError::Checksum);
    }
    received.advance(HEADER_BYTES);
    Ok(Some(Frame { kind, payload: received.split_to(length).freeze() }))
}

/// Judges a header as far as it has arrived: garbage is refused at its first wrong byte.
fn header(bytes: &[u8], limit: u32) -> Result<Option<(FrameKind, usize)>, FrameError> {
    if let Some((wrong, _)) = bytes.iter().zip(MAGIC).find(|(byte, magic)| *byte != magic) {
        return Err(FrameError::Magic(*wrong));
    }
    match bytes.get(2) {
        Some(&VERSION) | None => {}
        Some(&version) => return Err(FrameError::Version(version)),
    }
    if bytes.len() < HEADER_BYTES {
        return Ok(None);
    }
    let kind = FrameKind::from_byte(bytes[3]).ok_or(FrameError::Kind(bytes[3]))?;
    let length = LittleEndian::read_u32(&bytes[4..8]);
    if length > limit {
        return Err(FrameError::TooLarge { length, limit });
    }
    Ok(Some((kind, length as usize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_frames() -> Bytes {
        let mut out = Writer::new();
        encode(FrameKind::Request, &mut out, |payload| payload.put(b"first"));
        encode(FrameKind::Response, &mut out, |_| {});
        out.into_bytes()
    }

    fn decode_all(pieces: &[&[u8]]) -> Result<Vec<Frame>, FrameError> {
        let (mut received, mut frames) = (BytesMut::new(), Vec::new());
        for piece in pieces {
            received.extend_from_slice(piece);
            while let Some(frame) = cut(&mut received, 16)? {
                frames.push(frame);
            }
        }
        Ok(frames)
    }

    #[test]
    fn frames_cut_at_any_two_places_decode_the_same() {
        let bytes = two_frames();
        let whole = decode_all(&[&bytes]).unwrap();
        assert_eq!(whole.len(), 2);
        assert_eq!(whole[0].payload, "first");
        for first in 0..=bytes.len() {
            for second in first..=bytes.len() {
                let pieces = [&bytes[..first], &bytes[first..second], &bytes[second..]];
                assert_eq!(decode_all(&pieces).unwrap(), whole);
            }
        }
    }

    #[test]
    fn frame_with_any_bit_flipped_is_refused() {
        let mut out = Writer::new();
        encode(FrameKind::Request, &mut out, |payload| payload.put(b"payload"));
        let bytes = out.into_bytes();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // A length that grew within the limit only waits for more bytes; give it them.
            flipped.extend([0; 16]);
            assert!(decode_all(&[&flipped]).is_err(), "bit {bit} went unnoticed");
        }
    }

    #[test]
    fn frame_beyond_the_limit_is_refused_on_its_header_alone() {
        let mut header = two_frames().to_vec();
        header.truncate(HEADER_BYTES);
        LittleEndian::write_u32(&mut header[4..8], 17);
        let rejected = FrameError::TooLarge { length: 17, limit: 16 };
        assert_eq!(decode_all(&[&header]), Err(rejected));
        assert!(rejected.header_was_sound());
    }

    #[test]
    fn foreign_greeting_is_refused_within_two_bytes() {
        for greeting in [&b"GE"[..], b"\x16\x03", b"SS", b"Q"] {
            assert!(matches!(decode_all(&[greeting]), Err(FrameError::Magic(_))));
        }
    }

    #[test]
    fn stream_that_failed_once_fails_for_ever() {
        let mut damaged = two_frames().to_vec();
        damaged[HEADER_BYTES] ^= 1;
        let greeting = b"GET / HTTP/1.1".to_vec();
        for (stream, error) in [(greeting, FrameError::Magic(b'G')), (damaged, FrameError::Checksum)] {
            let mut received = BytesMut::from(&stream[..]);
            assert_eq!(cut(&mut received, 16), Err(error));
            received.extend_from_slice(&two_frames());
            assert_eq!(cut(&mut received, 16), Err(error));
        }
    }
}
