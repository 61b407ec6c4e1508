//! Tests saving and installing snapshots, with damage and with a crash or I/O error at every
//! operation.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, Incarnation, LogIndex, Term};
use kvstore_core::worker::Wake;
use kvstore_storage::{
    FileDisk, JobKind, OpenError, OpenSnapshot, Recovered, Storage, StorageEvent, StorageOptions,
    WriteError,
};
use kvstore_testkit::sim_disk::{End, Fault, SimDisk};
use kvstore_wire::entry::{Entry, HardState, Payload, Snapshot, SnapshotId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use super::script::{NODE, SMALL, Turn, bootstrap, command};

mod reading_entries;
mod releasing;

/// One durable change in a script.
#[derive(Clone, Debug)]
enum Step {
    Turn(Turn),
    /// Saves a local snapshot at this index.
    Snapshot(u64),
    /// Installs another node's snapshot, which replaces the log.
    Install(SnapshotId, Vec<u8>),
}

/// The state that recovery must find.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    hard_state: HardState,
    snapshot: Option<(u64, Vec<u8>)>,
    entries: Vec<Entry>,
}

impl Model {
    fn base(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |(index, _)| *index)
    }

    fn last(&self) -> u64 {
        self.base() + self.entries.len() as u64
    }

    fn apply(&mut self, step: &Step) {
        let base = self.base();
        match step {
            Step::Turn(turn) => {
                self.hard_state = turn.hard_state.unwrap_or(self.hard_state);
                let first = turn.entries[0].index.0;
                self.entries.truncate((first - 1 - base) as usize);
                self.entries.extend_from_slice(&turn.entries);
            }
            Step::Snapshot(index) => {
                self.entries.drain(..(index - base) as usize);
                self.snapshot = Some((*index, state_at(*index)));
            }
            Step::Install(id, _) => {
                self.entries.clear();
                self.snapshot = Some((id.index.0, state_at(id.index.0)));
            }
        }
    }

    fn of(recovered: &Recovered) -> Self {
        let snapshot = recovered.snapshot.as_ref().map(|found| {
            let state: Vec<u8> = found.state.concat();
            (found.snapshot.index.0, state)
        });
        Self { hard_state: recovered.hard_state, snapshot, entries: recovered.entries.clone() }
    }
}

/// Returns placeholder state bytes for a snapshot at `index`, long enough for several slices.
pub(crate) fn state_at(index: u64) -> Vec<u8> {
    (0..3000 + index * 7).map(|at| (at * index % 251) as u8).collect()
}

pub(crate) fn snapshot_of(index: u64, term: Term) -> Snapshot {
    let bootstrap = bootstrap();
    let Payload::Configuration(configuration) = bootstrap.entries[0].payload.clone() else {
        unreachable!()
    };
    Snapshot {
        index: LogIndex(index),
        term,
        timestamp: ClusterTime(index),
        configuration,
        lineage: Default::default(),
    }
}

fn open(disk: &SimDisk) -> Result<(Storage, Recovered), OpenError> {
    Storage::open(disk.clone(), NODE, SMALL, Incarnation(9))
}

/// Starts writing a snapshot.
pub(crate) fn begin(storage: &mut Storage, index: u64, term: Term) {
    let state = state_at(index);
    let slices: Vec<Bytes> = state.chunks(1000).map(Bytes::copy_from_slice).collect();
    storage.write_snapshot(snapshot_of(index, term), state.len() as u64, slices.into_iter());
}

/// Writes and saves a snapshot, releases the log that it covers, and returns its id.
pub(crate) fn save(
    storage: &mut Storage,
    index: u64,
    term: Term,
) -> Result<SnapshotId, WriteError> {
    begin(storage, index, term);
    assert_eq!(storage.next_event()?, Some(StorageEvent::SnapshotWritten));
    let (id, _) = storage.save_snapshot()?;
    storage.release_log(id.index);
    Ok(id)
}

/// Lets the disk finish all pending jobs.
fn settle(storage: &mut Storage) {
    assert_eq!(storage.next_event(), Ok(None));
}

/// Reads bytes of a snapshot, and waits for the disk.
fn read_at(
    storage: &mut Storage,
    snapshot: &mut OpenSnapshot,
    offset: u64,
    max_bytes: usize,
) -> Result<Bytes, WriteError> {
    loop {
        if let Some(bytes) = storage.read_snapshot(snapshot, offset, max_bytes)? {
            return Ok(bytes);
        }
        assert!(snapshot.is_awaited());
        storage.next_event()?;
    }
}

/// Passes another node's snapshot file to `storage` in chunks.
pub(crate) fn copy(storage: &mut Storage, id: SnapshotId, file: &[u8]) {
    storage.begin_receive(id);
    for piece in file.chunks(1500) {
        storage.write_received(Bytes::copy_from_slice(piece)).expect("the file is intact");
    }
}

/// Receives and installs another node's snapshot.
pub(crate) fn install(
    storage: &mut Storage,
    id: SnapshotId,
    file: &[u8],
) -> Result<(), WriteError> {
    copy(storage, id, file);
    assert_eq!(storage.next_event()?, Some(StorageEvent::SnapshotWritten));
    storage.install_snapshot().map(drop)
}

/// Returns the id and the file of another node's snapshot at `index`.
pub(crate) fn file_at(index: u64, term: Term) -> (SnapshotId, Vec<u8>) {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let hard_state = Some(HardState { term, voted_for: None });
    let entries = (2..=index).map(|index| command(index, term.0, 1)).collect();
    storage.persist(&Turn { hard_state, entries, ..Turn::default() }.batch()).unwrap();
    let id = save(&mut storage, index, term).unwrap();
    (id, disk.content(&format!("{index:010}.snap")))
}

/// Returns random steps, and the expected state after each prefix of them. The steps are batches,
/// local snapshots, and occasional installs.
fn script(seed: u64, steps: usize) -> (Vec<Step>, Vec<Model>) {
    let mut rng = Rng::seed_from_u64(seed);
    let mut script = Vec::new();
    let mut models = vec![Model::default()];
    while script.len() < steps {
        let model = models.last().unwrap();
        let step = match script.len() {
            0 => Step::Turn(bootstrap()),
            number if number % 11 == 10 => {
                let index = model.base() + rng.random_range(1..2 * model.entries.len() as u64 + 4);
                let (id, file) = file_at(index, model.hard_state.term);
                Step::Install(id, file)
            }
            number if number % 5 == 4 && model.entries.len() > 2 => {
                Step::Snapshot(rng.random_range(model.base() + 1..=model.last()))
            }
            _ => Step::Turn(turn(model, &mut rng)),
        };
        let mut next = model.clone();
        next.apply(&step);
        script.push(step);
        models.push(next);
    }
    (script, models)
}

fn turn(model: &Model, rng: &mut Rng) -> Turn {
    let term = Term(model.hard_state.term.0 + u64::from(rng.random_bool(0.3)));
    let hard_state = (term > model.hard_state.term).then_some(HardState { term, voted_for: None });
    let floor = model.base().max(1);
    let kept =
        if rng.random_bool(0.2) { rng.random_range(floor..=model.last()) } else { model.last() };
    let entry = |at| command(kept + at, term.0, rng.random_range(0..1500));
    Turn { hard_state, entries: (1..=3).map(entry).collect(), ..Turn::default() }
}

struct Node {
    disk: SimDisk,
    script: Vec<Step>,
    models: Vec<Model>,
    done: usize,
    begun: usize,
}

impl Node {
    fn new(seed: u64, steps: usize) -> Self {
        let (script, models) = script(seed, steps);
        Self { disk: SimDisk::new(seed), script, models, done: 0, begun: 0 }
    }

    /// Opens the directory and checks that it holds exactly the completed steps, plus at most the
    /// one in progress.
    fn start(&mut self) -> Result<Storage, OpenError> {
        let (storage, recovered) = open(&self.disk)?;
        let found = Model::of(&recovered);
        let possible = self.done..=self.begun;
        let place = possible.clone().find(|count| self.models[*count] == found);
        self.done = place.unwrap_or_else(|| {
            let wanted = &self.models[self.done];
            panic!(
                "{possible:?}: found {:?} {}..{}, wanted {:?} {}..{}",
                found.hard_state,
                found.base(),
                found.last(),
                wanted.hard_state,
                wanted.base(),
                wanted.last()
            )
        });
        self.begun = self.done;
        Ok(storage)
    }

    /// Runs the script to its end or to the first failure. Returns false if it failed.
    fn live(&mut self) -> bool {
        let mut storage = match self.start() {
            Ok(storage) => storage,
            Err(OpenError::Read { .. } | OpenError::Write(_)) => return false,
            Err(error) => panic!("{error}"),
        };
        let lived = self.work(&mut storage);
        if let Err(error) = &lived {
            assert_eq!(
                storage.next_event(),
                Err(error.clone()),
                "nothing is written after a failure"
            );
        }
        lived.is_ok()
    }

    fn work(&mut self, storage: &mut Storage) -> Result<(), WriteError> {
        while self.done < self.script.len() {
            self.begun = self.done + 1;
            match &self.script[self.done] {
                Step::Turn(turn) => storage.persist(&turn.batch())?,
                Step::Snapshot(index) => {
                    let model = &self.models[self.done];
                    let term = model.entries[(index - model.base() - 1) as usize].term;
                    save(storage, *index, term)?;
                }
                Step::Install(id, file) => install(storage, *id, file)?,
            }
            self.done = self.begun;
            storage.mark_synced()?;
            if self.done.is_multiple_of(3) {
                storage.prepare_segment();
            }
            if self.done.is_multiple_of(7) {
                storage.give_back();
            }
            assert_eq!(storage.next_event()?, None);
        }
        Ok(())
    }

    fn segments(&self) -> usize {
        let is_segment = |name: &&String| name.starts_with('0') && name.ends_with(".wal");
        self.disk.names().iter().filter(is_segment).count()
    }
}

const STEPS: usize = 45;

/// Runs the script with `fault`, then recovers once with a crash and twice without. Returns whether
/// the fault occurred.
fn survives(seed: u64, fault: Fault, end: End) -> bool {
    let mut node = Node::new(seed, STEPS);
    node.disk.set_fault(fault);
    node.live();
    let operations = node.disk.operations().0;
    node.disk.end_process(end);
    let operation = match fault {
        Fault::Crash(n) | Fault::Once(n) | Fault::From(n) => {
            n.wrapping_mul(7).wrapping_add(seed) % 60
        }
        Fault::None | Fault::NextSync | Fault::NextSyncFull => 0,
    };
    node.disk.set_fault(Fault::Crash(operation));
    node.live();
    node.disk.end_process(End::PowerCut);
    assert!(node.live(), "a start without faults recovers automatically");
    node.disk.end_process(End::PowerCut);
    node.start().expect("the next start succeeds too");
    assert_eq!(node.done, STEPS);
    match fault {
        Fault::Crash(n) | Fault::Once(n) | Fault::From(n) => n < operations,
        Fault::None | Fault::NextSync | Fault::NextSyncFull => false,
    }
}

fn survives_each(seed: u64, end: End, fault: impl Fn(u64) -> Fault, stride: usize) {
    let mut operations = (seed % stride as u64..).step_by(stride);
    let count = operations.by_ref().take_while(|n| survives(seed, fault(*n), end)).count();
    assert!(count * stride > 200, "the script takes more than {count} operations");
}

/// Promise: Durability.
#[test]
fn snapshot_and_install_with_a_crash_at_each_operation_lose_nothing() {
    for seed in 0..3 {
        survives_each(seed, End::PowerCut, Fault::Crash, if seed == 0 { 1 } else { 4 });
        survives_each(seed, End::Kill, Fault::Crash, 7);
    }
}

#[test]
fn snapshot_and_install_with_a_failure_of_each_operation_end_the_process_and_lose_nothing() {
    for seed in 0..2 {
        survives_each(seed, End::PowerCut, Fault::Once, 5);
        survives_each(seed, End::Kill, Fault::From, 5);
    }
}

/// The process dies while it records a snapshot. The next start reads that record, but loses power
/// before syncing it. The previous snapshot must then still be usable.
#[test]
fn snapshot_whose_record_was_read_but_never_synced_leaves_the_one_before_in_place() {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let entries = (2..20).map(|index| command(index, 0, 10)).collect();
    storage.persist(&Turn { entries, ..Turn::default() }.batch()).unwrap();
    save(&mut storage, 10, Term(0)).unwrap();
    storage.mark_synced().unwrap();
    let saving = {
        let other = disk.fork(1);
        other.end_process(End::PowerCut);
        let (mut storage, _) = open(&other).unwrap();
        other.set_fault(Fault::None);
        save(&mut storage, 15, Term(0)).unwrap();
        other.operations().0
    };
    let mut outcomes = std::collections::BTreeSet::new();
    for (seed, operation) in
        (0..20).flat_map(|seed| (0..saving).map(move |operation| (seed, operation)))
    {
        let node = disk.fork(seed);
        node.end_process(End::PowerCut);
        let (mut storage, _) = open(&node).unwrap();
        node.set_fault(Fault::Crash(operation));
        let is_reported = save(&mut storage, 15, Term(0)).is_err() || storage.next_event().is_err();
        assert!(is_reported || operation + 1 >= saving);
        node.end_process(End::Kill);
        for start in 0..40 {
            let node = node.fork(seed + start);
            node.end_process(End::Kill);
            node.set_fault(Fault::Crash(start));
            let _ = open(&node);
            node.end_process(End::PowerCut);
            let (_, recovered) = open(&node).expect("a crash recovers automatically");
            let snapshot = recovered.snapshot.expect("there was one").snapshot.index;
            assert_eq!(recovered.entries.last().unwrap().index, LogIndex(19));
            outcomes.insert(snapshot.0);
        }
    }
    assert_eq!(outcomes.into_iter().collect::<Vec<_>>(), [10, 15]);
}

#[test]
fn unfinished_snapshot_of_any_length_is_removed_at_the_next_start() {
    let node = small_node();
    // A snapshot gets its name only when it is complete, but before the log refers to it.
    let (_, file) = file_at(99, Term(0));
    for count in (0..file.len()).step_by(97) {
        let disk = node.disk.fork(1);
        disk.put("snapshot.tmp", file[..count].to_vec());
        disk.put("0000000099.snap", file.clone());
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!(recovered.snapshot.unwrap().snapshot.index, LogIndex(20));
        let names = disk.names();
        assert!(
            !names.iter().any(|name| name == "snapshot.tmp" || name == "0000000099.snap"),
            "{names:?}"
        );
    }
}

/// The process exits after each part of a snapshot that is written in the background.
#[test]
fn exit_during_a_snapshot_keeps_the_log_and_the_previous_snapshot() {
    let mut seed = 0;
    let mut is_written = false;
    while !is_written {
        seed += 1;
        let disk = small_node().disk.fork(seed);
        let (mut storage, _) = open(&disk).unwrap();
        let wake: Wake = Arc::new(|| {});
        storage.start_workers(&Default::default(), &wake).unwrap();
        begin(&mut storage, 30, Term(0));
        for index in 31..31 + seed {
            storage
                .persist(&Turn { entries: vec![command(index, 0, 700)], ..Turn::default() }.batch())
                .unwrap();
            assert_eq!(disk.take_begun().len(), 1, "one part at a time");
            disk.end_job(JobKind::Snapshots);
            is_written = storage.next_event().unwrap() == Some(StorageEvent::SnapshotWritten);
        }
        disk.end_process(if seed % 2 == 0 { End::Kill } else { End::PowerCut });
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!(recovered.snapshot.unwrap().snapshot.index, LogIndex(20));
        assert_eq!(recovered.entries.last().unwrap().index, LogIndex(30 + seed));
        let left = disk.names().into_iter().filter(|name| name.contains("snap"));
        assert_eq!(left.collect::<Vec<_>>(), ["0000000020.snap"], "after {seed} parts");
    }
    assert!(seed > 3, "{seed} parts");
}

/// Returns a node with entries up to index 30 and a snapshot at index 20.
fn small_node() -> Node {
    let mut node = Node::new(1, 1);
    let mut storage = node.start().unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let entries = (2..=30).map(|index| command(index, 0, 700)).collect();
    storage.persist(&Turn { entries, ..Turn::default() }.batch()).unwrap();
    save(&mut storage, 20, Term(0)).unwrap();
    storage.mark_synced().unwrap();
    node
}

/// Promise: Damage detection.
#[test]
fn snapshot_with_a_flipped_bit_is_rejected_with_its_file_and_offset() {
    let node = small_node();
    let file = node.disk.content("0000000020.snap");
    for at in (0..100).chain(4090..4110).chain((0..file.len()).step_by(64)) {
        let disk = node.disk.fork(1);
        let mut damaged = file.clone();
        damaged[at] ^= 1 << (at % 8);
        disk.put("0000000020.snap", damaged);
        let before = disk.names();
        let error = open(&disk).unwrap_err();
        let OpenError::Damaged { path, offset, .. } = &error else { panic!("{at}: {error}") };
        assert!(path.ends_with("0000000020.snap") && *offset <= at as u64, "{at}: {error}");
        assert_eq!(disk.names(), before, "a rejected directory is not modified");
    }
}

#[test]
fn snapshot_that_is_missing_or_cut_or_another_is_rejected() {
    let node = small_node();
    let file = node.disk.content("0000000020.snap");
    let missing = node.disk.fork(1);
    missing.take_away("0000000020.snap");
    let other = node.disk.fork(1);
    other.put("0000000020.snap", file_at(20, Term(1)).1);
    for disk in [missing, other].into_iter().chain([0, 4095, 4096, file.len() - 1].map(|count| {
        let disk = node.disk.fork(1);
        disk.put("0000000020.snap", file[..count].to_vec());
        disk
    })) {
        let error = open(&disk).unwrap_err();
        assert_matches!(error, OpenError::Damaged { .. }, "{error}");
        assert!(error.to_string().contains("0000000020.snap"), "{error}");
    }
}

#[test]
fn missing_segment_after_the_snapshot_is_detected() {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    for index in 2..40 {
        let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
        storage.persist(&turn.batch()).unwrap();
    }
    save(&mut storage, 3, Term(0)).unwrap();
    assert!(disk.names().contains(&"0000000001.wal".to_owned()), "entry 4 lies in it");
    disk.take_away("0000000001.wal");
    let error = open(&disk).unwrap_err();
    assert_matches!(error, OpenError::Damaged { .. }, "{error}");
    assert!(error.to_string().contains("entries 4 to"), "{error}");
}

/// A start permanently deletes the log before the snapshot, so it must make the snapshot durable
/// first.
#[test]
fn snapshot_written_without_syncs_is_durable_once_a_start_with_syncs_has_built_on_it() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let unsafe_options = StorageOptions { sync: false, ..SMALL };
        let (mut storage, _) =
            Storage::open(disk.clone(), NODE, unsafe_options, Incarnation(9)).unwrap();
        storage.persist(&bootstrap().batch()).unwrap();
        let entries = (2..=30).map(|index| command(index, 0, 1500)).collect();
        storage.persist(&Turn { entries, ..Turn::default() }.batch()).unwrap();
        let id = save(&mut storage, 30, Term(0)).unwrap();
        disk.end_process(End::Kill);
        let (mut storage, _) = open(&disk).unwrap();
        storage
            .persist(&Turn { entries: vec![command(31, 0, 10)], ..Turn::default() }.batch())
            .unwrap();
        disk.end_process(End::PowerCut);
        let (storage, recovered) =
            open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!((storage.snapshot_id(), recovered.entries.len()), (Some(id), 1));
    }
}

#[test]
fn damaged_or_unexpected_received_snapshot_is_abandoned() {
    let (id, file) = file_at(50, Term(0));
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let is_taken = |storage: &mut Storage, id, file: &[u8]| {
        storage.begin_receive(id);
        let (first, last) = file.split_at(4098);
        let written =
            [first, last].map(|part| storage.write_received(Bytes::copy_from_slice(part)).is_ok());
        assert_eq!(storage.next_event(), Ok(None));
        assert!(!disk.has_unfinished_snapshot());
        written == [true; 2]
    };
    for at in [4100, file.len() - 1] {
        let mut damaged = file.clone();
        damaged[at] ^= 4;
        assert!(!is_taken(&mut storage, id, &damaged));
    }
    let other = SnapshotId { checksum: id.checksum ^ 1, ..id };
    assert!(!is_taken(&mut storage, other, &file));
    assert_eq!(storage.snapshot_id(), None);
    install(&mut storage, id, &file).unwrap();
    assert_eq!(storage.snapshot_id(), Some(id));
    disk.end_process(End::PowerCut);
    let (mut storage, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries, [], "the log restarts after the snapshot");
    let next = Turn { entries: vec![command(51, 0, 5)], ..Turn::default() };
    storage.persist(&next.batch()).unwrap();
}

#[test]
fn snapshot_open_for_reading_can_be_read_when_another_has_replaced_it() {
    let node = small_node();
    let disk = node.disk.fork(1);
    let file = disk.content("0000000020.snap");
    let (mut storage, _) = open(&disk).unwrap();
    let mut reader = storage.open_snapshot().unwrap().unwrap();
    save(&mut storage, 30, Term(0)).unwrap();
    assert!(!disk.names().contains(&"0000000020.snap".to_owned()));
    let mut read = Vec::new();
    loop {
        let slice = read_at(&mut storage, &mut reader, read.len() as u64, 1000).unwrap();
        if slice.is_empty() {
            break;
        }
        read.extend_from_slice(&slice);
    }
    assert_eq!(read, file);
}

#[test]
fn snapshot_damaged_after_start_is_detected_before_its_last_byte_is_read() {
    let node = small_node();
    let file = node.disk.content("0000000020.snap");
    let read = |storage: &mut Storage| {
        let mut reader = storage.open_snapshot().unwrap().unwrap();
        // Abandon the read, restart it, and request each slice twice.
        for offset in [0, 900, 0, 0] {
            read_at(storage, &mut reader, offset, 900)?;
        }
        for offset in (0..file.len() as u64).step_by(900) {
            read_at(storage, &mut reader, offset, 900)?;
            read_at(storage, &mut reader, offset, 900)?;
        }
        read_at(storage, &mut reader, file.len() as u64, 900)
    };
    let (mut storage, _) = open(&node.disk.fork(1)).unwrap();
    assert!(read(&mut storage).unwrap().is_empty(), "its end");
    for at in (0..file.len()).step_by(61).chain([file.len() - 1]) {
        let disk = node.disk.fork(1);
        let mut damaged = file.clone();
        let (mut storage, _) = open(&disk).unwrap();
        damaged[at] ^= 1 << (at % 8);
        disk.put("0000000020.snap", damaged);
        let error = read(&mut storage).unwrap_err();
        let words = error.to_string();
        let is_reported = words.contains("0000000020.snap") && words.contains("damaged at offset");
        assert!(is_reported || (8..12).contains(&at) && words.contains("version"), "{at}: {words}");
        assert!(words.contains("restart the node"), "{words}");
        assert_eq!(storage.next_event(), Err(error), "the process must end");
    }
}

#[test]
fn replaced_snapshot_is_closed_in_the_background_after_its_last_reader() {
    let disk = small_node().disk.fork(1);
    let (mut storage, _) = open(&disk).unwrap();
    let mut readers = [(); 2].map(|()| storage.open_snapshot().unwrap().unwrap());
    save(&mut storage, 30, Term(0)).unwrap();
    settle(&mut storage);
    let end = readers[1].id().bytes - 10;
    assert_eq!(
        read_at(&mut storage, &mut readers[1], end, 1000).unwrap().len(),
        10,
        "it is whole until then"
    );
    let wake: Wake = Arc::new(|| {});
    storage.start_workers(&Default::default(), &wake).unwrap();
    settle(&mut storage);
    assert_eq!(disk.take_begun(), []);
    drop(readers);
    settle(&mut storage);
    assert_eq!(disk.take_begun().len(), 1, "a background job closes the file and frees its space");
}

#[test]
fn large_replaced_snapshot_is_freed_in_parts_after_its_last_reader() {
    let directory = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    let (mut storage, _) =
        Storage::open(disk, NODE, StorageOptions::default(), Incarnation(9)).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let entries = (2..=3).map(|index| command(index, 0, 10)).collect();
    storage.persist(&Turn { entries, ..Turn::default() }.batch()).unwrap();
    let save = |storage: &mut Storage, index| {
        let slices = std::iter::repeat_n(Bytes::from(vec![7; 64 << 10]), 160);
        storage.write_snapshot(snapshot_of(index, Term(0)), 10 << 20, slices);
        assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
        storage.save_snapshot().unwrap();
        assert_eq!(storage.next_event(), Ok(None));
    };
    save(&mut storage, 2);
    let reader = storage.open_snapshot().unwrap().unwrap();
    let watched = std::fs::File::open(directory.path().join("0000000002.snap")).unwrap();
    save(&mut storage, 3);
    assert_eq!(watched.metadata().unwrap().len(), reader.id().bytes);
    drop(reader);
    assert_eq!(storage.next_event(), Ok(None));
    assert!(watched.metadata().unwrap().len() <= 4 << 20);
}

#[test]
fn snapshot_reserve_accounts_for_segments_and_written_parts() {
    let disk = SimDisk::new(1);
    let options = StorageOptions { segment_bytes: 16 << 10, ..SMALL };
    let (mut storage, _) = Storage::open(disk.clone(), NODE, options, Incarnation(9)).unwrap();
    disk.leave_free(80 << 10);
    assert_eq!(storage.reserve_bytes(50, 2), 50 + (32 << 10));
    storage.measure_space();
    assert!(storage.has_space_for(64 << 10));
    assert!(!storage.has_space_for((64 << 10) + 1), "one segment must fit besides");
    let wake: Wake = Arc::new(|| {});
    storage.start_workers(&Default::default(), &wake).unwrap();
    begin(&mut storage, 1, Term(0));
    assert_eq!(
        storage.reserve_bytes(50 << 10, 2),
        (49 << 10) + (32 << 10),
        "a part is being written"
    );
    disk.end_job(JobKind::Snapshots);
    assert_eq!(storage.next_event(), Ok(None));
    assert_eq!(
        storage.reserve_bytes(50 << 10, 2),
        (45 << 10) + (32 << 10),
        "its header page, and the next"
    );
}
