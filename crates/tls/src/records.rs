//! Tracks TLS record boundaries and estimates the cost of decrypting each record, neither of which
//! rustls exposes.
//!
//! Counting bytes alone would underestimate the cost: a 27-byte key update takes as long as
//! decrypting 4 KiB.

use rustls::{Error, PeerMisbehaved};

const HEADER_BYTES: usize = 5;
/// The maximum size of a TLS 1.3 record, including its header.
pub const MAX_RECORD_BYTES: usize = HEADER_BYTES + (16 << 10) + 256;
/// The minimum decryption cost counted for one TLS record, as an equivalent number of bytes.
const LEAST_WORK: usize = 512;
/// The extra cost counted for a TLS record without plaintext, such as a key update, as an
/// equivalent number of bytes.
const EMPTY_RECORD_WORK: usize = 4 << 10;
/// The most bytes of TLS records without plaintext that a peer may send before the connection
/// fails. Each plaintext byte received allows one more byte. A well-behaved peer sends such a
/// record (a key update) only once in millions of records.
const MAX_EMPTY_BYTES: usize = 4 << 10;
/// The minimum that a record without plaintext counts towards `MAX_EMPTY_BYTES`.
const MIN_EMPTY_BYTES: usize = 1 << 10;

/// Splits the incoming bytes of a connection into TLS records and estimates the cost of decrypting
/// them.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// The header of the current record, which may be incomplete.
    header: [u8; HEADER_BYTES],
    /// The number of bytes received of the current record.
    pub(super) arrived: usize,
    /// The estimated cost of decrypting all complete records so far, as an equivalent number of
    /// bytes.
    pub(super) work: usize,
    empty_bytes: usize,
}

impl Records {
    /// Removes and returns the prefix of `bytes` that belongs to the current record.
    pub(super) fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> &'a [u8] {
        for (place, byte) in self.header.iter_mut().skip(self.arrived).zip(*bytes) {
            *place = *byte;
        }
        let is_known = self.arrived + bytes.len() >= HEADER_BYTES;
        let left = if is_known { self.length() - self.arrived } else { bytes.len() };
        let (record, rest) = bytes.split_at(left.min(bytes.len()));
        *bytes = rest;
        self.arrived += record.len();
        if is_known && record.len() == left {
            self.arrived = 0;
            self.work += self.length().max(LEAST_WORK);
        }
        record
    }

    fn length(&self) -> usize {
        let [.., high, low] = self.header;
        HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]))
    }

    /// Updates the counters after the bytes last returned by `next` have been decrypted.
    /// `plain_bytes` is the number of plaintext bytes that they produced, or `None` during the
    /// handshake.
    ///
    /// # Errors
    /// Fails if the peer has sent too many records without plaintext.
    pub(super) fn on_opened(&mut self, plain_bytes: Option<usize>) -> Result<(), Error> {
        if self.arrived == 0
            && let Some(plain_bytes) = plain_bytes
        {
            if plain_bytes == 0 {
                self.work += EMPTY_RECORD_WORK;
                self.empty_bytes += self.length().max(MIN_EMPTY_BYTES);
            } else {
                self.empty_bytes = self.empty_bytes.saturating_sub(plain_bytes);
            }
        }
        let is_too_much = self.empty_bytes > MAX_EMPTY_BYTES;
        if is_too_much { Err(PeerMisbehaved::TooManyKeyUpdateRequests.into()) } else { Ok(()) }
    }
}
