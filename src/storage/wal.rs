//! The writing end of the log: one write and one sync a turn.
//!
//! Files are prepared before they are needed, since a sync is cheap only when nothing but data
//! changes: no size, no block, no name. A segment begins as a **spare** (`spares.rs`): its header page, the
//! state carried over and the record that did not fit into the segment before are written and synced, and only
//! then does the file get the segment's name. So a file with that name always has what it began with, and
//! whatever is found wrong there is damage, never the trace of a crash. A segment that a snapshot has replaced
//! becomes a spare again.
//!
//! The next spare is asked for as soon as the last is taken. If none is ready when it is needed all the same, the disk
//! is very slow, and the loop would stand still for as long as that takes for a whole segment. So the log goes on in a small
//! segment then, which is made at once: as good as any, and the next spare has time to get ready.

use std::collections::VecDeque;
use std::io;

use super::disk::{self, Disk};
use super::error::io_error_hint;
use super::segment::{
    PAGE_BYTES, RecordKind, RecordLink, Salt, SegmentHeader, header_checksum, page_ceil, page_floor,
    put_record, record_bytes,
};
use super::spares::{SPARE, Spares, ZEROES, recycled_name};
use super::state::LogSummary;
use super::{StorageOptions, WriteError};
use crate::types::LogIndex;
use crate::wire::Writer;

/// A segment that is made at once and not finished: for a batch larger than a usual one, or where no spare is ready.
pub(super) const UNFINISHED_SEGMENT: &str = "large.tmp";
/// The size of a segment where no spare is ready.
const SMALL_BYTES: u64 = 1 << 20;
/// After a start no spare is made until the log has grown by this much, or has no more than this left. Starts come together with
/// elections and changes of members, whose syncs would wait for those of the spare.
const GROWTH_BYTES: usize = 128 << 10;

/// The name of a segment's file.
pub(super) fn segment_name(segment: u64) -> String {
    format!("{segment:010}.wal")
}

/// The number of the segment in the file of this name, if it is one.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".wal")?.parse().ok()?;
    (segment_name(number) == name).then_some(number)
}

/// The end of the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordChain {
    /// The checksum of the last record.
    pub(super) checksum: u32,
    /// Its number.
    pub(super) last: u64,
}

/// The segment that is written to.
///
/// Invariant: `tail` is what the page in which `offset` lies holds before `offset`. Every write
/// begins with it, at the start of that page, so nothing ever has to be read back and what stood
/// behind the records disappears page by page.
#[derive(Debug)]
pub(super) struct Active<F> {
    /// Its file.
    pub(super) file: F,
    /// The name of that: every write has it at hand for its error, so it is put together once.
    pub(super) name: String,
    /// Its first page.
    pub(super) header: SegmentHeader,
    /// Where the next record goes.
    pub(super) offset: usize,
    /// The bytes before it, from the start of the page on.
    pub(super) tail: Vec<u8>,
}

/// A segment of the log, as its release needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetainedSegment {
    /// Its number.
    pub(super) segment: u64,
    /// The size of its file.
    pub(super) size_bytes: u64,
    /// The index that the next entry had when it began.
    pub(super) first_index: LogIndex,
}

impl RetainedSegment {
    /// The segment with this header.
    pub(super) fn of(header: &SegmentHeader) -> Self {
        let SegmentHeader { segment, size_bytes, first_index, .. } = *header;
        Self { segment, size_bytes, first_index }
    }
}

/// A file on which the log does not build any more.
#[derive(Debug)]
pub(super) enum Obsolete {
    /// A segment that becomes a spare.
    Segment(u64),
    /// Any file that is to be removed.
    File(String),
}

/// Removes files for good, one after the other, so that the segments that a crash leaves follow each other. Gives the
/// spares that became of some.
pub(super) fn clear<D: Disk>(
    disk: &mut D,
    options: StorageOptions,
    obsolete: Vec<Obsolete>,
) -> Result<Vec<String>, WriteError> {
    let mut spares = Vec::new();
    for file in obsolete {
        match file {
            Obsolete::Segment(segment) => {
                let spare = recycled_name(segment);
                rename(disk, options, &segment_name(segment), &spare)?;
                spares.push(spare);
            }
            Obsolete::File(name) => {
                remove(disk, &name)?;
                sync_names(disk, options)?;
            }
        }
    }
    Ok(spares)
}

/// The log's end, open for writing.
///
/// Invariants:
/// - At most one record is unsynced, and only while `append` runs (if syncing is on at all).
/// - `marked <= synced <= chain.last`, and no record says more than `synced` did when it was made.
/// - A page for a marker is left at the end of every segment.
#[derive(Debug)]
pub(super) struct Wal<F> {
    options: StorageOptions,
    active: Active<F>,
    chain: RecordChain,
    /// All records up to this number are durable.
    synced: u64,
    /// The highest number that the log itself says is durable.
    marked: u64,
    /// A page of zeroes, but for the last marker at its beginning. They are all of one length.
    marker_page: Vec<u8>,
    spares: Spares,
    /// The offset in the active segment from which on a spare is wanted.
    spare_wanted_from: usize,
    /// All segments, the active one last.
    held: VecDeque<RetainedSegment>,
}

impl<F> Wal<F> {
    /// Begins the log of a new directory with its first segment.
    pub(super) fn bootstrap<D: Disk<File = F>>(
        disk: &mut D,
        options: StorageOptions,
        summary: &LogSummary,
        mut spares: Spares,
    ) -> Result<Self, WriteError> {
        let opening = Opening { options, segment: 1, chain: RecordChain { checksum: 0, last: 0 }, synced: 0 };
        let (active, chain) = opening.begin(disk, &mut spares, summary, None)?;
        let synced = if options.sync { chain.last } else { 0 };
        let held = VecDeque::from([RetainedSegment::of(&active.header)]);
        Ok(Self::resume(options, active, chain, synced, (spares, held)))
    }

    /// Goes on with a log that was read; `synced` is what it proves, `held` its segments.
    pub(super) fn resume(
        options: StorageOptions,
        active: Active<F>,
        chain: RecordChain,
        synced: u64,
        (spares, held): (Spares, VecDeque<RetainedSegment>),
    ) -> Self {
        assert!(synced <= chain.last, "record {synced} is durable, but the last is {}", chain.last);
        let marker_page = vec![0; PAGE_BYTES];
        let nearly_full = (active.header.size_bytes as usize).saturating_sub(GROWTH_BYTES);
        let spare_wanted_from = nearly_full.min(active.offset + GROWTH_BYTES);
        Self { options, active, chain, synced, marked: synced, marker_page, spares, spare_wanted_from, held }
    }

    /// What the operator chose.
    pub(super) fn options(&self) -> StorageOptions {
        self.options
    }

    /// The size of a segment.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// The spares, those that the disk is making included.
    pub(super) fn spares(&mut self) -> &mut Spares {
        &mut self.spares
    }

    /// Whether it is time to make a spare.
    pub(super) fn wants_spare(&self) -> bool {
        self.spares.len() == 0 && self.active.offset >= self.spare_wanted_from
    }

    /// What segments to come have taken of the disk.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.len() as u64 * self.options.segment_bytes
    }

    /// Returns how many more bytes the log can hold if the disk has `free_bytes` left.
    pub(super) fn capacity_bytes(&self, free_bytes: u64) -> u64 {
        let active_bytes =
            self.active.header.size_bytes.saturating_sub((self.active.offset + PAGE_BYTES) as u64);
        // Without a spare the log grows by small segments, and cannot use a remainder.
        let usable_bytes = free_bytes - free_bytes % self.options.segment_bytes.min(SMALL_BYTES);
        usable_bytes.saturating_add(active_bytes + self.spare_bytes())
    }

    /// Releases the segments in which no entry above `upto` can lie: all of those were written when the
    /// next one had begun. Some are worth keeping as spares.
    pub(super) fn release(&mut self, upto: LogIndex) -> Vec<Obsolete> {
        let mut released = Vec::new();
        while self.held.get(1).is_some_and(|next| next.first_index <= upto.next()) {
            let RetainedSegment { segment, size_bytes, .. } = self.held.pop_front().expect("there are two");
            let is_kept = size_bytes == self.options.segment_bytes && self.spares.has_place();
            released.push(match is_kept {
                true => Obsolete::Segment(segment),
                false => Obsolete::File(segment_name(segment)),
            });
            if is_kept {
                self.spares.expect_one();
            }
        }
        released
    }

    /// Writes again, and syncs, the `records` that stand in the active segment from `from` on.
    ///
    /// A process before this one may have seen its sync fail. Its bytes are then in the page cache
    /// and read well, but the kernel holds them for stored: only writing them makes them so.
    pub(super) fn rewrite<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        from: usize,
        records: &[u8],
    ) -> Result<(), WriteError> {
        assert_eq!(from + records.len(), self.active.offset, "rewriting must end where the records do");
        write(disk, &self.active.name, &self.active.file, from, records)?;
        self.sync_active(disk)
    }

    /// Appends one record and makes it durable, in the next segment if this one is full.
    pub(super) fn append<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        summary: &LogSummary,
        (kind, payload): (RecordKind, &[u8]),
    ) -> Result<(), WriteError> {
        let end = self.active.offset + record_bytes(payload.len());
        if page_ceil(end) + PAGE_BYTES > self.active.header.size_bytes as usize {
            return self.roll(disk, summary, (kind, payload));
        }
        let start = page_floor(self.active.offset);
        let mut out = Writer::with_capacity(page_ceil(end) - start);
        out.put(&self.active.tail);
        let place = (self.active.header.salt(), self.active.offset);
        let link = RecordLink {
            previous: self.chain.checksum,
            number: self.chain.last + 1,
            synced_upto: self.synced,
        };
        let checksum = put_record(&mut out, place, link, kind, payload);
        let bytes = padded_to_page(out);
        write(disk, &self.active.name, &self.active.file, start, &bytes)?;

        self.active.offset = end;
        self.active.tail.clear();
        self.active.tail.extend_from_slice(&bytes[page_floor(end) - start..end - start]);
        self.chain = RecordChain { checksum, last: link.number };
        self.marked = self.synced;
        self.sync_active(disk)
    }

    /// Writes a marker, unsynced, unless the log says already what is durable.
    pub(super) fn mark_synced<D: Disk<File = F>>(&mut self, disk: &mut D) -> Result<(), WriteError> {
        if self.marked == self.synced {
            return Ok(());
        }
        let offset = page_ceil(self.active.offset);
        let mut out = Writer::with_capacity(record_bytes(0));
        let link =
            RecordLink { previous: self.chain.checksum, number: self.chain.last, synced_upto: self.synced };
        put_record(&mut out, (self.active.header.salt(), offset), link, RecordKind::Marker, &[]);
        self.marker_page[..out.len()].copy_from_slice(out.as_slice());
        write(disk, &self.active.name, &self.active.file, offset, &self.marker_page)?;
        self.marked = self.synced;
        Ok(())
    }

    fn roll<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        summary: &LogSummary,
        record: (RecordKind, &[u8]),
    ) -> Result<(), WriteError> {
        let segment = self.active.header.segment + 1;
        let opening = Opening { options: self.options, segment, chain: self.chain, synced: self.synced };
        self.spares.on_roll();
        self.spare_wanted_from = 0;
        let (active, chain) = opening.begin(disk, &mut self.spares, summary, Some(record))?;
        if self.options.sync {
            (self.synced, self.marked) = (chain.last, chain.last);
        }
        self.held.push_back(RetainedSegment::of(&active.header));
        (self.active, self.chain) = (active, chain);
        Ok(())
    }

    fn sync_active<D: Disk<File = F>>(&mut self, disk: &mut D) -> Result<(), WriteError> {
        sync(disk, self.options, &self.active.name, &self.active.file)?;
        if self.options.sync {
            self.synced = self.chain.last;
        }
        Ok(())
    }
}

/// The beginning of a segment: where the log stands, and the file to be made of.
struct Opening {
    options: StorageOptions,
    segment: u64,
    chain: RecordChain,
    synced: u64,
}

impl Opening {
    /// Writes header page, state and `record` into the spare, makes them durable, and then gives the
    /// file its name. Without a spare, or if they do not fit into one, a file is made for them.
    fn begin<D: Disk>(
        &self,
        disk: &mut D,
        spares: &mut Spares,
        summary: &LogSummary,
        record: Option<(RecordKind, &[u8])>,
    ) -> Result<(Active<D::File>, RecordChain), WriteError> {
        let state = summary.state.encode();
        let records: Vec<(RecordKind, &[u8])> =
            [(RecordKind::State, &state[..])].into_iter().chain(record).collect();
        let end = PAGE_BYTES + records.iter().map(|(_, payload)| record_bytes(payload.len())).sum::<usize>();
        let needed_bytes = (page_ceil(end) + PAGE_BYTES) as u64;
        let segment_bytes = self.options.segment_bytes;
        let spare = if needed_bytes <= segment_bytes { spares.take() } else { None };
        let size_bytes = match &spare {
            Some(_) => segment_bytes,
            None => needed_bytes.max(segment_bytes.min(SMALL_BYTES)),
        };

        let header = self.header(summary, size_bytes, records.len() as u64);
        let (mut bytes, chain) = self.encode(&header, &records);
        let (blank, file) = match spare {
            Some(name) => {
                let file = disk.open(&name).map_err(|cause| failed(disk, "open", &name, &cause))?;
                (name, file)
            }
            None => {
                bytes.resize(size_bytes as usize, 0);
                (UNFINISHED_SEGMENT.to_owned(), create(disk, UNFINISHED_SEGMENT)?)
            }
        };
        write(disk, &blank, &file, 0, &bytes)?;
        sync(disk, self.options, &blank, &file)?;
        let name = segment_name(self.segment);
        rename(disk, self.options, &blank, &name)?;
        let tail = bytes[page_floor(end)..end].to_vec();
        Ok((Active { file, name, header, offset: end, tail }, chain))
    }

    fn header(&self, summary: &LogSummary, size_bytes: u64, records: u64) -> SegmentHeader {
        let last = self.chain.last + records;
        SegmentHeader {
            segment: self.segment,
            size_bytes,
            node: summary.state.node,
            incarnation: summary.state.incarnation,
            first_index: summary.next_index(),
            first_record: self.chain.last + 1,
            synced_upto: if self.options.sync { last } else { self.synced },
            previous: self.chain.checksum,
            cluster: summary.state.join_record.map(|join_record| join_record.cluster),
        }
    }

    fn encode(&self, header: &SegmentHeader, records: &[(RecordKind, &[u8])]) -> (Vec<u8>, RecordChain) {
        let page = header.encode();
        let mut chain = RecordChain { checksum: header_checksum(&page), last: self.chain.last };
        let mut out = Writer::new();
        out.put(&page);
        for (kind, payload) in records {
            let place: (Salt, usize) = (header.salt(), out.len());
            let link =
                RecordLink { previous: chain.checksum, number: chain.last + 1, synced_upto: self.synced };
            chain = RecordChain {
                checksum: put_record(&mut out, place, link, *kind, payload),
                last: link.number,
            };
        }
        (padded_to_page(out), chain)
    }
}

fn padded_to_page(mut out: Writer) -> Vec<u8> {
    let padding = page_ceil(out.len()) - out.len();
    out.put(&ZEROES[..padding]);
    out.into_bytes().into()
}

pub(super) fn create<D: Disk>(disk: &mut D, name: &str) -> Result<D::File, WriteError> {
    let created = disk.create(name);
    created.map_err(|cause| failed(disk, "create", name, &cause))
}

pub(super) fn write<D: Disk>(
    disk: &mut D,
    name: &str,
    file: &D::File,
    offset: usize,
    bytes: &[u8],
) -> Result<(), WriteError> {
    let written = disk::write_all(disk, file, offset as u64, bytes);
    written.map_err(|cause| failed(disk, "write", name, &cause))
}

pub(super) fn sync<D: Disk>(
    disk: &mut D,
    options: StorageOptions,
    name: &str,
    file: &D::File,
) -> Result<(), WriteError> {
    let synced = if options.sync { disk.sync(file) } else { Ok(()) };
    synced.map_err(|cause| failed(disk, "sync", name, &cause))
}

/// Removes a file on which nothing builds, if it is there.
pub(super) fn remove<D: Disk>(disk: &mut D, name: &str) -> Result<(), WriteError> {
    match disk.remove(name) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(failed(disk, "remove", name, &cause)),
        _ => Ok(()),
    }
}

/// Makes all names durable.
pub(super) fn sync_names<D: Disk>(disk: &mut D, options: StorageOptions) -> Result<(), WriteError> {
    let synced = if options.sync { disk.sync_dir() } else { Ok(()) };
    synced.map_err(|cause| failed(disk, "sync the directory of", SPARE, &cause))
}

pub(super) fn rename<D: Disk>(
    disk: &mut D,
    options: StorageOptions,
    from: &str,
    to: &str,
) -> Result<(), WriteError> {
    let renamed = disk.rename(from, to);
    renamed.map_err(|cause| failed(disk, "rename", from, &cause))?;
    sync_names(disk, options)
}

/// The error that ends the process.
pub(super) fn failed<D: Disk>(disk: &D, action: &'static str, name: &str, cause: &io::Error) -> WriteError {
    let is_full = matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    let hint = io_error_hint(cause).map(|hint| format!(" ({hint} first)")).unwrap_or_default();
    WriteError { action, path: disk.path_of(name), cause: format!("{cause}{hint}"), is_full }
}
