//! Writes backup files atomically.
//!
//! A backup is written in three steps: (1) each chunk is written to a temporary file in the target
//! directory; (2) the file is synced; (3) it is renamed and the directory is synced. A file with
//! the final name is thus always complete, even after a crash. The next backup into the directory
//! removes leftover temporary files. That is safe because no other program uses their suffix, and a
//! running writer keeps its file locked.
//!
//! It is not an error if the file system does not support syncs, because an unsynced backup is
//! better than none.

use std::io;

use thiserror::Error;

use crate::{BackupDirectory, FileHandle, ignore_unsupported, io_error_hint, write_all};

/// An error from writing, reading or restoring a backup.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The target file already exists.
    #[error("{path} exists: choose another name")]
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
}

fn hint(cause: &io::Error) -> String {
    let hint = match cause.kind() {
        io::ErrorKind::InvalidFilename => Some("rename it: a backup's name must be UTF-8"),
        _ => io_error_hint(cause),
    };
    hint.map_or_default(|hint| format!("; {hint}"))
}

/// Writes a backup to a temporary file, and renames it when it is complete. Dropping it earlier
/// removes that file.
#[derive(Debug)]
pub struct BackupWriter {
    disk: Box<dyn BackupDirectory>,
    name: String,
    /// The name of the temporary file.
    part: String,
    may_replace: bool,
    file: FileHandle,
    written_bytes: u64,
    is_renamed: bool,
}

/// The file name suffix of an unfinished backup. No other program uses it.
const UNFINISHED: &str = ".kvstore.part";

impl BackupWriter {
    /// Checks that no file is called `name`, unless `replace` is set.
    ///
    /// # Errors
    /// Fails if the file exists or the directory cannot be listed.
    pub fn check_name(
        disk: &mut dyn BackupDirectory,
        name: &str,
        replace: bool,
    ) -> Result<(), BackupError> {
        let names =
            disk.list().map_err(|cause| failed(disk, "list the directory of", name, cause))?;
        if !replace && names.iter().any(|other| other == name) {
            return Err(BackupError::Exists { path: disk.path_of(name) });
        }
        Ok(())
    }

    /// Starts a backup, and removes temporary files that interrupted backups left behind. If
    /// `may_replace` is set, the finished backup replaces an existing file.
    ///
    /// # Errors
    /// Fails if another process is writing a backup with this name, or on an I/O error.
    pub fn begin(
        mut disk: impl BackupDirectory + 'static,
        name: &str,
        may_replace: bool,
    ) -> Result<Self, BackupError> {
        let part = format!("{name}{UNFINISHED}");
        remove_leftovers(&mut disk, &part);
        let claimed = disk.claim(&part).map_err(|cause| failed(&disk, "create", &part, cause))?;
        let Some(file) = claimed else {
            return Err(BackupError::InUse { path: disk.path_of(&part) });
        };
        // Sync the directory, so that after a power loss the file still has the temporary name that
        // marks it as unfinished.
        ignore_unsupported(disk.sync_dir())
            .map_err(|cause| failed(&disk, "sync the directory of", &part, cause))?;
        Ok(Self {
            disk: Box::new(disk),
            name: name.to_owned(),
            part,
            may_replace,
            file,
            written_bytes: 0,
            is_renamed: false,
        })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> String {
        self.disk.path_of(&self.part)
    }

    /// Writes the next bytes of the backup.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let written = write_all(&self.file, self.written_bytes, bytes);
        self.written_bytes += bytes.len() as u64;
        written.map_err(|cause| failed(&*self.disk, "write", &self.part, cause))
    }

    /// Syncs the backup, and gives it its final name. The caller must have verified that it is
    /// complete.
    ///
    /// # Errors
    /// Fails if another file has taken the name in the meantime, or on an I/O error.
    pub fn finish(mut self) -> Result<(), BackupError> {
        let Self { disk, name, part, may_replace, file, is_renamed, .. } = &mut self;
        let disk = disk.as_mut();
        Self::check_name(disk, name, *may_replace)?;
        ignore_unsupported(file.sync()).map_err(|cause| failed(disk, "sync", part, cause))?;
        disk.rename(part, name).map_err(|cause| failed(disk, "rename", part, cause))?;
        *is_renamed = true;
        ignore_unsupported(disk.sync_dir())
            .map_err(|cause| failed(disk, "sync the directory of", name, cause))
    }
}

impl Drop for BackupWriter {
    /// Ignores an error, because the original failure is the one to report.
    fn drop(&mut self) {
        if !self.is_renamed {
            _ = self.disk.remove(&self.part);
        }
    }
}

/// Removes the temporary files of interrupted backups, except the file named `local`. Skips files
/// that a running writer has locked, and ignores errors.
fn remove_leftovers(disk: &mut dyn BackupDirectory, local: &str) {
    let names = disk.list().unwrap_or_default();
    for name in names.iter().filter(|name| name.ends_with(UNFINISHED) && *name != local) {
        if let Ok(Some(_locked)) = disk.claim(name) {
            _ = disk.remove(name);
        }
    }
}

fn failed(
    disk: &dyn BackupDirectory,
    action: &'static str,
    name: &str,
    cause: io::Error,
) -> BackupError {
    BackupError::File { action, path: disk.path_of(name), cause }
}
