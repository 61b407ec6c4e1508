//! `kv_gateway`: serves etcd's v3 API from a kvstore cluster.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::env;
use std::fmt::Display;
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kv_gateway::config::{Flags, Unavailable};
use kv_gateway::server::{Config, Server};
use kvstore_cli::{
    GenerateFlags, Variables, chain_with_hint, hide_passwords, one_line, print_error, print_help,
};
use kvstore_process::allocator::{self, Allocator};
use kvstore_process::log_writer::{self, write_with_timeout};
use kvstore_process::{announce_ready, ignore_file_size_signal, pid_one, stderr};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The environment variables for a gateway's options.
const VARIABLES: Variables =
    Variables { prefix: "KVSTORE_GATEWAY", alternatives: &["port", "endpoints"] };
/// The exit status for a usage error.
const WRONG_USAGE: u8 = 2;

const EXAMPLES: &str = "\
Examples:
  Serve etcd's clients at 127.0.0.1:2379, from three nodes on this machine:
    kv_gateway --port 9001,9002,9003
  Use TLS towards both the nodes and the clients:
    kv_gateway --endpoints https://db1:9001 --cacert ca.crt --listen 10.0.0.5:2379 \\
      --cert-file gateway.crt --key-file gateway.key --trusted-ca-file ca.crt";

/// Serves etcd's v3 API, as gRPC and JSON, from a kvstore cluster.
#[derive(Debug, Parser)]
#[command(name = "kv_gateway", version, args_conflicts_with_subcommands = true)]
#[command(after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    serve: Flags,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Writes the man pages and shell completions
    Generate(GenerateFlags),
}

fn main() -> ExitCode {
    pid_one::exit_on_signal();
    ignore_file_size_signal();

    let command = VARIABLES.document(Cli::command());
    let invocation = match VARIABLES.apply(&command, env::args_os().collect(), env::vars_os()) {
        Ok(invocation) => invocation,
        Err(error) => return wrong_usage(error),
    };
    let matches = command.clone().try_get_matches_from(&invocation.words);
    let result = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(Cli { command: Some(Command::Generate(flags)), .. }) => flags.run(command),
        Ok(Cli { serve: flags, command: None }) => match flags.into_config() {
            Ok(config) => serve(config),
            Err(error) if error.is::<Unavailable>() => Err(error),
            Err(error) => return wrong_usage(invocation.explain(&format!("{error:#}"))),
        },
        Err(error) if !error.use_stderr() => {
            print_help(&error).context("cannot write to standard output")
        }
        Err(error) => {
            return wrong_usage(invocation.explain(&one_line(&error, &["--port", "--endpoints"])));
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let message = format!("kv_gateway: {}", chain_with_hint(&error));
            write_with_timeout(stderr, &invocation.explain(&message));
            ExitCode::FAILURE
        }
    }
}

fn serve(config: Config) -> anyhow::Result<()> {
    allocator::start_purging(None).context("cannot start a thread")?;
    let log = log_writer::init();
    let address = config.listen[0].address.clone();
    let result = Server::start(config).and_then(|server| {
        // The event loop handles signals from here on, and lets the calls in flight finish.
        pid_one::stop_exiting_on_signal();
        announce_ready(&format!("kv_gateway: listening on {address}"));
        server.run().context("the event loop failed")
    });
    log.flush();
    result
}

fn wrong_usage(message: impl Display) -> ExitCode {
    let message = hide_passwords(&message.to_string());
    print_error(format_args!("kv_gateway: {message}; see kv_gateway --help"));
    ExitCode::from(WRONG_USAGE)
}
