//! A replicated key-value store built on Raft, and its Rust client.
//!
//! Start with [`client::Client`]. It finds the leader, retries during a failover, and applies each
//! write at most once.
//!
//! ```no_run
//! use kvstore::client::{Client, Comparison, Options};
//!
//! let mut client = Client::connect(Options::new(["127.0.0.1:9001", "127.0.0.1:9002"]))?;
//!
//! client.put("colour", "blue")?;
//! assert_eq!(client.get("colour")?.value.as_deref(), Some(&b"blue"[..]));
//!
//! // Sets the key only if it does not exist yet.
//! match client.compare_and_set("owner", None, "alice")?.value {
//!     Comparison::Set => println!("alice is the owner"),
//!     Comparison::Mismatch { current, .. } => println!("the owner is {current:?}"),
//! }
//! # Ok::<(), kvstore::client::Error>(())
//! ```
//!
//! A program that needs only the client should depend on the crate `kvstore-client`, which
//! [`client`] re-exports.
//!
//! # The node
//!
//! The other modules are the node. [`server`] is its event loop, which drives a [`replica`]. The
//! replica connects Raft and the log on disk to the state machine in [`kvstore_store`]. These
//! modules are not a stable API. `docs/learning/architecture.md` explains how they fit together.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod replica;
pub mod server;

#[doc(inline)]
pub use kvstore_client as client;
