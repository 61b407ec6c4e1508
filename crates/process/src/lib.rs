//! The interface between a kvstore process and the system that runs it.
//!
//! - Logs: [`log_writer`] writes them without blocking. [`RateLimitedLog`], [`LineLimit`] and
//!   [`slow_log`] limit their volume.
//! - Metrics: [`Exposition`] writes Prometheus's text format, and [`histogram`] records latencies.
//! - Resources: [`resources`] measures their use, [`memory_limit`] finds out how much memory the
//!   process may use, and [`allocator`] returns free memory.
//! - Start and exit: [`announce_ready`] notifies systemd, and [`pid_one`] handles signals.
//! - Standard streams: [`stdin`], [`stdout`] and [`stderr`] also work with non-blocking pipes.
//!
//! This crate is not a stable API.

// The simulator runs the rate limits and the metrics, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod allocator;
mod exposition;
pub mod histogram;
mod line_limit;
pub mod log_writer;
pub mod memory_limit;
pub mod pid_one;
mod rate_limited_log;
pub mod resources;
pub mod slow_log;
mod streams;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub use exposition::Exposition;
pub use line_limit::LineLimit;
pub use rate_limited_log::RateLimitedLog;
use sd_notify::NotifyState;
use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::flag;
pub use streams::{stderr, stdin, stdout};

/// The exit status when a second SIGTERM or SIGINT forces an immediate exit.
const FORCED_EXIT_STATUS: i32 = 1;

/// Makes a second SIGTERM or SIGINT exit from within the signal handler, even if a loop is
/// blocked in a sync. A second SIGHUP does not, because closing a terminal can send it twice: once
/// from the shell and once from the kernel. Returns a flag that the first signal sets.
///
/// # Errors
/// Fails if the operating system rejects a handler.
pub fn exit_on_second_signal() -> io::Result<Arc<AtomicBool>> {
    let shutdown_requested = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        flag::register_conditional_shutdown(
            signal,
            FORCED_EXIT_STATUS,
            Arc::clone(&shutdown_requested),
        )?;
        flag::register(signal, Arc::clone(&shutdown_requested))?;
    }
    Ok(shutdown_requested)
}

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
