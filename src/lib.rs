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
//! Everything outside the module [`unstable`] is stable. That module is the node itself, which
//! `docs/internals/architecture.md` explains.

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

/// **Not stable.** The node itself, for this project's programs and tests. Any release may change it.
pub mod unstable {
    pub use crate::embed::NodeThread;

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
