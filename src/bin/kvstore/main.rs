//! `kvstore`: one node of a replicated key-value store.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod advice;
mod certs;
mod demo;
mod etcd_layout;
mod inspect;
mod probe;
mod restore;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kvstore::server::config::{Flags, ServerConfig};
use kvstore::server::{self, Ports, Server, StartError, prepare_process};
use kvstore_cli::{
    GenerateFlags, Invocation, Variables, ignore_broken_pipe, one_line, print_error, print_help,
};
use kvstore_core::types::Incarnation;
use kvstore_local_cluster::cleanup::end_with;
use kvstore_process::allocator::{self, Allocator};
use kvstore_process::log_writer::{self, write_with_timeout};
use kvstore_process::{announce_ready, ignore_file_size_signal, pid_one, stderr, stdout};
use kvstore_protocol::address;
use kvstore_storage::{FileDisk, Storage, has_joined};

use self::advice::with_advice;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The environment variables for a node's options.
const VARIABLES: Variables = Variables { prefix: "KVSTORE_NODE", alternatives: &[] };
/// The exit status for a usage error.
const WRONG_USAGE: u8 = 2;
/// The pause between attempts to bind a listen address that is not available yet.
const WAITING_PAUSE: Duration = Duration::from_millis(200);
/// The interval between warnings that the listen address is still unavailable.
const WAITING_LINE_PERIOD: Duration = Duration::from_secs(5);

/// One node of a replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "kvstore", version)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Cli {
    #[command(flatten)]
    node: Option<Flags>,
    /// Exits when the parent process with this PID exits. The demo starts its nodes with this
    /// option.
    #[arg(long, value_name = "PID", hide = true)]
    ends_with: Option<i32>,
    #[command(subcommand)]
    command: Option<ServerCommand>,
}

#[derive(Debug, Subcommand)]
enum ServerCommand {
    /// Runs three nodes, kills and stops leaders, and checks what happens.
    Demo(demo::DemoFlags),
    /// Verifies a stopped node's data directory or a backup, and shows what it contains.
    Inspect(inspect::InspectFlags),
    /// Creates the data directory for the first node of a new cluster from a backup.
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
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            return wrong_usage(&invocation.explain(&one_line(&error)));
        }
        // clap reports the help and the version as errors, but they go to stdout and succeed.
        Err(help) => return after_printing(print_help(&help), ExitCode::SUCCESS),
    };
    match cli.command {
        Some(ServerCommand::Demo(flags)) => demo::run(&flags),
        Some(ServerCommand::Inspect(flags)) => inspect::run(&flags),
        Some(ServerCommand::Restore(flags)) => restore::run(*flags),
        Some(ServerCommand::Certs(flags)) => certs::run(&flags),
        Some(ServerCommand::Probe(flags)) => probe::run(&flags),
        Some(ServerCommand::Generate(flags)) => exit_status(flags.run(command), &invocation),
        None => match cli.node {
            Some(flags) => run_node(flags, cli.ends_with, &invocation),
            None => wrong_usage("--id and --port are required"),
        },
    }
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
    write_with_timeout(stderr, &format!("kvstore: {line} (see kvstore --help)"));
    ExitCode::from(WRONG_USAGE)
}

fn run_node(flags: Flags, ends_with: Option<i32>, invocation: &Invocation) -> ExitCode {
    let config = match ServerConfig::check(flags) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&invocation.explain(&error.to_string())),
    };
    if let Some(error) = &config.outdated
        && !has_cluster(&config.data_dir)
    {
        return wrong_usage(&invocation.explain(error));
    }
    // Prepare the process before spawning the log thread, because growing the file descriptor table
    // is much slower once the process has several threads.
    let prepared = prepare_process().map_err(anyhow::Error::from);
    let log = log_writer::init();
    let result =
        prepared.and_then(|()| ends_with.map_or(Ok(()), end_with)).and_then(|()| serve(&config));
    log.flush();
    exit_status(result, invocation)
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

/// Returns whether the node stored in `directory` has joined a cluster.
fn has_cluster(directory: &Path) -> bool {
    FileDisk::read_only(directory).is_ok_and(|mut disk| has_joined(&mut disk))
}

/// Binds the node's ports, and retries for as long as the error may be temporary.
fn take_ports(config: &ServerConfig) -> Result<Ports, StartError> {
    let mut warned_at: Option<Instant> = None;
    loop {
        match server::take_ports(config) {
            Err(error) if error.may_pass() => {
                if warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WAITING_LINE_PERIOD) {
                    log::warn!("waiting: {}", with_advice(&error));
                    warned_at = Some(Instant::now());
                }
                thread::sleep(WAITING_PAUSE);
            }
            taken => return taken,
        }
    }
}

/// Logs the settings that are unsafe or ignored.
fn log_warnings(config: &ServerConfig) {
    if !config.fsync {
        log::warn!("--unsafe-no-fsync: a crash of the machine may lose acknowledged writes");
    }
    if config.is_exposed() {
        log::warn!(
            "--insecure: any client that can reach {} may read and write everything",
            config.listen
        );
    }
    if let Some(error) = &config.outdated {
        log::warn!(
            "{error}; ignoring that entry, because the node's log already records the members"
        );
    }
    let http = config.http.as_deref().and_then(|http| http.rsplit_once(':'));
    if let Some((host, port)) = http.filter(|(host, _)| !address::is_loopback(host)) {
        log::warn!(
            "--http: any client that can reach {host}:{port} may read this node's /metrics, in \
             plain text"
        );
    }
}

fn serve(config: &ServerConfig) -> anyhow::Result<()> {
    allocator::prefer_low_addresses();
    allocator::start_purging(Some(config.memory_bytes)).context("cannot start a thread")?;
    log_warnings(config);
    anyhow::ensure!(
        !etcd_layout::is_data_dir(&config.data_dir),
        "{} is a data directory of kv_etcd or etcd, on which this node would start empty. Start \
         kv_etcd instead, or choose another --data-dir",
        config.data_dir.display()
    );
    let ports = take_ports(config)?;
    let disk = FileDisk::for_recovery(&config.data_dir)?;
    let options = config.storage_options();
    let (storage, recovered) =
        Storage::open(disk, config.node, options, Incarnation(rand::random()))?;
    let mut server = Server::open(config, ports, storage, recovered, rand::random())?;
    server.stop_on_signals()?;
    // The event loop handles signals from here on, and transfers leadership before it exits.
    pid_one::stop_exiting_on_signal();
    let node = config.node;
    let listen = &config.listen;
    let data = config.data_dir.display();
    // Do not wait for a leader: on a first start, the operator may start the next node only after
    // this one.
    announce_ready(&format!("kvstore: node {node} listening on {listen}, data in {data}"));
    Ok(server.run()?)
}
