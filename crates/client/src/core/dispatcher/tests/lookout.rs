//! Tests the idle connection over which a client that only watches learns of a new leader.

use kvstore_protocol::client::KeyRange;

use super::*;

impl Script {
    /// Returns a dispatcher whose only work is a watch on the leader, node `a`.
    fn watching(cluster_version: u32) -> (Self, WatchId) {
        let mut script = Self { cluster_version, election_timeout_ms: 150, ..Self::new(&[A]) };
        let watch = script.dispatcher.watch(KeyRange::prefix("k"), WatchOptions::default(), None);
        script.pull();
        script.server_hello(A);
        script.pull();
        script.respond(A, 10, ResponseBody::WatchCreated { oldest: Revision(1) });
        (script, watch)
    }

    fn push(&mut self, node: usize, body: ResponseBody) -> String {
        let response =
            Response { id: 0, revision: Revision(10), index: LogIndex(50), term: Term(6), body };
        self.dispatcher.on_response(self.now, self.links[node], response);
        self.pull()
    }

    /// Delivers the next progress notice of node `a`, and returns the actions that follow.
    fn notice(&mut self) -> String {
        self.advance(100);
        self.push(A, ResponseBody::WatchProgress { complete: Revision(10) })
    }
}

#[test]
fn watch_leaves_its_node_after_an_announcement_only_if_that_node_is_silent() {
    for is_silent in [true, false] {
        let (mut script, watch) = Script::watching(7);
        assert_eq!(script.notice(), "dial b, wait 400");
        script.server_hello(B);
        assert_eq!(script.pull(), "ask b, wait 400");
        assert_eq!(script.sent[B].as_ref().unwrap().body, RequestBody::AnnounceLeaders);
        assert_eq!(script.notice(), "wait 500");
        assert_eq!(script.push(B, ResponseBody::NewLeader(id(B))), "ask a, wait 204");
        if !is_silent {
            script.respond(A, 10, ResponseBody::WatchProgress { complete: Revision(10) });
        }
        script.advance(4);
        script.pull();
        assert_eq!(script.dispatcher.watches.status(watch).is_connected, !is_silent);
    }
}

#[test]
fn lookout_that_full_nodes_keep_closing_is_redialled_ever_more_rarely() {
    let (mut script, _) = Script::watching(7);
    let mut dials = 0;
    for _ in 0..600 {
        if script.notice().contains("dial b") {
            dials += 1;
            script.server_hello(B);
            script.pull();
            script.lost(B);
        }
    }
    assert!((5..=7).contains(&dials), "{dials} dials in a minute");
}

#[test]
fn cluster_whose_nodes_could_not_close_a_lookout_gets_none() {
    assert_eq!(Script::watching(6).0.notice(), "wait 400");
}

#[test]
fn connection_that_a_failover_has_left_idle_becomes_spare() {
    let (mut script, _) = Script::watching(7);
    script.notice();
    script.server_hello(B);
    script.pull();
    script.push(B, ResponseBody::NewLeader(id(B)));
    script.advance(10);
    script.pull();
    script.respond(B, 10, ResponseBody::WatchCreated { oldest: Revision(1) });
    let actions = script.push(B, ResponseBody::WatchProgress { complete: Revision(10) });
    assert!(actions.starts_with("ask a"), "{actions}");
    assert_eq!(script.sent[A].as_ref().unwrap().body, RequestBody::AnnounceLeaders);
}

#[test]
fn lookout_is_spare_again_a_second_after_it_has_cancelled_a_late_stream() {
    let (mut script, _) = Script::watching(7);
    script.notice();
    script.server_hello(B);
    script.pull();
    script.push(B, ResponseBody::WatchCreated { oldest: Revision(1) });
    assert_eq!(script.sent[B].as_ref().unwrap().body, RequestBody::CancelWatch { watch: 0 });
    assert_eq!((1..=700).find(|_| script.notice().contains("ask b")), Some(10));
    assert_eq!(script.sent[B].as_ref().unwrap().body, RequestBody::AnnounceLeaders);
}

#[test]
fn connection_to_the_leader_is_not_spare_between_writes() {
    let (mut script, _) = Script::watching(7);
    script.notice();
    script.server_hello(B);
    script.pull();
    script.push(B, ResponseBody::NewLeader(id(B)));
    script.respond(A, 10, ResponseBody::WatchProgress { complete: Revision(10) });
    script.put();
    script.pull();
    script.written(B, 10, false);
    script.done();
    script.pull();
    let notices = (1..=700).find(|_| script.notice().contains("ask b"));
    assert_eq!(notices, Some(600), "it is spare only after a minute without calls");
}
