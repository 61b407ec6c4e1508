//! Finds log entries in the segments, and reads them in the background.
//!
//! The index is sparse. It has one [`Span`] for each sixteenth of a segment (1 MiB by default) and for each
//! truncation, however small the entries are. Recovery rebuilds it, so it is never stored.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use kvstore_core::types::LogIndex;
use kvstore_core::wire::MAX_MEMBERS;
use kvstore_core::wire::entry::Entry;

use super::disk::{self, Disk};
use super::jobs::{JobOutcome, JobWork};
use super::segment::{RecordKind, Salt, SegmentHeader, record_at, record_bytes};
use super::state::StoredBatch;
use super::wal::{self, segment_name};
use super::{Storage, StorageEvent, WriteError};

/// The maximum number of reads of entries in flight: one for the state machine and one for each other member.
const MAX_READS: usize = MAX_MEMBERS;

/// Consecutive records of one segment, which are read together.
#[derive(Clone, Debug)]
struct Span {
    /// The index of the first entry in these records.
    first: LogIndex,
    /// The salt of the segment, which includes its number.
    salt: Salt,
    /// The offsets of the records in the segment.
    bytes: Range<usize>,
    /// The total size of all earlier spans, including released ones.
    bytes_before: u64,
}

impl Span {
    fn bytes_through(&self) -> u64 {
        self.bytes_before + self.bytes.len() as u64
    }
}

/// The locations of the log's entries.
///
/// Invariant: `spans` is ascending by index. An entry is in the last span that starts at or before it. The records
/// of a span may also contain later entries, which have been truncated.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    spans: VecDeque<Span>,
    /// The index after the last recorded entry.
    next: LogIndex,
}

impl EntryIndex {
    /// Records that the entries with these `indexes` are in the record at the offsets `bytes` of `segment`, and replace the log from their
    /// first index on.
    pub(super) fn add(&mut self, indexes: Range<LogIndex>, segment: &SegmentHeader, bytes: Range<usize>) {
        let salt = segment.salt();
        if indexes.is_empty() {
            return;
        }
        let follows = std::mem::replace(&mut self.next, indexes.end) == indexes.start;
        if let Some(span) = self.spans.back_mut().filter(|span| follows && span.salt == salt)
            && (bytes.end - span.bytes.start) as u64 <= segment.size_bytes / 16
        {
            span.bytes.end = bytes.end;
            return;
        }
        self.spans.truncate(self.spans.partition_point(|span| span.first < indexes.start));
        let bytes_before = self.spans.back().map_or(0, Span::bytes_through);
        self.spans.push_back(Span { first: indexes.start, salt, bytes, bytes_before });
    }

    /// Forgets the entries in the segments before number `segment`.
    pub(super) fn release_before(&mut self, segment: u64) {
        while self.spans.pop_front_if(|span| span.salt.segment < segment).is_some() {}
    }
}

/// Returns the indexes of consecutive `entries`.
pub(super) fn indexes_of(entries: &[Entry]) -> Range<LogIndex> {
    let first = entries.first().map_or(LogIndex::ZERO, |first| first.index);
    first..first.plus(entries.len() as u64)
}

/// A request to read consecutive entries. Each span comes with the indexes to take from it, and there is at least one.
#[derive(Debug)]
pub(super) struct EntryRead(Vec<(Span, Range<LogIndex>)>);

impl EntryRead {
    pub(super) fn run<D: Disk>(self, disk: &mut D) -> JobOutcome<D::File> {
        let entries = self.0.iter().try_fold(Vec::new(), |mut entries, (span, indexes)| {
            let name = segment_name(span.salt.segment);
            let read = span.read(disk, &name, indexes);
            entries.extend(read.map_err(|cause| wal::failed(disk, "read", &name, &cause))?);
            Ok(entries)
        });
        JobOutcome::Entries(self, entries)
    }
}

impl Span {
    fn read<D: Disk>(&self, disk: &mut D, name: &str, indexes: &Range<LogIndex>) -> io::Result<Vec<Entry>> {
        let Span { salt, ref bytes, .. } = *self;
        let (file, mut buffer) = (disk.open(name)?, vec![0; bytes.len()]);
        disk::read_exact(disk, &file, bytes.start as u64, &mut buffer)?;
        let (buffer, mut entries, mut offset) = (Bytes::from(buffer), Vec::new(), bytes.start);
        while offset < bytes.end {
            let rest = buffer.slice(offset - bytes.start..);
            let (kind, payload) = record_at(&rest, offset, salt).ok_or_else(|| damaged(offset))?;
            if kind == RecordKind::Batch {
                let batch = StoredBatch::decode(rest.slice(payload.clone())).map_err(|_| damaged(offset))?;
                entries.extend(batch.entries.into_iter().filter(|entry| indexes.contains(&entry.index)));
            }
            offset += record_bytes(payload.len());
        }
        Ok(entries)
    }
}

fn damaged(offset: usize) -> io::Error {
    io::Error::other(format!(
        "the record at offset {offset} is damaged (restart the node: it checks its files, and reports what to do)"
    ))
}

impl<D: Disk> Storage<D> {
    /// Starts to read the entry at index `from` and some that follow it, usually about a quarter of a segment.
    /// [`StorageEvent::EntriesRead`] delivers them. A damaged record is fatal, like a failed write.
    ///
    /// Does nothing if that read is in flight, if too many reads are, or if the log does not have the entry. Repeat
    /// the call in every turn until the entries arrive.
    pub fn read_entries(&mut self, from: LogIndex) {
        let EntryIndex { spans, next } = &self.index;
        let later = spans.partition_point(|span| span.first <= from);
        if later == 0
            || from >= *next
            || self.entry_reads.len() >= MAX_READS
            || !self.entry_reads.insert(from)
        {
            return;
        }
        // A read takes two turns, so it must bring more than a turn can append, or the reader could fall further behind.
        let end_bytes = spans[later - 1].bytes_before + self.segment_bytes() / 4;
        let parts = (later - 1..spans.len()).take_while(|at| spans[*at].bytes_before < end_bytes).map(|at| {
            (spans[at].clone(), from.max(spans[at].first)..spans.get(at + 1).map_or(*next, |span| span.first))
        });
        self.begin(JobWork::ReadEntries(EntryRead(parts.collect())));
    }

    /// Handles the completion of a read of entries.
    pub(super) fn on_entries_read(
        &mut self,
        read: &EntryRead,
        entries: Result<Vec<Entry>, WriteError>,
    ) -> Result<Option<StorageEvent>, WriteError> {
        let (span, indexes) = &read.0[0];
        self.entry_reads.remove(&indexes.start);
        // A segment that was released during the read may have been renamed or overwritten, which is not damage.
        if span.salt.segment < self.wal.oldest_segment() {
            return Ok(None);
        }
        self.write(|_, _| entries).map(|entries| Some(StorageEvent::EntriesRead(entries)))
    }

    /// Returns an index after which the log's entries take up at most `max_bytes` on disk. It is the lowest such
    /// index, to within a sixteenth of a segment or one batch.
    pub fn index_before_last(&self, max_bytes: u64) -> LogIndex {
        let spans = &self.index.spans;
        let total_bytes = spans.back().map_or(0, Span::bytes_through);
        let oldest = spans.partition_point(|span| total_bytes - span.bytes_before > max_bytes);
        spans.get(oldest).map_or(self.summary.next_index(), |span| span.first).prev()
    }
}
