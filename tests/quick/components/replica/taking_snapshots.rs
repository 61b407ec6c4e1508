//! Tests that snapshots limit the size of the log without losing data.

use std::assert_matches;

use kvstore::internals::replica::state_of;
use kvstore_core::types::{ClusterTime, LogIndex};
use kvstore_protocol::peer::DigestReport;
use kvstore_raft::{AppendEntries, InstallResult, InstallSnapshot, InstallSnapshotResponse};
use kvstore_storage::{Batch, FileDisk, StorageEvent};
use kvstore_store::{SessionLimits, SnapshotWriter};
use kvstore_wire::entry::{Entry, HardState, Payload, Snapshot, SnapshotId};

use super::*;

/// Options for a snapshot every few entries, in many small slices.
pub(crate) const TINY: SnapshotOptions =
    SnapshotOptions { floor_bytes: 4_000, slice_bytes: 700, kept_log_percent: 50 };

/// Like `TINY`, but no entries are kept for a follower that is away.
pub(crate) const IMPATIENT: SnapshotOptions = SnapshotOptions { kept_log_percent: 0, ..TINY };

/// The numbers of turns after which a test disturbs a snapshot transfer, from before the first
/// chunk until the install.
const MOMENTS: [usize; 10] = [0, 1, 2, 3, 5, 8, 13, 21, 34, 55];

impl World {
    /// Puts one value for each of `numbers`, waiting for each acknowledgement.
    pub(crate) fn put_numbers(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            self.put_number(number);
        }
    }

    fn put_number(&mut self, number: u64) {
        let leader = self.leader().expect("there is a leader");
        self.ask(
            leader,
            1_000_000 + number,
            put(number, &format!("key{}", number % 50), &value(number)),
        );
        self.pass(1);
        let response = self.response(1_000_000 + number).expect("the write is acknowledged").1;
        assert_eq!(response.body, written(false), "put {number}");
    }

    pub(crate) fn snapshot_index(&mut self, node: usize) -> LogIndex {
        self.node(node).raft().log().snapshot().map_or(LogIndex(0), |snapshot| snapshot.index)
    }

    /// Asserts that all running nodes reach the same state, and that it has the values of
    /// `numbers`.
    fn assert_same(&mut self, numbers: std::ops::Range<u64>) {
        self.pass(400);
        let digests: Vec<u64> =
            self.running().into_iter().map(|node| self.node(node).state().digest()).collect();
        assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
        for number in numbers {
            let found = self.node(0).state().get(format!("key{}", number % 50).as_bytes());
            assert_eq!(found, Some(value(number).into()), "number {number}");
        }
    }

    pub(crate) fn files(&self, node: usize, ending: &str) -> usize {
        self.files_that(node, |name| name.ends_with(ending))
    }

    fn files_that(&self, node: usize, are_counted: impl Fn(&str) -> bool) -> usize {
        let names = std::fs::read_dir(self.directory.path().join(node.to_string())).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| are_counted(name)).count()
    }
}

fn value(number: u64) -> String {
    format!("{number:0>200}")
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn log_under_load_stays_limited_on_disk_and_in_memory() {
    let mut world = World::bootstrapped_with(3, TINY);
    world.turn_off_history();
    for round in 0..12 {
        world.put_numbers(round * 100 + 1..round * 100 + 101);
        for node in 0..3 {
            let held = world.node(node).raft().log().held_bytes();
            assert!(held < 30_000, "node {node} holds {held} bytes in round {round}");
            assert!(
                world.files(node, ".wal") <= 3 + 5,
                "node {node}: {} segments",
                world.files(node, ".wal")
            );
            assert!(world.files(node, ".snap") <= 2);
        }
    }
    let indexes: Vec<_> = (0..3).map(|node| world.snapshot_index(node)).collect();
    assert!(indexes.iter().all(|index| *index > LogIndex(1000)), "{indexes:?}");
    world.assert_same(1151..1201);
}

#[test]
fn snapshots_of_the_nodes_are_not_taken_at_the_same_entries() {
    let mut world = World::bootstrapped_with(3, TINY);
    world.put_numbers(1..40);
    let mut indexes: Vec<_> = (0..3).map(|node| world.snapshot_index(node)).collect();
    indexes.dedup();
    assert_eq!(indexes.len(), 3, "{indexes:?}");
}

/// Promise: Transparent snapshots and restarts.
#[test]
fn full_restart_after_compaction_loses_nothing() {
    let mut world = World::bootstrapped_with(3, TINY);
    world.put_numbers(1..200);
    let before = world.node(0).state().digest();
    for node in 0..3 {
        world.kill(node);
    }
    for node in 0..3 {
        world.restart(node);
    }
    let applied = world.node(0).raft().log().applied();
    assert!(applied > LogIndex(100), "the log before the snapshot is not applied again");
    world.pass(600);
    assert_ne!(world.node(0).state().digest(), before, "a new leader's entry came");
    world.put_numbers(200..210);
    world.assert_same(160..210);
}

/// Promise: Transparent snapshots and restarts.
#[test]
fn write_retried_after_snapshot_and_restart_gets_the_first_response() {
    let mut world = World::bootstrapped_with(3, TINY);
    world.ask(0, 1, put(1, "once", "value"));
    world.pass(1);
    let first = world.response(1).unwrap().1;
    world.put_numbers(2..150);
    for node in 0..3 {
        world.kill(node);
    }
    for node in 0..3 {
        world.restart(node);
    }
    world.pass(600);
    let leader = world.leader().unwrap();
    world.ask(leader, 2, put(1, "once", "value"));
    world.pass(1);
    let again = world.response(2).unwrap().1;
    assert_eq!((again.body, again.revision), (written(true), first.revision));
}

#[test]
fn follower_that_was_away_for_long_is_sent_a_snapshot() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.turn_off_history();
    world.put_numbers(1..20);
    world.kill(2);
    world.put_numbers(20..300);
    assert!(
        world.node(0).raft().log().first_index() > LogIndex(200),
        "compacted although one is away"
    );
    world.restart(2);
    world.put_numbers(300..320);
    world.assert_same(270..320);
    assert!(world.snapshot_index(2) > LogIndex(200));
    // Node 3 must also acknowledge writes, because it is now needed for a majority.
    world.kill(1);
    world.put_numbers(320..330);
}

#[test]
fn installed_snapshot_deduplicates_a_retried_write() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..200);
    world.restart(2);
    world.pass(100);
    world.kill(1);
    world.ask(0, 1, RequestBody::Transfer { to: NodeId(3) });
    world.pass(50);
    assert_eq!(world.leader(), Some(2));
    world.ask(2, 2, put(199, "key49", &value(199)));
    world.pass(1);
    assert_eq!(world.response(2).unwrap().1.body, written(true));
}

#[test]
fn idle_cluster_compacted_to_its_tip_brings_a_follower_back_without_a_write() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..200);
    world.restart(2);
    world.assert_same(150..200);
}

/// Promise: Transparent snapshots and restarts.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn follower_killed_at_any_moment_of_a_transfer_comes_back_and_catches_up() {
    for moment in MOMENTS {
        let mut world = World::bootstrapped_with(3, IMPATIENT);
        world.kill(2);
        world.put_numbers(1..80);
        world.restart(2);
        world.turns(moment);
        world.kill(2);
        world.put_numbers(80..90);
        world.restart(2);
        world.assert_same(40..90);
    }
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn leader_changed_at_any_moment_of_a_transfer_does_not_confuse_it() {
    for moment in MOMENTS {
        let mut world = World::bootstrapped_with(5, IMPATIENT);
        world.kill(4);
        world.put_numbers(1..80);
        world.restart(4);
        world.turns(moment);
        world.kill(0);
        world.pass(600);
        world.put_numbers(80..120);
        world.restart(0);
        world.assert_same(70..120);
    }
}

#[test]
fn snapshot_transfer_survives_losing_and_regaining_leadership() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..80);
    world.restart(2);
    world.turns(6);
    for to in [2, 1] {
        let leader = world.leader().unwrap();
        world.ask(leader, 1, RequestBody::Transfer { to: NodeId(to) });
        world.turns(12);
        world.pass(30);
        let _ = world.response(1);
    }
    world.assert_same(40..80);
}

impl World {
    /// Advances time until a node fails. Returns the node, its error, and the offsets of the chunks
    /// that node 1 sent.
    fn until_one_ends(&mut self) -> (usize, storage::WriteError, Vec<u64>) {
        let mut offsets = Vec::new();
        for _ in 0..2_000 {
            self.now += Duration::from_millis(1);
            let now = self.now;
            for node in self.running() {
                self.network.sender = node;
                let replica = self.nodes[node].as_mut().unwrap();
                replica.tick(now, |_| {});
                if let Err(error) = replica.process_ready(now, &mut || now, &mut self.network) {
                    return (node, error, offsets);
                }
            }
            offsets.extend(self.sent_by(0).into_iter().filter_map(|message| match message {
                PeerMessage::Raft(Message::InstallSnapshot(chunk)) => Some(chunk.offset),
                _ => None,
            }));
            self.deliver_all();
        }
        panic!("no node failed; chunks sent: {offsets:?}");
    }
}

/// A sender that resumes a transfer cannot verify the checksum, because it has not read the start
/// of the file. The receiver detects the damage and requests the whole file again, and then the
/// sender detects it.
///
/// Promise: Damage detection.
#[test]
fn resuming_a_damaged_snapshot_stops_the_sender() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..80);
    world.pass(60); // Let a pending snapshot be confirmed.
    // The entries of the leadership transfers below must not make another snapshot due.
    world.ask(0, 1, RequestBody::Snapshot);
    world.pass(10);
    assert!(world.response(1).is_some());
    world.restart(2);
    world.turns(8);
    world.cut_off.insert(2);
    for to in [2, 1] {
        let leader = world.leader().unwrap();
        world.ask(leader, 1, RequestBody::Transfer { to: NodeId(to) });
        world.pass(100);
        let _ = world.response(1);
    }
    assert_eq!(
        world.leader(),
        Some(0),
        "node 1 leads again and has forgotten the transfer's progress"
    );
    let index = world.snapshot_index(0);
    let path = world.directory.path().join(format!("0/{index:010}.snap"));
    let mut file = std::fs::read(&path).unwrap();
    let at = file.len() - 1_000;
    file[at] ^= 4;
    std::fs::write(&path, file).unwrap();

    world.cut_off.remove(&2);
    let (node, error, offsets) = world.until_one_ends();
    let begun: Vec<usize> = (0..offsets.len()).filter(|chunk| offsets[*chunk] == 0).collect();
    assert_eq!(begun.len(), 2, "one probe at offset 0 and one restart: {offsets:?}");
    assert!(offsets[1] > 700, "the transfer resumed at the previous offset: {offsets:?}");
    assert!(node == 0 && error.path.ends_with(&format!("{index:010}.snap")), "{node}: {error}");
    assert!(error.to_string().contains("damaged at offset"), "{error}");
    assert_eq!(world.snapshot_index(2), LogIndex(0), "the damaged snapshot was not installed");
}

#[test]
fn snapshot_taken_while_another_is_being_sent_disturbs_neither() {
    let mut world = World::bootstrapped_with(3, TINY);
    world.kill(2);
    world.put_numbers(1..600);
    world.restart(2);
    // Write every few turns, so that the leader compacts repeatedly during the transfer.
    let mut number = 600;
    for _ in 0..60 {
        world.turns(3);
        let leader = world.leader().unwrap();
        world.ask(
            leader,
            1_000_000 + number,
            put(number, &format!("key{}", number % 50), &value(number)),
        );
        number += 1;
    }
    world.assert_same(number - 50..number);
}

#[test]
fn stalled_snapshot_transfer_does_not_block_compaction() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.turn_off_history();
    world.kill(2);
    world.put_numbers(1..100);
    world.restart(2);
    world.turns(8);
    world.cut_off.insert(2);
    world.pass(10_000);
    let before = world.snapshot_index(0);
    world.put_numbers(100..300);
    let after = world.snapshot_index(0);
    assert!(after > before.plus(100), "the leader goes on taking snapshots: {before}, {after}");
    assert!(world.node(0).raft().log().first_index() > before.plus(100));
    world.cut_off.remove(&2);
    world.assert_same(250..300);
}

#[test]
fn ex_leader_whose_entries_a_snapshot_replaced_answers_its_clients() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.put_numbers(1..10);
    world.cut_off.insert(0);
    world.ask(0, 7, put(500, "lost", "tail"));
    world.ask(0, 8, put(501, "lost", "tail"));
    world.pass(400);
    let leader = world.leader_among(&[1, 2]);
    for number in 10..200 {
        world.ask(
            leader,
            1_000_000 + number,
            put(number, &format!("key{}", number % 50), &value(number)),
        );
        world.pass(1);
    }
    world.cut_off.remove(&0);
    world.link_all();
    world.pass(200);
    for id in [7, 8] {
        let response = world.response(id).expect("every request that was taken is answered").1;
        assert_eq!(response.body, ResponseBody::Error(RequestError::LeadershipLost));
    }
    world.assert_same(150..200);
    assert_eq!(world.node(0).state().get(b"lost"), None, "a divergent tail is gone");
    assert!(world.snapshot_index(0) > LogIndex(50));
}

impl World {
    /// Runs `count` rounds of turns and deliveries without advancing time.
    pub(crate) fn turns(&mut self, count: usize) {
        for _ in 0..count {
            for node in self.running() {
                self.turn(node);
            }
            self.deliver_all();
        }
    }

    fn leader_among(&self, nodes: &[usize]) -> usize {
        let leads = |node: &&usize| {
            self.nodes[**node].as_ref().unwrap().leader() == Some(member(**node as u64 + 1))
        };
        *nodes.iter().find(leads).expect("one of them leads")
    }
}

#[test]
fn snapshot_requested_in_the_bootstrap_turn_is_taken() {
    let mut world = World::linked(TempDir::new().unwrap(), vec![Free::default()], TINY);
    let now = world.now;
    world.node(0).bootstrap(now, cluster_of(1));
    world.ask(0, 1, RequestBody::Snapshot);
    world.settle();
    let response = world
        .response(1)
        .expect("nothing was applied when it was asked for, and now there is")
        .1
        .body;
    assert_matches!(response, ResponseBody::SnapshotSaved(_));
}

#[test]
fn duplicate_chunk_is_written_once() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..80);
    world.pass(60); // Let a pending snapshot be confirmed.
    world.restart(2);
    let mut begun = 0;
    for _ in 0..200 {
        for node in 0..3 {
            world.turn(node);
        }
        let is_chunk = |(_, _, message): &&(usize, NodeId, PeerMessage)| {
            matches!(message, PeerMessage::Raft(Message::InstallSnapshot(_)))
        };
        let again: Vec<_> = world.network.queue.iter().filter(is_chunk).cloned().collect();
        let is_first = |message: &PeerMessage| {
            matches!(
                message,
                PeerMessage::Raft(Message::InstallSnapshot(chunk)) if chunk.offset == 0
            )
        };
        begun += again.iter().filter(|(_, _, message)| is_first(message)).count();
        world.network.queue.extend(again);
        world.deliver_all();
    }
    assert_eq!((begun, world.snapshot_index(2)), (1, world.snapshot_index(0)));
}

#[test]
fn chunks_beyond_the_queue_limit_are_dropped() {
    let (mut world, now) = follower_bootstrapped_late(64 << 10);
    let snapshot = SnapshotId { index: LogIndex(5), term: Term(1), bytes: 100_000, checksum: 7 };
    for _ in 0..100 {
        let chunk =
            InstallSnapshot { term: Term(1), snapshot, offset: 0, chunk: vec![0; 1_000].into() };
        world.node(1).on_message(
            now,
            member(1),
            PeerMessage::Raft(Message::InstallSnapshot(chunk)),
        );
    }
    for _ in 0..110 {
        world.turn(1);
    }
    let is_response = |message: &PeerMessage| {
        matches!(message, PeerMessage::Raft(Message::InstallSnapshotResponse(_)))
    };
    assert_eq!(world.sent_by(1).into_iter().filter(is_response).count(), 64);
}

#[test]
fn large_state_is_not_written_again_for_a_log_of_less_than_half_its_size() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.turn_off_history();
    for number in 1..=50 {
        world.ask(0, number, put(number, &format!("large{number}"), &"x".repeat(1_000)));
        world.settle();
    }
    world.ask(0, 99, RequestBody::Snapshot);
    world.settle();
    let before = world.snapshot_index(0);
    let written = 10_000;
    assert!(written > 2 * TINY.floor_bytes);
    world.put_numbers(51..51 + written / 400);
    assert_eq!(world.snapshot_index(0), before);
    world.kill(0);
    world.restart(0);
    world.pass(600);
    assert_eq!(world.snapshot_index(0), before, "nor after a restart");
    world.put_numbers(51 + written / 400..200);
    assert!(world.snapshot_index(0) > before);
}

#[test]
fn snapshot_is_taken_when_most_of_the_state_is_deleted() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.turn_off_history();
    world.ask(0, 1, put(1, "large", &"x".repeat(200_000)));
    world.put_numbers(2..4);
    world.ask(0, 4, RequestBody::Snapshot);
    world.settle();
    assert!(world.node(0).reports().snapshot_bytes() > 200_000);
    world.ask(0, 5, put(5, "large", ""));
    world.put_numbers(6..8);
    assert!(world.node(0).reports().snapshot_bytes() < 20_000);
}

#[test]
fn state_whose_index_differs_from_its_snapshot_is_rejected() {
    let mut world = World::bootstrapped(1);
    world.ask(0, 1, put(1, "key", "value"));
    world.settle();
    let state = world.node(0).state().clone();
    let snapshot = Snapshot {
        index: state.index(),
        term: Term(1),
        timestamp: state.cluster_time(),
        configuration: cluster_of(1),
        lineage: Default::default(),
    };
    let slices = |state| {
        let mut writer = SnapshotWriter::new(state);
        std::iter::from_fn(move || writer.next_slice(1 << 10)).collect::<Vec<_>>()
    };
    assert!(state_of(&snapshot, slices(state.clone()), SessionLimits::STANDARD).is_ok());
    let other = Snapshot { index: snapshot.index.next(), ..snapshot };
    assert!(state_of(&other, slices(state), SessionLimits::STANDARD).is_err());
}

#[test]
fn partly_received_snapshot_is_abandoned_when_the_log_catches_up() {
    let (mut world, now) = follower_bootstrapped_late(64 << 10);
    let snapshot = SnapshotId { index: LogIndex(5), term: Term(1), bytes: 100_000, checksum: 7 };
    let chunk =
        InstallSnapshot { term: Term(1), snapshot, offset: 0, chunk: vec![0; 1_000].into() };
    world.node(1).on_message(now, member(1), PeerMessage::Raft(Message::InstallSnapshot(chunk)));
    world.turn(1);
    world.turn(1);
    assert!(
        world.sent_by(1).iter().any(|message| matches!(
            message,
            PeerMessage::Raft(Message::InstallSnapshotResponse(_))
        ))
    );
    let no_op = Payload::NoOp { leader: NodeId(1), nonce: 0 };
    let bootstrap = Payload::Configuration(cluster_of(3));
    let mut entries = vec![Entry::new(LogIndex(1), Term::ZERO, ClusterTime::ZERO, bootstrap)];
    entries.extend(
        (2..=6).map(|index| Entry::new(LogIndex(index), Term(1), ClusterTime::ZERO, no_op.clone())),
    );
    let prev_log_index = LogIndex::ZERO;
    let prev_log_term = Term::ZERO;
    let append = AppendEntries {
        term: Term(1),
        prev_log_index,
        prev_log_term,
        entries,
        leader_commit: LogIndex(6),
    };
    world.node(1).on_message(now, member(1), PeerMessage::Raft(Message::AppendEntries(append)));
    world.turn(1);
    world.turn(1);
    let latest = vec![(LogIndex(6), world.node(1).state().digest())];
    let confirmation =
        PeerMessage::DigestReport(DigestReport { latest, ..DigestReport::default() });
    world.node(1).on_message(now, member(1), confirmation);
    world.ask(1, 1, RequestBody::Snapshot);
    for _ in 0..10 {
        world.turn(1);
    }
    let response =
        world.response(1).expect("the abandoned transfer does not block the snapshot").1.body;
    assert_matches!(response, ResponseBody::SnapshotSaved(saved) if saved.index == LogIndex(6));
}

/// Installing the snapshot would discard the entries after it, which the follower has already
/// acknowledged.
#[test]
fn snapshot_that_the_log_overtakes_while_it_is_synced_is_not_installed() {
    for is_committed in [false, true] {
        let mut world = World::bootstrapped(3);
        world.pass(1);
        world.cut_off.insert(2);
        world.put_numbers(1..4);
        world.ask(0, 1, RequestBody::Snapshot);
        world.pass(60);
        let ResponseBody::SnapshotSaved(snapshot) = world.response(1).unwrap().1.body else {
            panic!("the leader took no snapshot");
        };
        let file =
            std::fs::read(world.directory.path().join(format!("0/{:010}.snap", snapshot.index)))
                .unwrap();
        world.put_numbers(4..7);
        let now = world.now;
        let term = world.node(0).raft().term();

        world.free[2].set_stalled(true);
        let chunk = InstallSnapshot { term, snapshot, offset: 0, chunk: file.into() };
        world.node(2).on_message(
            now,
            member(1),
            PeerMessage::Raft(Message::InstallSnapshot(chunk)),
        );
        for _ in 0..3 {
            world.turn(2);
        }
        let result = InstallResult::Received { chunk: 0, offset: snapshot.bytes };
        let received =
            PeerMessage::Raft(Message::InstallSnapshotResponse(InstallSnapshotResponse {
                term,
                snapshot,
                result,
            }));
        assert!(world.sent_by(2).contains(&received), "the whole snapshot waits for the disk");

        let prev = world.node(2).raft().log().last();
        let log = world.node(0).raft().log();
        let last_index = log.last_index();
        let append = AppendEntries {
            term,
            prev_log_index: prev.index,
            prev_log_term: prev.term,
            entries: log.entries_from(prev.index.next(), usize::MAX),
            leader_commit: if is_committed { last_index } else { prev.index },
        };
        world.node(2).on_message(now, member(1), PeerMessage::Raft(Message::AppendEntries(append)));
        world.turn(2);
        assert_eq!(world.node(2).durable_index(), last_index);

        world.free[2].set_stalled(false);
        world.turn(2);
        world.settle();
        assert_eq!(
            (world.snapshot_index(2), world.node(2).durable_index()),
            (LogIndex::ZERO, last_index)
        );
        world.cut_off.clear();
        world.assert_same(1..7);
    }
}

/// Returns an intact snapshot file at index 5 whose state is in an unknown, newer format.
fn snapshot_of_the_future() -> (SnapshotId, Bytes) {
    let directory = TempDir::new().unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    let (mut storage, _) =
        Storage::open(disk, NodeId(1), storage::StorageOptions::default(), Incarnation(11))
            .unwrap();
    let term = Term(1);
    let timestamp = ClusterTime::ZERO;
    let bootstrap =
        Entry::new(LogIndex(1), Term::ZERO, timestamp, Payload::Configuration(cluster_of(3)));
    let no_op = |index| {
        Entry::new(LogIndex(index), term, timestamp, Payload::NoOp { leader: NodeId(1), nonce: 0 })
    };
    let entries: Vec<Entry> = [bootstrap].into_iter().chain((2..=5).map(no_op)).collect();
    let hard_state = Some(HardState { term, voted_for: None });
    storage.persist(&Batch { hard_state, entries: &entries, ..Batch::default() }).unwrap();
    let snapshot = Snapshot {
        index: LogIndex(5),
        term,
        timestamp,
        configuration: cluster_of(3),
        lineage: Default::default(),
    };
    storage.write_snapshot(snapshot, 5, std::iter::once(Bytes::from_static(&[1, 0, 0, 0, 99])));
    assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
    let (id, _) = storage.save_snapshot().unwrap();
    (id, std::fs::read(directory.path().join("0000000005.snap")).unwrap().into())
}

#[test]
fn snapshot_that_is_not_understood_is_not_received_again_and_again() {
    let (mut world, mut now) = follower_bootstrapped_late(64 << 10);
    let (snapshot, file) = snapshot_of_the_future();
    let mut is_answered = |now, bytes: std::ops::Range<usize>| {
        world.network.queue.clear();
        let offset = bytes.start as u64;
        let chunk = file.slice(bytes);
        let chunk = InstallSnapshot { term: Term(1), snapshot, offset, chunk };
        world.now = now;
        world.node(1).on_message(
            now,
            member(1),
            PeerMessage::Raft(Message::InstallSnapshot(chunk)),
        );
        for _ in 0..2 {
            world.turn(1);
        }
        world.sent_by(1).iter().any(|message| {
            matches!(message, PeerMessage::Raft(Message::InstallSnapshotResponse(_)))
        })
    };
    assert!(is_answered(now, 0..4096));
    assert!(!is_answered(now, 4096..file.len()), "it is refused");
    now += Duration::from_secs(1);
    assert!(!is_answered(now, 0..4096), "nothing has changed");
    now += Duration::from_secs(60);
    assert!(is_answered(now, 0..4096), "it is tried again");
}

#[test]
fn chunks_resume_at_the_followers_offset_and_late_responses_are_ignored() {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    world.put_numbers(1..80);
    world.restart(2);
    let sent = (0..100).find_map(|_| {
        world.deliver_all();
        for node in 0..3 {
            world.turn(node);
        }
        world.sent_by(0).into_iter().find_map(|message| match message {
            PeerMessage::Raft(Message::InstallSnapshot(chunk)) if chunk.offset > 0 => Some(chunk),
            _ => None,
        })
    });
    let InstallSnapshot { term, snapshot, offset, .. } = sent.expect("a transfer is in progress");
    world.network.queue.clear();
    let now = world.now;
    let mut sent_after = |snapshot, chunk, offset| {
        let result = InstallResult::Received { chunk, offset };
        let response = InstallSnapshotResponse { term, snapshot, result };
        world.node(0).on_message(
            now,
            member(3),
            PeerMessage::Raft(Message::InstallSnapshotResponse(response)),
        );
        // one turn reads the chunk and the next sends it
        for _ in 0..2 {
            world.turn(0);
        }
        let sent = world.sent_by(0);
        world.network.queue.clear();
        sent.into_iter().find_map(|message| match message {
            PeerMessage::Raft(Message::InstallSnapshot(chunk)) => Some(chunk.offset),
            _ => None,
        })
    };
    let other = SnapshotId { checksum: !snapshot.checksum, ..snapshot };
    let end = TINY.slice_bytes as u64;
    assert_eq!(sent_after(snapshot, offset, 0), Some(0), "the follower lost its data");
    assert_eq!(sent_after(other, end, 0), None, "a late response for another snapshot");
    assert_eq!(
        sent_after(snapshot, 9 * end, 0),
        None,
        "the response is for a chunk sent before the restart"
    );
    assert_eq!(sent_after(snapshot, end, 0), Some(0), "the chunk before that was lost");
    assert_eq!(sent_after(snapshot, 0, end), Some(end), "the chunk was accepted");
    assert_eq!(sent_after(other, 0, 0), Some(2 * end), "several chunks are in flight");
    assert_eq!(sent_after(snapshot, 0, 5 * end), Some(5 * end), "it has more than it was sent");
}

/// A network in which every message has the same delay.
struct Far {
    way: Duration,
    in_flight: VecDeque<(Instant, (usize, NodeId, PeerMessage))>,
    /// The offsets of the snapshot chunks that were sent.
    chunks: Vec<u64>,
}

impl Far {
    fn new(way: Duration) -> Self {
        Self { way, in_flight: VecDeque::new(), chunks: Vec::new() }
    }

    /// Advances time by 1 ms, in which each node runs up to four turns.
    fn pass(&mut self, world: &mut World) {
        world.now += Duration::from_millis(1);
        while let Some((_, message)) = self.in_flight.pop_front_if(|(at, _)| *at <= world.now) {
            world.network.queue.push_back(message);
        }
        world.deliver_all();
        for node in world.running() {
            world.turn(node);
            for _ in 0..3 {
                if world.has_work(node) {
                    world.turn(node);
                }
            }
        }
        for message in std::mem::take(&mut world.network.queue) {
            if let PeerMessage::Raft(Message::InstallSnapshot(InstallSnapshot {
                offset,
                chunk,
                ..
            })) = &message.2
                && !chunk.is_empty()
            {
                self.chunks.push(*offset);
            }
            self.in_flight.push_back((world.now + self.way, message));
        }
    }

    /// Returns how many milliseconds node 3 needs to catch up with node 1 while a client keeps
    /// writing.
    fn catch_up(&mut self, world: &mut World, mut number: u64) -> u64 {
        for millis in 1..60_000 {
            if millis % 10 == 0 {
                number += 1;
                world.ask(
                    0,
                    1_000_000 + number,
                    put(number, &format!("key{}", number % 50), &value(number)),
                );
            }
            if millis % 20 == 0 {
                world.ask(0, 1, RequestBody::Snapshot);
            }
            self.pass(world);
            let applied = |world: &mut World, node| world.node(node).raft().log().applied();
            if applied(world, 2).plus(10) >= applied(world, 0) {
                return millis;
            }
        }
        panic!("it does not catch up: {} chunks were sent", self.chunks.len());
    }
}

/// Returns a cluster with a snapshot of `records` large values, and one follower that needs it.
fn large_state_and_one_behind(records: u64) -> World {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.kill(2);
    for number in 1..=records {
        world.ask(0, number, put(number, &format!("large{number}"), &"x".repeat(14_000)));
        world.pass(1);
    }
    world.put_numbers(records + 1..records + 5);
    world.restart(2);
    world
}

#[test]
fn follower_far_away_catches_up_while_the_leader_compacts_again_and_again() {
    let mut world = large_state_and_one_behind(30);
    let mut far = Far::new(Duration::from_millis(15));
    let took = far.catch_up(&mut world, 1_000);
    let chunks = world.node(0).state().snapshot_bytes() / TINY.slice_bytes as u64;
    assert!(chunks > 500, "{chunks} chunks");
    assert!(took < chunks * 30 / 4, "{took} ms for {chunks} chunks");
    let begun = far.chunks.iter().filter(|offset| **offset == 0).count();
    assert_eq!(begun, 1, "the entries after it were still there");
    let is_saved = |(_, response): &&(usize, Response)| {
        matches!(response.body, ResponseBody::SnapshotSaved(_))
    };
    assert!(
        world.network.responses.iter().any(|reply| is_saved(&reply)),
        "the leader took another one meanwhile"
    );
}

#[test]
fn snapshot_transfer_resumes_after_a_reconnect() {
    let mut world = large_state_and_one_behind(30);
    let mut far = Far::new(Duration::from_millis(15));
    for _ in 0..5 {
        for _ in 0..50 {
            far.pass(&mut world);
        }
        far.in_flight.clear();
        let now = world.now;
        for (node, peer) in [(0, 2), (2, 0)] {
            world.node(node).on_link_down(now, member(peer as u64 + 1));
            world.link(node, peer);
        }
    }
    far.catch_up(&mut world, 1_000);
    let chunks = world.node(0).state().snapshot_bytes() / TINY.slice_bytes as u64;
    assert!(far.chunks.len() as u64 <= chunks + 5 * 64, "{} chunks for {chunks}", far.chunks.len());
    assert_eq!(far.chunks.iter().filter(|offset| **offset == 0).count(), 1);
}
