//! The state of one call, and the rules that depend on the type of its request.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Caller;
use kvstore_core::types::{ClientId, NodeId, Revision};
use kvstore_protocol::client::properties::Flag;
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::{
    ExportStep, Operation, RangeEnd, RequestBody, RequestError, ResponseBody,
};

use super::{
    CALM_HEDGE_DELAY, EXPORT_HEDGE_DELAY, GIVE_UP, MAX_HEDGE_DELAY, PARKED_HEDGE_DELAY,
    TAKEN_WITHIN, TRANSFER_HEDGE_DELAY,
};
use crate::core::attempts::{Attempt, Attempts, NamedBy, RetryDecision, meaning_of};
pub use crate::core::call_id::CallId;
use crate::core::ephemeral_sessions::Slot;
use crate::core::error::{Error, Rejection, UnknownReason, WriteId};
use crate::core::known_nodes::{KnownNode, KnownNodes, Round, Route};

/// The request of a call.
#[derive(Debug)]
pub(super) enum Call {
    Write(Operation),
    Other(RequestBody),
    /// A status request that the dispatcher makes to learn the current members. Any node may serve
    /// it.
    MemberRefresh,
}

impl Call {
    /// Returns which nodes can serve this request.
    fn route(&self) -> Route {
        match self {
            Call::Write(_) => Route::Leader,
            Call::MemberRefresh => Route::Any,
            Call::Other(request) => request.properties().route,
        }
    }

    /// Returns whether this is the first step of an export, which is the only one that any node can
    /// serve.
    pub(super) fn begins_export(&self) -> bool {
        matches!(self.export_step(), Some(ExportStep::Begin | ExportStep::BeginLocal))
    }

    fn export_step(&self) -> Option<&ExportStep> {
        match self {
            Call::Other(RequestBody::Export(step) | RequestBody::ExportAs { step, .. }) => {
                Some(step)
            }
            _ => None,
        }
    }

    /// Returns whether this is a linearizable read of a single key, which is cheap to repeat.
    pub(super) fn reads_one_key(&self) -> bool {
        self.route() == Route::Any
            && match self {
                Call::Other(RequestBody::Get { .. }) => true,
                Call::Other(RequestBody::Range { range, .. }) => range.keys.end == RangeEnd::Single,
                _ => false,
            }
    }

    /// Returns the node that holds the export which this call continues, or `None` for other calls.
    /// No other node can serve the call.
    fn only_node(&self) -> Option<NodeId> {
        self.export_step()?.node()
    }

    /// Returns the size of the request's keys and values, in bytes.
    fn payload_bytes(&self) -> usize {
        match self {
            Call::Write(operation) => operation.payload_bytes(),
            Call::Other(request) => request.properties().subject.payload_bytes(),
            Call::MemberRefresh => 0,
        }
    }

    /// Returns whether `body` is the type of response that this request gets if it succeeds.
    pub(super) fn is_answered_by(&self, body: &ResponseBody) -> bool {
        match self {
            Call::Write(_) => matches!(body, ResponseBody::Written { .. }),
            Call::MemberRefresh => matches!(body, ResponseBody::Status(_)),
            Call::Other(request) => request.is_answered_by(body),
        }
    }

    /// Returns whether it matters to the caller if a failed request has taken effect.
    pub(super) fn has_effect(&self) -> bool {
        matches!(self, Call::Write(_))
            || matches!(self, Call::Other(request) if request.has(Flag::Changes))
    }
}

/// The state of a call in progress.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) id: CallId,
    pub(super) asked: Call,
    /// The nodes that can serve the request.
    pub(super) route: Route,
    /// The size of the request's keys and values, in bytes.
    pub(super) payload_bytes: u64,
    /// The user or proxied caller on whose behalf every attempt is sent.
    pub(super) requester: Requester,
    /// If this client is a proxy, the address of the caller that it makes the call for, if known.
    pub(super) caller_address: Option<[u8; 16]>,
    /// The size above which the result of a read is replaced with an error, in bytes.
    pub(super) max_result_bytes: Option<u32>,
    pub(super) named_by: NamedBy,
    /// A write's client id and sequence number. If the caller gave none, they are assigned with the
    /// first attempt.
    pub(super) identity: Option<WriteId>,
    /// The write's place in an ephemeral session, once `identity` has been assigned from one.
    pub(super) slot: Option<Slot>,
    pub(super) began: Instant,
    pub(super) deadline: Instant,
    /// For a snapshot or backup request: the time since which no node has been working on the
    /// request.
    untaken_since: Option<Instant>,
    pub(super) attempts: Attempts,
    pub(super) round: Round,
    /// Whether to try all nodes in parallel, because one was unresponsive or disconnected.
    pub(super) fan_out: bool,
    /// Whether a follower has confirmed that the leader, which this call reported as unresponsive,
    /// is alive.
    pub(super) has_living_leader: bool,
    /// When the call next checks the leader with a small request (a probe), because it is too
    /// early to hedge the call itself.
    pub(super) probe_at: Instant,
    /// When the call tries the nodes again, or `None` if it is not pausing before a retry.
    pub(super) pause_until: Option<Instant>,
    /// A rejection that is a definite error only if the attempts still in flight fail too. The call
    /// waits for their responses, and sends no more attempts.
    pub(super) undecided: Option<RequestError>,
    /// The latest error that led to a retry. It is reported if the deadline passes.
    pub(super) rejection: Option<Error>,
    /// A revision that the cluster had already reached before the first attempt was sent. A cached
    /// write result below this revision, or one that created it, must come from an earlier call.
    pub(super) revision_before: Revision,
}

impl Pending {
    pub(super) fn new(
        id: CallId,
        asked: Call,
        identity: Option<WriteId>,
        began: Instant,
        deadline: Instant,
        known: &KnownNodes,
    ) -> Self {
        let named_by = match &asked {
            Call::Other(_) | Call::MemberRefresh => NamedBy::Unnamed,
            Call::Write(_) if identity.is_some() => NamedBy::Caller,
            Call::Write(_) => NamedBy::Dispatcher,
        };
        Self {
            id,
            payload_bytes: asked.payload_bytes() as u64,
            route: asked.route(),
            asked,
            requester: Requester::default(),
            caller_address: None,
            max_result_bytes: None,
            named_by,
            identity,
            slot: None,
            began,
            deadline,
            untaken_since: None,
            attempts: Attempts::default(),
            round: known.begin_round(|_| false),
            fan_out: false,
            has_living_leader: false,
            probe_at: Instant::MAX,
            pause_until: None,
            undecided: None,
            rejection: None,
            revision_before: Revision(0),
        }
    }

    /// Returns whether the node can serve the call and has no attempt of it in flight.
    pub(super) fn can_use(&self, node: &KnownNode) -> bool {
        self.asked.only_node().is_none_or(|id| node.id == Some(id))
            && node.takes(self.route)
            && !self.awaits(node)
    }

    /// Returns whether the call may still try the node in the current round (pass over the nodes).
    pub(super) fn may_try(&self, node: &KnownNode) -> bool {
        self.can_use(node) && !self.round.has_tried(node)
    }

    /// Returns whether an attempt of the call is waiting for the node's response.
    pub(super) fn awaits(&self, node: &KnownNode) -> bool {
        self.attempts_at(node).next().is_some()
    }

    /// Returns the attempts of the call that are waiting for the node's response.
    pub(super) fn attempts_at(&self, node: &KnownNode) -> impl Iterator<Item = &Attempt> {
        self.attempts.in_flight.iter().filter(|attempt| node.link.id() == Some(attempt.link))
    }

    /// Returns whether the node is holding an attempt of the call: it has responded to a later
    /// request, but not to the attempt.
    fn is_held_by(&self, node: &KnownNode) -> bool {
        self.attempts_at(node).any(|attempt| attempt.request < node.last_response.0)
    }

    /// Returns the index of the preferred node among those that the call may still try in this
    /// round.
    pub(super) fn next_node(
        &self,
        known: &KnownNodes,
        now: Instant,
        skip_dialling: bool,
    ) -> Option<usize> {
        let is_usable =
            |node: &KnownNode| self.may_try(node) && !node.is_blocked(now, skip_dialling);
        let usable = (0..known.nodes.len()).filter(|index| is_usable(&known.nodes[*index]));
        usable.min_by_key(|index| known.rank(*index, self.route, now))
    }

    /// Records that the connection to `node` broke with an attempt of this call on it.
    pub(super) fn on_disconnected(&mut self, node: &KnownNode) {
        self.fan_out = true;
        // Allow one more try on this node, because even a healthy node may close a connection that
        // it considered idle.
        self.round.allow_extra_try(node);
    }

    /// Ends the call's pause, and lets it try the newly known leader even if it has already done so
    /// in this round.
    pub(super) fn on_new_leader(&mut self, known: &KnownNodes) {
        self.pause_until = None;
        for node in known.leaders() {
            if !self.awaits(node) {
                self.round.allow_again(node);
            }
        }
    }

    /// Returns whether the call may have taken effect.
    pub(super) fn is_in_doubt(&self) -> bool {
        // A caller can have an ephemeral id only from the error of a call that was in doubt.
        let resumes_doubt = self.named_by == NamedBy::Caller
            && matches!(self.identity, Some(WriteId { client: ClientId::Ephemeral { .. }, .. }));
        resumes_doubt || self.asked.has_effect() && self.attempts.perhaps_applied()
    }

    /// Returns the error that the caller gets for `error`. Under the caller's id, an earlier call may have
    /// applied the write, and an outage keeps this one from finding out.
    pub(super) fn reported(&self, error: Error) -> Error {
        let is_outage = error.is_transient() || matches!(error, Error::ClusterReplaced { .. });
        if self.named_by == NamedBy::Caller && is_outage && error.is_definite() {
            self.unknown(UnknownReason::LaterRejection(Box::new(error)))
        } else {
            error
        }
    }

    /// Decides whether to retry or fail the call after `rejection`, given the call's other
    /// attempts.
    pub(super) fn judge(&self, rejection: &RequestError) -> RetryDecision {
        meaning_of(rejection, self.named_by, self.is_in_doubt(), self.identity.as_ref())
    }

    /// Returns the error for a call that ends early because retrying cannot succeed until an
    /// operator intervenes.
    pub(super) fn early_error(&self, error: Error) -> Error {
        if self.is_in_doubt() {
            self.unknown(UnknownReason::LaterRejection(Box::new(error)))
        } else {
            error
        }
    }

    /// Returns the error for a call whose deadline has passed.
    pub(super) fn error_at_deadline(&self, known: &KnownNodes) -> Error {
        if let Some(rejection) = &self.undecided
            && let RetryDecision::Fail(error) = self.judge(rejection)
        {
            error
        } else if self.asked.has_effect() && self.attempts.perhaps_applied() {
            self.unknown(UnknownReason::Deadline)
        } else {
            self.blocking_error(known).unwrap_or(Error::TimedOut)
        }
    }

    /// Returns the error that is delaying the call, or `None` if the cause is unknown.
    pub(super) fn blocking_error(&self, known: &KnownNodes) -> Option<Error> {
        match &self.rejection {
            _ if self.undecided.is_some() => None,
            // The leader holds the call, so only its commit is slow. `NoLeader` merely comes from
            // followers that redirected the hedged attempts.
            Some(Error::NoLeader) if known.leaders().any(|leader| self.is_held_by(leader)) => None,
            Some(Error::NoLeader) => Some(known.unreachable_leader().unwrap_or(Error::NoLeader)),
            Some(rejection) => Some(rejection.clone()),
            None if 0 < self.attempts.sent => None,
            None => Some(known.none_reachable()),
        }
    }

    pub(super) fn unknown(&self, reason: UnknownReason) -> Error {
        Error::Unknown { identity: self.identity.clone(), reason, update: None }
    }

    /// Returns the call's effective deadline. For a snapshot or backup that no node is working on,
    /// that can be earlier than `deadline`.
    pub(super) fn ends_at(&mut self, now: Instant) -> Instant {
        let takes_long = matches!(&self.asked, Call::Other(request) if request.has(Flag::Slow));
        // A node rejects a request quickly, so an attempt that has been in flight for `GIVE_UP` is
        // being worked on. Also keep the full deadline after `Busy`, because that node may accept
        // the request soon.
        let is_taken =
            self.attempts.in_flight.iter().any(|attempt| attempt.sent_at + GIVE_UP <= now);
        if !takes_long
            || is_taken
            || matches!(self.rejection, Some(Error::Rejected { reason: Rejection::Busy, .. }))
        {
            self.untaken_since = None;
            return self.deadline;
        }
        self.deadline.min(*self.untaken_since.get_or_insert(now) + TAKEN_WITHIN)
    }

    /// Returns whether to stop retrying a write whose attempts were all rejected, because its
    /// deadline is near. A retry that got no response in time would turn a certain failure into an
    /// unknown outcome. `usual` returns the hedge delay of a write.
    pub(super) fn should_stop_retrying(&self, now: Instant, usual: impl Fn() -> Duration) -> bool {
        let last_attempt_margin =
            || usual().max(CALM_HEDGE_DELAY).min(self.deadline.since(self.began) / 10);
        let is_rejected = self.attempts.sent > 0 && !self.attempts.perhaps_applied();
        matches!(self.asked, Call::Write(_))
            && is_rejected
            && self.deadline.since(now) < last_attempt_margin()
    }

    /// Returns how long to wait for a node's response before also trying other nodes. `usual` is
    /// that delay for an ordinary request with the call's route.
    pub(super) fn hedge_delay(&self, leads: bool, usual: Duration) -> Duration {
        match (self.route, &self.asked) {
            _ if self.asked.begins_export() => EXPORT_HEDGE_DELAY,
            // Do not try other nodes while one is taking a snapshot. That can take any amount of
            // time, and another node would only start a second one. No other node can continue an
            // export.
            (
                _,
                Call::Other(
                    RequestBody::Snapshot | RequestBody::Export(_) | RequestBody::ExportAs { .. },
                ),
            ) => self.deadline.since(self.began),
            // Do not hedge a login that a proxy makes for a caller. It may wait behind many other
            // logins, so a delay does not mean that the leader has failed. The proxy checks the
            // leader with separate probes.
            (_, Call::Other(RequestBody::LogIn { caller, .. })) if *caller != Caller::NONE => {
                self.deadline.since(self.began)
            }
            (_, Call::Other(body)) if body.has(Flag::Login) => MAX_HEDGE_DELAY,
            (_, Call::Other(RequestBody::HashPassword { .. })) => MAX_HEDGE_DELAY,
            (Route::Any | Route::Given, _) => usual,
            (Route::Leader, Call::Other(RequestBody::Transfer { .. })) if leads => {
                TRANSFER_HEDGE_DELAY
            }
            (Route::Leader, _) if leads => usual,
            (Route::Leader, _) => PARKED_HEDGE_DELAY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_counts_its_keys_towards_the_send_window() {
        let body = RequestBody::Get { key: "key".into(), stale: false };
        assert_eq!(Call::Other(body).payload_bytes(), 3);
    }
}
