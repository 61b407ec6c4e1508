//! Tests members whose state is wrong: how that is noticed, what is withheld, and how they are
//! repaired.

use kvstore_protocol::client::{ExportStep, WarningKind};
use kvstore_testkit::bit_flips::flip;
use kvstore_wire::entry::MemberRole;

use super::*;

/// This value is long enough to be shared, so a read returns the stored bytes themselves.
pub(super) const VALUE: &str =
    "0123456789012345678901234567890123456789012345678901234567890123456789";
const BACKUP: RequestBody = RequestBody::Export(ExportStep::Begin);

impl World {
    pub(super) fn with_value(configuration: Configuration) -> Self {
        let disks = configuration.members().map(|_| Free::default()).collect();
        let mut world = Self::linked(TempDir::new().unwrap(), disks, SnapshotOptions::default());
        let now = world.now;
        world.node(0).bootstrap(now, configuration.clone());
        for node in 1..world.nodes.len() {
            world.node(node).on_message(now, member(1), join_accept(configuration.clone()));
        }
        world.settle();
        world.write_at_leader(1, put(1, "key", VALUE));
        world.idle(50);
        world
    }

    /// Lets time pass in steps of 10 ms.
    pub(super) fn idle(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now += Duration::from_millis(10);
            self.settle();
        }
    }

    pub(super) fn stored(&mut self, node: usize) -> Bytes {
        self.node(node).state().get(b"key").unwrap()
    }

    /// Makes each of `nodes` apply a compare-and-set in a different wrong way. The bits flip back
    /// afterwards, so each state matches its digest, as after a bug.
    pub(super) fn diverge(&mut self, nodes: &[usize]) {
        let values: Vec<Bytes> =
            nodes.iter().map(|node| self.stored(*node).slice(node..)).collect();
        for value in values.iter() {
            flip(&value[0]);
        }
        let RequestBody::Write(write) = ephemeral_put(1, "", "") else { unreachable!() };
        let operation = Operation::CompareAndSet {
            key: "key".into(),
            expected: Some(VALUE.into()),
            new: "new".into(),
            ttl_ms: None,
        };
        self.ask(0, 2, RequestBody::Write(Write { operation, ..write }));
        self.idle(40);
        for value in values.iter() {
            flip(&value[0]);
        }
        assert!(nodes.iter().all(|node| self.stored(*node) == VALUE));
    }

    /// Runs one turn of each node, so that a repair can be observed step by step.
    pub(super) fn step_once(&mut self) {
        self.now += Duration::from_millis(5);
        for node in self.running() {
            self.turn(node);
        }
        self.deliver_all();
    }

    pub(super) fn until_quarantined(&mut self, node: usize) {
        let deadline = self.now + Duration::from_secs(2);
        while !self.node(node).raft().status().is_quarantined() {
            assert!(self.now < deadline, "node {node} is not quarantined");
            self.step_once();
        }
    }

    pub(super) fn quarantines(&self) -> Vec<u64> {
        self.nodes.iter().flatten().map(|node| node.reports().counters().quarantines).collect()
    }

    /// Returns the ids of the members that `node` reports as corrupt.
    fn corrupt_members(&mut self, node: usize) -> BTreeSet<u64> {
        let now = self.now;
        let warnings = self.node(node).reports().warnings(now).into_iter();
        warnings
            .filter(|warning| warning.kind == WarningKind::Corrupt)
            .map(|warning| warning.member.0)
            .collect()
    }

    #[track_caller]
    pub(super) fn assert_healthy_with(&mut self, value: &str) {
        for node in self.running() {
            self.ask(node, 99, get("key"));
            self.settle();
            assert_eq!(
                self.response(99).unwrap().1.body,
                ResponseBody::Value(Some(value.to_owned().into()))
            );
            assert_eq!(self.node(node).state().digest(), self.node(0).state().digest());
            assert!(!self.node(node).reports().has_corruption_alarm(), "node {node}");
        }
    }

    pub(super) fn has_failed(&mut self, id: u64) -> bool {
        matches!(self.response(id).expect("there is a response").1.body, ResponseBody::Error(_))
    }
}

pub(super) fn with_learner(count: u64) -> Configuration {
    let voters = cluster_of(count);
    let mut records = voters.records().to_vec();
    records.last_mut().unwrap().role = MemberRole::Reader;
    Configuration::new(voters.cluster, voters.cluster_version, records).unwrap()
}

#[test]
fn leader_follower_or_learner_that_differs_stops_serving_and_is_repaired() {
    for node in [0, 1, 3] {
        let mut world = World::with_value(with_learner(4));
        world.diverge(&[node]);
        world.until_quarantined(node);
        assert_eq!(world.corrupt_members(node), [node as u64 + 1].into());
        world.ask(node, 3, RequestBody::Get { key: "key".into(), stale: true });
        world.idle(600);
        assert!(world.has_failed(3));
        assert_ne!(world.leader().unwrap(), node);
        assert_eq!(world.quarantines().iter().sum::<u64>(), 1);
        assert_eq!(world.files(node, ".wal.quarantined"), 1);
        world.assert_healthy_with("new");
    }
}

#[test]
fn member_that_always_lags_is_compared_and_keeps_its_entries_in_the_repair() {
    let mut world = World::with_value(cluster_of(3));
    world.diverge(&[2]);
    let mut delayed = VecDeque::new();
    let mut last_index = LogIndex(0);
    for sequence in 2..300 {
        world.ask(0, 10, put(sequence, "other", "value"));
        world.now += Duration::from_millis(5);
        for node in 0..3 {
            world.turn(node);
        }
        let (late, prompt): (VecDeque<_>, _) =
            world.network.queue.drain(..).partition(|sent| sent.1 == NodeId(3));
        delayed.push_back(late);
        world.network.queue = prompt;
        if delayed.len() > 22 {
            world.network.queue.extend(delayed.pop_front().unwrap());
        }
        assert!(std::mem::replace(&mut last_index, world.node(2).durable_index()) <= last_index);
        world.deliver_all();
    }
    assert_eq!((world.quarantines(), world.stored(2)), (vec![0, 0, 1], "new".into()));
}

#[test]
fn scan_finds_a_flipped_bit_even_in_a_value_that_was_overwritten() {
    let mut world = World::with_value(cluster_of(3));
    flip(&world.stored(1)[9]);
    world.write_at_leader(2, put(2, "key", "new"));
    world.idle(6_000);
    assert_eq!(world.quarantines(), [0, 1, 0]);
    world.assert_healthy_with("new");
}

#[test]
fn wrong_state_reaches_no_snapshot_or_backup() {
    for request in [RequestBody::Snapshot, BACKUP] {
        for matches_its_digest in [false, true] {
            let mut world = World::with_value(cluster_of(3));
            if matches_its_digest {
                world.diverge(&[0])
            } else {
                flip(&world.stored(0)[0])
            }
            world.ask(0, 3, request.clone());
            world.until_quarantined(0);
            world.turn(0);
            assert_eq!(world.snapshot_index(0), LogIndex(0));
            assert!(world.has_failed(3));
        }
    }
}

#[test]
fn export_gets_no_checksum_if_a_bit_flips_after_it_began() {
    let mut world = World::with_value(cluster_of(1));
    world.ask(0, 3, BACKUP);
    world.settle();
    let ResponseBody::ExportChunk { export, chunk, remaining_bytes: 32 } =
        world.response(3).unwrap().1.body
    else {
        panic!("the first chunk is not the whole database")
    };
    flip(&world.stored(0)[0]);
    world.ask(0, 4, RequestBody::Export(ExportStep::Read { export, offset: chunk.len() as u64 }));
    world.settle();
    assert!(world.has_failed(4));
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn wrong_snapshot_is_replaced_despite_a_crash_at_any_step_of_the_repair() {
    for steps in 0.. {
        let mut world = World::with_value(cluster_of(3));
        world.diverge(&[2]);
        // Only a node that is short of space saves a snapshot that no majority has confirmed.
        world.cut_off.insert(2);
        let reserve_bytes = world.peek_status(2).disk.reserve_bytes;
        world.free[2].set(reserve_bytes / 2);
        world.ask(2, 3, RequestBody::Snapshot);
        world.idle(120);
        assert!(!world.has_failed(3));
        world.free[2].set(1 << 40);
        world.cut_off.clear();

        world.until_quarantined(2);
        for _ in 0..steps {
            world.step_once();
        }
        let durable = |world: &mut World| {
            (world.node(2).raft().status().hard_state(), world.node(2).durable_index())
        };
        let before = durable(&mut world);
        let is_repaired = world.node(2).has_state();
        world.kill(2);
        world.restart(2);
        assert_eq!(durable(&mut world), before);
        world.idle(600);
        world.assert_healthy_with("new");
        assert_eq!(world.files(2, ".snap.quarantined"), 1);
        if is_repaired {
            return assert_eq!(world.quarantines(), [0; 3]);
        }
    }
}

#[test]
fn difference_without_a_majority_raises_an_alarm_and_replaces_nothing() {
    for (count, wrong) in [(2, &[1][..]), (3, &[1, 2])] {
        let mut world = World::with_value(cluster_of(count));
        world.diverge(wrong);
        world.ask(1, 3, BACKUP);
        for node in world.running() {
            world.ask(node, 4, RequestBody::Snapshot);
        }
        world.idle(15_500);
        assert!(world.has_failed(3));
        for node in world.running() {
            assert_eq!(world.corrupt_members(node), [node as u64 + 1].into());
            assert_eq!((world.quarantines()[node], world.snapshot_index(node)), (0, LogIndex(0)));
        }
        world.kill(1);
        assert_eq!(world.files(1, ".snap"), 1);
        let mut disk = storage::FileDisk::read_only(&world.directory.path().join("1")).unwrap();
        assert!(
            storage::salvage(&mut disk).unwrap().snapshot.is_none(),
            "a restore prefers the log"
        );
        drop(disk);
        world.restart(1);
        world.idle(1_500);
        world.assert_healthy_with("new");
    }
}

#[test]
fn only_voter_does_not_outvote_its_learner() {
    let mut world = World::with_value(with_learner(2));
    world.diverge(&[0]);
    world.idle(1_000);
    assert!(world.node(1).reports().has_corruption_alarm());
    assert_eq!(world.quarantines(), [0, 0]);
}

#[test]
fn only_voter_with_a_flipped_bit_stops_serving_until_it_is_restarted() {
    let mut world = World::with_value(cluster_of(1));
    flip(&world.stored(0)[0]);
    world.idle(5_500);
    world.ask(0, 3, get("key"));
    world.settle();
    assert!(world.has_failed(3) && world.node(0).reports().has_corruption_alarm());
    world.kill(0);
    world.restart(0);
    world.idle(500);
    world.assert_healthy_with(VALUE);
}

#[test]
fn late_and_repeated_reports_quarantine_no_good_member() {
    let mut world = World::with_value(cluster_of(3));
    world.diverge(&[2]);
    let mut reports = Vec::new();
    for _ in 0..200 {
        for node in 0..3 {
            world.turn(node);
        }
        reports.extend(
            world
                .network
                .queue
                .iter()
                .filter(|sent| matches!(sent.2, PeerMessage::DigestReport(_)))
                .cloned(),
        );
        world.deliver_all();
        world.now += Duration::from_millis(5);
    }
    for report in reports.iter().chain(reports.iter().rev()) {
        world.network.queue.push_back(report.clone());
        world.settle();
    }
    world.idle(500);
    assert_eq!(world.quarantines(), [0, 0, 1]);
    world.assert_healthy_with("new");
}

#[test]
fn cluster_with_a_member_down_saves_snapshots_and_backups() {
    let free = vec![Free::default(), Free::default(), Free::default()];
    let mut world = World::linked(TempDir::new().unwrap(), free, SnapshotOptions::default());
    world.kill(2);
    let now = world.now;
    world.node(0).bootstrap(now, cluster_of(3));
    world.node(1).on_message(now, member(1), join_accept(cluster_of(3)));
    world.settle();
    world.ask(0, 3, BACKUP);
    world.ask(0, 4, RequestBody::Snapshot);
    world.idle(100);
    assert!(!world.has_failed(3) && !world.has_failed(4));
    world.now += Duration::from_millis(250);
    world.turn(0);
    assert!(world.sent_by(0).iter().any(|sent| matches!(sent, PeerMessage::DigestReport(_))));
}

#[test]
fn quarantined_leader_sends_entries_from_its_disk_to_the_only_possible_successor() {
    let mut world = World::with_value(cluster_of(3));
    world.kill(2);
    world.write_at_leader(2, put(2, "other", "value"));
    world.idle(600);
    world.kill(1);
    flip(&world.stored(0)[0]);
    world.ask(0, 3, RequestBody::Snapshot);
    world.until_quarantined(0);
    world.restart(2);
    world.idle(1_000);
    assert_eq!(world.leader(), Some(2));
    world.write_at_leader(4, put(3, "key", "new"));
}

#[test]
fn bit_that_flips_in_an_old_log_entry_reaches_no_follower() {
    let mut world = World::with_value(cluster_of(3));
    world.kill(2);
    world.write_at_leader(2, put(2, "key", "new"));
    let log = world.node(0).raft().log();
    let entry = log.entry(log.last_index()).unwrap().clone();
    world.idle(500);
    flip(entry.encoded().last().unwrap());
    world.restart(2);
    world.idle(600);
    assert_eq!(world.quarantines(), [0; 3]);
    world.assert_healthy_with("new");
}

#[test]
fn quarantined_follower_relays_no_write() {
    let mut world = World::with_value(cluster_of(3));
    world.diverge(&[1]);
    world.until_quarantined(1);
    let unresponsive_leader =
        Some(UnresponsiveLeader { id: NodeId(1), term: Term(1), relay: true });
    let request = Request {
        id: 3,
        time_left_ms: 5_000,
        options: reporting(unresponsive_leader),
        body: put(2, "key", "relayed"),
    };
    let now = world.now;
    world.node(1).on_request(now, CLIENT, request);
    world.settle();
    assert!(world.has_failed(3));
}

#[test]
fn node_with_damaged_memory_asks_for_a_restart_only_without_an_intact_leader() {
    for (count, running, needs_restart) in
        [(1, 1, true), (3, 1, true), (2, 2, false), (3, 2, false)]
    {
        let mut world = World::with_value(cluster_of(count));
        for node in running..count as usize {
            world.kill(node);
        }
        flip(&world.stored(0)[0]);
        world.ask(0, 3, RequestBody::Snapshot);
        world.until_quarantined(0);
        world.idle(500);
        let now = world.now;
        assert!(world.node(0).raft().status().is_quarantined());
        assert_eq!(
            world.node(0).verdict(now).restart_reason().is_some(),
            needs_restart,
            "{running} of {count}"
        );
    }
}

#[test]
fn outvoted_node_asks_for_no_restart() {
    let mut world = World::with_value(cluster_of(3));
    world.diverge(&[2]);
    world.until_quarantined(2);
    world.cut_off.insert(2);
    for node in 0..2 {
        world.kill(node);
    }
    world.idle(2_000);
    let now = world.now;
    assert!(world.node(2).raft().status().is_quarantined() && world.node(2).leader().is_none());
    assert_eq!(world.node(2).verdict(now).restart_reason(), None);
}

#[test]
fn wrong_or_disputed_state_reaches_no_local_export() {
    for matches_its_digest in [false, true] {
        let mut world = World::with_value(cluster_of(2));
        if matches_its_digest {
            world.diverge(&[1])
        } else {
            flip(&world.stored(1)[0])
        }
        world.idle(1_000);
        world.kill(0);
        world.idle(1_000);
        world.hide_directory(1);
        // The first export finds the flipped bit, and the second finds the node quarantined.
        for id in [3, 4] {
            world.ask(1, id, RequestBody::Export(ExportStep::BeginLocal));
            world.idle(20);
            assert!(world.has_failed(id));
        }
        assert_eq!(world.node(1).raft().status().is_quarantined(), !matches_its_digest);
    }
}
