//! Why an embedded node did not start, or has stopped.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvstore_storage::OpenError;

use crate::server::{RunError, StartError};

/// Why a node did not start, has stopped, or does not serve. The text is for people, and may
/// change.
#[derive(Clone)]
pub struct NodeError {
    kind: NodeErrorKind,
    cause: Arc<dyn Error + Send + Sync>,
}

/// The kind of a [`NodeError`], which decides what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// The options are invalid, name unusable files for TLS, or do not fit the data directory.
    InvalidOptions,
    /// The node cannot listen on its address. The port may be in use, or the network may not be
    /// ready yet.
    Address,
    /// Another node, in this process or another, is using the data directory.
    DirectoryInUse,
    /// The data directory is damaged, or cannot be read, written or synced. No write that the disk
    /// has failed was acknowledged.
    Storage,
    /// The node was removed from its cluster, and cannot run on this data directory again.
    Removed,
    /// The cluster needs a newer release, has lost committed writes that this node has, or has
    /// another node that runs on a clone of this data directory. Or the node has a root password,
    /// but the cluster has other users and authentication off.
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
    pub(super) fn new(kind: NodeErrorKind, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { kind, cause: cause.into().into() }
    }

    pub(super) fn of_hung_thread(timeout: Duration) -> Self {
        let message = format!(
            "a thread of the node has not ended within {timeout:?}, and keeps the data directory \
             locked until it does: check the disk and DNS"
        );
        Self::new(NodeErrorKind::TimedOut, message)
    }

    /// Rewords the advice that is meant for the operator of the program `kvstore`.
    pub(super) fn without_flags(self) -> Self {
        let message = match self.cause.downcast_ref() {
            Some(OpenError::Locked { path, pid }) if *pid == Some(std::process::id()) => format!(
                "{path} is in use by a node of this process: drop that node, and wait until any \
                 hung thread of it has ended"
            ),
            _ => self
                .to_string()
                .replace("another process is using", "another listener has")
                .replace(" (--data-dir)", "")
                .replace("--data-dir", "directory"),
        };
        Self::new(self.kind, message)
    }

    /// Returns the kind of this error.
    #[must_use]
    pub fn kind(&self) -> NodeErrorKind {
        self.kind
    }

    /// Returns the internal error, to which the program `kvstore` adds advice about its flags. This
    /// is not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(&self) -> &(dyn Error + 'static) {
        &*self.cause
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.cause, formatter)
    }
}

/// Shows the message, because a `main` that returns this error prints this form.
impl fmt::Debug for NodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl Error for NodeError {}

#[doc(hidden)]
impl From<StartError> for NodeError {
    fn from(error: StartError) -> Self {
        use StartError::*;
        let kind = match &error {
            _ if error.is_out_of_resources() => NodeErrorKind::OutOfResources,
            Tls(_) | NotAlone { .. } => NodeErrorKind::InvalidOptions,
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
            RunError::Unfit(_) | RunError::Displaced { .. } => NodeErrorKind::Unfit,
            RunError::Panic(_) => NodeErrorKind::Panicked,
            RunError::Aborted => NodeErrorKind::Stopped,
            RunError::Poll(_) => NodeErrorKind::OutOfResources,
        };
        Self::new(kind, error)
    }
}
