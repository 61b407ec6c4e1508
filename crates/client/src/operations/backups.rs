//! Calls that take a snapshot or download a backup.

use bytes::Bytes;
use kvstore_core::wire::client::{RequestBody, ResponseBody};
use kvstore_core::wire::entry::SnapshotId;

use super::AsyncClient;
use crate::core::{Error, Reply};

/// One chunk of a backup, as returned by [`AsyncClient::backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupChunk {
    /// The snapshot that the chunk belongs to.
    pub snapshot: SnapshotId,
    /// The position of the chunk in the snapshot file, in bytes.
    pub offset: u64,
    /// The contents of the snapshot file, starting at `offset`.
    pub chunk: Bytes,
}

impl AsyncClient {
    /// Makes the first reachable endpoint take a snapshot, and returns the snapshot's id once it is durable.
    ///
    /// Use a long timeout, because a snapshot of a large store takes a while. If the call times out, the node
    /// continues, and the next call waits for the same snapshot.
    #[doc(hidden)]
    pub async fn take_snapshot(&self) -> Result<Reply<SnapshotId>, Error> {
        self.call(RequestBody::Snapshot, part!(ResponseBody::SnapshotSaved(snapshot) => snapshot)).await
    }

    /// Fetches the next chunk of a backup.
    ///
    /// Pass `None` and 0 in the first call. After that, pass the snapshot of the previous chunk and the
    /// number of bytes received so far. The backup is complete when all bytes of the snapshot have arrived.
    ///
    /// Only the node that sent the previous chunk can continue a backup. The call fails with [`Malformed`](crate::Rejection::Malformed) if
    /// that node has cancelled it, and after about five seconds if the node is unreachable. Start again with `None` then.
    #[doc(hidden)]
    pub async fn backup(
        &self,
        snapshot: Option<SnapshotId>,
        offset: u64,
    ) -> Result<Reply<BackupChunk>, Error> {
        let chunk = part!(ResponseBody::BackupChunk { snapshot, offset, chunk } => BackupChunk { snapshot, offset, chunk });
        self.call(RequestBody::Backup { snapshot, offset }, chunk).await
    }

    /// Reports that a whole backup has been stored safely. The node that responds exports the time as
    /// `kvstore_last_backup_timestamp_seconds`. Without this call, monitoring regards the backup as failed.
    #[doc(hidden)]
    pub async fn record_backup(&self) -> Result<Reply<()>, Error> {
        self.call(RequestBody::RecordBackup, |body| {
            matches!(body, ResponseBody::BackupRecorded).then_some(())
        })
        .await
    }
}
