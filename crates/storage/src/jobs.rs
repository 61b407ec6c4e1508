//! Disk work that runs in the background, so that the event loop does not block on it.
//!
//! A [`Job`] owns all the data that it needs. Except for a write of the log itself, it only
//! modifies files that the log does not depend on yet, or no longer depends on. If a crash
//! interrupts a job, the next start removes or finishes its work. Worker threads and the simulator
//! run the same job code.

use std::fmt;
use std::sync::Weak;
use std::sync::mpsc::Sender;

use bytes::Bytes;
use kvstore_wire::entry::{Entry, SnapshotId};

use super::draft::Draft;
use super::entry_index::{EntryRead, Replay};
use super::free_space::{self, MeasuredSpace};
use super::journal::JournalWrite;
use super::loading::{self, Decode, Rebuild};
use super::reading::SnapshotRead;
use super::wal::{self, LogWrite, Obsolete};
use super::{Disk, DiskFile, FileHandle, StorageOptions, WriteResult, evidence, location, spares};

/// A large file is freed in steps of this many bytes. Some file systems send a discard (TRIM) for
/// each freed block, and log syncs must wait for it: up to 70 ms if 1 GiB is freed in one step, but
/// only 5 ms with steps of this size.
const FREED_BYTES: u64 = 4 << 20;

/// A unit of background work, started with [`Disk::begin`].
pub struct Job {
    pub(super) options: StorageOptions,
    pub(super) work: JobWork,
}

/// The queue that a job runs in. Jobs of one kind run in order; different kinds run independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Appends a record to the log and syncs it. At most one such job is in flight.
    Log,
    /// Writes, loads and frees snapshot files.
    Snapshots,
    /// Preallocates files for future log segments, and removes obsolete files.
    Files,
    /// Reads log entries and snapshots for followers, and checks that the data directory is still
    /// at its path.
    Reads,
    /// Does long computations, such as encoding a backup.
    Compute,
    /// Checks and hashes passwords. This queue is separate from `Compute`, so that logins and
    /// backups do not wait for each other.
    Passwords,
    /// Frees large values.
    Drops,
    /// Measures the free space. On a network file system, that can keep a thread busy.
    Space,
}

/// The result of a completed [`Job`].
#[derive(Debug)]
pub struct FinishedJob(pub(super) WriteResult<JobOutcome>);

pub(super) enum JobWork {
    /// Makes one log record durable.
    Log(LogWrite),
    /// Creates a spare (a preallocated file for a future log segment).
    MakeSpare(spares::Method),
    /// Removes obsolete files, or renames old log segments for reuse.
    Clear(Vec<Obsolete>),
    /// Writes the next part of a snapshot file if the disk has at least `needed_bytes` free.
    Write { draft: Draft, needed_bytes: u64 },
    /// Removes the file of an abandoned snapshot.
    Discard(Draft),
    /// Reads one chunk of a snapshot file.
    Read(SnapshotRead),
    /// Reads entries from a log segment.
    ReadEntries(EntryRead),
    /// Passes entries from the log segments to a long computation.
    Replay(EntryRead, Replay),
    /// Decodes the state in a received snapshot file.
    Decode(SnapshotId, Decode),
    /// Rebuilds the state from the current snapshot and the log.
    Reread(Rebuild),
    /// Copies the snapshot and the log for inspection.
    CopyFiles,
    /// Unlinks a replaced snapshot. The file stays open, so its blocks are not freed yet.
    Unlink(String, FileHandle),
    /// Frees and closes an unlinked snapshot file.
    Close(FileHandle),
    /// Replaces the file that holds the node's journal of events.
    SaveJournal(JournalWrite),
    /// Checks that the path of the log segment with this number still leads to this open file, to
    /// detect a data directory that was deleted or moved.
    Locate(u64, FileHandle),
    /// Measures the free space, and the sizes of these files.
    MeasureSpace(Vec<Weak<dyn DiskFile>>),
    /// Does work without I/O that would take too long on the event loop.
    Compute(JobKind, Box<dyn FnOnce() + Send>),
}

#[derive(Debug)]
pub(super) enum JobOutcome {
    /// A log record is durable in this file.
    Logged(FileHandle),
    /// The job prepared the spare (preallocated) segment files with these names.
    Spares(Vec<String>),
    /// The disk was full after this many bytes of a spare, so its file was removed.
    NoSpaceForSpare { fitted_bytes: u64 },
    /// The free space has been measured.
    Measured(MeasuredSpace),
    /// One more part of the snapshot file has been written and synced.
    Written(Draft),
    /// The rest of the snapshot does not fit on the disk, so its file was removed.
    NoSpaceForSnapshot,
    /// A chunk of a snapshot file, and the channel to deliver it on.
    Read(Sender<Bytes>, Bytes),
    /// A read of log entries and its result. An error is fatal only if the log still has the
    /// segment.
    Entries(EntryRead, WriteResult<Vec<Entry>>),
    /// A segment's number, and whether its path still leads to the open file. `None` if the check
    /// could not tell.
    Located(u64, Option<bool>),
    /// The job has no result to report.
    Nothing,
}

impl Job {
    /// Returns the queue that this job runs in.
    pub fn kind(&self) -> JobKind {
        match self.work {
            JobWork::Log(_) => JobKind::Log,
            JobWork::Write { .. }
            | JobWork::Discard(_)
            | JobWork::Close(_)
            | JobWork::CopyFiles
            | JobWork::Decode(..)
            | JobWork::Reread(_) => JobKind::Snapshots,
            JobWork::MakeSpare(_)
            | JobWork::Clear(_)
            | JobWork::Unlink(..)
            | JobWork::SaveJournal(_) => JobKind::Files,
            JobWork::Read(_) | JobWork::ReadEntries(_) | JobWork::Locate(..) => JobKind::Reads,
            JobWork::Compute(kind, _) => kind,
            JobWork::Replay(..) => JobKind::Compute,
            JobWork::MeasureSpace(_) => JobKind::Space,
        }
    }

    /// Runs the job on the calling thread, blocking until it completes.
    pub fn run(self, disk: &mut dyn Disk) -> FinishedJob {
        FinishedJob(self.try_run(disk))
    }

    fn try_run(self, disk: &mut dyn Disk) -> WriteResult<JobOutcome> {
        let options = self.options;
        match self.work {
            JobWork::Log(write) => return write.run(disk, options).map(JobOutcome::Logged),
            JobWork::MakeSpare(method) => return spares::make(disk, options, method),
            JobWork::Clear(obsolete) => {
                return wal::clear(disk, options, obsolete).map(JobOutcome::Spares);
            }
            JobWork::MeasureSpace(freeing) => {
                return Ok(JobOutcome::Measured(free_space::measure(disk, &freeing)));
            }
            JobWork::Write { draft, needed_bytes } => {
                return draft.write(disk, options, needed_bytes);
            }
            JobWork::Read(extract) => return extract.read(disk),
            JobWork::ReadEntries(read) => return Ok(read.run(disk)),
            JobWork::Locate(segment, file) => {
                let is_in_place = location::is_in_place(disk, segment, &file);
                return Ok(JobOutcome::Located(segment, is_in_place));
            }
            JobWork::Discard(draft) => draft.discard(disk, options)?,
            JobWork::Replay(read, replay) => replay(&mut read.batches(disk)),
            JobWork::Decode(id, decode) => loading::decode(disk, id, decode),
            JobWork::Reread(rebuild) => loading::reread(disk, rebuild)?,
            JobWork::CopyFiles => evidence::replace_copies(disk, options),
            JobWork::Unlink(name, _open) => {
                wal::remove(disk, &name)?;
                wal::sync_names(disk, options)?;
            }
            JobWork::Close(file) => free(disk, options, &file)?,
            JobWork::SaveJournal(write) => write.run(disk),
            JobWork::Compute(_, work) => work(),
        }
        Ok(JobOutcome::Nothing)
    }
}

/// Frees the blocks of an unlinked snapshot file in small steps. The steps only protect the syncs
/// of the log, so a node that is stopping leaves the rest to the close of the file.
pub(super) fn free(disk: &mut dyn Disk, options: StorageOptions, file: &FileHandle) -> WriteResult {
    while !disk.is_stopping() && file.shorten(FREED_BYTES) {
        match wal::sync(disk, options, "", file) {
            Err(error) if !error.is_full => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("kind", &self.kind()).finish_non_exhaustive()
    }
}
