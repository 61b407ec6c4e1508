//! What kvstore's other crates share: ids and other small [`types`], the [`time`] that a state
//! machine takes as an argument, and [`worker`] threads.
//!
//! Only the types that `kvstore-client` re-exports are a stable API.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod queue;
pub mod time;
pub mod types;
pub mod worker;
