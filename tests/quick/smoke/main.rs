//! The tests on real processes that `cargo test` runs: the README's failover, durability, and the
//! Rust client.
//!
//! They need no special program or privilege. `tests/slow/cluster` has the other tests of this kind.

mod durability;
mod elections;
mod examples;
mod futures;
mod nonblocking;
mod quest;
mod reads;
mod repeated_writes;
mod shared_client;
mod typed_quest;
