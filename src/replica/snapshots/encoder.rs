//! Encodes a clone of the state as a file to download, one chunk at a time. All of this runs on a
//! background thread.

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{ExportId, ResponseBody};
use kvstore_store::{EtcdSnapshotWriter, StateMachine};
use kvstore_wire::MAX_SNAPSHOT_CHUNK_BYTES;

use super::{Parts, Verification};

/// The latest chunk of an export, and the source of the following ones.
///
/// etcd's format has no digest, so the state is checked against its digest separately: before the
/// first chunk, and again before the last one. The last chunk is the checksum, without which the
/// file is invalid.
pub(super) struct Encoder {
    pub(super) id: ExportId,
    /// The revision of the state in the file.
    pub(super) revision: Revision,
    /// The user that has requested the export, if authentication is on.
    pub(super) user: Option<String>,
    writer: Box<EtcdSnapshotWriter>,
    /// The second check of the state against its digest. Iterating over these parts performs it.
    last_check: Parts,
    verification: Verification,
    chunk_bytes: usize,
    /// The position of the latest chunk in the file.
    pub(super) offset: u64,
    chunk: Bytes,
}

impl Encoder {
    /// Encodes the first chunk of the export `id` of `state`. A chunk has at most `chunk_bytes`,
    /// except the checksum.
    pub(super) fn new(
        id: ExportId,
        user: Option<String>,
        state: StateMachine,
        chunk_bytes: usize,
        verification: &Verification,
    ) -> Self {
        let check = || verification.slices(state.without_history(), MAX_SNAPSHOT_CHUNK_BYTES);
        // Encoding the slices is what checks the state, so their bytes are discarded.
        for _slice in check() {}
        let last_check = check();
        let revision = state.revision();
        let writer = Box::new(EtcdSnapshotWriter::new(state));
        let verification = verification.clone();
        Self {
            id,
            revision,
            user,
            writer,
            last_check,
            verification,
            chunk_bytes,
            offset: 0,
            chunk: Bytes::new(),
        }
        .advance()
    }

    /// Encodes the next chunk, which is empty at the end of the file.
    pub(super) fn advance(mut self) -> Self {
        self.offset = self.end();
        self.chunk = self.writer.next_slice(self.chunk_bytes).unwrap_or_default();
        self.verification.report(self.writer.is_corrupt());
        if self.remaining_bytes() == 0 {
            for _slice in &mut self.last_check {}
        }
        self
    }

    /// Returns the position of the next chunk.
    pub(super) fn end(&self) -> u64 {
        self.offset + self.chunk.len() as u64
    }

    /// Returns the number of bytes after the latest chunk.
    fn remaining_bytes(&self) -> u64 {
        self.writer.total_bytes() - self.end()
    }

    /// Returns the response that carries the latest chunk.
    pub(super) fn response(&self) -> ResponseBody {
        ResponseBody::ExportChunk {
            export: self.id,
            remaining_bytes: self.remaining_bytes(),
            chunk: self.chunk.clone(),
        }
    }
}
