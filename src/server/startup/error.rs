//! The errors that prevent a node from starting.

use std::io;
use std::path::Path;

use kvstore_core::types::{LogIndex, NodeId};
use kvstore_net::is_exhausted;
use kvstore_storage::Recovered;
use kvstore_tls::CredentialError;
use thiserror::Error;

use crate::replica;

/// An error that prevents a node from starting. The messages themselves name no options, because
/// each program has its own.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory's key differs from the one in its log, so the other members would reject
    /// this node.
    #[error(
        "the file `key` in {directory} was lost or damaged: the cluster knows this member by \
         another key. Restore that file, or replace the member. {advice}"
    )]
    WrongKey {
        /// The path of the data directory.
        directory: String,
        /// The program's commands that replace the member.
        advice: String,
    },
    /// A node without a fixed address was given the data directory of a larger cluster's member.
    #[error(
        "the node in {directory} has other members, so it needs a fixed address: start it with the \
         address at which they know it"
    )]
    NotAlone {
        /// The path of the data directory.
        directory: String,
    },
    /// The node has other members, but its options would form a new cluster on an empty directory.
    #[error("the cluster has other members, but {0}")]
    Grown(String),
    /// The data directory's key cannot be read or created.
    #[error(transparent)]
    Key(#[from] kvstore_storage::OpenError),
    /// The host name to listen on cannot be resolved.
    #[error("cannot resolve the listen address {address}: {cause}")]
    Resolve {
        /// The `HOST:PORT` to listen on.
        address: String,
        /// The resolver's error.
        cause: io::Error,
    },
    /// No local network interface has the address to listen on.
    #[error("cannot listen on {address}: no network interface has that address")]
    NotHere {
        /// The `HOST:PORT` to listen on.
        address: String,
    },
    /// Another process is listening on the port.
    #[error("port taken: another process is using {address}; stop it, or choose another port")]
    PortTaken {
        /// The `HOST:PORT` to listen on.
        address: String,
    },
    /// Listening on the address failed for another reason.
    #[error("cannot listen on {address}: {cause}")]
    Listen {
        /// The `HOST:PORT` to listen on.
        address: String,
        /// The operating system's error.
        cause: io::Error,
    },
    /// A sandbox keeps the node from checking which Unix account owns a plain-text connection.
    #[error("cannot listen on {address}: {cause}")]
    Sandbox {
        /// The `HOST:PORT` to listen on.
        address: String,
        /// What the sandbox denies, and what to do about it.
        cause: io::Error,
    },
    /// The files for TLS are unusable.
    #[error(transparent)]
    Tls(#[from] CredentialError),
    /// The limit on open files is too low, so the node could run out of file descriptors while
    /// running.
    #[error(
        "the limit on open files is {allowed}, but the node needs {needed}: raise it with `ulimit \
         -n`, or with LimitNOFILE= in a systemd unit"
    )]
    Descriptors {
        /// The process's limit on open files.
        allowed: u64,
        /// The minimum that the node needs.
        needed: u64,
    },
    /// This node was removed from the cluster.
    #[error(
        "node {node} was removed from the cluster at log index {index}; its data remains in \
         {directory}. If it was replaced, no action is needed"
    )]
    Removed {
        /// This node's id.
        node: NodeId,
        /// The log index of the configuration that removed the node.
        index: LogIndex,
        /// The node's data directory.
        directory: String,
    },
    /// The state in the snapshot cannot be loaded.
    #[error(transparent)]
    State(#[from] replica::StateError),
    /// Setting up polling, signal handling or a worker thread failed.
    #[error(
        "cannot set up the event loop: {0}; raise the limit on open files, or free some memory"
    )]
    System(#[from] io::Error),
}

impl StartError {
    /// Returns whether the error may be temporary. Just after boot, network interfaces and DNS
    /// records are often not ready yet.
    pub fn may_pass(&self) -> bool {
        matches!(self, StartError::Resolve { .. } | StartError::NotHere { .. })
    }

    /// Returns whether the cause is a lack of file descriptors, threads or memory.
    pub fn is_out_of_resources(&self) -> bool {
        match self {
            Self::Descriptors { .. } | Self::System(_) => true,
            Self::Resolve { cause, .. } | Self::Listen { cause, .. } => is_exhausted(cause),
            Self::Tls(error) => error.os_error().as_ref().is_some_and(is_exhausted),
            Self::Key(error) => error.is_out_of_descriptors(),
            _ => false,
        }
    }

    /// Returns the `Removed` error if the data directory records that this node was removed from
    /// its cluster.
    pub fn of_removed(recovered: &Recovered, directory: &Path) -> Option<Self> {
        let index = recovered.join_record?.removed?;
        let directory = directory.display().to_string();
        Some(StartError::Removed { node: recovered.node, index, directory })
    }
}
