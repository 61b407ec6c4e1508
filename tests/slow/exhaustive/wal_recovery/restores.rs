//! Tests backup files and restores, with a crash or I/O error at every operation.

use std::assert_matches;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;

use bytes::Bytes;
use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, LogIndex, Term};
use kvstore_files::{BackupDirectory, BackupError, BackupWriter, FileHandle, ParentDirectory};
use kvstore_storage::{Disk, OpenError, RestoreError, Storage, restore};
use kvstore_testkit::sim_disk::{End, Fault, SimDisk};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, HardState, Member, Snapshot};

use super::inspecting::inspected;
use super::script::{NODE, SMALL, Turn};
use super::snapshots::{save, state_at};

const INDEX: u64 = 40;
const FAULTS: [fn(u64) -> Fault; 3] = [Fault::Crash, Fault::Once, Fault::From];

/// Returns the content of a snapshot file.
fn snapshot_file() -> Vec<u8> {
    let disk = SimDisk::new(1);
    let (mut storage, _) = Storage::open(disk.clone(), NODE, SMALL, Incarnation(5)).unwrap();
    let bootstrap = super::script::bootstrap();
    storage.persist(&bootstrap.batch()).unwrap();
    let entries = (2..=INDEX).map(|index| super::script::command(index, 3, 10)).collect();
    let hard_state = Some(HardState { term: Term(3), voted_for: None });
    storage.persist(&Turn { hard_state, entries, ..Turn::default() }.batch()).unwrap();
    save(&mut storage, INDEX, Term(3)).unwrap();
    let name = disk.names().into_iter().find(|name| name.ends_with(".snap")).unwrap();
    disk.content(&name)
}

/// A backup's directory on a simulated disk, which no other process uses.
#[derive(Debug)]
struct SimDirectory(SimDisk);

impl BackupDirectory for SimDirectory {
    fn list(&mut self) -> io::Result<Vec<String>> {
        Disk::list(&mut self.0)
    }

    fn claim(&mut self, name: &str) -> io::Result<Option<FileHandle>> {
        match self.remove(name) {
            Err(cause) if cause.kind() != ErrorKind::NotFound => Err(cause),
            _ => Disk::create(&mut self.0, name).map(Some),
        }
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        Disk::rename(&mut self.0, from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        Disk::remove(&mut self.0, name)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        Disk::sync_dir(&mut self.0)
    }

    fn path_of(&self, name: &str) -> String {
        Disk::path_of(&self.0, name)
    }
}

fn write(mut writer: BackupWriter, bytes: &[u8]) -> Result<(), BackupError> {
    for piece in bytes.chunks(1500) {
        writer.write(piece)?;
    }
    writer.finish()
}

/// Calls `run` with a fault at each operation in turn, until it finishes before the fault. Returns
/// the number of operations.
fn at_each_operation(mut run: impl FnMut(Fault, End, u64) -> bool) -> u64 {
    let mut operations = 0;
    for fault in FAULTS {
        for end in [End::Kill, End::PowerCut] {
            for number in 0.. {
                if run(fault(number), end, number) {
                    operations = number;
                    break;
                }
            }
        }
    }
    operations
}

#[test]
fn crash_at_each_operation_of_a_backup_leaves_the_old_file_or_the_new_one() {
    let bytes = snapshot_file();
    let operations = at_each_operation(|fault, end, number| {
        let disk = SimDisk::new(number);
        disk.put("b", b"the one before".to_vec());
        disk.put("b.kvstore.part", b"of an attempt that died".to_vec());
        let make =
            |disk: SimDisk| write(BackupWriter::begin(SimDirectory(disk), "b", true)?, &bytes);
        disk.set_fault(fault);
        let before = disk.operations();
        let made = make(disk.clone());
        let is_through = disk.operations().0 - before.0 <= number;
        disk.end_process(end);
        let content = disk.content("b");
        assert!(
            content == bytes || (made.is_err() && content == b"the one before"),
            "{fault:?} {end:?}"
        );
        make(disk.clone()).expect("the next attempt needs no manual cleanup");
        assert_eq!(disk.content("b"), bytes);
        is_through
    });
    assert!(operations > 8, "{operations} operations");
}

#[test]
fn snapshot_of_an_unknown_version_is_rejected_by_name_and_left_alone() {
    let mut unknown = snapshot_file();
    unknown[8] = 77;
    let checksum = crc32c::crc32c(&unknown[..4092]);
    unknown[4092..4096].copy_from_slice(&checksum.to_le_bytes());
    // Replace the snapshot that the log refers to.
    let disk = SimDisk::new(1);
    let (mut storage, _) = Storage::open(disk.clone(), NODE, SMALL, Incarnation(5)).unwrap();
    storage.persist(&super::script::bootstrap().batch()).unwrap();
    save(&mut storage, 1, Term(0)).unwrap();
    drop(storage);
    let name = "0000000001.snap";
    disk.put(name, unknown);
    let names = disk.names();
    let error = Storage::open(disk.clone(), NODE, SMALL, Incarnation(9)).map(drop).unwrap_err();
    assert_matches!(error, OpenError::UnknownVersion { version: 77, .. }, "{error}");
    assert!(error.to_string().contains(name), "{error}");
    assert_eq!(disk.names(), names);
}

/// Uses a real file system, where two writers can exist concurrently.
#[test]
fn concurrent_backups_to_one_file_never_mix_or_overwrite_by_default() {
    let bytes = snapshot_file();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("b");
    let begin = |may_replace| {
        let (disk, name) = ParentDirectory::of_file(&path).unwrap();
        BackupWriter::begin(disk, &name, may_replace)
    };
    let names = || std::fs::read_dir(directory.path()).unwrap().count();
    // A partial file from a failed backup, longer than the new one.
    std::fs::write(directory.path().join("b.kvstore.part"), vec![7; 2 * bytes.len()]).unwrap();

    let first = begin(false).unwrap();
    let second = begin(true).unwrap_err();
    assert!(
        matches!(second, BackupError::InUse { .. })
            && second.to_string().contains("b.kvstore.part"),
        "{second}"
    );
    write(first, &bytes).unwrap();
    assert!(std::fs::read(&path).unwrap() == bytes && names() == 1);

    let late = begin(false).unwrap();
    assert_matches!(
        write(late, &bytes),
        Err(BackupError::Exists { .. }),
        "the name was taken meanwhile"
    );
    std::fs::write(&path, "another's").unwrap();
    assert_matches!(write(begin(false).unwrap(), &bytes), Err(BackupError::Exists { .. }));
    assert!(
        std::fs::read(&path).unwrap() == b"another's" && names() == 1,
        "nothing is left, nothing lost"
    );
    write(begin(true).unwrap(), &bytes).unwrap();
    assert!(std::fs::read(&path).unwrap() == bytes && names() == 1);
}

/// Promise: Unix accounts.
#[test]
fn backup_is_private_and_removes_what_killed_ones_left_and_nothing_else() {
    let bytes = snapshot_file();
    let directory = tempfile::tempdir().unwrap();
    let begin = |name: &str| {
        let (disk, name) = ParentDirectory::of_file(&directory.path().join(name)).unwrap();
        BackupWriter::begin(disk, &name, false).unwrap()
    };
    let kept = ["downloaded.part", "monday"];
    for name in kept.into_iter().chain(["killed.kvstore.part"]) {
        std::fs::write(directory.path().join(name), &bytes).unwrap();
    }
    let in_flight = begin("under-way");
    write(begin("tuesday"), &bytes).unwrap();
    write(in_flight, &bytes).unwrap();
    let entries = std::fs::read_dir(directory.path()).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["downloaded.part", "monday", "tuesday", "under-way"]);
    let mode = std::fs::metadata(directory.path().join("tuesday")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// Restores a snapshot into `disk` as the only member of a cluster.
fn make(disk: SimDisk) -> Result<(), RestoreError> {
    let member = Member { id: NODE, incarnation: Incarnation(7) };
    let configuration = Configuration::bootstrap(
        ClusterId(9),
        VersionRange::SUPPORTED.highest,
        [(member, "db2:9001".to_owned())],
    )
    .unwrap();
    let index = LogIndex(INDEX);
    let term = Term(3);
    let timestamp = ClusterTime(5);
    let snapshot = Snapshot { index, term, timestamp, configuration, lineage: Default::default() };
    let slices: Vec<Bytes> = state_at(INDEX).chunks(100).map(Bytes::copy_from_slice).collect();
    restore(disk, NODE, SMALL, member.incarnation, snapshot, slices.into_iter())
}

/// Returns whether `disk` holds a complete restore. Otherwise it must be empty or rejected as
/// unfinished.
fn is_restored(disk: &SimDisk) -> bool {
    let is_untouched = disk.names().is_empty();
    let inspection = inspected(disk);
    let opened = Storage::open(disk.clone(), NODE, SMALL, Incarnation(9));
    assert_eq!(inspection.verdict.is_ok(), opened.is_ok());
    match opened {
        Ok((_, recovered)) if is_untouched => recovered.join_record.is_some(),
        Ok((_, recovered)) => {
            let join_record = recovered.join_record.expect("a start may not overlook a restore");
            assert_eq!((join_record.cluster, join_record.index), (ClusterId(9), LogIndex(INDEX)));
            assert_eq!(
                (recovered.incarnation, recovered.hard_state.term),
                (Incarnation(7), Term(3))
            );
            recovered.snapshot.is_some_and(|found| found.state.concat() == state_at(INDEX))
        }
        Err(OpenError::UnfinishedRestore { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Promise: Consistent backups.
#[test]
fn crash_at_each_operation_of_a_restore_leaves_nothing_to_start_from_by_mistake() {
    let mut finished = 0;
    let mut unfinished = 0;
    at_each_operation(|fault, end, number| {
        let disk = SimDisk::new(number);
        disk.set_fault(fault);
        let before = disk.operations();
        let made = make(disk.clone());
        let is_through = disk.operations().0 - before.0 <= number;
        disk.end_process(end);
        let restored = is_restored(&disk.fork(number));
        assert!(restored || made.is_err(), "{fault:?} {end:?}: what is done stays");
        *(if restored { &mut finished } else { &mut unfinished }) += 1;
        match make(disk.clone()) {
            Ok(()) => assert!(!restored && is_restored(&disk)),
            Err(RestoreError::Place(BackupError::NotEmpty { .. })) => {
                assert!(restored, "an unfinished restore can be repeated");
            }
            Err(error) => panic!("{error}"),
        }
        is_through
    });
    assert!(finished > 3 && unfinished > 20, "{finished} finished, {unfinished} unfinished");
}

#[test]
fn restore_over_anything_is_rejected_and_changes_nothing() {
    for name in ["0000000001.wal", "notes.txt", "spare.tmp"] {
        let disk = SimDisk::new(1);
        disk.put(name, vec![1]);
        let rejected = make(disk.clone());
        assert_matches!(rejected, Err(RestoreError::Place(BackupError::NotEmpty { .. })), "{name}");
        assert_eq!(disk.names(), [name]);
    }
    let disk = SimDisk::new(1);
    disk.put("lost+found", Vec::new());
    make(disk).expect("a new file system is empty");
}
