//! `kvstore demo`: the quest, played and checked by itself on three real processes; or one kind of
//! fail-over, many times, measured; or a long time under full load; or a cluster to play with.

/// Prints a line on standard output. `println` would panic where nobody reads any more.
macro_rules! say {
    ($($line:tt)*) => {
        $crate::demo::print(format_args!("{}\n", format_args!($($line)*)))
    };
}

mod bystander;
mod cleanup;
mod footprint;
mod percentile;
mod quest;
mod soak;
mod trials;
mod view;

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use kvstore::terminal::{complain, stdout};
use thiserror::Error;

pub(crate) use cleanup::end_with;
use trials::{Plan, Strike};

/// What the demo is asked to do.
#[derive(Debug, Args)]
pub(crate) struct DemoFlags {
    /// Repeats one kind of fail-over so often and prints the distribution, instead of the quest.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    trials: Option<u32>,
    /// What happens to the leader in each trial.
    #[arg(long, value_enum, default_value = "kill", requires = "trials")]
    signal: Strike,
    /// Puts so many keys of 16 bytes with values of 100 before the first trial, with the `kv_client`
    /// beside this program.
    #[arg(long, value_name = "K", default_value_t = 0, requires = "trials")]
    keys: u64,
    /// Prints each trial as one JSON object, a line each, instead of the distribution.
    #[arg(long, requires = "trials")]
    json: bool,
    /// Keeps 64 connections busy for so long, 20 seconds at least, while links are reset, a node is paused and
    /// hostile clients connect, and judges whether others noticed.
    #[arg(long, value_name = "SECONDS", conflicts_with = "trials")]
    #[arg(value_parser = clap::value_parser!(u64).range(soak::SHORTEST_SECONDS..))]
    soak: Option<u64>,
    /// Runs three nodes to play with: they are watched in a browser, and killed, stopped and cut off from here.
    #[arg(long, conflicts_with_all = ["trials", "soak"])]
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

/// Plays the quest, or measures, telling what it does as it goes.
pub(crate) fn run(flags: &DemoFlags) -> ExitCode {
    let result = match *flags {
        DemoFlags { bystander: true, .. } => bystander::stand_by(),
        DemoFlags { remove: Some(ref directory), .. } => cleanup::remove_after_demo(directory),
        DemoFlags { soak: Some(seconds), .. } => soak::run(seconds),
        DemoFlags { view: true, slow, .. } => view::play(slow),
        DemoFlags { trials: Some(count), signal: strike, keys, json, .. } => {
            trials::run(Plan { count, strike, keys, json })
        }
        _ => quest::play(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let output = error.downcast_ref::<OutputError>();
            // Who has read enough hears no more. But not all was seen that success stands for.
            if output.is_none_or(|OutputError(cause)| cause.kind() != ErrorKind::BrokenPipe) {
                complain(format_args!("kvstore demo: {error:#}"));
            }
            ExitCode::FAILURE
        }
    }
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
