//! A replicated key-value store built on Raft, and its Rust client.
//!
//! Start with [`client::Client`]. It finds the leader, retries during a failover, and applies each write at
//! most once.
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
//! # Features
//!
//! - `server` (default) builds the node and the `kvstore` and `kv_client` binaries. Set `default-features = false` if
//!   you need only the client.
//! - `internal-docs` shows the internal modules in this documentation. They are public for the binaries, tests and
//!   benchmarks, and are not a stable API. `docs/architecture.md` explains how they fit together.

// The simulator needs the library to be deterministic, so clippy.toml disallows nondeterministic APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

// The modules are layers, listed from the lowest up. Each imports only from lower layers, which
// `tests/repository/layers.rs` checks.

// Layer 0: basic types, time, histograms, and worker threads for blocking work.
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod histogram;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod time;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod types;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod worker;

// Layer 1: timers, TLS, and the wire format.
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod timer_wheel;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod tls;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod wire;

// Layer 2: HTTP/1.1, the state machine, sockets, consensus and the durable log. They do not import each other.
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod http1;
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod kv;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod net;
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod raft;
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod storage;

// Layer 3: a node without networking, built from `raft`, `kv` and `storage`.
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod replica;

// Layer 4: the client and the server.
pub mod client;
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod server;

// Layer 5: terminal helpers shared by the binaries.
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod terminal;

// Also layer 5: a cluster of child processes on this machine, for `kvstore demo` and the tests.
#[cfg(feature = "server")]
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
#[expect(clippy::disallowed_methods, reason = "this module waits for real processes in real time")]
pub mod local_cluster;
