//! A replicated key-value store built on Raft, which can run inside your program.
//!
//! [`EmbeddedNode`] starts a node on threads of your process, without an async runtime. A lone node
//! needs only a directory:
//!
//! ```
//! use kvstore::{EmbeddedNode, NodeOptions};
//!
//! # let temporary = tempfile::tempdir()?;
//! # let directory = temporary.path();
//! let node = EmbeddedNode::start(NodeOptions::new(directory))?;
//! let client = node.client()?;
//! client.put("colour", "blue")?;
//! assert_eq!(client.get_text("colour")?.value.as_deref(), Some("blue"));
//! node.shutdown()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | to | use |
//! |---|---|
//! | run three copies that survive the loss of one | [`NodeOptions::with_members`] |
//! | use locks, elections, watches and transactions | [`client`], which is the crate `kvstore-client` |
//! | report health and metrics | [`EmbeddedNode::state`], [`EmbeddedNode::metrics`] |
//! | add, replace or remove a member | [`client::Client::change_members`] |
//! | take a backup, and restore it | [`client::Client::backup`], [`Restore`] |
//! | create certificates for TLS | `CertificateRequest`, with the feature `certificates` |
//! | test your program's failover and operations | the crate `kvstore-test-cluster` |
//! | read a complete service with its tests | `examples/primary` in the repository |
//!
//! The package is called `kvstore-node`. Turn off its default features, which only build the
//! programs `kvstore` and `kv_client`:
//!
//! ```toml
//! kvstore-node = { path = "../kvstore", default-features = false }
//! ```
//!
//! # Stability
//!
//! Everything outside the module [`unstable`] is stable. `docs/internals/architecture.md` explains the
//! node itself.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod embed;
mod etcd_layout;
mod replica;
mod restore;
mod server;
mod verdict;

#[doc(inline)]
pub use kvstore_client as client;

#[cfg(feature = "certificates")]
pub use self::embed::{CertificateError, CertificateRequest};
pub use self::embed::{EmbeddedNode, NodeError, NodeErrorKind, NodeOptions, Restore, Restored};
pub use self::server::config::NodeTls;
pub use self::server::{Ending, NodeState};
pub use self::verdict::Condition;

/// **Not stable.** All that `kv_etcd` needs to run a node beside its gateway.
pub mod unstable {
    /// Starts the node on a thread, and stops it.
    pub use crate::embed::NodeThread;
    /// Reads all data of a stopped node, from which a successor cluster starts.
    pub use crate::replica::whole_state;
    /// The limits, the users and the published contact of a node.
    pub use crate::replica::{Budget, Contact, UserOptions};
    /// Convert between a quota and the memory that it needs.
    pub use crate::replica::{default_max_data_bytes, memory_for_quota};
    /// The flags for the root password, which all programs share.
    #[cfg(feature = "programs")]
    pub use crate::server::config::UserFlags;
    /// The settings of a node, and the parts of them that etcd's flags set.
    pub use crate::server::config::{RollbackPolicy, ServerConfig, Timing};
    /// Makes the node's port serve only its peers.
    pub use crate::server::conn::ListenerRole;
    /// Lets a member without a leader pass its calls to another one.
    pub use crate::server::peers::Guest;
    /// Lets members find each other, and prove their identities, before their nodes run.
    pub use crate::server::peers::{NodeKey, PeerEntry, SurveySigner, dial_wait};
    /// Sets up signals and the limit on open files.
    #[cfg(feature = "programs")]
    pub use crate::server::prepare_process;
    /// Bind the ports early, and later load the node that serves them.
    pub use crate::server::{NodeContext, Server, take_ports};
    /// Pass connections to the running node, and read its metrics.
    pub use crate::server::{NodeHandle, NodeMetrics};
    /// Write the data directory of a new cluster from existing data, and choose its first revision.
    pub use crate::server::{revision_at, write_restored};
    /// What the node is doing, or what keeps it from serving.
    pub use crate::verdict::State;
}

/// The insides of the node, for this package's programs and for tests.
#[doc(hidden)]
pub mod internals {
    /// The layout of the data directories of `kv_etcd` and etcd.
    pub mod etcd_layout {
        pub use crate::etcd_layout::*;
    }

    /// Connects Raft and the log on disk to the state machine.
    pub mod replica {
        pub use crate::replica::*;
    }

    /// Creates the data directory of a new cluster from existing data.
    pub mod restore {
        pub use crate::restore::*;
    }

    /// The event loop.
    pub mod server {
        pub use crate::server::*;
    }

    /// The states of a node, and what follows from each.
    pub mod verdict {
        pub use crate::verdict::*;
    }
}
