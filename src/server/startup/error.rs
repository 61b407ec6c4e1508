//! Why a node does not start, and why it ends.

use std::io;
use std::path::Path;

use thiserror::Error;

use crate::replica;
use crate::storage::{Recovered, WriteError};
use crate::tls::CredentialError;
use crate::types::{LogIndex, NodeId};

/// Why a node does not start. Whoever started it can act on each.
#[derive(Debug, Error)]
pub enum StartError {
    /// The name to listen on has no address.
    #[error(
        "no address to listen on yet for {address}: {cause}; correct --host or --http, or the name service, if it never comes"
    )]
    Resolve {
        /// The `HOST:PORT`.
        address: String,
        /// What the system said.
        cause: io::Error,
    },
    /// The address to listen on is not this machine's.
    #[error(
        "cannot listen on {address} yet: no network interface here has that address; correct --host or --http if none ever will"
    )]
    NotHere {
        /// The `HOST:PORT`.
        address: String,
    },
    /// Another process has the port.
    #[error("port taken: another process listens on {address}; stop it, or choose another --port or --http")]
    PortTaken {
        /// The `HOST:PORT`.
        address: String,
    },
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {cause}; choose another --host, --port or --http")]
    Listen {
        /// The `HOST:PORT`.
        address: String,
        /// What the system said.
        cause: io::Error,
    },
    /// What `--tls` names is not this node's.
    #[error("--tls {path}: {cause}")]
    Tls {
        /// The file or directory.
        path: String,
        /// What is wrong with it.
        cause: CredentialError,
    },
    /// A node would run out of them in the middle of its work.
    #[error(
        "this process may open {allowed} files, and the node needs {needed}: raise the limit (`ulimit -n`, \
         LimitNOFILE= in a systemd unit)"
    )]
    Descriptors {
        /// The limit.
        allowed: u64,
        /// The least that will do.
        needed: u64,
    },
    /// The cluster has removed the node.
    #[error(
        "node {node} was removed from the cluster at revision {index}; its data stay in {directory}. \
         If another one has taken its place, nothing is left to do; to let it in again, move the directory aside and run \
         `kv_client member add {node}`"
    )]
    Removed {
        /// The node.
        node: NodeId,
        /// The index of the configuration without it.
        index: LogIndex,
        /// Its directory.
        directory: String,
    },
    /// The state in the snapshot is of another format.
    #[error(transparent)]
    State(#[from] replica::StateError),
    /// Poll or signals cannot be set up.
    #[error("cannot set up the event loop: {0}; raise the limit on open files, or free some memory")]
    System(#[from] io::Error),
}

impl StartError {
    /// Whether it may be otherwise in a moment: after a boot the network often comes late, and names appear when
    /// what they name does.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(self, StartError::Resolve { .. } | StartError::NotHere { .. })
    }

    /// Why no node starts from this directory, if its cluster has removed it.
    #[must_use]
    pub fn of_removed(recovered: &Recovered, directory: &Path) -> Option<Self> {
        let index = recovered.join_record?.removed?;
        let directory = directory.display().to_string();
        Some(StartError::Removed { node: recovered.node, index, directory })
    }

    pub(super) fn of_port(address: &str, cause: io::Error) -> Self {
        let address = address.to_owned();
        match cause.kind() {
            io::ErrorKind::AddrInUse => StartError::PortTaken { address },
            io::ErrorKind::AddrNotAvailable => StartError::NotHere { address },
            _ => StartError::Listen { address, cause },
        }
    }
}

/// Why a node ended that was not told to.
#[derive(Debug, Error)]
pub enum RunError {
    /// The log could not be written. Nothing unsynced was promised to anybody.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The cluster has gone on to what newer programs understand, or this node is a copy of one that runs.
    #[error("{0}")]
    Unfit(String),
    /// The poll failed.
    #[error("the event loop cannot go on: {0}; start the node again")]
    Poll(#[from] io::Error),
}
