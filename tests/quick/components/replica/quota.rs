//! Tests how the leader fits the stored data to the voters' memory and disks.

use kvstore_core::raft::AppendResult;
use kvstore_protocol::client::{MemberChange, StoreError};
use kvstore_protocol::peer::JoinRequest;

use super::ranges::{delete_prefix, write};
use super::*;

const MIB: u64 = 1 << 20;

fn disks(max_data_mib: &[u64]) -> Vec<Free> {
    let disks: Vec<Free> = max_data_mib.iter().map(|_| Free::default()).collect();
    for (disk, mib) in disks.iter().zip(max_data_mib) {
        disk.max_data_bytes.set(mib * MIB);
    }
    disks
}

impl World {
    pub(crate) fn with_max_data_mib(max_data_mib: &[u64]) -> Self {
        let mut world = Self::bootstrapped_on(disks(max_data_mib), SnapshotOptions::default());
        world.pass(50);
        world
    }

    fn quota_mib(&mut self) -> u64 {
        let leader = self.leader().expect("there is a leader");
        self.node(leader).state().quota_bytes() / MIB
    }

    pub(crate) fn put_kib(&mut self, sequence: u64, key: &str, kib: usize) -> ResponseBody {
        self.write_at_leader(sequence, put(sequence, key, &"x".repeat(kib << 10)))
    }

    pub(crate) fn set_memory_percent(&mut self, node: usize, percent: u64) {
        let limit = self.node(node).reports().memory_bytes();
        self.node(node).on_memory_measured(limit / 100 * percent);
        self.pass(450);
    }
}

#[test]
fn quota_is_that_of_the_smallest_voter_even_while_it_is_down() {
    let mut world = World::with_max_data_mib(&[1, 3, 2]);
    let rejected = Outcome::Failed(StoreError::QuotaExceeded { quota_bytes: MIB });
    assert_eq!(
        world.put_kib(1, "key", 1_500),
        ResponseBody::Written { outcome: rejected, cached: false }
    );
    world.kill(0);
    world.pass(1_000);
    assert_eq!(world.quota_mib(), 1);
    world.free[0].max_data_bytes.set(4 * MIB);
    world.restart(0);
    world.pass(100);
    assert_eq!((world.quota_mib(), world.put_kib(2, "key", 1_500)), (2, written(false)));
    let last = world.node(0).durable_index();
    world.pass(1_000);
    assert_eq!(world.node(0).durable_index(), last, "unchanged limits are not proposed again");
}

#[test]
fn learner_that_is_too_small_for_the_data_gets_no_vote_and_does_not_lower_the_quota() {
    let mut world =
        World::linked(TempDir::new().unwrap(), disks(&[4, 1]), SnapshotOptions::default());
    let now = world.now;
    world.node(0).bootstrap(now, cluster_of(1));
    world.pass(200);
    assert_eq!(world.put_kib(1, "key", 1_500), written(false));
    let seen = world.node(0).seen_members();
    let change = MemberChange::add(NodeId(2), false);
    world.ask(0, 2, RequestBody::ChangeMembers { seen, change });
    world.pass(150);
    let now = world.now;
    world.node(0).on_join_request(
        now,
        JoinRequest { member: member(2), address: "127.0.0.1:9002".to_owned() },
    );
    world.pass(50);
    let now = world.now;
    let index = world.node(0).seen_members().index;
    let configuration = world.node(0).configuration().unwrap().clone();
    world.node(1).on_message(
        now,
        member(1),
        PeerMessage::JoinAccept(JoinAccept { index, configuration }),
    );
    world.link_all();
    world.pass(3_000);
    let ResponseBody::Members(list) = world.write_at_leader(3, RequestBody::Members) else {
        panic!()
    };
    assert!(list.summary.contains("node 2 is too small for the data"), "{}", list.summary);
    assert_eq!(world.quota_mib(), 4);
    world.write_at_leader(4, write(4, delete_prefix("")));
    world.pass(1_000);
    assert_eq!(
        (world.node(0).configuration().unwrap().voters().count(), world.quota_mib()),
        (2, 1)
    );
}

#[test]
fn history_gives_way_to_a_disk_and_grows_again_afterwards() {
    let mut world = World::bootstrapped(1);
    let mut sequences = 1..;
    let mut overwrite = |world: &mut World| {
        for sequence in sequences.by_ref().take(48) {
            assert_eq!(world.put_kib(sequence, "key", 128), written(false));
        }
        world.pass(150);
        world.node(0).state().changes().bytes()
    };
    let whole = overwrite(&mut world);
    let free = world.status(0).disk.reserve_bytes - MIB;
    world.free[0].set(free);
    world.pass(250);
    let status = world.status(0);
    assert!(status.disk.reserve_bytes < free, "writes are accepted again: {status:?}");
    assert!((whole / 4..whole / 2).contains(&world.node(0).state().changes().bytes()));
    let last = world.node(0).durable_index();
    world.pass(250);
    assert!(
        world.node(0).state().storage_limits().history_bytes < whole
            && world.node(0).durable_index() == last
    );
    world.free[0].set(1 << 30);
    world.pass(150);
    assert!(overwrite(&mut world) > whole);
}

#[test]
fn voter_that_is_low_on_memory_stops_puts_until_it_recovers_or_keys_are_deleted() {
    let is_rejected = |body| {
        matches!(
            body,
            ResponseBody::Error(RequestError::NoSpace(why)) if why.contains("node 3")
        )
    };
    let mut world = World::with_max_data_mib(&[16; 3]);
    for (sequence, key) in (1..).zip(["a", "a", "a", "b/1", "b/2", "b/3", "c", "d", "e"]) {
        assert_eq!(world.put_kib(sequence, key, 800), written(false));
    }
    for (sequence, (percent, is_low)) in
        (10..).zip([(84, false), (86, true), (81, true), (79, false), (90, true)])
    {
        world.set_memory_percent(2, percent);
        assert_eq!(is_rejected(world.put_kib(sequence, "small", 0)), is_low, "at {percent}%");
        assert_eq!(world.status(1).quota.alarm.is_empty(), !is_low);
    }
    assert!(world.node(2).state().changes().bytes() <= MIB);

    world.write_at_leader(20, write(20, delete_prefix("b/")));
    assert!(world.node(0).state().changes().bytes() <= MIB, "the history gives up a large delete");
    assert!(is_rejected(world.put_kib(22, "small", 0)));

    world.cut_off.insert(2);
    world.pass(400);
    assert_eq!(
        world.put_kib(23, "small", 0),
        written(false),
        "the report of a frozen node does not count"
    );
    world.cut_off.clear();
    world.pass(400);
    assert!(is_rejected(world.put_kib(24, "small", 0)));
    world.write_at_leader(25, write(25, delete_prefix("")));
    for sequence in 26..29 {
        assert_eq!(world.put_kib(sequence, "small", 0), written(false));
    }
}

#[test]
fn idle_leader_proposes_a_lower_quota_once() {
    let mut world = World::with_max_data_mib(&[4, 4, 4]);
    let before = world.node(0).durable_index();
    world.kill(2);
    world.free[2].max_data_bytes.set(2 * MIB);
    world.restart(2);
    // The entry cannot commit, so every check finds the old quota.
    for _ in 0..400 {
        world.now += Duration::from_millis(1);
        for node in 0..3 {
            world.turn(node);
        }
        world.network.queue.retain(|(.., message)| {
            !matches!(message, PeerMessage::Raft(Message::AppendEntries(_)))
        });
        world.deliver_all();
    }
    assert_eq!(world.node(0).durable_index(), before.next());
}

#[test]
fn new_leader_does_not_propose_the_limits_of_its_predecessor_again() {
    let mut world = World::with_max_data_mib(&[4, 4, 4]);
    let limits = world.node(0).durable_index().next();
    world.kill(2);
    world.free[2].max_data_bytes.set(2 * MIB);
    world.restart(2);
    // Without its acknowledgements, the entry with the lower quota is replicated but not committed.
    for _ in 0..100 {
        world.now += Duration::from_millis(1);
        for node in 0..3 {
            world.turn(node);
        }
        world.network.queue.retain(|(.., message)| match message {
            PeerMessage::Raft(Message::AppendEntriesResponse(response)) => {
                response.result != AppendResult::Match { match_index: limits }
            }
            _ => true,
        });
        world.deliver_all();
    }
    assert_eq!((world.node(1).durable_index(), world.quota_mib()), (limits, 4));
    world.kill(0);
    world.pass(500);
    assert_eq!(world.quota_mib(), 2);
    assert_eq!(
        world.node(1).durable_index(),
        limits.next(),
        "the new leader appends only its no-op"
    );
}

#[test]
fn full_disk_that_blocks_no_write_does_not_limit_the_history() {
    let mut world = World::bootstrapped(3);
    for sequence in 1..=4 {
        assert_eq!(world.put_kib(sequence, "key", 600), written(false));
    }
    world.free[2].set(0);
    world.pass(450);
    assert_eq!(world.node(0).state().storage_limits().history_bytes, u64::MAX);
}
