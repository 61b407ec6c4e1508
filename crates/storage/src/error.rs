//! Errors from opening a data directory and from writing to it.

use std::io;

use kvstore_core::types::NodeId;
use kvstore_files::{io_error_hint, is_out_of_descriptors};
use kvstore_wire::DecodeError;
use kvstore_wire::cluster_version::ClusterVersionError;
use thiserror::Error;

/// A failed write or sync. It is never retried: the process must exit, and be restarted after the
/// operator has fixed the cause.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "cannot {action} {path}: {cause}; nothing can be stored safely until the node is restarted"
)]
pub struct WriteError {
    /// The operation that failed, as a verb such as "sync".
    pub action: &'static str,
    /// The path of the affected file.
    pub path: String,
    /// The error from the operating system, with a hint if there is one.
    pub cause: String,
    /// Whether the cause is a full disk or an exceeded quota.
    pub is_full: bool,
    /// Whether the cause is that the file or its directory no longer exists.
    pub is_missing: bool,
    /// Whether the cause is that the process or the system has no free file descriptor.
    pub is_out_of_descriptors: bool,
}

/// The result of a step in opening a data directory.
pub type OpenResult<T = ()> = Result<T, OpenError>;

/// The result of an operation on open storage.
pub type WriteResult<T = ()> = Result<T, WriteError>;

/// The reason why a data directory cannot be opened. Each message says what the operator should do.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Another process has locked the directory.
    #[error(
        "{path} is in use by {}: stop that process first, or give this node another directory",
        process(*.pid)
    )]
    Locked {
        /// The path of the locked directory.
        path: String,
        /// The id of the process that holds the lock, if known.
        pid: Option<u32>,
    },
    /// The path is not a directory, or cannot be read and written.
    #[error("cannot use the directory {path}: {cause}; {hint}, or choose another directory")]
    Directory {
        /// The path of the data directory.
        path: String,
        /// The error from the operating system.
        cause: io::Error,
        /// A suggested fix.
        hint: &'static str,
    },
    /// Something other than a regular file has the name of a data file.
    #[error(
        "{path} is {found}, but must be a regular file: move it away, or choose another directory"
    )]
    NoFile {
        /// The path of the directory entry.
        path: String,
        /// What was found instead of a regular file, such as "a directory".
        found: &'static str,
    },
    /// The directory has no log, but a file that this node would adopt, overwrite or delete.
    #[error(
        "{path} has the name of a data file, but the directory has no log; nothing was changed. \
         Move the file away, or choose another directory"
    )]
    NameClash {
        /// The path of the file.
        path: String,
    },
    /// The directory was created by a node with a different id.
    #[error("{path} belongs to node {found}, not to node {asked}: choose another directory")]
    OtherNode {
        /// The path of the log segment whose header contains the other node's id.
        path: String,
        /// The node id stored in the directory.
        found: NodeId,
        /// The id of the node that tried to open the directory.
        asked: NodeId,
    },
    /// A restore into this directory was interrupted.
    #[error("{path} was left by an unfinished restore: restore again, or move the directory aside")]
    UnfinishedRestore {
        /// The path of the directory.
        path: String,
    },
    /// A file has a format version that this build cannot read.
    #[error(
        "{path} has format version {version}, but this program supports only version {read}: use \
         the kvstore release that wrote it"
    )]
    UnknownVersion {
        /// The path of the unreadable file.
        path: String,
        /// The format version found in the file.
        version: u32,
        /// The format version that this build supports.
        read: u32,
    },
    /// This build does not support the cluster version stored in the directory.
    #[error("cannot start from {path}: {cause}")]
    ClusterVersion {
        /// The path of the file in which the mismatch was detected.
        path: String,
        /// The version error, whose message says which release to install.
        cause: ClusterVersionError,
    },
    /// The directory was written by a build from before the first release.
    #[error(
        "{path} was written by a kvstore older than 0.4.0, whose files this release does not read; \
         nothing was changed. See \"Moving from an older build\" in CHANGELOG.md"
    )]
    OldFormat {
        /// The path of the directory.
        path: String,
    },
    /// A record has a valid checksum, but this build cannot decode it.
    #[error(
        "{path} has a record at offset {offset} that is intact but cannot be decoded ({cause}): \
         use the kvstore release that wrote it"
    )]
    NotUnderstood {
        /// The path of the file that contains the record.
        path: String,
        /// The byte offset of the record.
        offset: u64,
        /// The decoding error.
        cause: DecodeError,
    },
    /// Data that was durable is now corrupt or missing.
    #[error(
        "{path} is damaged at offset {offset}: {what}. Acknowledged writes may be lost, so this \
         node must not start; nothing was changed. Keep the directory, check the disk, and replace \
         this node. If the other nodes are not a majority, restore the data from this directory \
         (see \"Damage\" in docs/internals/formats.md)"
    )]
    Damaged {
        /// The path of the damaged file.
        path: String,
        /// The byte offset of the first damage.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// A file cannot be opened or read.
    #[error("cannot use {path}: {cause}; {}", io_error_hint(cause).unwrap_or("check the disk"))]
    Read {
        /// The path of the inaccessible file.
        path: String,
        /// The error from the operating system.
        cause: io::Error,
    },
    /// Recovery read the directory, but a write during startup failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl OpenError {
    /// Returns whether the cause is that the process or the system has no free file descriptor.
    pub fn is_out_of_descriptors(&self) -> bool {
        match self {
            Self::Directory { cause, .. } | Self::Read { cause, .. } => {
                is_out_of_descriptors(cause)
            }
            Self::Write(error) => error.is_out_of_descriptors,
            _ => false,
        }
    }

    /// Returns the error for intact data at `offset` that this build cannot decode.
    pub(super) fn not_understood(path: String, offset: u64, cause: DecodeError) -> Self {
        match cause {
            DecodeError::ClusterVersion(cause) => Self::ClusterVersion { path, cause },
            cause => Self::NotUnderstood { path, offset, cause },
        }
    }
}

fn process(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}
