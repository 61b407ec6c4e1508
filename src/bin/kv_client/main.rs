//! One request to a cluster, from a command line.
//!
//! The program is a thin face of [`kvstore::client::Client`]: [`arguments`] says what can be asked
//! for, [`commands`] asks it, [`output`] prints what came of it; [`mod@bench`] is the load tool. The
//! exit status is part of the interface: 0 done, 1 a definite no, 2 wrong usage, 3 outcome unknown,
//! 4 refused and certainly not applied.

// `println!` panics if the reader has closed the pipe.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod backup;
mod bench;
mod commands;
mod goal;
mod members;
mod output;
mod partial_file;
mod status;
mod view;

use std::io;
use std::process::ExitCode;

use arguments::{Arguments, asks_for_json};
use clap::error::ErrorKind;
use kvstore::client;
use kvstore::storage::{BackupError, SnapshotFileError};
use kvstore::terminal::{one_line, print_help, reader_may_leave, take_limit_as_error};
use kvstore::types::NodeId;
use output::Output;

/// Why a command did not come to its end.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// A command line that makes no sense.
    #[error("{0}; see kv_client --help")]
    Usage(String),
    /// The cluster, or the way to it; or arguments that make no request.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// The same, of one node of several that were asked.
    #[error("{endpoint}: {error}")]
    Node {
        /// Where it was asked.
        endpoint: String,
        /// What it said, or what came of the way to it.
        error: client::Error,
    },
    /// Too few members answer to change them.
    #[error(
        "no majority of the members answers: {missing}. Start what is missing. If it runs, and addresses have changed: \
         start all nodes again with the new ones in --peers. If the directories are lost for good: stop {answering}, \
         and `kvstore restore` the directory of one (docs/operations.md)"
    )]
    NoMajority {
        /// Who answers.
        answering: String,
        /// Who does not, or has lost its directory.
        missing: String,
    },
    /// Nobody knows whether the members will change.
    #[error("{0}. Look at `member list` before you repeat the command")]
    ChangeUnknown(client::Error),
    /// The time is over that the caller gave.
    #[error("the members are not as wanted yet, and whoever leads goes on with them. Now: {0}")]
    GoalNotReached(String),
    /// A change was committed, and is not wanted any more.
    #[error("given up: another command came after this one, or the old directory is back. Now: {0}")]
    GoalGivenUp(String),
    /// Standard output takes no more: whatever came of the command, its caller cannot know.
    #[error("cannot write to standard output: {0}")]
    Output(#[from] io::Error),
    /// Standard input gives no value.
    #[error("cannot read the value from standard input: {0}")]
    Input(io::Error),
    /// A backup that cannot be stored.
    #[error(transparent)]
    Backup(BackupError),
    /// A node gave bytes that are no snapshot.
    #[error(
        "node {node} sent a damaged snapshot ({cause}): see its log, and ask another node for the backup"
    )]
    Damaged {
        /// The node.
        node: NodeId,
        /// What is wrong with them.
        cause: SnapshotFileError,
    },
    /// A backup that never came to its end.
    #[error(
        "each snapshot was replaced by a newer one before all of it was here: ask one node alone, from nearer \
         by, or give the nodes a higher --snapshot-log-kib"
    )]
    Overtaken,
    /// The same, where the beginning had left already.
    #[error(
        "the snapshot was replaced by a newer one before all of it was here, and standard output has its \
         beginning: what was written is no backup; make another, or name a file"
    )]
    Torn,
    /// An interrupted backup could not be removed.
    #[error("cannot listen to signals: {0}")]
    Signals(io::Error),
    /// A place where no backup can be stored.
    #[error("{0}")]
    Place(String),
}

fn main() -> ExitCode {
    take_limit_as_error();
    let arguments = match Arguments::from_command_line() {
        Ok(arguments) => arguments,
        Err(error) => return ExitCode::from(on_usage(&error)),
    };
    let mut output = Output::new(arguments.json, arguments.is_backup_to_stdout());
    let result = commands::run(&arguments, &mut output).and_then(|status| {
        reader_may_leave(output.flush())?;
        Ok(status)
    });
    ExitCode::from(result.unwrap_or_else(|failure| output.failure(&failure)))
}

/// Help is a success; anything else is one line.
fn on_usage(error: &clap::Error) -> u8 {
    let failure = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => match print_help(error) {
            Ok(()) => return 0,
            Err(error) => Failure::Output(error),
        },
        _ => Failure::Usage(one_line(error)),
    };
    Output::new(asks_for_json(), false).failure(&failure)
}
