//! Work on the disk for which the event loop does not wait.
//!
//! A [`Job`] has all that it needs, and touches only what the log does not: files on which nothing builds
//! yet, or on which nothing builds any more. So whatever a crash leaves of one, the next start removes or
//! finishes. The code is the same whoever runs it: a thread beside the loop, or a simulator.

use std::fmt;

use std::sync::Arc;
use std::sync::mpsc::Sender;

use bytes::Bytes;

use super::draft::Draft;
use super::reading::SnapshotRead;
use super::wal::{self, Obsolete};
use super::{Disk, StorageOptions, WriteError, spares};

/// What is freed of a large file at once. Where the file system tells the device of each freed block, syncs of the log
/// wait for that: up to 70 ms for a whole GiB, and 5 ms in such parts.
const FREED_BYTES: u64 = 4 << 20;

/// A piece of work, for [`Disk::begin`].
#[derive(Debug)]
pub struct Job<F> {
    pub(super) options: StorageOptions,
    pub(super) work: JobWork<F>,
}

/// Jobs of one kind are done one after the other, and wait for none of another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// Writing snapshots.
    Snapshots,
    /// Making segments for the log, and removing files on which it builds no more.
    Files,
    /// Reading snapshots for others.
    Reads,
}

/// What came of a [`Job`].
#[derive(Debug)]
pub struct FinishedJob<F>(pub(super) Result<JobOutcome<F>, WriteError>);

pub(super) enum JobWork<F> {
    /// Makes a spare segment, and syncs it each time that so many bytes are written.
    MakeSpare { part_bytes: u64 },
    /// Removes files, or makes spares of them.
    Clear(Vec<Obsolete>),
    /// Writes the next part of a snapshot, if so many bytes are free.
    Write { draft: Draft<F>, needed_bytes: u64 },
    /// Removes what was written of a snapshot that is not wanted any more.
    Discard(Draft<F>),
    /// Reads a part of a snapshot.
    Read(SnapshotRead<F>),
    /// Takes the name from a snapshot that was replaced. It stays open, so the system frees nothing yet.
    Unlink(String, Arc<F>),
    /// Frees and closes a snapshot that has lost its name.
    Close(Arc<F>),
    /// Drops something large.
    Drop(Box<dyn Send>),
}

#[derive(Debug)]
pub(super) enum JobOutcome<F> {
    /// Of so many spares that were to be made there are these: where some are missing, the disk is full.
    Spares { expected: usize, made: Vec<String> },
    /// A part of a snapshot is durable.
    Written(Draft<F>),
    /// There is no room for the rest of a snapshot, and it is removed.
    NoSpaceForSnapshot,
    /// Bytes of a snapshot, and who waits for them.
    Read(Sender<Bytes>, Bytes),
    /// Nothing that anybody waits for.
    Nothing,
}

impl<F> Job<F> {
    /// Which jobs it waits for.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        match self.work {
            JobWork::Write { .. } | JobWork::Discard(_) | JobWork::Close(_) | JobWork::Drop(_) => {
                JobKind::Snapshots
            }
            JobWork::MakeSpare { .. } | JobWork::Clear(_) | JobWork::Unlink(..) => JobKind::Files,
            JobWork::Read(_) => JobKind::Reads,
        }
    }

    /// Does the work.
    pub fn run<D: Disk<File = F>>(self, disk: &mut D) -> FinishedJob<F> {
        let options = self.options;
        FinishedJob(match self.work {
            JobWork::MakeSpare { part_bytes } => spares::make(disk, options, part_bytes)
                .map(|made| JobOutcome::Spares { expected: 1, made: made.into_iter().collect() }),
            JobWork::Clear(obsolete) => wal::clear(disk, options, obsolete)
                .map(|made| JobOutcome::Spares { expected: made.len(), made }),
            JobWork::Write { draft, needed_bytes } => draft.write(disk, options, needed_bytes),
            JobWork::Discard(draft) => draft.discard(disk, options).map(|()| JobOutcome::Nothing),
            JobWork::Read(extract) => extract.read(disk),
            JobWork::Unlink(name, _open) => {
                wal::clear(disk, options, vec![Obsolete::File(name)]).map(|_| JobOutcome::Nothing)
            }
            JobWork::Close(file) => free(disk, options, &file).map(|()| JobOutcome::Nothing),
            JobWork::Drop(unwanted) => {
                drop(unwanted);
                Ok(JobOutcome::Nothing)
            }
        })
    }
}

/// Gives back what a snapshot takes that has lost its name, part by part.
pub(super) fn free<D: Disk>(disk: &mut D, options: StorageOptions, file: &D::File) -> Result<(), WriteError> {
    while disk.shorten(file, FREED_BYTES) {
        match wal::sync(disk, options, "", file) {
            Err(error) if !error.is_full => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl<F> fmt::Debug for JobWork<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MakeSpare { .. } => "MakeSpare",
            Self::Clear(_) => "Clear",
            Self::Read(_) => "Read",
            Self::Unlink(..) => "Unlink",
            Self::Close(_) => "Close",
            Self::Write { .. } => "Write",
            Self::Discard(_) => "Discard",
            Self::Drop(_) => "Drop",
        })
    }
}
