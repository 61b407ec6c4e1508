//! The on-disk format of a log segment, with its encoder and parser. This module does no I/O.
//!
//! ```text
//! segment: header page | record | record | ... | zeroes | marker page
//!
//! header page, 4096 bytes            record, a multiple of 8 bytes
//! offset bytes                       offset bytes
//!    0    8  magic "KVSTLOG\n"          0    4  checksum of this header
//!    8    4  version, 9                 4    4  checksum of the previous record
//!   12    4  zero                       8    8  number, the previous record's plus 1
//!   16    8  segment number            16    8  synced up to this number
//!   24    8  file size                 24    4  payload length
//!   32    8  node id                   28    4  checksum of payload and padding
//!   40    8  incarnation               32    1  kind: 1 state, 2 batch, 3 marker, 4 snapshot
//!   48    8  index of the next entry   33    7  zero
//!   56    8  number of the 1st record  40    n  payload
//!   64    8  synced up to this number  40+n     zeroes up to a multiple of 8
//!   72    4  checksum of the previous segment's last record, 0 in the first segment
//!   76    1  1 if a cluster id follows
//!   77   16  cluster id
//!   93 3999  zeroes
//! 4092    4  checksum of the first 4092 bytes
//! ```
//!
//! Integers are little-endian, and checksums are CRC-32C. A record header's checksum covers a
//! **salt** followed by bytes 4 to 39 of the header. The salt is the incarnation, the segment
//! number and the record's offset (`u64` each), and the checksum of the previous segment's last
//! record (`u32`). A header can therefore be verified in isolation, and is valid only at one offset
//! of one segment of one directory. Stale bytes in a recycled file never pass as a record. A client
//! also cannot craft a value that passes as a record after the file is recycled, because the future
//! salt is unknown when the value is written. Each header includes the checksums of its payload and
//! of the previous record, so the records form a chain in which none can be dropped, duplicated or
//! reordered.
//!
//! A header page is valid **if and only if** its magic and checksum match; its version is checked
//! afterwards. A record is valid **if and only if** (1) its header checksum matches, its kind is
//! known and the last seven header bytes are zero, (2) its number and previous checksum continue
//! the chain, and (3) its payload is within the file and matches its checksum. A segment's records
//! are the unbroken run of valid records after the header page.
//!
//! A **marker** is a record that is not part of the chain. It says how far the log is synced, until
//! a later record carries that information. It is written, without a sync, at the start of the page
//! after the last record. The next record may overwrite it. Because the marker is in a separate
//! page, damage to the last record's page does not destroy it. Since cluster version 5, its payload
//! is the commit index (`u64`), and it is written again whenever that index rises.
//!
//! # Examples
//!
//! This is the header page of segment 1 (16 MiB) on node 2, whose incarnation (data directory id) is
//! 1122334455667788, before the node has joined a cluster. All-zero lines are omitted.
//!
//! ```text
//! 0000  4b 56 53 54 4c 4f 47 0a 09 00 00 00 00 00 00 00
//! 0010  01 00 00 00 00 00 00 00 00 00 00 01 00 00 00 00
//! 0020  02 00 00 00 00 00 00 00 88 77 66 55 44 33 22 11
//! 0030  01 00 00 00 00 00 00 00 01 00 00 00 00 00 00 00
//! 0040  01 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00
//! 0ff0  00 00 00 00 00 00 00 00 00 00 00 00 5d a1 40 d8
//! ```
//!
//! This is record 9, a batch at offset 4184 of the segment above, following a record with checksum
//! aabbccdd. It holds a vote for node 3 (incarnation 48) in term 5, and the no-op entry that node 3
//! appended as leader, with index 7, term 5 and timestamp 1000.
//!
//! ```text
//! 0000  88 4d fc 37 dd cc bb aa 09 00 00 00 00 00 00 00
//! 0010  08 00 00 00 00 00 00 00 48 00 00 00 55 ee bb c3
//! 0020  02 00 00 00 00 00 00 00 01 05 00 00 00 00 00 00
//! 0030  00 01 03 00 00 00 00 00 00 00 30 00 00 00 00 00
//! 0040  00 00 00 00 00 00 00 01 00 00 00 21 00 00 00 07
//! 0050  00 00 00 00 00 00 00 05 00 00 00 00 00 00 00 e8
//! 0060  03 00 00 00 00 00 00 00 03 00 00 00 00 00 00 00
//! ```

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;
use kvstore_core::types::{ClusterId, Incarnation, LogIndex, NodeId};
use kvstore_wire::layout::{Field, layout, put, take};
use kvstore_wire::{Reader, Writer};

/// The unit of writes, chosen to match the page size of devices and page caches.
pub(super) const PAGE_BYTES: usize = 4096;
/// The size of the fixed header that precedes a record's payload.
pub(super) const RECORD_HEADER_BYTES: usize = 40;
/// The format version of segments and their records.
pub(super) const VERSION: u32 = 9;

pub(super) const MAGIC: [u8; 8] = *b"KVSTLOG\n";
const CHECKSUM_AT: usize = PAGE_BYTES - 4;

/// Rounds `offset` down to a page boundary.
pub(super) fn page_floor(offset: usize) -> usize {
    offset - offset % PAGE_BYTES
}

/// Rounds `offset` up to a page boundary.
pub(super) fn page_ceil(offset: usize) -> usize {
    offset.next_multiple_of(PAGE_BYTES)
}

/// Returns the size of a record, including its header and padding.
pub(super) fn record_bytes(payload_bytes: usize) -> usize {
    (RECORD_HEADER_BYTES + payload_bytes).next_multiple_of(8)
}

/// The contents of a segment's first page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The segment number, which is also in the file name. Numbers start at 1 and are never reused.
    pub(super) segment: u64,
    /// The file size, which is fixed for the lifetime of the segment.
    pub(super) size_bytes: u64,
    /// The id of the node that owns the directory.
    pub(super) node: NodeId,
    /// The random id that the directory was given when it was created.
    pub(super) incarnation: Incarnation,
    /// The index that the next log entry would get when this segment was created.
    pub(super) first_index: LogIndex,
    /// The number of the segment's first record.
    pub(super) first_record: u64,
    /// All records up to this record number were durable when the file became a segment (by being
    /// renamed).
    pub(super) synced_upto: u64,
    /// The checksum of the previous segment's last record.
    pub(super) previous: u32,
    /// The cluster id, or `None` if the node had not joined a cluster yet.
    pub(super) cluster: Option<ClusterId>,
}

/// The reason why a header page cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// The magic or the checksum does not match.
    Damaged,
    /// The page is intact, but has this unsupported format version.
    Version(u32),
}

layout! {
    struct SegmentHeader {
        segment, size_bytes, node, incarnation, first_index, first_record, synced_upto, previous,
        cluster
    }
}

/// Encodes the first page of a segment or snapshot file: magic, version, `header`, zero padding and
/// a checksum.
pub(super) fn header_page(magic: [u8; 8], version: u32, header: &impl Field) -> Bytes {
    let mut out = Writer::with_capacity(PAGE_BYTES);
    out.put(&magic);
    out.u32(version);
    out.u32(0);
    put(header, &mut out);
    out.put(&vec![0; CHECKSUM_AT - out.len()]);
    let checksum = crc32c::crc32c(out.as_slice());
    out.u32(checksum);
    out.into_bytes()
}

/// Verifies and decodes a page written by `header_page`.
pub(super) fn read_header<T: Field>(
    magic: [u8; 8],
    version: u32,
    page: &[u8],
) -> Result<T, HeaderError> {
    if page.len() != PAGE_BYTES
        || page[..8] != magic
        || header_checksum(page) != crc32c::crc32c(&page[..CHECKSUM_AT])
    {
        return Err(HeaderError::Damaged);
    }
    let found = LittleEndian::read_u32(&page[8..]);
    if found != version {
        return Err(HeaderError::Version(found));
    }
    let mut fields = Reader::new(Bytes::copy_from_slice(&page[16..CHECKSUM_AT]));
    take(&mut fields, "header").map_err(|_| HeaderError::Damaged)
}

impl SegmentHeader {
    /// Encodes the header as a full page.
    pub(super) fn encode(&self) -> Bytes {
        header_page(MAGIC, VERSION, self)
    }

    /// Verifies and decodes a segment's header page.
    pub(super) fn decode(page: &[u8]) -> Result<Self, HeaderError> {
        read_header(MAGIC, VERSION, page)
    }

    /// Returns the salt for the checksums of this segment's records.
    pub(super) fn salt(&self) -> Salt {
        Salt { incarnation: self.incarnation, segment: self.segment, previous: self.previous }
    }
}

/// Returns the checksum stored in a header page, which starts the segment's checksum chain.
pub(super) fn header_checksum(page: &[u8]) -> u32 {
    LittleEndian::read_u32(&page[CHECKSUM_AT..])
}

/// The values that are mixed into each record checksum to tie the record to its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Salt {
    /// The random id of the data directory.
    pub(super) incarnation: Incarnation,
    /// The segment number. A reused file gets a new number, so its old records no longer pass the
    /// checksum.
    pub(super) segment: u64,
    /// The checksum of the previous segment's last record. A client cannot predict it, so the
    /// client cannot store a value that would look like a valid record once the file is reused.
    pub(super) previous: u32,
}

impl Salt {
    fn checksum(self, offset: usize, header: &[u8]) -> u32 {
        let mut salt = [0; 28];
        LittleEndian::write_u64(&mut salt[0..], self.incarnation.0);
        LittleEndian::write_u64(&mut salt[8..], self.segment);
        LittleEndian::write_u64(&mut salt[16..], offset as u64);
        LittleEndian::write_u32(&mut salt[24..], self.previous);
        crc32c::crc32c_append(crc32c::crc32c(&salt), &header[4..RECORD_HEADER_BYTES])
    }
}

/// The type of a log record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum RecordKind {
    /// A full copy of the durable state except the log entries. Written at the start of every
    /// segment, and each time the node starts.
    State = 1,
    /// The log entries and state changes from one turn of the event loop.
    Batch = 2,
    /// A record that only states how far the log is synced and committed. It is not part of the
    /// checksum chain.
    Marker = 3,
    /// A record stating that a snapshot now replaces the log up to the snapshot's index.
    Snapshot = 4,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::State, Self::Batch, Self::Marker, Self::Snapshot]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// The fields that link a record to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLink {
    /// The checksum of the previous record, or of the header page for a segment's first record.
    pub(super) previous: u32,
    /// The record's sequence number. A sync marker (`RecordKind::Marker`) repeats the previous
    /// record's number.
    pub(super) number: u64,
    /// All records up to this number were durable when this record was encoded.
    pub(super) synced_upto: u64,
}

/// The fixed-size header that precedes a record's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// The checksum of this header, which the next record stores as `previous`.
    pub(super) checksum: u32,
    /// The record's position in the checksum chain.
    pub(super) link: RecordLink,
    /// The type of the record, which determines how the payload is decoded.
    pub(super) kind: RecordKind,
    payload_bytes: u32,
    payload_checksum: u32,
}

/// Appends a record to `out` and returns its checksum. The checksum covers `offset`, so the record
/// is valid only at that position in the file.
///
/// # Panics
/// Panics if the payload is 4 GiB or larger. Batch size limits keep payloads far smaller.
pub(super) fn put_record(
    out: &mut Writer,
    (salt, offset): (Salt, usize),
    link: RecordLink,
    kind: RecordKind,
    payload: &[u8],
) -> u32 {
    let start = out.len();
    let body = start + RECORD_HEADER_BYTES;
    out.put(&[0; RECORD_HEADER_BYTES]);
    out.put(payload);
    out.put(&[0; 8][..out.len().next_multiple_of(8) - out.len()]);
    let bytes = out.as_mut_slice();
    let payload_checksum = crc32c::crc32c(&bytes[body..]);
    let header = &mut bytes[start..body];
    LittleEndian::write_u32(&mut header[4..], link.previous);
    LittleEndian::write_u64(&mut header[8..], link.number);
    LittleEndian::write_u64(&mut header[16..], link.synced_upto);
    LittleEndian::write_u32(
        &mut header[24..],
        u32::try_from(payload.len()).expect("a batch is below 4 GiB"),
    );
    LittleEndian::write_u32(&mut header[28..], payload_checksum);
    header[32] = kind as u8;
    let checksum = salt.checksum(offset, header);
    LittleEndian::write_u32(header, checksum);
    checksum
}

/// Returns the record header at `offset`, if there is a valid one. Recovery probes millions of
/// offsets in arbitrary data, where a 32-bit checksum could match by chance, so the seven zero
/// bytes are checked too.
fn header_at(bytes: &[u8], offset: usize, salt: Salt) -> Option<RecordHeader> {
    leading_header(bytes.get(offset..)?, offset, salt)
}

/// Returns the record header at the start of `bytes`, which were read from `offset`, if it is
/// valid.
fn leading_header(bytes: &[u8], offset: usize, salt: Salt) -> Option<RecordHeader> {
    let header = bytes.get(..RECORD_HEADER_BYTES)?;
    let kind = RecordKind::from_byte(header[32])?;
    let checksum = LittleEndian::read_u32(header);
    let is_valid = header[33..] == [0; 7] && salt.checksum(offset, header) == checksum;
    is_valid.then(|| RecordHeader {
        checksum,
        link: RecordLink {
            previous: LittleEndian::read_u32(&header[4..]),
            number: LittleEndian::read_u64(&header[8..]),
            synced_upto: LittleEndian::read_u64(&header[16..]),
        },
        kind,
        payload_bytes: LittleEndian::read_u32(&header[24..]),
        payload_checksum: LittleEndian::read_u32(&header[28..]),
    })
}

/// Returns the byte range of the payload for the header at `offset`, or `None` if the payload is
/// damaged.
fn payload_at(bytes: &[u8], offset: usize, header: &RecordHeader) -> Option<Range<usize>> {
    let payload_bytes = header.payload_bytes as usize;
    let start = offset + RECORD_HEADER_BYTES;
    let padded = bytes.get(start..offset + record_bytes(payload_bytes))?;
    (crc32c::crc32c(padded) == header.payload_checksum).then_some(start..start + payload_bytes)
}

/// Verifies the record at the start of `bytes`, which were read from `offset` of a segment. Returns
/// its kind and the range of its payload in `bytes`, or `None` if it is damaged.
pub(super) fn record_at(
    bytes: &[u8],
    offset: usize,
    salt: Salt,
) -> Option<(RecordKind, Range<usize>)> {
    let header = leading_header(bytes, offset, salt)?;
    Some((header.kind, payload_at(bytes, 0, &header)?))
}

/// A valid record found by scanning a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// The byte offset of the record's header in the segment.
    pub(super) offset: usize,
    pub(super) header: RecordHeader,
    /// The byte range of the payload in the segment.
    pub(super) payload: Range<usize>,
}

/// The result of scanning a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scan {
    /// The valid records, in the order written.
    pub(super) records: Vec<Record>,
    /// The offset just past the last valid record.
    pub(super) end: usize,
    /// The checksum of the last record, or of the header page if there are no records.
    pub(super) chain: u32,
    /// The number of the last valid record.
    pub(super) last: u64,
    /// The highest record number that any intact header in the segment reports as synced, including
    /// headers after `end`. A record is reported as synced only after its sync has succeeded. An
    /// unreadable record up to this number was therefore once complete, and has been damaged since.
    pub(super) claimed: u64,
}

/// Scans a segment for valid records. Its header page must already have been verified.
pub(super) fn scan(bytes: &[u8], header: &SegmentHeader) -> Scan {
    let mut scan = Scan {
        records: Vec::new(),
        end: PAGE_BYTES,
        chain: header_checksum(&bytes[..PAGE_BYTES]),
        last: header.first_record.saturating_sub(1),
        claimed: header.synced_upto,
    };
    while let Some(record) = next_record(bytes, header.salt(), &scan) {
        scan.end += record_bytes(record.payload.len());
        scan.chain = record.header.checksum;
        scan.last = record.header.link.number;
        scan.claimed = scan.claimed.max(record.header.link.synced_upto);
        scan.records.push(record);
    }
    for (_, later) in headers(bytes, scan.end, header.salt()) {
        scan.claimed = scan.claimed.max(later.link.synced_upto);
    }
    scan
}

/// Returns the commit index in the marker that follows the last record of `scan`, if there is one.
pub(super) fn marked_commit(bytes: &[u8], salt: Salt, scan: &Scan) -> Option<LogIndex> {
    let offset = page_ceil(scan.end);
    let marker = header_at(bytes, offset, salt)
        .filter(|header| header.kind == RecordKind::Marker && header.link.previous == scan.chain)?;
    let payload = &bytes[payload_at(bytes, offset, &marker)?];
    Some(LogIndex(u64::from_le_bytes(payload.try_into().ok()?)))
}

fn next_record(bytes: &[u8], salt: Salt, scan: &Scan) -> Option<Record> {
    let offset = scan.end;
    let header = header_at(bytes, offset, salt)?;
    let follows = header.link.previous == scan.chain && header.link.number == scan.last + 1;
    if !follows || header.kind == RecordKind::Marker {
        return None;
    }
    let payload = payload_at(bytes, offset, &header)?;
    Some(Record { offset, header, payload })
}

/// A record found in a damaged segment. Its header is intact, but its payload may not be.
#[derive(Debug)]
pub(super) struct Remnant {
    /// The byte offset of the record's header.
    pub(super) offset: usize,
    /// The byte offset just past the record's padding.
    pub(super) end: usize,
    pub(super) header: RecordHeader,
    /// The byte range of the record's payload, or `None` if the payload is damaged.
    pub(super) payload: Option<Range<usize>>,
}

/// The records that [`scan_past_damage`] could still find in a damaged segment.
#[derive(Debug)]
pub(super) struct DamagedScan {
    /// The records in the order written. Records with a damaged header are missing, so the record
    /// numbers may have gaps.
    pub(super) records: Vec<Remnant>,
    /// The highest record number that any intact header reports as synced.
    pub(super) claimed: u64,
}

/// Returns every intact record header in a segment from offset `start` on, with its offset.
fn headers(bytes: &[u8], start: usize, salt: Salt) -> impl Iterator<Item = (usize, RecordHeader)> {
    let offsets = (start..bytes.len()).step_by(8);
    offsets.filter_map(move |offset| Some((offset, header_at(bytes, offset, salt)?)))
}

/// Reads a segment like [`scan`], but continues after damage. `synced_upto` is the sync position
/// from the header page, or 0 if that page is damaged.
pub(super) fn scan_past_damage(bytes: &[u8], salt: Salt, synced_upto: u64) -> DamagedScan {
    let headers: Vec<_> = headers(bytes, PAGE_BYTES, salt).collect();
    let claimed =
        headers.iter().map(|(_, header)| header.link.synced_upto).fold(synced_upto, u64::max);
    let mut records: Vec<Remnant> = Vec::new();
    for (offset, header) in
        headers.into_iter().filter(|(_, header)| header.kind != RecordKind::Marker)
    {
        let last = records.last().map(|record| record.header);
        let follows =
            last.map_or(offset == PAGE_BYTES, |last| header.link.previous == last.checksum);
        // Accept a record after a gap only if the missing records had been synced. Otherwise the
        // record is a leftover of an interrupted write, which recovery has already dropped.
        let number = header.link.number;
        let last_number = last.map_or(0, |last| last.link.number);
        let follows_damage = last_number < claimed && last_number < number && number - 1 <= claimed;
        if !follows && !follows_damage {
            continue;
        }
        let payload = payload_at(bytes, offset, &header);
        if payload.is_none() && number > claimed {
            break; // the record is from an interrupted write
        }
        let end = offset + record_bytes(header.payload_bytes as usize);
        records.push(Remnant { offset, end, header, payload });
    }
    DamagedScan { records, claimed }
}

/// Reconstructs the checksum salt of a segment whose header page is damaged. Tries the values in
/// the damaged page, in the first state record, and in `expected` (derived from the previous
/// segment). Returns the first combination with which a record header passes its checksum.
pub(super) fn guess_salt(bytes: &[u8], segment: u64, expected: Option<Salt>) -> Option<Salt> {
    const INCARNATION_AT: [usize; 2] = [40, PAGE_BYTES + RECORD_HEADER_BYTES + 8];
    const PREVIOUS_AT: usize = 72;
    let stored = INCARNATION_AT.into_iter().filter_map(|at| bytes.get(at..at + 8));
    let stored = stored.map(|field| Incarnation(LittleEndian::read_u64(field)));
    let incarnations = stored.chain(expected.map(|salt| salt.incarnation));
    let previous = LittleEndian::read_u32(bytes.get(PREVIOUS_AT..PREVIOUS_AT + 4)?);
    let previous = [previous, expected.map_or(0, |salt| salt.previous)];
    let mut salts = incarnations
        .flat_map(|incarnation| previous.map(|previous| Salt { incarnation, segment, previous }));
    salts.find(|salt| headers(bytes, PAGE_BYTES, *salt).next().is_some())
}

/// Returns the byte range of an incomplete write after the last valid record, if there is one. If
/// that write has no intact record header, only the rest of the current page is examined, because
/// later pages may hold stale data from an earlier use of the file.
pub(super) fn torn_tail(bytes: &[u8], header: &SegmentHeader, scan: &Scan) -> Option<Range<usize>> {
    let end = match header_at(bytes, scan.end, header.salt()) {
        Some(marker) if marker.kind == RecordKind::Marker => return None,
        Some(torn) => bytes.len().min(scan.end + record_bytes(torn.payload_bytes as usize)),
        None => {
            let page = &bytes[scan.end..page_ceil(scan.end).min(bytes.len())];
            scan.end + page.iter().rposition(|byte| *byte != 0)? + 1
        }
    };
    Some(scan.end..end)
}

#[cfg(test)]
pub(super) mod tests;
