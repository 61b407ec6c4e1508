//! Tests ranges, transactions and compaction as a replica serves them: paged scans, and entries
//! that take several turns to apply.

use std::assert_matches;
use std::ops::ControlFlow;

use kvstore::client::Reply;
use kvstore::client::nonblocking::{Completion, Pager};
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    Compare, CompareTarget, DeleteRange, KeyRange, OpResult, Put, Range, RangeResult, Relation,
    SortTarget, StoreError, Txn, TxnResult,
};

use super::taking_snapshots::IMPATIENT;
use super::*;

/// The number of keys in the tests of large deletes.
const MANY: u64 = 40_000;

/// Returns a write of `operation` in the same session as [`put`].
pub(crate) fn write(sequence: u64, operation: Operation) -> RequestBody {
    let RequestBody::Write(write) = put(sequence, "key", "") else { unreachable!() };
    RequestBody::Write(Write { operation, ..write })
}

pub(crate) fn delete_prefix(prefix: &'static str) -> Operation {
    Operation::Txn(Txn::default().then(DeleteRange::new(KeyRange::prefix(prefix))))
}

fn everything() -> Range {
    Range::new(KeyRange::prefix(""))
}

fn linearizable(range: Range) -> RequestBody {
    RequestBody::Range { range, stale: false }
}

fn count(stale: bool) -> RequestBody {
    RequestBody::Range { range: everything().with_count_only(true), stale }
}

fn page_of(response: Response) -> RangeResult {
    match response.body {
        ResponseBody::Range(page) => page,
        other => panic!("{other:?}"),
    }
}

/// Returns the request for the page that follows `page` in an ascending scan of all keys.
fn page_after(page: &RangeResult, revision: Revision) -> RequestBody {
    let mut range = everything().with_revision(revision);
    range.keys.start = [&page.pairs.last().unwrap().key[..], &[0]].concat().into();
    RequestBody::ResultPage { range, stale: false }
}

fn is_compacted(response: &Response) -> bool {
    matches!(response.body, ResponseBody::Error(RequestError::Store(StoreError::Compacted { .. })))
}

fn completion(Response { revision, index, term, body, .. }: Response) -> Completion {
    Reply::new(body, revision, index, term, NodeId(1))
}

impl World {
    /// Sends the requests of `pager` to `node`, and returns its response.
    fn read_all(&mut self, node: usize, mut pager: Pager) -> ResponseBody {
        loop {
            let page = completion(self.call(node, pager.request(false)));
            if let Some(whole) = pager.on_result(Ok(page)).unwrap() {
                return whole.value;
            }
        }
    }

    /// Keeps only the newest revision from now on, so that the size of a snapshot depends only on
    /// the keys.
    pub(crate) fn turn_off_history(&mut self) {
        let client = ClientId::Named(ClientName::new(b"history").unwrap());
        let operation = Operation::SetHistoryLimit { max_bytes: 0 };
        let write = Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
        assert_matches!(self.call(0, RequestBody::Write(write)).body, ResponseBody::Written { .. });
    }

    /// Sends a request, runs all nodes until they are idle, and returns the response.
    fn call(&mut self, node: usize, call: impl Into<Call>) -> Response {
        self.ask(node, 7_777, call);
        self.settle();
        self.response(7_777).expect("the request gets a response").1
    }

    /// Sets four keys to values so large that each fills a page. Uses four sequence numbers from
    /// `sequence`.
    fn put_pages(&mut self, sequence: u64, letter: &str) {
        for (sequence, key) in (sequence..).zip(["a", "b", "c", "d"]) {
            assert_eq!(
                self.call(0, put(sequence, key, &letter.repeat(700_000))).body,
                written(false)
            );
        }
    }

    /// Overwrites the keys of `put_pages` and drops all older revisions. Uses the sequence numbers
    /// 5 to 9.
    fn overwrite_and_compact(&mut self) {
        self.put_pages(5, "n");
        let revision = self.node(0).state().revision();
        assert_eq!(self.call(0, write(9, Operation::Compact { revision })).body, written(false));
    }

    /// Puts `MANY` keys, and returns the next unused sequence number.
    fn put_many(&mut self) -> u64 {
        for batch in 0..MANY / 100 {
            let keys = (0..100).map(|number| format!("many/{:06}", batch * 100 + number));
            let txn = keys.fold(Txn::default(), |txn, key| txn.then(Put::new(key, "")));
            self.ask(0, batch, write(batch + 1, Operation::Txn(txn)));
            if batch % 100 == 99 {
                self.settle();
            }
        }
        self.network.responses.clear();
        assert_eq!(self.node(0).state().key_count() as u64, MANY);
        MANY / 100 + 1
    }

    /// Runs turns until `node` is in the middle of applying an entry.
    fn run_until_busy(&mut self, node: usize) {
        for _ in 0..10 {
            for node in self.running() {
                self.turn(node);
            }
            self.deliver_all();
            if self.node(node).state().is_busy() {
                return;
            }
        }
        panic!("node {node} applied the entry in one turn");
    }
}

#[test]
fn read_only_transaction_is_served_by_any_node_without_a_log_entry() {
    let mut world = World::bootstrapped(3);
    let revision = world.call(0, put(1, "key", "value")).revision;
    let last_index = world.node(0).raft().log().last_index();
    let txn =
        Txn::default().when(Compare::value("key", Relation::Equal, "value")).then(everything());
    for (node, stale) in [(0, false), (1, false), (2, true)] {
        let response = world.call(node, RequestBody::Read { txn: txn.clone(), stale });
        assert_eq!(response.revision, revision);
        let ResponseBody::Txn(TxnResult { succeeded: true, results, .. }) = response.body else {
            panic!()
        };
        assert_matches!(&results[..], [OpResult::Range(page)] if page.pairs[0].value == "value");
    }
    assert_eq!(world.node(0).raft().log().last_index(), last_index);
}

#[test]
fn transaction_with_a_put_is_rejected_as_a_read() {
    let mut world = World::bootstrapped(1);
    let txn = Txn::default().otherwise(Put::new("key", "value"));
    let body = world.call(0, RequestBody::Read { txn, stale: false }).body;
    assert_matches!(body, ResponseBody::Error(RequestError::Malformed(_)));
}

#[test]
fn isolated_leader_serves_only_stale_ranges_and_transactions() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    let read = |stale| RequestBody::Read { txn: Txn::default().then(everything()), stale };
    let requests = [count(true), read(true), count(false), read(false), RequestBody::History];
    for (id, body) in (0..).zip(requests) {
        world.ask(0, id, body);
    }
    world.pass(5);
    let served: Vec<u64> =
        world.network.responses.iter().map(|(_, response)| response.id).collect();
    assert_eq!(served, [0, 1]);
}

/// Scenario: kine 60bd963.
#[test]
fn read_of_the_past_carries_the_current_revision() {
    let mut world = World::bootstrapped(1);
    let past = world.call(0, put(1, "key", "old")).revision;
    let current = world.call(0, put(2, "key", "new")).revision;
    let response = world.call(0, linearizable(everything().with_revision(past)));
    assert_eq!(response.revision, current);
    assert_eq!(page_of(response).pairs[0].value, "old");

    let future = everything().with_revision(Revision(current.0 + 1));
    let expected = RequestError::Store(StoreError::FutureRevision { current });
    assert_eq!(world.call(0, linearizable(future)).body, ResponseBody::Error(expected));
}

/// Scenario: Xline#848.
#[test]
fn concurrent_writes_each_get_their_own_revision() {
    let mut world = World::bootstrapped(3);
    for id in 1..=6 {
        world.ask(0, id, put(id, "key", "value"));
    }
    world.settle();
    let revisions: Vec<u64> = (1..=6).map(|id| world.response(id).unwrap().1.revision.0).collect();
    assert_eq!(revisions, [2, 3, 4, 5, 6, 7]);
}

#[test]
fn transaction_retried_after_failover_gets_the_first_results() {
    let mut world = World::bootstrapped(3);
    world.call(0, put(1, "key", "old"));
    let txn =
        write(2, Operation::Txn(Txn::default().then(everything()).then(Put::new("key", "new"))));
    let first = world.call(0, txn.clone());
    let ResponseBody::Written { outcome: outcome @ Outcome::Txn(_), cached: false } = first.body
    else {
        panic!()
    };
    world.call(0, put(3, "key", "newest"));
    world.kill(0);
    world.pass(30);
    let leader = world.leader().expect("a survivor leads");
    let again = world.call(leader, txn);
    assert_eq!(
        (again.body, again.revision),
        (ResponseBody::Written { outcome, cached: true }, first.revision)
    );
}

#[test]
fn history_reports_compaction_and_its_limit_on_every_node() {
    let mut world = World::bootstrapped(3);
    world.call(0, put(1, "key", "old"));
    let revision = world.call(0, put(2, "key", "new")).revision;
    world.call(0, write(3, Operation::Compact { revision }));
    world.call(0, write(4, Operation::SetHistoryLimit { max_bytes: 5 << 20 }));
    for node in 0..3 {
        let ResponseBody::History(history, ..) = world.call(node, RequestBody::History).body else {
            panic!()
        };
        assert_eq!((history.oldest, history.max_bytes), (revision, 5 << 20));
    }
}

#[test]
fn scan_finishes_at_its_revision_after_the_history_has_dropped_it() {
    let mut world = World::bootstrapped(1);
    world.put_pages(1, "o");
    let first = world.call(0, linearizable(everything()));
    let revision = first.revision;
    let mut page = page_of(first);
    world.overwrite_and_compact();
    world.now += Duration::from_secs(20);
    let restarted = world.call(0, linearizable(everything().with_revision(revision)));
    assert!(is_compacted(&restarted), "a new scan cannot start in retained changes");

    let mut pairs = page.pairs.clone();
    while page.more {
        world.settle();
        page = page_of(world.call(0, page_after(&page, revision)));
        pairs.extend(page.pairs.clone());
        world.now += Duration::from_secs(20);
    }
    assert_eq!(pairs.iter().map(|pair| pair.value[0]).collect::<Vec<_>>(), b"oooo");
}

#[test]
fn large_results_survive_a_compaction_and_a_failover() {
    let mut world = World::bootstrapped(3);
    world.put_pages(1, "o");
    let revision = world.node(0).state().revision();
    world.put_pages(5, "p");
    let delete = DeleteRange::new(KeyRange::prefix("")).with_previous(true);
    let operation =
        Operation::Txn(Txn::default().then(everything().with_revision(revision)).then(delete));
    world.call(0, write(9, operation.clone()));
    world.turn_off_history();
    world.call(0, put(10, "a", "later"));
    world.kill(0);
    world.pass(30);
    let leader = world.leader().expect("a survivor leads");
    let retry = completion(world.call(leader, write(9, operation.clone())));
    assert!(is_compacted(&world.call(leader, linearizable(everything().with_revision(revision)))));

    let Ok(ControlFlow::Continue(pager)) = Pager::after_write(&operation, retry) else {
        panic!("no outline")
    };
    let follower = 3 - leader;
    let ResponseBody::Written { outcome: Outcome::Txn(whole), cached: true } =
        world.read_all(follower, pager)
    else {
        panic!("no results")
    };
    let letters =
        |result: &OpResult| result.pairs().iter().map(|pair| pair.value[0]).collect::<Vec<_>>();
    assert_eq!(whole.results.iter().map(letters).collect::<Vec<_>>(), [b"oooo", b"pppp"]);
}

#[test]
fn results_of_a_read_are_retained_for_30_seconds() {
    let mut world = World::bootstrapped(1);
    world.put_pages(1, "o");
    let txn = Txn::default().then(everything()).then(everything());
    let mut pager = Pager::read_only(txn.clone());
    let outline = completion(world.call(0, pager.request(false)));
    assert_eq!(pager.on_result(Ok(outline)), Ok(None));
    world.overwrite_and_compact();
    world.now += Duration::from_secs(29);
    world.settle();
    let ResponseBody::Txn(whole) = world.read_all(0, pager) else { panic!("no results") };
    assert!(whole.results.iter().flat_map(OpResult::pairs).map(|pair| pair.value[0]).eq([b'o'; 8]));
    world.now += Duration::from_secs(30);
    world.settle();
    assert_eq!(world.used(0, "retained_history_bytes"), 0);
}

#[test]
fn abandoned_scan_retains_nothing() {
    let mut world = World::bootstrapped(1);
    world.put_pages(1, "o");
    let first = world.call(0, linearizable(everything()));
    world.overwrite_and_compact();
    world.now += Duration::from_secs(30);
    world.settle();
    let revision = first.revision;
    assert!(is_compacted(&world.call(0, page_after(&page_of(first), revision))));
}

#[test]
fn deleting_very_many_keys_takes_several_turns_and_no_read_sees_a_part_of_it() {
    let mut world = World::bootstrapped(1);
    let sequence = world.put_many();
    world.ask(0, 1, write(sequence, delete_prefix("many/")));
    world.ask(0, 2, put(sequence + 1, "later", "value"));
    world.run_until_busy(0);
    world.ask(0, 3, count(false));
    world.ask(0, 4, count(true));
    world.ask(0, 5, write(sequence, delete_prefix("many/")));
    let mut turns = 0;
    while world.node(0).state().is_busy() {
        turns += 1;
        assert_eq!(world.network.responses, [], "the writes and the reads wait");
        assert!(world.has_work(0));
        world.turn(0);
    }
    assert!(turns >= 2, "{turns} turns");
    assert_eq!(page_of(world.response(4).unwrap().1).count, 0);
    world.settle();
    let [deleted, later, counted] = [1, 2, 3].map(|id| world.response(id).unwrap().1);
    let results = vec![OpResult::Delete { deleted: MANY, previous: Vec::new() }];
    let outcome = Outcome::Txn(TxnResult::new(true, results));
    assert_eq!(deleted.body, ResponseBody::Written { outcome: outcome.clone(), cached: false });
    assert_eq!(world.response(5).unwrap().1.body, ResponseBody::Written { outcome, cached: true });
    assert_eq!(later.revision.0, deleted.revision.0 + 1);
    assert_eq!(page_of(counted).count, 1);
}

#[test]
fn snapshot_requested_during_a_large_delete_has_all_of_it() {
    let mut world = World::bootstrapped(1);
    let sequence = world.put_many();
    let before = world.node(0).raft().log().applied();
    world.ask(0, 1, write(sequence, delete_prefix("many/")));
    world.run_until_busy(0);
    let ResponseBody::SnapshotSaved(snapshot) = world.call(0, RequestBody::Snapshot).body else {
        panic!()
    };
    assert_eq!(snapshot.index, before.next());
    let revision = world.node(0).state().revision();
    world.kill(0);
    world.restart(0);
    let state = world.node(0).state();
    assert_eq!((state.revision(), state.key_count()), (revision, 0));
}

#[test]
fn small_responses_that_examine_many_keys_are_spread_over_turns() {
    let mut world = World::bootstrapped(1);
    let sequence = world.put_many();
    let newest = everything().with_sort(SortTarget::Mod).with_descending(true).with_limit(1);
    let txn = Txn::default().then(newest.clone());
    let ephemeral = ClientId::Ephemeral { born: ClusterTime(0), nonce: 7 };
    let RequestBody::Write(retry) = write(sequence, Operation::Txn(txn.clone())) else {
        unreachable!()
    };
    let retry = RequestBody::Write(Write { client: ephemeral, ..retry });
    world.call(0, retry.clone());
    for body in [linearizable(newest), RequestBody::Read { txn, stale: true }, retry] {
        for id in 0..5 {
            world.ask(0, id, body.clone());
        }
        world.turn(0);
        assert!((1..=2).contains(&world.network.responses.len()), "{body:?}");
        world.settle();
        assert_eq!(std::mem::take(&mut world.network.responses).len(), 5);
    }
}

/// Returns a transaction whose compares examine all `MANY` keys ten times.
fn expensive() -> Txn {
    let compare = Compare::new(KeyRange::prefix(""), Relation::Greater, CompareTarget::Version(0));
    Txn::new(vec![compare; 10], Vec::new(), Vec::new())
}

#[test]
fn turn_serves_one_very_expensive_read_and_connections_take_turns() {
    let mut world = World::bootstrapped(1);
    world.put_many();
    for id in 0..5 {
        world.ask(0, id, RequestBody::Read { txn: expensive(), stale: true });
    }
    world.turn(0);
    assert_eq!(world.network.responses.len(), 1);
    let request =
        Request { id: 9, time_left_ms: 5_000, options: Default::default(), body: count(true) };
    let now = world.now;
    world.node(0).on_request(now, ClientConnection(2), request);
    world.turn(0);
    assert_eq!(world.network.responses[1].1.id, 9);
    world.settle();
    assert_eq!((world.network.responses.len(), world.used(0, "waiting_reads")), (6, 0));
}

#[test]
fn turn_serves_few_pages_of_usage_or_leased_keys_and_serves_a_get_first() {
    let mut world = World::bootstrapped(1);
    world.put_many();
    for page in [
        RequestBody::Usage { prefix: "".into(), from: Default::default() },
        RequestBody::LeasedKeys { prefix: "".into(), from: "".into() },
    ] {
        world.network.responses.clear();
        (0..40).for_each(|id| world.ask(0, id, page.clone()));
        world.ask(0, 40, RequestBody::Get { key: "key".into(), stale: false });
        world.turn(0);
        assert_eq!(world.network.responses[0].1.id, 40);
        assert!((2..20).contains(&world.network.responses.len()), "{page:?}");
        world.settle();
        assert_eq!(world.network.responses.len(), 41);
    }
}

#[test]
fn turn_applies_one_very_expensive_transaction() {
    let mut world = World::bootstrapped(1);
    let sequence = world.put_many();
    for id in 0..4 {
        world.ask(0, id, write(sequence + id, Operation::Txn(expensive())));
    }
    for applied in 1..=4 {
        world.turn(0);
        assert_eq!(world.network.responses.len(), applied);
    }
}

#[test]
fn expensive_reads_and_writes_alternate_and_delay_no_get() {
    let mut world = World::bootstrapped(1);
    let sequence = world.put_many();
    for id in 0..3 {
        world.ask(0, id, write(sequence + id, Operation::Txn(expensive())));
    }
    world.turn(0);
    assert!(world.response(0).is_some());
    for id in 10..13 {
        world.ask(0, id, RequestBody::Read { txn: expensive(), stale: true });
    }
    for expected in [10, 1, 11, 2, 12] {
        world.ask(0, 99, RequestBody::Get { key: "key".into(), stale: true });
        world.turn(0);
        let mut ids: Vec<_> =
            world.network.responses.drain(..).map(|(_, response)| response.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, [expected, 99]);
    }
}

#[test]
fn follower_responds_to_heartbeats_between_expensive_writes_that_it_receives_together() {
    let mut world = World::bootstrapped(3);
    let sequence = world.put_many();
    world.pass(60);
    let first = world.node(2).state().index().0;
    for id in 0..4 {
        world.ask(0, id, write(sequence + id, Operation::Txn(expensive())));
    }
    // Node 2 receives its messages, but gets no turn.
    while world.node(0).state().index().0 < first + 4 {
        for node in [0, 1] {
            world.turn(node);
        }
        world.deliver_all();
    }
    for applied in 1..=4 {
        world.now += Duration::from_millis(60);
        for node in [0, 1] {
            world.turn(node);
        }
        world.deliver_all();
        world.turn(2);
        assert_eq!(world.node(2).state().index().0, first + applied);
        assert!(
            world
                .sent_by(2)
                .iter()
                .any(|message| matches!(message, PeerMessage::Raft(Message::HeartbeatResponse(_))))
        );
    }
}

#[test]
fn snapshot_installed_during_a_large_delete_replaces_it() {
    let snapshots = SnapshotOptions {
        kept_log_percent: IMPATIENT.kept_log_percent,
        ..SnapshotOptions::default()
    };
    let mut world = World::bootstrapped_with(3, snapshots);
    world.turn_off_history();
    let sequence = world.put_many();
    world.pass(50);
    world.ask(0, 1, write(sequence, delete_prefix("many/")));
    world.run_until_busy(0);
    // The next heartbeat carries the commit index to the follower.
    world.now += Duration::from_millis(50);
    world.run_until_busy(2);

    // The follower gets no turns while the others finish the delete and compact their logs past it.
    let busy = world.nodes[2].take();
    // The leader keeps no entries for a follower that it considers dead.
    world.kill(2);
    for (sequence, bytes) in (sequence + 1..).zip([100_000, 0, 0]) {
        world.call(0, put(sequence, "later", &"x".repeat(bytes)));
    }
    // The other follower must apply these writes before it can confirm the snapshot.
    world.pass(30);
    let ResponseBody::SnapshotSaved(snapshot) = world.call(0, RequestBody::Snapshot).body else {
        panic!()
    };
    world.pass(50);
    world.nodes[2] = busy;
    world.link_all();
    let mut was_busy = true;
    for _ in 0..1_000 {
        if world.snapshot_index(2) == snapshot.index {
            break;
        }
        was_busy = world.node(2).state().is_busy();
        world.now += Duration::from_millis(1);
        for node in [0, 1] {
            world.turn(node);
        }
        let has_mail = world.network.queue.iter().any(|(_, to, _)| *to == NodeId(3));
        world.deliver_all();
        if has_mail || world.free[2].jobs() > 0 {
            world.turn(2);
        }
    }
    assert_eq!((world.snapshot_index(2), was_busy), (snapshot.index, true));
    assert!(!world.node(2).state().is_busy());
    world.call(0, put(sequence + 4, "last", "value"));
    world.pass(50);
    assert_eq!(world.node(2).state().key_count(), 2);
    assert_eq!(world.node(2).state().digest(), world.node(0).state().digest());
}

#[test]
fn limited_read_fails_instead_of_returning_a_larger_result() {
    let mut world = World::bootstrapped(1);
    for (sequence, key) in [(1, "a"), (2, "b")] {
        world.call(
            0,
            write(
                sequence,
                Operation::Put { key: key.into(), value: vec![0; 600 << 10].into(), ttl_ms: None },
            ),
        );
    }
    let limited = |max_bytes, body: &RequestBody| Call {
        options: RequestOptions { max_result_bytes: Some(max_bytes), ..RequestOptions::default() },
        body: body.clone(),
    };
    let txn =
        RequestBody::Read { txn: Txn::default().then(Range::new(KeyRange::key("a"))), stale: true };
    for read in [txn, linearizable(everything())] {
        let rejected = world.call(0, limited(600 << 10, &read)).body;
        assert_eq!(rejected, ResponseBody::Error(RequestError::Store(StoreError::ResultTooLarge)));
        let whole = world.call(0, read.clone()).body;
        assert_eq!(world.call(0, limited(whole.payload_bytes() as u32, &read)).body, whole);
    }
}
