//! Tests storage on a real file system.

use std::assert_matches;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::{Arc, mpsc};

use kvstore_core::types::{BootNumber, Incarnation, NodeId};
use kvstore_core::worker::Wake;
use kvstore_storage::{Disk, FileDisk, OpenError, Storage, StorageOptions};

use super::script::{Model, NODE, SMALL, script};

fn open(path: &Path) -> Result<(Storage, kvstore_storage::Recovered), OpenError> {
    Storage::open(FileDisk::open(path)?, NODE, SMALL, Incarnation(5))
}

#[test]
fn directory_is_created_and_found_again() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("data").join("node-2");
    let (turns, models) = script(1, 40, 1000);
    for (start, turns) in (1..).zip(turns.chunks(15)) {
        let (mut storage, recovered) = open(&path).unwrap();
        assert_eq!(Model::of(&recovered), models[(start - 1) * 15]);
        assert_eq!(recovered.boot, BootNumber(start as u64));
        for turn in turns {
            storage.persist(&turn.batch()).unwrap();
            storage.mark_synced().unwrap();
            storage.prepare_segment();
            assert_eq!(storage.next_event(), Ok(None));
        }
    }
    let (_, recovered) = open(&path).unwrap();
    assert_eq!(Model::of(&recovered), models[40]);
    assert!(path.join("0000000003.wal").exists());
}

#[test]
fn first_segment_is_small_since_others_may_wait_for_the_node() {
    let directory = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    Storage::open(disk, NODE, StorageOptions::default(), Incarnation(5)).unwrap();
    let segment = std::fs::metadata(directory.path().join("0000000001.wal")).unwrap();
    assert_eq!(segment.len(), 1 << 20);
}

/// Returns the group and other permission bits of a directory and of each file in it.
fn open_to_others(path: &Path) -> Vec<u32> {
    let files = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let modes = files.chain([path.to_owned()]).map(|path| path.metadata().unwrap().mode() & 0o077);
    modes.collect()
}

/// Promise: Unix accounts.
#[test]
fn start_makes_the_directory_and_its_files_private() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("node-2");
    drop(open(&path).unwrap());
    assert!(open_to_others(&path).iter().all(|mode| *mode == 0), "{:?}", open_to_others(&path));
    std::fs::write(path.join("notes"), b"").unwrap();
    for name in ["lock", "0000000001.wal", "notes", "."] {
        std::fs::set_permissions(path.join(name), Permissions::from_mode(0o755)).unwrap();
    }
    let open_after_start = || {
        drop(open(&path).unwrap());
        open_to_others(&path).into_iter().filter(|mode| *mode != 0).collect::<Vec<u32>>()
    };
    assert_eq!(
        open_after_start(),
        [0o055; 2],
        "a foreign file and the directory that contains it keep their permissions"
    );
    std::fs::remove_file(path.join("notes")).unwrap();
    assert!(open_after_start().is_empty());
}

#[test]
fn worker_threads_run_jobs_and_wake_the_caller() {
    let directory = tempfile::tempdir().unwrap();
    let (mut storage, _) = open(directory.path()).unwrap();
    let (woken, wakes) = mpsc::channel();
    let wake: Wake = Arc::new(move || woken.send(()).unwrap());
    storage.start_workers(&Default::default(), &wake).unwrap();
    storage.prepare_segment();
    wakes.recv().unwrap();
    assert_eq!(storage.next_event(), Ok(None));
    assert!(directory.path().join("spare.wal").exists());
}

#[test]
fn directory_in_use_is_rejected_with_the_process_that_uses_it() {
    let directory = tempfile::tempdir().unwrap();
    let storage = open(directory.path()).unwrap();
    let error = open(directory.path()).unwrap_err();
    let pid = std::process::id();
    assert_matches!(error, OpenError::Locked { pid: Some(found), .. } if found == pid, "{error}");
    assert!(error.to_string().contains(&format!("in use by process {pid}")), "{error}");
    drop(storage);
    open(directory.path()).expect("the lock ends with its owner");
}

#[test]
fn path_that_is_a_file_is_rejected_with_a_hint() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    std::fs::write(&file, b"not ours").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = open(&path).unwrap_err();
        assert_matches!(error, OpenError::Directory { .. }, "{error}");
        let message = error.to_string();
        assert!(message.contains(&path.display().to_string()), "{message}");
        assert!(message.contains("move the file that is in the way"), "{message}");
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"not ours");
}

#[test]
fn directory_of_another_node_is_rejected_with_both_ids() {
    let directory = tempfile::tempdir().unwrap();
    open(directory.path()).unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    let error = Storage::open(disk, NodeId(3), SMALL, Incarnation(5)).unwrap_err().to_string();
    assert!(error.contains("belongs to node 2, not to node 3"), "{error}");
}

#[test]
fn file_disk_does_what_its_trait_says() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = FileDisk::open(directory.path()).unwrap();
    let file = disk.create("a").unwrap();
    assert!(disk.create("a").is_err(), "a name is created once");
    assert_eq!(file.write_at(3, b"abc").unwrap(), 3);
    file.sync().unwrap();
    disk.rename("a", "b").unwrap();
    disk.sync_dir().unwrap();
    assert_eq!(file.size().unwrap(), 6, "an open file stays the same when it is renamed");

    let file = disk.open("b").unwrap();
    let mut into = [1; 8];
    assert_eq!(file.read_at(0, &mut into).unwrap(), 6);
    assert_eq!(&into[..6], b"\0\0\0abc");
    assert_eq!(file.read_at(6, &mut into).unwrap(), 0);

    let mut names = disk.list().unwrap();
    names.sort();
    assert_eq!(names, ["b", "lock"]);
    disk.remove("b").unwrap();
    assert!(disk.open("b").is_err());
    assert!(disk.free_space().unwrap() > 0);
    assert_eq!(disk.path_of("b"), directory.path().join("b").display().to_string());
}

#[test]
fn directory_whose_lock_file_was_removed_is_still_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let first = open(directory.path()).unwrap();
    std::fs::remove_file(directory.path().join("lock")).unwrap();
    assert_matches!(open(directory.path()), Err(OpenError::Locked { .. }));
    assert_matches!(FileDisk::read_only(directory.path()), Err(OpenError::Locked { .. }));
    drop(first);
    assert!(!directory.path().join("lock").exists());
    let reader = FileDisk::read_only(directory.path()).unwrap();
    assert_matches!(open(directory.path()), Err(OpenError::Locked { .. }), "it is being read");
    drop(reader);
    open(directory.path()).unwrap();
}

#[test]
fn subdirectory_with_a_reserved_name_is_rejected_and_kept() {
    let directory = tempfile::tempdir().unwrap();
    let other = directory.path().join("other.tmp");
    std::fs::create_dir(&other).unwrap();
    drop(open(directory.path()).unwrap());
    for name in ["0000000005.snap", "spare-0000000001.wal", "0000000007.wal", "spare.wal"] {
        let path = directory.path().join(name);
        std::fs::create_dir(&path).unwrap();
        let rejected = open(directory.path()).unwrap_err().to_string();
        assert!(rejected.contains(&path.display().to_string()), "{name}: {rejected}");
        std::fs::remove_dir(path).expect("it is still there");
    }
    let (_, recovered) = open(directory.path()).unwrap();
    assert_eq!(recovered.boot, BootNumber(2), "a rejected start does not raise the boot number");
    assert!(other.is_dir());
}

const PEM: &[u8] = b"-----BEGIN RSA PRIVATE KEY-----\nof another program\n";

/// Opens a directory as a node does.
fn start(path: &Path) -> Result<Storage, OpenError> {
    Ok(Storage::open(FileDisk::for_recovery(path)?, NODE, SMALL, Incarnation(5))?.0)
}

#[test]
fn new_directory_with_a_foreign_file_of_a_reserved_name_is_rejected_and_unchanged() {
    let names = "key key.tmp lock snapshot.tmp spare.tmp spare.wal large.tmp events.journal \
        events.journal.tmp";
    let similar: [(&str, &[u8]); 2] = [("key", &[7; 32]), ("lock", b"1234\n")];
    for (name, content) in names.split(' ').map(|name| (name, PEM)).chain(similar) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(name);
        std::fs::write(&file, content).unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        let error = start(directory.path()).unwrap_err();
        assert_matches!(&error, OpenError::NameClash { path } if Path::new(path) == file,
            "{error}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "{name}");
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o644, "{name}");
        // A restore and `kv_etcd` write the lock file before they look at the directory.
        assert!(open(directory.path()).is_err(), "{name}");
        assert_eq!(std::fs::read(&file).unwrap(), content, "{name}");
    }
}

#[test]
fn new_directory_may_hold_unrelated_files_and_the_remains_of_a_first_start() {
    let whole = tempfile::tempdir().unwrap();
    start(whole.path()).unwrap();
    let segment = std::fs::read(whole.path().join("0000000001.wal")).unwrap();
    let segments = [&[][..], &segment[..3], &segment, &[0; 8192]];
    for (lock, segment) in ["", "4194304", "\0\0\0", "1"].into_iter().zip(segments) {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("lost+found")).unwrap();
        for (name, content) in [("lock", lock.as_bytes()), ("large.tmp", segment), ("key.pem", PEM)]
        {
            std::fs::write(directory.path().join(name), content).unwrap();
        }
        assert_eq!(start(directory.path()).unwrap().private_key([1; 32]).unwrap(), [1; 32]);
    }
}

#[test]
fn member_that_has_adopted_a_foreign_key_keeps_it_and_is_told_to_be_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let key_and_warnings = || {
        let mut key = [0; 32];
        let warnings = kvstore_testkit::logged::logged("", || {
            key = start(directory.path()).unwrap().private_key([1; 32]).unwrap();
        });
        (key, warnings)
    };
    for _ in ["created", "read"] {
        assert_eq!(key_and_warnings(), ([1; 32], Vec::new()));
    }
    std::fs::write(directory.path().join("key"), PEM).unwrap();
    let (key, warnings) = key_and_warnings();
    assert_eq!(key, PEM[..32]);
    assert_matches!(&warnings[..], [line] if line.contains("Replace the member"));
}
