//! Tests of the reads and watches that a follower, node 1, serves without the leader, node 0.

use std::assert_matches;

use kvstore_core::types::Revision;
use kvstore_protocol::peer::RelayResponse;

use super::*;

fn local(after: LogIndex, body: RequestBody) -> Call {
    Call { options: RequestOptions { local_after: Some(after), ..RequestOptions::default() }, body }
}

fn stale_get() -> RequestBody {
    RequestBody::Get { key: "key".into(), stale: true }
}

fn new_watch() -> RequestBody {
    let (keys, from) = (KeyRange::prefix(""), Revision(0));
    RequestBody::Watch {
        keys,
        from,
        previous: false,
        credit: 1 << 20,
        resumed: false,
        attributed: false,
    }
}

fn value(text: &'static str) -> ResponseBody {
    ResponseBody::Value(Some(text.into()))
}

impl World {
    /// Returns the response that node 1 gives in one turn, in which it receives no message.
    fn immediate_response(&mut self, id: u64, call: Call) -> Option<Response> {
        self.ask(1, id, call);
        self.turn(1);
        self.response(id).map(|(_, response)| response)
    }

    /// Writes the key at the leader, and returns the index of that write.
    fn put_at_leader(&mut self, sequence: u64, value: &str) -> LogIndex {
        self.ask(0, 99, put(sequence, "key", value));
        self.pass(50);
        self.response(99).expect("the write is acknowledged").1.index
    }
}

/// Promise: Local reads of `kv_etcd`.
#[test]
fn relayed_write_is_read_and_watched_locally_as_soon_as_it_is_acknowledged() {
    let mut world = World::bootstrapped(3);
    world.node(1).confine(CLIENT);
    world.ask(1, 1, put(1, "key", "value"));
    world.turn(1);
    world.deliver_all();
    // The follower is so distant that its acknowledgement arrives after the commit.
    let written = (0..10).find_map(|_| {
        (0..3).for_each(|node| world.turn(node));
        world.network.queue.retain(|(from, ..)| *from != 1);
        world.deliver_all();
        world.response(1)
    });
    let (_, Response { index, revision, .. }) = written.expect("the write is acknowledged");
    let read = world.immediate_response(2, local(index, stale_get())).unwrap();
    assert_eq!(read.body, value("value"));
    let created = world.immediate_response(3, local(index, new_watch())).unwrap();
    assert_matches!(created.body, ResponseBody::WatchCreated { .. }, "{created:?}");
    assert_eq!(created.revision, revision);
}

#[test]
fn relayed_response_commits_no_entry_of_another_term() {
    let mut world = World::bootstrapped(3);
    world.ask(0, 1, put(1, "key", "value"));
    world.turn(0);
    world.deliver_all();
    let (now, index) = (world.now, world.node(1).raft().log().last_index());
    for (term, index, is_committed) in
        [(2, index, false), (1, index.next(), false), (1, index, true)]
    {
        let (revision, term) = (Revision(2), Term(term));
        let response = Response { id: 1, revision, index, term, body: written(false) };
        let relayed = RelayResponse { boot: BootNumber::default(), response };
        world.node(1).on_message(now, member(1), PeerMessage::RelayResponse(relayed.into()));
        let log = world.node(1).raft().log();
        assert_eq!(log.committed() == log.last_index(), is_committed, "{term:?}, {index:?}");
    }
}

/// Promise: Local reads of `kv_etcd`.
#[test]
fn local_read_needs_the_leader_only_if_the_node_lacks_its_index() {
    let mut world = World::bootstrapped(3);
    let old = world.put_at_leader(1, "old");
    world.cut_off.insert(1);
    let new = world.put_at_leader(2, "new");
    assert_eq!(world.immediate_response(1, local(old, stale_get())).unwrap().body, value("old"));
    assert_eq!(world.immediate_response(2, local(new, stale_get())), None);
    assert_eq!(world.immediate_response(3, local(new, new_watch())), None);
    world.cut_off.clear();
    world.pass(500);
    assert_eq!(world.response(2).unwrap().1.body, value("new"));
    assert!(world.response(3).unwrap().1.index >= new);
}

#[test]
fn restarted_node_serves_nothing_locally_before_it_has_caught_up() {
    let mut world = World::bootstrapped(3);
    world.put_at_leader(1, "value");
    world.kill(1);
    world.restart_alone(1);
    world.cut_off.insert(1);
    for body in [stale_get(), new_watch()] {
        world.ask(1, 1, local(LogIndex::ZERO, body));
        world.pass(200);
        assert_eq!(world.response(1).unwrap().1.body, ResponseBody::Error(RequestError::NoLeader));
    }
}

#[test]
fn local_watches_do_not_hide_that_a_node_is_cut_off() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(1);
    for id in 1..=30 {
        let created = world.immediate_response(id, local(LogIndex::ZERO, new_watch())).unwrap();
        assert_matches!(created.body, ResponseBody::WatchCreated { .. }, "{created:?}");
        world.step(100);
    }
    let ended = ResponseBody::Error(RequestError::NoLeader);
    let mut responses = world.network.responses.iter();
    assert!(responses.any(|(_, response)| response.id == 1 && response.body == ended));
}
