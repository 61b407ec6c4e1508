//! `kv_client`: the command-line client.
//!
//! It is a thin wrapper around [`kvstore::client::Client`]. [`arguments`] parses the command line,
//! [`commands`] runs the command, and [`output`] prints the result. [`mod@bench`] is the load
//! generator, and [`lock`] supervises a command that runs under a lock. The exit status is part of
//! the interface: 0 success, 1 negative result, 2 usage error, 3 outcome unknown, 4 failed and
//! certainly not applied.

// Warn about `println!` and `eprintln!`, because they panic if the output is a pipe that its reader
// has closed.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod backup;
mod bench;
mod commands;
mod events;
mod goal;
mod held_locks;
mod lock;
mod members;
mod names;
mod newcomer;
mod output;
mod status;
mod top;
mod usage;
mod view;

use std::io;
use std::process::ExitCode;

use arguments::{Arguments, asks_for_json};
use kvstore::client;
use kvstore_cli::{ignore_broken_pipe, one_line, print_help, with_hint};
use kvstore_core::types::{LeaseId, NodeId};
use kvstore_process::{ignore_file_size_signal, pid_one};
use kvstore_storage::BackupError;
use output::Output;

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The command line is invalid.
    #[error("{0}; see kv_client --help")]
    Usage(String),
    /// The client library returned an error.
    #[error("{}", with_hint(.0))]
    Client(#[from] client::Error),
    /// The client library returned an error for one of several nodes that were contacted.
    #[error("{endpoint}: {}", with_hint(.error))]
    Node {
        /// The `HOST:PORT` of the node.
        endpoint: String,
        /// The error for that node.
        error: client::Error,
    },
    /// A request that prepares the actual work failed, such as the grant of a lease. Whatever it
    /// left behind expires, so even an unknown outcome means that the command had no effect.
    #[error("{consequence}: {}", with_hint(match .error {
        client::Error::Unknown { .. } => &client::Error::TimedOut,
        error => error,
    }))]
    Preparation {
        /// What was not done.
        consequence: &'static str,
        /// The error of the request.
        error: client::Error,
    },
    /// `put --ttl` granted its lease, but the outcome of the put is unknown.
    #[error("{error}")]
    LeasedPutUnknown {
        /// The lease that a retry must name in order to be the same write.
        lease: LeaseId,
        /// The error of the put.
        error: client::Error,
    },
    /// `lock --no-wait` found the lock with this name held.
    #[error("the lock {0} is held, so the command was not run")]
    LockHeld(String),
    /// The command of `lock` or `elect` was ended for this reason.
    #[error("lost the lock, and ended the command: {0}")]
    LockLost(&'static str),
    /// A process, thread or signal handler for `lock` or `elect` could not be created.
    #[error("cannot run the command under the lock: {0}")]
    Supervision(io::Error),
    /// Too few members respond to commit a membership change.
    #[error(
        "no majority of the members responds: {missing}. Start the missing nodes, or if their \
         addresses have changed, restart all nodes with the new addresses in kvstore's --peers. If \
         their data is permanently lost, stop {answering} and run `kvstore restore` on a surviving \
         data directory, or start one kv_etcd with --force-new-cluster (see \
         docs/operating/operations.md)"
    )]
    NoMajority {
        /// The members that respond, as text.
        answering: String,
        /// The members that do not respond or have lost their data, as text.
        missing: String,
    },
    /// The outcome of a membership change is unknown.
    #[error("{0}. Check `member list` before you repeat the command")]
    ChangeUnknown(client::Error),
    /// `--wait` timed out before the membership change was complete.
    #[error(
        "the membership change is not complete yet, and the leader will continue it. Current \
         state: {0}"
    )]
    GoalNotReached(String),
    /// A committed membership change was cancelled while `--wait` was waiting for it.
    #[error(
        "the membership change was cancelled by a later command, because the old data directory is \
         back, or because a voter that a removal needs was not ready in time. Current state: {0}"
    )]
    GoalGivenUp(String),
    /// `bench --idle` could not open all its connections, because a node is down, or because a node
    /// or this process has reached its limit on open files.
    #[error(
        "only {open} of {count} idle connections were accepted: check that the nodes are running, \
         and `ulimit -n` for them and for this shell"
    )]
    IdleConnections { open: usize, count: usize },
    /// Writing to standard output failed, so the user cannot see whether the command succeeded.
    #[error("cannot write to standard output: {0}")]
    Output(#[from] io::Error),
    /// The value could not be read from standard input.
    #[error("cannot read the value from standard input: {0}")]
    Input(io::Error),
    /// The backup could not be written.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The data that this node sent does not match its size or checksum.
    #[error(
        "node {0} sent a damaged snapshot: check its log, and take the backup from another node"
    )]
    Damaged(NodeId),
    /// The backup restarted too often, because the nodes kept cancelling it.
    #[error(
        "the nodes cancelled every download before it finished: run one backup at a time, and \
         check their logs"
    )]
    Overtaken,
    /// The download was lost. Only a backup to a file can then start again.
    #[error(
        "the node failed or cancelled the download, so the output is not a valid backup. The \
         node's log says why; try again, or write to a file"
    )]
    Torn,
    /// The signal handlers that remove an interrupted backup could not be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(io::Error),
    /// The destination of a backup or of generated files is unusable, or `view` cannot listen on a
    /// local port.
    #[error("{0}")]
    Place(String),
}

impl Failure {
    /// Returns the failure for an `error` that occurred before the actual work. An invalid argument
    /// remains a usage error.
    fn before(consequence: &'static str, error: client::Error) -> Self {
        match error {
            client::Error::Rejected { reason: client::Rejection::Invalid, .. } => {
                Failure::Client(error)
            }
            error => Failure::Preparation { consequence, error },
        }
    }
}

fn main() -> ExitCode {
    if let Some(status) = lock::run_helper() {
        return status;
    }
    pid_one::exit_on_signal();
    ignore_file_size_signal();
    let arguments = match Arguments::from_command_line() {
        Ok(arguments) => arguments,
        Err(error) => return ExitCode::from(on_usage(&error)),
    };
    let mut output = Output::new(arguments.json, arguments.is_backup_to_stdout());
    let result = commands::run(&arguments, &mut output).and_then(|status| {
        ignore_broken_pipe(output.flush())?;
        Ok(status)
    });
    ExitCode::from(result.unwrap_or_else(|failure| output.failure(&failure)))
}

/// Handles a clap error, and returns the exit status. Help and version output succeed, and anything
/// else is a one-line usage error.
fn on_usage(error: &clap::Error) -> u8 {
    let failure = if error.use_stderr() {
        Failure::Usage(one_line(error))
    } else {
        let Err(error) = print_help(error) else { return 0 };
        Failure::Output(error)
    };
    Output::new(asks_for_json(), false).failure(&failure)
}
