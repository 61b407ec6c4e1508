//! The interface between a kvstore process and the system that runs it.
//!
//! - Logs: [`log_writer`] writes them without blocking. [`RateLimitedLog`] and [`slow_log`] limit
//!   their volume.
//! - Metrics: [`Exposition`] writes Prometheus's text format, and [`histogram`] records latencies.
//! - Resources: [`resources`] measures their use and limits, and [`allocator`] returns free memory.
//! - Start and exit: [`announce_ready`] notifies systemd, and [`pid_one`] handles signals.
//! - Standard streams: [`stdin`], [`stdout`] and [`stderr`] also work with non-blocking pipes.
//!
//! This crate is not a stable API.

// The simulator runs the rate limits and the metrics, so clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod allocator;
mod exposition;
pub mod histogram;
pub mod log_writer;
pub mod pid_one;
mod rate_limited_log;
pub mod resources;
pub mod slow_log;
mod streams;

use std::sync::Arc;

pub use exposition::Exposition;
pub use rate_limited_log::RateLimitedLog;
use sd_notify::NotifyState;
use signal_hook::consts::SIGXFSZ;
use signal_hook::flag;
pub use streams::{stderr, stdin, stdout};

/// Handles `SIGXFSZ`, so that exceeding the file size limit makes the write fail with an error. By
/// default the signal would kill the process without a message.
pub fn ignore_file_size_signal() {
    _ = flag::register(SIGXFSZ, Arc::default());
}

/// Reports that a server has started: prints `line` to stdout, and notifies systemd if it started
/// the process.
pub fn announce_ready(line: &str) {
    log_writer::write_with_timeout(stdout, line);
    notify_systemd();
}

/// Reports to systemd that the server is ready, if systemd started the process.
pub fn notify_systemd() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        log::warn!("cannot notify systemd through NOTIFY_SOCKET: {error}");
    }
}
