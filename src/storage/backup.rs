//! Backups as files: written by who makes one, read by who checks or restores one.
//!
//! A backup is the file of a snapshot (`snapshot_file.rs` has its bytes), under a name of the user's.
//! So it has magic, version and a checksum over the whole, and a snapshot's file out of a directory
//! is a backup, too.
//!
//! The order: (1) the bytes go to a temporary name beside the wanted one, each checked as it
//! comes; (2) the file is synced; (3) it gets its name, and the directory is synced. So a file with
//! the wanted name is a whole backup, whatever a crash leaves. What it leaves under a temporary name is
//! removed by the next backup into that directory: nobody else gives files such names, and who lives has
//! his locked.

use std::io;

use bytes::Bytes;
use thiserror::Error;

use super::disk::{self, Disk};
use super::error::io_error_hint;
use super::snapshot_file::{SnapshotCheck, SnapshotFileError};
use crate::wire::entry::{Snapshot, SnapshotId};

/// What is read of a backup at once.
const SLICE_BYTES: u64 = 256 << 10;

/// Why a backup cannot be written, or is none.
#[derive(Debug, Error)]
pub enum BackupError {
    /// There is such a file already.
    #[error("{path} exists: choose another name, or --force to replace it")]
    Exists {
        /// The file.
        path: String,
    },
    /// Another process writes it.
    #[error(
        "{path} is being written by another backup: wait until that is done, or choose another name \
         (if nobody writes it, remove it)"
    )]
    InUse {
        /// The file.
        path: String,
    },
    /// The system refused.
    #[error("cannot {action} {path}: {cause}{}", hint(cause))]
    File {
        /// What was tried.
        action: &'static str,
        /// The file.
        path: String,
        /// What the system said.
        cause: io::Error,
    },
    /// Nothing can be restored where something is.
    #[error("{path} is not empty, it holds {holds}: restore into a new directory")]
    NotEmpty {
        /// The directory.
        path: String,
        /// A file in it.
        holds: String,
    },
    /// The bytes are no whole backup.
    #[error("{path} {}", describe(cause))]
    Content {
        /// The file.
        path: String,
        /// What is wrong.
        cause: SnapshotFileError,
    },
}

fn describe(cause: &SnapshotFileError) -> String {
    match cause {
        SnapshotFileError::NotASnapshot => {
            "is not a kvstore backup. Use the output of `kv_client backup`, decompressed and decrypted"
                .to_owned()
        }
        _ => format!("is no whole backup: {cause}; use another one"),
    }
}

fn hint(cause: &io::Error) -> String {
    let hint = match cause.kind() {
        io::ErrorKind::IsADirectory => Some("name a backup, or a snapshot's file in it"),
        io::ErrorKind::InvalidFilename => Some("rename it: a backup's name must be UTF-8"),
        io::ErrorKind::UnexpectedEof => Some(
            "it became shorter while it was read, as a snapshot does that a running node has replaced: make a hard link \
             first (`ln`), or use `kv_client backup`",
        ),
        _ => io_error_hint(cause),
    };
    hint.map(|hint| format!("; {hint}")).unwrap_or_default()
}

/// A backup that is being written.
#[derive(Debug)]
pub struct BackupWriter<D: Disk> {
    disk: D,
    name: String,
    may_replace: bool,
    file: D::File,
    check: SnapshotCheck,
}

/// What stands behind the name of an unfinished backup. No other program gives such names.
const UNFINISHED: &str = ".kvstore.part";

/// The name under which a backup is written.
fn unfinished(name: &str) -> String {
    format!("{name}{UNFINISHED}")
}

/// The name that the unfinished backup in the file of this name was to get, if it is one.
pub(super) fn finished(name: &str) -> Option<&str> {
    name.strip_suffix(UNFINISHED)
}

impl<D: Disk> BackupWriter<D> {
    /// Whether a backup may get this name: not that of a file that is there, unless it shall be replaced.
    ///
    /// # Errors
    /// If it may not.
    pub fn check_name(disk: &mut D, name: &str, replace: bool) -> Result<(), BackupError> {
        let names = disk.list().map_err(|cause| failed(disk, "list the directory of", name, cause))?;
        match !replace && names.iter().any(|other| other == name) {
            true => Err(BackupError::Exists { path: disk.path_of(name) }),
            false => Ok(()),
        }
    }

    /// Begins to write a backup, in the place of another if it may replace one: that of the snapshot `id`, or
    /// `None` if its bytes alone tell. What earlier attempts left under temporary names goes.
    ///
    /// # Errors
    /// If another process writes a backup of this name, or the system refuses.
    pub fn begin(
        mut disk: D,
        name: &str,
        id: Option<SnapshotId>,
        may_replace: bool,
    ) -> Result<Self, BackupError> {
        let part = unfinished(name);
        remove_leftovers(&mut disk, &part);
        let claimed = disk.claim(&part).map_err(|cause| failed(&disk, "create", &part, cause))?;
        let Some(file) = claimed else { return Err(BackupError::InUse { path: disk.path_of(&part) }) };
        // What is unfinished shall be known to be so after a loss of power, too.
        disk.sync_dir().map_err(|cause| failed(&disk, "sync the directory of", &part, cause))?;
        Ok(Self { disk, name: name.to_owned(), may_replace, file, check: SnapshotCheck::begin(id) })
    }

    /// What has come so far.
    #[must_use]
    pub fn check(&self) -> &SnapshotCheck {
        &self.check
    }

    /// Where the unfinished backup is.
    #[must_use]
    pub fn path(&self) -> String {
        self.disk.path_of(&unfinished(&self.name))
    }

    /// Writes the next bytes, after checking them; gives the parts of the state that they complete.
    ///
    /// # Errors
    /// If they cannot be a part of a backup, or the system refuses.
    pub fn write(&mut self, bytes: &[u8]) -> Result<Vec<Bytes>, BackupError> {
        let offset = self.check.fed_bytes();
        let parts = self.check.feed(bytes);
        let parts = parts.map_err(|cause| BackupError::Content { path: self.path(), cause })?;
        let written = disk::write_all(&mut self.disk, &self.file, offset, bytes);
        written.map_err(|cause| failed(&self.disk, "write", &unfinished(&self.name), cause))?;
        Ok(parts)
    }

    /// Ends the backup: it is checked as a whole, and from then on has its name for good.
    ///
    /// # Errors
    /// If it is not whole, or somebody has taken the name meanwhile, or the system refuses.
    pub fn finish(mut self) -> Result<(Snapshot, SnapshotId), BackupError> {
        let result = self.give_name();
        if result.is_err() {
            // What was fetched is of no use; why is the news.
            _ = self.abandon();
        }
        result
    }

    fn give_name(&mut self) -> Result<(Snapshot, SnapshotId), BackupError> {
        Self::check_name(&mut self.disk, &self.name, self.may_replace)?;
        let part = unfinished(&self.name);
        let check = std::mem::replace(&mut self.check, SnapshotCheck::begin(None));
        let found = check.finish().map_err(|cause| BackupError::Content { path: self.path(), cause })?;
        self.disk.sync(&self.file).map_err(|cause| failed(&self.disk, "sync", &part, cause))?;
        let renamed = self.disk.rename(&part, &self.name);
        renamed.map_err(|cause| failed(&self.disk, "rename", &part, cause))?;
        let synced = self.disk.sync_dir();
        synced.map_err(|cause| failed(&self.disk, "sync the directory of", &self.name, cause))?;
        Ok(found)
    }

    /// Gives the backup up, and gives the disk back.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn abandon(mut self) -> Result<D, BackupError> {
        let part = unfinished(&self.name);
        let removed = self.disk.remove(&part);
        removed.map_err(|cause| failed(&self.disk, "remove", &part, cause))?;
        Ok(self.disk)
    }
}

/// Removes unfinished backups of other names whose writers were killed. What cannot be removed stays.
fn remove_leftovers<D: Disk>(disk: &mut D, local: &str) {
    let names = disk.list().unwrap_or_default();
    for name in names.iter().filter(|name| finished(name).is_some() && *name != local) {
        if let Ok(Some(_locked)) = disk.claim(name) {
            _ = disk.remove(name);
        }
    }
}

/// Reads a backup from its beginning to its end, checks all of it, and hands its bytes, and the parts
/// of the state in them, to `take`.
///
/// # Errors
/// If it is no whole backup, or the system refuses, or `take` does.
pub fn read_backup<D: Disk, E: From<BackupError>>(
    disk: &mut D,
    name: &str,
    mut take: impl FnMut(&[u8], Vec<Bytes>) -> Result<(), E>,
) -> Result<(Snapshot, SnapshotId), E> {
    let file = disk.open(name).map_err(|cause| failed(disk, "open", name, cause))?;
    let size_bytes = disk.size(&file).map_err(|cause| failed(disk, "read", name, cause))?;
    let mut check = SnapshotCheck::begin(None);
    while check.fed_bytes() < size_bytes {
        let offset = check.fed_bytes();
        let mut slice = vec![0; SLICE_BYTES.min(size_bytes - offset) as usize];
        let read = disk::read_exact(disk, &file, offset, &mut slice);
        read.map_err(|cause| failed(disk, "read", name, cause))?;
        let parts = check.feed(&slice);
        let parts = parts.map_err(|cause| BackupError::Content { path: disk.path_of(name), cause })?;
        take(&slice, parts)?;
    }
    let finished = check.finish();
    Ok(finished.map_err(|cause| BackupError::Content { path: disk.path_of(name), cause })?)
}

pub(super) fn failed<D: Disk>(disk: &D, action: &'static str, name: &str, cause: io::Error) -> BackupError {
    BackupError::File { action, path: disk.path_of(name), cause }
}
