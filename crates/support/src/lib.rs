//! What the programs `kvstore`, `kv_client` and `kv_gateway` have in common: command lines, logging, metrics
//! and HTTP/1.1.
//!
//! This crate is not a stable API.

// The simulator needs this crate to be deterministic, so clippy.toml disallows nondeterministic APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod exposition;
pub mod histogram;
pub mod http1;
#[expect(clippy::disallowed_methods, reason = "this module waits for real processes in real time")]
pub mod local_cluster;
pub mod process;
mod rate_limited_log;
pub mod slow_log;
pub mod status_json;
pub mod terminal;

pub use exposition::Exposition;
pub use rate_limited_log::RateLimitedLog;
