//! Client backups: fetched in chunks from any node, then verified by reading them as a restore
//! would.

use std::io::Cursor;

use bytes::Bytes;
use kvstore_protocol::client::{ExportId, ExportStep};
use kvstore_store::EtcdSnapshot;

use super::World;
use crate::checker::violated;
use crate::clients::Backup;
use crate::reference::backup_digest;

impl World {
    /// Adds the chunk that `step` has requested to a client's backup. The first step restarts the
    /// backup.
    pub(super) fn on_backup_chunk(
        &mut self,
        client: usize,
        step: ExportStep,
        export: ExportId,
        remaining_bytes: u64,
        chunk: &Bytes,
    ) {
        if chunk.is_empty() {
            violated!("a backup comes in order", "an empty chunk for {step:?}");
        }
        let mut bytes = match self.clients.all[client].backup.take() {
            Some(before) if step != ExportStep::Begin => before.bytes,
            _ => Vec::new(),
        };
        bytes.extend_from_slice(chunk);
        let is_complete = remaining_bytes == 0;
        if is_complete {
            self.check_backup(export, &bytes);
        }
        self.clients.all[client].backup = Some(Backup { export, bytes, is_complete });
    }

    /// Checks that a complete backup holds the reference state at its index.
    fn check_backup(&mut self, export: ExportId, bytes: &[u8]) {
        self.checker.transfers.counts.backed_up += 1;
        let state = match EtcdSnapshot::read(Cursor::new(bytes)) {
            Ok(EtcdSnapshot { state, has_checksum: true, .. }) => state,
            other => violated!("a backup is whole", "{export:?} came as {other:?}"),
        };
        let reference = &self.checker.reference;
        // The file ends with an empty revision.
        let expected = (
            reference.revision_at(export.index.0).next(),
            reference.backup_digest_at(export.index.0),
        );
        if (state.revision(), backup_digest(&state)) != expected {
            violated!(
                "a backup holds the state of its index",
                "{export:?} holds a different state: {state:?}"
            );
        }
    }
}
