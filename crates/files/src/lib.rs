//! The file handling that the client and the node's storage share: open files, hints for I/O
//! errors, and the [`BackupWriter`], which writes a backup atomically.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod backup;
mod directory;
mod file;

use std::fs::ReadDir;
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::io::Errno;

pub use self::backup::{BackupError, BackupWriter};
pub use self::directory::{BackupDirectory, ParentDirectory};
pub use self::file::{DiskFile, FileHandle, FileId, read_exact, write_all};

/// The mode of data files and backups, which are accessible only to their owner.
pub const PRIVATE: u32 = 0o600;

/// Returns the names in `entries`, except those of subdirectories and those that are not UTF-8.
/// kvstore creates neither.
pub fn file_names(entries: ReadDir) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// Returns the directory that contains `path`.
pub fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

/// Returns the `result` of a sync, but turns it into `Ok` if the file system does not support
/// syncing, as on many network shares. Use this only outside a data directory, where no
/// acknowledged write depends on the sync.
///
/// # Errors
/// Returns every other error in `result`.
pub fn ignore_unsupported(result: io::Result<()>) -> io::Result<()> {
    let unsupported = [Errno::INVAL, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS];
    match result.as_ref().err().and_then(Errno::from_io_error) {
        Some(errno) if unsupported.contains(&errno) => Ok(()),
        _ => result,
    }
}

/// Returns a suggested fix for an I/O error, if there is an obvious one.
pub fn io_error_hint(cause: &io::Error) -> Option<&'static str> {
    match cause.kind() {
        ErrorKind::PermissionDenied => Some(
            "run as the user who owns it, or change the owner with chown -R (in Kubernetes, set \
             fsGroup)",
        ),
        ErrorKind::NotFound => Some("correct the path"),
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => {
            Some("move the file that is in the way")
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Some("free some space"),
        ErrorKind::ReadOnlyFilesystem => Some("mount it for writing"),
        ErrorKind::FileTooLarge => Some("raise the limit on the size of files with `ulimit -f`"),
        _ if is_out_of_descriptors(cause) => Some("raise the limit on open files with `ulimit -n`"),
        _ => None,
    }
}

/// Returns whether `cause` says that the process or the system has no free file descriptor.
pub fn is_out_of_descriptors(cause: &io::Error) -> bool {
    matches!(Errno::from_io_error(cause), Some(Errno::MFILE | Errno::NFILE))
}
