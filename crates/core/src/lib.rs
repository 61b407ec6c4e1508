//! The parts of kvstore that need no socket and no file: [`raft`], the [`timer_wheel`], and the
//! framing and encodings in [`wire`]. The crate `kvstore-protocol` has all messages except Raft's.
//!
//! Each is a state machine that takes its input and the current [`time`] as arguments, so a test
//! can run it deterministically.
//!
//! Only the types that `kvstore-client` re-exports are a stable API.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod queue;
pub mod raft;
pub mod time;
pub mod timer_wheel;
pub mod types;
pub mod wire;
pub mod worker;
