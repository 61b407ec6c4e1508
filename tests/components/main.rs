//! Tests of single components through their public API. None of them starts a process.
//!
//! They share one binary because each binary costs compile time. To run one module, name it:
//! `cargo test --test components wal_recovery::`.

mod bootstrap_model;
mod fuzz;
mod linearizability;
mod pager;
mod percentile;
mod replica;
mod sim_disk;
mod turn_order;
mod wal_recovery;
mod wire_format;
