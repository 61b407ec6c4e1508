//! Crash recovery: rebuilds a node's durable state from its data directory.
//!
//! [`survey`] and [`sort_files`] read and validate the directory without modifying it. `inspect`
//! calls them too, so its verdict matches that of a real start. [`remove`] and [`resume`] then
//! clean up, sync everything that may not be durable, and reopen the log for writing. A rejected
//! directory is never modified.
//!
//! **Torn tail or damage?** A crash can only corrupt the unsynced end of the last segment. Let *b*
//! be the first missing or invalid record. It is a torn tail **if and only if** it is in the last
//! segment and no header in that segment, before or after *b*, says that the log was synced up to
//! *b* or beyond. Such a record was never acknowledged and is dropped. Anything else is damage, and
//! the node does not start.
//!
//! Dropped bytes stay in the file until they are overwritten, but cannot become valid again. The
//! next record starts at the same offset and contains the new boot number, so the checksum chain
//! diverges. Headers in the dropped bytes may still say how far the log was synced, which is
//! harmless because it remains true.

mod entries;

use std::collections::VecDeque;

use bytes::Bytes;
use kvstore_core::types::{LogIndex, NodeId, mebibytes};
use kvstore_wire::DecodeResult;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Entry, SnapshotId};
use kvstore_wire::layout::take_whole;

use self::entries::ReplayedEntries;
use super::disk::{self, Disk, FileHandle};
use super::draft::UNFINISHED_SNAPSHOT;
use super::entry_index::{EntryIndex, indexes_of};
use super::loading::SLICE_BYTES;
use super::name_clash::is_own_snapshot;
use super::restore::UNFINISHED_RESTORE;
use super::segment::{
    HeaderError, PAGE_BYTES, Record, RecordKind, Scan, SegmentHeader, page_floor, record_bytes,
    scan,
};
use super::snapshot_file::{SnapshotCheck, SnapshotFileError, is_snapshot_name, snapshot_name};
use super::spares::{SPARE, Spares, UNFINISHED_SPARE, is_recycled_name};
use super::state::{DurableState, LogSummary, StoredBatch};
use super::wal::{
    self, Active, RecordChain, Tail, UNFINISHED_SEGMENT, Wal, segment_name, segment_number,
};
use super::{
    Batch, OpenError, OpenResult, RecoveredSnapshot, StorageOptions, WriteResult, segment,
    snapshot_file,
};

/// The names of temporary files. The log never depends on them, so recovery removes them.
pub(super) const UNFINISHED: [&str; 4] =
    [super::key::UNFINISHED_KEY, UNFINISHED_SPARE, UNFINISHED_SNAPSHOT, UNFINISHED_SEGMENT];

/// Files of up to this percentage of the memory are expected to fit. The allocator's rounding can
/// add a quarter to the data, and the process needs buffers too.
const FITTING_PERCENT: u64 = 65;

/// The state that has been replayed from a data directory so far.
pub(super) struct Survey {
    /// The replayed state, without the entries and the snapshot's contents.
    pub(super) summary: LogSummary,
    /// The log entries replayed so far from the segments on disk.
    entries: ReplayedEntries,
    pub(super) index: EntryIndex,
    /// The index just before the first replayed entry, or of the snapshot once it has been loaded.
    base: LogIndex,
    /// The snapshot that precedes the entries, once it has been loaded.
    pub(super) snapshot: Option<RecoveredSnapshot>,
    held: VecDeque<SegmentHeader>,
    /// The most recently read segment.
    pub(super) last: Segment,
    /// Segments that were written with syncing disabled, and so may not be durable.
    unproven: Vec<(String, FileHandle)>,
}

/// A segment that has been read into memory and scanned.
pub(super) struct Segment {
    pub(super) name: String,
    file: FileHandle,
    pub(super) header: SegmentHeader,
    pub(super) bytes: Vec<u8>,
    pub(super) scan: Scan,
}

impl Segment {
    /// Returns a copy of the payload of one of this segment's records.
    pub(super) fn payload(&self, record: &Record) -> Bytes {
        Bytes::copy_from_slice(&self.bytes[record.payload.clone()])
    }
}

/// The files other than segments, divided into those to keep and those to remove.
pub(super) struct ClassifiedFiles {
    /// The spare (preallocated) segment files to keep. All have the configured segment size.
    pub(super) spares: Spares,
    /// The files to remove: temporary files, preallocated segment files that are surplus or have
    /// the wrong size, and snapshots other than the current one.
    pub(super) useless: Vec<String>,
}

/// Decides which snapshots, temporary files and spare (preallocated) segment files to keep and
/// which to remove.
pub(super) fn sort_files(
    disk: &mut dyn Disk,
    options: StorageOptions,
    snapshot: Option<SnapshotId>,
) -> OpenResult<ClassifiedFiles> {
    let named = snapshot.map(|snapshot| snapshot_name(snapshot.index));
    let mut spares = Spares::default();
    let mut useless = Vec::new();
    for name in list(disk)? {
        let is_spare = name == SPARE || is_recycled_name(&name);
        if is_spare {
            let (_, size_bytes) = open(disk, &name)?;
            if size_bytes == options.segment_bytes && spares.is_below_limit() {
                spares.add(name);
                continue;
            }
        }
        let is_unnamed = is_snapshot_name(&name) && Some(&name) != named.as_ref();
        if is_unnamed && !is_own_snapshot(disk, &name) {
            log::warn!("ignoring {}, which is not a snapshot of this node", disk.path_of(&name));
        } else if is_spare || is_unnamed || UNFINISHED.contains(&name.as_str()) {
            useless.push(name);
        }
    }
    Ok(ClassifiedFiles { spares, useless })
}

/// Removes the named files, ignoring any that do not exist.
pub(super) fn remove(disk: &mut dyn Disk, names: &[String]) -> WriteResult {
    for name in names {
        wal::remove(disk, name)?;
    }
    Ok(())
}

/// Returns the numbers of all segment files in ascending order.
pub(super) fn segment_numbers(disk: &mut dyn Disk) -> OpenResult<Vec<u64>> {
    let mut numbers: Vec<u64> =
        list(disk)?.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Checks that no log segment has a format older than this build's. It only reads the segments'
/// headers, so it also recognises an old directory that is damaged.
///
/// # Errors
/// Fails with [`OpenError::OldFormat`], or if the directory cannot be listed.
pub fn check_format(disk: &mut dyn Disk) -> OpenResult {
    for number in segment_numbers(disk)? {
        // Skip a segment that cannot be read: recovery reports that error later.
        if let Ok((file, _)) = open(disk, &segment_name(number))
            && let Ok(page) = disk::read_exact(&file, 0, PAGE_BYTES)
            && let Err(HeaderError::Version(..segment::VERSION)) = SegmentHeader::decode(&page)
        {
            return Err(OpenError::OldFormat { path: disk.path_of("") });
        }
    }
    Ok(())
}

/// Replays the whole log into `survey`, which stays `None` for a new directory. If `node` is given,
/// the log must belong to that node. After an error, `survey` holds the state replayed so far.
/// `entry_bytes` limits the memory for the most recent entries. If the caller already has the
/// snapshot, it passes it as `known`, and the snapshot's file is not read.
pub(super) fn survey(
    disk: &mut dyn Disk,
    node: Option<NodeId>,
    options: StorageOptions,
    entry_bytes: usize,
    known: Option<RecoveredSnapshot>,
    survey: &mut Option<Survey>,
) -> OpenResult {
    check_format(disk)?;
    for number in segment_numbers(disk)? {
        let node = node.or(survey.as_ref().map(|survey| survey.last.header.node));
        let segment = read_segment(disk, number, node)?;
        match survey {
            None => survey.insert(begin(disk, segment, entry_bytes)?).replay(disk)?,
            Some(survey) => follow(disk, survey, segment)?,
        }
    }
    let Some(survey) = survey else { return check_new(disk) };
    let Segment { name, header, bytes, scan, .. } = &survey.last;
    if scan.claimed > scan.last {
        let what = format!("record {} was stored and cannot be read", scan.last + 1);
        return Err(damaged(disk, name, scan.end, what));
    }
    let state = &mut survey.summary.state;
    let marked = segment::marked_commit(bytes, header.salt(), scan).unwrap_or_default();
    state.committed = state.committed.max(marked).min(state.last.0);
    if known.is_none() {
        survey.warn_of_memory(disk, options.memory_bytes);
    }
    survey.join_snapshot(disk, known)?;
    survey.check_cluster_version(disk, options.versions)
}

/// Checks that a directory without log segments is really new. A snapshot or an old segment kept
/// for reuse proves that a log existed, so the directory is then reported as damaged.
fn check_new(disk: &mut dyn Disk) -> OpenResult {
    let names = list(disk)?;
    if let Some(name) = names.iter().filter(|name| is_snapshot_name(name)).max() {
        let what = "the log that continues after this snapshot is missing";
        return Err(damaged(disk, name, 0, what));
    }
    match names.iter().filter(|name| is_recycled_name(name)).max() {
        Some(name) => Err(damaged(disk, name, 0, "the rest of its log is missing")),
        None => super::name_clash::check_files(disk),
    }
}

/// Makes the recovered state durable and records a new boot number, whose increment depends on the
/// random value `drawn`. Returns the log, open for appending, and its summary.
pub(super) fn resume(
    disk: &mut dyn Disk,
    options: StorageOptions,
    survey: Survey,
    spares: Spares,
    drawn: u64,
) -> WriteResult<(Wal, LogSummary)> {
    let Survey {
        mut summary,
        last: Segment { name, file, header, bytes, scan },
        unproven,
        held,
        ..
    } = survey;
    // The previous process may have created or renamed files without syncing the directory.
    wal::sync_names(disk, options)?;
    for (name, file) in &unproven {
        wal::sync(disk, options, name, file)?;
    }
    if let Some(SnapshotId { index, .. }) = summary.state.snapshot {
        // Sync the snapshot too, because the previous process may have run with
        // `--unsafe-no-fsync`.
        let name = snapshot_name(index);
        let file = disk.open(&name).map_err(|cause| wal::failed(disk, "open", &name, &cause))?;
        wal::sync(disk, options, &name, &file)?;
    }
    let first_unproven =
        scan.records.iter().find(|record| record.header.link.number > scan.claimed);
    let tail = Tail::of(&bytes[..scan.end]);
    let active = Active { file: Some(file), name, header, offset: scan.end, tail };
    let chain = RecordChain { checksum: scan.chain, last: scan.last };
    let mut wal = Wal::resume(options, active, chain, scan.claimed, spares, held);
    if let Some(record) = first_unproven {
        let from = page_floor(record.offset);
        wal.rewrite(disk, from, &bytes[from..scan.end])?;
    }
    summary.state.boot = summary.state.boot.next(drawn);
    let write = wal.begin_append(&summary, RecordKind::State, &summary.state.encode());
    wal.run(disk, write)?;
    wal.mark_synced(disk, summary.state.committed)?;
    Ok((wal, summary))
}

/// Reads and scans one segment. If `node` is given, the segment must belong to that node.
pub(super) fn read_segment(
    disk: &mut dyn Disk,
    number: u64,
    node: Option<NodeId>,
) -> OpenResult<Segment> {
    let name = segment_name(number);
    let (file, size_bytes) = open(disk, &name)?;
    if size_bytes < PAGE_BYTES as u64 {
        return Err(damaged(disk, &name, size_bytes as usize, "the file is truncated"));
    }
    let header_page =
        disk::read_exact(&file, 0, PAGE_BYTES).map_err(|cause| unreadable(disk, &name, cause))?;
    let header = SegmentHeader::decode(&header_page).map_err(|error| match error {
        HeaderError::Damaged => damaged(disk, &name, 0, "its header page is invalid"),
        HeaderError::Version(version) => {
            OpenError::UnknownVersion { path: disk.path_of(&name), version, read: segment::VERSION }
        }
    })?;
    if header.segment != number
        || header.size_bytes != size_bytes
        || size_bytes % PAGE_BYTES as u64 != 0
    {
        let what = format!(
            "the file's name or size ({size_bytes} bytes) does not match its header (segment {}, \
             {} bytes)",
            header.segment, header.size_bytes
        );
        return Err(damaged(disk, &name, 0, what));
    }
    if let Some(asked) = node.filter(|node| *node != header.node) {
        return Err(OpenError::OtherNode { path: disk.path_of(&name), found: header.node, asked });
    }
    let bytes = disk::read_exact(&file, 0, size_bytes as usize)
        .map_err(|cause| unreadable(disk, &name, cause))?;
    let scan = scan(&bytes, &header);
    Ok(Segment { name, file, header, bytes, scan })
}

/// Starts a survey at the oldest segment, whose records the caller must replay next.
fn begin(disk: &dyn Disk, segment: Segment, entry_bytes: usize) -> OpenResult<Survey> {
    let summary = if segment.header.segment == 1 {
        LogSummary::new(DurableState::new(segment.header.node, segment.header.incarnation))
    } else {
        oldest_state(disk, &segment)?
    };
    Ok(Survey {
        base: summary.state.last.0,
        summary,
        entries: ReplayedEntries::new(entry_bytes),
        index: EntryIndex::default(),
        snapshot: None,
        held: VecDeque::from([segment.header.clone()]),
        last: segment,
        unproven: Vec::new(),
    })
}

/// Decodes the state record at the start of the oldest segment, where replay begins.
/// `join_snapshot` checks later that a snapshot covers the entries before this segment.
fn oldest_state(disk: &dyn Disk, segment: &Segment) -> OpenResult<LogSummary> {
    let first =
        segment.scan.records.first().filter(|record| record.header.kind == RecordKind::State);
    let Some(record) = first else { return Err(stateless(disk, &segment.name)) };
    let state = DurableState::decode(segment.payload(record)).map_err(|cause| {
        OpenError::not_understood(disk.path_of(&segment.name), record.offset as u64, cause)
    })?;
    if state.node != segment.header.node || state.incarnation != segment.header.incarnation {
        let what = "its state record belongs to another directory";
        return Err(damaged(disk, &segment.name, record.offset, what));
    }
    Ok(LogSummary::resume(state))
}

fn stateless(disk: &dyn Disk, name: &str) -> OpenError {
    damaged(disk, name, PAGE_BYTES, "the state record at the start of the segment is missing")
}

/// Checks that `next` continues the last segment of `survey`, and replays its records.
fn follow(disk: &dyn Disk, survey: &mut Survey, next: Segment) -> OpenResult {
    let last = std::mem::replace(&mut survey.last, next);
    let next = &survey.last;
    let continues = next.header.segment == last.header.segment + 1
        && next.header.incarnation == last.header.incarnation
        && next.header.first_record == last.scan.last + 1
        && next.header.previous == last.scan.chain;
    if !continues {
        let what = format!(
            "record {} is damaged or missing: {} does not follow",
            last.scan.last + 1,
            next.name
        );
        return Err(damaged(disk, &last.name, last.scan.end, what));
    }
    if next.header.synced_upto < next.header.first_record {
        survey.unproven.push((last.name, last.file));
    }
    survey.held.push_back(survey.last.header.clone());
    survey.replay(disk)
}

impl Survey {
    /// Returns the id of the latest snapshot that the log refers to.
    pub(super) fn snapshot_id(&self) -> Option<SnapshotId> {
        self.summary.state.snapshot
    }

    /// Takes the replayed entries that follow the snapshot.
    pub(super) fn take_entries(&mut self) -> Vec<Entry> {
        self.entries.take_after(self.base)
    }

    /// Applies the records of the most recently read segment.
    fn replay(&mut self, disk: &dyn Disk) -> OpenResult {
        let records = std::mem::take(&mut self.last.scan.records);
        if records.first().is_none_or(|first| first.header.kind != RecordKind::State) {
            return Err(stateless(disk, &self.last.name));
        }
        for record in &records {
            let payload = self.last.payload(record);
            let contradiction = match record.header.kind {
                RecordKind::State => self.replay_state(payload),
                RecordKind::Batch => self.replay_batch(record.offset, payload),
                RecordKind::Snapshot => self.replay_snapshot(payload),
                RecordKind::Marker => unreachable!("a scan never returns marker records"),
            };
            let name = &self.last.name;
            let not_understood =
                |cause| OpenError::not_understood(disk.path_of(name), record.offset as u64, cause);
            if let Some(what) = contradiction.map_err(not_understood)? {
                return Err(damaged(disk, name, record.offset, what));
            }
        }
        self.last.scan.records = records;
        Ok(())
    }

    fn replay_state(&mut self, payload: Bytes) -> DecodeResult<Option<String>> {
        let state = DurableState::decode(payload)?;
        let known = &self.summary.state;
        if state.node != known.node
            || state.incarnation != known.incarnation
            || state.boot < known.boot
        {
            return Ok(Some("its state record belongs to another directory".to_owned()));
        }
        if state.last != known.last || state.snapshot != known.snapshot {
            return Ok(Some("its state record belongs to another log".to_owned()));
        }
        let batch = Batch { hard_state: Some(state.hard_state), ..Batch::default() };
        let contradiction = self.summary.contradiction(&batch);
        self.summary.state = state;
        Ok(contradiction)
    }

    fn replay_batch(&mut self, offset: usize, payload: Bytes) -> DecodeResult<Option<String>> {
        let bytes = offset..offset + record_bytes(payload.len());
        let stored = StoredBatch::decode(payload)?;
        let contradiction = self.summary.contradiction(&stored.as_batch());
        if contradiction.is_none() {
            self.summary.apply(&stored.as_batch());
            self.index.add(indexes_of(&stored.entries), &self.last.header, bytes);
            for entry in stored.entries {
                self.base = self.base.min(entry.index.prev());
                self.entries.push(entry);
            }
        }
        Ok(contradiction)
    }

    fn replay_snapshot(&mut self, payload: Bytes) -> DecodeResult<Option<String>> {
        // `resets_log` means that the snapshot replaces all earlier entries.
        let (id, resets_log): (SnapshotId, bool) = take_whole(payload)?;
        let contradiction = self.summary.snapshot_contradiction(&id, resets_log);
        if contradiction.is_none() {
            self.summary.apply_snapshot(id, resets_log);
            if resets_log {
                self.entries.truncate_from(LogIndex::ZERO);
                self.index = EntryIndex::default();
                self.base = id.index;
            }
        }
        Ok(contradiction)
    }

    /// Logs a warning if the snapshot and the log after it probably do not fit in `memory_bytes`.
    /// The kernel would then kill the process without a message.
    ///
    /// It is only an estimate, so the node goes on: the log may delete or overwrite its own data.
    fn warn_of_memory(&self, disk: &dyn Disk, memory_bytes: u64) {
        let (index, snapshot_bytes) =
            self.summary.state.snapshot.map_or((LogIndex::ZERO, 0), |id| (id.index, id.bytes));
        let bytes = snapshot_bytes.saturating_add(self.index.bytes_after(index));
        if bytes > memory_bytes / 100 * FITTING_PERCENT {
            log::warn!(
                "loading {} from {}, which probably does not fit in this node's {} of memory. If \
                 the node is killed, see docs/troubleshooting.md#kvstorememorynearlimit",
                mebibytes(bytes),
                disk.path_of(""),
                mebibytes(memory_bytes)
            );
        }
    }

    /// Loads the snapshot that the log refers to, and skips the entries that it covers. Without a
    /// snapshot, the log must start at index 1.
    fn join_snapshot(
        &mut self,
        disk: &mut dyn Disk,
        known: Option<RecoveredSnapshot>,
    ) -> OpenResult {
        let snapshot = self.summary.state.snapshot;
        let start = snapshot.map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let oldest = segment_name(self.held[0].segment);
        if self.base > start {
            let what = format!(
                "entries {} to {} are missing: they were in earlier segments",
                start.next(),
                self.base
            );
            return Err(damaged(disk, &oldest, 0, what));
        }
        if start > self.summary.state.last.0 {
            let what = format!(
                "it refers to a snapshot up to entry {start}, but the log ends before that"
            );
            return Err(damaged(disk, &oldest, 0, what));
        }
        self.base = start;
        if let Some(id) = snapshot {
            let recovered = known.map_or_else(|| read_named_snapshot(disk, &id), Ok)?;
            self.snapshot = Some(recovered);
        }
        Ok(())
    }

    /// Checks that this build supports the cluster version in the latest configuration. A build that
    /// no longer supports it would write data that the other members cannot read.
    fn check_cluster_version(&self, disk: &dyn Disk, versions: VersionRange) -> OpenResult {
        let mut after_snapshot =
            self.entries.iter().rev().take_while(|entry| entry.index > self.base);
        let of_snapshot = self.snapshot.as_ref().map(|known| &known.snapshot.configuration);
        let latest = after_snapshot.find_map(Entry::configuration).or(of_snapshot);
        let unsupported = latest.and_then(|latest| versions.check(latest.cluster_version).err());
        if let Some(cause) = unsupported {
            return Err(OpenError::ClusterVersion { path: disk.path_of(&self.last.name), cause });
        }
        Ok(())
    }
}

/// Returns an error if the directory contains `restore.part`, the file that marks an unfinished
/// restore.
pub(super) fn check_restored(disk: &mut dyn Disk) -> OpenResult {
    if list(disk)?.iter().any(|name| name == UNFINISHED_RESTORE) {
        return Err(OpenError::UnfinishedRestore { path: disk.path_of("") });
    }
    Ok(())
}

/// Reads the snapshot `id` and checks that the file matches that id.
fn read_named_snapshot(disk: &mut dyn Disk, id: &SnapshotId) -> OpenResult<RecoveredSnapshot> {
    let name = snapshot_name(id.index);
    if !list(disk)?.contains(&name) {
        return Err(damaged(disk, &name, 0, "the snapshot that the log depends on is missing"));
    }
    let (snapshot, found) = read_snapshot(disk, &name)?;
    if found != *id {
        let what = format!("the file contains snapshot {found:?}, but the log expects {id:?}");
        return Err(damaged(disk, &name, 0, what));
    }
    Ok(snapshot)
}

/// Reads and verifies a whole snapshot file.
pub(super) fn read_snapshot(
    disk: &mut dyn Disk,
    name: &str,
) -> OpenResult<(RecoveredSnapshot, SnapshotId)> {
    let (file, size_bytes) = open(disk, name)?;
    let mut check = SnapshotCheck::default();
    let mut state = Vec::new();
    for offset in (0..size_bytes).step_by(SLICE_BYTES as usize) {
        let slice = disk::read_exact(&file, offset, SLICE_BYTES.min(size_bytes - offset) as usize)
            .map_err(|cause| unreadable(disk, name, cause))?;
        let payloads = check.feed(&slice).map_err(|error| snapshot_error(disk, name, error))?;
        // Copy each payload out of the read buffer. A slice would keep the whole buffer allocated
        // until the state machine is built.
        state.extend(payloads.iter().map(|payload| Bytes::copy_from_slice(payload)));
    }
    let (snapshot, id) = check.finish().map_err(|error| snapshot_error(disk, name, error))?;
    Ok((RecoveredSnapshot { snapshot, state }, id))
}

fn snapshot_error(disk: &dyn Disk, name: &str, error: SnapshotFileError) -> OpenError {
    let path = disk.path_of(name);
    match error {
        SnapshotFileError::Damaged { offset, what } => damaged(disk, name, offset as usize, what),
        SnapshotFileError::NotASnapshot => damaged(disk, name, 0, error.to_string()),
        SnapshotFileError::UnknownVersion(version) => {
            OpenError::UnknownVersion { path, version, read: snapshot_file::VERSION }
        }
        SnapshotFileError::NotUnderstood(cause) => OpenError::not_understood(path, 0, cause),
    }
}

pub(super) fn list(disk: &mut dyn Disk) -> OpenResult<Vec<String>> {
    disk.list().map_err(|cause| unreadable(disk, "", cause))
}

/// Opens the file `name`, and returns it with its size in bytes.
pub(super) fn open(disk: &mut dyn Disk, name: &str) -> OpenResult<(FileHandle, u64)> {
    let opened = disk.open(name).and_then(|file| file.size().map(|size_bytes| (file, size_bytes)));
    opened.map_err(|cause| unreadable(disk, name, cause))
}

pub(super) fn unreadable(disk: &dyn Disk, name: &str, cause: std::io::Error) -> OpenError {
    OpenError::Read { path: disk.path_of(name), cause }
}

fn damaged(disk: &dyn Disk, name: &str, offset: usize, what: impl Into<String>) -> OpenError {
    OpenError::Damaged { path: disk.path_of(name), offset: offset as u64, what: what.into() }
}

#[cfg(test)]
mod tests;
