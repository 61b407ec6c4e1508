//! The calls with which this project's programs administer a cluster.

use bytes::Bytes;
use kvstore_core::types::NodeId;
use kvstore_core::types::account::Caller;
use kvstore_core::wire::entry::SnapshotId;
use kvstore_protocol::client::journal::{Journal, JournalRequest};
use kvstore_protocol::client::load::LoadReports;
use kvstore_protocol::client::users::Secret;
use kvstore_protocol::client::{
    ExportId, ExportStep, HistoryInfo, LeasedKeysPage, MemberChange, MemberList, NodeStatus,
    Operation, Outcome, QuotaStatus, RequestBody, ResponseBody, Roster, SessionInfo, UsageCursor,
    UsagePage,
};
use kvstore_protocol::hello::MemberAddress;

use super::Client;
use crate::core::{Reply, Result};
use crate::operations::{NodeView, part};

/// One chunk of a backup, as returned by [`Admin::export`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportChunk {
    /// The export that the chunk belongs to.
    pub export: ExportId,
    /// The number of bytes of the file that follow this chunk.
    pub remaining_bytes: u64,
    /// A part of the backup file. The last chunk is the SHA-256 of all earlier ones.
    pub chunk: Bytes,
}

/// The calls of a [`Client`] that administer a cluster. They take and return the wire format, so
/// they are **not stable**.
pub trait Admin {
    /// Returns the client that makes the calls.
    fn client(&self) -> &Client;

    /// Applies `operation`, which is in the format of the log, and returns its outcome. Like any
    /// write, it can be retried with [`Client::with_write_id`].
    fn write(&self, operation: Operation) -> Result<Reply<Outcome>> {
        let client = self.client();
        client.block_on(client.0.write(operation))
    }

    /// Returns the status of the first endpoint that responds.
    fn status(&self) -> Result<Reply<NodeStatus>> {
        call(self.client(), RequestBody::Status, part!(ResponseBody::Status(status) => *status))
    }

    /// Returns the status of every endpoint and of every member that they know of, sorted by node
    /// id.
    ///
    /// Each node gets half the timeout to respond, but at most one second. Unreachable nodes are
    /// included, with the reason.
    ///
    /// # Errors
    /// Fails if no node responds.
    fn cluster_status(&self) -> Result<Vec<NodeView>> {
        let client = self.client();
        client.block_on(client.0.cluster_status())
    }

    /// Returns the id and address of each node that the client knows of, without sending a request.
    /// The list can include former members.
    fn known_nodes(&self) -> Vec<MemberAddress> {
        self.client().0.shared().lock().driver.dispatcher.members()
    }

    /// Returns the leader's view of the cluster's members.
    fn members(&self) -> Result<Reply<MemberList>> {
        let client = self.client();
        client.block_on(client.0.members())
    }

    /// Returns the latest configuration in the log of the first endpoint that has one. It may be
    /// out of date.
    fn roster(&self) -> Result<Reply<Roster>> {
        let take = part!(ResponseBody::Roster(roster) => *roster);
        call(self.client(), RequestBody::Roster { stale: true }, take)
    }

    /// Returns the journal of the first endpoint that responds.
    fn journal(&self) -> Result<Reply<Journal>> {
        let take = part!(ResponseBody::Journal(journal) => journal);
        call(self.client(), RequestBody::Journal(JournalRequest::Read), take)
    }

    /// Returns the journal of the first endpoint that responds, which checks the `password` of the
    /// user `name` itself. Unlike a login, that needs no leader.
    fn journal_as(&self, name: String, password: Secret) -> Result<Reply<Journal>> {
        let request = JournalRequest::ReadAs { name, password, caller: Caller::NONE };
        let take = part!(ResponseBody::Journal(journal) => journal);
        call(self.client(), RequestBody::Journal(request), take)
    }

    /// Requests a membership change, and returns a message for the operator about its effect or the
    /// next step.
    ///
    /// The call returns once the request is committed to the log. The leader then carries out the
    /// change in the background. Requesting a state that the cluster is already in is not an error.
    /// If you repeat the replacement of a lost data directory while the new node is down, the new
    /// directory is replaced too.
    ///
    /// # Errors
    /// [`Members`](crate::Rejection::Members) if the change was rejected and had no effect. For
    /// other errors, see [`Error::is_definite`](crate::Error::is_definite).
    fn change_members(&self, change: &MemberChange) -> Result<Reply<String>> {
        let client = self.client();
        client.block_on(client.0.change_members(change))
    }

    /// Transfers leadership to node `to`, and returns once that node is the leader.
    ///
    /// # Errors
    /// [`TransferFailed`](crate::Rejection::TransferFailed) if the leader rejected or aborted the
    /// transfer.
    fn transfer(&self, to: NodeId) -> Result<Reply<()>> {
        call(self.client(), RequestBody::Transfer { to }, part!(ResponseBody::Transferred => ()))
    }

    /// Lists the named sessions, which are those opened by writes under a caller-chosen client
    /// name.
    fn sessions(&self) -> Result<Reply<Vec<SessionInfo>>> {
        call(self.client(), RequestBody::ListSessions, part!(ResponseBody::Sessions(all) => all))
    }

    /// Returns the size and limit of the history, and the size and quota of the live data.
    fn store_size(&self) -> Result<Reply<(HistoryInfo, QuotaStatus)>> {
        let take = part!(ResponseBody::History(history, quota) => (history, quota));
        call(self.client(), RequestBody::History, take)
    }

    /// Returns one page of a report on the space used by the keys with `prefix` and by their
    /// history. The page starts at the cursor `from`.
    fn usage(&self, prefix: &[u8], from: UsageCursor) -> Result<Reply<UsagePage>> {
        let body = RequestBody::Usage { prefix: Bytes::copy_from_slice(prefix), from };
        call(self.client(), body, part!(ResponseBody::Usage(page) => page))
    }

    /// Returns one page of the keys that start with `prefix` and have a lease. The page starts at
    /// the key `from`. Pass an empty `from` for the first page.
    fn leased_keys(&self, prefix: &[u8], from: Bytes) -> Result<Reply<LeasedKeysPage>> {
        let body = RequestBody::LeasedKeys { prefix: Bytes::copy_from_slice(prefix), from };
        call(self.client(), body, part!(ResponseBody::LeasedKeys(page) => page))
    }

    /// Makes the first reachable endpoint take a snapshot, and returns the snapshot's id once it is
    /// durable.
    ///
    /// Use a long timeout, because a snapshot of a large store takes a while. If the call times
    /// out, the node continues, and the next call waits for the same snapshot.
    fn take_snapshot(&self) -> Result<Reply<SnapshotId>> {
        call(self.client(), RequestBody::Snapshot, part!(ResponseBody::SnapshotSaved(id) => id))
    }

    /// Fetches a chunk of a backup, which is a snapshot in etcd's format.
    ///
    /// Pass `None` in the first call. After that, pass the export of the previous chunk and the
    /// number of bytes received so far.
    ///
    /// Only the node that sent the previous chunk can continue. If that node has cancelled the
    /// export, the call fails with [`Malformed`](crate::Rejection::Malformed). If it refuses
    /// connections, the call fails after about five seconds. In both cases, start again with
    /// `None`.
    fn export(&self, position: Option<(ExportId, u64)>) -> Result<Reply<ExportChunk>> {
        let step = position
            .map_or(ExportStep::Begin, |(export, offset)| ExportStep::Read { export, offset });
        let take = part!(
            ResponseBody::ExportChunk { export, remaining_bytes, chunk }
                => ExportChunk { export, remaining_bytes, chunk }
        );
        call(self.client(), RequestBody::Export(step), take)
    }

    /// Releases an export, whether or not it is complete. The node otherwise keeps it for 30
    /// seconds.
    fn end_export(&self, export: ExportId) -> Result<Reply<()>> {
        let body = RequestBody::Export(ExportStep::End { export });
        call(self.client(), body, part!(ResponseBody::ExportEnded => ()))
    }

    /// Reports that a whole backup has been stored safely. The node that responds exports the time
    /// as `kvstore_last_backup_timestamp_seconds`. Without this call, monitoring regards the backup
    /// as failed.
    fn record_backup(&self) -> Result<Reply<()>> {
        call(self.client(), RequestBody::RecordBackup, part!(ResponseBody::BackupRecorded => ()))
    }

    /// Returns the first reachable endpoint's load reports whose numbers are above `after`. Pass
    /// [`LoadReports::last`] of the previous call as `after`. The first call passes `None`, which
    /// makes the node start measuring its load.
    fn load_reports(&self, after: Option<u64>) -> Result<Reply<LoadReports>> {
        call(self.client(), RequestBody::Top { after }, part!(ResponseBody::Top(all) => all))
    }
}

impl Admin for Client {
    fn client(&self) -> &Client {
        self
    }
}

/// Sends `body`, waits for the response, and returns the part of it that `take` selects.
fn call<T>(
    client: &Client,
    body: RequestBody,
    take: fn(ResponseBody) -> Option<T>,
) -> Result<Reply<T>> {
    client.block_on(client.0.call(body, take))
}
