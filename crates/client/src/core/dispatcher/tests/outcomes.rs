//! Tests of when a failed write was certainly not applied, and when its outcome is unknown.

use std::assert_matches;

use kvstore_protocol::client::{MemberChange, SeenMembers};

use super::*;
use crate::core::Rejection;

#[test]
fn partly_sent_write_fails_definitely() {
    let mut script = Script::with_put_at_leader();
    script.not_sent(A);
    script.lost(A);
    script.lost(A);
    script.pull();
    script.lost(B);
    script.lost(C);
    let error = script.error_at_deadline();
    assert_matches!(error, Error::Unreachable { .. }, "{error}");
    assert!(error.to_string().contains("b:1: connection refused"), "{error}");
}

/// Promise: Accurate errors.
#[test]
fn write_on_a_broken_connection_stays_unknown_after_rejections() {
    let full = "full".to_owned();
    let key = "key".to_owned();
    let later = [
        RequestError::NoLeader,
        RequestError::busy(&full),
        RequestError::TooLarge(key),
        RequestError::NoSpace(full),
    ];
    for rejection in later {
        let mut script = Script::with_put_at_leader();
        script.lost(A);
        script.pull();
        script.server_hello(B);
        script.pull();
        script.rejected(B, rejection.clone());
        let over = script.pull().ends_with("failed");
        let error = if over { script.error() } else { script.error_at_deadline() };
        assert!(!error.is_definite(), "{rejection:?}: {error}");
    }
}

/// Promise: Accurate errors.
#[test]
fn outage_under_a_given_id_is_an_unknown_outcome_that_names_its_cause() {
    let mut script = Script::new(&[A]);
    script.put_as("billing", 7);
    script.pull();
    script.lost(A);
    let error = script.error_at_deadline();
    assert_matches!(&error, Error::Unknown { identity: Some(id), .. } if id.sequence.0 == 7);
    assert!(error.is_transient() && error.to_string().contains("no node reachable"), "{error}");
}

/// Promise: Accurate errors.
#[test]
fn rejection_stays_unknown_only_under_the_id_of_an_unknown_outcome() {
    let chosen = ClientId::Named(ClientName::new(b"billing").unwrap());
    let from_an_error = ClientId::Ephemeral { born: ClusterTime(1), nonce: 2 };
    for (client, is_definite) in [(chosen, true), (from_an_error, false)] {
        let mut script = Script::new(&[A]);
        script.put_under(WriteId { client, sequence: Sequence(1) });
        script.pull();
        script.server_hello(A);
        script.pull();
        script.rejected(A, RequestError::NoSpace("full".to_owned()));
        script.pull();
        assert_eq!(script.error().is_definite(), is_definite);
    }
}

#[test]
fn slow_rejection_is_definite_once_the_other_attempts_are_rejected_too() {
    let rejected_while_b_holds_an_attempt = || {
        let mut script = Script::with_put_at_leader();
        script.advance(100);
        script.pull();
        script.server_hello(B);
        assert!(script.pull().starts_with("put b"));
        script.rejected(A, RequestError::NoSpace("full".into()));
        let words = script.pull();
        assert!(words.starts_with("wait"), "the call neither ends nor is sent again: {words}");
        script
    };
    let no_space = Rejection::NoSpace.error("full");

    let mut script = rejected_while_b_holds_an_attempt();
    script.redirect(B, 5, Some(A));
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), no_space);

    let mut script = rejected_while_b_holds_an_attempt();
    script.lost(B);
    assert_eq!(script.pull(), "failed");
    let at_deadline = rejected_while_b_holds_an_attempt().error_at_deadline();
    for error in [script.error(), at_deadline] {
        let Error::Unknown { reason, .. } = error else { panic!("b may have applied it: {error}") };
        assert_eq!(reason, UnknownReason::LaterRejection(Box::new(no_space.clone())));
    }

    let mut script = rejected_while_b_holds_an_attempt();
    script.written(B, 11, false);
    script.done();
}

#[test]
fn rejected_membership_change_does_not_wait_for_a_deposed_leader() {
    let mut script = Script::new(&[A, B, C]);
    let body = RequestBody::ChangeMembers {
        seen: SeenMembers { term: Term(5), index: LogIndex(1) },
        change: MemberChange::Remove { ids: vec![id(C)], force: false },
    };
    script.dispatcher.begin(script.now, script.now + Duration::from_secs(5), body);
    script.pull();
    script.server_hello(A);
    script.pull();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    assert!(script.pull().starts_with("ask b"));
    script.rejected(B, RequestError::MembersMoved);
    assert_eq!(script.pull(), "failed");
    assert!(!script.error().is_definite());
}

#[test]
fn sequence_reused_is_definite_even_after_a_lost_attempt() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.rejected(B, RequestError::SequenceReused);
    assert!(script.pull().ends_with("failed"));
    let error = script.error();
    assert_eq!(error, Error::SequenceReused);
}

#[test]
fn no_space_fails_a_write_immediately_and_definitely() {
    let mut script = Script::with_put_at_leader();
    script.rejected(A, RequestError::NoSpace("node 2 has 1 MiB of disk left".into()));
    assert!(script.pull().ends_with("failed"), "a retry would not free any space");
    let error = script.error();
    assert!(
        matches!(error, Error::Rejected { reason: Rejection::NoSpace, .. }) && error.is_definite(),
        "{error}"
    );
}

#[test]
fn write_that_no_node_accepts_fails_definitely() {
    let mut script = Script::with_put_at_leader();
    script.redirect(A, 5, None);
    script.pull();
    script.lost(B);
    script.pull();
    script.lost(C);
    assert_eq!(script.error_at_deadline(), Error::NoLeader);
}

#[test]
fn unreachable_leader_with_a_follower_is_reported_at_the_deadline() {
    let error_after = |last_word: fn(&mut Script)| {
        let mut script = Script::new(&[B]);
        script.put();
        script.pull();
        script.server_hello(B);
        assert_eq!(script.pull(), "dial a, wait 100");
        script.lost(A);
        assert!(script.pull().starts_with("put b seq 1 ack 1 silent 1@5"));
        last_word(&mut script);
        script.error_at_deadline()
    };
    let unreachable = Error::LeaderUnreachable {
        leader: NodeId(1),
        address: "a:1".into(),
        cause: "connection refused".into(),
    };
    assert_eq!(error_after(|script| script.redirect(B, 5, Some(A))), unreachable);
    assert_eq!(
        error_after(|script| script.rejected(B, RequestError::NoLeader)),
        Error::NoLeader,
        "no node follows the leader any more"
    );
}

#[test]
fn node_in_no_cluster_is_demoted_and_fails_stale_reads() {
    let mut script = Script::new(&[A, B]);
    let outside = || RequestError::NoCluster("no link yet to c".into());
    script.get(false);
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("ask a"));
    script.rejected(A, outside());
    assert_eq!(script.pull(), "dial b, wait 100", "b is tried immediately");
    script.server_hello(B);
    assert!(script.pull().starts_with("ask b"));
    script.respond(B, 10, ResponseBody::Value(None));
    script.done();
    script.get(false);
    assert!(script.pull().starts_with("ask b"), "the next read skips a");
    script.respond(B, 10, ResponseBody::Value(None));
    script.done();

    let mut alone = Script::new(&[A]);
    alone.get(true);
    alone.pull();
    alone.server_hello(A);
    alone.pull();
    alone.rejected(A, outside());
    assert_eq!(alone.pull(), "failed");
    assert_eq!(alone.error(), Rejection::NoCluster.error("no link yet to c"));
}

#[test]
fn timed_out_write_is_unknown_and_the_next_uses_a_new_session() {
    let mut script = Script::with_put_at_leader();
    let (client, sequence) = script.identity(A);
    let error = script.error_at_deadline();
    let identity = Some(WriteId { client: client.clone(), sequence });
    assert_eq!(error, Error::Unknown { identity, reason: UnknownReason::Deadline, update: None });
    script.put();
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("put a seq 1 ack 1,"), "the next write starts a new session");
    assert_ne!(script.identity(A).0, client, "the first write must remain retryable under its id");
}

#[test]
fn leadership_lost_is_retried_and_makes_the_outcome_unknown() {
    let mut script = Script::with_put_at_leader();
    script.rejected(A, RequestError::LeadershipLost);
    assert_eq!(script.pull(), "dial b, wait 100");
    script.lost(B);
    script.pull();
    script.lost(C);
    assert!(!script.error_at_deadline().is_definite());
}

#[test]
fn busy_leader_is_retried_after_a_longer_pause_without_fan_out() {
    let mut script = Script::with_put_at_leader();
    script.rejected(A, RequestError::busy("4 MiB wait to be committed"));
    let words = script.pull();
    let pause: u64 = words.strip_prefix("wait ").unwrap().parse().unwrap();
    assert!((10..=100).contains(&pause), "{words}");
    script.advance(100);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 200");
    script.rejected(A, RequestError::busy("4 MiB wait to be committed"));
    assert_eq!(script.error_at_deadline(), Rejection::Busy.error("4 MiB wait to be committed"));
}

#[test]
fn redirect_to_a_busy_leader_does_not_report_a_missing_leader() {
    let error_after_redirect = |term, leader| {
        let mut script = Script::with_put_at_leader();
        script.advance(100);
        script.pull();
        script.server_hello(B);
        assert!(script.pull().starts_with("put b"));
        script.rejected(A, RequestError::busy("full"));
        script.redirect(B, term, Some(leader));
        script.error_at_deadline()
    };
    assert_eq!(error_after_redirect(5, A), Rejection::Busy.error("full"));
    let error = error_after_redirect(6, C);
    assert_matches!(error, Error::LeaderUnreachable { leader: NodeId(3), .. }, "{error}");
}

#[test]
fn expired_session_before_any_write_is_replaced_once() {
    let mut script = Script::with_put_at_leader();
    let (old, _) = script.identity(A);
    script.expired(A, 2_000_000, false);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 100");
    let (new, sequence) = script.identity(A);
    assert_ne!(new, old);
    assert_matches!(new, ClientId::Ephemeral { born: ClusterTime(2_000_000), .. });
    assert_eq!(sequence, Sequence(1));
    script.expired(A, 2_000_000, false);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::SessionExpired);
}

#[test]
fn expired_session_after_a_lost_attempt_makes_the_outcome_unknown() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.expired(B, 2_000_000, false);
    assert_eq!(script.pull(), "failed");
    let error = script.error();
    assert_matches!(error, Error::Unknown { reason: UnknownReason::SessionExpired, .. }, "{error}");
}

#[test]
fn unused_expired_id_is_replaced_even_with_an_attempt_in_flight() {
    let mut script = Script::with_put_at_leader();
    let (old, _) = script.identity(A);
    script.advance(100);
    script.pull();
    script.server_hello(B);
    script.pull();
    let late = script.sent[A].clone();
    script.expired(B, 2_000_000, true);
    assert_eq!(script.pull(), "put b seq 1 ack 1 silent 1@5, put a seq 1 ack 1, wait 200");
    let (new, _) = script.identity(B);
    assert!(new != old && new == script.identity(A).0);
    let reply = RequestError::SessionExpired { cluster_time: ClusterTime(2_000_000), unused: true };
    let response = Response {
        id: late.unwrap().id,
        revision: Revision(10),
        index: LogIndex(50),
        term: Term(3),
        body: ResponseBody::Error(reply),
    };
    script.dispatcher.on_response(script.now, script.links[A], response);
    script.written(B, 11, false);
    script.done();
}

#[test]
fn unused_expired_caller_id_fails_definitely() {
    let mut script = Script::new(&[A]);
    script.put_as("billing", 1);
    script.pull();
    script.server_hello(A);
    script.pull();
    script.expired(A, 2_000_000, true);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::SessionExpired);
}

#[test]
fn caller_write_id_is_kept_and_acknowledges_nothing() {
    let mut script = Script::new(&[A]);
    script.put_as("billing", 42);
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "put a seq 42 ack 0, wait 100");
    script.rejected(A, RequestError::OutcomeForgotten);
    assert_eq!(script.pull(), "failed");
    assert!(!script.error().is_definite(), "an earlier process may have applied it");
    script.put_as("billing", 43);
    script.pull();
    script.rejected(A, RequestError::SequenceReused);
    script.pull();
    assert_eq!(script.error(), Error::SequenceReused);
}

#[test]
fn cached_is_set_only_for_writes_applied_before_the_call() {
    // Each case is (attempts, revision of the result, expected `cached`). The server hello reported
    // revision 10.
    let cases = [(1, 11, true), (1, 9, true), (2, 11, false), (2, 10, true)];
    for (attempts, revision, expected) in cases {
        let mut script = Script::with_put_at_leader();
        if attempts == 2 {
            script.advance(100);
            script.pull();
            script.server_hello(B);
            script.pull();
        }
        script.written(A, revision, true);
        assert_eq!(script.done().cached, expected, "{attempts} attempts, revision {revision}");
    }
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    // This server hello arrives after the first attempt was sent, so its revision does not prove
    // that the write was applied before this call.
    script.revision = 50;
    script.server_hello(B);
    script.pull();
    script.written(B, 11, true);
    assert!(!script.done().cached, "the cached result may come from this call's first attempt");
}

#[test]
fn retried_write_that_changed_no_key_is_not_reported_as_cached() {
    // The first attempt leaves the store at revision 10, which the server hello had already
    // reported.
    for (revision, expected) in [(10, false), (9, true)] {
        let mut script = Script::with_put_at_leader();
        script.advance(100);
        script.pull();
        script.server_hello(B);
        script.pull();
        script.respond(
            A,
            revision,
            ResponseBody::Written { outcome: Outcome::NotFound, cached: true },
        );
        assert_eq!(script.done().cached, expected, "revision {revision}");
    }
}

#[test]
fn cached_flag_is_trusted_after_only_definite_rejections() {
    let mut script = Script::with_put_at_leader();
    script.redirect(A, 6, Some(B));
    script.pull();
    script.server_hello(B);
    script.pull();
    script.written(B, 11, true);
    assert!(script.done().cached);
}

#[test]
fn session_that_expired_with_an_unknown_outcome_is_replaced() {
    let mut script = Script::with_put_at_leader();
    let client = script.identity(A).0;
    script.lost(A);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.expired(B, 2_000_000, false);
    script.pull();
    let error = script.error();
    assert_matches!(error, Error::Unknown { reason: UnknownReason::SessionExpired, .. }, "{error}");
    script.put();
    script.pull();
    assert_ne!(script.identity(B).0, client);
}

#[test]
fn later_attempt_carries_the_remaining_time() {
    let mut script = Script::with_put_at_leader();
    let time_left = |script: &Script, node: usize| script.sent[node].as_ref().unwrap().time_left_ms;
    assert_eq!(time_left(&script, A), 5_000);
    script.advance(700);
    script.pull();
    script.server_hello(B);
    script.pull();
    assert_eq!(time_left(&script, B), 4_300);
}

#[test]
fn lease_renewal_goes_to_the_leader_and_never_has_an_unknown_outcome() {
    let mut script = Script::new(&[B]);
    let renew = RequestBody::RenewLease { id: kvstore_core::types::LeaseId(7) };
    script.dispatcher.begin(script.now, script.now + Duration::from_secs(5), renew);
    script.pull();
    script.server_hello(B);
    assert_eq!(script.pull(), "dial a, wait 100");
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 100");
    script.lost(A);
    assert!(script.pull().starts_with("ask b silent 1@5"));
    assert_eq!(script.error_at_deadline(), Error::TimedOut);
}

#[test]
fn denial_has_one_reason_whether_or_not_the_node_explains_it() {
    use kvstore_protocol::client::users::AuthError;
    for (response, why) in [
        (ResponseBody::Denied("why".to_owned()), "why"),
        (ResponseBody::Error(AuthError::DENIED.into()), AuthError::UNEXPLAINED),
    ] {
        let mut script = Script::with_put_at_leader();
        script.respond(A, 10, response);
        assert_eq!(script.pull(), "failed");
        assert_eq!(script.error(), Rejection::Denied.error(why));
    }
}
