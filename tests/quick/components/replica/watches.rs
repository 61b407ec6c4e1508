//! Tests the node's side of watches. The numbers in comments such as "etcd#15220" name bugs that
//! other stores shipped.

mod compaction;
mod failures;

use std::assert_matches;

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{DeleteRange, Event, EventKind, KeyRange, Op, Put, StoreError, Txn};

use super::taking_snapshots::IMPATIENT;
use super::*;

const WATCH: u64 = 1;
const OTHER_WATCH: u64 = 2;
const PROGRESS: u64 = 3;
const WRITE: u64 = 1 << 40;
const OTHER: ClientConnection = ClientConnection(2);

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn watch_with(prefix: &str, from: u64, credit: u32) -> RequestBody {
    let keys = KeyRange::prefix(bytes(prefix));
    let from = Revision(from);
    RequestBody::Watch { keys, from, previous: true, credit, resumed: false, attributed: false }
}

fn resume(prefix: &str, from: u64) -> RequestBody {
    let keys = KeyRange::prefix(bytes(prefix));
    let from = Revision(from);
    RequestBody::Watch {
        keys,
        from,
        previous: true,
        credit: u32::MAX,
        resumed: true,
        attributed: false,
    }
}

fn watch(prefix: &str, from: u64) -> RequestBody {
    watch_with(prefix, from, u32::MAX)
}

fn put_of(key: &str, value: &str) -> Operation {
    Operation::Put { key: bytes(key), value: bytes(value), ttl_ms: None }
}

fn delete_prefix(prefix: &str) -> Operation {
    let delete = DeleteRange::new(KeyRange::prefix(bytes(prefix)));
    Operation::Txn(Txn::new(Vec::new(), vec![Op::Delete(delete)], Vec::new()))
}

fn compact(revision: u64) -> Operation {
    Operation::Compact { revision: Revision(revision) }
}

fn compacted(oldest: u64) -> RequestError {
    RequestError::Store(StoreError::Compacted { oldest: Revision(oldest) })
}

/// The frames that one watch has received.
#[derive(Debug, Default)]
struct Received {
    events: Vec<Event>,
    /// The number of events and the `complete` revision of each frame.
    frames: Vec<(usize, u64)>,
    error: Option<RequestError>,
}

impl Received {
    fn revisions(&self) -> Vec<u64> {
        self.events.iter().map(|event| event.pair.mod_revision.0).collect()
    }
}

impl World {
    /// Sends a write to the leader without running a turn.
    fn propose(&mut self, operation: Operation) {
        let leader = self.leader().expect("there is a leader");
        let sequence = self.node(leader).raft().log().last_index().0;
        let client = ClientId::Ephemeral { born: ClusterTime(0), nonce: 7 };
        let write = Write {
            client,
            sequence: Sequence(sequence),
            acknowledged: Sequence(sequence - 1),
            operation,
        };
        self.ask(leader, WRITE, RequestBody::Write(write));
    }

    /// Applies a write without advancing time, and returns the revision after it.
    fn change(&mut self, operation: Operation) -> u64 {
        self.propose(operation);
        self.settle();
        let response = self.response(WRITE).expect("the write gets a response").1;
        assert_matches!(response.body, ResponseBody::Written { .. }, "{response:?}");
        response.revision.0
    }

    /// Creates a watch, and returns the revision in `WatchCreated`.
    fn open_watch(&mut self, node: usize, id: u64, body: RequestBody) -> u64 {
        self.ask(node, id, body);
        self.settle();
        let response = self.response(id).expect("the watch gets a response").1;
        assert_matches!(response.body, ResponseBody::WatchCreated { .. });
        response.revision.0
    }

    fn send_as(&mut self, client: ClientConnection, id: u64, body: RequestBody) {
        let now = self.now;
        self.node(0).on_request(
            now,
            client,
            Request { id, time_left_ms: 5_000, options: Default::default(), body },
        );
    }

    /// Takes the frames of a watch, and checks that no event follows a notice or frame that covers
    /// it.
    fn received(&mut self, id: u64) -> Received {
        let mut received = Received::default();
        let mut covered = Revision(0);
        for (_, response) in &self.network.responses {
            match &response.body {
                ResponseBody::WatchProgress { complete, .. } => covered = covered.max(*complete),
                _ if response.id != id => {}
                body if received.error.is_some() => panic!("{body:?} follows the end of the watch"),
                ResponseBody::Events { events, complete } => {
                    assert!(
                        events.iter().all(|event| event.pair.mod_revision > covered),
                        "after {covered}"
                    );
                    covered = covered.max(*complete);
                    received.events.extend_from_slice(events);
                    received.frames.push((events.len(), complete.0));
                }
                ResponseBody::Error(error) => received.error = Some(error.clone()),
                other => panic!("unexpected frame: {other:?}"),
            }
        }
        self.network.responses.retain(|(_, response)| response.id != id);
        received
    }

    fn request_progress(&mut self, node: usize) -> Option<u64> {
        self.ask(node, PROGRESS, RequestBody::WatchProgress);
        self.settle();
        self.response(PROGRESS).map(|(_, response)| progress_in(response))
    }

    /// Takes the periodic progress notices.
    fn notices(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.response(0)).map(|(_, response)| progress_in(response)).collect()
    }

    pub(super) fn usage(&mut self, node: usize, name: &str) -> u64 {
        self.peek_status(node).resources.iter().find(|resource| resource.name == name).unwrap().used
    }
}

fn progress_in(response: Response) -> u64 {
    let ResponseBody::WatchProgress { complete, .. } = response.body else {
        panic!("{response:?}")
    };
    complete.0
}

#[test]
fn new_watch_overtakes_those_that_replay_large_values() {
    let mut world = World::bootstrapped(1);
    let first = world.change(Operation::Put {
        key: bytes("large"),
        value: vec![0; 200 << 10].into(),
        ttl_ms: None,
    });
    world.change(put_of("small", ""));
    for id in 1..=100 {
        world.send_as(CLIENT, id, watch("large", first));
    }
    world.send_as(CLIENT, 101, watch("small", first));
    world.settle();
    let has_events = |body: &ResponseBody| {
        matches!(
            body,
            ResponseBody::Events { events, .. } if !events.is_empty()
        )
    };
    let responses = world.network.responses.iter().map(|(_, response)| response);
    let order: Vec<u64> = responses
        .filter(|response| has_events(&response.body))
        .map(|response| response.id)
        .collect();
    assert_eq!((order.len(), order.iter().position(|id| *id == 101)), (101, Some(1)));
}

/// Promise: Watches.
#[test]
fn watch_on_any_node_gets_its_events_without_waiting_for_a_timer() {
    for node in 0..3 {
        let mut world = World::bootstrapped(3);
        world.open_watch(node, WATCH, watch("a", 0));
        for idle_millis in [0, 1_500] {
            world.pass(idle_millis);
            let revisions = ["a1", "b", "a2"].map(|key| world.change(put_of(key, "")));
            assert_eq!(
                world.received(WATCH).revisions(),
                [revisions[0], revisions[2]],
                "node {node}"
            );
        }
    }
}

#[test]
fn watch_from_now_on_a_lagging_follower_starts_after_every_acknowledged_write() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(2);
    let acknowledged = world.change(put_of("a", ""));
    world.ask(2, WATCH, watch("a", 0));
    world.pass(20);
    assert_eq!(world.response(WATCH), None);
    world.cut_off.clear();
    world.pass(200);
    let created = world.response(WATCH).unwrap().1;
    assert_eq!(
        (created.body, created.revision.0),
        (ResponseBody::WatchCreated { oldest: Revision::FIRST }, acknowledged)
    );
    assert_eq!(world.received(WATCH).events, []);
}

/// etcd#15220.
///
/// Promise: Watches.
#[test]
fn progress_does_not_overtake_the_events_of_a_watch_without_credit() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch_with("a", 0, 1));
    for _ in 0..3 {
        world.change(put_of("a", ""));
    }
    assert_eq!(world.request_progress(0), Some(2));
    world.pass(250);
    assert_eq!(world.received(WATCH).revisions(), [2]);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: 1 << 20 });
    assert_eq!(world.request_progress(0), Some(4));
    assert_eq!(world.received(WATCH).revisions(), [3, 4]);
    assert_eq!(world.response(9), None);
}

#[test]
fn connection_with_full_output_gets_nothing_until_it_drains_and_delays_no_other() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    world.send_as(OTHER, OTHER_WATCH, watch("a", 0));
    world.settle();
    world.network.responses.clear();
    world.network.full.insert(CLIENT);
    for _ in 0..3 {
        world.change(put_of("a", ""));
    }
    assert_eq!(world.request_progress(0), None);
    assert_eq!(world.received(WATCH).events, []);
    assert_eq!(world.received(OTHER_WATCH).revisions(), [2, 3, 4]);
    // This notice has come with the first event of the other connection.
    assert_eq!(world.notices(), [2]);
    world.network.full.clear();
    world.node(0).on_client_drained(CLIENT);
    world.settle();
    assert_eq!(world.received(WATCH).revisions(), [2, 3, 4]);
    assert_eq!(world.response(PROGRESS).map(|(_, response)| progress_in(response)), Some(4));
}

/// etcd#17557.
#[test]
fn watch_that_never_had_an_event_gets_progress() {
    let mut world = World::bootstrapped(1);
    for _ in 0..5 {
        world.change(put_of("b", ""));
    }
    world.open_watch(0, WATCH, watch("a", 2));
    assert_eq!(world.request_progress(0), Some(6));
    world.open_watch(0, OTHER_WATCH, watch("c", 0));
    world.pass(1_000);
    let notices = world.notices();
    assert!(
        (9..=11).contains(&notices.len()) && notices.iter().all(|complete| *complete == 6),
        "{notices:?}"
    );
}

/// kine#568.
#[test]
fn progress_on_an_empty_store_is_its_revision() {
    let mut world = World::bootstrapped(1);
    assert_eq!(world.request_progress(0), Some(1));
    assert_eq!(world.open_watch(0, WATCH, watch("", 0)), 1);
    assert_eq!(world.request_progress(0), Some(1));
}

/// etcd#20221.
#[test]
fn watch_from_a_future_revision_gets_nothing_below_its_start() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 5));
    world.open_watch(0, OTHER_WATCH, watch("a", u64::MAX));
    assert_eq!(world.request_progress(0), Some(1));
    for _ in 0..5 {
        world.change(put_of("a", ""));
    }
    assert_eq!(world.received(WATCH).frames, [(1, 5), (1, 6)]);
    assert_eq!(world.received(OTHER_WATCH).frames, []);
}

/// kine commit f60f259.
#[test]
fn creation_after_a_delete_has_no_previous_value() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    for operation in [put_of("a", "old"), delete_prefix("a"), put_of("a", "new")] {
        world.change(operation);
    }
    let last = world.received(WATCH).events.pop().unwrap();
    assert_eq!((last.pair.mod_revision.0, last.pair.version, last.previous), (4, 1, None));
}

/// etcd#8231.
#[test]
fn watch_below_the_history_gets_only_an_error() {
    let mut world = World::bootstrapped(1);
    for _ in 0..3 {
        world.change(put_of("a", ""));
    }
    world.change(compact(3));
    world.ask(0, WATCH, watch("a", 2));
    world.pass(200);
    let received = world.received(WATCH);
    assert_eq!((received.frames, received.error), (vec![], Some(compacted(3))));
}

/// kine commit e60c427.
#[test]
fn repeated_and_unknown_cancellations_get_no_response_and_affect_no_other_watch() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    world.open_watch(0, OTHER_WATCH, watch("a", 0));
    for watch in [WATCH, WATCH, 77] {
        world.ask(0, 9, RequestBody::CancelWatch { watch });
    }
    world.send_as(OTHER, 9, RequestBody::CancelWatch { watch: OTHER_WATCH });
    world.change(put_of("a", ""));
    assert_eq!(world.received(OTHER_WATCH).revisions(), [2]);
    world.notices();
    assert_eq!(world.network.responses, []);
}

/// etcd#14296.
#[test]
fn rejected_watch_ends_no_other_watch() {
    let mut world = World::bootstrapped(1);
    world.change(put_of("a", ""));
    world.change(compact(2));
    world.open_watch(0, WATCH, watch("a", 0));
    world.ask(0, OTHER_WATCH, watch("a", 1));
    world.change(put_of("a", ""));
    let [first, rejected] = [WATCH, OTHER_WATCH].map(|id| world.received(id));
    assert_eq!((first.revisions(), first.error), (vec![3], None));
    assert_eq!(rejected.error, Some(compacted(2)));
}

#[test]
fn reused_watch_id_ends_the_earlier_watch() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    world.ask(0, WATCH, watch("a", 0));
    world.settle();
    world.change(put_of("a", ""));
    assert_matches!(world.received(WATCH).error, Some(RequestError::Malformed(_)));
    assert_eq!(world.usage(0, "watches"), 0);
}

/// kubernetes#110210.
#[test]
fn large_revision_is_finished_without_credit_and_is_complete_only_in_its_last_frame() {
    let mut world = World::bootstrapped(1);
    for batch in 0..40 {
        let put =
            |key| Op::Put(Put::new(bytes(&format!("k{batch:02}/{key}")), bytes(&"v".repeat(100))));
        world.change(Operation::Txn(Txn::new(Vec::new(), (0..100).map(put).collect(), Vec::new())));
    }
    world.open_watch(0, WATCH, watch_with("k", 0, 1));
    world.open_watch(0, OTHER_WATCH, watch("k0", 0));
    let revision = world.change(delete_prefix("k"));
    world.change(put_of("k", ""));
    for (id, count) in [(WATCH, 4_000), (OTHER_WATCH, 1_000)] {
        let received = world.received(id);
        assert_eq!(received.revisions(), vec![revision; count]);
        let (last, earlier) = received.frames.split_last().unwrap();
        assert!(
            !earlier.is_empty() && earlier.iter().all(|(_, complete)| *complete == revision - 1)
        );
        assert!(last.1 >= revision, "{:?}", received.frames);
    }
}

/// A client holds an event back until its revision is complete, which it cannot afford for a million
/// watches.
#[test]
fn watch_of_one_key_completes_a_large_revision_with_its_event_and_misses_no_later_one() {
    let mut world = World::bootstrapped(1);
    for batch in 0..32 {
        let puts = (0..4_000).map(|key| Op::Put(Put::new(format!("k{batch:02}/{key}"), "")));
        world.change(Operation::Txn(Txn::new(Vec::new(), puts.collect(), Vec::new())));
    }
    let single = |from| {
        let (keys, from) = (KeyRange::key("k00/0"), Revision(from));
        RequestBody::Watch {
            keys,
            from,
            previous: true,
            credit: u32::MAX,
            resumed: false,
            attributed: false,
        }
    };
    world.open_watch(0, WATCH, single(0));
    let deleted = world.change(delete_prefix("k"));
    world.pass(50);
    assert_eq!(world.received(WATCH).frames, [(1, deleted)]);

    let put = world.change(put_of("k00/0", ""));
    // A notice does not apply to a later watch.
    world.notices();
    world.open_watch(0, OTHER_WATCH, single(deleted));
    assert_eq!(world.received(OTHER_WATCH).revisions(), [deleted, put]);
}

/// kubernetes#110210.
#[test]
fn expiry_of_a_lease_with_1000_keys_is_one_revision_in_key_order() {
    let mut world = World::bootstrapped(1);
    let lease = LeaseId(7);
    world.change(Operation::grant_lease(lease, 500));
    for batch in (0..10).rev() {
        let put = |key| Op::Put(Put::new(format!("k{batch}{key:02}"), "").with_lease(lease));
        world.change(Operation::Txn(Txn::new(Vec::new(), (0..100).map(put).collect(), Vec::new())));
    }
    let revision = world.open_watch(0, WATCH, watch("k", 0)) + 1;
    world.pass(600);
    let Received { events, frames, .. } = world.received(WATCH);
    assert!(
        events
            .iter()
            .all(|event| (event.kind, event.pair.mod_revision.0) == (EventKind::Delete, revision))
    );
    let keys = Vec::from_iter(events.into_iter().map(|event| event.pair.key));
    assert_eq!(keys, Vec::from_iter((0..1_000).map(|key| format!("k{key:03}"))));
    assert_eq!(
        frames.iter().position(|(_, complete)| *complete == revision),
        Some(frames.len() - 1)
    );
}

#[test]
fn idle_watch_gets_progress_while_a_stalled_one_holds_back_the_notices() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    world.open_watch(0, OTHER_WATCH, watch_with("b", 0, 0));
    for _ in 0..3 {
        world.change(put_of("b", ""));
    }
    world.pass(700);
    assert_eq!(world.received(WATCH).frames, [(0, 4)]);
    assert_eq!(world.received(OTHER_WATCH).frames, []);
    assert_eq!(world.notices().last(), Some(&1));
}

#[test]
fn idle_watch_can_resume_from_its_last_notice_although_the_history_moves_faster() {
    let mut world = World::bootstrapped(3);
    world.change(Operation::SetHistoryLimit { max_bytes: 100_000 });
    world.open_watch(0, WATCH, watch("a", 0));
    world.pass(100);
    let noticed = world.notices().pop().unwrap();
    for _ in 0..20 {
        world.change(put_of("b", &"x".repeat(21_000)));
    }
    assert!(world.node(0).state().oldest_revision().0 > noticed + 1);
    world.kill(0);
    world.pass(500);
    world.open_watch(2, OTHER_WATCH, resume("a", noticed + 1));
    let revision = world.change(put_of("a", ""));
    let received = world.received(OTHER_WATCH);
    assert_eq!((received.revisions(), received.error), (vec![revision], None));
}

#[test]
fn large_backlog_takes_several_turns_and_does_not_delay_other_watches() {
    let mut world = World::bootstrapped(1);
    for _ in 0..40 {
        world.change(put_of("big", &"x".repeat(100_000)));
    }
    world.open_watch(0, 99, watch("a", 0));
    for id in 10..20 {
        world.ask(0, id, watch("big", 1));
    }
    world.propose(put_of("a", ""));
    for _ in 0..2 {
        world.turn(0);
    }
    assert_eq!(world.received(99).events.len(), 1);
    for id in 10..20 {
        assert_matches!(world.response(id).unwrap().1.body, ResponseBody::WatchCreated { .. });
        assert!((1..20).contains(&world.received(id).events.len()), "watch {id}");
    }
    world.settle();
    assert_eq!(world.received(19).revisions().last(), Some(&41));
}

#[test]
fn change_that_wakes_more_watches_than_one_turn_looks_up_reaches_all_of_them() {
    const COUNT: u64 = 33_000;
    let mut world = World::bootstrapped(1);
    for id in 10..10 + COUNT {
        world.ask(0, id, watch("a", 0));
    }
    world.ask(0, WATCH, watch("a", u64::MAX));
    for _ in 0..100 {
        world.turn(0);
    }
    assert_eq!(world.usage(0, "watches"), COUNT + 1);
    world.network.responses.clear();
    world.propose(put_of("a", ""));
    while world.node(0).reports().watch_counters().events == 0 {
        world.turn(0);
    }
    // The node has not visited the last watches yet. One of them is replaced under its id.
    let [replaced, last] = [8 + COUNT, 9 + COUNT];
    world.ask(0, 9, RequestBody::CancelWatch { watch: replaced });
    world.ask(0, replaced, watch("a", 0));
    for _ in 0..100 {
        world.turn(0);
    }
    assert_eq!(world.node(0).reports().watch_counters().events, COUNT - 1);
    assert_eq!(world.received(last).revisions(), [2]);
    assert_eq!(world.request_progress(0), Some(2));
}

#[test]
fn progress_does_not_overtake_the_events_of_a_watch_that_is_woken_in_a_later_turn() {
    let mut world = World::bootstrapped(3);
    for id in 10..33_010 {
        world.ask(0, id, watch("a", 0));
    }
    // The node visits the watches of this connection last.
    world.send_as(OTHER, OTHER_WATCH, watch("a", 0));
    world.settle();
    world.network.responses.clear();
    world.propose(put_of("a", ""));
    for node in 0..2 {
        world.turn(node);
        world.deliver_all();
    }
    // The next turn applies the put while a notice is due for each connection.
    world.now += Duration::from_millis(100);
    world.turn(0);
    assert!(world.node(0).reports().watch_counters().events > 0);
    assert_eq!(world.received(OTHER_WATCH).revisions(), [2]);
    assert_eq!(world.notices(), [1, 1, 2]);
}

#[test]
fn notices_share_the_packets_of_regular_events_and_are_at_most_150_ms_apart() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    world.pass(10);
    world.notices();
    for _ in 0..10 {
        let revision = world.change(put_of("a", ""));
        assert_eq!(world.notices(), [revision]);
        world.pass(99);
        assert!(world.notices().is_empty());
    }
    world.pass(52);
    assert_eq!(world.notices().len(), 1);
}

#[test]
fn one_identity_cannot_use_up_the_limit_and_a_closed_connection_releases_its_share() {
    let mut world = World::bootstrapped(1);
    world.node(0).on_client_hello(CLIENT, Account::of_user("mallory"));
    world.node(0).on_client_hello(OTHER, Account::of_user("alice"));
    let prefix = "k".repeat(4_000);
    for id in 1..=4_200 {
        world.ask(0, id, watch(&prefix, 0));
        if id % 1_000 == 0 {
            world.settle();
        }
    }
    world.settle();
    let too_many = RequestError::Store(StoreError::TooManyWatches { limit: 1 << 16 });
    assert_eq!(world.response(4_200).unwrap().1.body, ResponseBody::Error(too_many));
    world.send_as(CLIENT, 8_000, resume(&prefix, 0));
    world.settle();
    assert_matches!(
        world.response(8_000).unwrap().1.body,
        ResponseBody::Error(RequestError::Busy { .. })
    );
    world.send_as(OTHER, 9_000, watch(&prefix, 0));
    world.settle();
    assert_matches!(world.response(9_000).unwrap().1.body, ResponseBody::WatchCreated { .. });
    world.node(0).on_client_gone(CLIENT);
    world.settle();
    assert_eq!((world.usage(0, "watches"), world.usage(0, "watch_key_bytes")), (1, 8_000));
    world.node(0).on_client_hello(CLIENT, Account::of_user("mallory"));
    for id in 1..=1_900 {
        world.ask(0, id, watch(&prefix, 0));
        if id % 100 == 0 {
            world.settle();
        }
    }
    assert_eq!(world.usage(0, "watches"), 1_901);
}

#[test]
fn one_machine_without_a_certificate_leaves_watches_for_an_anonymous_proxy() {
    let mut world = World::bootstrapped(1);
    world.node(0).charge_to_machine(CLIENT, Account::named("host/10.0.0.1"));
    let prefix = "k".repeat(4_000);
    for id in 1..=4_200 {
        world.ask(0, id, watch(&prefix, 0));
        if id % 1_000 == 0 {
            world.settle();
        }
    }
    world.settle();
    assert_matches!(world.response(4_200).unwrap().1.body, ResponseBody::Error(_));
    world.send_as(OTHER, 9_000, watch(&prefix, 0));
    world.settle();
    assert_matches!(world.response(9_000).unwrap().1.body, ResponseBody::WatchCreated { .. });
}

#[test]
fn many_changes_of_one_turn_are_each_sent_once() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    for _ in 0..200 {
        world.propose(put_of("a", ""));
    }
    world.settle();
    assert_eq!(world.received(WATCH).revisions(), Vec::from_iter(2..202));
    assert_eq!(world.node(0).reports().watch_counters().events, 200);
}

#[test]
fn credit_for_an_idle_watch_does_not_end_it_after_a_compaction() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch("a", 0));
    for _ in 0..3 {
        world.change(put_of("b", ""));
    }
    world.change(compact(4));
    world.pass(5_300);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: 1 });
    world.settle();
    assert_eq!(world.received(WATCH).error, None);
}

#[test]
fn hundreds_of_idle_watches_get_their_progress_together_and_are_ended_together() {
    let mut world = World::bootstrapped(1);
    for id in 10..210 {
        world.ask(0, id, watch("a", 0));
    }
    world.open_watch(0, OTHER_WATCH, watch_with("b", 0, 0));
    world.change(put_of("b", ""));
    while world.response(10).is_some() {}
    while world.received(10).frames.is_empty() {
        world.pass(1);
    }
    assert_matches!(world.response(209).unwrap().1.body, ResponseBody::WatchCreated { .. });
    assert_eq!(world.received(209).frames, [(0, 2)]);
    world.node(0).on_client_gone(CLIENT);
    world.settle();
    assert_eq!(world.usage(0, "watches"), 0);
}

#[test]
fn progress_request_waits_for_a_backlog_that_the_watch_has_credit_for() {
    let mut world = World::bootstrapped(1);
    for _ in 0..40 {
        world.change(put_of("a", &"x".repeat(100_000)));
    }
    world.open_watch(0, WATCH, watch_with("a", 1, 0));
    // A request does not wait beyond a notice, so let the first one pass.
    world.pass(10);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: u32::MAX });
    assert_eq!(world.request_progress(0), Some(41));
}

#[test]
fn progress_request_does_not_wait_for_a_backlog_beyond_the_next_notice() {
    let mut world = World::bootstrapped(1);
    for _ in 0..40 {
        world.change(put_of("a", &"x".repeat(100_000)));
    }
    world.open_watch(0, WATCH, watch_with("a", 1, 0));
    world.pass(10);
    world.notices();
    // The next turn finds the credit, the request and a notice that is due.
    world.now += Duration::from_millis(100);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: u32::MAX });
    let complete = world.request_progress(0).expect("the request gets a response");
    assert!(complete < 41, "the response waited for the whole backlog");
    assert_eq!(world.notices(), [complete]);
}

/// Each turn does a limited amount of work, so the number of turns measures the cost. Reading the
/// whole history for each watch would take 150 turns.
#[test]
fn narrow_watches_that_start_far_back_do_not_read_the_changes_of_other_keys() {
    let mut world = World::bootstrapped(1);
    let mut revisions = Vec::new();
    for _ in 0..20 {
        let puts = (0..1_000).map(|key| Op::Put(Put::new(format!("k{key:03}/"), "")));
        let txn = Txn::new(Vec::new(), puts.collect(), Vec::new());
        revisions.push(world.change(Operation::Txn(txn)));
    }
    for key in 0..500 {
        world.ask(0, 10 + key, watch(&format!("k{key:03}/"), 1));
    }
    for _ in 0..20 {
        world.turn(0);
    }
    assert_eq!(world.node(0).reports().watch_counters().events, 500 * 20);
    assert!(world.response(509).is_some());
    world.notices();
    assert_eq!(world.received(509).revisions(), revisions);
}
