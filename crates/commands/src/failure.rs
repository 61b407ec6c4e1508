//! The errors of the commands.

use std::io;

use kvstore_cli::with_hint;
use kvstore_client::{BackupError, Error, Rejection};
use kvstore_core::types::Revision;

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line is invalid.
    #[error("{0}; see kv_client --help")]
    Usage(String),
    /// The client library returned an error.
    #[error("{}", with_hint(.0))]
    Client(#[from] Error),
    /// The client library returned an error for one of several nodes that were contacted.
    #[error("{endpoint}: {}", with_hint(.error))]
    Node {
        /// The `HOST:PORT` of the node.
        endpoint: String,
        /// The error for that node.
        error: Error,
    },
    /// A request that prepares the actual work failed, such as the grant of a lease. Whatever it
    /// left behind expires, so even an unknown outcome means that the command had no effect.
    #[error("{consequence}: {}", with_hint(match .error {
        Error::Unknown { .. } => &Error::TimedOut,
        error => error,
    }))]
    Preparation {
        /// What was not done.
        consequence: &'static str,
        /// The error of the request.
        error: Error,
    },
    /// The user has not agreed to the preview of `import` or `revert`, or to `history --forget`.
    #[error("nothing was changed, because the answer was not yes")]
    Declined,
    /// The history no longer has the changes of the revision to revert.
    #[error(
        "revision {revision} cannot be reverted, because its changes have been compacted. The \
         oldest revision for --to is {oldest}"
    )]
    BeyondHistory { revision: Revision, oldest: Revision },
    /// `import` or `revert` failed after some of its transactions, or with an unknown outcome.
    #[error(
        "{}. At least {applied} of the {total} changes were applied, and it is safe to repeat the \
         command",
        with_hint(.error)
    )]
    Unfinished { applied: usize, total: usize, error: Error },
    /// `lock --no-wait` or `--wait` found the lock with this name held, and must exit with `status`.
    #[error("the lock {name} is held, so the command was not run")]
    LockHeld { name: String, status: u8 },
    /// `lock` or `elect` could not rely on its lock any longer.
    #[error("lost the lock, {outcome}: {why}")]
    LockLost {
        /// Whether the command may have had an effect.
        has_started: bool,
        /// What has become of the command.
        outcome: &'static str,
        why: String,
    },
    /// A process, thread or signal handler for a supervised command could not be created.
    #[error("cannot supervise the command: {0}")]
    Supervision(io::Error),
    /// Too few members respond to commit a membership change.
    #[error(
        "no majority of the members responds: {missing}. Start the missing nodes, or if their \
         addresses have changed, restart all nodes with the new addresses in kvstore's --peers. If \
         their data is permanently lost, stop {answering} and run `kvstore restore` on a surviving \
         data directory, or start one kv_etcd with --force-new-cluster (see \
         docs/run.md#restore)"
    )]
    NoMajority {
        /// The members that respond, as text.
        answering: String,
        /// The members that do not respond or have lost their data, as text.
        missing: String,
    },
    /// The outcome of a membership change is unknown.
    #[error("{0}. Check `member list` before you repeat the command")]
    ChangeUnknown(Error),
    /// `--wait` timed out before the membership change was complete.
    #[error(
        "the membership change is not complete yet, and the leader will continue it. Current \
         state: {0}"
    )]
    GoalNotReached(String),
    /// A committed membership change was cancelled while `--wait` was waiting for it.
    #[error("{0}")]
    GoalGivenUp(Error),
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
    /// The backup has failed.
    #[error("{0}{hint}", hint = backup_hint(.0))]
    Backup(BackupError),
    /// The backup could not be written to standard output.
    #[error("cannot write to standard output: {0}")]
    BackupOutput(io::Error),
    /// The node failed or cancelled the download. Only a backup to a file can then start again.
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

fn backup_hint(error: &BackupError) -> &'static str {
    if let BackupError::Exists(_) = error { ", or use --force to replace it" } else { "" }
}

impl Failure {
    /// Returns the failure for an `error` that occurred before the actual work. An invalid argument
    /// remains a usage error.
    pub(crate) fn before(consequence: &'static str, error: Error) -> Self {
        match error {
            Error::Rejected { reason: Rejection::Invalid, .. } => Failure::Client(error),
            error => Failure::Preparation { consequence, error },
        }
    }
}
