//! The commands of `kv_client`, which are thin wrappers around [`kvstore_client::Client`].
//!
//! The program parses a [`CommandArguments`], resolves its global options into [`ClientSettings`],
//! and passes both to [`run`]. The exit status is part of the interface: 0 success, 1 negative
//! result, 2 usage error, 3 outcome unknown, 4 failed and certainly not applied.
//!
//! The module `arguments` defines the commands, `commands` runs them, and `output` prints their
//! results. `bench` is the load generator, and `lock` supervises a command that runs under a lock.
//!
//! This crate is not a stable API.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod backup;
mod bench;
mod commands;
mod events;
mod export_file;
mod failure;
mod fields;
mod held_locks;
mod import_file;
mod listing;
mod lock;
mod members;
mod names;
mod newcomer;
mod output;
mod password;
mod saved_revert;
mod settings;
mod status;
mod top;
mod usage;
mod view;

use std::process::ExitCode;

pub use arguments::CommandArguments;
pub use arguments::coordination::parse_duration;
use failure::Failure;
use kvstore_cli::{ignore_broken_pipe, one_line, print_help};
pub use lock::run_lock_helper;
use output::Output;
pub use password::ask_password;
pub use settings::ClientSettings;

/// The options of `kv_client` that take a list of addresses.
pub const LIST_OPTIONS: [&str; 2] = ["--port", "--endpoints"];

/// Runs the command in `arguments` with `settings`, prints its result or its error, and returns the
/// exit status.
///
/// `definition` returns the program's whole command line, from which `generate` writes the man
/// pages and shell completions.
pub fn run(
    arguments: &CommandArguments,
    settings: &ClientSettings,
    definition: fn() -> clap::Command,
) -> ExitCode {
    output::print_notes();
    let command = &arguments.command;
    let mut output = Output::new(settings.json, settings.is_backup_to_stdout(command));
    output.unreachable_hint = settings.unreachable_hint();
    output.is_write_named = settings.write_id.is_some();
    let result = commands::run(command, settings, definition, &mut output).and_then(|status| {
        ignore_broken_pipe(output.flush())?;
        Ok(status)
    });
    ExitCode::from(result.unwrap_or_else(|failure| output.failure(&failure)))
}

/// Prints an error from parsing the command line, and returns the exit status. Help and version
/// output succeed. Anything else is a one-line usage error, which `json` also prints as an object.
pub fn report_usage(error: &clap::Error, json: bool) -> ExitCode {
    let failure = if error.use_stderr() {
        Failure::Usage(one_line(error, &LIST_OPTIONS))
    } else {
        let Err(error) = print_help(error) else { return ExitCode::SUCCESS };
        Failure::Output(error)
    };
    ExitCode::from(Output::new(json, false).failure(&failure))
}
