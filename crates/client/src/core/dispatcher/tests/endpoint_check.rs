//! Tests of the check that endpoints missing from the first node's member list are not in a
//! different cluster.

use super::*;

/// Returns a dispatcher for all three nodes with a put pending. Node `a` has responded, and lists
/// only itself.
fn checking_b_and_c() -> Script {
    let mut script = Script::new(&[A, B, C]);
    script.put();
    script.pull();
    script.server_hello_of(A, &[A]);
    assert_eq!(script.pull(), "dial b, dial c, wait 250");
    script
}

#[test]
fn unlisted_endpoint_of_another_cluster_fails_every_request_before_it_is_sent() {
    let mut script = checking_b_and_c();
    script.cluster = Some(2);
    script.server_hello(C);
    assert_eq!(script.pull(), "close c, failed");
    let both =
        format!("a:1 is in cluster {}, and c:1 is in cluster {}", ClusterId(1), ClusterId(2));
    let error = script.error();
    let addresses = ["a:1".into(), "c:1".into()];
    assert_eq!(
        error,
        Error::DifferentClusters { addresses, clusters: [ClusterId(1), ClusterId(2)] }
    );
    assert!(error.to_string().contains(&both), "{error}");
    script.get(true);
    assert_eq!(script.pull(), "failed");
}

#[test]
fn unlisted_endpoint_of_the_same_cluster_or_of_none_does_not_delay_the_request() {
    for cluster in [Some(1), None] {
        let mut script = checking_b_and_c();
        script.lost(B);
        assert_eq!(script.pull(), "wait 250");
        script.cluster = cluster;
        script.server_hello(C);
        assert!(script.pull().ends_with("put a seq 1 ack 1, wait 100"), "{cluster:?}");
    }
}

#[test]
fn unresponsive_endpoints_delay_only_the_first_request_and_only_briefly() {
    let mut script = checking_b_and_c();
    script.advance(250);
    assert_eq!(script.pull(), "put a seq 1 ack 1, wait 350");
    script.written(A, 11, false);
    script.done();
    script.get(false);
    assert!(script.pull().starts_with("ask a, "));
}

#[test]
fn check_takes_at_most_a_quarter_of_a_short_timeout() {
    let mut script = Script::new(&[A, B]);
    script.dispatcher.begin(
        script.now,
        script.now + Duration::from_millis(200),
        RequestBody::Status,
    );
    script.pull();
    script.server_hello_of(A, &[A]);
    assert_eq!(script.pull(), "dial b, wait 50");
}

#[test]
fn conflict_found_after_sending_makes_the_outcome_unknown() {
    let mut script = checking_b_and_c();
    script.advance(250);
    script.pull();
    script.cluster = Some(2);
    script.server_hello(B);
    assert_eq!(script.pull(), "close b, failed");
    assert!(!script.error().is_definite());
}

#[test]
fn lone_leader_conflicts_with_another_leader_unless_its_term_is_older() {
    for (term, leader, is_conflict) in [(5, B, true), (6, C, true), (4, B, false), (5, A, false)] {
        let mut script = Script::new(&[A, B]);
        script.put();
        script.pull();
        (script.term, script.leader) = (5, Some(id(A).0));
        script.members = &[A];
        script.server_hello(A);
        script.pull();
        (script.term, script.leader) = (term, Some(id(leader).0));
        script.members = &[A, B, C];
        script.server_hello(B);
        assert_eq!(script.pull() == "close b, failed", is_conflict, "term {term}, leader {leader}");
    }
}
