//! Tests of calls that wait for slow disks at the leader, node `a`.

use kvstore_core::types::LeaseId;

use super::*;

/// Delivers a server hello from `a`, and lets the calls that are then sent to it become overdue.
fn connect_and_wait(script: &mut Script) {
    script.server_hello_of(A, &[A]);
    script.pull();
    script.advance(100);
    script.pull();
}

/// Responds to the status request with which the dispatcher has checked `a`. Any response is a sign
/// of life.
fn respond_to_check(script: &mut Script) {
    assert_eq!(script.sent[A].as_ref().unwrap().body, RequestBody::Status);
    script.rejected(A, RequestError::busy(String::new()));
}

#[test]
fn overdue_calls_share_one_check_and_keep_their_connection_while_the_node_responds() {
    let mut script = Script::new(&[A]);
    script.put();
    script.put();
    script.pull();
    // The second connection must be checked although the last check of the first got no response.
    for _ in 0..2 {
        connect_and_wait(&mut script);
        for responds in [true, true, false] {
            script.advance(500);
            assert_eq!(script.pull(), format!("ask a, wait {}", script.now.as_millis() + 500));
            if responds {
                respond_to_check(&mut script);
            }
        }
        script.advance(500);
        assert!(script.pull().starts_with("close a, "));
    }
}

#[test]
fn call_that_a_responsive_leader_holds_does_not_report_a_missing_leader() {
    let mut script = Script::new(&[A]);
    let call = script.dispatcher.begin_write(
        script.now,
        Instant::from_millis(5_000),
        Script::operation(),
        None,
    );
    script.pull();
    script.server_hello_of(A, &[A, B]);
    script.pull();
    script.advance(100);
    script.pull();
    script.server_hello_of(B, &[A, B]);
    script.pull();
    script.redirect(B, 5, Some(A));
    script.pull();
    assert_eq!(script.dispatcher.blocking_error(call), Some(Error::NoLeader));
    respond_to_check(&mut script);
    assert_eq!(script.dispatcher.blocking_error(call), None);
}

#[test]
fn renewal_after_a_long_outage_has_time_for_a_slow_commit() {
    let mut script = Script::new(&[A]);
    script.dispatcher.keep_lease(LeaseId(7), Duration::from_secs(30), script.now);
    script.advance(60_000);
    script.pull();
    connect_and_wait(&mut script);
    assert_eq!(script.sent[A].as_ref().unwrap().time_left_ms, 15_000);
}
