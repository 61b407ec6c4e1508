//! The arguments of the commands that export, import, revert and follow the keys with a prefix.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::coordination::parse_duration;

/// The options with which `revert` and `import` apply their changes.
#[derive(Debug, Args)]
pub(crate) struct ApplyFlags {
    /// Apply the changes without asking
    #[arg(long)]
    pub(crate) yes: bool,
    /// Only print the changes
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// If the changes do not fit into one transaction, use several. That is not atomic, but the
    /// command is safe to repeat
    #[arg(long)]
    pub(crate) split: bool,
}

/// The arguments of `revert`.
#[derive(Debug, Args)]
pub(crate) struct RevertArguments {
    /// The revision to undo. Fails if one of its keys has changed since
    #[arg(required_unless_present = "to", conflicts_with = "to")]
    pub(crate) revision: Option<u64>,
    /// Change only the keys that start with PREFIX
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,
    /// Make the keys of --prefix what they were after this revision
    ///
    /// To undo a change and all later ones, give the revision before it. `log --since` prints that
    /// number.
    #[arg(long, value_name = "REVISION", requires = "prefix")]
    pub(crate) to: Option<u64>,
    #[command(flatten)]
    pub(crate) apply: ApplyFlags,
}

/// The arguments of `export`.
#[derive(Debug, Args)]
pub(crate) struct ExportArguments {
    /// The key prefix; '' exports all keys
    #[arg(allow_negative_numbers = true)]
    pub(crate) prefix: OsString,
    /// Export the keys as they were at revision R
    #[arg(long, value_name = "R")]
    pub(crate) revision: Option<u64>,
    /// Read a node's local state, which may be out of date but needs no leader
    #[arg(long, conflicts_with = "revision")]
    pub(crate) stale: bool,
    /// Leave the prefix out of the keys, so that the file can be imported under another one
    #[arg(long)]
    pub(crate) relative: bool,
}

/// The arguments of `import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// The prefix with which all keys in the file start
    #[arg(allow_negative_numbers = true)]
    pub(crate) prefix: OsString,
    /// A JSON object, or the output of `consul kv export`; omit it or pass `-` to read standard input
    pub(crate) file: Option<OsString>,
    /// Put the prefix before each key of the file
    #[arg(long)]
    pub(crate) relative: bool,
    /// Also delete the keys under PREFIX that the file lacks
    #[arg(long)]
    pub(crate) prune: bool,
    #[command(flatten)]
    pub(crate) apply: ApplyFlags,
}

/// The arguments of `follow`.
#[derive(Debug, Args)]
pub(crate) struct FollowArguments {
    /// The key prefix
    #[arg(allow_negative_numbers = true)]
    pub(crate) prefix: OsString,
    /// Run the command even if no key has the prefix
    #[arg(long)]
    pub(crate) allow_empty: bool,
    /// If there is no leader at the start, begin with a node's local state
    #[arg(long)]
    pub(crate) stale: bool,
    /// The shortest time between the starts of two runs
    #[arg(long, value_name = "D", default_value = "1s", value_parser = parse_duration)]
    pub(crate) interval: Duration,
    /// The program to run and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) program: Vec<OsString>,
}
