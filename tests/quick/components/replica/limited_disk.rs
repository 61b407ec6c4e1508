//! A real directory whose free space the test controls.
//!
//! Its syncs do nothing. These tests cut no power, so a restarted replica reads the same bytes with
//! or without them. `tests/slow/exhaustive` and the simulator check what survives a power cut.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};

use kvstore::internals::replica::UserOptions;
use kvstore::internals::server::config::Timing;
use kvstore_storage::{Disk, DiskFile, FileDisk, FileHandle, FileId, FinishedJob, Job, JobKind};
use kvstore_wire::cluster_version::VersionRange;

/// A shared handle to a disk's free space, which is initially 1 TiB.
pub(crate) type Free = Rc<FreeBytes>;

#[derive(Debug)]
pub(crate) struct FreeBytes {
    space: Arc<Mutex<Space>>,
    /// Whether `free_space` fails instead of reporting the number.
    is_secret: bool,
    /// Whether the disk claims that overwriting a file needs free space.
    pub(crate) copies_on_write: Cell<bool>,
    /// The number of finished jobs that have not been reported yet.
    jobs: Cell<usize>,
    /// Whether new jobs are queued instead of run.
    is_stalled: Cell<bool>,
    /// How many milliseconds each new log write takes.
    pub(crate) sync_ms: Cell<u64>,
    /// The milliseconds until the log write in flight completes.
    pub(crate) sync_left_ms: Cell<u64>,
    /// The `--max-data-bytes` of the node that next starts on this disk. There is initially no
    /// limit.
    pub(crate) max_data_bytes: Cell<u64>,
    /// The memory of that node.
    pub(crate) memory_bytes: Cell<u64>,
    /// Whether that node resumes its leadership after a restart.
    pub(crate) resumes_leadership: Cell<bool>,
    /// Whether that node replaces a frozen leader early while a caller waits.
    pub(crate) detects_on_demand: Cell<bool>,
    /// The cluster versions that this node supports.
    pub(crate) versions: Cell<VersionRange>,
    /// That node's heartbeat interval and election timeouts.
    pub(crate) timing: Cell<Timing>,
    /// That node's settings for passwords and tokens.
    pub(crate) users: RefCell<UserOptions>,
}

impl Default for FreeBytes {
    fn default() -> Self {
        Self {
            space: Space::shared(false),
            is_secret: false,
            copies_on_write: Cell::new(false),
            jobs: Cell::new(0),
            is_stalled: Cell::new(false),
            resumes_leadership: Cell::new(false),
            detects_on_demand: Cell::new(false),
            versions: Cell::new(VersionRange::SUPPORTED),
            timing: Cell::default(),
            users: RefCell::default(),
            sync_ms: Cell::new(0),
            sync_left_ms: Cell::new(0),
            max_data_bytes: Cell::new(u64::MAX),
            memory_bytes: Cell::new(8 << 30),
        }
    }
}

impl FreeBytes {
    /// Returns free space that writes consume. Several nodes may share it.
    pub(crate) fn counted() -> Free {
        Rc::new(Self { space: Space::shared(true), ..Self::default() })
    }

    /// Returns free space that writes consume but that cannot be queried, as with a quota.
    pub(crate) fn secret() -> Free {
        Rc::new(Self { space: Space::shared(true), is_secret: true, ..Self::default() })
    }

    /// Returns the number of finished jobs that have not been reported yet.
    pub(crate) fn jobs(&self) -> usize {
        self.jobs.get()
    }

    pub(crate) fn rejections(&self) -> u32 {
        self.space().rejections
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.space().bytes = bytes;
    }

    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.set(is_stalled);
    }

    fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock().unwrap()
    }
}

/// The part of [`FreeBytes`] that the open files share.
#[derive(Debug)]
struct Space {
    bytes: u64,
    /// Whether writes consume the free space and can fail. Otherwise the number is only reported.
    is_counted: bool,
    /// The number of writes that failed because the disk was full.
    rejections: u32,
}

impl Space {
    fn shared(is_counted: bool) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { bytes: 1 << 40, is_counted, rejections: 0 }))
    }

    /// Consumes up to `bytes` of free space and returns the amount. Fails if no space is left.
    fn take(&mut self, bytes: u64) -> io::Result<u64> {
        if !self.is_counted || bytes == 0 {
            return Ok(bytes);
        }
        let left = self.bytes;
        self.bytes = left.saturating_sub(bytes);
        if left == 0 {
            self.rejections += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(bytes.min(left))
    }

    fn give_back(&mut self, bytes: u64) {
        if self.is_counted {
            self.bytes += bytes;
        }
    }
}

/// A disk that runs each job when it is submitted, and reports one finished job per turn.
#[derive(Debug)]
pub(crate) struct LimitedDisk {
    disk: FileDisk,
    free: Free,
    stalled: Vec<Job>,
    /// A slow log write, which reaches the file only when it completes.
    log_write: Option<Job>,
    done: VecDeque<FinishedJob>,
    has_reported: bool,
}

impl LimitedDisk {
    pub(crate) fn open(path: &Path, free: Free) -> Self {
        Self {
            disk: FileDisk::open(path).unwrap(),
            free,
            stalled: Vec::new(),
            log_write: None,
            done: VecDeque::new(),
            has_reported: false,
        }
    }

    fn finish_log_write(&mut self) -> Option<FinishedJob> {
        self.log_write.take_if(|_| self.free.sync_left_ms.get() == 0).map(|job| job.run(self))
    }

    /// Returns the size of a file, or 0 if it does not exist.
    fn size_of(&self, name: &str) -> u64 {
        fs::metadata(self.disk.path_of(name)).map_or(0, |file| file.len())
    }
}

impl Disk for LimitedDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&mut self, name: &str) -> io::Result<FileHandle> {
        Ok(Arc::new(LimitedFile {
            file: self.disk.create(name)?,
            space: Arc::clone(&self.free.space),
        }))
    }

    fn open(&mut self, name: &str) -> io::Result<FileHandle> {
        Ok(Arc::new(LimitedFile {
            file: self.disk.open(name)?,
            space: Arc::clone(&self.free.space),
        }))
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.free.space().give_back(self.size_of(to));
        self.disk.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.free.space().give_back(self.size_of(name));
        self.disk.remove(name)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&mut self) -> io::Result<u64> {
        if self.free.is_secret {
            Err(io::ErrorKind::Unsupported.into())
        } else {
            Ok(self.free.space().bytes)
        }
    }

    fn overwrites_in_place(&self) -> bool {
        !self.free.copies_on_write.get()
    }

    fn path_of(&self, name: &str) -> String {
        self.disk.path_of(name)
    }

    fn look_up(&mut self, name: &str) -> io::Result<FileId> {
        self.disk.look_up(name)
    }

    fn begin(&mut self, job: Job) -> Option<FinishedJob> {
        if job.kind() == JobKind::Log {
            self.free.sync_left_ms.set(self.free.sync_ms.get());
            self.log_write = Some(job);
            return self.finish_log_write();
        }
        if job.kind() == JobKind::Space {
            return Some(job.run(self));
        }
        if self.free.is_stalled.get() {
            self.stalled.push(job);
            return None;
        }
        let done = job.run(self);
        self.done.push_back(done);
        self.free.jobs.set(self.free.jobs.get() + 1);
        None
    }

    fn next_done(&mut self) -> Option<FinishedJob> {
        if let Some(done) = self.finish_log_write() {
            return Some(done);
        }
        for job in std::mem::take(&mut self.stalled) {
            self.begin(job);
        }
        self.has_reported = !self.has_reported && !self.done.is_empty();
        let done = if self.has_reported { self.done.pop_front() } else { None };
        self.free.jobs.set(self.free.jobs.get() - usize::from(done.is_some()));
        done
    }
}

impl Drop for LimitedDisk {
    /// Discards the finished jobs that were not reported.
    fn drop(&mut self) {
        self.free.jobs.set(self.free.jobs.get() - self.done.len());
    }
}

/// A real file whose growth consumes the free space.
#[derive(Debug)]
struct LimitedFile {
    file: FileHandle,
    space: Arc<Mutex<Space>>,
}

impl DiskFile for LimitedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let size_bytes = self.file.size()?;
        let end = offset + bytes.len() as u64;
        let growth = end.saturating_sub(size_bytes);
        let missing = growth - self.space.lock().unwrap().take(growth)?;
        self.file.write_at(offset, &bytes[..bytes.len() - missing as usize])
    }

    fn id(&self) -> io::Result<FileId> {
        self.file.id()
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
