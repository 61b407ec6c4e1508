//! Client backups: fetched in chunks from any node, then verified by reading them as a restore would.

use bytes::Bytes;
use kvstore::kv::SnapshotReader;
use kvstore_core::wire::entry::SnapshotId;
use kvstore_storage::{BackupError, read_backup};
use testkit::sim_disk::SimDisk;

use super::World;
use crate::checker::violated;
use crate::clients::Backup;

impl World {
    /// Adds a chunk to a client's backup. A chunk at offset 0, or of another snapshot, restarts the backup.
    pub(super) fn on_backup_chunk(&mut self, client: usize, id: SnapshotId, offset: u64, chunk: &Bytes) {
        let this = &mut self.clients.all[client];
        let before = this.backup.take().filter(|backup| backup.id == id && offset > 0);
        let mut backup = before.unwrap_or(Backup { id, bytes: Vec::new() });
        if backup.bytes.len() as u64 != offset || chunk.is_empty() {
            violated!("a backup comes in order", "{} bytes at {offset} of {id:?}", chunk.len());
        }
        backup.bytes.extend_from_slice(chunk);
        if (backup.bytes.len() as u64) < id.bytes {
            this.backup = Some(backup);
        } else {
            self.check_backup(backup);
        }
    }

    /// Checks that a complete backup holds the reference state at its index.
    fn check_backup(&mut self, Backup { id, bytes }: Backup) {
        self.checker.transfers.counts.backed_up += 1;
        let mut disk = SimDisk::new(0);
        disk.put("backup", bytes);
        let mut reader = SnapshotReader::new(self.plan.limits.sessions);
        let mut fed = Ok(());
        let read = read_backup::<_, BackupError>(&mut disk, "backup", |_, parts| {
            fed = parts.iter().try_fold((), |(), part| reader.feed(part));
            Ok(())
        });
        let state = match (read, fed) {
            (Ok((_, found)), Ok(())) if found == id => reader.finish(),
            other => violated!("a backup is whole", "{id:?} came as {other:?}"),
        };
        let index = id.index.0;
        match state {
            Ok(state) if state.digest() == self.checker.reference.digest_at(index) => {}
            other => violated!(
                "a backup holds the state of its index",
                "{id:?} holds a different state: {other:?}"
            ),
        }
    }
}
