//! Checks that the simulated disk loses and keeps data as it documents.

use std::io;

use kvstore_storage::{Disk, FileHandle};
use kvstore_testkit::sim_disk::{End, Fault, SimDisk};

fn written(disk: &mut SimDisk, content: &[u8]) -> FileHandle {
    let file = disk.create("file").unwrap();
    assert_eq!(file.write_at(0, content).unwrap(), content.len());
    file.sync().unwrap();
    disk.sync_dir().unwrap();
    file
}

#[test]
fn disk_keeps_what_was_synced_through_any_power_cut() {
    for seed in 0..50 {
        let mut disk = SimDisk::new(seed);
        let file = written(&mut disk, &[7; 2000]);
        file.write_at(0, &[7; 1000]).unwrap();
        disk.end_process(End::PowerCut);
        assert_eq!(disk.content("file"), [7; 2000], "seed {seed}");
        assert!(file.sync().is_err(), "a dead process' file is closed");
    }
}

#[test]
fn disk_loses_keeps_and_tears_what_was_not_synced() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let mut disk = SimDisk::new(seed);
        let file = written(&mut disk, &[1; 1024]);
        file.write_at(0, &[2; 2048]).unwrap();
        disk.end_process(End::PowerCut);
        let content = disk.content("file");
        let new = content.iter().filter(|byte| **byte == 2).count();
        seen.insert(match (new, content.len()) {
            (0, 1024) => "lost",
            (0, _) => "zeroes",
            (2048, _) => "kept",
            (new, _) if new % 512 == 0 => "cut at a sector",
            _ => "cut at a byte",
        });
    }
    assert_eq!(seen.len(), 5, "{seen:?}");
}

#[test]
fn disk_name_is_durable_only_after_sync_dir() {
    let kept = (0..40).filter(|seed| {
        let mut disk = SimDisk::new(*seed);
        disk.create("file").unwrap();
        disk.end_process(End::PowerCut);
        !disk.names().is_empty()
    });
    assert!((1..40).contains(&kept.count()));
    let mut disk = SimDisk::new(1);
    written(&mut disk, b"x");
    disk.rename("file", "other").unwrap();
    disk.sync_dir().unwrap();
    disk.remove("other").unwrap();
    disk.sync_dir().unwrap();
    disk.end_process(End::PowerCut);
    assert!(disk.names().is_empty());
}

#[test]
fn reads_after_a_failed_sync_may_return_data_that_is_not_durable() {
    let lies = (0..40).filter(|seed| {
        let mut disk = SimDisk::new(*seed);
        let file = written(&mut disk, &[1; 512]);
        file.write_at(0, &[2; 512]).unwrap();
        disk.set_fault(Fault::NextSync);
        assert!(file.sync().is_err());
        assert!(file.sync().is_ok(), "the next sync succeeds");
        let shown = disk.content("file");
        disk.end_process(End::PowerCut);
        shown == [2; 512] && disk.content("file") != shown
    });
    assert!(lies.count() > 0);
}

#[test]
fn disk_kill_keeps_what_the_kernel_shows() {
    let mut disk = SimDisk::new(1);
    let file = disk.create("file").unwrap();
    file.write_at(3, b"abc").unwrap();
    disk.end_process(End::Kill);
    assert_eq!(disk.content("file"), b"\0\0\0abc");
}

#[test]
fn disk_faults_come_when_they_are_due() {
    let mut disk = SimDisk::new(1);
    let outcomes = |disk: &mut SimDisk, fault| {
        disk.set_fault(fault);
        [disk.list().is_ok(), disk.list().is_ok(), disk.list().is_ok()]
    };
    assert_eq!(outcomes(&mut disk, Fault::Once(1)), [true, false, true]);
    assert_eq!(outcomes(&mut disk, Fault::From(1)), [true, false, false]);
    assert_eq!(outcomes(&mut disk, Fault::Crash(1)), [true, false, false]);
    assert_eq!(disk.operations(), (3, 0));
}

#[test]
fn disk_full_takes_what_fits_and_no_more() {
    let mut disk = SimDisk::new(1);
    disk.set_capacity(10);
    let file = disk.create("file").unwrap();
    assert_eq!(file.write_at(0, &[1; 16]).unwrap(), 10);
    assert_eq!(disk.free_space().unwrap(), 0);
    disk.keep_secret();
    assert!(disk.free_space().is_err());
    let full = file.write_at(10, &[1; 6]).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    disk.set_fault(Fault::NextSyncFull);
    assert_eq!(file.sync().unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(file.write_at(0, &[2; 10]).unwrap(), 10, "overwriting needs no free space");
}

#[test]
fn disk_short_counts_never_do_more_than_they_say() {
    let mut disk = SimDisk::new(1);
    let file = written(&mut disk, &[1; 64]);
    disk.set_short_counts(true);
    let counts: Vec<_> = (0..50).filter_map(|_| file.write_at(0, &[2; 64]).ok()).collect();
    assert!(counts.iter().any(|count| *count < 64));
    let mut into = [0; 64];
    let count = (0..50).filter_map(|_| file.read_at(0, &mut into).ok()).min().unwrap();
    assert!(count < 64);
}

#[test]
fn disk_fork_lacks_only_what_has_no_name() {
    let mut disk = SimDisk::new(1);
    written(&mut disk, b"gone");
    disk.remove("file").unwrap();
    let found_in = |disk: &SimDisk| {
        let forks = (0..40).map(|seed| disk.fork(seed));
        let is_found = |fork: &SimDisk| {
            fork.end_process(End::PowerCut);
            fork.names().iter().any(|name| fork.content(name) == b"gone")
        };
        forks.filter(is_found).count()
    };
    assert!(
        (1..40).contains(&found_in(&disk)),
        "until the directory is synced it may come back, or not"
    );
    disk.sync_dir().unwrap();
    assert_eq!(found_in(&disk), 0);
}

#[test]
fn disk_fork_is_independent() {
    let mut disk = SimDisk::new(1);
    written(&mut disk, b"both");
    let fork = disk.fork(2);
    fork.put("file", b"fork".to_vec());
    fork.take_away("none");
    assert_eq!(disk.content("file"), b"both");
    assert_eq!(fork.content("file"), b"fork");
}
