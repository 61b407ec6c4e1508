//! The directory into which a backup is written. Unlike a data directory, it is not locked, and
//! other programs may use it too.

use std::ffi::OsStr;
use std::fmt::Debug;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, OFlags};

use crate::{BackupError, FileHandle, PRIVATE, file_names, parent_of};

/// The operations of a backup on its directory. Tests implement them to inject faults.
pub trait BackupDirectory: Debug {
    /// Returns the names of all files, in any order.
    fn list(&mut self) -> io::Result<Vec<String>>;

    /// Creates an empty file for the caller's exclusive use, replacing one left by a process that
    /// has exited. Returns `None` if another process may still be using the file.
    fn claim(&mut self, name: &str) -> io::Result<Option<FileHandle>>;

    /// Renames a file, replacing any existing file called `to`.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file's name.
    fn remove(&mut self, name: &str) -> io::Result<()>;

    /// Makes all earlier creates, renames and removals durable.
    fn sync_dir(&mut self) -> io::Result<()>;

    /// Returns the path of the file `name`, for use in messages.
    fn path_of(&self, name: &str) -> String;
}

/// The real directory that contains a backup.
#[derive(Debug)]
pub struct ParentDirectory {
    path: PathBuf,
    directory: File,
}

impl ParentDirectory {
    /// Opens the directory that contains `path`. Returns it and the file's name.
    ///
    /// # Errors
    /// [`BackupError::File`] if the directory cannot be opened or `path` has no valid file name.
    pub fn of_file(path: &Path) -> Result<(Self, String), BackupError> {
        let parent = parent_of(path);
        let name = path.file_name().and_then(OsStr::to_str);
        let failed = |action, path: &Path, cause| {
            let path = path.display().to_string();
            BackupError::File { action, path, cause }
        };
        let Some(name) = name else {
            let what =
                if path.is_dir() { ErrorKind::IsADirectory } else { ErrorKind::InvalidFilename };
            return Err(failed("use", path, what.into()));
        };
        let directory =
            File::open(parent).map_err(|cause| failed("open the directory", parent, cause))?;
        Ok((Self { path: parent.to_owned(), directory }, name.to_owned()))
    }
}

impl BackupDirectory for ParentDirectory {
    fn list(&mut self) -> io::Result<Vec<String>> {
        file_names(fs::read_dir(&self.path)?)
    }

    fn claim(&mut self, name: &str) -> io::Result<Option<FileHandle>> {
        let path = self.path.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(PRIVATE);
        let is_there = |file: &File| {
            let inode = file.metadata().map(|file| file.ino()).ok();
            fs::symlink_metadata(&path).is_ok_and(|found| Some(found.ino()) == inode)
        };
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match options.clone().custom_flags(flags.bits().cast_signed()).open(&path) {
            Ok(left) => {
                if !left.metadata()?.is_file() {
                    return Err(ErrorKind::AlreadyExists.into());
                }
                // Leave the existing file alone if another process has locked or replaced it,
                // because that process may still be writing.
                if left.try_lock().is_err() || !is_there(&left) {
                    return Ok(None);
                }
                // Remove the leftover file instead of reusing it: other users may be able to read
                // it, or have it open. The new file is accessible only to its owner.
                fs::remove_file(&path)?;
            }
            Err(cause) if cause.kind() == ErrorKind::NotFound => {}
            Err(cause) => return Err(cause),
        }
        let file = match options.create_new(true).open(&path) {
            Err(cause) if cause.kind() == ErrorKind::AlreadyExists => return Ok(None),
            created => created?,
        };
        // Between creating and locking the new file, another process may have mistaken it for a
        // leftover, and locked or removed it.
        let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || !is_there(&file);
        Ok(if is_taken { None } else { Some(Arc::new(file)) })
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.directory, from, &self.directory, to)?)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.directory, name, AtFlags::empty())?)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn path_of(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}
