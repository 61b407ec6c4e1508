//! The file of a snapshot that is being written. Nothing builds on it yet, so it may find the disk full.

use std::fmt;
use std::sync::Arc;

use byteorder::{ByteOrder, LittleEndian};
use bytes::Bytes;

use super::jobs::{JobOutcome, free};
use super::{Disk, StorageOptions, WriteError, wal};
use crate::wire::entry::{Snapshot, SnapshotId};

/// The name of a snapshot's file until all of it is written and synced.
pub(super) const UNFINISHED_SNAPSHOT: &str = "snapshot.tmp";

/// What a snapshot's file is made of, piece by piece.
pub(super) type DraftSource = Box<dyn Iterator<Item = Bytes> + Send>;

/// A snapshot's file that no record names.
pub(super) struct Draft<F> {
    /// Missing until something is written.
    file: Option<Arc<F>>,
    written_bytes: u64,
    /// The last four bytes of the last piece: at the end of this node's own snapshot, the checksum of all of it.
    checksum: u32,
    /// What is still to be written.
    source: Option<DraftSource>,
    /// The name that it gets once that is written.
    name: Option<String>,
}

impl<F> Draft<F> {
    /// A file of which nothing is written yet.
    pub(super) fn new() -> Self {
        Self { file: None, written_bytes: 0, checksum: 0, source: None, name: None }
    }

    /// Gives it more to write; with a name, the rest.
    pub(super) fn give(&mut self, source: DraftSource, name: Option<String>) {
        assert!(self.source.is_none() && self.name.is_none(), "what was given before is written first");
        (self.source, self.name) = (Some(source), name);
    }

    /// Whether something of what it was given is to be written.
    pub(super) fn has_more(&self) -> bool {
        self.source.is_some()
    }

    /// Whether it is whole, and durable under its name.
    pub(super) fn is_named(&self) -> bool {
        self.source.is_none() && self.name.is_some()
    }

    /// Its file, once something is written.
    pub(super) fn file(&self) -> Option<&Arc<F>> {
        self.file.as_ref()
    }

    /// How much is written.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// What the whole file of this node's own snapshot is known by.
    pub(super) fn id(&self, snapshot: &Snapshot) -> SnapshotId {
        let Snapshot { index, term, .. } = *snapshot;
        SnapshotId { index, term, bytes: self.written_bytes, checksum: self.checksum }
    }

    /// Writes and syncs the next part, a small one: a sync of the log may have to wait for it. With the last
    /// one the file gets its name. `needed_bytes` must be free, for the rest and for the log: other programs write
    /// to this disk, too.
    pub(super) fn write<D: Disk<File = F>>(
        mut self,
        disk: &mut D,
        options: StorageOptions,
        needed_bytes: u64,
    ) -> Result<JobOutcome<F>, WriteError> {
        // A disk that does not say is believed to have room.
        let has_space = disk.free_space().map_or(true, |free| free >= needed_bytes);
        let written = if has_space { self.write_part(disk, options) } else { Ok(false) };
        match written {
            Ok(true) => {}
            Err(error) if !error.is_full => return Err(error),
            Ok(false) | Err(_) => {
                wal::remove(disk, UNFINISHED_SNAPSHOT)?;
                return Ok(JobOutcome::NoSpaceForSnapshot);
            }
        }
        if let (None, Some(name)) = (&self.source, &self.name) {
            wal::rename(disk, options, UNFINISHED_SNAPSHOT, name)?;
        }
        Ok(JobOutcome::Written(self))
    }

    fn write_part<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        options: StorageOptions,
    ) -> Result<bool, WriteError> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(Arc::new(wal::create(disk, UNFINISHED_SNAPSHOT)?)),
        };
        let upto = self.written_bytes + options.part_bytes();
        while let Some(source) = self.source.as_mut().filter(|_| self.written_bytes < upto) {
            match source.next() {
                Some(bytes) => {
                    let offset = usize::try_from(self.written_bytes).expect("files are addressable");
                    wal::write(disk, UNFINISHED_SNAPSHOT, file, offset, &bytes)?;
                    self.written_bytes += bytes.len() as u64;
                    self.checksum = bytes.last_chunk().map_or(0, |end: &[u8; 4]| LittleEndian::read_u32(end));
                }
                None => self.source = None,
            }
        }
        wal::sync(disk, options, UNFINISHED_SNAPSHOT, file)?;
        Ok(true)
    }

    /// Removes the file, and drops what it was made of.
    pub(super) fn discard<D: Disk<File = F>>(
        self,
        disk: &mut D,
        options: StorageOptions,
    ) -> Result<(), WriteError> {
        let name = self.name.as_deref().filter(|_| self.is_named()).unwrap_or(UNFINISHED_SNAPSHOT);
        let Some(file) = &self.file else { return Ok(()) };
        wal::remove(disk, name)?;
        free(disk, options, file)
    }
}

impl<F> fmt::Debug for Draft<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("written_bytes", &self.written_bytes).finish_non_exhaustive()
    }
}
