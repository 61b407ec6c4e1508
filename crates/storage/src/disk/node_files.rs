//! Checks the types of a node's data files and restricts their permissions.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::process::geteuid;

use super::{LOCK, directory_error};
use crate::{OpenError, OpenResult, is_node_file_name};

/// Checks that every entry with the name of a data file is a regular file. A named pipe could block
/// forever, and a directory would cause a failure much later, in the middle of a write.
pub(super) fn check_files(path: &Path) -> OpenResult {
    let rejected = |cause: io::Error| directory_error(path, cause);
    for entry in fs::read_dir(path).map_err(rejected)? {
        let entry = entry.map_err(rejected)?;
        let is_ours = is_node_file(&entry.file_name());
        let Some(kind) = entry.file_type().ok().filter(|kind| is_ours && !kind.is_file()) else {
            continue;
        };
        let found = match fs::metadata(entry.path()) {
            Ok(file) if file.is_file() => continue, // a symbolic link to a regular file
            Ok(directory) if directory.is_dir() => "a directory",
            Err(cause) if kind.is_symlink() && cause.kind() == io::ErrorKind::NotFound => {
                "a broken link"
            }
            _ => "a special file",
        };
        return Err(OpenError::NoFile { path: entry.path().display().to_string(), found });
    }
    Ok(())
}

/// Removes group and other permissions from the data files that the current user owns; earlier
/// builds relied on the umask. Does the same for the directory unless it contains unrelated files,
/// as `/tmp` does. Errors are ignored, because some file systems have no permissions.
pub(super) fn make_private(path: &Path) {
    let files = fs::read_dir(path).into_iter().flatten().flatten();
    let (node_files, others): (Vec<_>, Vec<_>) =
        files.partition(|file| is_node_file(&file.file_name()));
    let mut paths: Vec<_> = node_files.iter().map(fs::DirEntry::path).collect();
    if others.is_empty() {
        paths.push(path.to_owned());
    }
    for path in paths {
        let Ok(found) = fs::metadata(&path) else { continue };
        if found.uid() == geteuid().as_raw() && found.mode() & 0o077 != 0 {
            _ = fs::set_permissions(&path, Permissions::from_mode(found.mode() & 0o700));
        }
    }
}

fn is_node_file(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| name == LOCK || is_node_file_name(name))
}
