//! Measures the data that was set aside. No start deletes it, so the operator must learn when it
//! takes space that the member needs.

use std::fmt::{self, Display};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Error, anyhow};
use kvstore_core::types::mebibytes;

use super::directory::set_aside_paths;
use super::shell::quoted;

/// The unit of [`MetadataExt::blocks`], in bytes.
const BLOCK_BYTES: u64 = 512;

/// All data that was set aside in one data directory.
pub(crate) struct SetAside {
    /// The disk space that it takes.
    pub(super) bytes: u64,
    /// The shell command that removes it.
    pub(super) command: String,
}

impl SetAside {
    /// Returns the data that was set aside in and beside the directory `member`, if there is any.
    pub(super) fn measure(member: &Path) -> Option<Self> {
        let paths = set_aside_paths(member);
        let words = Vec::from_iter(paths.iter().map(quoted));
        let bytes = paths.iter().map(|path| disk_bytes(path)).sum();
        (!paths.is_empty()).then(|| Self { bytes, command: format!("rm -r {}", words.join(" ")) })
    }

    /// If the disk of `data_dir` has less free space than the data that was set aside takes,
    /// extends `error` with the size of that data and the command that removes it.
    pub(crate) fn explain(error: Error, data_dir: &Path) -> Error {
        let Ok(disk) = rustix::fs::statvfs(data_dir) else { return error };
        match Self::measure(&data_dir.join("member")) {
            Some(data) if data.bytes > disk.f_bavail.saturating_mul(disk.f_frsize) => {
                anyhow!("{error:#}. The disk is short of space, and {data}")
            }
            _ => error,
        }
    }
}

impl Display for SetAside {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (size, command) = (mebibytes(self.bytes), &self.command);
        write!(
            out,
            "data that was set aside takes {size}. If the cluster has all the data that you need, \
             remove it with: {command}"
        )
    }
}

/// Returns the disk space of the file or directory at `path`, as far as it is readable.
fn disk_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    let entries = metadata.is_dir().then(|| fs::read_dir(path).ok()).flatten();
    let contents = entries.into_iter().flatten().flatten().map(|entry| disk_bytes(&entry.path()));
    metadata.blocks() * BLOCK_BYTES + contents.sum::<u64>()
}
