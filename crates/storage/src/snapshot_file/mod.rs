//! The format of a snapshot file, with its encoder and streaming parser. This module does no I/O.
//!
//! ```text
//! snapshot: header page | chunk | chunk | ... | end
//!
//! header page, 4096 bytes            chunk or end
//! offset bytes                       offset bytes
//!    0    8  magic "KVSTSNP\n"          0    4  payload length, 0 for the end
//!    8    4  version, 5                 4    4  checksum
//!   12    4  zero                       8    n  payload
//!   16    8  index of the last entry
//!   24    8  its term
//!   32    8  its timestamp
//!   40 4052  zeroes
//! 4092    4  checksum of the first 4092 bytes
//! ```
//!
//! A chunk's checksum covers the previous checksum (the header page's, for the first chunk), the
//! length and the payload. Each chunk can thus be verified as it arrives, and the final checksum
//! covers the whole file, which detects changed, dropped, duplicated or reordered chunks. The first
//! chunk holds the configuration as of the last entry and, since cluster version 5, the lineage. The
//! remaining chunks hold the serialized state machine, which this module does not interpret.
//!
//! The file does not identify the node that wrote it, so a follower stores a received snapshot byte
//! for byte.
//!
//! # Example
//!
//! This snapshot has index 300, term 4, timestamp 1000, a two-node configuration and the payload
//! `state`:
//!
//! ```text
//! 0000  4b 56 53 54 53 4e 50 0a 05 00 00 00 00 00 00 00
//! 0010  2c 01 00 00 00 00 00 00 04 00 00 00 00 00 00 00
//! 0020  e8 03 00 00 00 00 00 00 00 00 00 00 00 00 00 00
//! 0ff0  00 00 00 00 00 00 00 00 00 00 00 00 aa be dc 6d
//! 1000  7f 00 00 00 45 1b 23 44 4d 00 00 00 00 00 00 00
//! 1010  00 00 00 00 00 00 00 00 01 00 00 00 67 00 00 00
//! 1020  02 00 00 00 2d 00 00 00 01 00 00 00 00 00 00 00
//! 1030  01 10 00 00 00 00 00 00 00 08 00 00 00 64 62 31
//! 1040  3a 39 30 30 31 03 00 01 00 00 00 00 00 00 00 00
//! 1050  00 00 00 00 01 2d 00 00 00 02 00 00 00 00 00 00
//! 1060  00 01 20 00 00 00 00 00 00 00 08 00 00 00 64 62
//! 1070  32 3a 39 30 30 31 03 00 01 00 00 00 00 00 00 00
//! 1080  00 00 00 00 00 01 00 05 00 00 00 cf a4 21 97 73
//! 1090  74 61 74 65 00 00 00 00 c5 61 ac 54
//! ```

use std::iter;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LogIndex, Term};
use kvstore_wire::entry::{Configuration, Snapshot, SnapshotId};
use kvstore_wire::layout::{layout, take_whole, to_bytes};
use kvstore_wire::lineage::Lineage;
use kvstore_wire::{DecodeError, Writer};
use thiserror::Error;

use super::segment::{HeaderError, PAGE_BYTES, header_checksum, header_page, read_header};

/// The format version of snapshot files.
pub(super) const VERSION: u32 = 5;

const MAGIC: [u8; 8] = *b"KVSTSNP\n";
const CHUNK_HEADER_BYTES: usize = 8;
/// The maximum chunk size. The parser treats a larger length as damage instead of waiting for more
/// bytes.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// Returns the file name of the snapshot at `index`.
pub(super) fn snapshot_name(index: LogIndex) -> String {
    format!("{:010}.snap", index.0)
}

/// Returns whether `name` is the name of a snapshot file.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    snapshot_index(name).is_some()
}

/// Returns the index in the name of a snapshot file, or `None` for any other name.
pub(super) fn snapshot_index(name: &str) -> Option<LogIndex> {
    let index = LogIndex(name.strip_suffix(".snap")?.parse().ok()?);
    (snapshot_name(index) == name).then_some(index)
}

/// Returns whether `page`, the start of the file `name`, is the header of the snapshot that a node
/// would store under that name.
pub(super) fn has_its_own_name(name: &str, page: &[u8]) -> bool {
    let header = (page.len() == PAGE_BYTES).then(|| read_header(MAGIC, VERSION, page));
    matches!(header, Some(Ok(Header { index, .. })) if snapshot_name(index) == name)
}

/// Returns whether a file that starts with `bytes` is a snapshot, possibly a damaged or truncated
/// one. A magic number with one wrong byte still counts, so that the file is reported as damaged
/// and not as another kind of file.
fn resembles_snapshot(bytes: &[u8]) -> bool {
    let wrong = bytes.iter().zip(MAGIC).filter(|(found, expected)| **found != *expected).count();
    !bytes.is_empty() && wrong <= usize::from(bytes.len() >= MAGIC.len())
}

/// Lazily encodes a snapshot file: the header page, the configuration, one chunk for each slice of
/// `state`, and an empty chunk that ends the file.
pub fn encode<S: Iterator<Item = Bytes>>(
    snapshot: &Snapshot,
    state: S,
) -> impl Iterator<Item = Bytes> + use<S> {
    let Snapshot { index, term, timestamp, configuration, lineage } = snapshot.clone();
    let page = header_page(MAGIC, VERSION, &Header { index, term, timestamp });
    let mut checksum = header_checksum(&page);
    // An empty chunk marks the end of the file, so no other chunk may be empty.
    let state = state.filter(|slice| !slice.is_empty());
    let first = to_bytes(&FirstChunk { configuration, lineage });
    let payloads = iter::once(first).chain(state).chain([Bytes::new()]);
    let chunks = payloads.map(move |payload| {
        let mut out = Writer::with_capacity(CHUNK_HEADER_BYTES + payload.len());
        let bytes = u32::try_from(payload.len()).expect("chunks are far below 4 GiB");
        checksum = chunk_checksum(checksum, bytes, &payload);
        out.u32(bytes);
        out.u32(checksum);
        out.put(&payload);
        out.into_bytes()
    });
    iter::once(page).chain(chunks)
}

fn chunk_checksum(previous: u32, bytes: u32, payload: &[u8]) -> u32 {
    let head = [previous.to_le_bytes(), bytes.to_le_bytes()].concat();
    crc32c::crc32c_append(crc32c::crc32c(&head), payload)
}

/// The reason why bytes are not a valid snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotFileError {
    /// The input is empty, or is another kind of file.
    #[error("it does not start with the magic number of a snapshot")]
    NotASnapshot,
    /// The file is corrupt or truncated.
    #[error("it is damaged at offset {offset}: {what}")]
    Damaged {
        /// The byte offset of the first damaged page or chunk.
        offset: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// The header is intact, but has this unsupported format version.
    #[error("it has format version {0}, but this program supports only version {VERSION}")]
    UnknownVersion(u32),
    /// The configuration chunk is intact, but cannot be decoded.
    #[error("its cluster configuration cannot be decoded: {0}")]
    NotUnderstood(DecodeError),
}

/// A streaming parser that verifies a snapshot file. The input may be split at any byte.
#[derive(Debug, Default)]
pub struct SnapshotCheck {
    /// The snapshot that the bytes must match, or `None` to accept any snapshot.
    id: Option<SnapshotId>,
    partial: Vec<u8>,
    offset: u64,
    checksum: u32,
    header: Option<Header>,
    snapshot: Option<Snapshot>,
    is_ended: bool,
}

impl SnapshotCheck {
    /// Creates a parser. If `id` is given, the file must match that snapshot.
    pub fn begin(id: Option<SnapshotId>) -> Self {
        Self { id, ..Self::default() }
    }

    /// Parses the next bytes of the file, and returns the verified chunks of serialized state that
    /// are now complete.
    ///
    /// # Errors
    /// Fails if the bytes are damaged or are not part of a supported snapshot file.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Bytes>, SnapshotFileError> {
        self.partial.extend_from_slice(bytes);
        let bytes = Bytes::from(std::mem::take(&mut self.partial));
        let mut at = 0;
        let mut payloads = Vec::new();
        while let Some(used) = self.take_part(&bytes.slice(at..), &mut payloads)? {
            at += used;
            self.offset += used as u64;
        }
        self.partial = bytes[at..].to_vec();
        Ok(payloads)
    }

    /// Returns the number of bytes fed to the parser so far.
    pub(super) fn fed_bytes(&self) -> u64 {
        self.offset + self.partial.len() as u64
    }

    /// Finishes parsing, and returns the snapshot's metadata and id.
    ///
    /// # Errors
    /// Fails if the file is incomplete or is not the expected snapshot.
    pub fn finish(self) -> Result<(Snapshot, SnapshotId), SnapshotFileError> {
        let offset = self.offset;
        if self.header.is_none() && !resembles_snapshot(&self.partial) {
            return Err(SnapshotFileError::NotASnapshot);
        }
        let snapshot = match self.snapshot {
            Some(snapshot) if self.is_ended => snapshot,
            _ => {
                return Err(SnapshotFileError::Damaged { offset, what: "the file ends too early" });
            }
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

    /// Parses the header page or one chunk from the start of `bytes`. Returns its size, or `None`
    /// if more bytes are needed.
    fn take_part(
        &mut self,
        bytes: &Bytes,
        payloads: &mut Vec<Bytes>,
    ) -> Result<Option<usize>, SnapshotFileError> {
        let damaged = |what| Err(SnapshotFileError::Damaged { offset: self.offset, what });
        let Some(Header { index, term, timestamp }) = self.header else {
            if bytes.len() < PAGE_BYTES {
                return Ok(None);
            }
            let page = &bytes[..PAGE_BYTES];
            self.checksum = header_checksum(page);
            self.header = match read_header(MAGIC, VERSION, page) {
                Err(HeaderError::Damaged) if !resembles_snapshot(page) => {
                    return Err(SnapshotFileError::NotASnapshot);
                }
                Err(HeaderError::Damaged) => return damaged("its header page is invalid"),
                Err(HeaderError::Version(version)) => {
                    return Err(SnapshotFileError::UnknownVersion(version));
                }
                Ok(header) => Some(header),
            };
            return Ok(Some(PAGE_BYTES));
        };
        if self.is_ended {
            return if bytes.is_empty() {
                Ok(None)
            } else {
                damaged("there are bytes after its end")
            };
        }
        if bytes.len() < CHUNK_HEADER_BYTES {
            return Ok(None);
        }
        let payload_bytes = LittleEndian::read_u32(bytes);
        let size = CHUNK_HEADER_BYTES + payload_bytes as usize;
        if size > MAX_CHUNK_BYTES {
            return damaged("a chunk has an invalid length");
        }
        if bytes.len() < size {
            return Ok(None);
        }
        let payload = bytes.slice(CHUNK_HEADER_BYTES..size);
        let checksum = chunk_checksum(self.checksum, payload_bytes, &payload);
        if checksum != LittleEndian::read_u32(&bytes[4..]) {
            return damaged("a chunk does not match its checksum");
        }
        self.checksum = checksum;
        if self.snapshot.is_none() {
            let FirstChunk { configuration, lineage } =
                take_whole(payload).map_err(SnapshotFileError::NotUnderstood)?;
            self.snapshot = Some(Snapshot { index, term, timestamp, configuration, lineage });
        } else if payload.is_empty() {
            self.is_ended = true;
        } else {
            payloads.push(payload);
        }
        Ok(Some(size))
    }
}

/// The fields of a snapshot's header page.
#[derive(Clone, Copy, Debug)]
struct Header {
    index: LogIndex,
    term: Term,
    timestamp: ClusterTime,
}

layout! { struct Header { index, term, timestamp } }

/// The metadata that is too large for the header page.
struct FirstChunk {
    configuration: Configuration,
    lineage: Lineage,
}

layout! { struct FirstChunk { configuration; #[since(5)] lineage } }

#[cfg(test)]
mod tests;
