//! Tests how the hedge delay follows the measured latencies and the nodes' election timeout.

use super::*;

/// Returns a dispatcher with a put, whose dial of `node` took `dial_ms` and has ended with a server
/// hello that reports `election_timeout_ms`.
fn connected_to(node: usize, dial_ms: u64, election_timeout_ms: u32) -> Script {
    let mut script = Script { election_timeout_ms, ..Script::new(&[node]) };
    script.put();
    assert!(script.pull().ends_with("wait 12"), "nothing has been measured yet");
    script.advance(dial_ms);
    script.server_hello(node);
    script
}

/// Returns after how many milliseconds a put is hedged, or starts a leader probe, if it follows puts
/// with these latencies.
fn delay_after(election_timeout_ms: u32, latencies_ms: &[u64]) -> u64 {
    let mut script = connected_to(A, 0, election_timeout_ms);
    for (revision, latency_ms) in (11..).zip(latencies_ms) {
        script.pull();
        script.advance(*latency_ms);
        script.written(A, revision, false);
        script.done();
        script.put();
    }
    let actions = script.pull();
    let (_, until) = actions.rsplit_once("wait ").expect("the put waits");
    until.parse::<u64>().expect("a time") - script.now.as_millis()
}

/// Returns a dispatcher whose second put has just started a probe of a leader that used to be quick.
fn with_probe() -> Script {
    let mut script = connected_to(A, 0, 150);
    script.pull();
    script.written(A, 11, false);
    script.done();
    script.put();
    assert_eq!(script.pull(), "put a seq 2 ack 2, wait 2");
    script.advance(2);
    assert_eq!(script.pull(), "ask a, wait 4");
    script
}

#[test]
fn probe_reports_a_frozen_leader_long_before_the_put_is_repeated() {
    let mut script = with_probe();
    script.advance(2);
    assert_eq!(script.pull(), "dial b, dial c, wait 16");
    script.server_hello(B);
    script.pull();
    let probe = script.sent[B].clone().expect("the follower got a request");
    assert_eq!(probe.body, RequestBody::Members);
    assert_eq!(probe.options.unresponsive_leader.map(|leader| leader.id), Some(NodeId(1)));
}

#[test]
fn slow_commit_reaches_no_follower_early_if_the_leader_responds_to_the_probe() {
    let mut script = with_probe();
    script.rejected(A, RequestError::Unsupported("any response will do".into()));
    assert_eq!(script.pull(), "wait 100");
}

#[test]
fn read_of_one_key_is_hedged_by_the_same_rule() {
    let mut script = Script { election_timeout_ms: 150, ..Script::new(&[A, B]) };
    script.get(false);
    script.pull();
    script.server_hello(A);
    assert_eq!(script.pull(), "ask a, wait 12");
    script.respond(A, 10, ResponseBody::Value(None));
    script.done();
    script.get(false);
    assert_eq!(script.pull(), "ask a, wait 4");
    script.advance(4);
    assert_eq!(script.pull(), "dial b, dial c, wait 16");
}

#[test]
fn new_client_hedges_its_dial_of_a_frozen_leader() {
    let mut script = connected_to(B, 0, 150);
    assert_eq!(script.pull(), "dial a, wait 12");
    script.advance(12);
    assert!(script.pull().contains("put b seq 1 ack 1 silent 1@5"));
}

#[test]
fn probe_waits_for_at_least_a_round_trip() {
    assert_eq!(connected_to(A, 25, 150).pull(), "put a seq 1 ack 1, wait 50");
}

#[test]
fn probe_waits_for_the_longest_recent_latency() {
    assert_eq!(delay_after(150, &[]), 6);
    assert_eq!(delay_after(150, &[1]), 2);
    assert_eq!(delay_after(150, &[1, 18, 1, 1]), 18);
    assert_eq!(delay_after(150, &[[18].as_slice(), &[2; 1_100]].concat()), 2);
}

#[test]
fn only_a_slow_average_raises_the_hedge_delay_above_100_ms() {
    assert_eq!(delay_after(150, &[90]), 100);
    assert_eq!(delay_after(150, &[90; 20]), 179);
}

#[test]
fn raised_election_timeout_keeps_the_hedge_delay_at_100_ms() {
    for (reported_ms, delay_ms, accepted_ms) in [
        (0, 2, None),
        (1, 2, Some(1)),
        (150, 2, Some(150)),
        (151, 100, Some(151)),
        (60_000, 100, Some(60_000)),
        (60_001, 2, None),
        (u32::MAX, 2, None),
    ] {
        assert_eq!(delay_after(reported_ms, &[1]), delay_ms);
        let dispatcher = connected_to(A, 0, reported_ms).dispatcher;
        assert_eq!(dispatcher.election_timeout(), accepted_ms.map(Duration::from_millis));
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

#[test]
fn watch_leaves_a_frozen_leader_as_soon_as_a_call_finds_the_new_one() {
    let mut script = connected_to(A, 0, 150);
    script.pull();
    script.written(A, 11, false);
    script.done();
    let keys = kvstore_protocol::client::KeyRange::prefix("k");
    let watch = script.dispatcher.watch(keys, WatchOptions::default(), None);
    script.pull();
    script.respond(A, 11, ResponseBody::WatchCreated { oldest: Revision(1) });
    script.put();
    for _ in 0..2 {
        script.pull();
        script.advance(2);
    }
    script.pull();
    script.server_hello(B);
    script.pull();
    assert!(script.dispatcher.watches.status(watch).is_connected);
    script.redirect(B, 6, Some(C));
    assert!(!script.dispatcher.watches.status(watch).is_connected);
}
