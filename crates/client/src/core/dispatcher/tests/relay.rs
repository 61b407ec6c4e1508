//! Tests of a dispatcher that relies on node `b` to relay its requests to the leader, node `a`.

use super::*;

fn with_put_at_follower() -> Script {
    let mut script = Script::new(&[B]);
    script.dispatcher.rely_on_relay();
    script.put();
    script.pull();
    script.server_hello(B);
    assert_eq!(script.pull(), "put b seq 1 ack 1, wait 200");
    script
}

#[test]
fn leader_change_causes_an_immediate_retry_on_the_same_connection() {
    let leader = Some(MemberAddress { id: id(C), address: NAMES[C].into() });
    let redirect = RequestError::NotLeader { term: Term(6), leader };
    for error in [RequestError::LeadershipLost, RequestError::NoLeader, redirect] {
        let mut script = with_put_at_follower();
        script.rejected(B, error);
        assert_eq!(script.pull(), "put b seq 1 ack 1, wait 200");
        script.written(B, 11, false);
        assert_eq!(script.done().node, id(B));
    }
}

/// A quarantined node rejects every request immediately, until it is repaired.
#[test]
fn repeated_rejections_cause_pauses() {
    let mut script = with_put_at_follower();
    for _ in 0..100 {
        script.redirect(B, 5, Some(A));
        assert!(script.pull().starts_with("put b seq 1 ack 1, wait "));
        script.redirect(B, 5, Some(A));
        assert!(script.pull().starts_with("wait "));
        script.advance(20);
        assert!(script.pull().starts_with("put b seq 1 ack 1, wait "));
    }
}

#[test]
fn read_keeps_its_connection_while_a_lagging_node_responds_to_checks() {
    let mut script = with_put_at_follower();
    script.written(B, 11, false);
    script.done();
    script.get(false);
    script.pull();
    script.advance(250);
    script.pull();
    for _ in 0..4 {
        script.advance(500);
        assert!(script.pull().starts_with("ask b, wait "));
        assert_eq!(script.sent[B].as_ref().unwrap().body, RequestBody::Status);
        script.rejected(B, RequestError::busy(String::new()));
    }
}

/// A new connection would lead to the same node, which would have to create every watch again.
#[test]
fn local_node_keeps_its_connection_while_it_pauses() {
    for (is_local, is_closed) in [(false, true), (true, false)] {
        let mut script = with_put_at_follower();
        if is_local {
            script.dispatcher.use_local_node();
        }
        // The put reaches its deadline meanwhile, and abandons its attempt.
        let mut steps = (0..30).map(|_| {
            script.advance(500);
            script.pull()
        });
        assert_eq!(steps.any(|actions| actions.contains("close b")), is_closed);
    }
}
