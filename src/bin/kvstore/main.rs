//! `kvstore`: one node of a replicated key-value store.

// `println!` panics if the reader has closed the pipe.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod certs;
mod demo;
mod inspect;
mod log_writer;
mod restore;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::error::ErrorKind;
use clap::{Parser, Subcommand};
use kvstore::local_cluster::cleanup::end_with;
use kvstore::server::config::{Flags, ServerConfig};
use kvstore::server::{self, Ports, Server, StartError, prepare_process};
use kvstore::storage::{FileDisk, Storage, StorageOptions, inspect};
use kvstore::terminal::{
    one_line, print_error, print_help, reader_may_leave, stderr, stdout, take_limit_as_error,
};
use kvstore::types::Incarnation;
use kvstore::wire::address;
use log_writer::write_with_timeout;

/// The exit status of wrong usage.
const WRONG_USAGE: u8 = 2;
/// How often it is looked whether the address to listen on has appeared.
const WAITING_PAUSE: Duration = Duration::from_millis(200);
/// How often it is logged that it has not.
const WAITING_LINE_PERIOD: Duration = Duration::from_secs(5);

/// One node of a replicated key-value store.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Cli {
    #[command(flatten)]
    node: Option<Flags>,
    /// Ends the node with the process that started it, which is this one. A demo's nodes have it.
    #[arg(long, value_name = "PID", hide = true)]
    ends_with: Option<i32>,
    #[command(subcommand)]
    command: Option<ServerCommand>,
}

#[derive(Debug, Subcommand)]
enum ServerCommand {
    /// Runs three nodes, kills and stops leaders, and checks what happens.
    Demo(demo::DemoFlags),
    /// Reads a stopped node's directory, checks all of it, and says what a start would make of it.
    Inspect(inspect::InspectFlags),
    /// Makes the data directory of the first node of a new cluster from a backup.
    Restore(Box<restore::RestoreFlags>),
    /// Makes, lists, renews and revokes the certificates by which nodes and users know each other.
    Certs(certs::CertsFlags),
}

fn main() -> ExitCode {
    take_limit_as_error();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return on_usage(&error),
    };
    match cli {
        Cli { command: Some(ServerCommand::Demo(flags)), .. } => demo::run(&flags),
        Cli { command: Some(ServerCommand::Inspect(flags)), .. } => inspect::run(&flags),
        Cli { command: Some(ServerCommand::Restore(flags)), .. } => restore::run(*flags),
        Cli { command: Some(ServerCommand::Certs(flags)), .. } => certs::run(&flags),
        Cli { node: Some(flags), ends_with, .. } => run_node(flags, ends_with),
        Cli { node: None, .. } => wrong_usage("--id and --port are required"),
    }
}

/// Help goes to stdout and is a success; anything else is one line.
fn on_usage(error: &clap::Error) -> ExitCode {
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        return after_printing(print_help(error), ExitCode::SUCCESS);
    }
    wrong_usage(&one_line(error))
}

/// The end of a command that has printed what came of it: `status`, unless standard output did not take all.
fn after_printing(printed: io::Result<()>, status: ExitCode) -> ExitCode {
    match reader_may_leave(printed.and_then(|()| stdout().flush())) {
        Ok(()) => status,
        Err(error) => {
            print_error(format_args!("kvstore: cannot write to standard output: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn wrong_usage(line: &str) -> ExitCode {
    write_with_timeout(stderr, &format!("kvstore: {line} (see kvstore --help)"));
    ExitCode::from(WRONG_USAGE)
}

fn run_node(flags: Flags, ends_with: Option<i32>) -> ExitCode {
    let config = match ServerConfig::check(flags) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&error.to_string()),
    };
    if let Some(error) = config.outdated.as_ref().filter(|_| !has_cluster(&config.data_dir)) {
        return wrong_usage(&error.to_string());
    }
    let prepared = prepare_process(&config).map_err(anyhow::Error::from); // the log has a thread
    let log = log_writer::init();
    let result = prepared.and_then(|()| ends_with.map_or(Ok(()), end_with)).and_then(|()| serve(&config));
    log.flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            write_with_timeout(stderr, &format!("kvstore: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Whether the node of this directory belongs to a cluster.
fn has_cluster(directory: &Path) -> bool {
    let found = FileDisk::read_only(directory).ok().and_then(|mut disk| inspect(&mut disk).recovered);
    found.is_some_and(|found| found.join_record.is_some())
}

/// Takes the ports of this node, and waits for their addresses as long as they may yet appear.
fn take_ports(config: &ServerConfig) -> Result<Ports, StartError> {
    let mut said: Option<Instant> = None;
    loop {
        match server::take_ports(config) {
            Err(error) if error.may_pass() => {
                if said.is_none_or(|said| said.elapsed() >= WAITING_LINE_PERIOD) {
                    log::warn!("waiting: {error}");
                    said = Some(Instant::now());
                }
                thread::sleep(WAITING_PAUSE);
            }
            taken => return taken,
        }
    }
}

fn serve(config: &ServerConfig) -> anyhow::Result<()> {
    if !config.fsync {
        log::warn!("--unsafe-no-fsync: a crash of the machine may lose acknowledged writes");
    }
    if config.is_exposed() {
        log::warn!("--insecure: whoever reaches {} may read and write everything", config.listen);
    }
    if let Some(error) = &config.outdated {
        log::warn!("{error}; the log knows better, and goes on without that entry");
    }
    let http = config.http.as_deref().and_then(|http| http.rsplit_once(':'));
    if let Some((host, port)) = http.filter(|(host, _)| !address::is_loopback(host)) {
        log::warn!("--http: whoever reaches {host}:{port} may read this node's /metrics, in plain text");
    }
    let ports = take_ports(config)?;
    let disk = FileDisk::open(&config.data_dir)?;
    let options = StorageOptions { sync: config.fsync, ..StorageOptions::for_log(config.snapshot_log_bytes) };
    let (storage, recovered) = Storage::open(disk, config.node, options, Incarnation(rand::random()))?;
    let server = Server::open(config, ports, storage, recovered, rand::random())?;
    let (node, listen, data) = (config.node, &config.listen, config.data_dir.display());
    write_with_timeout(stdout, &format!("kvstore: node {node} listening on {listen}, data in {data}"));
    Ok(server.run()?)
}
