//! Everything that this crate knows about the `--data-dir` of `kv_etcd` and etcd. Both keep their
//! files in its subdirectory `member`, and the node of `kv_etcd` has its data directory in there.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kvstore_storage::is_node_file_name;

const MEMBER: &str = "member";
/// The node's data directory in [`MEMBER`].
const STORE: &str = "kvstore";
/// etcd's database in [`MEMBER`].
const DATABASE: &str = "snap/db";

/// Returns whether `path` is the `--data-dir` of `kv_etcd` or etcd.
pub fn is_data_dir(path: &Path) -> bool {
    path.join(MEMBER).is_dir()
}

/// Returns the node's data directory if `path` is the `--data-dir` of `kv_etcd` or its directory
/// `member`. Returns `path` itself if it has the files of a node, or is neither of those.
pub fn node_directory(path: &Path) -> PathBuf {
    let mut files = fs::read_dir(path).into_iter().flatten().flatten();
    let has_node_files = files.any(|file| is_node_file_name(&file.file_name().to_string_lossy()));
    find_in_member(path, STORE).filter(|_| !has_node_files).unwrap_or_else(|| path.to_owned())
}

/// Returns the error message for the directory `path`, in which no data of a node was found.
pub fn describe_missing_data(path: &Path) -> String {
    let advice = match find_in_member(path, DATABASE) {
        Some(database) => format!(
            "It has etcd's database, so give {} instead, with --skip-hash-check",
            database.display()
        ),
        None if path.with_extension("old-1").is_dir() => format!(
            "The member has set its earlier data aside, so give the latest of {} instead",
            path.with_extension("old-*").display()
        ),
        None => {
            "Check that it is the data directory of a member, and that its disk is mounted".into()
        }
    };
    format!("the directory contains no cluster data. {advice}")
}

/// Returns the path of `name` in the directory `member`, or `None` if it does not exist. `path` is
/// either `member` or its parent. If `member` is unreadable, the path counts as found, so that the
/// operator sees the error from opening it.
fn find_in_member(path: &Path, name: &str) -> Option<PathBuf> {
    let member = if is_data_dir(path) { &path.join(MEMBER) } else { path };
    Some(member.join(name)).filter(|found| match fs::metadata(found) {
        Ok(_) => true,
        Err(error) => is_data_dir(path) && error.kind() == ErrorKind::PermissionDenied,
    })
}
