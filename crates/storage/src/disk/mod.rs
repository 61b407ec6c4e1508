//! The file system interface of the storage layer, and its real implementation.
//!
//! [`Disk`] and [`DiskFile`] are small so that the simulator can implement them and inject the
//! faults of real disks. All other storage code accesses files through them, as trait objects: a
//! virtual call costs far less than the system call behind it. [`FileDisk`] is a real directory.

mod node_files;
mod shortage;
mod workers;

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvstore_core::worker::{ThreadGroup, Wake};
pub use kvstore_files::{DiskFile, FileHandle, FileId};
use kvstore_files::{
    PRIVATE, file_names, ignore_unsupported, io_error_hint, is_out_of_descriptors, parent_of,
};
pub(super) use kvstore_files::{read_exact, write_all};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, test_kill_process};

use self::node_files::{check_files, make_private};
use self::workers::Workers;
use super::{FinishedJob, Job, OpenError, OpenResult};

/// One flat directory of files. File names contain no path separators.
///
/// An implementation guarantees only the following:
/// - Written bytes are visible to later reads, and survive a crash once [`DiskFile::sync`] on that
///   file has succeeded. Before that, any subset of them may survive. Overwriting durable bytes
///   with the same values never loses them.
/// - After a failed `sync`, the bytes written since the last successful one may be lost, even if
///   reads return them and later syncs succeed.
/// - A create, rename or remove survives a crash once [`Disk::sync_dir`] has succeeded.
/// - An open handle still refers to the same file after a rename.
pub trait Disk: Debug {
    /// Returns the names of all files, in any order.
    fn list(&mut self) -> io::Result<Vec<String>>;

    /// Creates an empty file. Fails if the name exists.
    fn create(&mut self, name: &str) -> io::Result<FileHandle>;

    /// Opens an existing file for reading and writing.
    fn open(&mut self, name: &str) -> io::Result<FileHandle>;

    /// Renames a file, replacing any existing file called `to`.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file's name. Open handles to the file remain valid.
    fn remove(&mut self, name: &str) -> io::Result<()>;

    /// Makes all earlier creates, renames and removals durable.
    fn sync_dir(&mut self) -> io::Result<()>;

    /// Returns the free space on the disk, in bytes.
    fn free_space(&mut self) -> io::Result<u64>;

    /// Pauses after a write to the log has failed `attempts` times for lack of space. Meanwhile,
    /// [`Disk::free_space`] returns 0. Returns whether to try again.
    fn wait_for_space(&mut self, _attempts: u32) -> bool {
        false
    }

    /// Returns whether overwriting a file needs no free space, so that preallocating it reserves any.
    fn overwrites_in_place(&self) -> bool {
        true
    }

    /// Returns the path of the file `name`, for use in messages.
    fn path_of(&self, name: &str) -> String;

    /// Returns the id of the file that another process would find at the path of `name` now.
    fn look_up(&mut self, _name: &str) -> io::Result<FileId> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Marks the directory as in use by this process. Recovery calls this once it has accepted the
    /// directory, before its first write.
    fn occupy(&mut self) -> OpenResult {
        Ok(())
    }

    /// Switches to running jobs on threads of the given group, if this disk supports it. `wake` is
    /// called whenever a job completes.
    fn start_workers(&mut self, _threads: &ThreadGroup, _wake: &Wake) -> io::Result<()> {
        Ok(())
    }

    /// Returns a handle to this directory that waits for a free file descriptor instead of failing,
    /// as those of the worker threads do. Returns `None` if this disk has no workers.
    fn waiting_handle(&self) -> Option<Box<dyn Disk>> {
        None
    }

    /// Makes the jobs give up the work that the next start does not need.
    fn begin_stop(&mut self) {}

    /// Returns whether the node has run its last turn, so that no job's result is used any more.
    fn is_stopping(&self) -> bool {
        false
    }

    /// Starts a job. Returns its result if it completes during the call; otherwise
    /// [`Disk::next_done`] returns the result later. Jobs of one kind complete in the order in
    /// which they were started.
    fn begin(&mut self, job: Job) -> Option<FinishedJob>;

    /// Returns the result of the next completed background job, if there is one.
    fn next_done(&mut self) -> Option<FinishedJob> {
        None
    }
}

/// Returns the size of the file `name`, in bytes.
pub(super) fn file_bytes(disk: &mut dyn Disk, name: &str) -> io::Result<u64> {
    disk.open(name)?.size()
}

/// The name of the lock file that marks a directory as in use. It contains the process id.
pub(super) const LOCK: &str = "lock";

/// A real directory. A data directory stays locked while this value exists. Both the lock file and
/// the directory itself are locked, because the lock file could be removed.
///
/// Files are opened, renamed and removed relative to the open directory, so a node never writes to
/// another directory that has taken its path.
#[derive(Debug)]
pub struct FileDisk {
    path: PathBuf,
    directory: Arc<LockHolder>,
    /// The open lock file. It is `None` if the directory has none yet, until `occupy` creates one.
    lock: Option<Arc<LockHolder>>,
    is_read_only: bool,
    overwrites_in_place: bool,
    workers: Option<Workers>,
    /// Whether this handle waits during a shortage of file descriptors or of space.
    is_waiting_allowed: bool,
    /// Whether the log waits for space. All handles to the directory share this flag.
    is_out_of_space: Arc<AtomicBool>,
    /// All handles to the directory share this flag.
    is_stopping: Arc<AtomicBool>,
}

impl Drop for FileDisk {
    fn drop(&mut self) {
        if self.workers.is_some() {
            self.begin_stop();
        }
    }
}

/// A file that is unlocked when it is dropped. Closing it is not enough, because a child process
/// that another thread is spawning has a duplicate of it until it calls `exec`.
#[derive(Debug)]
struct LockHolder(File);

impl Drop for LockHolder {
    fn drop(&mut self) {
        _ = self.0.unlock();
    }
}

impl FileDisk {
    fn of(path: &Path, directory: File, lock: Option<File>, is_read_only: bool) -> Self {
        Self {
            path: path.to_owned(),
            overwrites_in_place: overwrites_in_place(&directory),
            directory: Arc::new(LockHolder(directory)),
            lock: lock.map(LockHolder).map(Arc::new),
            is_read_only,
            workers: None,
            is_waiting_allowed: false,
            is_out_of_space: Arc::default(),
            is_stopping: Arc::default(),
        }
    }

    /// Returns a second handle to this directory, without the workers. The directory stays locked
    /// until all handles are dropped.
    #[must_use]
    pub fn share(&self) -> Self {
        Self {
            path: self.path.clone(),
            directory: Arc::clone(&self.directory),
            lock: self.lock.clone(),
            workers: None,
            is_stopping: Arc::clone(&self.is_stopping),
            is_out_of_space: Arc::clone(&self.is_out_of_space),
            ..*self
        }
    }

    /// Opens and locks the directory `path`, creating it and its parents if needed.
    ///
    /// # Errors
    /// - [`OpenError::Locked`] if another process is using the directory.
    /// - [`OpenError::Directory`] if `path` is not a directory or is not accessible.
    /// - [`OpenError::Read`] if the lock file is not accessible.
    /// - [`OpenError::NoFile`] if something other than a regular file has the name of a data file.
    /// - [`OpenError::NameClash`] if another program's file has the name of the lock file.
    pub fn open(path: &Path) -> OpenResult<Self> {
        let mut disk = Self::for_recovery(path)?;
        super::name_clash::check_lock(&mut disk)?;
        disk.occupy()?;
        Ok(disk)
    }

    /// Does the same as [`FileDisk::open`], but changes no file until [`Disk::occupy`] is called.
    /// So a directory that [`Storage::open`](crate::Storage::open) rejects stays exactly as it was.
    ///
    /// # Errors
    /// The same as for [`FileDisk::open`].
    pub fn for_recovery(path: &Path) -> OpenResult<Self> {
        let rejected = |cause| directory_error(path, cause);
        create_durably(path).map_err(rejected)?;
        check_access(path).map_err(rejected)?;
        let directory = File::open(path).map_err(rejected)?;
        lock_directory(path, directory.try_lock())?;
        check_files(path)?;
        let lock = path.join(LOCK).exists().then(|| lock_file(path)).transpose()?;
        Ok(Self::of(path, directory, lock, false))
    }

    /// Opens an existing directory read-only, without modifying even the lock file. A shared lock
    /// prevents a node from starting in it. All operations that would modify the directory fail.
    ///
    /// # Errors
    /// The same as for [`FileDisk::open`].
    pub fn read_only(path: &Path) -> OpenResult<Self> {
        let rejected = |cause| directory_error(path, cause);
        if !fs::metadata(path).map_err(rejected)?.is_dir() {
            return Err(rejected(ErrorKind::NotADirectory.into()));
        }
        let directory = File::open(path).map_err(rejected)?;
        lock_directory(path, directory.try_lock_shared())?;
        check_files(path)?;
        // An unreadable lock file is an error, because another user's process may hold the lock.
        let lock = match File::open(path.join(LOCK)) {
            Ok(lock) => Some(lock),
            Err(cause) if cause.kind() == ErrorKind::NotFound => None,
            Err(cause) => return Err(lock_error(path, cause)),
        };
        take_lock(path, lock.as_ref().map_or(Ok(()), File::try_lock_shared))?;
        Ok(Self::of(path, directory, lock, true))
    }

    /// Checks that the current user may create files in the directory, and write to its lock file
    /// and to the files in `names`.
    ///
    /// # Errors
    /// Returns the error that a node would report if it started in this directory.
    pub fn check_writable<'a>(path: &Path, names: impl Iterator<Item = &'a str>) -> OpenResult {
        let rejected = |cause| directory_error(path, cause);
        check_access(path).map_err(rejected)?;
        // Sync the directory to detect a file system that has switched to read-only after an error,
        // which the access check does not reveal. The sync modifies nothing.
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

    /// Opens the file `name` with `flags`. A new file is accessible only to its owner.
    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let (flags, mode) = (flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
        self.open_when_possible(name, || {
            Ok(retry_on_intr(|| rustix::fs::openat(&self.directory.0, name, flags, mode))?.into())
        })
    }

    fn writable(&self) -> io::Result<()> {
        if self.is_read_only { Err(ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }
}

/// Returns whether `directory` is on ext4, XFS or tmpfs. Any other file system may copy on write, as
/// btrfs, ZFS and APFS do, or may lie on top of one that does.
fn overwrites_in_place(directory: &File) -> bool {
    /// The types of those three in statfs(2).
    const TYPES: [i128; 3] = [0xef53, 0x5846_5342, 0x0102_1994];
    rustix::fs::fstatfs(directory).is_ok_and(|found| TYPES.contains(&found.f_type.into()))
}

fn check_access(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

/// Opens and locks the lock file in the directory `path`, creating that file if needed.
fn lock_file(path: &Path) -> OpenResult<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(PRIVATE);
    let lock = options.open(path.join(LOCK)).map_err(|cause| lock_error(path, cause))?;
    take_lock(path, lock.try_lock())?;
    Ok(lock)
}

fn take_lock(path: &Path, taken: Result<(), TryLockError>) -> OpenResult {
    match taken {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(locked_error(path)),
        Err(TryLockError::Error(cause)) => Err(directory_error(path, cause)),
    }
}

/// Checks the result of locking the directory itself. Some file systems, such as NFS, cannot lock
/// directories; there only the lock file protects it.
fn lock_directory(path: &Path, taken: Result<(), TryLockError>) -> OpenResult {
    match taken {
        Err(TryLockError::WouldBlock) => Err(locked_error(path)),
        _ => Ok(()),
    }
}

/// Creates `path` and any missing parents, and syncs the new directory entries.
fn create_durably(path: &Path) -> io::Result<()> {
    let parent = parent_of(path);
    if path.is_dir() {
        // Sync the parent, because an earlier process may have crashed after creating the directory
        // and before that sync. If the parent cannot be opened, kvstore cannot have created the
        // directory, so there is nothing to sync. The same holds if the parent cannot be synced, as
        // in a read-only file system image.
        return match File::open(parent) {
            Ok(parent) => ignore_unsupported(parent.sync_all()),
            Err(cause) if is_out_of_descriptors(&cause) => Err(cause),
            Err(_) => Ok(()),
        };
    }
    create_durably(parent)?;
    match DirBuilder::new().mode(0o700).create(path) {
        // Another node that is starting concurrently may have created the same parent.
        Err(cause) if cause.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
        created => created?,
    }
    File::open(parent)?.sync_all()
}

fn directory_error(path: &Path, cause: io::Error) -> OpenError {
    let hint = io_error_hint(&cause).unwrap_or("fix the cause");
    OpenError::Directory { path: path.display().to_string(), cause, hint }
}

/// Converts a failure to open the lock file into an error. The error names the lock file if it
/// exists and access was denied, and the directory otherwise.
fn lock_error(path: &Path, cause: io::Error) -> OpenError {
    let lock = path.join(LOCK);
    if lock.exists() && cause.kind() == ErrorKind::PermissionDenied {
        OpenError::Read { path: lock.display().to_string(), cause }
    } else {
        directory_error(path, cause)
    }
}

fn locked_error(path: &Path) -> OpenError {
    let holder = fs::read_to_string(path.join(LOCK)).ok();
    // Read-only commands also lock the directory, but do not write their process id. The stored id
    // may therefore belong to a node that has exited.
    let is_alive = |pid: &u32| {
        let pid = i32::try_from(*pid).ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
    };
    let pid = holder.and_then(|holder| holder.trim().parse().ok()).filter(is_alive);
    OpenError::Locked { path: path.display().to_string(), pid }
}

impl Disk for FileDisk {
    fn occupy(&mut self) -> OpenResult {
        self.writable().map_err(|cause| directory_error(&self.path, cause))?;
        let lock = match &self.lock {
            Some(lock) => lock,
            None => self.lock.insert(Arc::new(LockHolder(lock_file(&self.path)?))),
        };
        let LockHolder(lock) = &**lock;
        make_private(&self.path);
        // The process id in the lock file is only used in error messages, so ignore write errors. A
        // node must be able to start on a full disk, because running it may free space.
        let pid = std::process::id().to_string();
        let _ = lock.set_len(0).and_then(|()| lock.write_all_at(pid.as_bytes(), 0));
        Ok(())
    }

    fn list(&mut self) -> io::Result<Vec<String>> {
        file_names(self.open_when_possible("", || fs::read_dir(&self.path))?)
    }

    fn create(&mut self, name: &str) -> io::Result<FileHandle> {
        self.writable()?;
        Ok(Arc::new(self.open_file(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?))
    }

    fn open(&mut self, name: &str) -> io::Result<FileHandle> {
        let access = if self.is_read_only { OFlags::RDONLY } else { OFlags::RDWR };
        // Without `O_NONBLOCK`, opening a named pipe would block.
        let file = self.open_file(name, access | OFlags::NONBLOCK)?;
        match file.metadata()?.file_type() {
            kind if kind.is_file() => Ok(Arc::new(file)),
            kind if kind.is_dir() => Err(ErrorKind::IsADirectory.into()),
            _ => Err(io::Error::other("it is not a regular file")),
        }
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.writable()?;
        Ok(rustix::fs::renameat(&self.directory.0, from, &self.directory.0, to)?)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.writable()?;
        Ok(rustix::fs::unlinkat(&self.directory.0, name, AtFlags::empty())?)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.directory.0.sync_all()
    }

    fn free_space(&mut self) -> io::Result<u64> {
        if self.is_out_of_space.load(Ordering::Relaxed) {
            return Ok(0);
        }
        let file_system = rustix::fs::fstatvfs(&self.directory.0)?;
        if file_system.f_blocks == 0 {
            // The file system reports no size, which is common for those in memory.
            return Err(ErrorKind::Unsupported.into());
        }
        Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
    }

    fn wait_for_space(&mut self, attempts: u32) -> bool {
        self.pause_for_space(attempts)
    }

    fn overwrites_in_place(&self) -> bool {
        self.overwrites_in_place
    }

    fn path_of(&self, name: &str) -> String {
        let path = if name.is_empty() { self.path.clone() } else { self.path.join(name) };
        path.display().to_string()
    }

    fn look_up(&mut self, name: &str) -> io::Result<FileId> {
        fs::metadata(self.path.join(name)).map(|file| (file.dev(), file.ino()))
    }

    fn start_workers(&mut self, threads: &ThreadGroup, wake: &Wake) -> io::Result<()> {
        self.workers = Some(Workers::start(self, threads, wake)?);
        Ok(())
    }

    fn waiting_handle(&self) -> Option<Box<dyn Disk>> {
        self.workers.is_some().then(|| Box::new(self.share_waiting()) as _)
    }

    fn begin_stop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn begin(&mut self, job: Job) -> Option<FinishedJob> {
        let Some(workers) = &self.workers else { return Some(job.run(self)) };
        workers.begin(job)
    }

    fn next_done(&mut self) -> Option<FinishedJob> {
        self.workers.as_ref()?.next_done()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn file_is_shortened_only_after_its_last_link_is_removed() {
        let directory = tempfile::TempDir::new().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let file = disk.create("file").unwrap();
        file.write_at(0, b"12345").unwrap();
        fs::hard_link(directory.path().join("file"), directory.path().join("kept")).unwrap();
        disk.remove("file").unwrap();
        assert!(!file.shorten(2));
        disk.remove("kept").unwrap();
        assert_eq!([(); 3].map(|()| file.shorten(2)), [true, true, false]);
        assert_eq!(file.size().unwrap(), 1);
    }

    /// Syncing a pipe always fails, so an error proves that the system call is really made.
    #[test]
    fn failed_sync_system_call_is_reported() {
        let directory = tempfile::TempDir::new().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let file = disk.create("file").unwrap();
        file.sync().unwrap();
        disk.sync_dir().unwrap();
        let (pipe, _) = io::pipe().unwrap();
        let pipe = File::from(OwnedFd::from(pipe));
        assert!(pipe.sync().is_err());
        disk.directory = Arc::new(LockHolder(pipe));
        assert!(disk.sync_dir().is_err());
    }
}
