//! The directory of one node, as the log sees it, and the real one.
//!
//! [`Disk`] is small so that a simulator can bring its own, with all that real disks do wrong.
//! [`FileDisk`] is the only code of the library that opens a file.

mod node_files;
mod workers;

use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use self::node_files::{check_files, make_private};
use self::workers::Workers;
use super::error::io_error_hint;
use super::{BackupError, FinishedJob, Job, OpenError};
use crate::worker::Wake;

/// One flat directory of files. Names have no separators.
///
/// What an implementation promises, and no more:
/// - Bytes written to a file are seen by later reads, and survive a crash once [`Disk::sync`] of
///   that file has succeeded. Until then any part of them may survive, in any order. Bytes that
///   were durable and are written again with the same values are never lost.
/// - After a failed `sync` nothing is known of the bytes written since the last one that
///   succeeded, whatever reads show and later syncs return.
/// - A created, renamed or removed name survives a crash once [`Disk::sync_dir`] has succeeded.
/// - An open file stays the same file when it is renamed.
pub trait Disk: Sized {
    /// An open file.
    type File;

    /// The names of all files, in any order.
    fn list(&mut self) -> io::Result<Vec<String>>;

    /// Creates an empty file; an error if one of this name exists.
    fn create(&mut self, name: &str) -> io::Result<Self::File>;

    /// An empty file for the caller alone, in the place of one that somebody left who is gone. None if
    /// somebody may live who has it. Where one process alone uses the directory, nobody else lives.
    fn claim(&mut self, name: &str) -> io::Result<Option<Self::File>> {
        match self.remove(name) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(cause),
            _ => self.create(name).map(Some),
        }
    }

    /// Opens an existing file for reading and writing.
    fn open(&mut self, name: &str) -> io::Result<Self::File>;

    /// The size of a file in bytes.
    fn size(&mut self, file: &Self::File) -> io::Result<u64>;

    /// Reads at most `into.len()` bytes from `offset` on. Gives how many; 0 at the end.
    fn read_at(&mut self, file: &Self::File, offset: u64, into: &mut [u8]) -> io::Result<usize>;

    /// Writes at most all of `bytes` at `offset`; a file grows as needed. Gives how many.
    fn write_at(&mut self, file: &Self::File, offset: u64, bytes: &[u8]) -> io::Result<usize>;

    /// Makes all that was written to a file durable.
    fn sync(&mut self, file: &Self::File) -> io::Result<()>;

    /// Gives a file another name. A file that has that name already is removed.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&mut self, name: &str) -> io::Result<()>;

    /// Cuts so many bytes off a file that has no name any more, if it is longer than that. Whether it did: a disk need not.
    fn shorten(&mut self, _file: &Self::File, _bytes: u64) -> bool {
        false
    }

    /// Makes all names durable.
    fn sync_dir(&mut self) -> io::Result<()>;

    /// How many bytes can still be stored.
    fn free_space(&mut self) -> io::Result<u64>;

    /// Where people find the file of this name, for messages.
    fn path_of(&self, name: &str) -> String;

    /// From now on does jobs beside its caller, if it can, and calls `wake` when one is done.
    fn start_workers(&mut self, _wake: &Wake) -> io::Result<()> {
        Ok(())
    }

    /// Begins a job. If it is done at once, gives what came of it; else [`Disk::next_done`] will, in the order in
    /// which they were begun.
    fn begin(&mut self, job: Job<Self::File>) -> Option<FinishedJob<Self::File>> {
        Some(job.run(self))
    }

    /// What came of the next job that was done beside the caller.
    fn next_done(&mut self) -> Option<FinishedJob<Self::File>> {
        None
    }
}

/// Reads until `into` is full. A file that ends before is an error.
pub(super) fn read_exact<D: Disk>(
    disk: &mut D,
    file: &D::File,
    mut offset: u64,
    mut into: &mut [u8],
) -> io::Result<()> {
    while !into.is_empty() {
        match disk.read_at(file, offset, into) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                offset += count as u64;
                into = &mut into[count..];
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes until all of `bytes` are written.
pub(super) fn write_all<D: Disk>(
    disk: &mut D,
    file: &D::File,
    mut offset: u64,
    mut bytes: &[u8],
) -> io::Result<()> {
    while !bytes.is_empty() {
        match disk.write_at(file, offset, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => {
                offset += count as u64;
                bytes = &bytes[count..];
            }
            // Interrupted before anything was written: no failure, and nothing to doubt.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Files are their owner's alone: they hold the data.
const PRIVATE: u32 = 0o600;

/// The name of the file whose lock says that the directory is in use. It holds the process id.
const LOCK: &str = "lock";

/// A real directory, locked for as long as this value lives: by the lock of its lock file, and by its own,
/// as that file may be removed.
#[derive(Debug)]
pub struct FileDisk {
    path: PathBuf,
    directory: Arc<File>,
    /// Missing only where nothing is written and nobody ever locked.
    lock: Option<Arc<File>>,
    is_read_only: bool,
    workers: Option<Workers>,
}

impl FileDisk {
    fn of(path: &Path, directory: File, lock: Option<File>, is_read_only: bool) -> Self {
        let (directory, lock) = (Arc::new(directory), lock.map(Arc::new));
        Self { path: path.to_owned(), directory, lock, is_read_only, workers: None }
    }

    /// The same directory for another thread, which keeps it locked, too.
    fn share(&self) -> Self {
        let (directory, lock) = (Arc::clone(&self.directory), self.lock.clone());
        Self { path: self.path.clone(), directory, lock, is_read_only: self.is_read_only, workers: None }
    }

    /// Opens `path`, creating it (and what lies above it) if missing, and locks it.
    ///
    /// # Errors
    /// [`OpenError::Locked`] if another process has it open, [`OpenError::Directory`] if it is no
    /// directory or is not ours to use, [`OpenError::Read`] if its lock file is not, and
    /// [`OpenError::NoFile`] if what has the name of one of a node's files is none.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let rejected = |cause: io::Error| directory_error(path, &cause);
        create_durably(path).map_err(rejected)?;
        check_access(path).map_err(rejected)?;
        let directory = File::open(path).map_err(rejected)?;
        lock_directory(path, directory.try_lock())?;
        check_files(path)?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(PRIVATE);
        let mut lock = options.open(path.join(LOCK)).map_err(|cause| lock_error(path, cause))?;
        take_lock(path, lock.try_lock())?;
        make_private(path);
        // For people alone. A disk that is full must not keep a node from starting, which may free some.
        let _ = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        Ok(Self::of(path, directory, Some(lock), false))
    }

    /// Opens an existing directory to read it. Nothing in it is changed, not even the lock's file; no
    /// node can be started in it meanwhile. Files are opened for reading alone, and all that would
    /// change something fails.
    ///
    /// # Errors
    /// As [`FileDisk::open`].
    pub fn read_only(path: &Path) -> Result<Self, OpenError> {
        let rejected = |cause: io::Error| directory_error(path, &cause);
        if !std::fs::metadata(path).map_err(rejected)?.is_dir() {
            return Err(rejected(io::ErrorKind::NotADirectory.into()));
        }
        let directory = File::open(path).map_err(rejected)?;
        lock_directory(path, directory.try_lock_shared())?;
        check_files(path)?;
        // A directory whose lock cannot be read is one that another user's process may hold.
        let lock = match File::open(path.join(LOCK)) {
            Ok(lock) => Some(lock),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => None,
            Err(cause) => return Err(lock_error(path, cause)),
        };
        take_lock(path, lock.as_ref().map_or(Ok(()), File::try_lock_shared))?;
        Ok(Self::of(path, directory, lock, true))
    }

    /// The directory of a file that is no node's own, such as a backup, and the file's name in it.
    /// Nothing is locked.
    ///
    /// # Errors
    /// [`BackupError::File`] if the directory cannot be opened, or the path names no file.
    pub fn of_file(path: &Path) -> Result<(Self, String), BackupError> {
        let (parent, name) = (parent_of(path), path.file_name().and_then(OsStr::to_str));
        let failed = |action, path: &Path, cause| {
            let path = path.display().to_string();
            BackupError::File { action, path, cause }
        };
        let Some(name) = name else {
            let what =
                if path.is_dir() { io::ErrorKind::IsADirectory } else { io::ErrorKind::InvalidFilename };
            return Err(failed("use", path, what.into()));
        };
        let directory = File::open(parent).map_err(|cause| failed("open the directory", parent, cause))?;
        Ok((Self::of(parent, directory, None, false), name.to_owned()))
    }

    /// The same, but all that would change something fails.
    #[must_use]
    pub fn for_reading(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// Whether the user of this process may create files in this directory, and change the lock and
    /// these files, as a node must: what a start would say if not.
    ///
    /// # Errors
    /// As [`FileDisk::open`], and as a start that cannot open one of the files.
    pub fn check_writable<'a>(path: &Path, names: impl Iterator<Item = &'a str>) -> Result<(), OpenError> {
        let rejected = |cause: io::Error| directory_error(path, &cause);
        check_access(path).map_err(rejected)?;
        // Of a file system that went over to reading alone by itself only this tells; it changes nothing.
        File::open(path).and_then(|directory| directory.sync_all()).map_err(rejected)?;
        let lock = path.join(LOCK);
        if lock.exists() {
            check_access(&lock).map_err(|cause| lock_error(path, cause))?;
        }
        for file in names.map(|name| path.join(name)) {
            let path = file.display().to_string();
            check_access(&file).map_err(|cause| OpenError::Read { path, cause })?;
        }
        Ok(())
    }

    fn writable(&self) -> io::Result<()> {
        if self.is_read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }
}

fn check_access(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

fn take_lock(path: &Path, taken: Result<(), TryLockError>) -> Result<(), OpenError> {
    match taken {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(locked_error(path)),
        Err(TryLockError::Error(cause)) => Err(directory_error(path, &cause)),
    }
}

/// The same for the directory itself, which not every file system can lock (NFS cannot): then the lock
/// file alone counts.
fn lock_directory(path: &Path, taken: Result<(), TryLockError>) -> Result<(), OpenError> {
    match taken {
        Err(TryLockError::WouldBlock) => Err(locked_error(path)),
        _ => Ok(()),
    }
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates the directories that are missing and makes their names durable.
fn create_durably(path: &Path) -> io::Result<()> {
    let parent = parent_of(path);
    if path.is_dir() {
        // A crash may have come between creating it and making that durable. A parent that cannot
        // be opened is one in which we did not create anything.
        return File::open(parent).map_or(Ok(()), |parent| match parent.sync_all() {
            // Nor is one that holds nothing but its image, and cannot be synced.
            Err(cause) if cause.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        });
    }
    create_durably(parent)?;
    match DirBuilder::new().mode(0o700).create(path) {
        // Another node that starts now has the same parent to create.
        Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        created => created?,
    }
    File::open(parent)?.sync_all()
}

fn directory_error(path: &Path, cause: &io::Error) -> OpenError {
    let hint = io_error_hint(cause).unwrap_or("see to the cause");
    OpenError::Directory { path: path.display().to_string(), cause: cause.to_string(), hint }
}

/// A lock file that is there and may not be opened; one that cannot be made is the directory's fault.
fn lock_error(path: &Path, cause: io::Error) -> OpenError {
    let lock = path.join(LOCK);
    match lock.exists() && cause.kind() == io::ErrorKind::PermissionDenied {
        true => OpenError::Read { path: lock.display().to_string(), cause },
        false => directory_error(path, &cause),
    }
}

fn locked_error(path: &Path) -> OpenError {
    let holder = std::fs::read_to_string(path.join(LOCK)).ok();
    // Who reads a directory locks it too, and leaves no trace: the last node there may be gone.
    let is_alive = |pid: &u32| {
        let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
    };
    let pid = holder.and_then(|holder| holder.trim().parse().ok()).filter(is_alive);
    OpenError::Locked { path: path.display().to_string(), pid }
}

impl Disk for FileDisk {
    type File = File;

    fn list(&mut self) -> io::Result<Vec<String>> {
        // A name that is not UTF-8 is none of ours, nor is that of a directory.
        let names = std::fs::read_dir(&self.path)?.map(|entry| {
            let entry = entry?;
            let name = entry.file_name().into_string().ok();
            Ok(name.filter(|_| !entry.file_type().is_ok_and(|kind| kind.is_dir())))
        });
        names.filter_map(Result::transpose).collect()
    }

    fn create(&mut self, name: &str) -> io::Result<File> {
        self.writable()?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(PRIVATE).open(self.path.join(name))
    }

    fn claim(&mut self, name: &str) -> io::Result<Option<File>> {
        self.writable()?;
        let path = self.path.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(PRIVATE);
        let is_there = |file: &File| {
            let inode = file.metadata().map(|file| file.ino()).ok();
            std::fs::symlink_metadata(&path).is_ok_and(|found| Some(found.ino()) == inode)
        };
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match options.clone().custom_flags(flags.bits().cast_signed()).open(&path) {
            Ok(left) => {
                if !left.metadata()?.is_file() {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                // Where nothing can be locked, nobody knows whether its writer lives.
                if left.try_lock().is_err() || !is_there(&left) {
                    return Ok(None);
                }
                // Others may read it, or have it open. Nobody but the owner reads a new one.
                std::fs::remove_file(&path)?;
            }
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
            Err(cause) => return Err(cause),
        }
        let file = match options.create_new(true).open(&path) {
            Err(cause) if cause.kind() == io::ErrorKind::AlreadyExists => return Ok(None),
            created => created?,
        };
        // Before it was locked, somebody may have taken it for one whose writer is gone.
        let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || !is_there(&file);
        Ok((!is_taken).then_some(file))
    }

    fn open(&mut self, name: &str) -> io::Result<File> {
        let mut options = OpenOptions::new();
        // A pipe would be waited for.
        options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let file = options.read(true).write(!self.is_read_only).open(self.path.join(name))?;
        match file.metadata()?.file_type() {
            kind if kind.is_file() => Ok(file),
            kind if kind.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
            _ => Err(io::Error::other("it is not a regular file")),
        }
    }

    fn size(&mut self, file: &File) -> io::Result<u64> {
        Ok(file.metadata()?.len())
    }

    fn read_at(&mut self, file: &File, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        FileExt::read_at(file, into, offset)
    }

    fn write_at(&mut self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        FileExt::write_at(file, bytes, offset)
    }

    fn sync(&mut self, file: &File) -> io::Result<()> {
        // Sizes are metadata that reading needs, so this stores them too.
        file.sync_data()
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.writable()?;
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.writable()?;
        std::fs::remove_file(self.path.join(name))
    }

    fn shorten(&mut self, file: &File, bytes: u64) -> bool {
        // Somebody may have given it a second name, to keep it.
        let found = file.metadata().ok().filter(|found| found.nlink() == 0 && found.len() > bytes);
        found.is_some_and(|found| file.set_len(found.len() - bytes).is_ok())
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.directory.sync_all()
    }

    fn free_space(&mut self) -> io::Result<u64> {
        let file_system = rustix::fs::fstatvfs(&self.directory)?;
        if file_system.f_blocks == 0 {
            return Err(io::ErrorKind::Unsupported.into()); // without a size, as a file system in memory may be
        }
        Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
    }

    fn path_of(&self, name: &str) -> String {
        let path = if name.is_empty() { self.path.clone() } else { self.path.join(name) };
        path.display().to_string()
    }

    fn start_workers(&mut self, wake: &Wake) -> io::Result<()> {
        self.workers = Some(Workers::start(self, wake)?);
        Ok(())
    }

    fn begin(&mut self, job: Job<File>) -> Option<FinishedJob<File>> {
        let Some(workers) = &self.workers else { return Some(job.run(self)) };
        workers.begin(job);
        None
    }

    fn next_done(&mut self) -> Option<FinishedJob<File>> {
        self.workers.as_ref().and_then(Workers::next_done)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn file_is_shortened_only_once_it_has_no_name_at_all() {
        let directory = tempfile::TempDir::new().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let file = disk.create("file").unwrap();
        disk.write_at(&file, 0, b"12345").unwrap();
        std::fs::hard_link(directory.path().join("file"), directory.path().join("kept")).unwrap();
        disk.remove("file").unwrap();
        assert!(!disk.shorten(&file, 2));
        disk.remove("kept").unwrap();
        assert_eq!([(); 3].map(|()| disk.shorten(&file, 2)), [true, true, false]);
        assert_eq!(disk.size(&file).unwrap(), 1);
    }

    /// The system refuses to sync a pipe: by this one sees that it is asked.
    #[test]
    fn sync_of_what_the_system_cannot_sync_is_an_error() {
        let directory = tempfile::TempDir::new().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let file = disk.create("file").unwrap();
        disk.sync(&file).unwrap();
        disk.sync_dir().unwrap();
        let (pipe, _) = io::pipe().unwrap();
        let pipe = File::from(OwnedFd::from(pipe));
        assert!(disk.sync(&pipe).is_err());
        disk.directory = Arc::new(pipe);
        assert!(disk.sync_dir().is_err());
    }
}
