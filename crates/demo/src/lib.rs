//! `kvstore demo`: demonstrates and checks failover on three real processes, or starts the
//! playground.
//!
//! The demo starts its nodes from the current executable, so only the `kvstore` program can call
//! [`run`]. This crate is not a stable API.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

/// Prints a line on standard output. Unlike `println!`, returns an error instead of panicking if
/// the pipe is closed.
macro_rules! say {
    ($($line:tt)*) => {
        $crate::print(format_args!("{}\n", format_args!($($line)*)))
    };
}

mod coordination;
mod election;
mod playground;
mod quest;

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use kvstore_cli::{chain_with_hint, print_error};
use kvstore_local_cluster::cleanup;
use kvstore_process::stdout;
use thiserror::Error;

/// The arguments of `kvstore demo`.
#[derive(Debug, Args)]
pub struct DemoFlags {
    /// Runs a cluster that you control in a browser: write keys, kill or freeze nodes, cut links
    /// and drop messages.
    #[arg(long)]
    view: bool,
    /// Makes heartbeats and election timeouts N times as long, so that you can follow them by eye.
    #[arg(long, value_name = "N", default_value_t = 40, requires = "view")]
    #[arg(value_parser = clap::value_parser!(u32).range(playground::SLOW_FACTORS))]
    slow: u32,
    /// The port on 127.0.0.1 at which the browser finds the page [default: a free one].
    #[arg(long, value_name = "P", requires = "view")]
    port: Option<u16>,
    /// Internal: waits for the parent demo to exit, then removes its directory.
    #[arg(long, value_name = "DIR", hide = true, exclusive = true)]
    remove: Option<PathBuf>,
}

/// A node's default timing, which the playground multiplies by `--slow`.
#[derive(Clone, Copy, Debug)]
pub struct DefaultTiming {
    /// The interval between heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// The longest election timeout.
    pub election_max: Duration,
}

/// Runs the mode of the demo that `flags` selects, and returns the exit status.
///
/// The playground slows down `timing`, and appends its controls to `view_html`, which is a node's
/// live view without closing tags.
pub fn run(flags: &DemoFlags, timing: DefaultTiming, view_html: &str) -> ExitCode {
    let result = match &flags.remove {
        Some(directory) => cleanup::remove_after_demo(directory),
        None if flags.view => playground::play(flags.port, flags.slow, timing, view_html),
        None => quest::play(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let output = error.downcast_ref::<OutputError>();
            // If standard output is a closed pipe, print no error. Still exit with a failure,
            // because not all of the demo's checks have run.
            if output.is_none_or(|OutputError(cause)| cause.kind() != ErrorKind::BrokenPipe) {
                print_error(format_args!("kvstore demo: {}", chain_with_hint(&error)));
            }
            ExitCode::FAILURE
        }
    }
}

/// Returns the path of the running executable.
fn current_program() -> Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this executable")
}

/// A failed write to standard output.
#[derive(Debug, Error)]
#[error("cannot write to standard output: {0}")]
struct OutputError(io::Error);

/// Writes `text` to standard output and flushes it. The `say!` macro calls this.
fn print(text: fmt::Arguments<'_>) -> Result<()> {
    let mut out = stdout();
    Ok(out.write_fmt(text).and_then(|()| out.flush()).map_err(OutputError)?)
}
