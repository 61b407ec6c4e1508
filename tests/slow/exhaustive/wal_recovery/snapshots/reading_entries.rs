//! Tests reading entries back from the segments.

use kvstore_storage::Disk;

use super::*;

/// Reads the entries from index `from` to the end of the log.
fn read_from(storage: &mut Storage, from: LogIndex) -> Result<Vec<Entry>, WriteError> {
    let mut all = Vec::new();
    loop {
        storage.read_entries(from.plus(all.len() as u64));
        let Some(StorageEvent::EntriesRead(entries)) = storage.next_event()? else {
            return Ok(all);
        };
        all.extend(entries);
    }
}

/// Returns a log of 40 entries in several segments, and those entries.
fn filled(disk: &SimDisk) -> (Storage, Vec<Entry>) {
    let (mut storage, _) = open(disk).unwrap();
    let mut entries = bootstrap().entries;
    entries.extend((2..=40).map(|index| command(index, 0, 1500)));
    for entries in entries.chunks(1) {
        storage.persist(&Turn { entries: entries.to_vec(), ..Turn::default() }.batch()).unwrap();
    }
    (storage, entries)
}

#[test]
fn entries_read_back_match_the_log_after_truncations_snapshots_and_restarts() {
    for (seed, steps) in (0..10).flat_map(|seed| (20..31).map(move |steps| (seed, steps))) {
        let mut node = Node::new(seed, steps);
        let mut storage = node.start().unwrap();
        node.work(&mut storage).unwrap();
        let model = node.models[steps].clone();
        for _ in 0..2 {
            for (skipped, entry) in model.entries.iter().enumerate() {
                assert_eq!(read_from(&mut storage, entry.index).unwrap(), model.entries[skipped..]);
            }
            node.disk.end_process(End::PowerCut);
            storage = node.start().unwrap();
        }
    }
}

#[test]
fn entries_that_a_snapshot_covers_stay_readable_across_a_restart_until_they_are_released() {
    let disk = SimDisk::new(1);
    let (mut storage, entries) = filled(&disk);
    begin(&mut storage, 38, Term(0));
    assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
    storage.save_snapshot().unwrap();
    storage.release_log(LogIndex(20));
    disk.end_process(End::PowerCut);
    let (mut storage, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries, entries[38..]);
    let (oldest, _) = storage.term_starts()[0];
    assert!((10..=20).contains(&oldest.0), "{oldest}");
    assert_eq!(read_from(&mut storage, oldest.next()).unwrap(), entries[oldest.0 as usize..]);
    assert_eq!(read_from(&mut storage, oldest).unwrap(), []);
}

#[test]
fn damaged_record_is_fatal_unless_its_segment_was_released_during_the_read() {
    for is_released in [false, true] {
        let disk = SimDisk::new(1);
        let (mut storage, _) = filled(&disk);
        begin(&mut storage, 38, Term(0));
        assert_eq!(storage.next_event(), Ok(Some(StorageEvent::SnapshotWritten)));
        storage.save_snapshot().unwrap();
        // Offset 5,000 is in entry 2.
        let file = disk.clone().open("0000000001.wal").unwrap();
        file.write_at(5_000, &[0]).unwrap();
        storage.read_entries(LogIndex(2));
        if is_released {
            storage.release_log(LogIndex(38));
            settle(&mut storage);
        } else {
            let error = storage.next_event().unwrap_err().to_string();
            assert!(error.contains("0000000001.wal") && error.contains("is damaged"), "{error}");
        }
    }
}
