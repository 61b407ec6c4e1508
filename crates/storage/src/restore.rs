//! Creates a data directory from restored state. The result is the first member of a new cluster.
//!
//! The directory is written through the normal storage code: a new log, and a snapshot that a
//! record refers to. A marker file exists until the restore is complete. A node does not start in a
//! directory with that marker, and another restore into it starts from scratch.

use std::io;

use bytes::Bytes;
use kvstore_core::types::{Incarnation, NodeId};
use kvstore_wire::entry::{HardState, JoinRecord, Snapshot};
use thiserror::Error;

use super::disk::Disk;
use super::{
    BackupError, Batch, OpenError, Storage, StorageEvent, StorageOptions, WriteError,
    is_node_file_name,
};

/// The name of the marker file that exists while a restore is incomplete.
pub(super) const UNFINISHED_RESTORE: &str = "restore.part";
/// The file names that are ignored when checking that the target directory is empty.
const NOTHING: [&str; 2] = ["lock", "lost+found"];

/// The reason why a restore failed.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The target directory is not empty or not accessible.
    #[error(transparent)]
    Place(#[from] BackupError),
    /// The storage layer cannot open the target directory.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A write or sync failed.
    #[error("cannot {} {}: {}", .0.action, .0.path, .0.cause)]
    Write(#[from] WriteError),
    /// The restored state does not fit on the disk. Contains the directory's path.
    #[error("not enough space for the restored data in {0}: free some space, and restore again")]
    Full(String),
}

/// Turns an empty directory into the data directory of `node`. The configuration in `snapshot` must
/// list `node`, with `incarnation`, as a voter. `state` yields the chunks of the serialized state
/// machine.
///
/// # Errors
/// See [`RestoreError`]. A node cannot start from a partially restored directory.
pub fn restore(
    mut disk: impl Disk + 'static,
    node: NodeId,
    options: StorageOptions,
    incarnation: Incarnation,
    snapshot: Snapshot,
    state: impl Iterator<Item = Bytes> + Send + 'static,
) -> Result<(), RestoreError> {
    clear(&mut disk)?;
    let (mut storage, _) = Storage::open_any(Box::new(disk), node, options, incarnation, None)?;
    let join_record = JoinRecord {
        cluster: snapshot.configuration.cluster,
        index: snapshot.index,
        removed: None,
    };
    let hard_state = HardState { term: snapshot.term, voted_for: None };
    let batch =
        Batch { hard_state: Some(hard_state), join_record: Some(join_record), ..Batch::default() };
    storage.persist(&batch)?;
    storage.write_snapshot(snapshot, 0, state);
    while storage.next_event()? != Some(StorageEvent::SnapshotWritten) {
        if !storage.has_news() {
            return Err(RestoreError::Full(storage.disk.path_of("")));
        }
    }
    storage.install_snapshot()?;
    storage.mark_synced()?;
    while storage.has_news() {
        storage.next_event()?;
    }
    let mut disk = storage.disk;
    let done = disk.remove(UNFINISHED_RESTORE).and_then(|()| disk.sync_dir());
    Ok(done.map_err(|cause| failed(&*disk, "remove", UNFINISHED_RESTORE, cause))?)
}

/// Checks that the directory is empty, and creates the file that marks a restore as unfinished. If
/// that file already exists, removes the data files that the interrupted restore left behind.
fn clear(disk: &mut dyn Disk) -> Result<(), BackupError> {
    let names = disk.list().map_err(|cause| failed(disk, "list", "", cause))?;
    let is_begun = names.iter().any(|name| name == UNFINISHED_RESTORE);
    let is_nothing =
        |name: &&String| NOTHING.contains(&name.as_str()) || is_begun && is_node_file_name(name);
    if let Some(name) = names.iter().find(|name| !is_nothing(name)) {
        return Err(BackupError::NotEmpty { path: disk.path_of(""), holds: name.clone() });
    }
    if !is_begun {
        let created = disk.create(UNFINISHED_RESTORE).and_then(|_| disk.sync_dir());
        created.map_err(|cause| failed(disk, "create", UNFINISHED_RESTORE, cause))?;
    }
    for name in names.iter().filter(|name| is_node_file_name(name) && *name != UNFINISHED_RESTORE) {
        disk.remove(name).map_err(|cause| failed(disk, "remove", name, cause))?;
    }
    Ok(())
}

fn failed(disk: &dyn Disk, action: &'static str, name: &str, cause: io::Error) -> BackupError {
    BackupError::File { action, path: disk.path_of(name), cause }
}
