//! The calls with which this project's programs administer a cluster.

use bytes::Bytes;
use kvstore_core::types::NodeId;
use kvstore_core::wire::client::{
    ExportId, ExportStep, MemberChange, MemberList, NodeStatus, Operation, Outcome, RequestBody,
    ResponseBody, Roster, SessionInfo,
};
use kvstore_core::wire::entry::SnapshotId;
use kvstore_core::wire::hello::MemberAddress;

use super::Client;
use crate::core::{Error, Reply};
use crate::operations::{NodeView, part};

/// One chunk of a backup, as returned by [`Admin::export`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportChunk {
    /// The export that the chunk belongs to.
    pub export: ExportId,
    /// The number of bytes of the file that follow this chunk.
    pub remaining_bytes: u64,
    /// A part of the file. The last chunk is the SHA-256 of all earlier ones.
    pub chunk: Bytes,
}

/// The calls of a [`Client`] that administer a cluster. They take and return the wire format, so they are
/// **not stable**.
pub trait Admin {
    /// Applies `operation`, which is in the format of the log, and returns its outcome. Like any write, it can be
    /// retried with [`Client::with_write_id`].
    fn write(&self, operation: Operation) -> Result<Reply<Outcome>, Error>;

    /// Returns the status of the first endpoint that responds.
    fn status(&self) -> Result<Reply<NodeStatus>, Error>;

    /// Returns the status of every endpoint and of every member that they know of, sorted by node id.
    ///
    /// Each node gets half the timeout to respond, but at most one second. Unreachable nodes are included,
    /// with the reason.
    ///
    /// # Errors
    /// Fails if no node responds.
    fn cluster_status(&self) -> Result<Vec<NodeView>, Error>;

    /// Returns the id and address of each node that the client knows of, without sending a request. The list
    /// can include former members.
    fn known_nodes(&self) -> Vec<MemberAddress>;

    /// Returns the leader's view of the cluster's members.
    fn members(&self) -> Result<Reply<MemberList>, Error>;

    /// Returns the latest configuration in the log of the first endpoint that has one. It may be out of date.
    fn roster(&self) -> Result<Reply<Roster>, Error>;

    /// Requests a membership change, and returns a message for the operator about its effect or the next
    /// step.
    ///
    /// The call returns once the request is committed to the log. The leader then carries out the change in
    /// the background. Requesting a state that the cluster is already in is not an error. If you repeat the
    /// replacement of a lost data directory while the new node is down, the new directory is replaced too.
    ///
    /// # Errors
    /// [`Members`](crate::Rejection::Members) if the change was rejected and had no effect. For other errors, see
    /// [`Error::is_definite`].
    fn change_members(&self, change: &MemberChange) -> Result<Reply<String>, Error>;

    /// Transfers leadership to node `to`, and returns once that node is the leader.
    ///
    /// # Errors
    /// [`TransferFailed`](crate::Rejection::TransferFailed) if the leader rejected or aborted the transfer.
    fn transfer(&self, to: NodeId) -> Result<Reply<()>, Error>;

    /// Lists the named sessions, which are those opened by writes under a caller-chosen client name.
    fn sessions(&self) -> Result<Reply<Vec<SessionInfo>>, Error>;

    /// Makes the first reachable endpoint take a snapshot, and returns the snapshot's id once it is durable.
    ///
    /// Use a long timeout, because a snapshot of a large store takes a while. If the call times out, the node
    /// continues, and the next call waits for the same snapshot.
    fn take_snapshot(&self) -> Result<Reply<SnapshotId>, Error>;

    /// Fetches a chunk of a backup, which is a snapshot in etcd's format.
    ///
    /// Pass `None` in the first call. After that, pass the export of the previous chunk and the number of bytes
    /// received so far.
    ///
    /// Only the node that sent the previous chunk can continue. The call fails with
    /// [`Malformed`](crate::Rejection::Malformed) if that node has cancelled the export, and after about five seconds
    /// if the node refuses connections. Start again with `None` then.
    fn export(&self, position: Option<(ExportId, u64)>) -> Result<Reply<ExportChunk>, Error>;

    /// Releases an export, whether or not it is complete. The node otherwise keeps it for 30 seconds.
    fn end_export(&self, export: ExportId) -> Result<Reply<()>, Error>;

    /// Reports that a whole backup has been stored safely. The node that responds exports the time as
    /// `kvstore_last_backup_timestamp_seconds`. Without this call, monitoring regards the backup as failed.
    fn record_backup(&self) -> Result<Reply<()>, Error>;
}

impl Admin for Client {
    fn write(&self, operation: Operation) -> Result<Reply<Outcome>, Error> {
        self.block_on(self.0.write(operation))
    }

    fn status(&self) -> Result<Reply<NodeStatus>, Error> {
        self.block_on(self.0.call(RequestBody::Status, part!(ResponseBody::Status(status) => *status)))
    }

    fn cluster_status(&self) -> Result<Vec<NodeView>, Error> {
        self.block_on(self.0.cluster_status())
    }

    fn known_nodes(&self) -> Vec<MemberAddress> {
        self.0.shared().lock().driver.dispatcher().members()
    }

    fn members(&self) -> Result<Reply<MemberList>, Error> {
        self.block_on(self.0.members())
    }

    fn roster(&self) -> Result<Reply<Roster>, Error> {
        self.block_on(
            self.0.call(RequestBody::Roster { stale: true }, part!(ResponseBody::Roster(roster) => *roster)),
        )
    }

    fn change_members(&self, change: &MemberChange) -> Result<Reply<String>, Error> {
        self.block_on(self.0.change_members(change))
    }

    fn transfer(&self, to: NodeId) -> Result<Reply<()>, Error> {
        let take = |body| matches!(body, ResponseBody::Transferred).then_some(());
        self.block_on(self.0.call(RequestBody::Transfer { to }, take))
    }

    fn sessions(&self) -> Result<Reply<Vec<SessionInfo>>, Error> {
        self.block_on(self.0.call(RequestBody::ListSessions, part!(ResponseBody::Sessions(all) => all)))
    }

    fn take_snapshot(&self) -> Result<Reply<SnapshotId>, Error> {
        self.block_on(self.0.call(RequestBody::Snapshot, part!(ResponseBody::SnapshotSaved(id) => id)))
    }

    fn export(&self, position: Option<(ExportId, u64)>) -> Result<Reply<ExportChunk>, Error> {
        let step = position.map_or(ExportStep::Begin, |(export, offset)| ExportStep::Read { export, offset });
        let take = part!(
            ResponseBody::ExportChunk { export, remaining_bytes, chunk } => ExportChunk { export, remaining_bytes, chunk }
        );
        self.block_on(self.0.call(RequestBody::Export(step), take))
    }

    fn end_export(&self, export: ExportId) -> Result<Reply<()>, Error> {
        let take = |body| matches!(body, ResponseBody::ExportEnded).then_some(());
        self.block_on(self.0.call(RequestBody::Export(ExportStep::End { export }), take))
    }

    fn record_backup(&self) -> Result<Reply<()>, Error> {
        let take = |body| matches!(body, ResponseBody::BackupRecorded).then_some(());
        self.block_on(self.0.call(RequestBody::RecordBackup, take))
    }
}
