//! Waits for a free file descriptor, or for space for the log.
//!
//! The program that embeds a node may use up the process's descriptors for a moment. An open that
//! fails for this reason has changed nothing on disk, so it is safe to repeat. On a file system that
//! copies on write, even a preallocated log needs space, which the node's own spare or snapshot may
//! have taken. To the event loop, the wait looks like a slow disk: it acknowledges nothing that is not
//! synced, and a leader whose log write is stuck gives up its leadership.

use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use kvstore_files::is_out_of_descriptors;

use super::{Disk, FileDisk};

/// The time between two attempts. The kernel has no event for a descriptor that becomes free.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// The pause after a write has found the disk full. At least one measurement of the free space falls
/// into it.
const SPACE_PAUSE: Duration = Duration::from_millis(200);
/// How often a write may find the disk full. The node frees its own files well within these 5 seconds.
const MAX_SPACE_ATTEMPTS: u32 = 25;

impl FileDisk {
    /// Returns a second handle to this directory, which waits during a shortage.
    pub(super) fn share_waiting(&self) -> Self {
        let mut disk = self.share();
        disk.is_waiting_allowed = true;
        disk
    }

    /// Implements [`Disk::wait_for_space`].
    pub(super) fn pause_for_space(&self, attempts: u32) -> bool {
        let may_wait =
            self.is_waiting_allowed && attempts < MAX_SPACE_ATTEMPTS && !self.is_stopping();
        if may_wait {
            self.is_out_of_space.store(true, Ordering::Relaxed);
            thread::park_timeout(SPACE_PAUSE);
            self.is_out_of_space.store(false, Ordering::Relaxed);
        }
        may_wait
    }

    /// Calls `open`, which opens the file `name`. A handle that waits for descriptors repeats the
    /// call for as long as there is none, or until the node stops.
    pub(super) fn open_when_possible<T>(
        &self,
        name: &str,
        mut open: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut has_warned = false;
        loop {
            let cause = match open() {
                Err(cause) if is_out_of_descriptors(&cause) => cause,
                result => return result,
            };
            if !self.is_waiting_allowed || self.is_stopping() {
                return Err(cause);
            }
            if !std::mem::replace(&mut has_warned, true) {
                log::warn!(
                    "cannot open {}, will retry: {cause}. If this persists, raise the limit on \
                     open files",
                    self.path_of(name)
                );
            }
            thread::park_timeout(RETRY_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvstore_core::worker::{ThreadGroup, Wake};
    use rustix::io::Errno;

    use super::*;

    /// Returns the error that `disk` reports if its attempts fail with `errors` and then succeed.
    fn reported(disk: &FileDisk, errors: &[Errno]) -> Option<Errno> {
        let mut errors = errors.iter();
        let open = || errors.next().map_or(Ok(()), |errno| Err((*errno).into()));
        disk.open_when_possible("file", open).err().as_ref().and_then(Errno::from_io_error)
    }

    #[test]
    fn only_a_lack_of_descriptors_is_retried_and_only_while_the_node_runs() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = FileDisk::open(directory.path()).unwrap();
        let wake: Wake = Arc::new(|| {});
        disk.start_workers(&ThreadGroup::default(), &wake).unwrap();
        let waiting = disk.share_waiting();
        assert_eq!(reported(&waiting, &[Errno::MFILE, Errno::NFILE, Errno::MFILE]), None);
        for fatal in [Errno::IO, Errno::NOMEM, Errno::NOSPC, Errno::ACCESS] {
            assert_eq!(reported(&waiting, &[Errno::MFILE, fatal]), Some(fatal));
        }
        assert_eq!(reported(&disk, &[Errno::MFILE]), Some(Errno::MFILE), "the loop does not wait");
        drop(disk);
        assert_eq!(reported(&waiting, &[Errno::MFILE]), Some(Errno::MFILE));
    }
}
