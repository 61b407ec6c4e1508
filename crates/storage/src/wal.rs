//! Appends to the write-ahead log, with one write and one sync per record.
//!
//! [`Wal`] decides which bytes go where, and returns them as a [`LogWrite`], which any thread can
//! carry out.
//!
//! Segment files are preallocated, because a sync is cheap only if no size, block allocation or
//! name changes. A new segment starts as a **spare** (see `spares`). Its header page, a state
//! record and the record that did not fit into the previous segment are written and synced, and
//! only then is the file renamed. The start of a segment is therefore always complete, and any
//! error there is damage rather than a torn write. A segment that a snapshot covers is recycled as
//! a spare.
//!
//! The next spare is requested as soon as the last one is used. If it is still not ready when the
//! active segment is full, the disk is very slow, and allocating a full segment would stall the
//! log. The log then continues in a small segment that is created on demand, which gives the spare
//! time to finish.

use std::collections::VecDeque;
use std::io;

use kvstore_core::types::LogIndex;
use kvstore_files::{io_error_hint, is_out_of_descriptors};
use kvstore_wire::Writer;

use super::disk::{self, Disk, FileHandle};
use super::segment::{
    PAGE_BYTES, RecordKind, RecordLink, Salt, SegmentHeader, header_checksum, page_ceil,
    page_floor, put_record, record_bytes,
};
use super::spares::{SPARE, Spares, recycled_name};
use super::state::LogSummary;
use super::{StorageOptions, WriteError, WriteResult};

/// The temporary name of a segment that is created on demand, because no preallocated file is ready
/// or a batch is too large for one.
pub(super) const UNFINISHED_SEGMENT: &str = "large.tmp";
/// The size of a segment that is created on demand because no preallocated file is ready.
pub(super) const SMALL_BYTES: u64 = 1 << 20;
/// After startup, preallocating the next segment is delayed until the log has grown by this many
/// bytes, or the active segment has only this many left. Startup often coincides with elections and
/// membership changes, whose syncs should not have to wait for the preallocation.
const GROWTH_BYTES: usize = 128 << 10;

/// Returns the file name for a segment number.
pub(super) fn segment_name(segment: u64) -> String {
    format!("{segment:010}.wal")
}

/// Returns the segment number in a file name, or `None` if it is not a segment's name.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".wal")?.parse().ok()?;
    (segment_name(number) == name).then_some(number)
}

/// The end of the checksum chain, which the next record links to.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordChain {
    /// The header checksum of the last record.
    pub(super) checksum: u32,
    /// The number of the last record.
    pub(super) last: u64,
}

impl RecordChain {
    /// Encodes the next record into `out`, and makes it the end of the chain.
    fn append(
        &mut self,
        out: &mut Writer,
        place: (Salt, usize),
        synced_upto: u64,
        kind: RecordKind,
        payload: &[u8],
    ) {
        self.last += 1;
        let link = RecordLink { previous: self.checksum, number: self.last, synced_upto };
        self.checksum = put_record(out, place, link, kind, payload);
    }
}

/// The segment that records are appended to.
///
/// Invariant: `tail` holds the bytes between the last page boundary and `offset`. Every write
/// starts with those bytes and covers whole pages. A partly filled page therefore never has to be
/// read back from disk. Whole-page writes also erase stale data after the last record.
#[derive(Debug)]
pub(super) struct Active {
    /// The open file, or `None` while a [`LogWrite`] has it.
    pub(super) file: Option<FileHandle>,
    /// The file name, cached because every write needs it for a possible error message.
    pub(super) name: String,
    pub(super) header: SegmentHeader,
    /// The byte offset of the next record.
    pub(super) offset: usize,
    pub(super) tail: Tail,
}

/// The durable bytes at the start of the log's last page. They can stay in memory for hours before
/// they are written again, so a checksum keeps a flipped bit from replacing the good copy on disk.
#[derive(Debug)]
pub(super) struct Tail {
    bytes: Vec<u8>,
    checksum: u32,
}

impl Tail {
    /// Copies the last, incomplete page of `records`, which must start at a page boundary.
    pub(super) fn of(records: &[u8]) -> Self {
        let bytes = &records[page_floor(records.len())..];
        Self { bytes: bytes.to_vec(), checksum: crc32c::crc32c(bytes) }
    }
}

/// A file that the log no longer depends on.
#[derive(Debug)]
pub(super) enum Obsolete {
    /// The number of a segment whose file is kept for reuse as a future segment.
    Segment(u64),
    /// A file to remove.
    File(String),
}

/// Removes obsolete files or renames them for reuse, and returns the new names of the renamed
/// files. Syncs the directory after each file, so that a crash cannot leave a gap in the segment
/// numbers.
pub(super) fn clear(
    disk: &mut dyn Disk,
    options: StorageOptions,
    obsolete: Vec<Obsolete>,
) -> WriteResult<Vec<String>> {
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

/// The disk operations that make one record durable.
#[derive(Debug)]
pub(super) struct LogWrite {
    target: Target,
    /// The name that the segment has after the write.
    name: String,
    offset: usize,
    bytes: Vec<u8>,
    /// The offset and the bytes of a page with a marker record, to be written after the sync. The
    /// marker says how far the log is synced and committed.
    pub(super) marker: Option<(usize, Vec<u8>)>,
}

/// The file that a [`LogWrite`] goes to.
#[derive(Debug)]
enum Target {
    Active(FileHandle),
    /// The spare with this name, which becomes the next segment.
    Spare(String),
    /// A new file, which becomes the next segment.
    New,
}

impl LogWrite {
    /// Writes and syncs the record, and returns the segment's file for [`Wal::on_written`].
    pub(super) fn run(
        self,
        disk: &mut dyn Disk,
        options: StorageOptions,
    ) -> WriteResult<FileHandle> {
        let (file, name) = match self.target {
            Target::Active(file) => (file, self.name.as_str()),
            Target::Spare(ref name) => (
                disk.open(name).map_err(|cause| failed(disk, "open", name, &cause))?,
                name.as_str(),
            ),
            Target::New => {
                (when_it_fits(disk, |disk| create(disk, UNFINISHED_SEGMENT))?, UNFINISHED_SEGMENT)
            }
        };
        when_it_fits(disk, |disk| write(disk, name, &file, self.offset, &self.bytes))?;
        sync(disk, options, name, &file)?;
        if name != self.name {
            when_it_fits(disk, |disk| {
                disk.rename(name, &self.name).map_err(|cause| failed(disk, "rename", name, &cause))
            })?;
            sync_names(disk, options)?;
        }
        if let Some((offset, page)) = self.marker {
            write_marker(disk, &self.name, &file, offset, &page)?;
        }
        Ok(file)
    }
}

/// Repeats `operation` while the disk is full and may be waited for. It must not include a sync,
/// whose second attempt can succeed although the data is lost.
fn when_it_fits<T>(
    disk: &mut dyn Disk,
    mut operation: impl FnMut(&mut dyn Disk) -> WriteResult<T>,
) -> WriteResult<T> {
    let mut attempts = 1;
    loop {
        match operation(disk) {
            Err(error) if error.is_full && disk.wait_for_space(attempts) => attempts += 1,
            result => return result,
        }
    }
}

/// Writes the `page` of a marker, unless the disk is full. A power cut can lose a marker too.
fn write_marker(
    disk: &mut dyn Disk,
    name: &str,
    file: &FileHandle,
    offset: usize,
    page: &[u8],
) -> WriteResult {
    write(disk, name, file, offset, page)
        .or_else(|error| if error.is_full { Ok(()) } else { Err(error) })
}

/// The write-ahead log, open for appending.
///
/// Invariants:
/// - At most one [`LogWrite`] is in flight. The fields describe the log as it will be after that
///   write, and nothing else may change the log's files until then.
/// - `marked <= synced <= chain.last`, and the log never claims that an unsynced record is durable.
/// - Every segment keeps its last page free for a marker.
#[derive(Debug)]
pub(super) struct Wal {
    options: StorageOptions,
    active: Active,
    chain: RecordChain,
    /// All records up to this number are durable.
    synced: u64,
    /// The highest record number that the log on disk itself reports as synced, in a record header
    /// or a sync marker.
    marked: u64,
    /// The commit index in the latest marker that this process has written.
    marked_commit: LogIndex,
    spares: Spares,
    /// The offset in the active segment at which preallocation of the next segment file starts.
    spare_wanted_from: usize,
    /// The headers of all segments, from the oldest to the active one. They determine when a
    /// snapshot makes a segment obsolete, and whether its file can then be reused.
    held: VecDeque<SegmentHeader>,
    /// The segments up to this number may have forgotten values, so their files must not be reused.
    tainted_through: u64,
}

impl Wal {
    /// Creates the first segment of a new directory.
    pub(super) fn bootstrap(
        disk: &mut dyn Disk,
        options: StorageOptions,
        summary: &LogSummary,
        mut spares: Spares,
    ) -> WriteResult<Self> {
        let opening =
            Opening { options, segment: 1, chain: RecordChain { checksum: 0, last: 0 }, synced: 0 };
        let (mut active, chain, write) = opening.begin(&mut spares, summary, None);
        active.file = Some(write.run(disk, options)?);
        let synced = if options.sync { chain.last } else { 0 };
        let held = VecDeque::from([active.header.clone()]);
        Ok(Self::resume(options, active, chain, synced, spares, held))
    }

    /// Reopens a log for appending. `synced` is the last record known to be durable, and `held`
    /// lists the segments.
    pub(super) fn resume(
        options: StorageOptions,
        active: Active,
        chain: RecordChain,
        synced: u64,
        spares: Spares,
        held: VecDeque<SegmentHeader>,
    ) -> Self {
        assert!(synced <= chain.last, "record {synced} is durable, but the last is {}", chain.last);
        let nearly_full = (active.header.size_bytes as usize).saturating_sub(GROWTH_BYTES);
        let spare_wanted_from = nearly_full.min(active.offset + GROWTH_BYTES);
        let (marked, marked_commit) = (synced, LogIndex::ZERO);
        Self {
            options,
            active,
            chain,
            synced,
            marked,
            marked_commit,
            spares,
            spare_wanted_from,
            held,
            tainted_through: 0,
        }
    }

    pub(super) fn options(&self) -> StorageOptions {
        self.options
    }

    /// Returns the tracker of the spare (preallocated) segment files.
    pub(super) fn spares(&mut self) -> &mut Spares {
        &mut self.spares
    }

    /// Returns whether it is time to preallocate a file for the next segment. This is never the
    /// case during a log write, which may still be using the previous spare under the same file
    /// name.
    pub(super) fn wants_spare(&self) -> bool {
        !self.is_writing() && self.spares.len() == 0 && self.active.offset >= self.spare_wanted_from
    }

    /// Returns the disk space used by spare (preallocated) segment files, including those still
    /// being prepared.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.len() as u64 * self.options.segment_bytes
    }

    /// Returns how many more bytes the log can hold if the disk has `free_bytes` left.
    pub(super) fn capacity_bytes(&self, free_bytes: u64) -> u64 {
        let active_bytes =
            self.active.header.size_bytes.saturating_sub((self.active.offset + PAGE_BYTES) as u64);
        // Without a preallocated file, the log grows one small segment at a time, so round the free
        // space down to whole small segments.
        let usable_bytes = free_bytes - free_bytes % self.options.segment_bytes.min(SMALL_BYTES);
        usable_bytes.saturating_add(active_bytes + self.spare_bytes())
    }

    /// Returns the number of the oldest segment that has not been released.
    pub(super) fn oldest_segment(&self) -> u64 {
        self.held[0].segment
    }

    /// Returns the header of the active segment, and the offset at which its last record ends.
    pub(super) fn end(&self) -> (&SegmentHeader, usize) {
        (&self.active.header, self.active.offset)
    }

    /// Returns the number and the file of the active segment. No write may be in flight.
    pub(super) fn active_file(&self) -> (u64, FileHandle) {
        (self.active.header.segment, self.active.file.clone().expect("no log write is in flight"))
    }

    /// Releases the oldest segments that have no entry beyond `upto`, and decides which files to
    /// reuse. A segment is released if the next segment starts at index `upto + 1` or earlier.
    pub(super) fn release(&mut self, upto: LogIndex) -> Vec<Obsolete> {
        let mut released = Vec::new();
        while self.held.get(1).is_some_and(|next| next.first_index <= upto.next()) {
            let SegmentHeader { segment, size_bytes, .. } =
                self.held.pop_front().expect("the loop condition found two segments");
            let is_reusable =
                size_bytes == self.options.segment_bytes && segment > self.tainted_through;
            if is_reusable && self.spares.is_below_limit() {
                self.spares.expect_one();
                released.push(Obsolete::Segment(segment));
            } else {
                released.push(Obsolete::File(segment_name(segment)));
            }
        }
        released
    }

    /// Rewrites and syncs `records`, the bytes of the active segment from offset `from` to the end
    /// of the log.
    ///
    /// The previous process may have exited after a failed sync. The records are then readable from
    /// the page cache, but may not be on disk. The kernel considers those pages already written, so
    /// another sync would skip them. Only writing the records again makes them durable.
    pub(super) fn rewrite(
        &mut self,
        disk: &mut dyn Disk,
        from: usize,
        records: &[u8],
    ) -> WriteResult {
        assert_eq!(
            from + records.len(),
            self.active.offset,
            "the rewritten range must end at the end of the log"
        );
        let write = self.write_active(from, records.to_vec());
        self.run(disk, write)
    }

    /// Carries out `write` on this thread.
    pub(super) fn run(&mut self, disk: &mut dyn Disk, write: LogWrite) -> WriteResult {
        self.on_written(write.run(disk, self.options)?);
        Ok(())
    }

    /// Marks the released segments as having forgotten values, and also the others if one of them has an
    /// entry up to `index`. The next record then starts a new segment.
    pub(super) fn taint(&mut self, index: LogIndex) {
        self.tainted_through = match self.held.front() {
            Some(oldest) if oldest.first_index > index => {
                self.tainted_through.max(oldest.segment - 1)
            }
            _ => self.active.header.segment,
        };
    }

    /// Takes the spares that still have the records of a tainted segment.
    pub(super) fn take_tainted_spares(&mut self) -> Vec<String> {
        self.spares.take_recycled(self.tainted_through)
    }

    /// Returns `None` if no tainted segment is left. Otherwise returns the last index that they have,
    /// or 0 while one of them is still active.
    pub(super) fn last_tainted(&self) -> Option<LogIndex> {
        let is_tainted = |header: &&SegmentHeader| header.segment <= self.tainted_through;
        self.held.front().filter(is_tainted)?;
        let first_clean = self.held.iter().find(|header| !is_tainted(header));
        Some(first_clean.map_or(LogIndex::ZERO, |header| header.first_index.prev()))
    }

    /// Returns whether a [`LogWrite`] is in flight.
    pub(super) fn is_writing(&self) -> bool {
        self.active.file.is_none()
    }

    /// Takes back the active segment's file from a completed [`LogWrite`].
    pub(super) fn on_written(&mut self, file: FileHandle) {
        self.active.file = Some(file);
    }

    /// Returns the write that appends one record, in a new segment if it does not fit or the
    /// [`Tail`] is damaged.
    pub(super) fn begin_append(
        &mut self,
        summary: &LogSummary,
        kind: RecordKind,
        payload: &[u8],
    ) -> LogWrite {
        assert!(!self.is_writing(), "a log write is already in flight");
        let end = self.active.offset + record_bytes(payload.len());
        if page_ceil(end) + PAGE_BYTES > self.active.header.size_bytes as usize
            || self.active.header.segment <= self.tainted_through
        {
            return self.roll(summary, (kind, payload));
        }
        let start = page_floor(self.active.offset);
        let mut out = Writer::with_capacity(page_ceil(end) - start);
        out.put(&self.active.tail.bytes);
        if crc32c::crc32c(out.as_slice()) != self.active.tail.checksum {
            log::error!("the log's last page has changed in memory: check this machine's RAM");
            return self.roll(summary, (kind, payload));
        }
        let place = (self.active.header.salt(), self.active.offset);
        self.chain.append(&mut out, place, self.synced, kind, payload);
        let bytes = padded_to_page(out);

        self.active.offset = end;
        self.active.tail = Tail::of(&bytes[..end - start]);
        self.marked = self.synced;
        self.write_active(start, bytes)
    }

    /// Writes a marker record that says how far the log is synced and `committed`, unless the log
    /// already contains both positions. The marker itself is not synced.
    pub(super) fn mark_synced(&mut self, disk: &mut dyn Disk, committed: LogIndex) -> WriteResult {
        if !self.is_writing()
            && let Some((offset, page)) = self.next_marker(committed)
            && let Some(file) = &self.active.file
        {
            write_marker(disk, &self.active.name, file, offset, &page)?;
        }
        Ok(())
    }

    /// Returns the offset and the bytes of a page with a marker that reports the last record as
    /// synced, and the entries up to `committed` as committed. Returns `None` if the log already
    /// contains both positions. The caller must write the page once that record is synced.
    pub(super) fn next_marker(&mut self, committed: LogIndex) -> Option<(usize, Vec<u8>)> {
        if self.marked == self.synced && self.marked_commit == committed {
            return None;
        }
        let offset = page_ceil(self.active.offset);
        let mut out = Writer::with_capacity(PAGE_BYTES);
        let link = RecordLink {
            previous: self.chain.checksum,
            number: self.chain.last,
            synced_upto: self.synced,
        };
        let index = committed.0.to_le_bytes();
        let payload = if committed == LogIndex::ZERO { &[][..] } else { &index };
        let place = (self.active.header.salt(), offset);
        put_record(&mut out, place, link, RecordKind::Marker, payload);
        (self.marked, self.marked_commit) = (self.synced, committed);
        Some((offset, padded_to_page(out)))
    }

    /// Returns the write that starts the next segment with `record`.
    fn roll(&mut self, summary: &LogSummary, record: (RecordKind, &[u8])) -> LogWrite {
        let segment = self.active.header.segment + 1;
        let opening =
            Opening { options: self.options, segment, chain: self.chain, synced: self.synced };
        let records = self.chain.last + 2 - self.active.header.first_record;
        self.spares.on_roll((self.active.offset + record.1.len()) as u64 / records);
        self.spare_wanted_from = 0;
        let (active, chain, write) = opening.begin(&mut self.spares, summary, Some(record));
        if self.options.sync {
            self.synced = chain.last;
            self.marked = chain.last;
        }
        self.held.push_back(active.header.clone());
        self.active = active;
        self.chain = chain;
        write
    }

    fn write_active(&mut self, offset: usize, bytes: Vec<u8>) -> LogWrite {
        if self.options.sync {
            self.synced = self.chain.last;
        }
        let target = Target::Active(self.active.file.take().expect("no log write is in flight"));
        LogWrite { target, name: self.active.name.clone(), offset, bytes, marker: None }
    }
}

/// The parameters for starting a new segment.
struct Opening {
    options: StorageOptions,
    segment: u64,
    chain: RecordChain,
    synced: u64,
}

impl Opening {
    /// Returns the new segment, and the write that fills it with the header page, a state record
    /// and `record`. The write creates a new file if no preallocated one is ready or the data does
    /// not fit.
    fn begin(
        &self,
        spares: &mut Spares,
        summary: &LogSummary,
        record: Option<(RecordKind, &[u8])>,
    ) -> (Active, RecordChain, LogWrite) {
        let state = summary.state.encode();
        let mut records = vec![(RecordKind::State, &state[..])];
        records.extend(record);
        let end = PAGE_BYTES
            + records.iter().map(|(_, payload)| record_bytes(payload.len())).sum::<usize>();
        let needed_bytes = (page_ceil(end) + PAGE_BYTES) as u64;
        let segment_bytes = self.options.segment_bytes;
        let spare = if needed_bytes <= segment_bytes { spares.take() } else { None };
        let size_bytes = match &spare {
            Some(_) => segment_bytes,
            None => needed_bytes.max(segment_bytes.min(SMALL_BYTES)),
        };

        let last = self.chain.last + records.len() as u64;
        let header = SegmentHeader {
            segment: self.segment,
            size_bytes,
            node: summary.state.node,
            incarnation: summary.state.incarnation,
            first_index: summary.next_index(),
            first_record: self.chain.last + 1,
            synced_upto: if self.options.sync { last } else { self.synced },
            previous: self.chain.checksum,
            cluster: summary.state.join_record.map(|join_record| join_record.cluster),
        };
        let (mut bytes, chain) = self.encode(&header, &records);
        if spare.is_none() {
            bytes.resize(size_bytes as usize, 0);
        }
        let target = spare.map_or(Target::New, Target::Spare);
        let name = segment_name(self.segment);
        let tail = Tail::of(&bytes[..end]);
        let write = LogWrite { target, name: name.clone(), offset: 0, bytes, marker: None };
        (Active { file: None, name, header, offset: end, tail }, chain, write)
    }

    fn encode(
        &self,
        header: &SegmentHeader,
        records: &[(RecordKind, &[u8])],
    ) -> (Vec<u8>, RecordChain) {
        let page = header.encode();
        let mut chain = RecordChain { checksum: header_checksum(&page), last: self.chain.last };
        let mut out = Writer::new();
        out.put(&page);
        for (kind, payload) in records {
            let place = (header.salt(), out.len());
            chain.append(&mut out, place, self.synced, *kind, payload);
        }
        (padded_to_page(out), chain)
    }
}

fn padded_to_page(out: Writer) -> Vec<u8> {
    let mut bytes = Vec::from(out.into_bytes());
    bytes.resize(page_ceil(bytes.len()), 0);
    bytes
}

pub(super) fn create(disk: &mut dyn Disk, name: &str) -> WriteResult<FileHandle> {
    disk.create(name).map_err(|cause| failed(disk, "create", name, &cause))
}

pub(super) fn write(
    disk: &dyn Disk,
    name: &str,
    file: &FileHandle,
    offset: usize,
    bytes: &[u8],
) -> WriteResult {
    disk::write_all(file, offset as u64, bytes).map_err(|cause| failed(disk, "write", name, &cause))
}

pub(super) fn sync(
    disk: &dyn Disk,
    options: StorageOptions,
    name: &str,
    file: &FileHandle,
) -> WriteResult {
    let synced = if options.sync { file.sync() } else { Ok(()) };
    synced.map_err(|cause| failed(disk, "sync", name, &cause))
}

/// Removes a file that the log does not depend on. A missing file is not an error.
pub(super) fn remove(disk: &mut dyn Disk, name: &str) -> WriteResult {
    match disk.remove(name) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(failed(disk, "remove", name, &cause))
        }
        _ => Ok(()),
    }
}

/// Syncs the directory, unless syncing is disabled.
pub(super) fn sync_names(disk: &mut dyn Disk, options: StorageOptions) -> WriteResult {
    let synced = if options.sync { disk.sync_dir() } else { Ok(()) };
    synced.map_err(|cause| failed(disk, "sync the directory of", SPARE, &cause))
}

pub(super) fn rename(
    disk: &mut dyn Disk,
    options: StorageOptions,
    from: &str,
    to: &str,
) -> WriteResult {
    disk.rename(from, to).map_err(|cause| failed(disk, "rename", from, &cause))?;
    sync_names(disk, options)
}

/// Builds the error for a failed disk operation, with a hint if the cause has an obvious fix.
pub(super) fn failed(
    disk: &dyn Disk,
    action: &'static str,
    name: &str,
    cause: &io::Error,
) -> WriteError {
    let is_full = matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    let hint = io_error_hint(cause).map_or_default(|hint| format!(" ({hint} first)"));
    let is_missing =
        matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle);
    let is_out_of_descriptors = is_out_of_descriptors(cause);
    let cause = format!("{cause}{hint}");
    WriteError {
        action,
        path: disk.path_of(name),
        cause,
        is_full,
        is_missing,
        is_out_of_descriptors,
    }
}
