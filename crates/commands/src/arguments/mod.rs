//! The subcommands of `kv_client` and their arguments. Most doc comments here are help texts.
//!
//! Keys, values and client ids are raw bytes, so they need not be valid UTF-8. An operand with
//! `allow_negative_numbers` is data, and `kv_client` accepts it with any other leading dash too.

pub(crate) mod configuration;
pub(crate) mod coordination;
pub(crate) mod history;
mod since;
pub(crate) mod txn;
pub(crate) mod users;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::{Args, Subcommand};
use configuration::{ExportArguments, FollowArguments, ImportArguments, RevertArguments};
use coordination::{
    ElectArguments, LeaseCommand, LockArguments, PutLease, RegisterArguments, TtlArguments,
    TxnArguments, WatchArguments,
};
use history::{HistoryArguments, LogArguments};
use kvstore_cli::{GenerateFlags, Part, part_of_list};
use kvstore_client::nonblocking::DEFAULT_TIMEOUT;
use kvstore_client::{Error, Rejection};
use kvstore_core::types::{ClientId, ClientName, ClusterTime, NodeId};
use users::{AuthCommand, CertificateCommand, RoleCommand, UserCommand};

use crate::bench::arguments::BenchArguments;
use crate::top::TopArguments;

/// The prefix of an ephemeral session's id, which is followed by 32 hexadecimal digits.
const EPHEMERAL_PREFIX: &str = "library:";

/// One subcommand with its arguments. A parser includes it with `#[command(flatten)]`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct CommandArguments {
    #[command(subcommand)]
    pub(crate) command: ClientCommand,
}

impl CommandArguments {
    /// Returns whether the command contacts a cluster. Only `generate` does not.
    pub fn needs_nodes(&self) -> bool {
        !matches!(self.command, ClientCommand::Generate(_))
    }

    /// Returns whether the command is one write, which `--client-id` and `--seq` can identify.
    pub fn is_write(&self) -> bool {
        matches!(
            self.command,
            ClientCommand::Put { .. }
                | ClientCommand::Delete { .. }
                | ClientCommand::Cas(_)
                | ClientCommand::Add { .. }
                | ClientCommand::Txn(_)
                | ClientCommand::Lease(
                    LeaseCommand::Grant { .. }
                        | LeaseCommand::Revoke { .. }
                        | LeaseCommand::Limit { .. }
                )
                | ClientCommand::Compact { .. }
                | ClientCommand::Session(SessionCommand::Close { .. })
        ) || matches!(&self.command, ClientCommand::History(history) if history.is_write())
            || matches!(&self.command, ClientCommand::Ttl(ttl) if ttl.is_write())
    }

    /// Returns whether the command has an argument that `--hex` applies to.
    pub fn has_name(&self) -> bool {
        matches!(
            self.command,
            ClientCommand::Put { .. }
                | ClientCommand::Get { .. }
                | ClientCommand::Delete { .. }
                | ClientCommand::Cas(_)
                | ClientCommand::Add { .. }
                | ClientCommand::Scan(_)
                | ClientCommand::Export(_)
                | ClientCommand::Import(_)
                | ClientCommand::Revert(_)
                | ClientCommand::Follow(_)
                | ClientCommand::Txn(_)
                | ClientCommand::Watch(_)
                | ClientCommand::Ttl(_)
                | ClientCommand::Register(_)
                | ClientCommand::Lock(_)
                | ClientCommand::Elect(_)
                | ClientCommand::Locks { .. }
                | ClientCommand::Du { .. }
                | ClientCommand::Log(_)
                | ClientCommand::User(UserCommand::Add(_))
                | ClientCommand::Role(RoleCommand::Grant { .. } | RoleCommand::Revoke(_))
                | ClientCommand::Session(SessionCommand::Close { .. })
        )
    }

    /// Returns an error message if the command's arguments conflict with each other.
    pub fn conflict(&self) -> Option<&'static str> {
        match &self.command {
            ClientCommand::Cas(cas) if cas.absent == cas.third.is_some() => {
                Some("cas takes KEY OLD NEW, or --absent KEY NEW")
            }
            ClientCommand::Delete { prefix: false, all: false, dry_run: true, .. } => {
                Some("--dry-run needs --prefix or --all")
            }
            ClientCommand::Revert(RevertArguments { prefix: Some(prefix), .. })
                if prefix.is_empty() =>
            {
                Some("the prefix is empty: give the one to revert")
            }
            ClientCommand::Scan(Scan { separator: Some(separator), .. })
                if separator.is_empty() =>
            {
                Some("the separator is empty: give one, such as /")
            }
            ClientCommand::Txn(txn) if txn.is_empty() => {
                Some("txn needs --if, --then or --else, and does not read standard input")
            }
            ClientCommand::Bench(load) => load.conflict(),
            ClientCommand::User(UserCommand::Add(user)) => user.conflict(),
            _ => None,
        }
    }
}

/// The subcommands of `kv_client`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Set a key
    ///
    /// Prints `OK`, or `OK (cached)` if a write with this --client-id and --seq was already
    /// applied.
    Put {
        /// The key, 1 byte to 4 KiB
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// The value, up to 10 MiB; `-` reads it from standard input
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        #[command(flatten)]
        lease: PutLease,
    },
    /// Print a key's value
    ///
    /// The read is linearizable, whichever node serves it.
    Get {
        /// The key to read
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// Print all keys that start with KEY and their values, as `scan` does
        #[arg(long, conflicts_with = "raw")]
        prefix: bool,
        /// Read a node's local state, which may be out of date but needs no leader
        #[arg(long)]
        stale: bool,
        /// Do not print a newline after the value
        #[arg(long)]
        raw: bool,
        /// Read the value that the key had at revision R
        #[arg(long, value_name = "R", conflicts_with = "stale")]
        revision: Option<u64>,
    },
    /// Delete a key, the keys with a prefix, or all keys
    #[command(visible_alias = "del")]
    Delete {
        /// The key to delete
        #[arg(allow_negative_numbers = true, required_unless_present = "all")]
        key: Option<OsString>,
        /// Delete all keys that start with KEY at one revision, and print how many there were
        #[arg(long)]
        prefix: bool,
        /// Delete every key in the store at one revision, and print how many there were
        #[arg(long, conflicts_with_all = ["key", "prefix"])]
        all: bool,
        /// Only print the keys that --prefix or --all would delete
        #[arg(long)]
        dry_run: bool,
    },
    /// Compare and set a key
    ///
    /// Sets the key to NEW if its value is OLD, or with --absent if it does not exist. From cluster
    /// version 0.6 on, the key keeps its lease or its TTL, unless --ttl is given.
    #[command(override_usage = "kv_client cas KEY OLD NEW\n       \
                                kv_client cas --absent KEY NEW")]
    Cas(Cas),
    /// Add to the number in a key
    ///
    /// Prints the sum. A missing key counts as 0. The addition is applied only once, even if the
    /// leader fails meanwhile.
    Add {
        /// The key, whose value is an optional minus sign and digits
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// What to add, which may be negative
        #[arg(allow_negative_numbers = true)]
        amount: i64,
        /// If the key is missing or permanent, delete it after this time, such as 1m
        #[arg(long, value_name = "D", value_parser = coordination::parse_duration)]
        ttl: Option<Duration>,
    },
    /// Print or change the time until a key expires
    ///
    /// Prints the seconds that are left, rounded up, or `permanent`. Exits with 1 if the key does not
    /// exist. A key that was put with --lease cannot be changed.
    Ttl(TtlArguments),
    /// Print the keys with a prefix, and their values
    ///
    /// Prints one tab-separated pair per line. A key or value that is not printable text is quoted
    /// as in bash: $'two\nlines'
    Scan(Scan),
    /// Print the keys with a prefix as a JSON object
    ///
    /// All keys come from one revision, and those with a lease are left out. A key or value that is
    /// not text is quoted as in `scan`.
    Export(ExportArguments),
    /// Write the keys of a JSON file as one revision
    ///
    /// Prints the difference, and asks before it applies it. Exits with 1, and changes nothing, if one
    /// of the file's keys has a lease, or if another client has changed the keys meanwhile.
    Import(ImportArguments),
    /// Undo a revision, or put a prefix back to an earlier one
    ///
    /// Prints the difference, and asks before it applies it as one new revision. Skips the keys
    /// that have or had a lease. Exits with 1 if another client has changed the keys meanwhile.
    #[command(override_usage = "kv_client revert REVISION [--prefix PREFIX] [OPTIONS]\n       \
                                kv_client revert --prefix PREFIX --to REVISION [OPTIONS]")]
    Revert(RevertArguments),
    /// Run a command now, and after each change under a prefix
    ///
    /// Its standard input has the keys as `export` prints them, and also those with a lease. Runs
    /// never overlap, and a failed one is retried. It is not run if its input is the same as before, or
    /// is empty without --allow-empty, unless only keys with a lease have vanished.
    Follow(FollowArguments),
    /// Run a transaction
    ///
    /// Atomically checks conditions, and then runs one of two lists of operations. Exits with 0 if
    /// --then ran, and with 1 if --else ran.
    Txn(TxnArguments),
    /// Print each change of a key
    ///
    /// Prints REVISION, put or delete, KEY and VALUE, separated by tabs. No change is missed or
    /// repeated when nodes fail.
    Watch(WatchArguments),
    /// Grant, renew, inspect or revoke leases
    ///
    /// The keys of a lease are deleted when it ends.
    #[command(subcommand, arg_required_else_help = false)]
    Lease(LeaseCommand),
    /// Keep a key while a command runs
    ///
    /// Puts the key back whenever it is missing, and removes it when the command exits. If a newer
    /// process registers the same key, this one leaves it alone. No outage delays or ends the command.
    Register(RegisterArguments),
    /// Run a command while holding a lock
    ///
    /// If the lock's lease cannot be renewed, the command is ended before the lease can expire. After
    /// a command that succeeds, the lock is held until its background processes have exited too. To
    /// leave a daemon running, add --close.
    Lock(LockArguments),
    /// Run a command as the leader of an election, or observe one
    ///
    /// The leader publishes VALUE to the observers.
    #[command(override_usage = "kv_client elect NAME VALUE [--ttl D] -- COMMAND...\n       \
                                kv_client elect NAME --observe")]
    Elect(ElectArguments),
    /// List the locks and elections, with their holders and waiters
    ///
    /// Also finds those of etcd's clients. AGE is the time since the client asked for the lock.
    /// Needs read permission for PREFIX. Only the role root sees other users' addresses.
    Locks {
        /// List only this prefix, and count each of its keys with a granted lease as a lock
        #[arg(allow_negative_numbers = true)]
        prefix: Option<OsString>,
    },
    /// Show which prefixes fill the store
    ///
    /// Sums the live keys and their history by prefix, largest first. A prefix that
    /// has more than half of the bytes is broken down further. Needs read permission for PREFIX.
    Du {
        /// The key prefix; omit it to count all keys
        #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
        prefix: OsString,
        /// List the N largest rows of each level, and sum up the others
        #[arg(long, value_name = "N", default_value_t = 10)]
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        limit: u16,
    },
    /// Print who changed a key, and when
    ///
    /// Prints each revision in the history that changed KEY, oldest first. Times are in UTC. Needs
    /// read permission for the keys. Older changes are shown from the user's last new password, role
    /// or grant on.
    Log(LogArguments),
    /// Drop the history below a revision
    Compact {
        /// The oldest revision to keep
        #[arg(value_name = "R")]
        revision: u64,
    },
    /// Print or limit the history
    ///
    /// Prints the oldest revision that can be read or watched, and the size and age of the history.
    History(HistoryArguments),
    /// Print a table of the nodes
    ///
    /// LAG is the number of committed entries that a node has not applied yet.
    Status,
    /// Show who causes the load
    ///
    /// Prints the calls, bytes, open watches and work of the whole cluster and its gateways, by
    /// user, by address and by key prefix. On a terminal, it refreshes until Ctrl-C. Otherwise it
    /// prints one sample. It needs the role root if authentication is on.
    Top(TopArguments),
    /// Print recent elections, warnings, downloads and admin changes
    ///
    /// Merges the records of all members that respond, and needs no leader. Times are in UTC.
    Events {
        /// Omit older events. WHEN is an age such as 2h, or a time in UTC such as 03:12
        ///
        /// A time that is still ahead today means yesterday. Add an offset for another time zone,
        /// as in 03:12+01:00. Also accepted: 3d, today, "yesterday 23:00" and 2027-01-31T03:12.
        #[arg(long, value_name = "WHEN", value_parser = since::parse)]
        since: Option<u64>,
    },
    /// Serve the live view of a TLS cluster to a browser
    ///
    /// Runs a local proxy, so that the browser needs no certificate. It exposes no keys or values.
    /// With --user, the browser needs no password either.
    View {
        /// Serve the browsers of every Unix account on this machine, not only yours and root's
        #[arg(long)]
        insecure: bool,
    },
    /// Transfer leadership to another node
    ///
    /// Prints `OK` once that node is the leader.
    Transfer {
        /// The id or name of the new leader
        id: String,
    },
    /// List or close named sessions
    #[command(subcommand, arg_required_else_help = false)]
    Session(SessionCommand),
    /// List or change the members of the cluster
    #[command(subcommand, arg_required_else_help = false)]
    Member(MemberCommand),
    /// Add, list or change users
    #[command(subcommand, arg_required_else_help = false)]
    User(UserCommand),
    /// Add, list or change roles, and what they allow
    #[command(subcommand, arg_required_else_help = false)]
    Role(RoleCommand),
    /// Turn authentication on or off
    #[command(subcommand, arg_required_else_help = false)]
    Auth(AuthCommand),
    /// Revoke the certificates of clients
    #[command(subcommand, arg_required_else_help = false)]
    Certificate(CertificateCommand),
    /// Print the user that your login or certificate names
    Whoami,
    /// Benchmark the cluster
    ///
    /// Uses the same exactly-once writes, retries and failover as any client. Writes keys that
    /// start with `bench/`. Prints progress to stderr and a summary to stdout. Exits with 1 if any
    /// request failed or had an unknown outcome.
    Bench(BenchArguments),
    /// Make each given node take a snapshot now
    ///
    /// Prints one line per node once its snapshot is durable.
    Snapshot,
    /// Download a backup from any node
    ///
    /// A backup is a snapshot in etcd's format. It contains every write acknowledged before the
    /// command started.
    Backup {
        /// The file to create; it must not exist. `-` writes the backup to standard output and the
        /// result to stderr
        file: OsString,
        /// Replace an existing file, once the new backup is complete
        #[arg(long)]
        force: bool,
        /// Save the memory of a node that has lost its data directory, and is the only endpoint.
        /// Needs no leader, so the file may lack acknowledged writes. With authentication, needs
        /// a password or a certificate of a user with the role root
        #[arg(long)]
        last_copy: bool,
    },
    /// Write the man pages and shell completions
    Generate(GenerateFlags),
}

impl ClientCommand {
    /// Returns the time limit that applies if the user has not set one.
    pub(crate) fn default_timeout(&self) -> Duration {
        match self {
            // A snapshot of a large store takes a while.
            Self::Snapshot | Self::Backup { .. } => Duration::from_secs(60),
            _ => DEFAULT_TIMEOUT,
        }
    }

    /// Returns whether the command was given `--stale`.
    pub(crate) fn allows_stale_reads(&self) -> bool {
        matches!(
            self,
            Self::Get { stale: true, .. }
                | Self::Scan(Scan { stale: true, .. })
                | Self::Export(ExportArguments { stale: true, .. })
                | Self::Follow(FollowArguments { stale: true, .. })
        )
    }
}

/// The arguments of `scan`.
#[derive(Debug, Default, Args)]
pub(crate) struct Scan {
    /// The key prefix; omit it to print all keys
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    pub(crate) prefix: OsString,
    /// Print at most N keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Read the keys as they were at revision R
    #[arg(long, value_name = "R")]
    pub(crate) revision: Option<u64>,
    /// Read a node's local state, which may be out of date but needs no leader
    #[arg(long, conflicts_with = "revision")]
    pub(crate) stale: bool,
    /// Print the keys without their values
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys with this prefix, regardless of --limit
    #[arg(long)]
    pub(crate) count: bool,
    /// List one level, like a directory: print each folder once, instead of the keys in it
    #[arg(long, conflicts_with = "count")]
    pub(crate) shallow: bool,
    /// The text that ends a folder's name for --shallow [default: /]
    #[arg(long, value_name = "TEXT", requires = "shallow")]
    pub(crate) separator: Option<String>,
}

/// The arguments of `cas`.
#[derive(Debug, Args)]
pub(crate) struct Cas {
    /// Set the key only if it does not exist; omit OLD
    #[arg(long)]
    pub(crate) absent: bool,
    /// The key to set
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// The expected current value; omit it with --absent
    #[arg(value_name = "OLD", allow_negative_numbers = true)]
    pub(crate) second: OsString,
    /// The new value; `-` reads it from standard input
    #[arg(value_name = "NEW", allow_negative_numbers = true)]
    pub(crate) third: Option<OsString>,
    /// If the key is set, delete it after this time, such as 10s
    #[arg(long, value_name = "D", value_parser = coordination::parse_duration)]
    pub(crate) ttl: Option<Duration>,
}

/// The subcommands of `kv_client session`.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List the named sessions
    List,
    /// Close a session and discard its cached write results
    Close {
        /// The client id of the session
        #[arg(allow_negative_numbers = true)]
        id: OsString,
    },
}

/// The subcommands of `kv_client member`. A command returns once the requested change is committed
/// to the log. The leader then carries out the change step by step, even across failures.
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members and how many of them may fail
    List,
    /// Invite a new node, which becomes a voter once it has caught up
    Add {
        /// The id of the new node, which is not in use
        id: NodeId,
        /// The only address from which it may join. Required while authentication or TLS is on, and
        /// for kv_etcd, where it is the host and port of the peer URL
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// Add a read-only member, which serves reads and never votes
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Make a read-only member a voter once it has caught up
    Promote {
        /// The id or name of the read-only member
        id: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Replace a member's lost data directory with a new one, or replace node OLD with node NEW
    Replace {
        /// The id or name of the member to replace
        old: String,
        /// The id of its replacement; omit it to keep the id and replace only the data directory
        new: Option<String>,
        /// The only address from which the replacement may join [default: the recorded address of
        /// its id]. A new id needs it in the same cases as for `member add`
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Change the address of an unreachable member
    Move {
        /// The id or name of the member
        id: String,
        /// The new HOST:PORT at which other nodes and clients reach the member
        address: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Set how much a member is preferred as the leader
    Priority {
        /// The id or name of the member
        id: String,
        /// From 0 to 255. The healthy voter with the highest priority leads, and the default is 1.
        /// A member with 0 is an arbiter, which leads only until another voter has caught up
        priority: u8,
    },
    /// Remove members, one at a time, and wait until they have left
    Remove {
        /// The ids or names of the members to remove
        #[arg(required = true, value_parser = |ids: &str| part_of_list(ids, str::parse::<String>))]
        ids: Vec<Part<String>>,
        /// Remove them even if the remaining cluster cannot tolerate the failure of a voter
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

/// The `--wait` option of the membership commands.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Wait {
    /// Wait until the change is complete, or until --timeout expires if it is given
    #[arg(long)]
    pub(crate) wait: bool,
}

/// Returns the raw bytes of an argument.
pub(crate) fn bytes(argument: &OsString) -> Vec<u8> {
    argument.clone().into_vec()
}

/// Parses a client id: either a name, or an ephemeral id in the form that [`ClientId`] displays.
pub(crate) fn parse_client_id(bytes: &[u8]) -> Result<ClientId, Error> {
    if let Some(ephemeral) = str::from_utf8(bytes).ok().and_then(parse_ephemeral_id) {
        return Ok(ephemeral);
    }
    let name = ClientName::new(bytes).ok_or_else(|| {
        Rejection::Invalid.error(format!(
            "a client id must be 1 to {} bytes long, not {}",
            ClientName::MAX_BYTES,
            bytes.len()
        ))
    })?;
    Ok(ClientId::Named(name))
}

fn parse_ephemeral_id(text: &str) -> Option<ClientId> {
    let digits = text.strip_prefix(EPHEMERAL_PREFIX)?;
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let half = |range| u64::from_str_radix(&digits[range], 16).ok();
    Some(ClientId::Ephemeral { born: ClusterTime(half(0..16)?), nonce: half(16..32)? })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn ephemeral_id_parses_from_its_display_form() {
        let id = ClientId::Ephemeral { born: ClusterTime(1_234_567), nonce: 0xfeed_0000_0000_beef };
        assert_eq!(parse_client_id(id.to_string().as_bytes()), Ok(id));
        for name in ["library:", "library:12", "library:0000000000000000000000000000000g"] {
            assert_matches!(parse_client_id(name.as_bytes()), Ok(ClientId::Named(_)), "{name}");
        }
        assert!(parse_client_id(&[b'x'; 65]).is_err());
    }
}
