//! A directory that is made of a state: that of a whole cluster with one member, which serves as soon as it is
//! started.
//!
//! It is made as a node makes its own: a new log, and a snapshot that a record names. Until that is done, a
//! mark stands beside it. A start refuses a directory with the mark, and the next restore begins anew there.

use std::io;

use bytes::Bytes;
use thiserror::Error;

use super::backup::{self, BackupError};
use super::disk::Disk;
use super::{Batch, OpenError, Storage, StorageEvent, StorageOptions, WriteError, is_node_file_name};
use crate::types::{Incarnation, NodeId};
use crate::wire::entry::{HardState, JoinRecord, Snapshot};

/// The mark of a restore that is not done.
pub(super) const UNFINISHED_RESTORE: &str = "restore.part";
/// What a directory may hold that is empty to us: what a new file system has, and the lock.
const NOTHING: [&str; 2] = ["lock", "lost+found"];

/// Why a directory was not made.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// It is not empty, or the system refuses.
    #[error(transparent)]
    Place(#[from] BackupError),
    /// What an earlier attempt has left is in the way.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The disk fails.
    #[error("cannot {} {}: {}", .0.action, .0.path, .0.cause)]
    Write(#[from] WriteError),
    /// The disk is full.
    #[error("there is no room for the state in {0}: free some space, and restore again")]
    Full(String),
}

/// Makes an empty directory that of node `node`, the only member of the cluster that `snapshot` names. `state` are
/// the slices of its state. `incarnation` is that of the member in the snapshot.
///
/// # Errors
/// See [`RestoreError`]. What was written is no node's directory then.
pub fn restore<D: Disk>(
    mut disk: D,
    node: NodeId,
    options: StorageOptions,
    incarnation: Incarnation,
    snapshot: Snapshot,
    state: impl Iterator<Item = Bytes> + Send + 'static,
) -> Result<(), RestoreError> {
    clear(&mut disk)?;
    let (mut storage, _) = Storage::open_any(disk, node, options, incarnation)?;
    let join_record =
        JoinRecord { cluster: snapshot.configuration.cluster, index: snapshot.index, removed: None };
    let hard_state = HardState { term: snapshot.term, voted_for: None };
    let batch = Batch { hard_state: Some(hard_state), join_record: Some(join_record), ..Batch::default() };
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
    Ok(done.map_err(|cause| backup::failed(&disk, "remove", UNFINISHED_RESTORE, cause))?)
}

/// Sets the mark in an empty directory, or in one where it stands; there, what was written so far is removed.
fn clear<D: Disk>(disk: &mut D) -> Result<(), BackupError> {
    let names = disk.list().map_err(|cause| backup::failed(disk, "list", "", cause))?;
    let is_begun = names.iter().any(|name| name == UNFINISHED_RESTORE);
    let is_nothing = |name: &&String| NOTHING.contains(&name.as_str()) || is_begun && is_node_file_name(name);
    if let Some(name) = names.iter().find(|name| !is_nothing(name)) {
        return Err(BackupError::NotEmpty { path: disk.path_of(""), holds: name.clone() });
    }
    let mut begin = || -> io::Result<()> {
        if !is_begun {
            disk.create(UNFINISHED_RESTORE)?;
            disk.sync_dir()?;
        }
        let left = names.iter().filter(|name| is_node_file_name(name) && *name != UNFINISHED_RESTORE);
        left.into_iter().try_for_each(|name| disk.remove(name))
    };
    let begun = begin();
    begun.map_err(|cause| backup::failed(disk, "create", UNFINISHED_RESTORE, cause))
}
