//! Tests of which node a dispatcher tries, when it drops a connection, and when it closes its
//! ephemeral dispatcher.

use std::assert_matches;

use kvstore_protocol::client::ExportStep;

use super::*;
use crate::core::{ConnectFailure, Rejection};

fn failure(address: &str, cause: &str) -> ConnectFailure {
    ConnectFailure { address: address.into(), cause: cause.into(), absence: None }
}

#[test]
fn read_goes_to_the_first_endpoint_even_if_it_is_a_follower() {
    let mut script = Script::new(&[C, A]);
    script.get(false);
    assert_eq!(script.pull(), "dial c, wait 12");
    script.server_hello(C);
    assert_eq!(script.pull(), "ask c, wait 100");
    script.respond(C, 10, ResponseBody::Value(None));
    assert_eq!(script.done().node, NodeId(3));
}

#[test]
fn read_from_an_unresponsive_node_fans_out_and_times_out() {
    let mut script = Script::new(&[C]);
    script.get(false);
    script.pull();
    script.server_hello(C);
    script.pull();
    script.advance(250);
    assert_eq!(script.pull(), "dial a, dial b, wait 350");
    assert_eq!(script.error_at_deadline(), Error::TimedOut);
}

#[test]
fn authentication_error_is_reported_once_no_other_node_is_left() {
    let mut script = Script::new(&[A, B, C]);
    script.put();
    assert_eq!(script.pull(), "dial a, wait 12");
    script.unauthenticated(A);
    assert_eq!(script.pull(), "dial b, wait 12");
    script.advance(100);
    assert_eq!(script.pull(), "dial c, wait 112", "b is unresponsive");
    script.lost(C);
    assert_eq!(
        script.pull(),
        "wait 1000",
        "b may still respond, and a would reject the client again"
    );
    script.advance(900);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::Unauthenticated(failure("a:1", "revoked: ask for another")));
    script.put();
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("put a "), "the certificate problem has been fixed");
}

#[test]
fn authentication_error_is_fatal_from_the_leader_but_not_a_follower() {
    let mut script = Script::with_put_at_leader();
    script.redirect(A, 6, None);
    assert!(script.pull().starts_with("dial b, "));
    script.unauthenticated(B);
    assert!(script.pull().starts_with("dial c, "));
    script.lost(C);
    assert!(script.pull().starts_with("wait "), "a new round begins soon");
    assert_eq!(script.error_at_deadline(), Error::NoLeader);

    let mut script = Script::with_put_at_leader();
    script.redirect(A, 6, Some(B));
    assert_eq!(script.pull(), "dial b, wait 100");
    script.unauthenticated(B);
    assert!(script.pull().starts_with("dial c, "), "c may be the leader by now");
    script.lost(C);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::Unauthenticated(failure("b:1", "revoked: ask for another")));
}

#[test]
fn revocation_during_a_write_makes_its_outcome_unknown() {
    let mut script = Script::with_put_at_leader();
    script.unauthenticated(A);
    script.pull();
    for node in [B, C, A] {
        script.unauthenticated(node);
        script.pull();
    }
    let Error::Unknown { reason: UnknownReason::LaterRejection(why), .. } = script.error() else {
        panic!("the write may have been applied, so its outcome must be unknown")
    };
    assert_matches!(&*why, Error::Unauthenticated(failure) if failure.cause.contains("revoked"),
        "{why}");
}

#[test]
fn backup_continues_only_on_its_node_and_fails_early_if_that_is_dead() {
    let mut script = with_export_begun();
    let export =
        kvstore_protocol::client::ExportId { node: NodeId(1), index: LogIndex(7), number: 0 };
    script.respond(
        A,
        7,
        ResponseBody::ExportChunk { export, remaining_bytes: 90, chunk: vec![0; 9].into() },
    );
    script.done();
    let body = RequestBody::Export(ExportStep::Read { export, offset: 9 });
    script.dispatcher.begin(script.now, script.now + Duration::from_secs(600), body);
    assert!(script.pull().starts_with("ask a, "));
    script.lost(A);
    let words = script.pull();
    assert!(!words.contains("dial b") && !words.contains("dial c"), "{words}");
    script.now += TAKEN_WITHIN;
    assert!(script.pull().contains("failed"));
}

#[test]
fn snapshot_that_no_node_accepts_fails_before_its_deadline() {
    let mut script = Script::new(&[A]);
    script.dispatcher.begin(
        script.now,
        script.now + Duration::from_secs(60),
        RequestBody::Snapshot,
    );
    script.pull();
    script.lost(A);
    script.pull();
    script.advance(5_000);
    assert_eq!(script.pull(), "failed");
    assert_eq!(
        script.error(),
        Error::Unreachable { failures: vec![failure("a:1", "connection refused")] }
    );
}

#[test]
fn snapshot_in_progress_is_awaited_until_the_deadline() {
    let mut script = Script::new(&[A]);
    script.dispatcher.begin(
        script.now,
        script.now + Duration::from_secs(60),
        RequestBody::Snapshot,
    );
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 5000");
    script.advance(5_000);
    assert_eq!(script.pull(), "wait 60000");
    script.rejected(A, RequestError::busy("4 backups are in progress"));
    script.pull();
    script.advance(10_000);
    assert!(script.pull().starts_with("ask a, "), "the node may have capacity by now");
}

/// Returns a dispatcher that has asked node `a` to begin an export.
fn with_export_begun() -> Script {
    let mut script = Script::new(&[A, B, C]);
    let body = RequestBody::Export(ExportStep::Begin);
    script.dispatcher.begin(script.now, script.now + Duration::from_secs(120), body);
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("ask a, "));
    script
}

#[test]
fn export_begins_on_the_next_node_if_one_is_busy() {
    let mut script = with_export_begun();
    script.rejected(A, RequestError::busy("4 exports"));
    assert!(script.pull().starts_with("dial b, "));
    script.server_hello(B);
    assert!(script.pull().starts_with("ask b, "));
}

#[test]
fn slow_export_is_hedged_but_its_connection_stays_open() {
    let mut script = with_export_begun();
    script.now += EXPORT_HEDGE_DELAY;
    assert!(script.pull().contains("dial b"));
    script.server_hello(B);
    assert!(script.pull().contains("ask b"));
    script.advance(60_000);
    let words = script.pull();
    assert!(!words.contains("close a") && !words.contains("close b"), "{words}");
}

#[test]
fn slow_dial_keeps_the_previous_dial_error() {
    let mut script = Script::new(&[A]);
    script.get(false);
    script.pull();
    script.lost(A);
    script.pull();
    script.advance(4_850);
    assert_eq!(script.pull(), "dial a, wait 4862");
    script.advance(150);
    assert_eq!(script.pull(), "failed");
    assert_eq!(
        script.error(),
        Error::Unreachable { failures: vec![failure("a:1", "connection refused")] }
    );
}

#[test]
fn stale_read_never_leaves_the_given_endpoints() {
    let mut script = Script::new(&[C]);
    script.get(true);
    script.pull();
    script.server_hello(C);
    script.pull();
    script.lost(C);
    assert_eq!(script.pull(), "dial c, wait 12");
    script.lost(C);
    let words = script.pull();
    assert!(words.starts_with("wait ") && words != "wait 5000", "a pause, then c again: {words}");
}

#[test]
fn endpoint_that_ignores_dials_delays_only_the_first_request() {
    let mut script = Script::new(&[A, B]);
    script.get(false);
    assert_eq!(script.pull(), "dial a, wait 12");
    script.advance(100);
    assert_eq!(script.pull(), "dial b, wait 112");
    script.server_hello(B);
    script.pull();
    script.respond(B, 10, ResponseBody::Value(None));
    script.done();
    script.get(false);
    assert!(script.pull().starts_with("ask b,"), "a is demoted now");
}

#[test]
fn refused_dials_are_retried_with_short_pauses_until_the_deadline() {
    let mut script = Script::new(&[A]);
    script.put();
    let mut dials = 0;
    while script.result.is_none() {
        if script.pull().contains("dial a") {
            dials += 1;
            script.lost(A);
        }
        script.advance(1);
    }
    assert!((5_000 / 22..5_000 / 2).contains(&dials), "{dials} dials in 5 seconds");
    assert_eq!(script.now.as_millis(), 5_001, "the loop advances once more after the deadline");
    assert_matches!(script.error(), Error::Unreachable { .. });
}

#[test]
fn stalled_connection_is_closed_and_redialled() {
    let mut script = Script::new(&[A]);
    script.leader = None;
    script.get(true);
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 100");
    script.advance(250);
    assert_eq!(script.pull(), "wait 1100");
    script.advance(750);
    script.dispatcher.on_progress(script.now, script.links[A], None);
    script.advance(250);
    assert_eq!(script.pull(), "wait 2000", "slow progress postpones the timeout");
    script.advance(750);
    assert_eq!(script.pull(), "close a, dial a, wait 2012");
}

#[test]
fn new_id_uses_the_current_time_even_after_an_old_server_hello() {
    let mut script = Script::with_get_served_by_the_only_endpoint();
    script.advance(61_000);
    script.put();
    assert!(script.pull().starts_with("put a seq 1 ack 1"));
    assert_matches!(script.identity(A).0, ClientId::Ephemeral { born: ClusterTime(1_061_000), .. });
}

#[test]
fn new_id_uses_the_latest_time_that_any_node_reported() {
    let mut script = Script::new(&[A, B]);
    script.get(false);
    script.pull();
    script.server_hello(A);
    script.cluster_time -= 900_000;
    script.pull();
    script.advance(250);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.respond(A, 10, ResponseBody::Value(None));
    script.done();
    script.put();
    script.pull();
    let (ClientId::Ephemeral { born, .. }, _) = script.identity(A) else {
        panic!("expected an ephemeral id")
    };
    assert_eq!(born, ClusterTime(1_000_250), "the older cluster time of node b is ignored");
}

#[test]
fn id_from_a_lagging_nodes_time_is_replaced_after_a_rejection() {
    let no_cluster = RequestError::NoCluster("it waits to be let in".to_owned());
    let let_in = RequestError::NotLeader { term: Term(5), leader: None };
    for error in [no_cluster, let_in] {
        let mut script = Script::new(&[A, B]);
        script.put();
        script.pull();
        let reported = std::mem::replace(&mut script.cluster_time, 0);
        script.server_hello(A);
        assert!(script.pull().starts_with("put a seq 1"));
        assert_matches!(script.identity(A).0, ClientId::Ephemeral { born: ClusterTime(0), .. });
        script.rejected(A, error);
        script.pull();
        script.cluster_time = reported;
        script.server_hello(B);
        assert!(script.pull().starts_with("put b seq 1"));
        assert_matches!(script.identity(B).0,
            ClientId::Ephemeral { born, .. } if born == ClusterTime(reported));
    }
}

#[test]
fn node_outside_the_cluster_is_disconnected() {
    for cluster in [Some(2), None] {
        let mut script = Script::with_put_at_leader();
        script.lost(A);
        script.pull();
        script.cluster = cluster;
        script.server_hello(B);
        assert!(script.pull().starts_with("close b, wait"), "{cluster:?}");
    }
}

/// Returns a dispatcher that has sent a put to node `a`, whose server hello named no cluster.
fn with_put_at_an_empty_node() -> Script {
    let mut script = Script::new(&[A, B]);
    script.put();
    script.pull();
    (script.cluster, script.leader) = (None, None);
    script.server_hello_of(A, &[]);
    assert!(script.pull().starts_with("put a"));
    script
}

#[test]
fn connection_without_a_cluster_is_closed_after_one_response() {
    let mut error = with_put_at_an_empty_node();
    error.rejected(A, RequestError::NoCluster("not invited".into()));
    assert_eq!(error.pull(), "close a, dial b, wait 12");
    let mut bootstrapped_meanwhile = with_put_at_an_empty_node();
    bootstrapped_meanwhile.written(A, 11, false);
    assert_eq!(bootstrapped_meanwhile.pull(), "close a, done");
}

#[test]
fn late_response_from_a_node_without_a_cluster_is_ignored() {
    let mut script = with_put_at_an_empty_node();
    script.advance(500);
    script.pull();
    (script.cluster, script.leader) = (Some(1), Some(2));
    script.server_hello_of(B, &[A, B]);
    script.written(A, 99, false);
    assert!(script.pull().starts_with("close a, put b"));
    script.written(B, 11, false);
    assert_eq!(script.done().revision, Revision(11));
}

#[test]
fn stale_read_from_a_wiped_node_fails_immediately() {
    let mut script = Script::with_get_served_by_the_only_endpoint();
    script.lost(A);
    script.get(true);
    script.pull();
    script.cluster = None;
    script.server_hello(A);
    assert_eq!(script.pull(), "close a, failed");
    assert_matches!(
        script.error(),
        Error::Rejected { reason: Rejection::NoCluster, is_empty_node: true, .. }
    );
}

#[test]
fn member_addresses_are_kept_when_a_restarted_node_omits_them() {
    let mut script = Script::with_get_served_by_the_only_endpoint();
    script.lost(A);
    script.leader = None;
    script.get(false);
    assert!(script.pull().starts_with("dial a, "));
    script.server_hello_of(A, &[A]);
    assert!(script.pull().starts_with("ask a, "));
    script.rejected(A, RequestError::NoLeader);
    assert!(script.pull().starts_with("dial b, "), "b and c were learned before");
}

#[test]
fn events_from_an_old_connection_are_ignored() {
    let mut script = Script::with_put_at_leader();
    let old = script.links[A];
    script.lost(A);
    script.pull();
    let id = script.sent[A].as_ref().unwrap().id;
    let body = ResponseBody::Error(RequestError::NoLeader);
    script.dispatcher.on_response(
        script.now,
        old,
        Response { id, revision: Revision(99), index: LogIndex(50), term: Term(3), body },
    );
    script.dispatcher.on_lost(script.now, old, "again");
    assert!(script.pull().starts_with("wait 12"), "the new dial is unaffected");
}

#[test]
fn mismatched_response_makes_the_outcome_unknown() {
    let mut script = Script::with_put_at_leader();
    script.respond(A, 11, ResponseBody::Transferred);
    assert!(script.pull().starts_with("close a, dial"));
    assert!(!script.error_at_deadline().is_definite());
}

#[test]
fn session_is_closed_once_all_attempts_have_responses() {
    let mut script = Script::with_put_at_leader();
    assert!(script.dispatcher.close_request().is_none(), "a request is in progress");
    script.written(A, 11, false);
    script.done();
    let client = script.identity(A).0;
    let (link, request) = script.dispatcher.close_request().expect("a dispatcher is open");
    let operation = Operation::CloseSession { client: client.clone() };
    let close_request =
        Write { client, sequence: Sequence(2), acknowledged: Sequence(2), operation };
    assert_eq!((link, request.body), (script.links[A], RequestBody::Write(close_request)));
    assert!(script.dispatcher.close_request().is_none(), "the dispatcher is closed only once");
}

#[test]
fn session_is_not_closed_while_an_attempt_is_in_flight() {
    let mut script = Script::with_put_done_and_an_attempt_in_flight();
    assert!(
        script.dispatcher.close_request().is_none(),
        "the attempt at b could reopen the dispatcher"
    );
    script.rejected(B, RequestError::NoLeader);
    assert!(
        script.dispatcher.close_request().is_some(),
        "the attempt at b can no longer be applied"
    );
}

#[test]
fn session_is_closed_after_a_late_response_during_another_request() {
    let mut script = Script::with_put_done_and_an_attempt_in_flight();
    script.get(false);
    assert!(script.pull().starts_with("ask a"));
    script.written(B, 11, true);
    script.respond(A, 11, ResponseBody::Value(None));
    script.done();
    assert!(script.dispatcher.close_request().is_some());
}

#[test]
fn response_on_the_wrong_connection_is_ignored() {
    let mut script = Script::with_put_at_leader();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    let id = script.sent[A].as_ref().unwrap().id;
    let body = ResponseBody::Written { outcome: Outcome::Done, cached: false };
    script.dispatcher.on_response(
        script.now,
        script.links[B],
        Response { id, revision: Revision(11), index: LogIndex(50), term: Term(3), body },
    );
    assert!(script.pull().starts_with("put b"), "the write is still in progress");
    script.written(A, 12, false);
    assert_eq!(script.done().revision, Revision(12));
}

#[test]
fn session_is_closed_once_a_late_attempt_succeeds() {
    let mut script = Script::with_put_done_and_an_attempt_in_flight();
    script.written(B, 11, true);
    assert!(
        script.dispatcher.close_request().is_some(),
        "no attempt needs the cached results any more"
    );
}

#[test]
fn session_is_closed_once_an_attempt_is_known_to_be_unsent() {
    let mut script = Script::with_put_done_and_an_attempt_in_flight();
    script.not_sent(B);
    assert!(script.dispatcher.close_request().is_some());
}

#[test]
fn session_is_not_closed_after_an_attempt_was_lost() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.written(B, 11, false);
    script.done();
    assert!(script.dispatcher.close_request().is_none());
}

#[test]
fn named_session_is_not_closed_automatically() {
    let mut script = Script::new(&[A]);
    script.put_as("billing", 1);
    script.pull();
    script.server_hello(A);
    script.pull();
    script.written(A, 11, false);
    script.done();
    assert!(script.dispatcher.close_request().is_none(), "named sessions stay open");
}

#[test]
fn dial_that_outlasts_its_request_is_closed_once() {
    let mut script = Script::new(&[A, B]);
    script.get(false);
    script.pull();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.respond(B, 10, ResponseBody::Value(None));
    script.done();
    script.advance(900);
    assert_eq!(script.pull(), "wait 1100");
    script.advance(100);
    assert_eq!(script.pull(), "wait 12000");
    script.advance(10_900);
    assert_eq!(script.pull(), "close a, wait 12100");
    script.advance(100);
    assert_eq!(script.pull(), format!("close c, wait {}", Instant::MAX.as_millis()));
}

#[test]
fn rejected_write_is_not_retried_near_its_deadline() {
    for (left_ms, is_sent_again) in [(200, true), (99, false)] {
        let mut script = Script::new(&[A]);
        script.put();
        script.pull();
        script.advance(5_000 - left_ms);
        script.server_hello(A);
        assert!(script.pull().contains("put a"), "the first attempt is sent however late it is");
        script.rejected(A, RequestError::NoLeader);
        for node in [B, C] {
            script.pull();
            script.lost(node);
        }
        script.pull();
        script.advance(21);
        assert_eq!(script.pull().contains("put a"), is_sent_again, "{left_ms} ms left");
    }
}

#[test]
fn write_with_a_short_timeout_is_still_retried() {
    let mut script = Script::new(&[A]);
    script.dispatcher.begin_write(
        script.now,
        script.now + Duration::from_millis(90),
        Script::operation(),
        None,
    );
    script.pull();
    script.server_hello(A);
    script.pull();
    script.rejected(A, RequestError::NoLeader);
    for node in [B, C] {
        script.pull();
        script.lost(node);
    }
    script.pull();
    script.advance(21);
    assert!(script.pull().contains("put a"), "69 of its 90 ms are left");
}

#[test]
fn long_lived_client_uses_spare_connections_in_a_failover() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    for (node, name, pause) in [(B, "b", 1_000), (C, "c", 2_000)] {
        script.advance(pause);
        script.put();
        let words = script.pull();
        assert!(
            words.starts_with("put a ") && words.contains(&format!(", dial {name}, wait")),
            "{words}"
        );
        script.server_hello(node);
        script.written(A, 11, false);
        script.done();
    }
    script.put();
    script.pull();
    script.lost(A);
    let words = script.pull();
    assert!(
        words.starts_with("put b seq 4 ack 4 silent 1@5, put c seq 4 ack 4 silent 1@5, "),
        "{words}"
    );
}

#[test]
fn short_lived_client_opens_no_spare_connections() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    script.advance(499);
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 599");
}

#[test]
fn proxy_keeps_dialling_a_member_that_is_down_for_an_hour() {
    let mut script = Script::new(&[A, B, C]);
    script.dispatcher.become_proxy(None);
    script.put();
    script.pull();
    script.server_hello(A);
    let mut dialled_at = script.now;
    while script.now < Instant::ZERO + Duration::from_secs(3_600) {
        let words = script.pull();
        if words.contains("dial b") {
            script.server_hello(B);
        }
        if words.contains("dial c") {
            script.lost(C);
            dialled_at = script.now;
        }
        assert!(
            script.now.since(dialled_at) <= Duration::from_secs(7),
            "no dial since {dialled_at:?}"
        );
        script.written(A, 11, false);
        script.done();
        script.advance(250);
        script.put();
    }
}
