//! The calls that download a snapshot in etcd's format.
//!
//! A node encodes the file as an *export*. The gateway requests one chunk at a time, and only when
//! the caller has capacity for it. The file ends with its checksum, so a call that fails leaves
//! nothing that looks complete.
//!
//! While there seems to be no leader, the gateway also requests a *local* export, and uses
//! whichever response comes first. A node that has lost its data directory makes that export from
//! its own log, and any other node refuses it. The ordinary request keeps running, because a node
//! may already be encoding its export, or the leader may return.

use std::collections::BTreeMap;
use std::time::Duration;

use kvstore_client::nonblocking::{
    CallResult, ExportId, ExportStep, Instant, RequestBody, ResponseBody,
};
use kvstore_client::{Error, Rejection};
use kvstore_protocol::client::ETCD_CHECKSUM_BYTES;
use kvstore_protocol::client::journal::Action;

use super::cluster::{NodeRequest, RequestId};
use super::{DEFAULT_TIMEOUT, Turn, convert, timeout_status};
use crate::api::{Code, FixedLimit, SnapshotResponse, Status};
use crate::call::{CallHead, CallKey, Input};
use crate::shares::{Limit, Limits, Permit, Quota};

/// How long a node may take to send one chunk. It is long because the node reads all key-value
/// pairs before the first chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a call may wait for its caller to send its request or to read. It is below the 30
/// seconds after which a node releases an idle export.
const MAX_STALL: Duration = Duration::from_secs(25);

/// What a call is waiting for.
#[derive(Clone, Copy)]
enum Waiting {
    /// The caller's request, or capacity for the next chunk, since this time.
    Caller(Instant),
    /// The next call of `start_queued`, which requests the next chunk. The wait began at this time.
    Turn(Instant),
    /// A node's response to this request for a chunk.
    Node(RequestId),
}

/// One download.
struct Download {
    head: CallHead,
    /// Set once the caller's request has arrived.
    permit: Option<Permit>,
    /// The request for a local export, while it runs beside the request for the first chunk.
    fallback: Option<RequestId>,
    /// Whether the chunks come from a local export.
    is_local: bool,
    /// Set once a node has sent the first chunk.
    export: Option<ExportId>,
    sent_bytes: u64,
    waiting: Waiting,
    /// Whether the call has ended. The download then waits for the node only to learn which export
    /// to release.
    is_abandoned: bool,
}

/// All downloads.
///
/// Invariant: an abandoned download is waiting for a node.
pub(super) struct Snapshots {
    quota: Quota,
    downloads: BTreeMap<CallKey, Download>,
}

impl Snapshots {
    pub(super) fn new(limits: &Limits) -> Self {
        Self { quota: limits.quota(Limit::Snapshots), downloads: BTreeMap::new() }
    }

    /// Returns the number of downloads, including the abandoned ones.
    pub(super) fn len(&self) -> usize {
        self.downloads.len()
    }

    pub(super) fn contains(&self, key: CallKey) -> bool {
        self.downloads.contains_key(&key)
    }

    /// Handles an input of a download.
    pub(super) fn on_input(&mut self, key: CallKey, input: Input, turn: &mut Turn) {
        match (input, self.downloads.get_mut(&key)) {
            (Input::Opened(head), _) => {
                let download = Download {
                    head,
                    permit: None,
                    fallback: None,
                    is_local: false,
                    export: None,
                    sent_bytes: 0,
                    waiting: Waiting::Caller(turn.now),
                    is_abandoned: false,
                };
                self.downloads.insert(key, download);
            }
            // The request has no fields, so a JSON call may omit it.
            (Input::Request(_) | Input::RequestsEnded, Some(download))
                if download.permit.is_none() =>
            {
                match self.quota.take(download.head.caller, 1) {
                    Ok(permit) => download.permit = Some(permit),
                    Err(status) => return self.end(key, Err(status), turn),
                }
                download.waiting = Waiting::Turn(turn.now);
            }
            (Input::Writable, Some(Download { export: Some(_), waiting, .. }))
                if matches!(waiting, Waiting::Caller(_)) =>
            {
                *waiting = Waiting::Turn(turn.now);
            }
            (Input::Cancelled, Some(_)) => self.release(key, turn),
            _ => {}
        }
    }

    /// Returns whether [`start_queued`](Self::start_queued) has anything to do.
    pub(super) fn can_start(&self) -> bool {
        self.downloads.values().any(|download| matches!(download.waiting, Waiting::Turn(_)))
    }

    /// Requests the next chunk of each download that is ready for it.
    pub(super) fn start_queued(&mut self, turn: &mut Turn) {
        for download in self.downloads.values_mut() {
            if let Waiting::Turn(_) = download.waiting {
                let offset = download.sent_bytes;
                let step = download
                    .export
                    .map_or(ExportStep::Begin, |export| ExportStep::Read { export, offset });
                download.waiting =
                    Waiting::Node(download.request(CHUNK_TIMEOUT, RequestBody::Export(step), turn));
            }
        }
    }

    /// Returns the call that waits for the request `id`.
    pub(super) fn owner(&self, id: RequestId) -> Option<CallKey> {
        let mut downloads = self.downloads.iter();
        downloads.find_map(|(key, download)| download.requests().any(|it| it == id).then_some(*key))
    }

    /// Handles the result of the request `id`, which must have an [`owner`](Self::owner).
    pub(super) fn on_finished(&mut self, id: RequestId, result: CallResult, turn: &mut Turn) {
        let key = self.owner(id).expect("a call waits for the request");
        let download = self.downloads.get_mut(&key).expect("the call is waiting");
        if download.fallback.take_if(|fallback| *fallback == id).is_some() {
            if result.is_ok() {
                log::warn!(
                    "the snapshot comes from a node that has lost its data directory, and may lack \
                     recent writes"
                );
            }
            download.is_local = true;
        }
        // Cancel the slower of the two requests for the first chunk. If it has begun an export too,
        // that export expires on its node.
        for other in download.requests().filter(|other| *other != id) {
            turn.cluster.cancel(other);
        }
        download.waiting = Waiting::Caller(turn.now);
        download.fallback = None;
        let (remaining_bytes, blob) = match result.map(|reply| reply.value) {
            Ok(ResponseBody::ExportChunk { export, remaining_bytes, chunk }) => {
                if download.export.replace(export).is_none() {
                    turn.cluster.report_caller(turn.now, &download.head, Action::Download(export));
                }
                (remaining_bytes, chunk)
            }
            Ok(_) => return self.end(key, Err(convert::unexpected_response()), turn),
            Err(error) => {
                let status = download.failure(&error);
                return self.end(key, Err(status), turn);
            }
        };
        if download.is_abandoned {
            return self.release(key, turn);
        }
        download.sent_bytes += blob.len() as u64;
        // As in etcd, the count omits the checksum, which is the last response.
        let database_bytes = remaining_bytes.saturating_sub(ETCD_CHECKSUM_BYTES);
        turn.out.send(key, SnapshotResponse { remaining_bytes: database_bytes, blob }.into());
        if remaining_bytes == 0 {
            // Record in the cluster that a backup was made, without waiting for the response. If
            // the request is lost, the last backup only appears older than it is. A local export
            // may be outdated, so it must not silence the alert about old backups.
            if !download.is_local {
                download.request(DEFAULT_TIMEOUT, RequestBody::RecordBackup, turn);
            }
            self.end(key, Ok(()), turn);
        } else if turn.out.has_capacity(key) {
            download.waiting = Waiting::Turn(turn.now);
        }
    }

    /// Releases the abandoned downloads that have no attempt in flight at a node, so that their
    /// requests are not retried.
    pub(super) fn release_abandoned(&mut self, turn: &mut Turn) {
        self.downloads.retain(|_, download| {
            let is_over = download.is_abandoned
                && !download.requests().any(|id| turn.cluster.awaits_response(id));
            if is_over {
                download.requests().for_each(|id| turn.cluster.cancel(id));
                download.release_export(turn);
            }
            !is_over
        });
    }

    /// Ends the calls whose deadline has passed, whose caller has stalled, or that reach no node.
    /// The calls that are waiting for a missing leader also request a local export.
    pub(super) fn expire(&mut self, turn: &mut Turn) {
        let is_leaderless = turn.cluster.is_leaderless(turn.now);
        for download in self.downloads.values_mut() {
            download.update_fallback(turn);
        }
        let failure = |download: &Download| match download.waiting {
            _ if download.is_abandoned => None,
            _ if download.head.is_overdue(turn.now) => Some(timeout_status(is_leaderless)),
            Waiting::Caller(since) if since + MAX_STALL <= turn.now => {
                let message =
                    format!("kvstore: the snapshot was not read for {} s", MAX_STALL.as_secs());
                Some(Status::new(Code::DEADLINE_EXCEEDED, message).at(FixedLimit::StalledCall))
            }
            Waiting::Turn(since)
                if !turn.cluster.is_identified() && since + DEFAULT_TIMEOUT <= turn.now =>
            {
                Some(Status::NO_LEADER)
            }
            _ => None,
        };
        let failed =
            self.downloads.iter().filter_map(|(key, download)| Some((*key, failure(download)?)));
        for (key, status) in failed.collect::<Vec<_>>() {
            self.end(key, Err(status), turn);
        }
    }

    /// Ends every call with `status`, without waiting for the nodes.
    pub(super) fn end_all(&mut self, status: &Status, turn: &mut Turn) {
        for (key, download) in std::mem::take(&mut self.downloads) {
            download.requests().for_each(|id| turn.cluster.cancel(id));
            turn.out.finish(key, Err(status.clone()));
        }
    }

    fn end(&mut self, key: CallKey, result: Result<(), Status>, turn: &mut Turn) {
        self.release(key, turn);
        turn.out.finish(key, result);
    }

    /// Forgets a download and releases its export, or does so once the node has responded.
    fn release(&mut self, key: CallKey, turn: &mut Turn) {
        let download = self.downloads.get_mut(&key).expect("the download exists");
        if let Waiting::Node(_) = download.waiting {
            download.is_abandoned = true;
        } else {
            download.release_export(turn);
            self.downloads.remove(&key);
        }
    }
}

impl Download {
    /// Lets the node drop the export, if there is one.
    fn release_export(&self, turn: &mut Turn) {
        if let Some(export) = self.export {
            // Nothing waits for the response. If the request is lost, the export expires.
            self.request(DEFAULT_TIMEOUT, RequestBody::Export(ExportStep::End { export }), turn);
        }
    }

    /// Returns the requests that this download waits for.
    fn requests(&self) -> impl Iterator<Item = RequestId> {
        let ordinary = if let Waiting::Node(id) = self.waiting { Some(id) } else { None };
        ordinary.into_iter().chain(self.fallback)
    }

    /// Requests a local export if the first chunk is waiting for a leader, and withdraws that
    /// request once there is one.
    fn update_fallback(&mut self, turn: &mut Turn) {
        let is_beginning =
            self.export.is_none() && matches!(self.waiting, Waiting::Node(_)) && !self.is_abandoned;
        if !turn.cluster.is_leaderless(turn.now) {
            if let Some(id) = self.fallback.take() {
                turn.cluster.cancel(id);
            }
        } else if is_beginning && self.fallback.is_none() && !self.head.requires_leader {
            let body = RequestBody::Export(ExportStep::BeginLocal);
            self.fallback = Some(self.request(CHUNK_TIMEOUT, body, turn));
        }
    }

    fn request(&self, timeout: Duration, body: RequestBody, turn: &mut Turn) -> RequestId {
        let (caller, request) = (self.head.requester(), NodeRequest::Other(body));
        let started = turn.cluster.start(turn.now, turn.now + timeout, caller, request);
        started.expect("the driver accepts any request of a download").id
    }

    /// Returns the status for a failed request. No other node can continue an export, so the caller
    /// must start again.
    fn failure(&self, error: &Error) -> Status {
        let is_denied = convert::is_about_user(error);
        let node = match (self.export, error) {
            (Some(export), _) if !is_denied => export.node,
            // After `Unavailable`, etcd's clients would retry without showing the advice.
            (None, Error::Rejected { reason: Rejection::Malformed, message, .. })
                if self.is_local =>
            {
                let message = format!(
                    "kvstore: {message}. Save the snapshot from a member that has a leader. If the \
                     majority is lost, stop this member and copy its data directory. Then force a \
                     new cluster on it, or restore that directory: see \"After the loss of a \
                     majority\" in etcd/docs/operations.md"
                );
                return Status::new(Code::FAILED_PRECONDITION, message);
            }
            _ => return convert::status(error),
        };
        let message = format!(
            "kvstore: node {node} stopped sending the snapshot after {} bytes ({error}). Save it \
             again",
            self.sent_bytes
        );
        log::warn!("{message}");
        Status::new(Code::UNAVAILABLE, message)
    }
}
