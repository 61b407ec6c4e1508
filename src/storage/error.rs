//! Why a directory is not opened, and why a node can store nothing more.

use std::io;

use rustix::io::Errno;
use thiserror::Error;

use crate::types::NodeId;
use crate::wire::DecodeError;
use crate::wire::cluster_version::ClusterVersionError;

/// A write or sync that failed. It is never retried: the process must end, and start again once
/// the operator has seen to the cause.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("cannot {action} {path}: {cause}; nothing can be stored safely until the node is started again")]
pub struct WriteError {
    /// What was tried.
    pub action: &'static str,
    /// The file.
    pub path: String,
    /// What the system said.
    pub cause: String,
    /// Whether it said that the disk, or a quota of it, is full.
    pub is_full: bool,
}

/// Why a directory cannot be used. The operator can act on each.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("{path} is in use by {}: stop that first; a second node needs a --data-dir of its own", process(*.pid))]
    Locked {
        /// The directory.
        path: String,
        /// The process, where it could be learned.
        pid: Option<u32>,
    },
    /// The path is no directory, or not ours to read and write.
    #[error("cannot use the directory {path}: {cause}; {hint}, or choose another directory (--data-dir)")]
    Directory {
        /// The directory.
        path: String,
        /// What the system said.
        cause: String,
        /// What helps.
        hint: &'static str,
    },
    /// What has the name of one of a node's files is none.
    #[error(
        "{path} is {found}, where a node keeps a file: move it away, or choose another directory (--data-dir)"
    )]
    NoFile {
        /// Its path.
        path: String,
        /// What it is.
        found: &'static str,
    },
    /// It was created by a node of another id.
    #[error("{path} belongs to node {found}, not to node {asked}: choose another --data-dir or --id {found}")]
    OtherNode {
        /// A file that says so.
        path: String,
        /// Whose it is.
        found: NodeId,
        /// Who asked.
        asked: NodeId,
    },
    /// A restore into the directory did not come to its end.
    #[error(
        "{path} was left by an unfinished restore: run `kvstore restore` again, or move the directory aside"
    )]
    UnfinishedRestore {
        /// The file.
        path: String,
    },
    /// The format is one that this program does not read.
    #[error(
        "{path} has format version {version}, this program reads version {read}: use the kvstore that wrote it"
    )]
    UnknownVersion {
        /// The file.
        path: String,
        /// Its version.
        version: u32,
        /// The version of such files that this program reads.
        read: u32,
    },
    /// The cluster has gone on to what newer programs understand.
    #[error("cannot start from {path}: {cause}")]
    ClusterVersion {
        /// The file that says so.
        path: String,
        /// What to install.
        cause: ClusterVersionError,
    },
    /// A record is intact, but holds what this program does not know.
    #[error(
        "{path} has a record at offset {offset} that is intact but not understood ({cause}): \
        use the kvstore that wrote it"
    )]
    NotUnderstood {
        /// The file.
        path: String,
        /// Where the record begins, in bytes.
        offset: u64,
        /// What is not understood.
        cause: DecodeError,
    },
    /// Something that was stored cannot be read any more.
    #[error(
        "{path} is damaged at offset {offset}: {what}. Acknowledged writes may be lost in it, so this node \
        must not start; nothing was changed. The others go on while they are a majority. Keep the directory, \
        check the disk, and replace this node. If no majority is left, `kvstore restore` recovers the data from this \
        directory, with --up-to-damage if some is lost (see \"Damage\" in docs/formats.md)"
    )]
    Damaged {
        /// The file.
        path: String,
        /// Where the first damage was found, in bytes.
        offset: u64,
        /// What is wrong there.
        what: String,
    },
    /// A file cannot be read.
    #[error("cannot use {path}: {cause}; {}", io_error_hint(cause).unwrap_or("check the disk"))]
    Read {
        /// The file.
        path: String,
        /// What the system said.
        cause: io::Error,
    },
    /// The directory was read well, but this boot cannot be stored in it.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl OpenError {
    /// What stands at `offset` is intact, and this program does not read it.
    pub(super) fn not_understood(path: String, offset: u64, cause: DecodeError) -> Self {
        match cause {
            DecodeError::ClusterVersion(cause) => Self::ClusterVersion { path, cause },
            cause => Self::NotUnderstood { path, offset, cause },
        }
    }
}

/// What helps against an error of the system, where that is plain.
pub(super) fn io_error_hint(cause: &io::Error) -> Option<&'static str> {
    match cause.kind() {
        io::ErrorKind::PermissionDenied => Some("run as the user who owns it"),
        io::ErrorKind::NotFound => Some("correct the path"),
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            Some("move the file that is in the way")
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Some("free some space"),
        io::ErrorKind::ReadOnlyFilesystem => Some("mount it for writing"),
        io::ErrorKind::FileTooLarge => Some("raise the limit on the size of files with `ulimit -f`"),
        _ if is_out_of_descriptors(cause) => Some("raise the limit on open files with `ulimit -n`"),
        _ => None,
    }
}

fn is_out_of_descriptors(cause: &io::Error) -> bool {
    matches!(Errno::from_io_error(cause), Some(Errno::MFILE | Errno::NFILE))
}

fn process(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}
