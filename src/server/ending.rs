//! How a running node ends.

use std::io;

use kvstore_storage::WriteError;
use thiserror::Error;

/// Why a node has ended without a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ending {
    /// Its program has stopped it.
    Stopped,
    /// It was removed from its cluster. Its data remains, but it cannot start on that again.
    Removed,
}

/// An error that makes a running node exit.
#[derive(Debug, Error)]
pub enum RunError {
    /// Writing the log failed. No unsynced write has been acknowledged.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The cluster uses features that this binary does not support, or another node is running on a
    /// duplicate of this node's data directory.
    #[error("{0}")]
    Unfit(String),
    /// The node has a root password, but setting it would lock out the clients that run without one.
    #[error("{0}")]
    AuthenticationOff(String),
    /// The cluster has lost committed entries that this node has, and has run on without them.
    #[error("{text}")]
    Displaced {
        /// The cause, and its remedy.
        text: String,
        /// This node's data directory.
        directory: String,
    },
    /// One of the node's threads has panicked.
    #[error("{0}")]
    Panic(String),
    /// The node's program has stopped it without a leadership transfer.
    #[error("the node was stopped without a shutdown")]
    Aborted,
    /// Polling for events failed.
    #[error("the event loop failed: {0}; restart the node")]
    Poll(#[from] io::Error),
}

/// What happens when a node finds that it, or its cluster, has lost committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackPolicy {
    /// The node stops with an error, and leaves the repair to the operator.
    NodeStops,
    /// The program surveys the members and stops the node itself, as `kv_etcd` does. Until then, a
    /// displaced node keeps running, and a rolled-back node that is the only voter keeps leading.
    ProgramResolves,
}
