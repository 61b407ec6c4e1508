//! The bytes of a snapshot's file, and how they are read. No file is touched here.
//!
//! ```text
//! snapshot: header page | chunk | chunk | ... | end
//!
//! header page, 4096 bytes            chunk, and end
//! offset bytes                       offset bytes
//!    0    8  magic "KVSTSNP\n"          0    4  bytes of payload, 0 in the end
//!    8    4  version, 4                 4    4  checksum
//!   12    4  zero                       8    n  payload
//!   16    8  index of the last entry
//!   24    8  its term
//!   32    8  its stamp
//!   40 4052  zeroes
//! 4092    4  checksum of the 4092 bytes before
//! ```
//!
//! A chunk's checksum is taken over the checksum before it (the header page's for the first) and
//! then its length and payload. So each can be checked as it comes, and the checksum of the end is
//! that of the whole file: none of its bytes can be changed, dropped, doubled or swapped. The payload of the first
//! chunk is the configuration as of the last entry. The others, one behind the other, are the state, which is
//! opaque here.
//!
//! Nothing in the file names a node. A follower that is sent a snapshot keeps the very same bytes.

use std::iter;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use thiserror::Error;

use super::segment::{HeaderError, PAGE_BYTES, header_checksum, header_page, read_header};
use crate::types::{ClusterTime, LogIndex, Term};
use crate::wire::entry::{Configuration, Snapshot, SnapshotId};
use crate::wire::layout::layout;
use crate::wire::{DecodeError, Reader, Writer};

/// The version of these files, backups among them.
pub(super) const VERSION: u32 = 4;

const MAGIC: [u8; 8] = *b"KVSTSNP\n";
const CHUNK_HEADER_BYTES: usize = 8;
/// No chunk is larger; what claims to be is damage and not waited for.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// The name of the snapshot's file.
pub(super) fn snapshot_name(index: LogIndex) -> String {
    format!("{:010}.snap", index.0)
}

/// Whether a file of this name is a snapshot.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    snapshot_index(name).is_some()
}

/// Returns the index in the name of a snapshot file, or `None` for any other name.
pub(super) fn snapshot_index(name: &str) -> Option<LogIndex> {
    let index = LogIndex(name.strip_suffix(".snap")?.parse().ok()?);
    (snapshot_name(index) == name).then_some(index)
}

/// Returns whether a file that starts with `bytes` is a snapshot, possibly a damaged or truncated one. One wrong byte
/// in the magic number counts as damage.
fn resembles_snapshot(bytes: &[u8]) -> bool {
    let wrong = bytes.iter().zip(MAGIC).filter(|(found, expected)| **found != *expected).count();
    !bytes.is_empty() && wrong <= usize::from(bytes.len() >= MAGIC.len())
}

/// The bytes of a snapshot's file, of the state in slices: the header page, a chunk of each, and the end.
pub(super) fn encode<S: Iterator<Item = Bytes>>(
    snapshot: &Snapshot,
    state: S,
) -> impl Iterator<Item = Bytes> + use<S> {
    let Snapshot { index, term, timestamp, .. } = *snapshot;
    let page = header_page(MAGIC, VERSION, &Header { index, term, timestamp });
    let mut checksum = header_checksum(&page);
    let mut configuration = Writer::new();
    snapshot.configuration.encode(&mut configuration);
    let state = state.filter(|slice| !slice.is_empty());
    // An empty chunk is the end.
    let payloads = iter::once(configuration.into_bytes()).chain(state).chain([Bytes::new()]);
    let chunks = payloads.map(move |payload| {
        let mut out = Writer::with_capacity(CHUNK_HEADER_BYTES + payload.len());
        checksum = put_chunk(&mut out, checksum, &payload);
        out.into_bytes()
    });
    iter::once(page).chain(chunks)
}

/// Appends a chunk, or the end if `payload` is empty, after what has the checksum `previous`;
/// gives its checksum.
fn put_chunk(out: &mut Writer, previous: u32, payload: &[u8]) -> u32 {
    let bytes = u32::try_from(payload.len()).expect("chunks are far below 4 GiB");
    let checksum = chunk_checksum(previous, bytes, payload);
    out.u32(bytes);
    out.u32(checksum);
    out.put(payload);
    checksum
}

fn chunk_checksum(previous: u32, bytes: u32, payload: &[u8]) -> u32 {
    let head = [previous.to_le_bytes(), bytes.to_le_bytes()].concat();
    crc32c::crc32c_append(crc32c::crc32c(&head), payload)
}

/// Why bytes are no snapshot's file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotFileError {
    /// The input is empty, or is another kind of file.
    #[error("it does not start with the magic number of a snapshot")]
    NotASnapshot,
    /// They are not what was written.
    #[error("it is damaged at offset {offset}: {what}")]
    Damaged {
        /// Where the first part that is damaged begins, in bytes.
        offset: u64,
        /// What is wrong there.
        what: &'static str,
    },
    /// They are intact, and of a version that this program does not read.
    #[error("it has format version {0}, this program reads version {VERSION}")]
    UnknownVersion(u32),
    /// What it says of itself is intact, and not understood.
    #[error("its beginning is not understood: {0}")]
    NotUnderstood(DecodeError),
}

/// Checks a snapshot's file, or a backup, as its bytes come, cut anywhere, and gives what is in it.
#[derive(Debug, Default)]
pub struct SnapshotCheck {
    /// The snapshot that is announced; `None` if the bytes alone tell.
    id: Option<SnapshotId>,
    partial: Vec<u8>,
    offset: u64,
    checksum: u32,
    header: Option<Header>,
    snapshot: Option<Snapshot>,
    is_ended: bool,
}

impl SnapshotCheck {
    /// Nothing has come yet.
    #[must_use]
    pub fn begin(id: Option<SnapshotId>) -> Self {
        Self { id, ..Self::default() }
    }

    /// The snapshot whose bytes these are to be.
    #[must_use]
    pub fn id(&self) -> Option<SnapshotId> {
        self.id
    }

    /// Takes the next bytes. Gives the payloads of the chunks that they complete, each of which is
    /// intact.
    ///
    /// # Errors
    /// They cannot be a part of such a file.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Bytes>, SnapshotFileError> {
        self.partial.extend_from_slice(bytes);
        let bytes = Bytes::from(std::mem::take(&mut self.partial));
        let (mut at, mut payloads) = (0, Vec::new());
        while let Some(used) = self.take_part(&bytes.slice(at..), &mut payloads)? {
            at += used;
            self.offset += used as u64;
        }
        self.partial = bytes[at..].to_vec();
        Ok(payloads)
    }

    /// How many bytes have come.
    #[must_use]
    pub fn fed_bytes(&self) -> u64 {
        self.offset + self.partial.len() as u64
    }

    /// What the file says of itself, once its header page and the first chunk were fed.
    pub(super) fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// What was read, once all of it was fed.
    ///
    /// # Errors
    /// It is not whole, or not the snapshot that was announced.
    pub fn finish(self) -> Result<(Snapshot, SnapshotId), SnapshotFileError> {
        let offset = self.offset;
        if self.header.is_none() && !resembles_snapshot(&self.partial) {
            return Err(SnapshotFileError::NotASnapshot);
        }
        let Some(snapshot) = self.snapshot.filter(|_| self.is_ended) else {
            return Err(SnapshotFileError::Damaged { offset, what: "the file ends too early" });
        };
        let Snapshot { index, term, .. } = snapshot;
        let found = SnapshotId { index, term, bytes: offset, checksum: self.checksum };
        if self.id.is_some_and(|id| id != found) {
            return Err(SnapshotFileError::Damaged {
                offset: 0,
                what: "it is not the snapshot that was announced",
            });
        }
        Ok((snapshot, found))
    }

    /// Takes one part off the front of `bytes`: gives its size, or `None` if it is not there whole.
    fn take_part(
        &mut self,
        bytes: &Bytes,
        payloads: &mut Vec<Bytes>,
    ) -> Result<Option<usize>, SnapshotFileError> {
        let damaged = |what| Err(SnapshotFileError::Damaged { offset: self.offset, what });
        let Some(header) = self.header else {
            if bytes.len() < PAGE_BYTES {
                return Ok(None);
            }
            let page = &bytes[..PAGE_BYTES];
            self.checksum = header_checksum(page);
            self.header = match read_header(MAGIC, VERSION, page) {
                Err(HeaderError::Damaged) if !resembles_snapshot(page) => {
                    return Err(SnapshotFileError::NotASnapshot);
                }
                Err(HeaderError::Damaged) => return damaged("it does not begin with a header page"),
                Err(HeaderError::Version(version)) => return Err(SnapshotFileError::UnknownVersion(version)),
                Ok(header) => Some(header),
            };
            return Ok(Some(PAGE_BYTES));
        };
        if self.is_ended {
            return if bytes.is_empty() { Ok(None) } else { damaged("there are bytes after its end") };
        }
        if bytes.len() < CHUNK_HEADER_BYTES {
            return Ok(None);
        }
        let payload_bytes = LittleEndian::read_u32(bytes);
        let size = CHUNK_HEADER_BYTES + payload_bytes as usize;
        if size > MAX_CHUNK_BYTES {
            return damaged("a chunk was expected");
        }
        if bytes.len() < size {
            return Ok(None);
        }
        let payload = bytes.slice(CHUNK_HEADER_BYTES..size);
        let checksum = chunk_checksum(self.checksum, payload_bytes, &payload);
        if checksum != LittleEndian::read_u32(&bytes[4..]) {
            return damaged("a chunk has changed since it was written");
        }
        self.checksum = checksum;
        if self.snapshot.is_none() {
            self.snapshot = Some(header.with(payload)?);
        } else if payload.is_empty() {
            self.is_ended = true;
        } else {
            payloads.push(payload);
        }
        Ok(Some(size))
    }
}

/// What the header page says.
#[derive(Clone, Copy, Debug)]
struct Header {
    index: LogIndex,
    term: Term,
    timestamp: ClusterTime,
}

layout! { struct Header { index, term, timestamp } }

impl Header {
    /// With the first chunk it is all that the file says of itself.
    fn with(self, first_chunk: Bytes) -> Result<Snapshot, SnapshotFileError> {
        let mut bytes = Reader::new(first_chunk);
        let configuration = Configuration::decode(&mut bytes).and_then(|read| bytes.finish().map(|()| read));
        let configuration = configuration.map_err(SnapshotFileError::NotUnderstood)?;
        let Self { index, term, timestamp } = self;
        Ok(Snapshot { index, term, timestamp, configuration })
    }
}

#[cfg(test)]
mod tests;
