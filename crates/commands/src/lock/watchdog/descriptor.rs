//! The descriptor that a command inherits, and that holds the lock like the one of `flock`.
//!
//! It is the writing end of a pipe. The kernel counts its copies, so the reading end shows whether a
//! process still has one, whatever its session, user or namespace is.

use std::io::{self, PipeReader, Read};
use std::os::fd::{OwnedFd, RawFd};

use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd, ioctl_fionbio};

/// The lowest number of the descriptor. Shell scripts reuse those up to 9, which would close it.
const LOWEST_NUMBER: RawFd = 10;

/// The watchdog's end of the pipe.
pub(super) struct Descriptor(PipeReader);

impl Descriptor {
    /// Creates the pipe. Each child inherits the returned end, until the caller drops it.
    pub(super) fn create() -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        ioctl_fionbio(&reader, true)?;
        let inherited = fcntl_dupfd_cloexec(writer, LOWEST_NUMBER)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        Ok((Self(reader), inherited))
    }

    /// Returns whether any process may still have the descriptor.
    pub(super) fn is_open(&self) -> bool {
        !matches!((&self.0).read(&mut [0; 4096]), Ok(0))
    }
}
