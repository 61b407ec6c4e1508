//! A replicated key-value store that is small enough to read in an hour.
//!
//! The package's `README.md` lists what it leaves out, and `docs/learning/small-node.md` builds it
//! step by step. Each module uses only those before it in this list:
//!
//! 1. [`connection`] sends and receives frames on a non-blocking socket.
//! 2. [`store`] holds the keys, and applies each write once.
//! 3. [`protocol`] defines what the frames contain.
//! 4. [`options`] turns the command line into Raft's settings.
//! 5. [`network`] polls all sockets, and keeps a link to each other node.
//! 6. [`log_file`] keeps Raft's state on disk.
//! 7. [`node`] is the event loop, which connects all of these to Raft.

pub mod connection;
pub mod log_file;
pub mod network;
pub mod node;
pub mod options;
pub mod protocol;
pub mod store;
