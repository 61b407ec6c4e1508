//! `kv_client`: the command-line client.
//!
//! [`arguments`] parses the command line, and [`kvstore_commands`] runs the command and prints its
//! result.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod habits;
mod operands;
mod user;

use std::process::ExitCode;

use arguments::{Arguments, asks_for_json};
use clap::CommandFactory;
use kvstore_process::{ignore_file_size_signal, pid_one};

fn main() -> ExitCode {
    if let Some(status) = kvstore_commands::run_lock_helper() {
        return status;
    }
    pid_one::exit_on_signal();
    ignore_file_size_signal();
    match arguments::from_command_line() {
        Ok((settings, command)) => kvstore_commands::run(&command, &settings, Arguments::command),
        Err(error) => kvstore_commands::report_usage(&error, asks_for_json()),
    }
}
