//! `kv_gateway`: serves etcd's v3 API from a kvstore cluster.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
use clap::error::ErrorKind;
use clap::{Parser, Subcommand};
use kv_gateway::config::{Config, Flags};
use kv_gateway::import::{self, ImportFlags};
use kv_gateway::server::Server;
use kvstore::terminal::log_writer::{self, write_with_timeout};
use kvstore::terminal::{
    ignore_broken_pipe, ignore_file_size_signal, one_line, print_error, print_help, stderr, stdout,
};

/// The exit status for a usage error.
const WRONG_USAGE: u8 = 2;

/// Serves etcd's v3 API, as gRPC and JSON, from a kvstore cluster.
#[derive(Debug, Parser)]
#[command(name = "kv_gateway", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(flatten)]
    serve: Flags,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Copies the keys and leases of a running etcd into a backup for `kvstore restore`. Stop etcd's clients first
    Import(ImportFlags),
}

fn main() -> ExitCode {
    ignore_file_size_signal();
    let result = match Cli::try_parse() {
        Ok(Cli { command: Some(Command::Import(flags)), .. }) => import::run(flags).and_then(print_line),
        Ok(Cli { serve: flags, command: None }) => match flags.into_config() {
            Ok(config) => serve(config),
            Err(error) => return wrong_usage(format_args!("{error:#}")),
        },
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            print_help(&error).context("cannot write to standard output")
        }
        Err(error) => return wrong_usage(one_line(&error)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            write_with_timeout(stderr, &format!("kv_gateway: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn serve(config: Config) -> anyhow::Result<()> {
    let log = log_writer::init();
    let result = Server::start(config).and_then(|server| {
        write_with_timeout(stdout, &format!("kv_gateway: listening on {}", server.address()));
        server.run().context("the event loop failed")
    });
    log.flush();
    result
}

fn print_line(line: impl Display) -> anyhow::Result<()> {
    let printed = stdout().write_all(format!("{line}\n").as_bytes()).and_then(|()| stdout().flush());
    ignore_broken_pipe(printed).context("cannot write to standard output")
}

fn wrong_usage(message: impl Display) -> ExitCode {
    print_error(format_args!("kv_gateway: {message}; see kv_gateway --help"));
    ExitCode::from(WRONG_USAGE)
}
