//! Tests that the segments before a snapshot are recycled or deleted.

use super::*;

#[test]
fn segments_before_a_snapshot_are_released_and_used_again() {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let mut index = 1;
    let mut most = 0;
    for _ in 0..40 {
        for _ in 0..10 {
            index += 1;
            let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
            storage.persist(&turn.batch()).unwrap();
        }
        save(&mut storage, index - 3, Term(0)).unwrap();
        settle(&mut storage);
        most = most.max(disk.names().len());
    }
    assert!(most <= 3 + 4 + 1, "{:?}", disk.names());
    disk.set_fault(Fault::None);
    storage.prepare_segment();
    assert_eq!(disk.operations(), (0, 0), "a segment that was released needs no preparing");
    let recycled = disk.names().iter().filter(|name| name.starts_with("spare-")).count();
    assert!(recycled > 0, "{:?}", disk.names());
    disk.end_process(End::PowerCut);
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries.first().unwrap().index, LogIndex(index - 2));
    assert_eq!(recovered.entries.last().unwrap().index, LogIndex(index));
}

#[test]
fn released_segments_of_another_size_are_not_recycled() {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    let put = |storage: &mut Storage, index| {
        let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
        storage.persist(&turn.batch()).unwrap();
    };
    storage.persist(&bootstrap().batch()).unwrap();
    for index in 2..40 {
        put(&mut storage, index);
    }
    save(&mut storage, 37, Term(0)).unwrap();
    settle(&mut storage);
    let has_recycled = |disk: &SimDisk| disk.names().iter().any(|name| name.starts_with("spare-"));
    assert!(has_recycled(&disk));
    disk.end_process(End::Kill);
    let larger = StorageOptions { segment_bytes: 64 << 10, ..SMALL };
    let (mut storage, _) = Storage::open(disk.clone(), NODE, larger, Incarnation(9)).unwrap();
    assert!(!has_recycled(&disk));
    for index in 40..120 {
        put(&mut storage, index);
    }
    // Segments of the old size that are released later are not recycled either.
    save(&mut storage, 118, Term(0)).unwrap();
    settle(&mut storage);
    for index in 120..240 {
        put(&mut storage, index);
    }
    disk.end_process(End::PowerCut);
    let (_, recovered) = Storage::open(disk, NODE, larger, Incarnation(9)).unwrap();
    assert_eq!(recovered.entries.last().unwrap().index, LogIndex(239));
}

#[test]
fn power_cut_while_large_segments_are_released_leaves_no_gap() {
    let mut counts = std::collections::BTreeSet::new();
    for seed in 0..60 {
        let disk = SimDisk::new(seed);
        let (mut storage, _) = open(&disk).unwrap();
        storage.persist(&bootstrap().batch()).unwrap();
        for index in 2..12 {
            // An oversized entry gets a dedicated segment, which cannot be recycled.
            let turn = Turn { entries: vec![command(index, 0, 20_000)], ..Turn::default() };
            storage.persist(&turn.batch()).unwrap();
        }
        begin(&mut storage, 11, Term(0));
        assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
        disk.set_fault(Fault::Crash(2 + seed % 20));
        storage.save_snapshot().expect("its record is a write and a sync");
        storage.release_log(LogIndex(11));
        disk.end_process(End::PowerCut);
        counts.insert(disk.names().len());
        let (mut storage, _) = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        storage.release_log(LogIndex(11));
        let segments =
            disk.names().into_iter().filter(|name| name.starts_with('0') && name.ends_with(".wal"));
        assert!(
            segments.count() <= 2,
            "the next process releases what is left: {:?}",
            disk.names()
        );
    }
    assert!(counts.len() > 8, "{counts:?}");
}

#[test]
fn at_most_four_released_segments_are_kept() {
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    for index in 2..120 {
        let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
        storage.persist(&turn.batch()).unwrap();
    }
    let count =
        |disk: &SimDisk, start: &str| disk.names().iter().filter(|n| n.starts_with(start)).count();
    assert!(count(&disk, "00000000") > 10, "{:?}", disk.names());
    save(&mut storage, 119, Term(0)).unwrap();
    settle(&mut storage);
    assert_eq!(count(&disk, "spare-"), 4, "{:?}", disk.names());
    disk.end_process(End::Kill);
    disk.put("spare-0000000900.wal", vec![0; 16 << 10]);
    open(&disk).unwrap();
    assert_eq!(count(&disk, "spare-"), 4, "nor are more kept at a start: {:?}", disk.names());
}

#[test]
fn all_spares_except_one_are_deleted_durably() {
    let spares =
        |disk: &SimDisk| disk.names().iter().filter(|name| name.starts_with("spare")).count();
    let disk = SimDisk::new(1);
    let (mut storage, _) = open(&disk).unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    let fill = |storage: &mut Storage, indexes: std::ops::Range<u64>| {
        for index in indexes {
            let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
            storage.persist(&turn.batch()).unwrap();
        }
    };
    fill(&mut storage, 2..40);
    save(&mut storage, 39, Term(0)).unwrap();
    settle(&mut storage);
    assert_eq!(spares(&disk), 4, "{:?}", disk.names());
    assert_eq!(storage.reserve_bytes(0, 6), (6 - 4) * (16 << 10), "they are written already");
    storage.give_back();
    settle(&mut storage);
    for seed in 0..10 {
        let disk = disk.fork(seed);
        disk.end_process(End::PowerCut);
        assert_eq!(spares(&disk), 1, "{:?}", disk.names());
    }
    disk.end_process(End::PowerCut);
    let (mut storage, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.snapshot.unwrap().snapshot.index, LogIndex(39));
    fill(&mut storage, 40..60);
    disk.end_process(End::PowerCut);
    assert_eq!(open(&disk).unwrap().1.entries.len(), 20);
}

#[test]
fn segments_stay_until_the_snapshot_is_recorded() {
    let mut node = Node::new(2, STEPS);
    let disk = node.disk.clone();
    let mut storage = node.start().unwrap();
    storage.persist(&bootstrap().batch()).unwrap();
    for index in 2..30 {
        let turn = Turn { entries: vec![command(index, 0, 1500)], ..Turn::default() };
        storage.persist(&turn.batch()).unwrap();
    }
    let before = node.segments();
    begin(&mut storage, 29, Term(0));
    assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
    storage.release_log(LogIndex(29));
    assert_eq!(node.segments(), before);
    assert!(disk.names().contains(&"0000000029.snap".to_owned()));
    storage.save_snapshot().unwrap();
    storage.release_log(LogIndex(29));
    assert!(node.segments() < before);
}
