//! Answers: what they mean, and how a request ends.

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
                let link = self.known.node(index).link.id().expect("it answered over one");
                self.give_up(now, link, "answered what was not asked");
            }
        }
    }

    /// A result of what only a leader does tells who leads, and how long leaders take. What another
    /// node kept until it led tells of an election, not of the next leader's pace.
    fn note_leader(&mut self, now: Instant, index: usize, attempt: &Attempt) {
        let pending = self.pending.as_ref().expect("only called while a request is under way");
        let leader = match &pending.asked {
            // The leader that was answers, once it knows the new one.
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
        let pending = self.pending.as_ref().expect("only called while a request is under way");
        let known_before = revision <= pending.revision_before || !pending.attempts.perhaps_applied();
        let response = Completion {
            revision,
            node: self.known.node(index).id.expect("its welcome told"),
            attempts: pending.attempts.sent(),
            cached: matches!(body, ResponseBody::Written { cached: true, .. }) && known_before,
            value: body,
        };
        self.finish(Ok(response));
    }

    fn on_error_response(&mut self, now: Instant, index: usize, rejection: RequestError) {
        let pending = self.pending.as_mut().expect("only called while a request is under way");
        let doubt = pending.is_in_doubt();
        match &rejection {
            RequestError::Busy(message) => pending.rejection = Some(Error::Busy(message.clone())),
            // What a node of a cluster has said goes before it.
            RequestError::NoCluster(message) => {
                if matches!(pending.rejection, None | Some(Error::NoCluster(_))) {
                    pending.rejection = Some(Error::NoCluster(message.clone()));
                }
            }
            _ => pending.rejection = Some(Error::NoLeader),
        }
        if pending.named_by == NamedBy::Session {
            // Nothing was written under an id of this client yet. It was made of the time that some node told, which may be
            // one that has just been let in, and may be too old for the others.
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
        let is_about_one = matches!(rejection, RequestError::NoCluster(_)) && self.was_last_given(now);
        match meaning {
            RetryDecision::RetryNow if is_about_one => {
                let reject = self.pending_mut().rejection.take().expect("it was noted above");
                self.finish(Err(reject));
            }
            // It may have just started: its next welcome may name others.
            RetryDecision::RetryNow if is_lost_alone => self.hang_up(now, index, "it knew no leader"),
            // The next dial looks the name up again.
            RetryDecision::RetryNow if self.known.node(index).hides.is_some() => {
                self.hang_up(now, index, WRONG_NODE)
            }
            RetryDecision::RetryNow if self.known.node(index).given => self.try_again_for_leader(now, index),
            RetryDecision::RetryNow => {}
            RetryDecision::RetryLater => self.pause(now, BUSY_FACTOR),
            RetryDecision::Renew(cluster_time) => self.renew(now, cluster_time),
            // What is full is one node's disk, and any other will do.
            RetryDecision::Fail(error @ Error::NoSpace(_)) if self.others_may_do(now) => {
                self.pending_mut().rejection = Some(error);
            }
            RetryDecision::Fail(error) => self.finish(Err(error)),
        }
    }

    /// This client knows its cluster, and a node's welcome names none. That ends a request which is about this node alone.
    pub(super) fn on_empty_node(&mut self, now: Instant, index: usize) {
        self.hang_up(now, index, NO_CLUSTER);
        let is_only_given = self.known.node(index).given && self.endpoints().len() == 1;
        if is_only_given && self.was_last_given(now) {
            let address = &self.known.node(index).address;
            let why =
                format!("the node at {address} has no data; `kv_client status` tells what it waits for");
            self.finish(Err(Error::NoCluster(why)));
        }
    }

    /// Whether any node may answer, and some had no turn in this round.
    fn others_may_do(&self, now: Instant) -> bool {
        let route = self.pending.as_ref().map(|pending| pending.asked.route());
        route == Some(Route::Any) && self.known.next(Route::Any, now, false).is_some()
    }

    /// Whether the question is about the nodes that the caller gave, and all of them had their turn.
    fn was_last_given(&self, now: Instant) -> bool {
        let route = self.pending.as_ref().map(|pending| pending.asked.route());
        route == Some(Route::Given) && self.known.next(Route::Given, now, false).is_none()
    }

    /// If the leader cannot be reached where clients are sent, an address that the caller gave is dialled anew: behind it may
    /// be a load balancer, whose next choice is the leader.
    fn try_again_for_leader(&mut self, now: Instant, index: usize) {
        let is_alias = self.known.has_other_address(index);
        if let Some(error @ Error::LeaderUnreachable { .. }) =
            self.known.unreachable_leader().filter(|_| is_alias)
        {
            self.pending_mut().rejection = Some(error);
            self.hang_up(now, index, "it does not lead");
        }
    }

    /// Closes the connection to a node, so that the next round dials it again.
    fn hang_up(&mut self, now: Instant, index: usize, why: &str) {
        if let Some(link) = self.known.node(index).link.id() {
            self.give_up(now, link, why);
        }
    }

    /// The write was not applied under the id that it had, and cannot be any more: it goes on under a new one.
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
        let mut pending = self.pending.take().expect("only called while a request is under way");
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
        Some(self.hindrance().unwrap_or(Error::TimedOut))
    }

    /// What keeps the request under way from being answered, as far as that is known.
    #[must_use]
    pub fn hindrance(&self) -> Option<Error> {
        let pending = self.pending.as_ref()?;
        match &pending.rejection {
            Some(Error::NoLeader) => Some(self.known.unreachable_leader().unwrap_or(Error::NoLeader)),
            Some(rejection) => Some(rejection.clone()),
            None if 0 < pending.attempts.sent() => None,
            None => Some(self.known.none_reachable()),
        }
    }

    /// Ends the request since no node can be asked before somebody has acted.
    pub(super) fn end_lost(&mut self, error: Error) {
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
    /// Whether it may have had an effect. Only what the leader takes can have one, but for a look at the members.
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
            Call::Other(RequestBody::Write(_)) => unreachable!("writes are kept as Asked::Write"),
        }
    }
}
