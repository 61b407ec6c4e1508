//! What is durable, and how it is found again.
//!
//! Raft's promises are only as good as its memory: "persistent state on all servers" must be
//! "updated on stable storage before responding to RPCs" (the paper's Figure 2). Everything of that
//! kind is a record in one **log**: the directory's identity and boot number, term and vote, the
//! entries, how far peers were seen to come. One turn of the loop makes one record, one write and
//! one sync, whatever is in it; no second file can disagree with the first.
//!
//! The log lies in numbered **segments** of a fixed size (`segment.rs` has their bytes). They are
//! made of spares, files full of zeroes (`spares.rs`), so that a sync of the log stores data and nothing
//! else. A record replaces what earlier ones said: its entries replace the log
//! from the first of them on, its hard state replaces the one before. Truncating is appending.
//!
//! Opening reads all of it (`recovery.rs`). What a crash tore is told from damage by what the log
//! itself says about its syncs. A torn tail was promised to nobody and is dropped; damage ends the
//! attempt, since a node that forgot part of its log can vote away what others were told is
//! stored.
//!
//! **The first write or sync that fails is the last.** After a failed sync Linux takes the pages
//! for clean, and the next sync returns success without having stored them. So [`Storage`] refuses
//! all that follows, the caller must end the process, and the next process writes again whatever
//! it can read but cannot prove to be stored. Only what nothing builds on yet, a snapshot or a spare that
//! is not finished, may find the disk full: it is removed, and the log goes on.
//!
//! A **snapshot** stands for the log up to an index (`snapshot_file.rs` has its bytes). Once a
//! record names it, the segments before are released and used again (`snapshots.rs`): every segment
//! repeats the state it begins with, so that any can be the oldest, and checksums begin with the
//! segment's number and the record before it, so that nothing that lay in a file before passes for a record.
//!
//! What no log can notice: damage to the very last record, on a disk that lost power before the
//! next write or marker, looks like a torn write: then safety rests on the other copies.

mod backup;
mod disk;
mod draft;
mod error;
mod inspect;
mod jobs;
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

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};

pub use backup::{BackupError, BackupWriter, read_backup};
pub use disk::{Disk, FileDisk};
pub use error::{OpenError, WriteError};
pub use inspect::{FileReport, FileUse, Inspection, SegmentReport, Start, TornTail, inspect};
pub use jobs::{FinishedJob, Job, JobKind};
pub use reading::OpenSnapshot;
pub use restore::{RestoreError, restore};
pub use salvage::{Damage, Loss, Salvaged, salvage};
pub use snapshot_file::{SnapshotCheck, SnapshotFileError};

use bytes::Bytes;

use jobs::{JobOutcome, JobWork};
use recovery::ClassifiedFiles;
use segment::{PAGE_BYTES, RecordKind};
use snapshot_file::is_snapshot_name;
use snapshots::SnapshotInProgress;
use state::{DurableState, LogSummary};
use wal::{Obsolete, Wal};

use crate::types::{BootNumber, Incarnation, LogIndex, NodeId};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::{Entry, HardState, HighWaterMark, JoinRecord, Member, Snapshot};
use crate::worker::Wake;

/// The size of segments, unless the whole log is to be small.
const MAX_SEGMENT_BYTES: u64 = 16 << 20;

/// What an operator may choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageOptions {
    /// The size of new segments, rounded up to whole pages, at least four of them.
    pub segment_bytes: u64,
    /// Whether anything is synced at all: false for `--unsafe-no-fsync` alone. A crash of the
    /// machine may then leave a directory that is refused as damaged, or that lost its end.
    pub sync: bool,
    /// The levels that this program supports: a log of another one is refused.
    pub versions: VersionRange,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self { segment_bytes: MAX_SEGMENT_BYTES, sync: true, versions: VersionRange::SUPPORTED }
    }
}

impl StorageOptions {
    /// For a log that is released once it has so many bytes: in segments of a quarter of it, so that there
    /// are whole ones to release.
    #[must_use]
    pub fn for_log(log_bytes: u64) -> Self {
        Self { segment_bytes: (log_bytes / 4).min(MAX_SEGMENT_BYTES), ..Self::default() }
    }

    /// What a job of the disk writes before it syncs: syncs of the log may have to wait for it.
    fn part_bytes(self) -> u64 {
        self.segment_bytes / 16
    }

    fn rounded(self) -> Self {
        let page_bytes = PAGE_BYTES as u64;
        let segment_bytes = self.segment_bytes.max(4 * page_bytes).next_multiple_of(page_bytes);
        Self { segment_bytes, ..self }
    }
}

/// What `open` found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// The directory's incarnation.
    pub incarnation: Incarnation,
    /// The number of this boot, already durable.
    pub boot: BootNumber,
    /// The last hard state that was stored.
    pub hard_state: HardState,
    /// The snapshot after which the log begins.
    pub snapshot: Option<RecoveredSnapshot>,
    /// The log, contiguous from the entry after the snapshot on, or from entry 1.
    pub entries: Vec<Entry>,
    /// How far each peer was seen to come, ids ascending.
    pub peers: Vec<(Member, HighWaterMark)>,
    /// The cluster to which the directory belongs.
    pub join_record: Option<JoinRecord>,
}

/// A snapshot that was found, whole and intact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredSnapshot {
    /// What it stands for.
    pub snapshot: Snapshot,
    /// The state, in the slices in which it was written.
    pub state: Vec<Bytes>,
}

/// What came of work on the disk for which nobody has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageEvent {
    /// The snapshot that was begun is durable, all of it. It counts once it is recorded, by
    /// [`Storage::save_snapshot`] or [`Storage::install_snapshot`].
    SnapshotWritten,
    /// The disk has no room for the snapshot that was begun: it is given up.
    NoSpaceForSnapshot,
    /// The disk has no room for the log's next segment.
    NoSpaceForSegment,
}

/// What one turn makes durable.
#[derive(Clone, Copy, Debug, Default)]
pub struct Batch<'a> {
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// The cluster to which the directory belongs, if that is news.
    pub join_record: Option<JoinRecord>,
    /// New entries; the first of them replaces the log from its index on.
    pub entries: &'a [Entry],
    /// Peers that were seen to have come further.
    pub peers: &'a [(Member, HighWaterMark)],
}

impl Batch<'_> {
    /// Whether there is nothing to store.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let has_state = self.hard_state.is_some() || self.join_record.is_some();
        !has_state && self.entries.is_empty() && self.peers.is_empty()
    }
}

/// Whether a node gives this name to a file of its own.
fn is_node_file_name(name: &str) -> bool {
    recovery::UNFINISHED.contains(&name)
        || name == spares::SPARE
        || spares::is_recycled_name(name)
        || wal::segment_number(name).is_some()
        || is_snapshot_name(name)
        || name == restore::UNFINISHED_RESTORE
}

/// The durable log of one node, open.
///
/// Invariant: once a call has failed, nothing is written any more and every call fails.
#[derive(Debug)]
pub struct Storage<D: Disk> {
    disk: D,
    wal: Wal<D::File>,
    summary: LogSummary,
    /// The snapshot that is being written or received.
    writing: Option<SnapshotInProgress<D::File>>,
    /// The disk is at a part of a snapshot, perhaps of one that was given up since.
    is_disk_writing: bool,
    /// Jobs that the disk has done at once.
    done: VecDeque<FinishedJob<D::File>>,
    /// Files of snapshots that somebody reads or has read, by index.
    opened: Vec<(LogIndex, Arc<D::File>)>,
    /// Parts of them that the disk is to read.
    reads: usize,
    /// Files of snapshots that nobody needs any more, as long as the disk is freeing them.
    freeing: Vec<Weak<D::File>>,
    failed: Option<WriteError>,
}

impl<D: Disk> Storage<D> {
    /// Opens the directory of `node`, creating what is missing, and makes the new boot number, and
    /// all that was recovered, durable.
    ///
    /// `incarnation` is random. A new directory takes it for its own; in any other it only decides by
    /// how much the boot number rises (see [`BootNumber::next`]). A crash at any moment, also during the
    /// first boot, leaves what the next call finishes by itself.
    ///
    /// # Errors
    /// See [`OpenError`]. A directory that is refused was not changed.
    pub fn open(
        mut disk: D,
        node: NodeId,
        options: StorageOptions,
        incarnation: Incarnation,
    ) -> Result<(Self, Recovered), OpenError> {
        recovery::check_restored(&mut disk)?;
        Self::open_any(disk, node, options, incarnation)
    }

    /// The same, also while the directory is being restored.
    fn open_any(
        mut disk: D,
        node: NodeId,
        options: StorageOptions,
        incarnation: Incarnation,
    ) -> Result<(Self, Recovered), OpenError> {
        let options = options.rounded();
        let mut survey = None;
        recovery::survey(&mut disk, Some(node), options.versions, &mut survey)?;
        let snapshot = survey.as_ref().and_then(recovery::Survey::snapshot_id);
        let ClassifiedFiles { spares, useless } = recovery::sort_files(&mut disk, options, snapshot)?;
        // A snapshot that the log no longer names is removed last: the record that names its successor could be
        // read, but `resume` makes sure that it is on the disk.
        let is_last = |name: &String| is_snapshot_name(name);
        let (replaced, unfinished): (Vec<_>, Vec<_>) = useless.into_iter().partition(is_last);
        recovery::remove(&mut disk, &unfinished)?;
        let found =
            survey.as_mut().map(|survey| (survey.snapshot.take(), std::mem::take(&mut survey.entries)));
        let (snapshot, entries) = found.unwrap_or_default();
        let (wal, summary) = match survey {
            Some(survey) => recovery::resume(&mut disk, options, survey, spares, incarnation.0)?,
            None => {
                let mut summary = LogSummary::new(DurableState::new(node, incarnation));
                summary.state.boot = summary.state.boot.next(0);
                (Wal::bootstrap(&mut disk, options, &summary, spares)?, summary)
            }
        };
        recovery::remove(&mut disk, &replaced)?;
        let recovered = recovered(&summary.state, snapshot, entries);
        let mut storage = Self {
            disk,
            wal,
            summary,
            writing: None,
            is_disk_writing: false,
            done: VecDeque::new(),
            opened: Vec::new(),
            freeing: Vec::new(),
            reads: 0,
            failed: None,
        };
        // A crash may have come before that.
        storage.release_log();
        Ok((storage, recovered))
    }

    /// Makes one turn's batch durable: one write and one sync; nothing at all if it is empty.
    /// All of it survives a crash, or none. Once this has returned, what it holds may be promised.
    ///
    /// # Errors
    /// The first write or sync that fails; the process must end then.
    ///
    /// # Panics
    /// If the batch contradicts what is stored: entries that leave a gap, a term that falls, an
    /// entry of a later term than the hard state's, a second vote in a term, an entry 1 that is no
    /// configuration.
    pub fn persist(&mut self, batch: &Batch<'_>) -> Result<(), WriteError> {
        if batch.is_empty() {
            return self.usable();
        }
        let contradiction = self.summary.contradiction(batch);
        assert!(contradiction.is_none(), "this must never be stored: {}", contradiction.unwrap_or_default());
        let payload = state::encode_batch(batch);
        self.write(|wal, disk, summary| wal.append(disk, summary, (RecordKind::Batch, &payload)))?;
        self.summary.apply(batch);
        Ok(())
    }

    /// The cluster has removed this member: from the next segment on, nothing is kept of how far it came.
    pub fn forget(&mut self, member: Member) {
        self.summary.state.peers.remove(&member);
    }

    /// Notes in the log that all of it is synced, unless it says so already. Not synced itself and
    /// cheap; to be called before anything is said of what was stored, so that damage to what was promised
    /// is never taken for a torn write.
    ///
    /// # Errors
    /// As [`Storage::persist`].
    pub fn mark_synced(&mut self) -> Result<(), WriteError> {
        self.write(|wal, disk, _| wal.mark_synced(disk))
    }

    /// Has the disk make the log's next segment, unless one is ready or being made, or the log has hardly grown since
    /// the start. To be called in every turn; an [`StorageEvent`] tells if there is no room for it.
    pub fn prepare_segment(&mut self) {
        if self.wal.wants_spare() {
            self.wal.spares().expect_one();
            let part_bytes = self.wal.spares().part_bytes();
            self.begin(JobWork::MakeSpare { part_bytes });
        }
    }

    /// Removes the spares beyond the one that the log needs next, for a disk that is nearly full.
    pub fn give_back(&mut self) {
        let surplus = self.wal.spares().take_surplus();
        if !surplus.is_empty() {
            self.begin(JobWork::Clear(surplus.into_iter().map(Obsolete::File).collect()));
        }
    }

    /// Has the disk do its jobs beside the caller from now on, if it can. `wake` is called when something has
    /// come of one: [`Storage::next_event`] tells what.
    ///
    /// # Errors
    /// The system has no room for more threads.
    pub fn start_workers(&mut self, wake: &Wake) -> io::Result<()> {
        self.disk.start_workers(wake)
    }

    /// Whether [`Storage::next_event`] has something to look at without being woken for it.
    #[must_use]
    pub fn has_news(&self) -> bool {
        !self.done.is_empty()
    }

    /// What came of work for which nobody has waited; to be asked in every turn.
    ///
    /// # Errors
    /// As [`Storage::persist`].
    pub fn next_event(&mut self) -> Result<Option<StorageEvent>, WriteError> {
        self.usable()?;
        self.close_replaced();
        while let Some(FinishedJob(outcome)) = self.done.pop_front().or_else(|| self.disk.next_done()) {
            self.failed = outcome.as_ref().err().cloned();
            let event = match outcome? {
                JobOutcome::Written(draft) => self.on_part_written(Some(draft)),
                JobOutcome::NoSpaceForSnapshot => self.on_part_written(None),
                JobOutcome::Spares { expected, made } => {
                    let is_full = made.len() < expected;
                    self.wal.spares().on_made(expected, made);
                    is_full.then_some(StorageEvent::NoSpaceForSegment)
                }
                JobOutcome::Read(to, bytes) => {
                    self.reads -= 1;
                    // Unless nobody wants them any more.
                    _ = to.send(bytes);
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

    /// Hands work to the disk. After a failure nothing more is done.
    fn begin(&mut self, work: JobWork<D::File>) {
        if self.failed.is_none() {
            let job = Job { options: self.wal.options(), work };
            self.done.extend(self.disk.begin(job));
        }
    }

    /// The size of the log's segments.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.wal.segment_bytes()
    }

    fn usable(&self) -> Result<(), WriteError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn write<T>(
        &mut self,
        act: impl FnOnce(&mut Wal<D::File>, &mut D, &LogSummary) -> Result<T, WriteError>,
    ) -> Result<T, WriteError> {
        self.usable()?;
        let result = act(&mut self.wal, &mut self.disk, &self.summary);
        self.failed = result.as_ref().err().cloned();
        result
    }
}

fn recovered(state: &DurableState, snapshot: Option<RecoveredSnapshot>, entries: Vec<Entry>) -> Recovered {
    let DurableState { node, incarnation, boot, hard_state, join_record, .. } = *state;
    let peers = state.peers.iter().map(|(id, high_water_mark)| (*id, *high_water_mark)).collect();
    Recovered { node, incarnation, boot, hard_state, snapshot, entries, peers, join_record }
}
