//! What may be said of a request after some of its copies were sent: the table of outcomes.
//!
//! One request may be on its way in several copies. What became of each copy:
//!
//! | copy | it may be in a log |
//! |---|---|
//! | it was not written whole | no |
//! | refused: any [`RequestError`] but `LeadershipLost` | no, and never will be |
//! | refused: `LeadershipLost` | yes |
//! | its connection was lost, or was given up | yes |
//! | still waits for its answer | yes |
//!
//! What an answer to one copy says of a write, by what may be true of the *other* copies. "Own"
//! is a number that the session gave out itself, "given" one that the caller brought along and may
//! have sent before, from another process.
//!
//! | answer | no other copy may be in a log | another may be |
//! |---|---|---|
//! | `Written` | the result | the result |
//! | `NotLeader`, `NoLeader`, `NoCluster`, `LeadershipLost` | ask on | ask on |
//! | `Busy` | ask again after a longer pause | the same |
//! | `TooLarge`, `Malformed`, `TransferFailed`, `NoSpace`, `Members`, `MembersMoved`, `Forbidden` | that refusal, definite | unknown |
//! | `SequenceReused` | that refusal, definite | the same |
//! | `SessionExpired` of an unused id, own | once: a new session, ask on; then definite | the same |
//! | `SessionExpired` of an unused id, given | that refusal, definite | the same |
//! | `SessionExpired` otherwise, own | once: a new session, ask on; then definite | unknown |
//! | `SessionExpired` otherwise, given | unknown | unknown |
//! | `OutcomeForgotten`, own | that refusal, definite | unknown |
//! | `OutcomeForgotten`, given | unknown | unknown |
//! | none until the deadline | the last refusal, or "no node reachable": definite | unknown |
//!
//! `SequenceReused` speaks for all copies: the number has a result, and it is that of another write. Had any
//! copy of this one been applied, the result would be its own; and none will be, since a number has one result.
//! `Forbidden` does not: after `Client::set_tls`, connections may have certificates with different rights.
//!
//! A new session is safe after `SessionExpired`, though the write changes its name: no copy under the old name was
//! applied, or it would have been found, and an id that is found expired can never open a session again. Of an unused
//! id that is known for all copies, of any other for those that have their answers.
//!
//! Requests that leave no trace (reads, status) are never unknown: theirs is the middle column. One that
//! any node may answer, a backup, ends with `NoSpace` only when every node has said so.

use super::error::{Error, UnknownReason, WriteId};
use super::known_nodes::LinkId;
use crate::time::Instant;
use crate::types::{ClusterTime, Term};
use crate::wire::client::RequestError;

/// Who gave a write its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NamedBy {
    /// The session itself.
    Session,
    /// The caller.
    Caller,
    /// Nobody: it is no write.
    Unnamed,
}

/// What a refusal of one copy means for the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RetryDecision {
    /// Ask another node, or the same one later.
    RetryNow,
    /// Ask again after a pause that gives the nodes time to drain.
    RetryLater,
    /// Ask on under the id of a new session, made of this cluster time.
    Renew(ClusterTime),
    /// That is the end of it.
    Fail(Error),
}

/// One copy that waits for its answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) request: u64,
    pub(super) link: LinkId,
    pub(super) sent_at: Instant,
    /// Whether it was sent to the leader, as far as that was known.
    pub(super) to_leader: bool,
    /// The term of the newest leader that was known then.
    pub(super) leader_term: Term,
    /// When others are asked beside it.
    pub(super) patient_until: Instant,
    /// When its connection is given up, unless bytes move on it before.
    pub(super) give_up_at: Instant,
    /// Others were asked beside it.
    pub(super) overdue: bool,
}

/// The copies of one request.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    in_flight: Vec<Attempt>,
    /// How many copies were sent.
    sent: u32,
    /// Some copy that waits no more may be in a log.
    perhaps_logged: bool,
}

impl Attempts {
    pub(super) fn on_sent(&mut self, attempt: Attempt) {
        self.sent += 1;
        self.in_flight.push(attempt);
    }

    /// This copy did not leave the process whole, so no node can have it. False if it is none of ours.
    pub(super) fn on_not_sent(&mut self, request: u64, link: LinkId) -> bool {
        let was_ours = self.take(request, link).is_some();
        self.sent -= u32::from(was_ours);
        was_ours
    }

    /// This copy was answered, over this connection. `None` if it is none of ours.
    pub(super) fn on_answered(
        &mut self,
        request: u64,
        link: LinkId,
        response_is_definite: bool,
    ) -> Option<Attempt> {
        let attempt = self.take(request, link)?;
        self.perhaps_logged |= !response_is_definite;
        Some(attempt)
    }

    /// Copies on this connection get no answer any more. Whether there were any.
    pub(super) fn on_link_lost(&mut self, link: LinkId) -> bool {
        let before = self.in_flight.len();
        self.in_flight.retain(|attempt| attempt.link != link);
        let lost_any = self.in_flight.len() < before;
        self.perhaps_logged |= lost_any;
        lost_any
    }

    pub(super) fn in_flight(&mut self) -> &mut [Attempt] {
        &mut self.in_flight
    }

    /// No copy that was sent so far was applied, or will be, whatever it still gets for an answer.
    pub(super) fn on_all_void(&mut self) {
        self.in_flight.clear();
        self.perhaps_logged = false;
    }

    /// Whether some copy waits, and not yet too long.
    pub(super) fn is_within_hedge_delay(&self) -> bool {
        self.in_flight.iter().any(|attempt| !attempt.overdue)
    }

    /// The first moment at which some copy has waited too long for its next step.
    pub(super) fn next_due(&self) -> Instant {
        let due =
            |attempt: &Attempt| if attempt.overdue { attempt.give_up_at } else { attempt.patient_until };
        self.in_flight.iter().map(due).min().unwrap_or(Instant::MAX)
    }

    pub(super) fn sent(&self) -> u32 {
        self.sent
    }

    /// Whether a copy, of those which have no definite answer, may be in a log or come to be.
    pub(super) fn perhaps_applied(&self) -> bool {
        self.perhaps_logged || !self.in_flight.is_empty()
    }

    fn take(&mut self, request: u64, link: LinkId) -> Option<Attempt> {
        let is_it = |attempt: &Attempt| (attempt.request, attempt.link) == (request, link);
        let index = self.in_flight.iter().position(is_it)?;
        Some(self.in_flight.remove(index))
    }
}

/// The table of this module's head: what a refusal means for a request, where `doubt` says that
/// another copy may be in a log.
pub(super) fn meaning_of(
    rejection: &RequestError,
    named_by: NamedBy,
    doubt: bool,
    renewed: bool,
    identity: Option<&WriteId>,
) -> RetryDecision {
    let unknown = |reason| RetryDecision::Fail(Error::Unknown { identity: identity.cloned(), reason });
    let definite = |error: Error| match doubt {
        true => unknown(UnknownReason::LaterRejection(error.to_string())),
        false => RetryDecision::Fail(error),
    };
    let doubt_of_session = doubt || named_by == NamedBy::Caller;
    match rejection {
        RequestError::NotLeader { .. }
        | RequestError::NoLeader
        | RequestError::NoCluster(_)
        | RequestError::LeadershipLost => RetryDecision::RetryNow,
        RequestError::Busy(_) => RetryDecision::RetryLater,
        RequestError::TooLarge(message) => definite(Error::TooLarge(message.clone())),
        RequestError::Malformed(message) => definite(Error::Malformed(message.clone())),
        RequestError::TransferFailed(message) => definite(Error::TransferFailed(message.clone())),
        RequestError::NoSpace(message) => definite(Error::NoSpace(message.clone())),
        RequestError::Members(message) => definite(Error::Members(message.clone())),
        RequestError::MembersMoved => definite(Error::MembersMoved),
        RequestError::Forbidden(message) => definite(Error::Forbidden(message.clone())),
        RequestError::SequenceReused => RetryDecision::Fail(Error::SequenceReused),
        RequestError::SessionExpired { unused: false, .. } if doubt_of_session => {
            unknown(UnknownReason::SessionExpired)
        }
        RequestError::SessionExpired { cluster_time, .. } if named_by == NamedBy::Session && !renewed => {
            RetryDecision::Renew(*cluster_time)
        }
        RequestError::SessionExpired { .. } => RetryDecision::Fail(Error::SessionExpired),
        RequestError::OutcomeForgotten if doubt_of_session => unknown(UnknownReason::OutcomeForgotten),
        RequestError::OutcomeForgotten => RetryDecision::Fail(Error::OutcomeForgotten),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the table says, in a word.
    fn row(rejection: &RequestError, named_by: NamedBy, doubt: bool, renewed: bool) -> &'static str {
        match meaning_of(rejection, named_by, doubt, renewed, None) {
            RetryDecision::RetryNow => "ask on",
            RetryDecision::RetryLater => "ask later",
            RetryDecision::Renew(_) => "renew",
            RetryDecision::Fail(error) if error.is_definite() => "definite",
            RetryDecision::Fail(_) => "unknown",
        }
    }

    #[test]
    fn refusal_means_what_its_row_of_the_table_says() {
        use NamedBy::{Caller, Session};
        let message = String::new;
        // own: no doubt, doubt; given: no doubt, doubt
        let expired = |unused| RequestError::SessionExpired { cluster_time: ClusterTime(1), unused };
        let rows: [(RequestError, [&str; 4]); 14] = [
            (RequestError::NotLeader { term: Term(1), leader: None }, ["ask on"; 4]),
            (RequestError::NoLeader, ["ask on"; 4]),
            (RequestError::NoCluster(message()), ["ask on"; 4]),
            (RequestError::LeadershipLost, ["ask on"; 4]),
            (RequestError::Busy(message()), ["ask later"; 4]),
            (RequestError::TooLarge(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::Malformed(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::TransferFailed(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::NoSpace(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::Forbidden(message()), ["definite", "unknown", "definite", "unknown"]),
            (RequestError::SequenceReused, ["definite"; 4]),
            (expired(true), ["renew", "renew", "definite", "definite"]),
            (expired(false), ["renew", "unknown", "unknown", "unknown"]),
            (RequestError::OutcomeForgotten, ["definite", "unknown", "unknown", "unknown"]),
        ];
        for (error, expected) in rows {
            let cases = [(Session, false), (Session, true), (Caller, false), (Caller, true)];
            let said = cases.map(|(named_by, doubt)| row(&error, named_by, doubt, false));
            assert_eq!(said, expected, "{error:?}");
        }
        assert_eq!(row(&expired(false), Session, false, true), "definite");
        assert_eq!(row(&expired(true), Session, true, true), "definite");
    }

    #[test]
    fn copies_leave_doubt_unless_refused_or_unsent() {
        let attempt = |request| Attempt {
            request,
            link: LinkId(request),
            sent_at: Instant::ZERO,
            to_leader: true,
            leader_term: Term(1),
            patient_until: Instant::ZERO,
            give_up_at: Instant::ZERO,
            overdue: false,
        };
        let after = |what: fn(&mut Attempts)| {
            let mut attempts = Attempts::default();
            attempts.on_sent(attempt(1));
            what(&mut attempts);
            attempts.perhaps_applied()
        };
        assert!(after(|_| {}), "it waits for its answer");
        assert!(!after(|attempts| assert!(attempts.on_not_sent(1, LinkId(1)))));
        assert!(!after(|attempts| assert!(attempts.on_answered(1, LinkId(1), true).is_some())));
        assert!(after(|attempts| assert!(attempts.on_answered(1, LinkId(1), false).is_some())));
        assert!(after(|attempts| assert!(attempts.on_link_lost(LinkId(1)))));
    }
}
