//! A draft is a snapshot file that is still being written. The log does not depend on a draft, so
//! running out of disk space while writing one is not fatal.

use std::fmt;

use bytes::Bytes;
use kvstore_wire::entry::{Snapshot, SnapshotId};

use super::jobs::{JobOutcome, free};
use super::{Disk, FileHandle, StorageOptions, WriteResult, wal};

/// The temporary name of a snapshot file until it is complete and synced.
pub(super) const UNFINISHED_SNAPSHOT: &str = "snapshot.tmp";

/// An iterator over the bytes of a snapshot file.
pub(super) type DraftSource = Box<dyn Iterator<Item = Bytes> + Send>;

/// A snapshot file that no log record refers to yet.
#[derive(Default)]
pub(super) struct Draft {
    /// The open file, or `None` until the first write creates it.
    file: Option<FileHandle>,
    written_bytes: u64,
    /// The last four bytes written. When a locally created snapshot is complete, they are the
    /// checksum of the whole file.
    checksum: u32,
    /// The bytes that remain to be written.
    source: Option<DraftSource>,
    /// The name that the complete file gets. `None` until the last bytes of the file have been
    /// queued.
    name: Option<String>,
}

impl Draft {
    /// Queues more bytes to write. Pass the final `name` together with the last bytes of the file.
    pub(super) fn give(&mut self, source: DraftSource, name: Option<String>) {
        assert!(
            self.source.is_none() && self.name.is_none(),
            "the draft must have written its earlier bytes and must not be complete"
        );
        self.source = Some(source);
        self.name = name;
    }

    /// Returns whether queued bytes remain to be written.
    pub(super) fn has_more(&self) -> bool {
        self.source.is_some()
    }

    /// Returns whether the file is complete and durable under its final name.
    pub(super) fn is_named(&self) -> bool {
        self.source.is_none() && self.name.is_some()
    }

    /// Returns the file, or `None` before the first write.
    pub(super) fn file(&self) -> Option<&FileHandle> {
        self.file.as_ref()
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Returns the id of a locally created snapshot. The file must be complete.
    pub(super) fn id(&self, snapshot: &Snapshot) -> SnapshotId {
        let Snapshot { index, term, .. } = *snapshot;
        SnapshotId { index, term, bytes: self.written_bytes, checksum: self.checksum }
    }

    /// Writes and syncs the next part of the snapshot file, and renames the file after the last
    /// part. Parts are small because a sync of the log may have to wait for the sync of a part.
    ///
    /// Removes the file if fewer than `needed_bytes` are free for the rest of the snapshot and the
    /// log. Free space is checked before every part, because other programs write to the same disk.
    pub(super) fn write(
        mut self,
        disk: &mut dyn Disk,
        options: StorageOptions,
        needed_bytes: u64,
    ) -> WriteResult<JobOutcome> {
        // If the free space is unknown, assume that there is enough.
        let has_space = disk.free_space().map_or(true, |free| free >= needed_bytes);
        let is_written = has_space
            && match self.write_part(disk, options) {
                Ok(()) => true,
                Err(error) if error.is_full => false,
                Err(error) => return Err(error),
            };
        if !is_written {
            wal::remove(disk, UNFINISHED_SNAPSHOT)?;
            return Ok(JobOutcome::NoSpaceForSnapshot);
        }
        if let (None, Some(name)) = (&self.source, &self.name) {
            wal::rename(disk, options, UNFINISHED_SNAPSHOT, name)?;
        }
        Ok(JobOutcome::Written(self))
    }

    fn write_part(&mut self, disk: &mut dyn Disk, options: StorageOptions) -> WriteResult {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(wal::create(disk, UNFINISHED_SNAPSHOT)?),
        };
        let upto = self.written_bytes + options.part_bytes();
        while self.written_bytes < upto
            && let Some(source) = &mut self.source
        {
            match source.next() {
                Some(bytes) => {
                    let offset =
                        usize::try_from(self.written_bytes).expect("a file offset fits in usize");
                    wal::write(disk, UNFINISHED_SNAPSHOT, file, offset, &bytes)?;
                    self.written_bytes += bytes.len() as u64;
                    self.checksum = bytes.last_chunk().copied().map_or(0, u32::from_le_bytes);
                }
                None => self.source = None,
            }
        }
        wal::sync(disk, options, UNFINISHED_SNAPSHOT, file)
    }

    /// Removes the file and drops the bytes that were not written.
    pub(super) fn discard(self, disk: &mut dyn Disk, options: StorageOptions) -> WriteResult {
        let name = match &self.name {
            Some(name) if self.is_named() => name,
            _ => UNFINISHED_SNAPSHOT,
        };
        let Some(file) = &self.file else { return Ok(()) };
        wal::remove(disk, name)?;
        free(disk, options, file)
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("written_bytes", &self.written_bytes).finish_non_exhaustive()
    }
}
