//! Copies the snapshot and the log of a quarantined node before a correct snapshot replaces them,
//! so that an operator can inspect them later.
//!
//! Recovery ignores the copies, so a crash or an error during this work is harmless. Hard links
//! would not do, because segment files are reused.

use std::io;

use super::disk::{self, Disk};
use super::jobs::JobWork;
use super::{Storage, StorageOptions, is_log_or_snapshot, wal};

/// The end of each copy's name.
const SUFFIX: &str = ".quarantined";
/// The copies may take at most the free space divided by this number. The log and the snapshot that
/// repairs the node need the rest.
const FREE_SPACE_DIVISOR: u64 = 4;

impl Storage {
    /// Starts to replace any earlier copies with copies of the current files. The job logs its
    /// result. A snapshot that begins later is written after the copies.
    pub fn copy_for_inspection(&mut self) {
        self.begin(JobWork::CopyFiles);
    }
}

/// Replaces any earlier copies with copies of the current snapshot and log, and logs the result.
/// This is the job that [`Storage::copy_for_inspection`] starts.
pub(super) fn replace_copies(disk: &mut dyn Disk, options: StorageOptions) {
    match remove_copies(disk).and_then(|()| copy_files(disk, options)) {
        Ok(bytes) => log::warn!("kept this node's files for inspection as *{SUFFIX} bytes={bytes}"),
        Err(error) => {
            log::warn!("cannot keep this node's files for inspection: {error}");
            _ = remove_copies(disk);
        }
    }
}

fn remove_copies(disk: &mut dyn Disk) -> io::Result<()> {
    for name in disk.list()? {
        if name.strip_suffix(SUFFIX).is_some_and(is_log_or_snapshot) {
            disk.remove(&name)?;
        }
    }
    Ok(())
}

fn copy_files(disk: &mut dyn Disk, options: StorageOptions) -> io::Result<u64> {
    let mut names = disk.list()?;
    names.retain(|name| is_log_or_snapshot(name));
    let sizes = names.iter().map(|name| disk::file_bytes(disk, name));
    let sizes: Vec<u64> = sizes.collect::<io::Result<_>>()?;
    let total_bytes = sizes.iter().sum();
    if disk.free_space().is_ok_and(|free| free / FREE_SPACE_DIVISOR < total_bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    for (name, size) in names.iter().zip(sizes) {
        let original = disk.open(name)?;
        let copy = disk.create(&format!("{name}{SUFFIX}"))?;
        for offset in (0..size).step_by(options.part_bytes() as usize) {
            let part = disk::read_exact(
                &original,
                offset,
                options.part_bytes().min(size - offset) as usize,
            )?;
            disk::write_all(&copy, offset, &part)?;
            wal::sync(disk, options, name, &copy).map_err(io::Error::other)?;
        }
    }
    Ok(total_bytes)
}
