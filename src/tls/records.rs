//! Where the records of a stream begin and end, and what it takes to open them. rustls does not tell, and no budget in bytes
//! would know: a key can be changed by 27 bytes, and that takes as long as to open 4 KiB.

use rustls::{Error, PeerMisbehaved};

const HEADER_BYTES: usize = 5;
/// The longest record.
pub const MAX_RECORD_BYTES: usize = HEADER_BYTES + (16 << 10) + 256;
/// The least that a record counts as, in bytes.
const LEAST_WORK: usize = 512;
/// What one counts as that says nothing: it changes keys.
const EMPTY_RECORD_WORK: usize = 4 << 10;
/// How much may come that says nothing, in bytes; for plaintext as much more may. Honest ends change their keys once in
/// millions of records.
const MAX_EMPTY_BYTES: usize = 4 << 10;
/// The least that a record counts as there.
const MIN_EMPTY_BYTES: usize = 1 << 10;

/// The records that arrive at one end.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// Of the one that is arriving, as far as it has come.
    header: [u8; HEADER_BYTES],
    /// How much of it has come.
    pub(super) arrived: usize,
    /// What all before it took, as so many bytes in large records.
    pub(super) work: usize,
    empty_bytes: usize,
}

impl Records {
    /// Takes off what belongs to the record that is arriving.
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

    /// What was taken off last is opened: how much plaintext it held, unless the handshake goes on.
    ///
    /// # Errors
    /// Too much has come that says nothing.
    pub(super) fn on_opened(&mut self, said: Option<usize>) -> Result<(), Error> {
        match said.filter(|_| self.arrived == 0) {
            Some(0) => {
                self.work += EMPTY_RECORD_WORK;
                self.empty_bytes += self.length().max(MIN_EMPTY_BYTES);
            }
            said => self.empty_bytes = self.empty_bytes.saturating_sub(said.unwrap_or(0)),
        }
        let is_too_much = self.empty_bytes > MAX_EMPTY_BYTES;
        if is_too_much { Err(PeerMisbehaved::TooManyKeyUpdateRequests.into()) } else { Ok(()) }
    }
}
