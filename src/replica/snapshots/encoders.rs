//! Encodes a clone of the state as a file to download, one chunk at a time. All of this runs on a background thread.

use bytes::Bytes;
use kvstore_core::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore_core::wire::client::{ExportId, ResponseBody};
use kvstore_core::wire::entry::{Snapshot, SnapshotId};
use kvstore_storage::encode_backup;

use super::Verification;
use crate::kv::{EtcdSnapshotWriter, StateMachine};

/// One job measures this much of a backup. All downloads share a thread, so a longer job would delay their chunks.
const MEASURED_BYTES_PER_JOB: u64 = 4 << 20;

/// The consecutive parts of a file, which are encoded on demand.
pub(crate) type Parts = Box<dyn Iterator<Item = Bytes> + Send>;

/// The name under which a client requests the chunks of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileId {
    /// A backup, which is a snapshot file. Backups of the same state have the same id.
    Backup(SnapshotId),
    /// An export, which is a file in the format of etcd's snapshots.
    Export(ExportId),
}

/// The latest chunk of a file, and the source of the following ones.
///
/// Invariant: while `unmeasured` is set, there is no chunk, and `id` and `total_bytes` describe only a part of the file.
pub(super) struct Encoder {
    pub(super) id: FileId,
    total_bytes: u64,
    unmeasured: Option<Parts>,
    chunks: Parts,
    offset: u64,
    chunk: Bytes,
}

impl Encoder {
    /// Starts to measure a backup of `state`, which `snapshot` describes.
    ///
    /// Every chunk names the size and the checksum of the file, so the whole file is first encoded and discarded.
    pub(super) fn backup(
        snapshot: &Snapshot,
        state: StateMachine,
        chunk_bytes: usize,
        verification: &Verification,
    ) -> Self {
        let encode = |state| encode_backup(snapshot, verification.slices(state, chunk_bytes));
        let id = SnapshotId { index: snapshot.index, term: snapshot.term, bytes: 0, checksum: 0 };
        let unmeasured: Parts = Box::new(encode(state.clone()));
        let chunks = in_chunks(encode(state), chunk_bytes);
        Self { unmeasured: Some(unmeasured), ..Self::new(FileId::Backup(id), 0, chunks) }.advance()
    }

    /// Encodes the first chunk of the export `id` of `state`.
    ///
    /// etcd's format has no digest, so the state is checked separately: before the first chunk, and again before the
    /// last one, which is the checksum without which the file is invalid.
    pub(super) fn export(id: ExportId, state: StateMachine, verification: &Verification) -> Self {
        let check = || verification.slices(state.without_history(), MAX_SNAPSHOT_CHUNK_BYTES);
        check().for_each(drop);
        let mut last_check = check();
        let mut writer = EtcdSnapshotWriter::new(state);
        let total_bytes = writer.total_bytes();
        let chunks = std::iter::from_fn(move || writer.next_slice(MAX_SNAPSHOT_CHUNK_BYTES));
        let mut remaining_bytes = total_bytes;
        let chunks = chunks.inspect(move |chunk| {
            remaining_bytes -= chunk.len() as u64;
            if remaining_bytes == 0 {
                last_check.by_ref().for_each(drop);
            }
        });
        Self::new(FileId::Export(id), total_bytes, chunks).advance()
    }

    fn new(id: FileId, total_bytes: u64, chunks: impl Iterator<Item = Bytes> + Send + 'static) -> Self {
        Self { id, total_bytes, unmeasured: None, chunks: Box::new(chunks), offset: 0, chunk: Bytes::new() }
    }

    /// Measures some more of the file. Once it is measured, encodes the next chunk, which is empty at the end of the file.
    pub(super) fn advance(mut self) -> Self {
        if let (Some(parts), FileId::Backup(id)) = (&mut self.unmeasured, &mut self.id) {
            let pause_at = id.bytes + MEASURED_BYTES_PER_JOB;
            for part in parts {
                id.bytes += part.len() as u64;
                id.checksum = part.last_chunk().map_or(0, |end| u32::from_le_bytes(*end));
                if id.bytes >= pause_at {
                    return self;
                }
            }
            (self.total_bytes, self.unmeasured) = (id.bytes, None);
        }
        self.offset = self.end();
        self.chunk = self.chunks.next().unwrap_or_default();
        self
    }

    /// Returns whether the id and the size of the file are known, and so whether there is a chunk.
    pub(super) fn is_measured(&self) -> bool {
        self.unmeasured.is_none()
    }

    /// Removes the source of further chunks, which owns the clone of the state.
    pub(super) fn take_source(&mut self) -> Parts {
        std::mem::replace(&mut self.chunks, Box::new(std::iter::empty()))
    }

    /// Returns the position of the latest chunk in the file.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the position of the next chunk.
    pub(super) fn end(&self) -> u64 {
        self.offset + self.chunk.len() as u64
    }

    /// Returns the number of bytes after the latest chunk.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.total_bytes - self.end()
    }

    /// Returns the response that carries the latest chunk.
    pub(super) fn response(&self) -> ResponseBody {
        let (offset, remaining_bytes, chunk) = (self.offset, self.remaining_bytes(), self.chunk.clone());
        match self.id {
            FileId::Backup(snapshot) => ResponseBody::BackupChunk { snapshot, offset, chunk },
            FileId::Export(export) => ResponseBody::ExportChunk { export, remaining_bytes, chunk },
        }
    }
}

/// Cuts the concatenation of `parts` into chunks of `chunk_bytes`. Only the last may be shorter.
fn in_chunks(mut parts: impl Iterator<Item = Bytes>, chunk_bytes: usize) -> impl Iterator<Item = Bytes> {
    let mut rest = Bytes::new();
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(chunk_bytes);
        while chunk.len() < chunk_bytes {
            if rest.is_empty() {
                let Some(part) = parts.next() else { break };
                rest = part;
            }
            chunk.extend_from_slice(&rest.split_to(rest.len().min(chunk_bytes - chunk.len())));
        }
        (!chunk.is_empty()).then(|| chunk.into())
    })
}
