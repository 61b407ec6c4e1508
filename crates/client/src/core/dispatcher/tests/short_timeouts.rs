//! Tests how the election timeout in a server hello changes the hedge delays.

use super::*;

/// Returns a dispatcher with a put, whose dial of `node` took `dial_ms` and has ended with a server
/// hello that reports `election_timeout_ms`.
fn connected_to(node: usize, dial_ms: u64, election_timeout_ms: u32) -> Script {
    let mut script = Script { election_timeout_ms, ..Script::new(&[node]) };
    script.put();
    assert!(script.pull().ends_with("wait 100"), "the election timeout is not known yet");
    script.advance(dial_ms);
    script.server_hello(node);
    script
}

#[test]
fn put_reaches_the_followers_before_a_short_election_timeout_ends() {
    let mut script = connected_to(A, 0, 30);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 20");
    script.advance(20);
    assert_eq!(script.pull(), "dial b, dial c, wait 40");
    script.server_hello(B);
    assert!(script.pull().starts_with("put b seq 1 ack 1 silent 1@5"));
}

#[test]
fn dial_of_a_frozen_leader_is_hedged_before_a_short_election_timeout_ends() {
    let mut script = connected_to(B, 0, 30);
    assert_eq!(script.pull(), "dial a, wait 20");
    script.advance(20);
    assert!(script.pull().contains("put b seq 1 ack 1 silent 1@5"));
}

#[test]
fn hedge_delay_is_at_least_twice_the_round_trip() {
    assert_eq!(connected_to(A, 25, 30).pull(), "put a seq 1 ack 1, wait 75");
}

#[test]
fn hedge_delay_is_at_least_twice_the_latency_of_the_last_write() {
    let mut script = connected_to(A, 0, 30);
    script.pull();
    script.advance(18);
    script.written(A, 11, false);
    script.done();
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 54");
}

#[test]
fn no_election_timeout_moves_the_hedge_delay_out_of_its_range() {
    for (reported_ms, delay_ms, accepted_ms) in [
        (0, 100, None),
        (1, 10, Some(1)),
        (150, 100, Some(150)),
        (60_000, 100, Some(60_000)),
        (60_001, 100, None),
        (u32::MAX, 100, None),
    ] {
        let mut script = connected_to(A, 0, reported_ms);
        assert_eq!(script.pull(), format!("put a seq 1 ack 1, wait {delay_ms}"));
        assert_eq!(script.dispatcher.election_timeout(), accepted_ms.map(Duration::from_millis));
    }
}

#[test]
fn longest_election_timeout_of_the_connected_nodes_applies() {
    let mut script = connected_to(B, 0, 5_000);
    script.pull();
    script.election_timeout_ms = 30;
    script.server_hello(A);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 100");
    script.lost(B);
    assert_eq!(script.dispatcher.election_timeout(), Some(Duration::from_millis(30)));
}
