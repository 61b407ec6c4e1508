//! Tests that try many inputs, crashes or orders of events. None of them starts a process.
//!
//! A plain `cargo test` leaves them out. After a change to the storage, run
//! `cargo test --test exhaustive wal_recovery::`.

mod bootstrap_model;
mod fuzz;
mod linearizability;
mod read_model;
mod sim_disk;
mod wal_recovery;
