//! The receiving half of a session: interprets responses, and finishes the request.

use super::{BUSY_FACTOR, Call, Completion, EphemeralSession, LinkId, Pending, Session};
use crate::client::core::attempts::{Attempt, NamedBy, RetryDecision, meaning_of};
use crate::client::core::error::{Error, UnknownReason, WriteId};
use crate::client::core::known_nodes::{NO_CLUSTER, Route, WRONG_NODE};
use crate::time::Instant;
use crate::types::{ClusterTime, Revision, Sequence};
use crate::wire::client::{RequestBody, RequestError, Response, ResponseBody};

impl Session {
    pub(super) fn handle_response(
        &mut self,
        now: Instant,
        index: usize,
        attempt: &Attempt,
        settles: bool,
        response: Response,
    ) {
        let Response { revision, body, .. } = response;
        match body {
            ResponseBody::Error(error) => self.on_error_response(now, index, error),
            body if settles => {
                self.note_leader(now, index, attempt);
                self.on_result(index, revision, body);
            }
            _ => {
                let link = self.known.node(index).link.id().expect("the response arrived over this link");
                self.give_up(now, link, "sent a response that does not match the request");
            }
        }
    }

    /// Records the leader and its write latency after a successful leader-only request. An attempt that was
    /// sent to a follower is not a latency sample, because its duration includes the election that made that
    /// node the leader.
    fn note_leader(&mut self, now: Instant, index: usize, attempt: &Attempt) {
        let pending = self.pending.as_ref().expect("a request is in progress");
        let leader = match &pending.asked {
            // The response to a leadership transfer comes from the old leader, so the new leader is the
            // transfer's target, not the responding node.
            Call::Other(RequestBody::Transfer { to }) => Some(*to),
            _ => self.known.node(index).id,
        };
        if let Some(leader) = leader.filter(|_| pending.asked.route() == Route::Leader) {
            self.known.on_led(leader, attempt.leader_term);
        }
        if matches!(pending.asked, Call::Write(_)) && attempt.to_leader {
            self.usual = (self.usual * 3 + now.since(attempt.sent_at)) / 4;
        }
    }

    fn on_result(&mut self, index: usize, revision: Revision, body: ResponseBody) {
        let pending = self.pending.as_ref().expect("a request is in progress");
        let known_before = revision <= pending.revision_before || !pending.attempts.perhaps_applied();
        let response = Completion {
            revision,
            node: self.known.node(index).id.expect("the server hello gave the node's id"),
            attempts: pending.attempts.sent(),
            cached: matches!(body, ResponseBody::Written { cached: true, .. }) && known_before,
            value: body,
        };
        self.finish(Ok(response));
    }

    fn on_error_response(&mut self, now: Instant, index: usize, rejection: RequestError) {
        let pending = self.pending.as_mut().expect("a request is in progress");
        let doubt = pending.is_in_doubt();
        match &rejection {
            RequestError::Busy(message) => pending.rejection = Some(Error::Busy(message.clone())),
            // Keep an earlier error from a node that is in a cluster, because it is more informative than
            // `NoCluster`.
            RequestError::NoCluster(message) => {
                if matches!(pending.rejection, None | Some(Error::NoCluster(_))) {
                    pending.rejection = Some(Error::NoCluster(message.clone()));
                }
            }
            _ => pending.rejection = Some(Error::NoLeader),
        }
        if pending.named_by == NamedBy::Session {
            // If nothing was written under the session's client id yet, discard the id. Its timestamp may
            // come from a node that has only just joined, and the other nodes would then reject it as too
            // old.
            let is_first = |identity: &mut WriteId| identity.sequence == Sequence(1);
            if !rejection.is_definite() {
                self.ephemeral.on_attempt_lost();
            } else if !doubt && pending.identity.take_if(is_first).is_some() {
                self.ephemeral = EphemeralSession::new();
            }
        }
        match &rejection {
            RequestError::NoLeader => self.known.on_no_leader(index),
            RequestError::NoCluster(_) => self.known.on_no_cluster(index, now),
            _ => {}
        }
        let meaning =
            meaning_of(&rejection, pending.named_by, doubt, pending.renewed, pending.identity.as_ref());
        let is_lost = matches!(rejection, RequestError::NoLeader | RequestError::NoCluster(_));
        let is_lost_alone = is_lost && self.known.nodes().len() == 1;
        if let RequestError::NotLeader { term, leader } = &rejection {
            let is_news = self.known.on_not_leader(index, *term, leader.clone());
            self.cut_pause_if(is_news);
        }
        let is_about_one = matches!(rejection, RequestError::NoCluster(_)) && self.all_endpoints_tried(now);
        match meaning {
            RetryDecision::RetryNow if is_about_one => {
                let reject = self.pending_mut().rejection.take().expect("the error was stored above");
                self.finish(Err(reject));
            }
            // The only known node may have just started. Reconnect, since its next server hello may list
            // other members.
            RetryDecision::RetryNow if is_lost_alone => self.hang_up(now, index, "the node knows no leader"),
            // The leader's address reached this follower instead. Reconnect, so that the host name is
            // resolved again.
            RetryDecision::RetryNow if self.known.node(index).hides.is_some() => {
                self.hang_up(now, index, WRONG_NODE)
            }
            RetryDecision::RetryNow if self.known.node(index).given => self.try_again_for_leader(now, index),
            RetryDecision::RetryNow => {}
            RetryDecision::RetryLater => self.pause(now, BUSY_FACTOR),
            RetryDecision::Renew(cluster_time) => self.renew(now, cluster_time),
            // Only this node's disk is full, so try the remaining nodes before failing with `NoSpace`.
            RetryDecision::Fail(error @ Error::NoSpace(_)) if self.has_untried_node(now) => {
                self.pending_mut().rejection = Some(error);
            }
            RetryDecision::Fail(error) => self.finish(Err(error)),
        }
    }

    /// Handles a server hello from a node that is in no cluster, when the client already knows its cluster.
    /// Closes the connection, and fails the request if only this node could serve it.
    pub(super) fn on_empty_node(&mut self, now: Instant, index: usize) {
        self.hang_up(now, index, NO_CLUSTER);
        let is_only_given = self.known.node(index).given && self.endpoints().len() == 1;
        if is_only_given && self.all_endpoints_tried(now) {
            let address = &self.known.node(index).address;
            let why = format!(
                "the node at {address} has no data; run `kv_client status` to see what it is waiting \
                     for"
            );
            self.finish(Err(Error::NoCluster(why)));
        }
    }

    /// Returns whether the request may go to any node, and some node has not been tried yet in the current
    /// pass over the nodes.
    fn has_untried_node(&self, now: Instant) -> bool {
        let route = self.pending.as_ref().map(|pending| pending.asked.route());
        route == Some(Route::Any) && self.known.next(Route::Any, now, false).is_some()
    }

    /// Returns whether only the caller's endpoints can serve the request, and all of them have been tried.
    fn all_endpoints_tried(&self, now: Instant) -> bool {
        let route = self.pending.as_ref().map(|pending| pending.asked.route());
        route == Some(Route::Given) && self.known.next(Route::Given, now, false).is_none()
    }

    /// Reconnects to one of the caller's endpoints if the leader is unreachable at its advertised address.
    /// The endpoint may be a load balancer that picks the leader next time.
    fn try_again_for_leader(&mut self, now: Instant, index: usize) {
        let is_alias = self.known.has_other_address(index);
        if let Some(error @ Error::LeaderUnreachable { .. }) =
            self.known.unreachable_leader().filter(|_| is_alias)
        {
            self.pending_mut().rejection = Some(error);
            self.hang_up(now, index, "the node is not the leader");
        }
    }

    /// Closes the connection to a node, so that the next retry on that node opens a new connection.
    fn hang_up(&mut self, now: Instant, index: usize, why: &str) {
        if let Some(link) = self.known.node(index).link.id() {
            self.give_up(now, link, why);
        }
    }

    /// Restarts the write in a new session. Call this only when it is certain that the write was not and
    /// cannot be applied in the old session.
    fn renew(&mut self, now: Instant, cluster_time: ClusterTime) {
        self.ephemeral = EphemeralSession::new();
        self.cluster_time = Some((cluster_time, now));
        let pending = self.pending_mut();
        pending.identity = None;
        pending.renewed = true;
        pending.attempts.on_all_void();
        self.known.begin_request();
    }

    pub(super) fn finish(&mut self, result: Result<Completion, Error>) {
        let mut pending = self.pending.take().expect("a request is in progress");
        if pending.named_by == NamedBy::Session {
            let attempts = pending.attempts.in_flight().iter();
            self.ephemeral.leave_behind(attempts.map(|attempt| (attempt.request, attempt.link)));
            if let Err(error) = &result {
                self.ephemeral.on_failed(error);
            }
        }
        self.finished = Some(result);
    }

    pub(super) fn error_at_deadline(&self) -> Option<Error> {
        let pending = self.pending.as_ref()?;
        if pending.is_in_doubt() {
            let (identity, reason) = (pending.identity.clone(), UnknownReason::Deadline);
            return Some(Error::Unknown { identity, reason });
        }
        Some(self.blocking_error().unwrap_or(Error::TimedOut))
    }

    /// Returns the error that is delaying the current request, or `None` if the cause is unknown.
    #[must_use]
    pub fn blocking_error(&self) -> Option<Error> {
        let pending = self.pending.as_ref()?;
        match &pending.rejection {
            Some(Error::NoLeader) => Some(self.known.unreachable_leader().unwrap_or(Error::NoLeader)),
            Some(rejection) => Some(rejection.clone()),
            None if 0 < pending.attempts.sent() => None,
            None => Some(self.known.none_reachable()),
        }
    }

    /// Fails the request early, because retrying cannot succeed until an operator intervenes.
    pub(super) fn fail_early(&mut self, error: Error) {
        let pending = self.pending_mut();
        let error = match pending.is_in_doubt() {
            true => Error::Unknown {
                identity: pending.identity.clone(),
                reason: UnknownReason::LaterRejection(error.to_string()),
            },
            false => error,
        };
        self.finish(Err(error));
    }

    pub(super) fn drop_attempts_on(&mut self, link: LinkId) -> bool {
        self.ephemeral.on_link_lost(link);
        let Some(pending) = &mut self.pending else { return false };
        let had_attempt = pending.attempts.on_link_lost(link);
        if had_attempt && pending.named_by == NamedBy::Session {
            self.ephemeral.on_attempt_lost();
        }
        had_attempt
    }

    pub(super) fn on_revision(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
        if let Some(pending) = self.pending.as_mut().filter(|pending| pending.attempts.sent() == 0) {
            pending.revision_before = self.revision;
        }
    }
}

impl Pending {
    /// Returns whether the request may have taken effect. Only requests that go to the leader can change
    /// state, and of those, listing the members does not.
    fn is_in_doubt(&self) -> bool {
        let may_have =
            self.asked.route() == Route::Leader && !matches!(self.asked, Call::Other(RequestBody::Members));
        may_have && self.attempts.perhaps_applied()
    }
}

impl Call {
    pub(super) fn is_answered_by(&self, body: &ResponseBody) -> bool {
        match self {
            Call::Write(_) => matches!(body, ResponseBody::Written { .. }),
            Call::Other(RequestBody::Get { .. }) => matches!(body, ResponseBody::Value(_)),
            Call::Other(RequestBody::Scan { .. }) => matches!(body, ResponseBody::Pairs { .. }),
            Call::Other(RequestBody::Status) => matches!(body, ResponseBody::Status(_)),
            Call::Other(RequestBody::Transfer { .. }) => matches!(body, ResponseBody::Transferred),
            Call::Other(RequestBody::ListSessions) => matches!(body, ResponseBody::Sessions(_)),
            Call::Other(RequestBody::Snapshot) => matches!(body, ResponseBody::SnapshotSaved(_)),
            Call::Other(RequestBody::Backup { .. }) => matches!(body, ResponseBody::BackupChunk { .. }),
            Call::Other(RequestBody::Members) => matches!(body, ResponseBody::Members(_)),
            Call::Other(RequestBody::ChangeMembers { .. }) => {
                matches!(body, ResponseBody::MembersChanged(_))
            }
            Call::Other(RequestBody::Write(_)) => unreachable!("writes are stored as Call::Write"),
        }
    }
}
