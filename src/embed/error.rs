//! Why an embedded node did not start, or has stopped.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvstore_storage::OpenError;

use super::advice::describe;
use crate::server::{RunError, StartError};

/// Why a node did not start, has stopped or does not serve, or why a restore has failed. The text is
/// for people, and may change.
#[derive(Clone)]
pub struct NodeError {
    kind: NodeErrorKind,
    cause: Arc<dyn Error + Send + Sync>,
}

/// The kind of a [`NodeError`], which decides what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// The options are invalid, name unusable files for TLS, or do not fit the data directory or the
    /// process's sandbox.
    InvalidOptions,
    /// The node cannot listen on its address. The port may be in use, or the network may not be
    /// ready yet.
    Address,
    /// Another node, in this process or another, is using the data directory.
    DirectoryInUse,
    /// The data directory is damaged, or cannot be read, written or synced. No write that the disk
    /// has failed was acknowledged.
    Storage,
    /// The source of a [restore](crate::Restore) is incomplete, damaged or not a backup, or it is newer
    /// than this machine's clock.
    UnusableBackup,
    /// The directory into which to restore is not empty.
    DirectoryNotEmpty,
    /// The node was removed from its cluster, and cannot run on this data directory again.
    Removed,
    /// The cluster needs a newer release, has lost committed writes that this node has, or has
    /// another node that runs on a clone of this data directory. Or the node has a root password,
    /// but authentication is off in a cluster that has had users.
    Unfit,
    /// The process is out of file descriptors, threads or memory.
    OutOfResources,
    /// One of the node's threads has panicked.
    Panicked,
    /// The node was shut down during a wait until it serves.
    Stopped,
    /// The node did not serve in time, or one of its threads did not end in time.
    TimedOut,
}

impl NodeError {
    /// Creates an error from a program's own `cause`. This is not part of the stable API.
    #[doc(hidden)]
    pub fn new(kind: NodeErrorKind, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind, cause: cause.into().into() }
    }

    pub(super) fn of_hung_thread(timeout: Duration) -> Self {
        let message = format!(
            "a thread of the node has not ended within {timeout:?}, and keeps the data directory \
             locked until it does: check the disk"
        );
        Self::new(NodeErrorKind::TimedOut, message)
    }

    /// Returns the kind of this error.
    #[must_use]
    pub fn kind(&self) -> NodeErrorKind {
        self.kind
    }

    /// Returns the internal error, which each of our programs words for its own user. This is not part
    /// of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> &(dyn Error + 'static) {
        &*self.cause
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&describe(self.internal()))
    }
}

/// Shows the message, because a `main` that returns this error prints this form.
impl fmt::Debug for NodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl Error for NodeError {
    /// Returns the operating system's error if there is one, and otherwise the node's own.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        let cause = self.internal();
        Some(match (cause.downcast_ref(), cause.downcast_ref()) {
            (Some(StartError::Resolve { cause, .. } | StartError::Listen { cause, .. }), _)
            | (_, Some(OpenError::Directory { cause, .. } | OpenError::Read { cause, .. })) => {
                cause
            }
            _ => cause.source().unwrap_or(cause),
        })
    }
}

#[doc(hidden)]
impl From<StartError> for NodeError {
    fn from(error: StartError) -> Self {
        use StartError::*;
        let kind = match &error {
            _ if error.is_out_of_resources() => NodeErrorKind::OutOfResources,
            Tls(_) | NotAlone { .. } | Grown(_) | Sandbox { .. } => NodeErrorKind::InvalidOptions,
            Resolve { .. } | NotHere { .. } | PortTaken { .. } | Listen { .. } => {
                NodeErrorKind::Address
            }
            WrongKey { .. } | Key(_) | State(_) => NodeErrorKind::Storage,
            Removed { .. } => NodeErrorKind::Removed,
            Descriptors { .. } | System(_) => NodeErrorKind::OutOfResources,
        };
        Self::new(kind, error)
    }
}

#[doc(hidden)]
impl From<OpenError> for NodeError {
    fn from(error: OpenError) -> Self {
        let kind = match &error {
            _ if error.is_out_of_descriptors() => NodeErrorKind::OutOfResources,
            OpenError::Locked { .. } => NodeErrorKind::DirectoryInUse,
            OpenError::OtherNode { .. } => NodeErrorKind::InvalidOptions,
            _ => NodeErrorKind::Storage,
        };
        Self::new(kind, error)
    }
}

#[doc(hidden)]
impl From<RunError> for NodeError {
    fn from(error: RunError) -> Self {
        let kind = match &error {
            RunError::Write(_) => NodeErrorKind::Storage,
            RunError::Unfit(_) | RunError::AuthenticationOff(_) | RunError::Displaced { .. } => {
                NodeErrorKind::Unfit
            }
            RunError::Panic(_) => NodeErrorKind::Panicked,
            RunError::Aborted => NodeErrorKind::Stopped,
            RunError::Poll(_) => NodeErrorKind::OutOfResources,
        };
        Self::new(kind, error)
    }
}
