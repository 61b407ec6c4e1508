//! Stores the local member's name and client URLs in the configuration, and then its age limit for
//! the history. If they are there already, it only reads.

use std::time::Duration;

use kvstore_client::nonblocking::{
    CallResult, DEFAULT_TIMEOUT, Instant, Proof, RequestBody, Requester, ResponseBody,
};
use kvstore_client::{Error, Rejection};
use kvstore_protocol::client::Operation;
use kvstore_protocol::client::users::ROOT;
use kvstore_wire::entry::MAX_METADATA_BYTES;
use prost::Message;

use super::cluster::{Cluster, NodeRequest, RequestId};
use super::local_member::{Change, LocalMember, MAX_PEER_URL_BYTES};
use crate::api::Status;

/// The pause after a conflict. It is short because the members of a new cluster all publish at the
/// same time.
const CONFLICT_PAUSE: Duration = Duration::from_millis(5);
/// The pause after any other failure.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// The task of storing the local member's name and client URLs in the cluster, until it is
/// complete. It retries indefinitely.
pub(super) struct Publication {
    local: LocalMember,
    /// The current attempt. It is created once the member's id is known.
    change: Option<Change>,
    /// The next request for the history's age limit, once `change` is complete.
    history_request: Option<NodeRequest>,
    /// When to start the next request, or [`Instant::MAX`] while one is in flight or another
    /// member serves the calls.
    due: Instant,
    started: Option<RequestId>,
}

impl Publication {
    /// Creates the task that stores the name and URLs of `local`. Fails if they would leave too
    /// little space in the member's metadata for a later change of its peer URLs.
    pub(super) fn new(local: LocalMember) -> Result<Self, Error> {
        let bytes = local.attributes.encoded_len();
        let limit = MAX_METADATA_BYTES - MAX_PEER_URL_BYTES;
        if bytes > limit {
            let message = format!(
                "the name and the advertised URLs take {bytes} bytes: shorten them to {limit}"
            );
            return Err(Rejection::Invalid.error(message));
        }
        Ok(Self { local, change: None, history_request: None, due: Instant::ZERO, started: None })
    }

    /// Returns when [`start_if_due`](Self::start_if_due) has something to do.
    pub(super) fn due(&self, cluster: &Cluster) -> Instant {
        if cluster.is_identified() { self.due } else { Instant::MAX }
    }

    pub(super) fn start_if_due(&mut self, now: Instant, cluster: &mut Cluster) {
        if self.due(cluster) <= now {
            let change = self.change.get_or_insert_with(|| Change::publish(cluster.member()));
            let for_attributes = || NodeRequest::Other(change.request());
            let request = self.history_request.clone().unwrap_or_else(for_attributes);
            // Act as root. The node accepts this claim without a certificate, because it comes from
            // its own process.
            let root = Requester::user(Proof::Certificate(ROOT.to_owned()));
            let started = cluster.start(now, now + DEFAULT_TIMEOUT, root, request);
            self.started = Some(started.expect("the attributes are within the limits").id);
            self.due = Instant::MAX;
        }
    }

    /// Cancels the request in flight, and forgets what earlier requests have found. The
    /// publication starts again at `due`.
    pub(super) fn reset(&mut self, due: Instant, cluster: &mut Cluster) {
        if let Some(id) = self.started.take() {
            cluster.cancel(id);
        }
        (self.change, self.history_request, self.due) = (None, None, due);
    }

    /// Returns whether the request `id` belongs to this publication.
    pub(super) fn has_started(&self, id: RequestId) -> bool {
        self.started == Some(id)
    }

    /// Handles the result of the started request. Returns the publication again unless it is
    /// complete.
    pub(super) fn on_finished(mut self, now: Instant, result: CallResult) -> Option<Self> {
        self.started = None;
        if self.history_request.is_some() {
            return self.on_history_result(now, result);
        }
        let change = self.change.as_mut().expect("a request has been started");
        self.due = match change.on_result(now, result.map(|reply| reply.value), &self.local) {
            Ok(true) => {
                self.history_request = Some(NodeRequest::Other(RequestBody::History));
                now
            }
            Ok(false) if change.is_waiting => now + CONFLICT_PAUSE,
            Ok(false) => now,
            Err(Status { message, .. }) => {
                log::debug!("cannot publish this member's name and client URLs yet: {message}");
                now + FAILURE_PAUSE
            }
        };
        Some(self)
    }

    fn on_history_result(mut self, now: Instant, result: CallResult) -> Option<Self> {
        let max_age_ms = self.local.history_age_ms;
        match result.map(|reply| reply.value) {
            // A new cluster has an automatic history, which etcd's settings replace.
            Ok(ResponseBody::History(history, ..))
                if history.is_automatic || history.max_age_ms != max_age_ms =>
            {
                let [old, new] = [history.max_age_ms, max_age_ms].map(|limit| match limit {
                    u64::MAX => "none".to_owned(),
                    _ => format!("{limit} ms"),
                });
                log::info!("changing the history's age limit from {old} to {new}");
                self.history_request =
                    Some(NodeRequest::Write(Operation::SetHistoryAge { max_age_ms }));
                return Some(Self { due: now, ..self });
            }
            Ok(_) => {}
            Err(error)
                if matches!(error, Error::NoLeader | Error::TimedOut) || !error.is_definite() =>
            {
                return Some(Self { due: now + FAILURE_PAUSE, ..self });
            }
            // Give up instead of retrying, because a cluster that rejects writes must not keep this
            // node from becoming ready.
            Err(error) => {
                log::warn!("cannot set how long the history is kept until the next start: {error}")
            }
        }
        None
    }
}
