//! Which node is asked, given up, and left.

use super::*;

#[test]
fn read_is_answered_by_the_first_endpoint_though_another_leads() {
    let mut script = Script::new(&[C, A]);
    script.get(false);
    assert_eq!(script.pull(), "dial c, wait 100");
    script.server_hello(C);
    assert_eq!(script.pull(), "ask c, wait 250");
    script.respond(C, 10, ResponseBody::Value(None));
    assert_eq!(script.done().node, NodeId(3));
}

#[test]
fn read_of_a_silent_node_is_asked_of_others_and_times_out_definitely() {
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
fn client_that_is_barred_says_so_once_nobody_is_left_who_may_let_it_in() {
    let mut script = Script::new(&[A, B, C]);
    script.put();
    assert_eq!(script.pull(), "dial a, wait 100");
    script.unauthenticated(A);
    assert_eq!(script.pull(), "dial b, wait 100");
    script.advance(100);
    assert_eq!(script.pull(), "dial c, wait 200", "b is silent");
    script.lost(C);
    assert_eq!(script.pull(), "wait 1000", "b may yet answer, and a would say the same again");
    script.advance(900);
    assert_eq!(script.pull(), "close b, failed");
    assert_eq!(script.error(), Error::Unauthenticated("a:1: revoked: ask for another".into()));
    script.put();
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("put a "), "somebody has acted");
}

#[test]
fn follower_that_bars_a_client_is_done_without_and_a_leader_that_does_ends_the_request() {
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
    assert!(script.pull().starts_with("dial c, "), "it may lead by now");
    script.lost(C);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::Unauthenticated("b:1: revoked: ask for another".into()));
}

#[test]
fn client_that_is_put_out_in_the_middle_of_a_write_leaves_it_in_doubt() {
    let mut script = Script::with_put_at_leader();
    script.unauthenticated(A);
    script.pull();
    for node in [B, C, A] {
        script.unauthenticated(node);
        script.pull();
    }
    let Error::Unknown { reason: UnknownReason::LaterRejection(why), .. } = script.error() else {
        panic!("it may have been applied")
    };
    assert!(why.contains("revoked"), "{why}");
}

#[test]
fn backup_for_which_one_disk_has_no_room_is_asked_of_the_others() {
    let no_space = || RequestError::NoSpace("the node's disk has no room for a snapshot".into());
    let mut script = Script::new(&[A]);
    let body = RequestBody::Backup { snapshot: None, offset: 0 };
    script.session.begin(script.now, script.now + Duration::from_secs(5), body);
    script.pull();
    script.server_hello(A);
    script.pull();
    script.rejected(A, no_space());
    assert!(script.pull().starts_with("dial b, "));
    script.server_hello(B);
    assert!(script.pull().starts_with("ask b, "));
    script.rejected(B, no_space());
    assert!(script.pull().starts_with("dial c, "));
    script.server_hello(C);
    script.pull();
    script.rejected(C, no_space());
    assert_eq!(script.pull(), "failed", "all of them were asked");
    assert_eq!(script.error().word(), "no_space");
}

#[test]
fn snapshot_that_no_node_takes_is_given_up_long_before_its_deadline() {
    let mut script = Script::new(&[A]);
    script.session.begin(script.now, script.now + Duration::from_secs(60), RequestBody::Snapshot);
    script.pull();
    script.lost(A);
    script.pull();
    script.advance(5_000);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::Unreachable("a:1: connection refused".into()));
}

#[test]
fn snapshot_that_a_node_is_at_is_waited_for() {
    let mut script = Script::new(&[A]);
    script.session.begin(script.now, script.now + Duration::from_secs(60), RequestBody::Snapshot);
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 5000");
    script.advance(5_000);
    assert_eq!(script.pull(), "wait 60000");
    script.rejected(A, RequestError::Busy("4 backups are under way".into()));
    script.pull();
    script.advance(10_000);
    assert!(script.pull().starts_with("ask a, "), "there may be a place by now");
}

#[test]
fn dial_that_lasts_does_not_hide_why_the_last_one_failed() {
    let mut script = Script::new(&[A]);
    script.get(false);
    script.pull();
    script.lost(A);
    script.pull();
    script.advance(4_850);
    assert_eq!(script.pull(), "dial a, wait 4950");
    script.advance(150);
    assert_eq!(script.pull(), "failed");
    assert_eq!(script.error(), Error::Unreachable("a:1: connection refused".into()));
}

#[test]
fn stale_read_never_leaves_the_given_endpoints() {
    let mut script = Script::new(&[C]);
    script.get(true);
    script.pull();
    script.server_hello(C);
    script.pull();
    script.lost(C);
    assert_eq!(script.pull(), "dial c, wait 100");
    script.lost(C);
    let words = script.pull();
    assert!(words.starts_with("wait ") && words != "wait 5000", "a pause, then c again: {words}");
}

#[test]
fn endpoint_that_swallows_the_dial_costs_a_little_once() {
    let mut script = Script::new(&[A, B]);
    script.get(false);
    assert_eq!(script.pull(), "dial a, wait 100");
    script.advance(100);
    assert_eq!(script.pull(), "dial b, wait 200");
    script.server_hello(B);
    script.pull();
    script.respond(B, 10, ResponseBody::Value(None));
    script.done();
    script.get(false);
    assert!(script.pull().starts_with("ask b,"), "a stands back now");
}

#[test]
fn all_nodes_refusing_are_dialled_in_rounds_with_short_pauses_until_the_deadline() {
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
    assert_eq!(script.now.as_millis(), 5_001, "the loop went one step on after the deadline");
    assert!(matches!(script.error(), Error::Unreachable(_)));
}

#[test]
fn connection_without_a_byte_is_given_up_and_dialled_anew() {
    let mut script = Script::new(&[A]);
    script.leader = None;
    script.get(true);
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 250");
    script.advance(250);
    assert_eq!(script.pull(), "wait 1250");
    script.advance(750);
    script.session.on_progress(script.now, script.links[A]);
    assert_eq!(script.pull(), "wait 2000", "bytes arrive, if slowly");
    script.advance(1_000);
    assert_eq!(script.pull(), "close a, dial a, wait 2100");
}

#[test]
fn new_id_is_born_when_it_is_made_however_old_the_welcome() {
    let mut script = Script::with_get_answered_by_the_only_node_given();
    script.advance(61_000);
    script.put();
    assert!(script.pull().starts_with("put a seq 1 ack 1"));
    assert!(matches!(script.identity(A).0, ClientId::Ephemeral { born: ClusterTime(1_061_000), .. }));
}

#[test]
fn new_id_is_made_of_the_latest_time_that_any_node_told() {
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
    let (ClientId::Ephemeral { born, .. }, _) = script.identity(A) else { panic!("an id of its own") };
    assert_eq!(born, ClusterTime(1_000_250), "node b had heard of no entry for long");
}

#[test]
fn id_made_of_the_time_of_a_node_that_knows_little_is_given_up_once_that_has_refused() {
    let no_cluster = RequestError::NoCluster("it waits to be let in".to_owned());
    let let_in = RequestError::NotLeader { term: Term(5), leader: None };
    for error in [no_cluster, let_in] {
        let mut script = Script::new(&[A, B]);
        script.put();
        script.pull();
        let reported = std::mem::replace(&mut script.cluster_time, 0);
        script.server_hello(A);
        assert!(script.pull().starts_with("put a seq 1"));
        assert!(matches!(script.identity(A).0, ClientId::Ephemeral { born: ClusterTime(0), .. }));
        script.rejected(A, error);
        script.pull();
        script.cluster_time = reported;
        script.server_hello(B);
        assert!(script.pull().starts_with("put b seq 1"));
        assert!(
            matches!(script.identity(B).0, ClientId::Ephemeral { born, .. } if born == ClusterTime(reported))
        );
    }
}

#[test]
fn node_of_another_cluster_or_of_none_is_not_talked_to() {
    for cluster in [Some(2), None] {
        let mut script = Script::with_put_at_leader();
        script.lost(A);
        script.pull();
        script.cluster = cluster;
        script.server_hello(B);
        assert!(script.pull().starts_with("close b, wait"), "{cluster:?}");
    }
}

/// A put was sent to node `a`, whose welcome named no cluster.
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
fn connection_whose_welcome_named_no_cluster_is_closed_after_one_answer() {
    let mut error = with_put_at_an_empty_node();
    error.rejected(A, RequestError::NoCluster("not invited".into()));
    assert_eq!(error.pull(), "close a, dial b, wait 100");
    let mut bootstrapped_meanwhile = with_put_at_an_empty_node();
    bootstrapped_meanwhile.written(A, 11, false);
    assert_eq!(bootstrapped_meanwhile.pull(), "close a, done");
}

#[test]
fn late_answer_of_a_node_that_named_no_cluster_is_ignored_once_another_has_named_one() {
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
fn stale_read_of_a_node_that_was_emptied_since_the_last_one_fails_at_once() {
    let mut script = Script::with_get_answered_by_the_only_node_given();
    script.lost(A);
    script.get(true);
    script.pull();
    script.cluster = None;
    script.server_hello(A);
    assert_eq!(script.pull(), "close a, failed");
    assert!(matches!(script.error(), Error::NoCluster(_)));
}

#[test]
fn members_are_kept_though_a_node_that_restarted_does_not_know_where_they_are() {
    let mut script = Script::with_get_answered_by_the_only_node_given();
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
fn words_of_an_old_connection_are_not_listened_to() {
    let mut script = Script::with_put_at_leader();
    let old = script.links[A];
    script.lost(A);
    script.pull();
    let id = script.sent[A].as_ref().unwrap().id;
    let body = ResponseBody::Error(RequestError::NoLeader);
    script.session.on_response(script.now, old, Response { id, revision: Revision(99), body });
    script.session.on_lost(script.now, old, "again");
    assert!(script.pull().starts_with("wait 100"), "the new dial goes on");
}

#[test]
fn answer_to_another_question_leaves_a_write_in_doubt() {
    let mut script = Script::with_put_at_leader();
    script.respond(A, 11, ResponseBody::Transferred);
    assert!(script.pull().starts_with("close a, dial"));
    assert!(!script.error_at_deadline().is_definite());
}

#[test]
fn farewell_closes_the_session_once_everything_is_answered() {
    let mut script = Script::with_put_at_leader();
    assert!(script.session.farewell().is_none(), "a request is under way");
    script.written(A, 11, false);
    script.done();
    let client = script.identity(A).0;
    let (link, request) = script.session.farewell().expect("there is a session");
    let operation = Operation::CloseSession { client: client.clone() };
    let farewell = Write { client, sequence: Sequence(2), acknowledged: Sequence(2), operation };
    assert_eq!((link, request.body), (script.links[A], RequestBody::Write(farewell)));
    assert!(script.session.farewell().is_none(), "it is said once");
}

#[test]
fn farewell_is_left_unsaid_while_a_copy_may_still_arrive() {
    let mut script = Script::with_put_answered_and_a_copy_on_its_way();
    assert!(script.session.farewell().is_none(), "the copy at b would open the session again");
    script.rejected(B, RequestError::NoLeader);
    assert!(script.session.farewell().is_some(), "that copy is dead now");
}

#[test]
fn farewell_is_said_where_the_copy_was_answered_while_something_else_was_asked() {
    let mut script = Script::with_put_answered_and_a_copy_on_its_way();
    script.get(false);
    assert!(script.pull().starts_with("ask a"));
    script.written(B, 11, true);
    script.respond(A, 11, ResponseBody::Value(None));
    script.done();
    assert!(script.session.farewell().is_some());
}

#[test]
fn answer_over_another_connection_than_its_request_is_no_answer() {
    let mut script = Script::with_put_at_leader();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    let id = script.sent[A].as_ref().unwrap().id;
    let body = ResponseBody::Written { outcome: Outcome::Done, cached: false };
    script.session.on_response(script.now, script.links[B], Response { id, revision: Revision(11), body });
    assert!(script.pull().starts_with("put b"), "the write goes on");
    script.written(A, 12, false);
    assert_eq!(script.done().revision, Revision(12));
}

#[test]
fn farewell_is_said_once_a_copy_has_its_result() {
    let mut script = Script::with_put_answered_and_a_copy_on_its_way();
    script.written(B, 11, true);
    assert!(script.session.farewell().is_some(), "its session holds nothing any more that somebody may want");
}

#[test]
fn farewell_is_said_once_a_copy_is_known_not_to_have_left() {
    let mut script = Script::with_put_answered_and_a_copy_on_its_way();
    script.not_sent(B);
    assert!(script.session.farewell().is_some());
}

#[test]
fn farewell_is_left_unsaid_after_a_copy_was_lost() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.written(B, 11, false);
    script.done();
    assert!(script.session.farewell().is_none());
}

#[test]
fn farewell_of_a_client_that_wrote_nothing_is_nothing() {
    let mut script = Script::new(&[A]);
    script.put_as("billing", 1);
    script.pull();
    script.server_hello(A);
    script.pull();
    script.written(A, 11, false);
    script.done();
    assert!(script.session.farewell().is_none(), "named sessions stay");
}

#[test]
fn dial_that_outlasts_its_request_is_given_up_once() {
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
    assert_eq!(script.pull(), format!("close a, wait {}", Instant::MAX.as_millis()));
}

#[test]
fn write_that_was_refused_is_not_sent_again_at_the_last_moment() {
    for (left_ms, is_sent_again) in [(200, true), (99, false)] {
        let mut script = Script::new(&[A]);
        script.put();
        script.pull();
        script.advance(5_000 - left_ms);
        script.server_hello(A);
        assert!(script.pull().contains("put a"), "a first copy is sent however late it is");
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
fn write_with_little_time_is_sent_again_all_the_same() {
    let mut script = Script::new(&[A]);
    script.session.begin_write(script.now, script.now + Duration::from_millis(90), Script::operation(), None);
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
fn client_that_goes_on_connects_to_the_others_and_can_ask_them_at_once_when_the_leader_dies() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    for (node, name, pause) in [(B, "b", 1_000), (C, "c", 2_000)] {
        script.advance(pause);
        script.put();
        let words = script.pull();
        assert!(words.starts_with("put a ") && words.contains(&format!(", dial {name}, wait")), "{words}");
        script.server_hello(node);
        script.written(A, 11, false);
        script.done();
    }
    script.put();
    script.pull();
    script.lost(A);
    let words = script.pull();
    assert!(words.starts_with("put b seq 4 ack 4 silent 1@5, put c seq 4 ack 4 silent 1@5, "), "{words}");
}

#[test]
fn client_that_ends_soon_connects_to_nobody_whom_it_does_not_ask() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    script.advance(499);
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 599");
}
