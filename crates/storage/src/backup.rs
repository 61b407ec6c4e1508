//! Writes and reads backup files.
//!
//! A backup is a snapshot file (see `snapshot_file` for the format) under a name that the user chose. It
//! therefore has a magic number, a version and a checksum, and any snapshot file from a data directory is a
//! valid backup.
//!
//! A backup is written in three steps: (1) each chunk is verified and written to a temporary file in the
//! target directory; (2) the file is synced; (3) it is renamed and the directory is synced. A file with the
//! final name is thus always complete, even after a crash. The next backup into the directory removes
//! leftover temporary files. That is safe because no other program uses their suffix, and a running writer
//! keeps its file locked.

use std::io;

use bytes::Bytes;
use kvstore_core::wire::entry::{Snapshot, SnapshotId};
use thiserror::Error;

use super::disk::{self, Disk};
use super::error::io_error_hint;
use super::snapshot_file::{SnapshotCheck, SnapshotFileError};

/// The number of bytes to read from a backup at a time.
const SLICE_BYTES: u64 = 256 << 10;

/// An error from writing, reading or restoring a backup.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The target file already exists.
    #[error("{path} exists: choose another name, or use --force to replace it")]
    Exists {
        /// The path of the existing file.
        path: String,
    },
    /// Another process is writing a backup with the same name.
    #[error(
        "{path} is being written by another backup: wait for it to finish, or choose another name \
         (if no backup is running, remove the file)"
    )]
    InUse {
        /// The path of the other backup's temporary file.
        path: String,
    },
    /// A file system operation failed.
    #[error("cannot {action} {path}: {cause}{}", hint(cause))]
    File {
        /// The operation that failed, as a verb such as "write".
        action: &'static str,
        /// The path of the file or directory.
        path: String,
        /// The error from the operating system.
        cause: io::Error,
    },
    /// The target directory of a restore is not empty.
    #[error("{path} is not empty (it contains {holds}): restore into a new directory")]
    NotEmpty {
        /// The path of the directory.
        path: String,
        /// The name of one file in the directory.
        holds: String,
    },
    /// The file is damaged, truncated or not a backup.
    #[error("{path} {}", describe(cause))]
    Content {
        /// The path of the invalid file.
        path: String,
        /// The reason why the file is invalid.
        cause: SnapshotFileError,
    },
}

fn describe(cause: &SnapshotFileError) -> String {
    match cause {
        SnapshotFileError::NotASnapshot => {
            "is not a kvstore backup. Use the output of `kv_client backup`, decompressed and decrypted"
                .to_owned()
        }
        SnapshotFileError::UnknownVersion(_) => {
            format!("was written by another version of kvstore: {cause}. Use the version that wrote it")
        }
        _ => format!("is not a complete backup: {cause}; use another backup"),
    }
}

fn hint(cause: &io::Error) -> String {
    let hint = match cause.kind() {
        io::ErrorKind::IsADirectory => {
            Some("specify a backup file, or a snapshot file inside this directory")
        }
        io::ErrorKind::InvalidFilename => Some("rename it: a backup's name must be UTF-8"),
        io::ErrorKind::UnexpectedEof => Some(
            "the file shrank while it was read, which happens when a running node replaces its \
             snapshot: make a hard link first (`ln`), or use `kv_client backup`",
        ),
        _ => io_error_hint(cause),
    };
    hint.map(|hint| format!("; {hint}")).unwrap_or_default()
}

/// Writes a backup to a temporary file, verifies it, and renames it when it is complete.
#[derive(Debug)]
pub struct BackupWriter<D: Disk> {
    disk: D,
    name: String,
    may_replace: bool,
    file: D::File,
    check: SnapshotCheck,
}

/// The file name suffix of an unfinished backup. No other program uses it.
const UNFINISHED: &str = ".kvstore.part";

/// Returns the temporary file name for the backup `name`.
fn unfinished(name: &str) -> String {
    format!("{name}{UNFINISHED}")
}

/// Returns the final name of an unfinished backup, or `None` if `name` is not such a file.
pub(super) fn finished(name: &str) -> Option<&str> {
    name.strip_suffix(UNFINISHED)
}

impl<D: Disk> BackupWriter<D> {
    /// Checks that no file is called `name`, unless `replace` is set.
    ///
    /// # Errors
    /// Fails if the file exists or the directory cannot be listed.
    pub fn check_name(disk: &mut D, name: &str, replace: bool) -> Result<(), BackupError> {
        let names = disk.list().map_err(|cause| failed(disk, "list the directory of", name, cause))?;
        match !replace && names.iter().any(|other| other == name) {
            true => Err(BackupError::Exists { path: disk.path_of(name) }),
            false => Ok(()),
        }
    }

    /// Starts a backup, and removes temporary files that interrupted backups left behind. If `id` is given,
    /// the bytes must match that snapshot. If `may_replace` is set, the finished backup replaces an existing
    /// file.
    ///
    /// # Errors
    /// Fails if another process is writing a backup with this name, or on an I/O error.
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
        // Sync the directory, so that after a power loss the file still has the temporary name that marks it
        // as unfinished.
        disk.sync_dir().map_err(|cause| failed(&disk, "sync the directory of", &part, cause))?;
        Ok(Self { disk, name: name.to_owned(), may_replace, file, check: SnapshotCheck::begin(id) })
    }

    /// Returns the verifier, which tracks how many bytes have been written.
    pub fn check(&self) -> &SnapshotCheck {
        &self.check
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> String {
        self.disk.path_of(&unfinished(&self.name))
    }

    /// Verifies and writes the next bytes of the backup. Returns the chunks of serialized state that are now
    /// complete.
    ///
    /// # Errors
    /// Fails if the bytes are not valid backup data, or on an I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> Result<Vec<Bytes>, BackupError> {
        let offset = self.check.fed_bytes();
        let parts = self.check.feed(bytes);
        let parts = parts.map_err(|cause| BackupError::Content { path: self.path(), cause })?;
        let written = disk::write_all(&mut self.disk, &self.file, offset, bytes);
        written.map_err(|cause| failed(&self.disk, "write", &unfinished(&self.name), cause))?;
        Ok(parts)
    }

    /// Verifies that the backup is complete, syncs it, and gives it its final name.
    ///
    /// # Errors
    /// Fails if the backup is incomplete, if another file has taken the name in the meantime, or on an I/O
    /// error.
    pub fn finish(mut self) -> Result<(Snapshot, SnapshotId), BackupError> {
        let result = self.verify_and_rename();
        if result.is_err() {
            // Remove the temporary file, but report the original error even if the removal fails.
            _ = self.abandon();
        }
        result
    }

    fn verify_and_rename(&mut self) -> Result<(Snapshot, SnapshotId), BackupError> {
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

    /// Removes the temporary file and returns the disk.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn abandon(mut self) -> Result<D, BackupError> {
        let part = unfinished(&self.name);
        let removed = self.disk.remove(&part);
        removed.map_err(|cause| failed(&self.disk, "remove", &part, cause))?;
        Ok(self.disk)
    }
}

/// Removes the temporary files of interrupted backups, except the file named `local`. Skips files that a
/// running writer has locked, and ignores errors.
fn remove_leftovers<D: Disk>(disk: &mut D, local: &str) {
    let names = disk.list().unwrap_or_default();
    for name in names.iter().filter(|name| finished(name).is_some() && *name != local) {
        if let Ok(Some(_locked)) = disk.claim(name) {
            _ = disk.remove(name);
        }
    }
}

/// Reads and verifies a whole backup. After each read, calls `take` with the raw bytes and with the chunks of
/// serialized state that are now complete.
///
/// # Errors
/// Fails if the backup is damaged or incomplete, on an I/O error, or if `take` fails.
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
