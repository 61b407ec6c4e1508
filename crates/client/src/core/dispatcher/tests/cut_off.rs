//! Tests of reads while the first endpoint cannot serve them.

use kvstore_protocol::client::{HistoryInfo, QuotaStatus};

use super::*;

impl Script {
    /// Returns a dispatcher with connections to `a` and `b`, whose read `a` has rejected and `b`
    /// has served.
    fn with_first_endpoint_cut_off() -> Self {
        let mut script = Self::with_get_served_by_the_only_endpoint();
        script.get(false);
        script.pull();
        script.rejected(A, RequestError::NoLeader);
        script.pull();
        script.server_hello(B);
        script.pull();
        script.respond(B, 10, ResponseBody::Value(None));
        script.done();
        // Spare connections would only clutter the actions.
        script.dispatcher.next_spare_at = Instant::ZERO + Duration::from_secs(3_600);
        script
    }

    /// Lets `node` serve a read, and returns the actions before that, except for the wait.
    fn get_from(&mut self, node: usize, stale: bool) -> String {
        self.get(stale);
        let actions = self.pull();
        self.respond(node, 10, ResponseBody::Value(None));
        self.done();
        actions.split(", wait").next().unwrap().to_owned()
    }
}

#[test]
fn reads_avoid_an_endpoint_without_a_leader_until_it_has_one_again() {
    let mut script = Script::with_first_endpoint_cut_off();
    assert_eq!(script.get_from(B, false), "ask b");
    assert_eq!(script.get_from(A, true), "ask a", "a stale read needs no leader, and proves none");
    assert_eq!(script.get_from(B, false), "ask b");
    for _ in 0..3 {
        script.advance(5_000);
        assert_eq!(
            script.get_from(B, false),
            "ask b, ask a",
            "the read does not wait for the check"
        );
        script.rejected(A, RequestError::NoLeader);
        assert_eq!(script.get_from(B, false), "ask b");
    }
    script.advance(5_000);
    script.get_from(B, false);
    script.respond(A, 10, ResponseBody::History(HistoryInfo::default(), QuotaStatus::default()));
    assert_eq!(script.get_from(A, false), "ask a");
}

#[test]
fn new_watch_avoids_an_endpoint_without_a_leader() {
    let mut script = Script::with_first_endpoint_cut_off();
    script.dispatcher.watch(
        kvstore_protocol::client::KeyRange::prefix("k"),
        WatchOptions::default(),
        None,
    );
    assert!(script.pull().starts_with("ask b, wait"));
}

/// The endpoint may be about to elect one, and the other nodes that it lists may be out of date.
#[test]
fn first_read_stays_with_an_endpoint_whose_hello_names_no_leader() {
    let mut script = Script::new(&[A, B]);
    script.get(false);
    script.pull();
    script.leader = None;
    script.server_hello(A);
    assert!(script.pull().starts_with("ask a, wait"));
}

#[test]
fn no_read_waits_for_the_checks_of_an_unresponsive_endpoint() {
    let mut script = Script::with_first_endpoint_cut_off();
    script.advance(5_000);
    script.get_from(B, false);
    script.advance(1_000);
    assert!(script.pull().starts_with("close a"));
    script.advance(5_000);
    assert!(script.get_from(B, false).starts_with("ask b, dial a"));
    script.server_hello(A);
    assert_eq!(
        script.get_from(B, false),
        "ask b, ask a",
        "a server hello does not show that reads work"
    );
    script.respond(A, 10, ResponseBody::History(HistoryInfo::default(), QuotaStatus::default()));
    assert_eq!(script.get_from(A, false), "ask a");
}

#[test]
fn reads_avoid_an_endpoint_that_holds_them_and_responds_to_other_requests() {
    for responds_meanwhile in [false, true] {
        let mut script = Script::with_get_served_by_the_only_endpoint();
        script.get(false);
        script.pull();
        if responds_meanwhile {
            script.get_from(A, true);
        }
        script.advance(250);
        script.pull();
        script.server_hello(B);
        script.pull();
        script.respond(B, 10, ResponseBody::Value(None));
        script.done();
        assert_eq!(script.get_from(A, true), "ask a");
        assert_eq!(script.get_from(B, false), "ask b");
    }
}
