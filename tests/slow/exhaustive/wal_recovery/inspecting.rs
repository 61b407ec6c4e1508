//! Tests that `inspect` predicts what a start does with any damaged directory, and that it modifies
//! nothing.

use std::assert_matches;

use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, Term};
use kvstore_storage::{Batch, FileUse, Inspection, OpenError, Recovered, Storage, inspect};
use kvstore_testkit::sim_disk::{End, Fault, SimDisk};
use kvstore_wire::entry::JoinRecord;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use super::script::{NODE, Node, SMALL, Turn, bootstrap, command};
use super::snapshots::{file_at, install};

/// Inspects `disk` and asserts that this changed nothing.
pub(crate) fn inspected(disk: &SimDisk) -> Inspection {
    let content =
        || disk.names().into_iter().map(|name| (disk.content(&name), name)).collect::<Vec<_>>();
    let before = content();
    let inspection = inspect(&mut disk.clone());
    assert!(content() == before, "inspecting changes nothing");
    inspection
}

/// Asserts that the result of a start matches the preceding inspection.
pub(crate) fn agree(inspection: &Inspection, opened: Result<&Recovered, &OpenError>) {
    match (&inspection.verdict, opened) {
        (Err(said), Err(done)) => assert_eq!(said.to_string(), done.to_string()),
        (Ok(_), Ok(recovered)) => match &inspection.recovered {
            None => assert_eq!(recovered.boot, BootNumber(1), "a new directory"),
            Some(said) => {
                let mut said = said.clone();
                said.boot = said.boot.next(0);
                assert_eq!(said, *recovered);
            }
        },
        (said, done) => panic!("inspect says {said:?}, a start comes to {done:?}"),
    }
}

#[test]
fn inspect_of_any_damage_says_what_a_start_does() {
    let mut starts = 0;
    let mut rejections = 0;
    for seed in 0..400 {
        let mut rng = Rng::seed_from_u64(seed);
        let mut node = Node::new(seed, rng.random_range(1..60), 900);
        // Crash at a random operation, then damage the directory.
        node.disk.set_fault(Fault::Crash(rng.random_range(1..200)));
        _ = node.live();
        node.disk.end_process(if rng.random_bool(0.5) { End::Kill } else { End::PowerCut });
        for _ in 0..rng.random_range(0..3) {
            damage(&node.disk, &mut rng);
        }
        let inspection = inspected(&node.disk);
        let opened = Storage::open(node.disk.clone(), NODE, SMALL, Incarnation(9));
        agree(&inspection, opened.as_ref().map(|(_, recovered)| recovered));
        *(if opened.is_ok() { &mut starts } else { &mut rejections }) += 1;
    }
    assert!(starts > 50 && rejections > 50, "{starts} starts, {rejections} rejections");
}

/// Flips a bit in a random file, truncates it, or removes it.
fn damage(disk: &SimDisk, rng: &mut Rng) {
    let names = disk.names();
    if names.is_empty() {
        return;
    }
    let name = &names[rng.random_range(0..names.len())];
    let mut content = disk.content(name);
    match rng.random_range(0..10) {
        0 => return disk.take_away(name),
        1 => content.truncate(rng.random_range(0..=content.len())),
        _ if content.is_empty() => return,
        _ => {
            let at = rng.random_range(0..content.len());
            content[at] ^= 1 << rng.random_range(0..8);
        }
    }
    disk.put(name, content);
}

#[test]
fn inspect_of_a_torn_tail_names_its_place_and_size() {
    let mut node = Node::new(1, 5, 300);
    node.live().unwrap();
    let last = inspected(&node.disk).segments.pop().unwrap().unwrap();
    assert_eq!(inspected(&node.disk).verdict.unwrap(), None);
    let mut content = node.disk.content(&last.name);
    let at = last.used_bytes as usize;
    assert!(!at.is_multiple_of(4096), "the page of the last record has room behind it");
    content[at..at + 3].copy_from_slice(&[7, 0, 9]);
    node.disk.put(&last.name, content);
    let torn = inspected(&node.disk).verdict.unwrap().unwrap();
    assert_eq!((torn.offset, torn.bytes), (last.used_bytes, 3));
    assert!(torn.path.ends_with(&last.name));
}

#[test]
fn inspect_behind_a_damaged_segment_still_describes_the_others() {
    let mut node = Node::new(1, 60, 450);
    node.live().unwrap();
    let whole = inspected(&node.disk);
    assert!(whole.segments.len() >= 3);
    let mut content = node.disk.content("0000000001.wal");
    content[0] ^= 1;
    node.disk.put("0000000001.wal", content);
    let inspection = inspected(&node.disk);
    assert_matches!(inspection.verdict, Err(OpenError::Damaged { .. }));
    assert!(inspection.segments[0].is_err());
    let others = |inspection: &Inspection| -> Vec<_> {
        inspection.segments[1..].iter().map(|segment| segment.as_ref().unwrap().clone()).collect()
    };
    assert_eq!(others(&inspection), others(&whole));
}

#[test]
fn inspect_of_leftovers_says_what_a_start_removes() {
    let mut node = Node::new(1, 5, 300);
    node.live().unwrap();
    let unfinished = ["spare.tmp", "snapshot.tmp", "large.tmp"];
    let foreign = ["notes.txt", "notes.tmp", "7.wal", "7.snap", "spare-7.wal", "restored-07.snap"];
    for name in unfinished.into_iter().chain(foreign).chain(["1799431200.snap"]) {
        node.disk.put(name, vec![1; 10]);
    }
    node.disk.put("0000000009.snap", file_at(9, Term(1)).1);
    node.disk.put("spare.wal", vec![0; 16 << 10]); // has the configured segment size, so it is kept
    let removed: Vec<String> = inspected(&node.disk)
        .files
        .into_iter()
        .filter(|file| file.used_as == FileUse::Removed)
        .map(|file| file.name)
        .collect();
    let before = node.disk.names();
    node.start().unwrap();
    let gone: Vec<String> =
        before.into_iter().filter(|name| !node.disk.names().contains(name)).collect();
    assert_eq!(removed, gone);
    assert_eq!(
        gone,
        ["0000000009.snap", "large.tmp", "snapshot.tmp", "spare.tmp"],
        "foreign files are kept"
    );
}

/// With a join record, segment header pages name the cluster, even if the log starts with a
/// received snapshot.
const JOIN_RECORD: Option<JoinRecord> =
    Some(JoinRecord { cluster: ClusterId(77), index: LogIndex(1), removed: None });

#[test]
fn segments_created_after_joining_name_the_cluster() {
    let bootstrapped: [fn(&mut Storage) -> u64; 2] = [
        |storage| {
            storage.persist(&Batch { join_record: JOIN_RECORD, ..bootstrap().batch() }).unwrap();
            1
        },
        |storage| {
            storage.persist(&Batch { join_record: JOIN_RECORD, ..Batch::default() }).unwrap();
            let (id, file) = file_at(50, Term(0));
            install(storage, id, &file).unwrap();
            50
        },
    ];
    for found in bootstrapped {
        let disk = SimDisk::new(1);
        let (mut storage, _) = Storage::open(disk.clone(), NODE, SMALL, Incarnation(9)).unwrap();
        let last = found(&mut storage);
        for index in last + 1..last + 9 {
            let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
            storage.persist(&turn.batch()).unwrap();
        }
        let clusters =
            inspected(&disk).segments.into_iter().map(|segment| segment.unwrap().cluster);
        assert_eq!(clusters.collect::<Vec<_>>(), [None, Some(ClusterId(77))]);
    }
}

/// All segments are missing, but a snapshot or recycled segment shows that the directory is not
/// new.
///
/// Promise: Damage detection.
#[test]
fn log_that_is_missing_beside_its_snapshot_or_its_spares_is_rejected_and_nothing_is_removed() {
    for (name, hint) in
        [("0000000009.snap", "restore the data"), ("spare-0000000001.wal", "Damage")]
    {
        let disk = SimDisk::new(1);
        disk.put(name, vec![1; 10]);
        disk.put("spare.wal", vec![0; 16 << 10]);
        let inspection = inspected(&disk);
        assert!(
            inspection.files.iter().all(|file| file.used_as != FileUse::Removed),
            "{inspection:?}"
        );
        let opened = Storage::open(disk.clone(), NODE, SMALL, Incarnation(9));
        agree(&inspection, opened.as_ref().map(|(_, recovered)| recovered));
        let rejection = opened.unwrap_err().to_string();
        assert!(
            rejection.contains(name)
                && rejection.contains("is missing")
                && rejection.contains(hint),
            "{rejection}"
        );
        assert_eq!(disk.names().len(), 2);
    }
    let disk = SimDisk::new(1);
    disk.put("spare.wal", vec![0; 16 << 10]);
    Storage::open(disk, NODE, SMALL, Incarnation(9))
        .expect("a first boot that was interrupted leaves that");
}
