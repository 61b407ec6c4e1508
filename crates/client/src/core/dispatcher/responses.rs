//! The receiving half of a dispatcher: interprets responses, and finishes calls.

use kvstore_core::time::Instant;
use kvstore_core::types::NodeId;
use kvstore_protocol::client::users::AuthError;
use kvstore_protocol::client::{RequestBody, RequestError, Response, ResponseBody, StoreError};

use super::call::{Call, Pending};
use super::calls::Wake;
use super::{Action, BUSY_FACTOR, CallResult, Completion, Dispatcher, LastError, MAX_HEDGE_DELAY};
use crate::core::attempts::{Attempt, NamedBy, RetryDecision};
use crate::core::denial::Explanation;
use crate::core::error::{Error, Rejection};
use crate::core::known_nodes::{Route, WRONG_NODE};
use crate::core::watches::StreamId;

impl Dispatcher {
    /// Handles the response of node `index` to an attempt of a call in progress. `settles` is
    /// whether the response is a definite error or matches the request.
    pub(super) fn handle_response(
        &mut self,
        now: Instant,
        mut pending: Box<Pending>,
        (index, attempt): (usize, Attempt),
        settles: bool,
        mut response: Response,
    ) {
        let explanation = Explanation::take(&mut response.body);
        match response.body {
            ResponseBody::Error(RequestError::Store(StoreError::Auth(error)))
                if error.needs_login()
                    && self.retry_with_user(&mut pending, now, attempt.request)
                    || error == AuthError::DENIED && self.retry_without_user(&mut pending, now) =>
            {
                self.calls.put(pending, Wake::NOW);
            }
            ResponseBody::Error(error) => {
                self.note_rejection(&mut pending, now, (index, &attempt), &error);
                match self.on_error_response(&mut pending, now, index, &error) {
                    Some(error) => self.finish(&pending, Err(explanation.add_to(error))),
                    None => self.calls.put(pending, Wake::NOW),
                }
            }
            // A node without a leader may be cut off, and its member list out of date.
            ResponseBody::Status(status)
                if matches!(pending.asked, Call::MemberRefresh) && status.leader.is_none() =>
            {
                self.known.on_no_leader(index, now);
                self.calls.put(pending, Wake::NOW);
            }
            _ if settles => {
                let relayed_to = attempt.relayed_to(response.term);
                let node = relayed_to
                    .or(self.known.nodes[index].id)
                    .expect("the server hello gave the node's id");
                self.note_leader(&pending, node, &attempt);
                // An attempt that a follower served itself is not a latency sample, because its
                // duration includes the election that made that node the leader.
                if matches!(pending.asked, Call::Write(_))
                    && (attempt.to_leader || relayed_to.is_some())
                {
                    self.writes.record(now, now.since(attempt.sent_at));
                } else if pending.route == Route::Any && attempt.hedge_delay <= MAX_HEDGE_DELAY {
                    // A longer delay marks a request that is slow by nature, such as an export. The
                    // sample includes an overdue attempt, so that hedging lengthens the delay.
                    let sent = pending.attempts.in_flight.iter().map(|other| other.sent_at);
                    self.reads.record(now, now.since(sent.fold(attempt.sent_at, Instant::min)));
                }
                // Requests that go only to the caller's endpoints, such as a status request or
                // stale read, succeed even during an outage. So they do not show that the cluster
                // works.
                if pending.route != Route::Given {
                    self.shorten_pauses();
                    if !matches!(pending.asked, Call::MemberRefresh) && relayed_to.is_none() {
                        self.known.on_serves_reads(index);
                    }
                }
                match (self.watch_of(pending.id), &response.body) {
                    (Some(watch), &ResponseBody::WatchCreated { oldest }) => {
                        self.release(&pending, false);
                        let stream = StreamId { link: attempt.link, request: response.id };
                        self.watches.on_created(now, watch, stream, response.revision, oldest);
                    }
                    _ => self.on_result(&pending, node, response),
                }
            }
            _ => {
                self.calls.put(pending, Wake::NOW);
                self.give_up(now, attempt.link, "sent a response that does not match the request");
            }
        }
    }

    /// Records the leader after `node` has served a leader-only request.
    fn note_leader(&mut self, pending: &Pending, node: NodeId, attempt: &Attempt) {
        let leader = match &pending.asked {
            // The response to a leadership transfer comes from the old leader, so the new leader is
            // the transfer's target, not the responding node.
            Call::Other(RequestBody::Transfer { to }) => *to,
            _ => node,
        };
        if pending.route == Route::Leader && self.known.on_led(leader, attempt.leader_term) {
            self.on_new_leader();
        }
    }

    /// Lets every call try the new leader immediately. The watches leave an unresponsive node, which
    /// is probably the old leader.
    pub(super) fn on_new_leader(&mut self) {
        let unresponsive = self.known.nodes.iter().filter(|node| node.last_error.is_some());
        for link in unresponsive.filter_map(|node| node.link.id()) {
            self.watches.leave(link);
        }
        self.pausing.clear();
        self.calls.wake_all(|pending| pending.on_new_leader(&self.known));
    }

    fn on_result(&mut self, pending: &Pending, node: NodeId, response: Response) {
        let Response { revision, index: applied, term, body, .. } = response;
        // A write that changes no key creates no revision, so this call's first attempt may have
        // been applied at `revision_before` itself.
        let earliest = match (&pending.asked, &body) {
            (Call::Write(operation), ResponseBody::Written { outcome, .. })
                if operation.changed_key(outcome) =>
            {
                pending.revision_before.next()
            }
            _ => pending.revision_before,
        };
        let known_before = revision < earliest || !pending.attempts.perhaps_applied();
        let response = Completion {
            revision,
            index: applied,
            term,
            node,
            attempts: pending.attempts.sent,
            cached: matches!(body, ResponseBody::Written { cached: true, .. }) && known_before,
            value: body,
        };
        self.finish(pending, Ok(response));
    }

    /// Decides how a call continues after [`note_rejection`](Self::note_rejection). Returns the
    /// error that ends the call, or `None` if it is retried.
    fn on_error_response(
        &mut self,
        pending: &mut Pending,
        now: Instant,
        index: usize,
        rejection: &RequestError,
    ) -> Option<Error> {
        let is_lost = matches!(rejection, RequestError::NoLeader | RequestError::NoCluster(_));
        let is_redirect = matches!(rejection, RequestError::NotLeader { .. });
        let route = pending.route;
        let has_untried_node = pending.next_node(&self.known, now, false).is_some();
        let is_final = matches!(rejection, RequestError::NoCluster(_))
            && route == Route::Given
            && !has_untried_node;
        let node = &self.known.nodes[index];
        match pending.judge(rejection) {
            RetryDecision::RetryNow if is_final => return pending.rejection.take(),
            // The node holds the next attempt until it has a leader, so a pause would only lengthen
            // the failover.
            RetryDecision::RetryNow if self.known.relies_on_relay => {
                pending.round.allow_extra_try(node)
            }
            // The only known node may have just started. Reconnect, since its next server hello may
            // list other members.
            RetryDecision::RetryNow if is_lost && self.known.nodes.len() == 1 => {
                self.known.drain(index, "the node knows no leader");
            }
            // The leader's address led to this follower instead of the leader. Reconnect, so that
            // the host name is resolved again.
            RetryDecision::RetryNow if is_redirect && node.hides.is_some() => {
                self.known.drain(index, WRONG_NODE);
            }
            RetryDecision::RetryNow if node.given => self.try_again_for_leader(pending, index),
            RetryDecision::RetryNow => {}
            // Each node limits its exports separately, so try another node without a pause.
            RetryDecision::RetryLater if pending.asked.begins_export() && has_untried_node => {}
            RetryDecision::RetryLater => {
                if let Some(watch) = self.watch_of(pending.id) {
                    self.watches.on_busy(watch);
                }
                self.pause(pending, now, BUSY_FACTOR);
            }
            RetryDecision::Renew => self.renew(pending),
            // Only a write waits for its other attempts. A membership change fails immediately, so
            // that its caller can read the members and try again. A deposed leader that still holds
            // an attempt must not delay that.
            RetryDecision::Fail(Error::Unknown { .. })
                if matches!(pending.asked, Call::Write(_))
                    && !pending.attempts.in_flight.is_empty() =>
            {
                self.withdraw_waiting(pending);
                pending.undecided = Some(rejection.clone());
            }
            RetryDecision::Fail(error) => return Some(error),
        }
        None
    }

    /// Records what a rejection says about the cluster, and the error to report if the call's
    /// deadline passes.
    fn note_rejection(
        &mut self,
        pending: &mut Pending,
        now: Instant,
        (index, attempt): (usize, &Attempt),
        rejection: &RequestError,
    ) {
        let names_known_leader = match rejection {
            RequestError::NotLeader { leader: Some(named), .. } => self.leader() == Some(named.id),
            _ => false,
        };
        // A follower still hears the leader that this attempt reported as unresponsive.
        if names_known_leader && attempt.reported.map(|leader| leader.id) == self.leader() {
            pending.has_living_leader = true;
            self.known.on_leader_alive(now);
        }
        pending.rejection = Some(match (rejection, pending.rejection.take()) {
            (RequestError::Busy { message, .. }, _) => Rejection::Busy.error(message),
            // Keep an earlier error from a node that is in a cluster, because it is more
            // informative than `NoCluster`.
            (RequestError::NoCluster(message), earlier) => match earlier {
                None | Some(Error::Rejected { reason: Rejection::NoCluster, .. }) => {
                    Rejection::NoCluster.error(message)
                }
                Some(earlier) => earlier,
            },
            // The call was rejected as `Busy`, and a follower that got a parallel attempt now names
            // the known leader. Keep `Busy`, because `NoLeader` would report an outage.
            (_, Some(busy @ Error::Rejected { reason: Rejection::Busy, .. }))
                if names_known_leader && self.known.unreachable_leader().is_none() =>
            {
                busy
            }
            _ => Error::NoLeader,
        });
        match rejection {
            RequestError::NoCluster(_) => self.known.on_no_cluster(index, now),
            RequestError::NotLeader { term, leader } => {
                let is_news = self.known.on_not_leader(index, *term, leader.clone());
                if is_news {
                    pending.on_new_leader(&self.known);
                    self.on_new_leader();
                }
            }
            RequestError::SessionExpired { cluster_time, .. } => {
                self.cluster_clock.on_leader_time(now, *cluster_time);
                if let Some(slot) = pending.slot {
                    self.ephemeral.on_expired(slot.session);
                }
            }
            _ => {}
        }
    }

    /// Handles a server hello from a node that is in no cluster, when the client already knows its
    /// cluster. Closes the connection, and fails the calls that only this node could serve.
    pub(super) fn on_empty_node(&mut self, now: Instant, index: usize) {
        let node = &self.known.nodes[index];
        let is_only_given = node.given && self.endpoints().len() == 1;
        let link = node.link.id().expect("the server hello arrived over this link");
        let message = format!("the node at {} has no data", node.address);
        let error = Error::Rejected { reason: Rejection::NoCluster, message, is_empty_node: true };
        for call in self.calls.wake_link_waiters() {
            let is_local =
                self.calls.get(call).is_some_and(|pending| pending.route == Route::Given);
            if is_only_given
                && is_local
                && let Some(pending) = self.calls.take(call)
            {
                self.finish(&pending, Err(error.clone()));
            }
        }
        self.give_up(now, link, LastError::in_no_cluster());
    }

    /// Reconnects to one of the caller's endpoints if the leader is unreachable at its advertised
    /// address. The endpoint may be a load balancer that picks the leader next time.
    fn try_again_for_leader(&mut self, pending: &mut Pending, index: usize) {
        if self.known.has_other_address(index)
            && let Some(error @ (Error::LeaderUnreachable { .. } | Error::OutOfResources { .. })) =
                self.known.unreachable_leader()
        {
            pending.rejection = Some(error);
            self.known.drain(index, "the node is not the leader");
        }
    }

    /// Restarts a write in a new session. Call this only when it is certain that the write was not
    /// and cannot be applied in the old session.
    pub(super) fn renew(&mut self, pending: &mut Pending) {
        self.ephemeral.release(pending.slot.take().expect("only a generated id is renewed"));
        self.stop_awaiting(pending, false);
        pending.identity = None;
        pending.undecided = None;
        pending.named_by = NamedBy::Renewal;
        pending.attempts.on_all_void();
        pending.round = self.known.begin_round(|_| false);
    }

    /// Ends a call that has been taken out of `calls`, and reports its result.
    pub(super) fn finish(&mut self, pending: &Pending, result: CallResult) {
        let result = result.map_err(|error| pending.reported(error));
        self.release(pending, result.is_err());
        match (pending.slot, result.as_ref().err()) {
            (Some(slot), Some(Error::Unknown { .. })) if !self.keeps_unknown_writes => {
                self.ephemeral.release(slot)
            }
            (Some(slot), error) => self.ephemeral.on_finished(slot, error),
            (None, _) => {}
        }
        match (self.watch_of(pending.id), result) {
            (Some(watch), Err(error)) => self.watches.on_call_failed(watch, error),
            (_, result) if self.leases.is_renewal(pending.id) => {
                self.leases.on_finished(pending.id, pending.began, result.map(|reply| reply.value));
            }
            (_, result) if matches!(pending.asked, Call::MemberRefresh) => {
                self.on_member_refresh(pending.began, result.ok().map(|reply| reply.value));
            }
            (_, result) if self.login.is_running(pending.id) => {
                self.on_login_finished(result.err())
            }
            _ if self.leader_probe == Some(pending.id) => self.leader_probe = None,
            (_, result) => self.finished.push_back(Action::Finished { call: pending.id, result }),
        }
    }

    /// Frees what an ended call holds in the state that all calls share, except for its sequence
    /// number. A call `is_abandoned` if it has failed or was cancelled.
    pub(super) fn release(&mut self, pending: &Pending, is_abandoned: bool) {
        self.stop_awaiting(pending, is_abandoned);
        self.pausing.remove(&pending.id);
        self.login.anonymous.remove(&pending.id);
        self.login.waiting.remove(&pending.id);
    }
}
