//! Tests of the rule that decides when another cluster has replaced the dispatcher's cluster.

use std::assert_matches;

use kvstore_protocol::client::KeyRange;

use super::*;

const DELAY_MS: u64 = 5_000;

/// Returns a dispatcher that was connected to node `a` of cluster 1, and then lost that node with a
/// put in flight.
fn after_losing_a(endpoints: &[usize]) -> Script {
    let mut script = Script::new(endpoints);
    script.dispatcher.begin_write(script.now, Instant::MAX, Script::operation(), None);
    script.pull();
    script.server_hello(A);
    assert!(script.pull().starts_with("put a"));
    script.lost(A);
    script.cluster = Some(2);
    script
}

/// Runs the dispatcher for `millis`, and returns the errors of the calls that ended. The nodes in
/// `in_other_cluster` are in cluster 2, and the others are down.
fn run(script: &mut Script, in_other_cluster: &[usize], millis: u64) -> Vec<Error> {
    let end = script.now + Duration::from_millis(millis);
    let mut errors = Vec::new();
    while script.now < end {
        match script.dispatcher.pull(script.now) {
            Action::Dial { link, address } => {
                let node = NAMES.iter().position(|name| *name == address).unwrap();
                script.links[node] = link;
                if in_other_cluster.contains(&node) {
                    script.server_hello(node)
                } else {
                    script.lost(node)
                }
            }
            Action::Send { request, .. } => panic!("sent to another cluster: {request:?}"),
            Action::Close { .. } => {}
            Action::Wait { until } => script.now = until.min(end),
            Action::Finished { result, .. } => errors.push(result.unwrap_err()),
        }
    }
    errors
}

#[test]
fn watch_ends_only_if_another_cluster_has_all_endpoints_or_a_majority() {
    let cases: [(&[usize], &[usize], bool); 6] = [
        (&[A], &[A], true),
        (&[A], &[B, C], true),
        (&[A, B, C], &[A, C], true),
        (&[A, B, C], &[A], false),
        (&[A], &[B], false),
        (&[A], &[], false),
    ];
    for (endpoints, in_other_cluster, is_replaced) in cases {
        let mut script = after_losing_a(endpoints);
        let watch = script.dispatcher.watch(KeyRange::prefix(""), WatchOptions::default(), None);
        assert!(run(&mut script, in_other_cluster, DELAY_MS - 1).is_empty());
        run(&mut script, in_other_cluster, 4 * DELAY_MS);
        match script.dispatcher.watches.take_changes(watch) {
            Err(Error::ClusterReplaced { .. }) if is_replaced => {}
            Ok(None) if !is_replaced => {}
            other => panic!("{endpoints:?}, {in_other_cluster:?}: {other:?}"),
        }
    }
}

#[test]
fn only_a_write_that_was_never_sent_fails_definitely() {
    let mut script = after_losing_a(&[A]);
    script.dispatcher.begin_write(script.now, Instant::MAX, Script::operation(), None);
    let errors = run(&mut script, &[A], 2 * DELAY_MS);
    assert_matches!(errors[..], [Error::Unknown { .. }, Error::ClusterReplaced { .. }]);
    assert!(errors.iter().all(|error| !error.is_transient()));
    script.get(false);
    assert_eq!((script.pull().as_str(), &script.error()), ("failed", &errors[1]));
}

#[test]
fn delay_starts_again_after_the_other_cluster_has_gone() {
    let mut script = after_losing_a(&[A]);
    for in_other_cluster in [[A].as_slice(), &[], &[A]] {
        assert!(run(&mut script, in_other_cluster, DELAY_MS - 1).is_empty());
    }
}

#[test]
fn member_that_has_not_been_dialled_since_the_delay_can_still_be_used() {
    let mut script = after_losing_a(&[A]);
    run(&mut script, &[A], 100);
    script.advance(2 * DELAY_MS);
    assert!(script.pull().starts_with("dial a, dial b"));
    script.server_hello(A);
    script.cluster = Some(1);
    script.server_hello(B);
    assert!(script.pull().contains("put b"));
}
