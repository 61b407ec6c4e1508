//! `kvstore demo`: runs the quest on three real processes and checks it, or starts a cluster to play with.

/// Prints a line on standard output. `println` would panic where nobody reads any more.
macro_rules! say {
    ($($line:tt)*) => {
        $crate::demo::print(format_args!("{}\n", format_args!($($line)*)))
    };
}

mod quest;
mod view;

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use kvstore::local_cluster::{cleanup, stall_detector};
use kvstore::terminal::{print_error, stdout};
use thiserror::Error;

/// What the demo is asked to do.
#[derive(Debug, Args)]
pub(crate) struct DemoFlags {
    /// Runs three nodes to play with: they are watched in a browser, and killed, stopped and cut off from here.
    #[arg(long)]
    view: bool,
    /// Makes their heartbeats and election timeouts so many times as long, for eyes to follow.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "view")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=view::SLOWEST))]
    slow: u32,
    /// Stands beside a soak: naps, and reports how long the naps took.
    #[arg(long, hide = true, exclusive = true)]
    bystander: bool,
    /// Stands beside a demo, and removes its directory when it is gone.
    #[arg(long, value_name = "DIR", hide = true, exclusive = true)]
    remove: Option<PathBuf>,
}

/// Plays the quest, telling what it does as it goes.
pub(crate) fn run(flags: &DemoFlags) -> ExitCode {
    let result = match *flags {
        DemoFlags { bystander: true, .. } => stall_detector::stand_by(|line| Ok(say!("{line}")?)),
        DemoFlags { remove: Some(ref directory), .. } => cleanup::remove_after_demo(directory),
        DemoFlags { view: true, slow, .. } => view::play(slow),
        _ => quest::play(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let output = error.downcast_ref::<OutputError>();
            // Who has read enough hears no more. But not all was seen that success stands for.
            if output.is_none_or(|OutputError(cause)| cause.kind() != ErrorKind::BrokenPipe) {
                print_error(format_args!("kvstore demo: {error:#}"));
            }
            ExitCode::FAILURE
        }
    }
}

/// This program's own file.
fn current_program() -> Result<PathBuf> {
    std::env::current_exe().context("cannot find this program's own file")
}

/// Standard output takes no more.
#[derive(Debug, Error)]
#[error("cannot write to standard output: {0}")]
struct OutputError(io::Error);

/// Prints a part of a line, or a line; see `say`.
fn print(text: fmt::Arguments<'_>) -> Result<(), OutputError> {
    let mut out = stdout();
    out.write_fmt(text).and_then(|()| out.flush()).map_err(OutputError)
}
