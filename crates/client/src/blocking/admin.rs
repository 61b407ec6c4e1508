//! The calls with which this project's programs administer a cluster.

use std::io::Write;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvstore_core::types::ClusterId;
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::journal::{Journal, JournalRequest};
use kvstore_protocol::client::load::LoadReports;
use kvstore_protocol::client::users::Secret;
use kvstore_protocol::client::{ChangePage, Event, KeyRange, LogCursor, LogPage, PastPage};
use kvstore_protocol::client::{
    HistoryInfo, LeasedKeysPage, NodeStatus, Operation, Outcome, QuotaStatus, RequestBody,
    ResponseBody, Roster, SessionInfo, UsageCursor, UsagePage,
};
use kvstore_protocol::hello::MemberAddress;
use kvstore_wire::entry::SnapshotId;

use super::{Client, Registration};
use crate::core::{Reply, Result};
use crate::operations::{Backup, BackupError, BackupOptions, Destination, NodeView, part};
use crate::{Replacement, Revision};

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

    /// Works like [`Client::register`], but does not wait, and puts the key only if it `is_healthy`.
    fn begin_registration(
        &self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
        is_healthy: bool,
    ) -> Result<Registration> {
        self.client().0.begin_registration(key, value, ttl, is_healthy).map(Registration)
    }

    /// Sends any request that is not a write, and returns its response.
    fn request(&self, body: RequestBody) -> Result<Reply<ResponseBody>> {
        call(self.client(), body, Some)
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

    /// Returns the cluster that the client has reached, if it has.
    fn cluster(&self) -> Option<ClusterId> {
        self.client().0.cluster()
    }

    /// Returns one page of what [`Client::log`] returns.
    fn log_page(
        &self,
        keys: &KeyRange,
        since: Option<SystemTime>,
        from: LogCursor,
    ) -> Result<Reply<LogPage>> {
        self.client().block_on(self.client().0.log_page(keys, since, from))
    }

    /// Returns the changes that `revision` has made to `keys`.
    fn changes_of(&self, keys: &KeyRange, revision: Revision) -> Result<Vec<Event>> {
        let (client, mut events) = (self.client(), Vec::new());
        client
            .block_on(client.0.visit_changes(keys.clone(), [revision; 2], |it| events.push(it)))?;
        Ok(events)
    }

    /// Returns an empty page of the changes to `keys`, which says how far back the user may read.
    fn first_change(&self, keys: &KeyRange) -> Result<ChangePage> {
        let client = self.client();
        Ok(client.block_on(client.0.change_page(keys, LogCursor::default(), Revision(0)))?.value)
    }

    /// Returns one page of `keys` as they were after `revision`, even if only the archive has it.
    /// `from` is the `next` of the previous page.
    fn past_page(
        &self,
        keys: KeyRange,
        revision: Revision,
        from: Option<Bytes>,
    ) -> Result<PastPage> {
        Ok(self.client().block_on(self.client().0.past_page(keys, revision, from))?.value)
    }

    /// Returns the changes that would give each key of `wanted` its value, or delete it. The keys must
    /// ascend.
    fn plan_values(&self, wanted: &[(Bytes, Option<Bytes>)]) -> Result<Reply<Replacement>> {
        self.client().block_on(self.client().0.plan_values(wanted))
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

    /// Writes a [backup](Client::backup) to `out`. It cannot start again, so it fails with
    /// [`BackupError::Interrupted`] as soon as its node does.
    fn stream_backup(
        &self,
        out: &mut (dyn Write + Send),
        options: &BackupOptions,
    ) -> Result<Reply<Backup>, BackupError> {
        let client = self.client();
        client.block_on(client.0.save_backup(Destination::Stream(out), options))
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
