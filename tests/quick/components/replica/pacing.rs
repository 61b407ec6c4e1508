//! Tests that requests which cost far more than their size delay neither other requests nor a
//! restart. The tests count work and log entries, and never measure time.

use std::assert_matches;

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, CompareTarget, KeyRange, Put, Range, Relation, SortTarget, Txn,
};

use super::ranges::{delete_prefix, write};
use super::*;

/// The number of keys under `long/`. They are 4 kB long, so that examining them is much work and
/// little time.
const LONG_KEYS: usize = 32;
/// The id of a request that competes with a flood, whose ids count from 0.
const OTHER: u64 = 10_000;

fn keeping_the_value(key: &'static str) -> Put {
    let mut put = Put::new(key, "");
    put.value = None;
    put
}

fn long_keys() -> KeyRange {
    KeyRange::prefix("long/")
}

fn put_long_keys() -> Txn {
    (0..LONG_KEYS)
        .fold(Txn::default(), |txn, key| txn.then(Put::new(format!("long/{key:04000}"), "")))
}

/// Returns 128 compares of all long keys, which take 16 MiB of work.
fn compares() -> Txn {
    let compare = Compare::new(long_keys(), Relation::Greater, CompareTarget::Version(0));
    Txn::new(vec![compare; 128], Vec::new(), Vec::new())
}

fn expensive() -> Operation {
    Operation::Txn(compares().then(Put::new("flood", "")))
}

fn repeated(range: Range) -> Operation {
    Operation::Txn(
        (0..127).fold(Txn::default(), |txn, _| txn.then(range.clone())).then(Put::new("flood", "")),
    )
}

/// Returns a write from the ephemeral session with this nonce.
fn write_by(nonce: u64, operation: Operation) -> RequestBody {
    let RequestBody::Write(write) = write(1, operation) else { unreachable!() };
    RequestBody::Write(Write {
        client: ClientId::Ephemeral { born: ClusterTime(0), nonce },
        ..write
    })
}

fn is_busy(response: &Response) -> bool {
    matches!(response.body, ResponseBody::Error(RequestError::Busy { .. }))
}

impl World {
    fn with_long_keys(count: usize, snapshots: SnapshotOptions) -> Self {
        let mut world = Self::bootstrapped_with(count, snapshots);
        world.run(Operation::Txn(put_long_keys()));
        world
    }

    /// Sends a write from a new session to node 0.
    fn send_write(&mut self, id: u64, operation: Operation) {
        let nonce = (self.node(0).raft().log().last_index().0 << 32) + id;
        self.ask(0, id, write_by(nonce, operation));
    }

    fn run(&mut self, operation: Operation) {
        self.send_write(OTHER, operation);
        self.settle();
        assert_matches!(self.response(OTHER).unwrap().1.body, ResponseBody::Written { .. });
    }

    fn flood(&mut self, count: u64, operation: &Operation) {
        for id in 0..count {
            self.send_write(id, operation.clone());
        }
    }

    /// Grants a lease with 1,024 keys under `leased/`.
    fn grant_with_many_keys(&mut self, id: LeaseId, ttl_ms: u64) {
        self.run(Operation::grant_lease(id, ttl_ms));
        for batch in 0..8 {
            let puts = (0..128)
                .map(|key| Put::new(format!("leased/{id}/{batch}/{key}"), "").with_lease(id));
            self.run(Operation::Txn(puts.fold(Txn::default(), Txn::then)));
        }
    }

    fn unapplied(&mut self, node: usize) -> u64 {
        let log = self.node(node).raft().log();
        log.last_index().0 - log.applied().0
    }

    /// Returns the number of responses that precede the one to `OTHER`.
    fn responses_before_other(&mut self) -> usize {
        self.settle();
        let responses = std::mem::take(&mut self.network.responses);
        assert!(
            !responses.iter().any(|(_, response)| matches!(response.body, ResponseBody::Error(_)))
        );
        responses.iter().position(|(_, response)| response.id == OTHER).unwrap()
    }
}

#[test]
fn cheaper_requests_on_the_same_connection_overtake_a_flood_of_expensive_writes() {
    let mut world = World::with_long_keys(3, SnapshotOptions::default());
    world.run(Operation::grant_lease(LeaseId(1), 60_000));
    let few_compares = Txn::new(compares().compares[..2].to_vec(), Vec::new(), Vec::new());
    let others = [
        ephemeral_put(1, "key", "value"),
        RequestBody::RenewLease { id: LeaseId(1) },
        write_by(8, Operation::Txn(few_compares)),
    ];
    for other in others {
        let revision = world.node(0).state().revision();
        world.flood(10, &expensive());
        world.ask(0, OTHER, other);
        assert_eq!(world.responses_before_other(), 1);
        assert!(world.node(0).state().revision().0 >= revision.0 + 10, "the flood is applied too");
    }
}

#[test]
fn connections_with_expensive_writes_take_turns() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    world.flood(10, &expensive());
    let now = world.now;
    let body = write_by(8, expensive());
    let request = Request { id: OTHER, time_left_ms: 5_000, options: Default::default(), body };
    world.node(0).on_request(now, ClientConnection(2), request);
    assert_eq!(world.responses_before_other(), 2);
}

#[test]
fn log_takes_little_unapplied_work_of_any_kind() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    world.grant_with_many_keys(LeaseId(1), 60_000);
    world.run(Operation::Put { key: "large".into(), value: vec![0; 1 << 20].into(), ttl_ms: None });
    let large = Range::new(KeyRange::prefix("large"));
    let kinds = [
        ("range compares", expensive(), 1),
        ("ranges", repeated(Range::new(long_keys()).with_keys_only(true)), 1),
        (
            "sorted ranges",
            repeated(Range::new(long_keys()).with_sort(SortTarget::Mod).with_limit(1)),
            1,
        ),
        (
            "ranges sorted by value",
            repeated(large.with_sort(SortTarget::Value).with_keys_only(true)),
            1,
        ),
        (
            "puts that keep a value",
            Operation::Txn(Txn::default().then(keeping_the_value("large"))),
            8,
        ),
        ("revocations", Operation::revoke_lease(LeaseId(1)), 8),
    ];
    for (kind, operation, proposed) in kinds {
        world.flood(10, &operation);
        assert_eq!(world.unapplied(0), proposed, "{kind}");
        world.node(0).on_client_gone(CLIENT);
        assert_eq!(world.used(0, "paced_writes"), 0, "{kind}");
        world.settle();
    }
    world.grant_with_many_keys(LeaseId(2), 60_000);
    world.flood(10, &delete_prefix("leased/"));
    assert_eq!(world.unapplied(0), 8);
}

#[test]
fn long_queue_for_a_lock_is_not_mistaken_for_the_large_values_beside_it() {
    let mut world = World::bootstrapped(1);
    for key in 0..4 {
        world.run(Operation::Put {
            key: format!("large/{key}").into(),
            value: vec![0; 1 << 20].into(),
            ttl_ms: None,
        });
    }
    for batch in 0..6 {
        let keys = (0..100).map(|key| Put::new(format!("lock/{batch}/{key}"), ""));
        world.run(Operation::Txn(keys.fold(Txn::default(), Txn::then)));
    }
    let holder = Range::new(KeyRange::prefix("lock/")).with_sort(SortTarget::Create).with_limit(1);
    world.flood(10, &Operation::Txn(Txn::default().then(Put::new("lock/new", "")).then(holder)));
    assert_eq!(world.unapplied(0), 10);
}

#[test]
fn estimate_allows_for_keys_that_unapplied_entries_create() {
    let mut world = World::bootstrapped(1);
    for key in 0..1_000 {
        world.send_write(
            key,
            Operation::Put { key: format!("long/{key}").into(), value: "".into(), ttl_ms: None },
        );
    }
    world.flood(10, &expensive());
    assert_eq!(world.unapplied(0), 1_001);
}

#[test]
fn paced_write_that_gets_no_turn_is_rejected_before_its_deadline() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    let revision = world.node(0).state().revision();
    world.flood(140, &expensive());
    world.turn(0);
    let rejected = |world: &World| {
        world.network.responses.iter().filter(|(_, response)| is_busy(response)).count()
    };
    assert_eq!(
        rejected(&world),
        140 - 1 - 128,
        "one is proposed, and one connection may queue 128"
    );
    world.now += Duration::from_millis(750);
    world.settle();
    assert_eq!((rejected(&world), world.node(0).state().revision()), (139, revision.next()));
}

#[test]
fn paced_writes_keep_entering_the_log_while_a_commit_is_slow() {
    let mut world = World::with_long_keys(3, SnapshotOptions::default());
    // Each of these writes takes a little more than 1 MiB of work.
    let few_compares = Txn::new(compares().compares[..8].to_vec(), Vec::new(), Vec::new());
    world.cut_off.insert(0);
    world.flood(40, &Operation::Txn(few_compares));
    let at_first = world.unapplied(0);
    world.pass(125);
    assert_eq!((at_first, world.unapplied(0)), (8, 15), "125 ms add 8 MiB to the limit");
}

#[test]
fn paced_writes_are_redirected_to_a_new_leader() {
    let mut world = World::with_long_keys(3, SnapshotOptions::default());
    world.flood(2, &expensive());
    let now = world.now;
    world.node(0).on_message(now, member(3), heartbeat(2));
    world.turn(0);
    assert_matches!(
        world.response(1).unwrap().1.body,
        ResponseBody::Error(RequestError::NotLeader { .. })
    );
}

#[test]
fn long_turn_is_followed_by_as_much_time_for_cheap_writes() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    world.flood(2, &expensive());
    world.ask(0, OTHER, ephemeral_put(1, "key", "value"));
    let began = world.now;
    let ended = world.now + Duration::from_millis(40);
    world.nodes[0]
        .as_mut()
        .unwrap()
        .process_ready(began, &mut || ended, &mut world.network)
        .unwrap();
    assert!(world.response(0).is_some());
    world.now = ended;
    world.pass(39);
    assert!(world.response(1).is_none());
    assert!(world.node(0).next_wake() <= Some(ended + Duration::from_millis(40)));
    world.pass(1);
    assert!(world.response(1).is_some());
}

#[test]
fn slow_follower_does_not_fall_behind_without_limit() {
    let mut world = World::with_long_keys(3, SnapshotOptions::default());
    let mut sent = 0;
    let mut most_behind = 0;
    // The others could apply a write every 20 ms. Node 2 gets a turn, for one or two writes, every
    // 100 ms.
    for step in 0..600 {
        if world.used(0, "paced_writes") == 0 {
            world.send_write(sent, expensive());
            sent += 1;
        }
        world.now += Duration::from_millis(10);
        for node in [0, 1].into_iter().chain((step % 10 == 0).then_some(2)) {
            world.turn(node);
        }
        world.deliver_all();
        most_behind = most_behind.max(world.unapplied(2));
    }
    assert!(most_behind < 50, "node 2 was {most_behind} entries behind");
    assert!(sent > 50, "only {sent} writes made progress");
}

#[test]
fn restart_repeats_little_work() {
    // A snapshot is due after 2 MiB of log, or 64 MiB of work.
    let mut world = World::with_long_keys(1, SnapshotOptions::for_log(2 << 20));
    for _ in 0..22 {
        world.run(expensive());
    }
    world.kill(0);
    world.restart(0);
    let loaded = world.node(0).state().work_bytes();
    world.pass(600);
    assert_eq!(world.node(0).state().revision(), Revision(24));
    assert!(world.node(0).state().work_bytes() - loaded < 80 << 20);
}

#[test]
fn larger_store_takes_more_work_before_the_next_snapshot() {
    let mut world = World::with_long_keys(1, SnapshotOptions::for_log(64 << 10));
    world.turn_off_history();
    for key in 0..8 {
        world.run(Operation::Put {
            key: format!("large/{key}").into(),
            value: vec![0; 1 << 20].into(),
            ttl_ms: None,
        });
    }
    world.ask(0, OTHER, RequestBody::Snapshot);
    world.settle();
    world.network.responses.clear();
    let index = world.snapshot_index(0);
    for _ in 0..7 {
        world.run(expensive());
    }
    assert_eq!(world.snapshot_index(0), index);
    for _ in 0..4 {
        world.run(expensive());
    }
    assert!(world.snapshot_index(0) > index);
}

#[test]
fn leases_with_many_keys_expire_a_few_at_a_time() {
    let mut world = World::bootstrapped(3);
    for id in 1..=10 {
        world.grant_with_many_keys(LeaseId(id), 1_000);
    }
    world.pass(1_000);
    world.now += Duration::from_millis(1);
    world.turn(0);
    assert_eq!(world.unapplied(0), 8);
    world.pass(5);
    assert!(world.node(0).state().leases().is_empty());
}

#[test]
fn cheaper_scan_on_the_same_connection_overtakes_a_flood_of_expensive_reads() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    let sorted =
        write_by(8, repeated(Range::new(long_keys()).with_sort(SortTarget::Mod).with_limit(1)));
    world.ask(0, OTHER, sorted.clone());
    world.responses_before_other();
    for flood in [RequestBody::Read { txn: compares(), stale: true }, sorted] {
        for id in 0..10 {
            world.ask(0, id, flood.clone());
        }
        world.ask(0, OTHER, RequestBody::Range { range: Range::new(long_keys()), stale: true });
        assert_eq!(world.responses_before_other(), 0);
    }
}

#[test]
fn expensive_reads_are_limited_and_dropped_after_their_deadline() {
    let mut world = World::with_long_keys(1, SnapshotOptions::default());
    let read = RequestBody::Read { txn: compares(), stale: true };
    for id in 0..140 {
        world.ask(0, id, read.clone());
    }
    world.turn(0);
    world.ask(0, OTHER, read);
    world.turn(0);
    assert!(is_busy(&world.response(OTHER).unwrap().1));
    let served = std::mem::take(&mut world.network.responses).len();
    world.now += Duration::from_millis(5_001);
    world.turn(0);
    assert_eq!(
        world.network.responses.iter().filter(|(_, response)| is_busy(response)).count(),
        140 - served
    );
}
