//! Reports what a data directory contains and whether a node could start from it, without modifying
//! it.
//!
//! [`inspect`] gets its verdict by running the read-only part of recovery. It also parses each file
//! separately, with the same parsers, so that the report covers the files after a damaged one.

use kvstore_core::types::{ClusterId, Incarnation, LogIndex, NodeId, Term};
use kvstore_wire::entry::SnapshotId;

use super::disk::{self, Disk};
use super::key::KEY;
use super::name_clash::is_own_snapshot;
use super::recovery::{self, Segment, Survey};
use super::segment::{RecordKind, torn_tail};
use super::snapshot_file::{is_snapshot_name, snapshot_name};
use super::spares::{SPARE, is_recycled_name};
use super::state::StoredBatch;
use super::{MAX_SEGMENT_BYTES, OpenResult, Recovered, StorageOptions, recovered, wal};

/// The report that [`inspect`] returns.
#[derive(Debug)]
pub struct Inspection {
    /// A report for each segment in order, or the error that prevented reading it.
    pub segments: Vec<OpenResult<SegmentReport>>,
    /// All files that are not segments, sorted by name.
    pub files: Vec<FileReport>,
    /// The state replayed from the readable part of the log, or `None` if there is no log. Its boot
    /// number is that of the most recent start.
    pub recovered: Option<Recovered>,
    /// The id of the latest snapshot that the log refers to, if there is one.
    pub snapshot: Option<SnapshotId>,
    /// Whether a node could start from this directory and, if not, the error that it would report.
    /// Success comes with the incomplete write that recovery would drop from the last segment, if
    /// any.
    pub verdict: OpenResult<Option<TornTail>>,
}

/// A summary of one log segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    /// The file name, without the directory.
    pub name: String,
    /// The file size in bytes.
    pub size_bytes: u64,
    /// The bytes used by the header page and the records.
    pub used_bytes: u64,
    /// The number of valid records.
    pub records: usize,
    /// The lowest and highest entry index, or `None` if the segment has no entries.
    pub indexes: Option<(LogIndex, LogIndex)>,
    /// The lowest and highest entry term, or `None` if the segment has no entries.
    pub terms: Option<(Term, Term)>,
    /// The id of the node that wrote the segment.
    pub node: NodeId,
    /// The random id that the data directory was given when it was created.
    pub incarnation: Incarnation,
    /// The cluster id, if the node belonged to a cluster when the segment was created.
    pub cluster: Option<ClusterId>,
}

/// A summary of a file that is not a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReport {
    /// The file name, without the directory.
    pub name: String,
    /// The file size in bytes, or `None` if the file cannot be opened.
    pub size_bytes: Option<u64>,
    /// How a starting node would treat the file.
    pub used_as: FileUse,
}

/// How a starting node treats a file that is not a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileUse {
    /// The file is loaded as the snapshot that precedes the log.
    Snapshot,
    /// The file is loaded as the node's private key.
    Key,
    /// The file is loaded as the node's journal of events, unless it is damaged.
    Journal,
    /// The file is a preallocated blank file, and is kept to become a future log segment.
    Spare,
    /// The file is a log segment that is no longer needed, and is kept to be reused for a future
    /// segment.
    Recycled,
    /// The file is removed, because it is obsolete or a crash left it unfinished.
    Removed,
    /// The file is neither used nor modified.
    Ignored,
}

/// The remains of a write that a crash interrupted. The write was never acknowledged, so it is safe
/// to drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The path of the segment.
    pub path: String,
    /// The byte offset at which the incomplete write starts.
    pub offset: u64,
    /// The length of the incomplete write, in bytes.
    pub bytes: u64,
}

/// Reads a data directory as recovery would, and reports the result. Writes nothing, so `disk` may
/// be read-only. Assumes the same segment size as the previous start.
pub fn inspect(disk: &mut dyn Disk) -> Inspection {
    let numbers = recovery::segment_numbers(disk).unwrap_or_default();
    let segments = numbers.into_iter().map(|number| {
        let segment = recovery::read_segment(disk, number, None)?;
        Ok(report(&segment))
    });
    let segments = segments.collect();
    let options = last_options(disk);
    let mut survey = None;
    let verdict = begin_start(disk, options, &mut survey);
    let snapshot = survey.as_ref().and_then(Survey::snapshot_id);
    let files = files(disk, options, snapshot, verdict.is_ok());
    let recovered = survey.map(|mut survey| {
        let entries = survey.take_entries();
        recovered(&survey.summary.state, survey.snapshot, entries)
    });
    Inspection { segments, files, recovered, snapshot, verdict }
}

/// Returns whether the directory is readable and its node has joined a cluster. Unlike [`inspect`],
/// this does not keep the log in memory.
pub fn has_joined(disk: &mut dyn Disk) -> bool {
    let mut survey = None;
    // A directory that is partly damaged still shows whether its node has joined.
    _ = recovery::survey(disk, None, StorageOptions::default(), 0, None, &mut survey);
    survey.is_some_and(|survey| survey.summary.state.join_record.is_some())
}

/// Infers the segment size of the node's last run from its spare (preallocated) files, which all
/// have the configured size. The segments themselves are unreliable, because one may be enlarged
/// for a big batch.
fn last_options(disk: &mut dyn Disk) -> StorageOptions {
    let mut names = disk.list().unwrap_or_default();
    names.retain(|name| name == SPARE || is_recycled_name(name));
    let sizes = names.iter().filter_map(|name| disk::file_bytes(disk, name).ok());
    StorageOptions {
        segment_bytes: sizes.max().unwrap_or(MAX_SEGMENT_BYTES),
        ..StorageOptions::default()
    }
}

/// Runs the read-only part of recovery, to find out whether a node could start from this directory.
fn begin_start(
    disk: &mut dyn Disk,
    options: StorageOptions,
    survey: &mut Option<Survey>,
) -> OpenResult<Option<TornTail>> {
    recovery::check_restored(disk)?;
    recovery::survey(disk, None, options, usize::MAX, None, survey)?;
    let snapshot = survey.as_ref().and_then(Survey::snapshot_id);
    recovery::sort_files(disk, options, snapshot)?;
    let Some(survey) = survey else { return Ok(None) };
    let Segment { name, header, bytes, scan, .. } = &survey.last;
    Ok(torn_tail(bytes, header, scan).map(|torn| TornTail {
        path: disk.path_of(name),
        offset: torn.start as u64,
        bytes: torn.len() as u64,
    }))
}

fn report(segment: &Segment) -> SegmentReport {
    let Segment { name, header, scan, .. } = segment;
    let batches = scan.records.iter().filter(|record| record.header.kind == RecordKind::Batch);
    // Skip batches that cannot be decoded. `Inspection::verdict` reports the decoding error.
    let batches = batches.filter_map(|record| StoredBatch::decode(segment.payload(record)).ok());
    let mut indexes = None;
    let mut terms = None;
    for entry in batches.flat_map(|batch| batch.entries) {
        widen(&mut indexes, entry.index);
        widen(&mut terms, entry.term);
    }
    SegmentReport {
        name: name.clone(),
        size_bytes: header.size_bytes,
        used_bytes: scan.end as u64,
        records: scan.records.len(),
        indexes,
        terms,
        node: header.node,
        incarnation: header.incarnation,
        cluster: header.cluster,
    }
}

fn widen<T: Ord + Copy>(range: &mut Option<(T, T)>, value: T) {
    let (low, high) = range.unwrap_or((value, value));
    *range = Some((low.min(value), high.max(value)));
}

/// Returns a report for each file that is not a segment.
fn files(
    disk: &mut dyn Disk,
    options: StorageOptions,
    snapshot: Option<SnapshotId>,
    would_start: bool,
) -> Vec<FileReport> {
    let useless = recovery::sort_files(disk, options, snapshot)
        .map(|sorted| sorted.useless)
        .unwrap_or_default();
    let mut names = disk.list().unwrap_or_default();
    names.retain(|name| wal::segment_number(name).is_none());
    names.sort_unstable();
    let current = snapshot.map(|snapshot| snapshot_name(snapshot.index));
    let report = |name: String| {
        let size_bytes = disk::file_bytes(disk, &name).ok();
        let is_useless = useless.contains(&name);
        let used_as = match name.as_str() {
            // A node that fails to start removes nothing, so even an obsolete file would stay.
            _ if is_useless && !would_start => FileUse::Ignored,
            _ if is_useless => FileUse::Removed,
            KEY => FileUse::Key,
            super::journal::JOURNAL => FileUse::Journal,
            SPARE => FileUse::Spare,
            name if is_recycled_name(name) => FileUse::Recycled,
            name if current.as_deref() == Some(name)
                || is_snapshot_name(name) && is_own_snapshot(disk, name) =>
            {
                FileUse::Snapshot
            }
            _ => FileUse::Ignored,
        };
        FileReport { name, size_bytes, used_as }
    };
    names.into_iter().map(report).collect()
}
