//! Durable storage: the write-ahead log, snapshots and crash recovery.
//!
//! Raft requires that "persistent state on all servers" is "updated on stable storage before
//! responding to RPCs" (Figure 2 of the Raft paper). All such state is stored as records in a
//! single **log**: the directory's identity and boot number, the term and vote, the entries, the
//! commit index and the peers' high-water marks. Each turn of the event loop needs at most one
//! record, one write and one sync, and there is no second file that could disagree with the log.
//!
//! The log is split into numbered, fixed-size **segments** (see `segment` for the format). A
//! segment is made from a **spare**, a preallocated file (`spares`), so that a sync never has to
//! update file metadata. Later records override earlier ones: new entries replace the log from
//! their first index on, and a new hard state replaces the old one. Even a truncation is therefore
//! an append.
//!
//! Opening a directory reads the whole log (`recovery`). The log records how far it has been
//! synced, which distinguishes a torn write from damage. A torn tail was never acknowledged and is
//! dropped. Damage prevents the start, because a node that has lost part of its log could help to
//! elect a leader that lacks committed entries.
//!
//! **A failed write or sync is fatal.** After a failed sync, Linux marks the pages as clean, and
//! the next sync succeeds without storing them. [`Storage`] therefore rejects all later calls and
//! the process must exit. The next process rewrites every record that it can read but cannot prove
//! to be durable. There are two exceptions. If the disk fills up during the write of a snapshot or a
//! spare, the unfinished file is removed and the log continues. If the directory has been deleted,
//! the process keeps running without it (`location`). A lack of file descriptors fails no write or
//! sync, but only an open, which a running node repeats (`disk::shortage`).
//!
//! A **snapshot** replaces the log up to an index (see `snapshot_file` for the format). Once a
//! record refers to it, the older segments can be released and reused (`snapshots`). Until then,
//! their entries can be read (`entry_index`). Every segment starts with a state record, so any
//! segment can be the oldest. Checksums are salted with the segment number and the preceding
//! record, so old data in a reused file is never mistaken for a record.
//!
//! One kind of damage cannot be detected. If power is lost before the next write or sync marker,
//! damage to the last record looks like a torn write. Safety then depends on the other nodes.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod disk;
mod draft;
mod entry_index;
mod error;
mod evidence;
mod free_space;
mod inspect;
mod jobs;
mod journal;
mod key;
mod loading;
mod location;
mod name_clash;
mod reading;
mod recovery;
mod restore;
mod salvage;
mod segment;
mod snapshot_file;
mod snapshots;
mod spares;
mod state;
mod wal;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use bytes::Bytes;
pub use disk::{Disk, DiskFile, FileDisk, FileHandle, FileId};
use entry_index::{EntryIndex, indexes_of};
pub use error::{OpenError, OpenResult, WriteError, WriteResult};
pub use free_space::MeasuredSpace;
pub use inspect::{FileReport, FileUse, Inspection, SegmentReport, TornTail, has_joined, inspect};
pub use jobs::{FinishedJob, Job, JobKind};
use jobs::{JobOutcome, JobWork};
use kvstore_core::types::{BootNumber, Incarnation, LogIndex, NodeId, Term};
use kvstore_core::worker::{ThreadGroup, Wake};
pub use kvstore_files::{BackupError, ignore_unsupported};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{
    Entry, HardState, HighWaterMark, JoinRecord, Member, Snapshot, SnapshotId,
};
use location::Location;
pub use reading::OpenSnapshot;
use recovery::ClassifiedFiles;
pub use recovery::check_format;
pub use restore::{RestoreError, restore};
pub use salvage::{Damage, Loss, Salvaged, salvage};
use segment::{PAGE_BYTES, RecordKind, record_bytes};
use snapshot_file::is_snapshot_name;
pub use snapshot_file::{SnapshotCheck, SnapshotFileError, encode as encode_snapshot};
use snapshots::SnapshotInProgress;
use state::{DurableState, LogSummary};
use wal::{LogWrite, Obsolete, Wal};

/// The default size of a log segment. `StorageOptions::for_log` chooses a smaller size for a small
/// log.
const MAX_SEGMENT_BYTES: u64 = 16 << 20;

/// The limit on the memory that the most recent entries in [`Recovered::entries`] use, in bytes.
const RECOVERED_BYTES: usize = 4 << 20;

/// Settings for the storage layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageOptions {
    /// The size of new segments in bytes. It is rounded up to whole pages, with a minimum of four.
    pub segment_bytes: u64,
    /// Whether writes are synced; false only with `--unsafe-no-fsync`. Without syncs, a machine
    /// crash can damage the log or lose its end.
    pub sync: bool,
    /// The cluster versions that this build supports. A log with any other version is rejected.
    pub versions: VersionRange,
    /// The memory that the process may use, in bytes. Opening a directory logs a warning if its
    /// data probably needs more.
    pub memory_bytes: u64,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            segment_bytes: MAX_SEGMENT_BYTES,
            sync: true,
            versions: VersionRange::SUPPORTED,
            memory_bytes: u64::MAX,
        }
    }
}

impl StorageOptions {
    /// Returns options for a log that is compacted at `log_bytes`. A segment is at most a quarter
    /// of that size, so that compaction can release whole segments.
    pub fn for_log(log_bytes: u64) -> Self {
        Self { segment_bytes: (log_bytes / 4).min(MAX_SEGMENT_BYTES), ..Self::default() }
    }

    /// Returns how many bytes of a snapshot file to write between syncs. The amount is small,
    /// because a sync of the log may have to wait for a sync of the snapshot.
    fn part_bytes(self) -> u64 {
        self.segment_bytes / 16
    }

    fn rounded(self) -> Self {
        let page_bytes = PAGE_BYTES as u64;
        let segment_bytes = self.segment_bytes.max(4 * page_bytes).next_multiple_of(page_bytes);
        Self { segment_bytes, ..self }
    }
}

/// The durable state that was read from a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The id of the node that owns the directory.
    pub node: NodeId,
    /// The random id that the directory was given when it was created.
    pub incarnation: Incarnation,
    /// The boot number of this run, which increases each time the directory is opened. It is
    /// already durable.
    pub boot: BootNumber,
    /// The most recently stored term and vote.
    pub hard_state: HardState,
    /// The highest index that the node knew to be committed, or 0 if it has stored none.
    pub committed: LogIndex,
    /// The snapshot that precedes the entries, if there is one.
    pub snapshot: Option<RecoveredSnapshot>,
    /// The log entries after the snapshot, or from index 1 if there is none.
    ///
    /// The log may not fit in memory, so [`Storage::open`] omits the command entries that precede
    /// the last 4 MiB, and [`Storage::read_entries`] reads them later. It never omits the first
    /// entry of a term, a command that this program cannot decode, or one that turns authentication
    /// on. `inspect` omits nothing.
    pub entries: Vec<Entry>,
    /// The furthest progress known for each peer, sorted by id. Used to detect a peer that was
    /// rolled back.
    pub peers: Vec<(Member, HighWaterMark)>,
    /// The record of which cluster the directory has joined, or `None` if it has not joined one.
    pub join_record: Option<JoinRecord>,
}

/// A complete, verified snapshot that was read from disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredSnapshot {
    /// The snapshot's last index, term, timestamp and configuration.
    pub snapshot: Snapshot,
    /// The serialized state machine, in the chunks in which it was written.
    pub state: Vec<Bytes>,
}

/// A result of background disk work that the caller must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageEvent {
    /// The pending snapshot is complete and durable. It takes effect once
    /// [`Storage::save_snapshot`] or [`Storage::install_snapshot`] records it in the log.
    SnapshotWritten,
    /// The pending snapshot does not fit on the disk and was abandoned.
    NoSpaceForSnapshot,
    /// The next log segment does not fit on the disk.
    NoSpaceForSegment,
    /// The contiguous entries that [`Storage::read_entries`] asked for. Newer entries may have
    /// replaced them in the log since they were read.
    EntriesRead(Vec<Entry>),
}

/// The changes that one turn of the event loop stores atomically.
#[derive(Clone, Copy, Debug, Default)]
pub struct Batch<'a> {
    /// The new term and vote, or `None` if they are unchanged.
    pub hard_state: Option<HardState>,
    /// The new record of which cluster the directory has joined, or `None` if it is unchanged.
    pub join_record: Option<JoinRecord>,
    /// New entries. They replace any stored entries from their first index on.
    pub entries: &'a [Entry],
    /// The peers whose high-water mark (furthest known progress) has advanced, each with its new
    /// mark.
    pub peers: &'a [(Member, HighWaterMark)],
    /// An index up to which the log is committed once it has `entries`. It must be 0 until cluster
    /// version 5 is committed, because older releases cannot read it.
    pub committed: LogIndex,
}

impl Batch<'_> {
    /// Returns whether the batch contains nothing to store.
    pub fn is_empty(&self) -> bool {
        let has_state = self.hard_state.is_some() || self.join_record.is_some();
        !has_state && self.entries.is_empty() && self.peers.is_empty()
    }
}

/// Returns whether `name` is a file name that the storage layer uses.
pub fn is_node_file_name(name: &str) -> bool {
    recovery::UNFINISHED.contains(&name)
        || name == key::KEY
        || [journal::JOURNAL, journal::UNFINISHED_JOURNAL].contains(&name)
        || name == spares::SPARE
        || spares::is_recycled_name(name)
        || is_log_or_snapshot(name)
        || name == restore::UNFINISHED_RESTORE
}

/// Returns whether `name` is that of a log segment or a snapshot. Unlike a node's other files, these
/// are not named like those of other programs.
pub fn is_log_or_snapshot(name: &str) -> bool {
    wal::segment_number(name).is_some() || is_snapshot_name(name)
}

/// The work that must wait until the log write in flight has completed.
#[derive(Debug)]
enum AfterWrite {
    /// Make the entries with these indexes readable, by adding them to the `EntryIndex`. The second
    /// field is the size of their log record in bytes.
    Index(Range<LogIndex>, usize),
    /// Make this snapshot the current one, and release the previous one.
    Snapshot { id: SnapshotId, resets_log: bool },
}

/// The open write-ahead log and snapshots of one node.
///
/// Invariant: after one write has failed, nothing more is written and all later writes fail.
#[derive(Debug)]
pub struct Storage {
    disk: Box<dyn Disk>,
    wal: Wal,
    /// What the log contains, including a batch that is being written.
    summary: LogSummary,
    after_write: Option<AfterWrite>,
    index: EntryIndex,
    /// The first index of each read of entries in flight.
    entry_reads: BTreeSet<LogIndex>,
    /// The snapshot that is being created locally or received from the leader.
    writing: Option<SnapshotInProgress>,
    /// Whether a background job is writing part of a snapshot file. That snapshot may have been
    /// abandoned since the job started.
    is_disk_writing: bool,
    /// The results of jobs that the disk ran synchronously.
    done: VecDeque<FinishedJob>,
    /// The open snapshot files, each with its snapshot's index.
    opened: Vec<(LogIndex, FileHandle)>,
    /// The number of snapshot reads in flight.
    reads: usize,
    /// The number of jobs in flight that prepare or remove segment files.
    segment_jobs: usize,
    /// The last argument of [`Storage::purge`].
    purged: LogIndex,
    space: free_space::FreeSpace,
    location: Location,
    failed: Option<WriteError>,
}

impl Storage {
    /// Opens and recovers the data directory of `node`, initializing it if it is new. On return,
    /// the recovered state and the new boot number are durable.
    ///
    /// `incarnation` must be random. A new directory adopts it as its id; otherwise it only
    /// determines how much the boot number increases (see [`BootNumber::next`]). If this call is
    /// interrupted by a crash, even on the first start, the next call completes the work.
    ///
    /// # Errors
    /// See [`OpenError`]. A directory that fails validation is not modified.
    pub fn open(
        mut disk: impl Disk + 'static,
        node: NodeId,
        options: StorageOptions,
        incarnation: Incarnation,
    ) -> OpenResult<(Self, Recovered)> {
        recovery::check_restored(&mut disk)?;
        Self::open_any(Box::new(disk), node, options, incarnation, None)
    }

    /// Opens a directory into which the caller has just [restored](restore()) `snapshot`, and whose
    /// state it still has in memory. The snapshot's file is not read, so
    /// [`RecoveredSnapshot::state`] is empty.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_restored(
        disk: impl Disk + 'static,
        member: Member,
        options: StorageOptions,
        snapshot: Snapshot,
    ) -> OpenResult<(Self, Recovered)> {
        let known = RecoveredSnapshot { snapshot, state: Vec::new() };
        Self::open_any(Box::new(disk), member.id, options, member.incarnation, Some(known))
    }

    /// Opens and recovers a data directory without checking for an unfinished restore, so that the
    /// restore itself can use it.
    fn open_any(
        mut disk: Box<dyn Disk>,
        node: NodeId,
        options: StorageOptions,
        incarnation: Incarnation,
        known: Option<RecoveredSnapshot>,
    ) -> OpenResult<(Self, Recovered)> {
        let options = options.rounded();
        let mut survey = None;
        recovery::survey(&mut *disk, Some(node), options, RECOVERED_BYTES, known, &mut survey)?;
        disk.occupy()?;
        let snapshot = survey.as_ref().and_then(recovery::Survey::snapshot_id);
        let ClassifiedFiles { spares, useless } =
            recovery::sort_files(&mut *disk, options, snapshot)?;
        // Remove old snapshots only after `resume` has synced the log. Until then, the log record
        // that refers to the newer snapshot may not be durable, and a crash could make an old
        // snapshot necessary again.
        let (replaced, unfinished): (Vec<_>, Vec<_>) =
            useless.into_iter().partition(|name| is_snapshot_name(name));
        recovery::remove(&mut *disk, &unfinished)?;
        let (snapshot, entries, index) = match &mut survey {
            Some(survey) => {
                (survey.snapshot.take(), survey.take_entries(), std::mem::take(&mut survey.index))
            }
            None => Default::default(),
        };
        let (wal, summary) = match survey {
            Some(survey) => recovery::resume(&mut *disk, options, survey, spares, incarnation.0)?,
            None => {
                let mut summary = LogSummary::new(DurableState::new(node, incarnation));
                summary.state.boot = summary.state.boot.next(0);
                (Wal::bootstrap(&mut *disk, options, &summary, spares)?, summary)
            }
        };
        recovery::remove(&mut *disk, &replaced)?;
        let recovered = recovered(&summary.state, snapshot, entries);
        let storage = Self {
            location: Location::new(wal.active_file()),
            disk,
            wal,
            summary,
            after_write: None,
            index,
            entry_reads: BTreeSet::new(),
            writing: None,
            is_disk_writing: false,
            done: VecDeque::new(),
            opened: Vec::new(),
            space: free_space::FreeSpace::default(),
            reads: 0,
            segment_jobs: 0,
            purged: LogIndex::ZERO,
            failed: None,
        };
        Ok((storage, recovered))
    }

    /// Stores a batch atomically, with one write and one sync. Does nothing if the batch is empty.
    /// Once this returns, the batch is durable and may be acknowledged.
    ///
    /// # Errors
    /// Fails if this or any earlier write or sync failed. The process must then exit.
    ///
    /// # Panics
    /// Panics if the batch contradicts the stored state: a gap in the entries, a decreasing term,
    /// an entry with a term above the hard state's, a second vote in one term, or an entry 1 that
    /// is not a configuration. Also panics if a write is [in flight](Storage::is_writing).
    pub fn persist(&mut self, batch: &Batch<'_>) -> WriteResult {
        if batch.is_empty() {
            return self.usable();
        }
        let write = self.append_batch(batch)?;
        self.write_log(write)
    }

    /// Starts to store a batch like [`Storage::persist`] followed by [`Storage::mark_synced`], but
    /// does not wait for a slow disk. The batch is durable once [`Storage::is_writing`] returns
    /// `false`.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`]. [`Storage::next_event`] returns an error that occurs
    /// later.
    ///
    /// # Panics
    /// The same as for [`Storage::persist`].
    pub fn begin_persist(&mut self, batch: &Batch<'_>) -> WriteResult {
        let mut write = self.append_batch(batch)?;
        write.marker = self.wal.next_marker(self.summary.state.committed);
        let begun = self.begin_log_write(write);
        self.unless_lost(begun)
    }

    /// Returns whether a log write is in flight. [`Storage::next_event`] notices its completion.
    /// After a failure, this is always true.
    pub fn is_writing(&self) -> bool {
        self.wal.is_writing() || self.failed.is_some()
    }

    fn append_batch(&mut self, batch: &Batch<'_>) -> WriteResult<LogWrite> {
        self.usable()?;
        let contradiction = self.summary.contradiction(batch);
        assert!(contradiction.is_none(), "this must never be stored: {contradiction:?}");
        let payload = state::encode_batch(batch);
        let write = self.wal.begin_append(&self.summary, RecordKind::Batch, &payload);
        self.summary.apply(batch);
        self.after_write =
            Some(AfterWrite::Index(indexes_of(batch.entries), record_bytes(payload.len())));
        Ok(write)
    }

    /// Carries out a log write on this thread.
    fn write_log(&mut self, write: LogWrite) -> WriteResult {
        // The callers block until the record is durable, so they wait for a descriptor as well.
        let file = self.write(|wal, disk| match disk.waiting_handle() {
            Some(mut waiting) => write.run(&mut *waiting, wal.options()),
            None => write.run(disk, wal.options()),
        })?;
        self.on_logged(file);
        Ok(())
    }

    /// Starts a log write as a job, which a healthy disk completes before this call returns.
    fn begin_log_write(&mut self, write: LogWrite) -> WriteResult {
        let job = Job { options: self.wal.options(), work: JobWork::Log(write) };
        let outcome =
            self.write(|_, disk| disk.begin(job).map(|finished| finished.0).transpose())?;
        if let Some(JobOutcome::Logged(file)) = outcome {
            self.on_logged(file);
        }
        Ok(())
    }

    fn on_logged(&mut self, file: FileHandle) {
        self.wal.on_written(file);
        self.location.written = self.wal.active_file();
        let (segment, end) = self.wal.end();
        match self.after_write.take() {
            Some(AfterWrite::Index(indexes, bytes)) => {
                self.index.add(indexes, segment, end - bytes..end)
            }
            Some(AfterWrite::Snapshot { id, resets_log }) => {
                self.on_snapshot_recorded(id, resets_log)
            }
            None => {}
        }
    }

    /// Returns a list of indexes with their terms. The first item is the position after which all
    /// entries are on disk. Each further item is the first entry of a later term.
    pub fn term_starts(&self) -> &[(LogIndex, Term)] {
        self.summary.term_starts()
    }

    /// Drops the high-water mark (furthest known progress) of a removed member. The change is
    /// stored when the next log segment is started.
    pub fn forget(&mut self, member: Member) {
        self.summary.state.peers.remove(&member);
    }

    /// Writes a small marker record that says how far the log is synced and committed, unless the
    /// log already contains both positions. The marker itself is not synced, so this is cheap. Call
    /// this before acknowledging stored data, so that recovery does not mistake damage to that data
    /// for an interrupted write.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`].
    pub fn mark_synced(&mut self) -> WriteResult {
        let committed = self.summary.state.committed;
        let marked = self.write(|wal, disk| wal.mark_synced(disk, committed));
        self.unless_lost(marked)
    }

    /// Notes that the stored entries up to `index` are committed. The next
    /// [marker](Storage::mark_synced) records that without a sync, so that a killed process does not
    /// forget a commit that no further batch has followed. [`Batch::committed`] has the same
    /// restriction as `index`.
    pub fn set_committed(&mut self, index: LogIndex) {
        self.summary.state.committed = self.summary.state.committed.max(index);
    }

    /// Starts to preallocate the file for the next log segment, unless one is ready or in progress,
    /// or the log has barely grown since startup. Call this in every turn of the event loop. A
    /// [`StorageEvent`] reports a full disk.
    pub fn prepare_segment(&mut self) {
        if self.wal.wants_spare() {
            self.wal.spares().expect_one();
            let method = self.wal.spares().method();
            self.begin(JobWork::MakeSpare(method));
        }
    }

    /// Works towards a directory without any trace of the entries up to `index`. Call it in every turn.
    ///
    /// Returns the index up to which the caller must take a snapshot and
    /// [release the log](Storage::release_log), or `None` once that is done.
    pub fn purge(&mut self, index: LogIndex) -> Option<LogIndex> {
        if index == LogIndex::ZERO {
            return None;
        }
        if std::mem::replace(&mut self.purged, index) < index {
            self.wal.taint(index);
        }
        // A segment that was released earlier may become a spare only now.
        let recycled = self.wal.take_tainted_spares();
        if !recycled.is_empty() {
            self.begin(JobWork::Clear(recycled.into_iter().map(Obsolete::File).collect()));
        }
        Some(self.wal.last_tainted()?.max(index))
    }

    /// Removes all spare (preallocated) segment files except one, to free space on a nearly full
    /// disk. On a disk that copies on write, it removes that one too, because the log can use its
    /// space only in this way.
    pub fn give_back(&mut self) {
        let kept = usize::from(self.can_write_into_spares());
        let surplus = self.wal.spares().take_surplus(kept);
        if !surplus.is_empty() {
            self.begin(JobWork::Clear(surplus.into_iter().map(Obsolete::File).collect()));
        }
    }

    /// Moves disk jobs to background threads, if the disk supports that. `wake` is called when a
    /// job completes; call [`Storage::next_event`] to get the result.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start_workers(&mut self, threads: &ThreadGroup, wake: &Wake) -> io::Result<()> {
        // Measure once on this thread, so that the first turn already knows of a full disk.
        self.measure_space();
        self.disk.start_workers(threads, wake)
    }

    /// Makes the jobs give up the work that the next start does not need, such as a spare. They may
    /// then fail, so do not call [`Storage::next_event`] afterwards. Dropping the storage has the
    /// same effect.
    pub fn begin_stop(&mut self) {
        self.disk.begin_stop();
    }

    /// Returns whether a disk job ran synchronously and its result is waiting. Such a job does not
    /// wake the event loop, so call [`Storage::next_event`] before sleeping.
    pub fn has_news(&self) -> bool {
        !self.done.is_empty()
    }

    /// Processes completed disk jobs and returns the next event, if any. Call this in every turn.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`].
    pub fn next_event(&mut self) -> WriteResult<Option<StorageEvent>> {
        if self.failed.is_some() {
            return self.wait_for_directory().map(|()| None);
        }
        self.close_replaced();
        while let Some(FinishedJob(outcome)) = self.next_done() {
            let event = match outcome.inspect_err(|error| self.fail(error))? {
                JobOutcome::Logged(file) => {
                    self.on_logged(file);
                    None
                }
                JobOutcome::Written(draft) => self.on_part_written(Some(draft)),
                JobOutcome::NoSpaceForSnapshot => self.on_part_written(None),
                JobOutcome::Spares(made) => {
                    self.segment_jobs -= 1;
                    self.space.fitted_bytes.take_if(|_| !made.is_empty());
                    self.wal.spares().on_made(made.len(), made);
                    None
                }
                JobOutcome::NoSpaceForSpare { fitted_bytes } => {
                    self.segment_jobs -= 1;
                    self.space.fitted_bytes = Some(fitted_bytes);
                    self.wal.spares().on_made(1, Vec::new());
                    Some(StorageEvent::NoSpaceForSegment)
                }
                JobOutcome::Measured(measured) => {
                    self.space.on_measured(measured);
                    None
                }
                JobOutcome::Read(to, bytes) => {
                    self.reads -= 1;
                    // Sending fails if the reader has gone away, which is harmless.
                    _ = to.send(bytes);
                    None
                }
                JobOutcome::Entries(read, entries) => self.on_entries_read(&read, entries)?,
                JobOutcome::Located(segment, is_in_place) => {
                    self.on_located(segment, is_in_place);
                    None
                }
                JobOutcome::Nothing => None,
            };
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    fn next_done(&mut self) -> Option<FinishedJob> {
        self.done.pop_front().or_else(|| self.disk.next_done())
    }

    /// Starts a disk job. After a failed write, it ignores all jobs except those that a node still
    /// needs when its directory has been deleted.
    fn begin(&mut self, work: JobWork) {
        if self.failed.is_none()
            || matches!(work, JobWork::Locate(..) | JobWork::Replay(..) | JobWork::Compute(..))
        {
            if matches!(work, JobWork::MakeSpare { .. } | JobWork::Clear(_)) {
                self.segment_jobs += 1;
            }
            let job = Job { options: self.wal.options(), work };
            self.done.extend(self.disk.begin(job));
        }
    }

    /// Returns the configured size of a log segment, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.wal.options().segment_bytes
    }

    /// Returns the error of an earlier write, if one has failed.
    fn usable(&self) -> WriteResult {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Runs `act` unless an earlier write has failed. If `act` fails, so do all later writes.
    fn write<T>(
        &mut self,
        act: impl FnOnce(&mut Wal, &mut dyn Disk) -> WriteResult<T>,
    ) -> WriteResult<T> {
        self.usable()?;
        act(&mut self.wal, &mut *self.disk).inspect_err(|error| self.fail(error))
    }
}

fn recovered(
    state: &DurableState,
    snapshot: Option<RecoveredSnapshot>,
    entries: Vec<Entry>,
) -> Recovered {
    let DurableState { node, incarnation, boot, hard_state, join_record, committed, .. } = *state;
    let peers = state.peers.clone().into_iter().collect();
    Recovered {
        node,
        incarnation,
        boot,
        hard_state,
        committed,
        snapshot,
        entries,
        peers,
        join_record,
    }
}
