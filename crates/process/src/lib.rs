//! The interface between a kvstore process and the system that runs it.
//!
//! - Logs: `log_writer` writes them without blocking. [`RateLimitedLog`], [`LineLimit`] and
//!   [`slow_log`] limit their volume.
//! - Metrics: [`Exposition`] writes Prometheus's text format, and [`histogram`] records latencies.
//! - Resources: [`resources`] measures their use, [`memory_limit`] finds out how much memory the
//!   process may use, and `allocator` returns free memory.
//! - Start and exit: `announce_ready` notifies systemd, and `pid_one` handles signals.
//! - Standard streams: [`stdin`], [`stdout`] and [`stderr`] also work with non-blocking pipes.
//!
//! This crate is not a stable API.

// The simulator runs the rate limits and the metrics, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(feature = "programs")]
pub mod allocator;
mod exposition;
pub mod histogram;
#[cfg(feature = "programs")]
mod lifecycle;
mod line_limit;
#[cfg(feature = "programs")]
pub mod log_writer;
pub mod memory_limit;
#[cfg(feature = "programs")]
pub mod pid_one;
mod rate_limited_log;
pub mod resources;
pub mod slow_log;
mod streams;

pub use exposition::Exposition;
#[cfg(feature = "programs")]
pub use lifecycle::{
    announce_ready, exit_on_second_signal, exits_on_hangup, ignore_file_size_signal, notify_systemd,
};
pub use line_limit::LineLimit;
pub use rate_limited_log::{LogLine, RateLimitedLog};
pub use streams::{stderr, stdin, stdout};
