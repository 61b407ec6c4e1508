//! `kvstore`: one node of a replicated key-value store.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod advice;
mod certs;
mod flags;
mod inspect;
mod node;
mod probe;
mod restore;

use std::env;
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kvstore::internals::server::config::Timing;
use kvstore::internals::server::http::view_html;
use kvstore_cli::{
    GenerateFlags, Invocation, Variables, hide_passwords, ignore_broken_pipe, one_line,
    print_error, print_help,
};
use kvstore_demo::{DefaultTiming, DemoFlags};
use kvstore_process::allocator::Allocator;
use kvstore_process::log_writer::write_with_timeout;
use kvstore_process::{ignore_file_size_signal, pid_one, stderr, stdout};

use self::advice::with_advice;
use self::flags::Flags;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The environment variables for a node's options.
const VARIABLES: Variables = Variables { prefix: "KVSTORE_NODE", alternatives: &[] };
/// The exit status for a usage error.
const WRONG_USAGE: u8 = 2;

const EXAMPLES: &str = "\
Examples:
  Watch three nodes survive the loss of their leader:
    kvstore demo
  Run a cluster of one node:
    kvstore --id 1 --port 9001 --data-dir data/single
  Run the first of three nodes on this machine:
    kvstore --id 1 --port 9001 --peers 9002,9003 --data-dir data/node-1
  Check the data directory of a stopped node:
    kvstore inspect data/node-1";

/// One node of a replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "kvstore", version, after_help = EXAMPLES)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Cli {
    #[command(flatten)]
    node: Option<Flags>,
    /// Exits when the parent process with this PID exits. The demo starts its nodes with this
    /// option.
    #[arg(long, value_name = "PID", hide = true)]
    ends_with: Option<i32>,
    /// Notifies systemd only once the node serves. The Debian package needs that to learn when a new
    /// cluster has formed.
    #[arg(long, hide = true)]
    ready_when_serving: bool,
    #[command(subcommand)]
    command: Option<ServerCommand>,
}

#[derive(Debug, Subcommand)]
enum ServerCommand {
    /// Runs three nodes, kills and stops leaders, and checks what happens.
    Demo(DemoFlags),
    /// Verifies a stopped node's data directory or a backup, and shows what it contains.
    Inspect(inspect::InspectFlags),
    /// Creates the data directory for the first node of a new cluster from a backup. Reads the node's
    /// variables too.
    Restore(Box<restore::RestoreFlags>),
    /// Creates a TLS certificate for a node or a client, and a CA if there is none.
    Certs(certs::CertsFlags),
    /// Requests a health check over HTTP, and exits with 0 if the status is 200.
    Probe(probe::ProbeFlags),
    /// Writes the man pages and shell completions.
    Generate(GenerateFlags),
}

fn main() -> ExitCode {
    pid_one::exit_on_signal();
    ignore_file_size_signal();
    let command = VARIABLES.document(Cli::command());
    let invocation = match VARIABLES.apply(&command, env::args_os().collect(), env::vars_os()) {
        Ok(invocation) => invocation,
        Err(error) => return wrong_usage(&error.to_string()),
    };
    let matches = command.clone().try_get_matches_from(&invocation.words);
    let (cli, matches) = match matches.and_then(|it| Ok((Cli::from_arg_matches(&it)?, it))) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() => {
            let line = one_line(&without_false_subcommand(error, &command), &["--peers"]);
            return wrong_usage(&invocation.explain(&line));
        }
        // clap reports the help and the version as errors, but they go to stdout and succeed.
        Err(help) => return after_printing(print_help(&help), ExitCode::SUCCESS),
    };
    match cli.command {
        Some(ServerCommand::Demo(flags)) => run_demo(&flags),
        Some(ServerCommand::Inspect(flags)) => inspect::run(&flags),
        Some(ServerCommand::Restore(flags)) => restore::run(*flags, &matches, &invocation),
        Some(ServerCommand::Certs(flags)) => certs::run(&flags),
        Some(ServerCommand::Probe(flags)) => probe::run(&flags),
        Some(ServerCommand::Generate(flags)) => exit_status(flags.run(command), &invocation),
        None => match cli.node {
            Some(flags) => node::run(flags, cli.ends_with, cli.ready_when_serving, &invocation),
            None => wrong_usage("--id and --port are required"),
        },
    }
}

/// Corrects `error` if it is about a stray word after a node's options. clap reports any such word
/// as a subcommand that conflicts with them.
fn without_false_subcommand(error: clap::Error, command: &clap::Command) -> clap::Error {
    match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::ArgumentConflict, Some(stray @ ContextValue::String(word)))
            if command.find_subcommand(word).is_none() =>
        {
            let mut error = clap::Error::new(ErrorKind::UnknownArgument);
            error.insert(ContextKind::InvalidArg, stray.clone());
            error
        }
        _ => error,
    }
}

/// Runs the demo with what it needs from the node's crate, on which it cannot depend.
fn run_demo(flags: &DemoFlags) -> ExitCode {
    let Timing { heartbeat, election_min, election_max } = Timing::default();
    let timing = DefaultTiming { heartbeat, election_min, election_max };
    kvstore_demo::run(flags, timing, &view_html(""))
}

/// Flushes standard output and returns `status`. Returns a failure instead if printing failed for
/// any reason other than a closed pipe.
fn after_printing(printed: io::Result<()>, status: ExitCode) -> ExitCode {
    match ignore_broken_pipe(printed.and_then(|()| stdout().flush())) {
        Ok(()) => status,
        Err(error) => fail(format_args!("cannot write to standard output: {error}")),
    }
}

/// Prints why a subcommand failed, and returns its exit status.
fn fail(reason: impl Display) -> ExitCode {
    print_error(format_args!("kvstore: {reason}"));
    ExitCode::FAILURE
}

fn wrong_usage(line: &str) -> ExitCode {
    let line = hide_passwords(line);
    write_with_timeout(stderr, &format!("kvstore: {line} (see kvstore --help)"));
    ExitCode::from(WRONG_USAGE)
}

/// Prints the error in `result`, if there is one, and returns the exit status.
fn exit_status(result: anyhow::Result<()>, invocation: &Invocation) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            write_with_timeout(
                stderr,
                &format!("kvstore: {}", invocation.explain(&with_advice(&*error))),
            );
            ExitCode::FAILURE
        }
    }
}
