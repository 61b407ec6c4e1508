//! A replicated key-value store that survives the death of its leader.
//!
//! The modules are layers: each imports only modules of lower layers (`tests/tidy` checks it). Read them
//! from the lowest up, in the order of the lines below, or follow one put through all of them in
//! `docs/architecture.md`.

// Layer 0: the types that everything else uses, time as a value, durations that are counted, and a thread for
// work that takes long.
pub mod histogram;
pub mod time;
pub mod types;
pub mod worker;

// Layer 1: values and their bytes; encryption; timers.
pub mod timer_wheel;
pub mod tls;
pub mod wire;

// Layer 2, none of which imports another: consensus, the replicated state, the durable log, sockets.
pub mod kv;
pub mod net;
pub mod raft;
pub mod storage;

// Layer 3: one node without its sockets, made of raft, kv and storage.
pub mod replica;

// Layer 4: the two ends of a client's connection.
pub mod client;
pub mod server;

// Shared by the two binaries.
#[doc(hidden)]
pub mod terminal;

// Layer 5: a cluster of child processes on this machine, for `kvstore demo` and the tests.
#[doc(hidden)]
pub mod local_cluster;
