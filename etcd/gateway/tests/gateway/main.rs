//! Tests the `kv_gateway` binary in front of real nodes, with etcd's own clients as the judges.
//!
//! Run `cargo build --profile test --workspace` for the other programs, and then
//! `cargo test --workspace --test gateway`.

mod arbiter;
mod certificates;
mod clients;
mod differential;
mod first_bytes;
mod grpc_client;
mod harness;
mod security;
mod server;
mod service;
mod session;
mod snapshots;
mod users;
mod watches;
