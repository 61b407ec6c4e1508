//! Reading the recorded snapshot, for followers and for backups.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};

use bytes::Bytes;

use super::disk::{self, Disk};
use super::jobs::{JobOutcome, JobWork};
use super::snapshot_file::{SnapshotCheck, SnapshotFileError, snapshot_name};
use super::{Storage, WriteError, wal};
use crate::types::LogIndex;
use crate::wire::entry::SnapshotId;

/// So many parts may wait for a slow disk. There are fewer followers and backups, but whoever asks for a part may leave
/// before it is read, and ask anew.
const MAX_READS: usize = 64;

/// A snapshot's file, open for reading. It can be read to its end also when it was replaced by
/// another. What is read in its order, from the beginning on, is checked once more: who gets it could
/// do nothing about damage.
#[derive(Debug)]
pub struct OpenSnapshot<F> {
    file: Arc<F>,
    id: SnapshotId,
    /// Where the bytes begin that the disk is reading, and where they come from.
    awaited: Option<(u64, Receiver<Bytes>)>,
    checked: SnapshotCheck,
}

/// What the disk is to read of a snapshot.
pub(super) struct SnapshotRead<F> {
    file: Arc<F>,
    index: LogIndex,
    offset: u64,
    bytes: usize,
    to: Sender<Bytes>,
}

impl<F> SnapshotRead<F> {
    pub(super) fn read<D: Disk<File = F>>(self, disk: &mut D) -> Result<JobOutcome<F>, WriteError> {
        let mut bytes = vec![0; self.bytes];
        let read = disk::read_exact(disk, &self.file, self.offset, &mut bytes);
        read.map_err(|cause| wal::failed(disk, "read", &snapshot_name(self.index), &cause))?;
        Ok(JobOutcome::Read(self.to, bytes.into()))
    }
}

impl<F> OpenSnapshot<F> {
    /// The snapshot whose bytes these are.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// Whether bytes were asked for that the disk has not read yet, or that nobody has taken.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    /// Checks bytes that go on where the last ones ended. Others were asked for again, or are part of a
    /// file of which the reader has had the beginning elsewhere.
    fn check(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SnapshotFileError> {
        if offset == 0 {
            self.checked = SnapshotCheck::begin(Some(self.id));
        }
        if offset != self.checked.fed_bytes() || bytes.is_empty() {
            return Ok(());
        }
        self.checked.feed(bytes)?;
        if self.checked.fed_bytes() < self.id.bytes {
            return Ok(());
        }
        std::mem::take(&mut self.checked).finish().map(drop)
    }
}

impl<D: Disk> Storage<D> {
    /// Opens the recorded snapshot to be read, part by part.
    ///
    /// # Errors
    /// If that fails. The process should end, as after a failed write: what the log builds on is
    /// gone.
    pub fn open_snapshot(&mut self) -> Result<Option<OpenSnapshot<D::File>>, WriteError> {
        let Some(id) = self.summary.state.snapshot else { return Ok(None) };
        let file = self.snapshot_file(id.index);
        let file = self.write(|_, disk, _| {
            file.map_err(|cause| wal::failed(disk, "open", &snapshot_name(id.index), &cause))
        })?;
        Ok(Some(OpenSnapshot { file, id, awaited: None, checked: SnapshotCheck::default() }))
    }

    /// The file of a snapshot, which all who need it share until [`Storage::close_replaced`].
    pub(super) fn snapshot_file(&mut self, index: LogIndex) -> io::Result<Arc<D::File>> {
        if let Some((_, file)) = self.opened.iter().find(|(opened, _)| *opened == index) {
            return Ok(Arc::clone(file));
        }
        let file = Arc::new(self.disk.open(&snapshot_name(index))?);
        self.opened.push((index, Arc::clone(&file)));
        Ok(file)
    }

    /// Gives at most `max_bytes` of a snapshot's file from `offset` on; none at its end. `None` as long as the disk
    /// reads them, or others: the same is to be asked again in a later turn, and the disk wakes for it.
    ///
    /// # Errors
    /// As [`Storage::open_snapshot`]; also if the file is damaged, as the next start would say.
    pub fn read_snapshot(
        &mut self,
        snapshot: &mut OpenSnapshot<D::File>,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Option<Bytes>, WriteError> {
        let left = snapshot.id.bytes.saturating_sub(offset);
        let bytes = max_bytes.min(usize::try_from(left).unwrap_or(usize::MAX));
        if bytes == 0 {
            return Ok(Some(Bytes::new()));
        }
        let awaited = snapshot.awaited.take().filter(|(awaited, _)| *awaited == offset);
        let bytes = match awaited.map(|(_, coming)| (coming.try_recv(), coming)) {
            Some((Ok(bytes), _)) => bytes,
            Some((Err(TryRecvError::Empty), coming)) => {
                snapshot.awaited = Some((offset, coming));
                return Ok(None);
            }
            // It is asked for the first time, or there was no room for it before.
            None | Some((Err(TryRecvError::Disconnected), _)) => {
                let (to, coming) = mpsc::channel();
                let (file, index) = (Arc::clone(&snapshot.file), snapshot.id.index);
                if self.reads < MAX_READS {
                    self.reads += 1;
                    self.begin(JobWork::Read(SnapshotRead { file, index, offset, bytes, to }));
                }
                snapshot.awaited = Some((offset, coming));
                return Ok(None);
            }
        };
        let checked = snapshot.check(offset, &bytes);
        self.write(|_, disk, _| {
            checked.map_err(|damage| {
                let hint = "start the node again: it says whether its disk has it so, and what to do";
                let name = snapshot_name(snapshot.id.index);
                wal::failed(disk, "send", &name, &io::Error::other(format!("{damage} ({hint})")))
            })
        })?;
        Ok(Some(bytes))
    }

    /// Closes a snapshot that was replaced and that no reader and no job holds any more. Freeing what it took is slow:
    /// no work for the loop.
    pub(super) fn close_replaced(&mut self) {
        let current = self.summary.state.snapshot.map(|snapshot| snapshot.index);
        let is_unread = |(index, file): &(LogIndex, Arc<D::File>)| {
            Some(*index) != current && Arc::strong_count(file) == 1
        };
        if let Some(unread) = self.opened.iter().position(is_unread) {
            let (_, file) = self.opened.swap_remove(unread);
            self.note_freeing(&file);
            self.begin(JobWork::Close(file));
        }
    }
}
