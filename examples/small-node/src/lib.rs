//! A replicated key-value store that is small enough to read in an hour.
//!
//! The package's `README.md` lists what it leaves out, and `docs/learning/small-node.md` builds it
//! step by step. Each module uses only those before it in this list:
//!
//! 1. [`connection`] sends and receives frames on a non-blocking socket.
//! 2. [`members`] lists the nodes of the cluster.
//! 3. [`store`] holds the keys, and applies each write once.
//! 4. [`protocol`] defines the requests of clients, and their responses.
//! 5. [`options`] turns the command line into settings.
//! 6. [`network`] polls all sockets, and keeps a link to each other node.
//! 7. [`log_file`] keeps Raft's state on disk.
//! 8. [`node`] is the event loop, which connects all of these to Raft.

pub mod connection;
pub mod log_file;
pub mod members;
pub mod network;
pub mod node;
pub mod options;
pub mod protocol;
pub mod store;
