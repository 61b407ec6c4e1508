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
//! | test your program's failover | the crate `kvstore-test-cluster` |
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
//! The stable API is the items at the root of this crate, and [`client`]. The modules [`server`] and
//! [`replica`] are the node itself, and can change in any release. `server` is the event loop, and
//! `replica` connects Raft and the log on disk to the state machine in [`kvstore_store`].
//! `docs/learning/architecture.md` explains how they fit together.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod embed;
#[doc(hidden)]
pub mod etcd_layout;
pub mod replica;
pub mod server;

#[doc(inline)]
pub use kvstore_client as client;

pub use self::embed::{EmbeddedNode, NodeError, NodeErrorKind, NodeOptions, NodeTls};
#[doc(inline)]
pub use self::server::Ending;
