//! Tests of finding the leader and failing over to the next one.

use std::assert_matches;

use super::*;

#[test]
fn first_write_learns_the_members_and_goes_to_the_leader() {
    let mut script = Script::new(&[B]);
    script.put();
    assert_eq!(script.pull(), "dial b, wait 12");
    script.server_hello(B);
    assert_eq!(script.pull(), "dial a, wait 100");
    script.server_hello(A);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 100");
    script.written(A, 11, false);
    let response = script.done();
    assert_eq!((response.node, response.attempts, response.cached), (NodeId(1), 1, false));
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 100", "the connection is reused");
}

#[test]
fn leader_reached_through_an_alias_gets_one_attempt() {
    let mut script = Script::new(&[B]);
    script.put();
    script.pull();
    script.server_hello_from(id(A), B, &[A, B, C]);
    assert_eq!(script.pull(), "put b seq 1 ack 1, wait 100");
    script.written(B, 11, false);
    script.done();
    script.put();
    assert_eq!(script.pull(), "put b seq 2 ack 2, wait 100");
}

#[test]
fn redirect_to_a_newer_leader_is_followed_with_the_same_write_id() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    script.put();
    script.pull();
    let name = script.identity(A);
    script.redirect(A, 6, Some(C));
    assert_eq!(script.pull(), "dial c, wait 100");
    (script.term, script.leader) = (6, Some(3));
    script.server_hello(C);
    assert_eq!(script.pull(), "put c seq 2 ack 2, wait 100");
    assert_eq!(script.identity(C), name);
}

#[test]
fn redirect_loop_costs_only_one_round() {
    let mut script = Script::with_put_at_leader();
    script.redirect(A, 5, Some(B));
    assert_eq!(script.pull(), "dial b, wait 100");
    script.server_hello(B);
    assert_eq!(script.pull(), "put b seq 1 ack 1, wait 100");
    script.redirect(B, 5, Some(A));
    assert_eq!(script.pull(), "dial c, wait 100", "a was already tried in this round");
    script.lost(C);
    let words = script.pull();
    let pause: u64 = words.strip_prefix("wait ").unwrap().parse().unwrap();
    assert!((2..=20).contains(&pause), "{words}");
    script.advance(20);
    assert!(script.pull().starts_with("put a seq 1 ack 1,"), "a new round starts");
}

#[test]
fn redirect_from_a_node_to_itself_is_ignored() {
    let mut script = Script::with_put_at_leader();
    script.redirect(A, 9, Some(A));
    assert_eq!(script.pull(), "dial b, wait 100");
}

#[test]
fn unresponsive_leader_is_reported_and_its_late_response_accepted() {
    let mut script = Script::with_put_at_leader();
    script.advance(99);
    assert_eq!(script.pull(), "wait 100");
    script.advance(1);
    assert_eq!(script.pull(), "dial b, dial c, wait 200");
    script.server_hello(C);
    assert_eq!(script.pull(), "put c seq 1 ack 1 silent 1@5, wait 200");
    assert_eq!(script.identity(C), script.identity(A));
    script.written(A, 11, false);
    assert_eq!(script.done().node, NodeId(1));
}

#[test]
fn maximum_term_does_not_panic_the_client() {
    let mut script = Script::new(&[A, B, C]);
    script.term = u64::MAX;
    script.put();
    script.pull();
    script.server_hello(A);
    script.pull();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    script.pull();
    script.written(B, 11, false);
    assert_eq!(script.done().node, NodeId(2), "node 2 is the leader, whatever its term");
}

#[test]
fn hedge_delay_is_twice_the_recent_leader_latency() {
    let mut script = Script::with_put_at_leader();
    script.advance(90);
    script.written(A, 11, false);
    script.done();
    // The average write latency is now 22.5 ms. Twice that is below the minimum hedge delay, so the
    // client still waits 100 ms for the leader.
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 190");
    script.advance(800);
    script.written(A, 12, false);
    script.done();
    // The average write latency is now 216.9 ms, so the client waits twice that long for the
    // leader.
    script.put();
    assert_eq!(script.pull(), "put a seq 3 ack 3, dial b, wait 990", "b is dialled as a spare");
    script.server_hello(B);
    assert_eq!(script.pull(), "wait 1323");
    for sequence in 4..12 {
        script.written(A, 9 + sequence, false);
        script.done();
        script.put();
        script.pull();
    }
    assert_eq!(script.pull(), "wait 990", "fast responses shorten the hedge delay again");
}

#[test]
fn only_known_node_without_a_leader_is_redialled_to_learn_members() {
    let mut script = Script::new(&[A]);
    script.leader = None;
    script.get(false);
    script.pull();
    script.server_hello_of(A, &[A]);
    assert!(script.pull().starts_with("ask a, "));
    script.rejected(A, RequestError::NoLeader);
    assert!(script.pull().starts_with("close a, wait "));
    script.advance(20);
    assert!(script.pull().starts_with("dial a, "));
    script.server_hello(A);
    assert!(script.pull().starts_with("dial b, "), "the client has learned the other members");
}

#[test]
fn followers_without_a_leader_are_retried_after_a_pause() {
    let mut script = Script::with_put_at_leader();
    script.advance(100);
    script.pull();
    script.server_hello(B);
    script.server_hello(C);
    assert_eq!(
        script.pull(),
        "put b seq 1 ack 1 silent 1@5, put c seq 1 ack 1 silent 1@5, wait 300"
    );
    script.advance(150);
    script.rejected(B, RequestError::NoLeader);
    script.rejected(C, RequestError::NoLeader);
    assert!(script.pull().starts_with("wait 2"));
    script.advance(20);
    let words = script.pull();
    assert!(
        words.starts_with("put b seq 1 ack 1 silent 1@5, put c seq 1 ack 1 silent 1@5,"),
        "{words}"
    );
    script.redirect(C, 6, Some(B));
    script.written(B, 12, false);
    assert_eq!(script.done().attempts, 5);
}

#[test]
fn broken_connection_triggers_fan_out_and_redial() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    assert_eq!(script.pull(), "dial b, dial c, dial a, wait 12");
    script.lost(A);
    script.server_hello(B);
    assert_eq!(script.pull(), "put b seq 1 ack 1 silent 1@5, wait 12");
    script.written(B, 11, false);
    assert_eq!(script.done().node, NodeId(2));
    script.put();
    assert!(script.pull().starts_with("put b seq 2 ack 2,"), "b is known to be the leader");
}

#[test]
fn leader_that_closed_the_connection_is_retried_in_the_same_round() {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    assert_eq!(script.pull(), "dial b, dial c, dial a, wait 12");
    script.server_hello(A);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 12");
    script.lost(A);
    assert!(!script.pull().contains("dial a"), "a is redialled only once per round");
}

/// Returns a dispatcher that has failed over from `a` to `b`. Later server hellos report `b` as the
/// leader in `term`.
fn after_a_failover_to_b(term: u64) -> Script {
    let mut script = Script::with_put_at_leader();
    script.lost(A);
    script.pull();
    script.server_hello(B);
    assert!(script.pull().starts_with("put b seq 1 ack 1 silent 1@5"));
    script.written(B, 11, false);
    script.done();
    (script.term, script.leader) = (term, Some(2));
    script
}

#[test]
fn second_failover_reports_the_second_leader_with_its_term() {
    for term in [6, 8] {
        let mut script = after_a_failover_to_b(term);
        script.put();
        script.pull();
        script.lost(B);
        script.pull();
        script.server_hello(C);
        let words = script.pull();
        let expected = format!("put c seq 2 ack 2 silent 2@{term},");
        assert!(
            words.starts_with(&expected),
            "the hello from c must not make b look like a new leader: {words}"
        );
    }
}

#[test]
fn late_response_from_an_old_leader_does_not_override_the_new_one() {
    let mut script = Script::with_put_at_leader();
    script.advance(100);
    script.pull();
    (script.term, script.leader) = (6, Some(3));
    script.server_hello(C);
    assert!(script.pull().starts_with("put c seq 1 ack 1,"));
    script.written(A, 11, false);
    script.done();
    script.put();
    assert!(script.pull().starts_with("put c seq 2 ack 2,"), "c leads in a later term");
}

#[test]
fn write_after_a_transfer_goes_to_the_new_leader() {
    let mut script = Script::with_put_at_leader();
    script.written(A, 11, false);
    script.done();
    script.transfer(B);
    assert!(script.pull().starts_with("ask a, "));
    script.respond(A, 11, ResponseBody::Transferred);
    script.done();
    script.put();
    assert!(script.pull().starts_with("dial b, "));
    (script.term, script.leader) = (6, Some(2));
    script.server_hello(B);
    assert!(script.pull().starts_with("put b seq 2 ack 2,"));
}

#[test]
fn failover_does_not_increase_the_hedge_delay() {
    for (leader, term) in [(1, 5), (2, 6)] {
        let mut script = Script::with_put_at_leader();
        script.lost(A);
        script.pull();
        [A, B, C].into_iter().for_each(|node| script.lost(node));
        script.pull();
        script.advance(900);
        script.pull();
        (script.leader, script.term) = (Some(leader), term);
        script.server_hello(B);
        assert!(script.pull().contains("put b seq 1"));
        [A, C].into_iter().for_each(|node| script.lost(node));
        script.written(B, 11, false);
        script.done();
        script.put();
        assert_eq!(
            script.pull(),
            "put b seq 2 ack 2, wait 1000",
            "the hedge delay is still 100 ms"
        );
    }
}

#[test]
fn partly_written_attempt_triggers_fan_out() {
    let mut script = Script::with_put_at_leader();
    script.not_sent(A);
    assert_eq!(script.pull(), "dial b, dial c, wait 100");
    script.lost(A);
    assert_eq!(script.pull(), "dial a, wait 12");
    script.server_hello(C);
    assert_eq!(script.pull(), "put c seq 1 ack 1 silent 1@5, wait 12");
}

/// Returns a dispatcher with a pending put, in which dialling the address of leader `a` reached
/// node `b` instead.
fn with_put_at_wrong_node() -> Script {
    let mut script = Script::new(&[A]);
    script.put();
    script.pull();
    script.server_hello_from(id(B), A, &[A]);
    script.pull();
    script.redirect(A, 5, Some(A));
    assert!(script.pull().starts_with("close a"));
    script
}

#[test]
fn leader_address_that_reached_a_follower_is_redialled() {
    let mut script = with_put_at_wrong_node();
    script.advance(50);
    assert!(script.pull().starts_with("dial a"));
    script.server_hello(A);
    assert!(script.pull().starts_with("put a"));
    script.written(A, 11, false);
    script.done();
}

#[test]
fn leader_address_that_always_reaches_a_follower_is_reported() {
    let error = with_put_at_wrong_node().error_at_deadline();
    assert_matches!(&error, Error::LeaderUnreachable { cause, .. }
            if cause == "another node responds at that address",
        "{error}");
}

/// Returns a dispatcher with a pending put whose only endpoint, `c`, is a load balancer that picked
/// node 2. Node 1 is the leader and cannot be dialled.
fn with_put_behind_a_balancer() -> Script {
    let mut script = Script::new(&[C]);
    script.put();
    script.pull();
    script.server_hello_from(id(B), C, &[A, B]);
    script.pull();
    script.lost(A);
    assert!(script.pull().starts_with("put c"));
    script.lost(B);
    script.redirect(C, 5, Some(A));
    assert!(script.pull().starts_with("close c"));
    script
}

#[test]
fn load_balancer_is_redialled_if_the_leader_is_unreachable() {
    let mut script = with_put_behind_a_balancer();
    script.advance(50);
    assert!(script.pull().contains("dial c"));
    script.server_hello_from(id(A), C, &[A, B]);
    assert!(script.pull().starts_with("put c"));
    script.written(C, 11, false);
    script.done();
}

#[test]
fn connection_to_a_load_balancer_is_closed_if_no_descriptor_is_left_for_the_leader() {
    const EMFILE: i32 = 24;
    let mut script = Script::new(&[C]);
    script.put();
    script.pull();
    script.server_hello_from(id(B), C, &[A, B]);
    script.pull();
    script.dispatcher.on_lost(
        script.now,
        script.links[A],
        &std::io::Error::from_raw_os_error(EMFILE),
    );
    assert!(script.pull().starts_with("put c"));
    script.lost(B);
    script.redirect(C, 5, Some(A));
    assert!(script.pull().starts_with("close c"));
}

#[test]
fn load_balancer_that_never_picks_the_leader_gives_leader_unreachable() {
    let error = with_put_behind_a_balancer().error_at_deadline();
    assert_matches!(&error, Error::LeaderUnreachable { address, .. } if address == "a:1",
        "{error}");
}
