//! Reads the current snapshot file in the background, for followers.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};

use bytes::Bytes;
use kvstore_core::types::LogIndex;
use kvstore_wire::entry::SnapshotId;

use super::disk::{self, Disk, FileHandle};
use super::jobs::{JobOutcome, JobWork};
use super::snapshot_file::{SnapshotCheck, SnapshotFileError, snapshot_name};
use super::{Storage, WriteResult, wal};
use kvstore_files::is_out_of_descriptors;

/// The maximum number of snapshot reads in flight. The limit exceeds the number of readers, because
/// one reader can have several reads in flight. On a slow disk, a transfer can start again before
/// its first chunk has been read.
const MAX_READS: usize = 64;

/// A snapshot file that is open for reading. It remains readable after a newer snapshot has
/// replaced it. Sequential reads from offset 0 are verified against the checksums, so that this
/// node detects a damaged file instead of sending it to a follower.
#[derive(Debug)]
pub struct OpenSnapshot {
    file: FileHandle,
    id: SnapshotId,
    /// The offset of the read in flight, and the channel that will deliver its bytes.
    awaited: Option<(u64, Receiver<Bytes>)>,
    checked: SnapshotCheck,
}

/// A request to read a range of a snapshot file.
pub(super) struct SnapshotRead {
    file: FileHandle,
    index: LogIndex,
    offset: u64,
    bytes: usize,
    to: Sender<Bytes>,
}

impl SnapshotRead {
    pub(super) fn read(self, disk: &mut dyn Disk) -> WriteResult<JobOutcome> {
        let bytes = disk::read_exact(&self.file, self.offset, self.bytes)
            .map_err(|cause| wal::failed(disk, "read", &snapshot_name(self.index), &cause))?;
        Ok(JobOutcome::Read(self.to, bytes.into()))
    }
}

impl OpenSnapshot {
    /// Returns the id of the snapshot in this file.
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// Returns whether a chunk has been requested but not yet returned to the caller.
    pub fn is_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    /// Verifies `bytes` if they directly follow the bytes verified so far. Other ranges are
    /// skipped: they are retransmissions, or belong to a transfer that was resumed in the middle of
    /// the file.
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

impl Storage {
    /// Opens the current snapshot for reading in chunks. Returns `None` if there is no snapshot, or
    /// no free file descriptor. Repeat the call in a later turn.
    ///
    /// # Errors
    /// Fails if the file cannot be opened for another reason. The log depends on this file, so the
    /// process must exit as after a failed write.
    pub fn open_snapshot(&mut self) -> WriteResult<Option<OpenSnapshot>> {
        let Some(id) = self.summary.state.snapshot else { return Ok(None) };
        let file = self.snapshot_file(id.index);
        if file.as_ref().is_err_and(is_out_of_descriptors) {
            return Ok(None);
        }
        let file = self.write(|_, disk| {
            file.map_err(|cause| wal::failed(disk, "open", &snapshot_name(id.index), &cause))
        })?;
        Ok(Some(OpenSnapshot { file, id, awaited: None, checked: SnapshotCheck::default() }))
    }

    /// Returns the shared handle to the snapshot file at `index`, opening the file if needed. The
    /// file stays open until [`Storage::close_replaced`] closes it.
    pub(super) fn snapshot_file(&mut self, index: LogIndex) -> io::Result<FileHandle> {
        if let Some((_, file)) = self.opened.iter().find(|(opened, _)| *opened == index) {
            return Ok(Arc::clone(file));
        }
        let file = self.disk.open(&snapshot_name(index))?;
        self.opened.push((index, Arc::clone(&file)));
        Ok(file)
    }

    /// Returns up to `max_bytes` of a snapshot file from `offset`, or an empty chunk at the end of
    /// the file. Returns `None` while the background read is pending; repeat the call when a disk
    /// worker wakes the event loop.
    ///
    /// # Errors
    /// Fails if the file is damaged, or if an earlier disk operation has failed.
    pub fn read_snapshot(
        &mut self,
        snapshot: &mut OpenSnapshot,
        offset: u64,
        max_bytes: usize,
    ) -> WriteResult<Option<Bytes>> {
        let left = snapshot.id.bytes.saturating_sub(offset);
        let bytes = max_bytes.min(usize::try_from(left).unwrap_or(usize::MAX));
        if bytes == 0 {
            return Ok(Some(Bytes::new()));
        }
        let received = match &snapshot.awaited {
            Some((awaited, coming)) if *awaited == offset => coming.try_recv(),
            _ => Err(TryRecvError::Disconnected),
        };
        let bytes = match received {
            Ok(bytes) => bytes,
            Err(TryRecvError::Empty) => return Ok(None),
            // No read is in flight for this offset: either this is the first request, or the
            // previous one was not started because the read queue was full.
            Err(TryRecvError::Disconnected) => {
                let (to, coming) = mpsc::channel();
                let file = Arc::clone(&snapshot.file);
                let index = snapshot.id.index;
                if self.reads < MAX_READS {
                    self.reads += 1;
                    self.begin(JobWork::Read(SnapshotRead { file, index, offset, bytes, to }));
                }
                snapshot.awaited = Some((offset, coming));
                return Ok(None);
            }
        };
        snapshot.awaited = None;
        let checked = snapshot.check(offset, &bytes);
        self.write(|_, disk| {
            checked.map_err(|damage| {
                let hint = "restart the node: it checks whether the file on disk is damaged, and \
                     reports what to do";
                let name = snapshot_name(snapshot.id.index);
                wal::failed(disk, "send", &name, &io::Error::other(format!("{damage} ({hint})")))
            })
        })?;
        Ok(Some(bytes))
    }

    /// Closes one replaced snapshot that no reader or job uses any more. Freeing its blocks is
    /// slow, so a background job does it.
    pub(super) fn close_replaced(&mut self) {
        let current = self.summary.state.snapshot.map(|snapshot| snapshot.index);
        let is_unread = |(index, file): &(LogIndex, FileHandle)| {
            Some(*index) != current && Arc::strong_count(file) == 1
        };
        if let Some(unread) = self.opened.iter().position(is_unread) {
            let (_, file) = self.opened.swap_remove(unread);
            self.note_freeing(&file);
            self.begin(JobWork::Close(file));
        }
    }
}
