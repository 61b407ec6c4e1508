//! Tracks the attempts of one request, and decides whether a failed request may have been applied.
//!
//! A request can have several attempts in flight. The first table shows which attempts may take
//! effect, or already have. A rejected attempt can be in the log, but applying it changes no key.
//!
//! | state of the attempt | may take effect |
//! |---|---|
//! | not completely written to the socket | no |
//! | rejected with any error except `LeadershipLost` | no, and never will |
//! | rejected with `LeadershipLost` | yes |
//! | its connection was lost or abandoned | yes |
//! | still waiting for a response | yes |
//!
//! A follower that relays an attempt responds with the leader's response, or with `LeadershipLost`
//! if that does not arrive. So the same rules hold for relayed attempts.
//!
//! The second table shows what the response to one attempt means for a write, depending on the
//! *other* attempts. A write's id is "generated" if the dispatcher assigned it. It is "given" if
//! the caller supplied it, in which case another process may have sent the write before.
//!
//! | response | no other attempt may take effect | another attempt may |
//! |---|---|---|
//! | `Written` | success | success |
//! | `NotLeader`, `NoLeader`, `NoCluster`, `LeadershipLost` | retry | retry |
//! | `Busy` | retry after a longer pause | the same |
//! | `TooLarge`, `Malformed`, `Unsupported`, `TransferFailed`, `NoSpace`, `Members`, `MembersMoved` | definite error | unknown |
//! | `SequenceReused` | definite error | the same |
//! | `SessionExpired`, unused id, generated | retry once in a new session, then definite error | the same |
//! | `SessionExpired`, unused id, given | definite error | the same |
//! | `SessionExpired` otherwise, generated | retry once in a new session, then definite error | unknown |
//! | `SessionExpired` otherwise, given | unknown | unknown |
//! | `OutcomeForgotten`, generated | definite error | unknown |
//! | `OutcomeForgotten`, given | unknown | unknown |
//! | none before the deadline | definite: the last error, or "no node reachable" | unknown |
//!
//! Under a given id, an outage is always an unknown outcome, because an earlier call may have applied
//! the write. A given ephemeral id proves such a call, so the right column then applies throughout.
//!
//! If the table says "unknown" while other attempts are in flight, the write waits for their
//! responses, and then looks up the rejection in the table again. Otherwise a definite error from a
//! slow leader would become an unknown outcome, merely because a follower had not yet redirected a
//! second attempt.
//!
//! `SequenceReused` holds for all attempts. A sequence number has only one result, and this one
//! belongs to a different write, so no attempt of this write was or will be applied.
//!
//! Retrying in a new session after `SessionExpired` changes the write's id. That is safe because no
//! attempt under the old id was applied, and an expired id can never open a session again. If the
//! rejection says that the id was unused, no attempt at all was applied. Otherwise that is known
//! only for the attempts that got a response.
//!
//! Reads and status requests have no side effects, so the column "no other attempt may take effect"
//! always applies to them.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{NodeId, Term};
use kvstore_protocol::client::{RequestError, UnresponsiveLeader};

use super::error::{Error, Rejection, UnknownReason, WriteId};
use super::known_nodes::LinkId;

/// The source of a write's client id and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamedBy {
    /// The dispatcher generated them.
    Dispatcher,
    /// The dispatcher generated them again, because the first session had expired. It does so only
    /// once per call.
    Renewal,
    /// The caller supplied them.
    Caller,
    /// The request is not a write, so it has no client id or sequence number.
    Unnamed,
}

/// What the dispatcher does after a node rejects one attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RetryDecision {
    /// Retry on another node, or on the same node once all nodes have been tried.
    RetryNow,
    /// Retry after a pause that lets the node drain its queue.
    RetryLater,
    /// Retry in a new session.
    Renew,
    /// Fail the request with this error.
    Fail(Error),
}

/// One transmission of a request that is waiting for its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    /// The request id, which is unique among all connections of the dispatcher.
    pub(super) request: u64,
    pub(super) link: LinkId,
    pub(super) sent_at: Instant,
    /// Whether the attempt went to the node that the client considered the leader.
    pub(super) to_leader: bool,
    /// The leader that this attempt told the node is unresponsive, if any.
    pub(super) reported: Option<UnresponsiveLeader>,
    /// The term of the newest known leader when the attempt was sent.
    pub(super) leader_term: Term,
    /// How long the node may take to respond, once it has responded to the requests before this
    /// one.
    pub(super) hedge_delay: Duration,
    /// When the attempt becomes overdue (its hedge delay expires), so that the request is also sent
    /// to other nodes.
    pub(super) hedge_at: Instant,
    /// When the client closes the connection for lack of a response. Any bytes sent or received on
    /// it postpone this time.
    pub(super) give_up_at: Instant,
    /// When the client asks the node for its status, to find out whether the response is late only
    /// because of slow disks.
    pub(super) check_at: Instant,
    /// Whether `hedge_at` has passed without a response, so that other nodes are tried too.
    pub(super) overdue: bool,
}

impl Attempt {
    /// Returns the id of the leader that produced a response with this `term`, if the node relayed
    /// the attempt to that leader. Returns `None` if the node served the attempt itself. A node
    /// that was asked to relay does that only after being elected, so its response has a later
    /// term.
    pub(super) fn relayed_to(&self, term: Term) -> Option<NodeId> {
        self.reported.filter(|leader| leader.relay && term <= leader.term).map(|leader| leader.id)
    }
}

/// The attempts of one request.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// The attempts that await a response. Only the methods below may add or remove one.
    pub(super) in_flight: Vec<Attempt>,
    /// The number of attempts sent so far.
    pub(super) sent: u32,
    /// Whether an attempt that is no longer in flight may be in a node's log.
    perhaps_logged: bool,
}

impl Attempts {
    pub(super) fn on_sent(&mut self, attempt: Attempt) {
        self.sent += 1;
        self.in_flight.push(attempt);
    }

    /// Removes an attempt that was not completely written, so no node can have received it. Returns
    /// `false` if the attempt is not in flight.
    pub(super) fn on_not_sent(&mut self, request: u64) -> bool {
        let was_ours = self.take(request).is_some();
        self.sent -= u32::from(was_ours);
        was_ours
    }

    /// Removes and returns the attempt that got a response, or returns `None` if it is not in
    /// flight. `is_definite` says whether the response shows what became of the attempt.
    pub(super) fn on_answered(&mut self, request: u64, is_definite: bool) -> Option<Attempt> {
        let attempt = self.take(request)?;
        self.perhaps_logged |= !is_definite;
        Some(attempt)
    }

    /// Removes the attempts that were in flight on a lost connection, and returns whether there
    /// were any. The node may have received them, so they may still be applied.
    pub(super) fn on_link_lost(&mut self, link: LinkId) -> bool {
        let before = self.in_flight.len();
        self.in_flight.retain(|attempt| attempt.link != link);
        let lost_any = self.in_flight.len() < before;
        self.perhaps_logged |= lost_any;
        lost_any
    }

    pub(super) fn is_in_flight(&self, request: u64) -> bool {
        self.in_flight.iter().any(|attempt| attempt.request == request)
    }

    /// Forgets all attempts, once it is certain that none of them was or will be applied.
    pub(super) fn on_all_void(&mut self) {
        self.in_flight.clear();
        self.perhaps_logged = false;
    }

    /// Returns whether an attempt is in flight and not yet overdue, so that it is too early to try
    /// other nodes.
    pub(super) fn is_within_hedge_delay(&self) -> bool {
        self.in_flight.iter().any(|attempt| !attempt.overdue)
    }

    /// Returns the earliest time at which an attempt becomes overdue, or its connection is checked
    /// or abandoned.
    pub(super) fn next_due(&self) -> Instant {
        let due = |attempt: &Attempt| {
            if attempt.overdue {
                attempt.give_up_at.min(attempt.check_at)
            } else {
                attempt.hedge_at
            }
        };
        self.in_flight.iter().map(due).min().unwrap_or(Instant::MAX)
    }

    /// Returns whether any attempt may be in a node's log, now or later.
    pub(super) fn perhaps_applied(&self) -> bool {
        self.perhaps_logged || !self.in_flight.is_empty()
    }

    fn take(&mut self, request: u64) -> Option<Attempt> {
        self.in_flight.extract_if(.., |attempt| attempt.request == request).next()
    }
}

/// Decides whether to retry or fail a request after a node rejected one attempt, following the
/// table in the module docs. `doubt` is whether another attempt of the request may be in a node's
/// log.
pub(super) fn meaning_of(
    rejection: &RequestError,
    named_by: NamedBy,
    doubt: bool,
    identity: Option<&WriteId>,
) -> RetryDecision {
    let unknown = |reason| {
        RetryDecision::Fail(Error::Unknown { identity: identity.cloned(), reason, update: None })
    };
    let definite = |error: Error| {
        if doubt {
            unknown(UnknownReason::LaterRejection(Box::new(error)))
        } else {
            RetryDecision::Fail(error)
        }
    };
    let doubt_of_session = doubt || named_by == NamedBy::Caller;
    match rejection {
        RequestError::NotLeader { .. }
        | RequestError::NoLeader
        | RequestError::NoCluster(_)
        | RequestError::LeadershipLost => RetryDecision::RetryNow,
        RequestError::Busy { .. } => RetryDecision::RetryLater,
        RequestError::TooLarge(message) => definite(Rejection::TooLarge.error(message)),
        RequestError::Malformed(message) => definite(Rejection::Malformed.error(message)),
        RequestError::Unsupported(message) => definite(Rejection::Unsupported.error(message)),
        RequestError::TransferFailed(message) => definite(Rejection::TransferFailed.error(message)),
        RequestError::NoSpace(message) => definite(Rejection::NoSpace.error(message)),
        RequestError::Members(message) => definite(Rejection::Members.error(message)),
        RequestError::MembersMoved => definite(Error::MembersMoved),
        RequestError::Store(error) => definite(Error::Store(*error)),
        RequestError::SequenceReused => RetryDecision::Fail(Error::SequenceReused),
        RequestError::SessionExpired { unused: false, .. } if doubt_of_session => {
            unknown(UnknownReason::SessionExpired)
        }
        RequestError::SessionExpired { .. } if named_by == NamedBy::Dispatcher => {
            RetryDecision::Renew
        }
        RequestError::SessionExpired { .. } => RetryDecision::Fail(Error::SessionExpired),
        RequestError::OutcomeForgotten if doubt_of_session => {
            unknown(UnknownReason::OutcomeForgotten)
        }
        RequestError::OutcomeForgotten => RetryDecision::Fail(Error::OutcomeForgotten),
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::ClusterTime;

    use super::*;

    /// Returns a short label for the retry decision that `meaning_of` makes.
    fn row(rejection: &RequestError, named_by: NamedBy, doubt: bool) -> &'static str {
        match meaning_of(rejection, named_by, doubt, None) {
            RetryDecision::RetryNow => "ask on",
            RetryDecision::RetryLater => "ask later",
            RetryDecision::Renew => "renew",
            RetryDecision::Fail(error) if error.is_definite() => "definite",
            RetryDecision::Fail(_) => "unknown",
        }
    }

    #[test]
    fn retry_decisions_match_the_documented_table() {
        use NamedBy::{Caller, Dispatcher, Renewal};
        let message = String::new;
        // The four expected decisions are for: a dispatcher-generated write id, the same while
        // another attempt may be in a log, a caller-supplied id, and the same while another attempt
        // may be in a log.
        let expired =
            |unused| RequestError::SessionExpired { cluster_time: ClusterTime(1), unused };
        let rows: [(RequestError, [&str; 4]); 14] = [
            (RequestError::NotLeader { term: Term(1), leader: None }, ["ask on"; 4]),
            (RequestError::NoLeader, ["ask on"; 4]),
            (RequestError::NoCluster(message()), ["ask on"; 4]),
            (RequestError::LeadershipLost, ["ask on"; 4]),
            (RequestError::busy(message()), ["ask later"; 4]),
            (RequestError::TooLarge(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::Malformed(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::Unsupported(message()), ["definite", "unknown", "definite", "unknown"]),
            (
                RequestError::TransferFailed(message()),
                ["definite", "unknown", "definite", "unknown"],
            ),
            (RequestError::NoSpace(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::SequenceReused, ["definite"; 4]),
            (expired(true), ["renew", "renew", "definite", "definite"]),
            (expired(false), ["renew", "unknown", "unknown", "unknown"]),
            (RequestError::OutcomeForgotten, ["definite", "unknown", "unknown", "unknown"]),
        ];
        for (error, expected) in rows {
            let cases = [(Dispatcher, false), (Dispatcher, true), (Caller, false), (Caller, true)];
            let said = cases.map(|(named_by, doubt)| row(&error, named_by, doubt));
            assert_eq!(said, expected, "{error:?}");
        }
        assert_eq!(row(&expired(false), Renewal, false), "definite");
        assert_eq!(row(&expired(true), Renewal, true), "definite");
    }

    #[test]
    fn attempt_may_be_applied_unless_rejected_or_unsent() {
        let attempt = |request| Attempt {
            request,
            link: LinkId(request),
            sent_at: Instant::ZERO,
            to_leader: true,
            reported: None,
            leader_term: Term(1),
            hedge_delay: Duration::ZERO,
            hedge_at: Instant::ZERO,
            give_up_at: Instant::ZERO,
            check_at: Instant::MAX,
            overdue: false,
        };
        let after = |what: fn(&mut Attempts)| {
            let mut attempts = Attempts::default();
            attempts.on_sent(attempt(1));
            what(&mut attempts);
            attempts.perhaps_applied()
        };
        assert!(after(|_| {}), "the attempt is still in flight");
        assert!(!after(|attempts| assert!(attempts.on_not_sent(1))));
        assert!(!after(|attempts| assert!(attempts.on_answered(1, true).is_some())));
        assert!(after(|attempts| assert!(attempts.on_answered(1, false).is_some())));
        assert!(after(|attempts| assert!(attempts.on_link_lost(LinkId(1)))));
    }
}
