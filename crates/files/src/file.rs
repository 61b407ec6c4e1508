//! The interface of an open file, and its real implementation.

use std::fmt::Debug;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};

/// An open file, real or simulated. Several threads may use it.
pub trait DiskFile: Debug + Send + Sync {
    /// Returns the size of the file in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `into.len()` bytes at `offset`. Returns the number of bytes read, or 0 at the
    /// end of the file.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize>;

    /// Writes some or all of `bytes` at `offset`, extending the file if needed. Returns the number
    /// of bytes written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize>;

    /// Makes all earlier writes to the file durable.
    fn sync(&self) -> io::Result<()>;

    /// Extends an empty file to `bytes` zeroes, and reserves their space without writing them. Not every
    /// file system can do that.
    fn allocate(&self, _bytes: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Returns this file's id, which a rename does not change.
    fn id(&self) -> io::Result<FileId> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Truncates `bytes` from the end of a removed but still open file, to free its space
    /// gradually. Returns `false` if nothing was truncated, as in the default implementation.
    fn shorten(&self, _bytes: u64) -> bool {
        false
    }
}

/// The device and the inode of a file. No other file has them while it is open.
pub type FileId = (u64, u64);

/// A shared handle to an open file. Dropping the last handle closes the file.
pub type FileHandle = Arc<dyn DiskFile>;

/// Reads `length` bytes at `offset`. Fails with `UnexpectedEof` if the file is too short.
pub fn read_exact(file: &FileHandle, mut offset: u64, length: usize) -> io::Result<Vec<u8>> {
    // Zeroed memory from the allocator is much cheaper than `resize`, above all in the tests'
    // builds.
    let mut bytes = vec![0; length];
    let mut into = &mut bytes[..];
    while !into.is_empty() {
        match file.read_at(offset, into) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                offset += count as u64;
                into = &mut into[count..];
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// Writes all of `bytes` at `offset`, continuing after short writes.
pub fn write_all(file: &FileHandle, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write_at(offset, bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => {
                offset += count as u64;
                bytes = &bytes[count..];
            }
            // A signal interrupted the call before it wrote anything, so it is safe to retry.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        FileExt::read_at(self, into, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // `fdatasync` is enough: it also stores the file size, which is needed to read the data.
        self.sync_data()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        Ok(fallocate(self, FallocateFlags::empty(), 0, bytes)?)
    }

    fn id(&self) -> io::Result<FileId> {
        self.metadata().map(|file| (file.dev(), file.ino()))
    }

    fn shorten(&self, bytes: u64) -> bool {
        // Do not truncate a file that the operator has kept through a hard link.
        let found = self.metadata().ok().filter(|found| found.nlink() == 0 && found.len() > bytes);
        found.is_some_and(|found| self.set_len(found.len() - bytes).is_ok())
    }
}
