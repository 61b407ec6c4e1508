//! Parses the command line of `kv_client`.
//!
//! Keys, values and client ids are raw bytes, so they need not be valid UTF-8.

pub(crate) mod coordination;
mod etcdctl;
mod since;
mod txn;
mod user;

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, Args, CommandFactory, Parser, Subcommand};
use coordination::{
    ElectArguments, LeaseCommand, LockArguments, PutLease, TxnArguments, WatchArguments,
};
use kvstore::client::nonblocking::DEFAULT_TIMEOUT;
use kvstore::client::{Error, Options, Rejection, WriteId};
use kvstore_cli::{
    DialFlags, ENDPOINTS_VARIABLE, GenerateFlags, Nodes, Part, find_nodes, part_of_list,
    print_error,
};
use kvstore_core::types::{ClientId, ClientName, ClusterTime, NodeId, Sequence};
use kvstore_protocol::client::Txn;
use kvstore_protocol::client::users::Secret;
use kvstore_tls::{Credential, unix_now};

use crate::bench::arguments::BenchArguments;
use crate::top::TopArguments;

/// The prefix of an ephemeral session's id, which is followed by 32 hexadecimal digits.
const EPHEMERAL_PREFIX: &str = "library:";

/// The valid timeouts: 1 ms to 24 hours.
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1..=86_400_000;

const EXAMPLES: &str = "\
Examples:
  kv_client put app/colour blue
  kv_client get --prefix app/
  kv_client --port 9001,9002,9003 lock job -- ./nightly.sh
  kv_client --endpoints https://10.0.0.1:2379 --cacert ca.crt status";

/// The end of `--help`. Each paragraph is one line, which clap wraps.
const DETAILS: &str = "\
Exit status:
  0  success
  1  negative result: key or lease not found, mismatch, `txn` ran --else,
     the lock is held (--no-wait), or `status` found no leader or no node
  2  usage error
  3  outcome unknown: the write may have been applied or may still be (or the
     result could not be written to standard output)
  4  failed, and certainly not applied by this command; an earlier command
     with the same --client-id and --seq may have been applied (failed reads
     also exit with 4)
`lock` and `elect` exit with the status of their command, or with 3 if the lock was lost.

If the outcome of a write is unknown, repeat the command with the --client-id and --seq from the \
error message. The write is applied only once, and the retry prints the original result. An id of \
the form library:<32 hex digits> belongs to an ephemeral session, which the cluster keeps for ten \
minutes after its last write. Any other id names a session that is kept until `session close`.

Arguments after `--` are taken literally: kv_client put -- -k - stores a dash.

KVSTORE_ENDPOINTS, KVSTORE_CACERT, KVSTORE_CERT, KVSTORE_KEY and KVSTORE_USER replace the options \
of those names. After them come ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, \
ETCDCTL_USER, ETCDCTL_PASSWORD and ETCDCTL_COMMAND_TIMEOUT. If an option or KVSTORE_ENDPOINTS \
names the nodes, these apply only if ETCDCTL_ENDPOINTS lists one of them, or if it is unset and \
the nodes have https://. If it is unset, ETCDCTL_CACERT makes https:// the default for \
--endpoints.";

const USAGE: &str = "kv_client [OPTIONS] COMMAND";
/// The help heading that separates the global options from those of a subcommand.
const COMMON: &str = "Global options";

/// Makes an option available after the subcommand too.
fn make_global(option: Arg) -> Arg {
    option.global(true).help_heading(COMMON)
}

/// Sends one request to a kvstore cluster.
#[derive(Debug, Parser)]
#[command(name = "kv_client", version, override_usage = USAGE, max_term_width = 100)]
#[command(after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n\n{DETAILS}"))]
#[command(arg_required_else_help = false)]
#[command(mut_args = make_global)]
pub(crate) struct Arguments {
    /// Ports of nodes on --host
    ///
    /// One live node is enough; list more to tolerate failures. Reads go to the first reachable
    /// node.
    #[arg(long, value_name = "P[,P...]")]
    port: Vec<String>,
    /// The host that --port refers to [default: 127.0.0.1]
    #[arg(long, hide_short_help = true)]
    host: Option<String>,
    /// Node addresses or URLs [default: $KVSTORE_ENDPOINTS, $ETCDCTL_ENDPOINTS, or 127.0.0.1:2379]
    #[arg(long, value_name = "URL[,...]")]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: DialFlags,
    /// Your user, if authentication is on [default: $KVSTORE_USER]
    ///
    /// Without a password, asks for it.
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Time limit for the command, such as 2s [default: 20s]
    ///
    /// It includes retries and failover. It applies to each request of a command that sends
    /// several, and does not limit a watch or the wait for a lock. The default for `snapshot` and
    /// `backup` is 60s.
    #[arg(long, value_name = "D", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// The same as --timeout, in milliseconds
    #[arg(long, value_name = "T", hide_short_help = true)]
    #[arg(value_parser = clap::value_parser!(u64).range(TIMEOUT_RANGE_MS))]
    timeout_ms: Option<u64>,
    /// Client id for this write (1 to 64 bytes). Together with --seq, it makes the write safe to
    /// repeat
    #[arg(long, value_name = "C", hide_short_help = true)]
    client_id: Option<OsString>,
    /// Sequence number of this write under --client-id, 1 or more
    #[arg(long, value_name = "S", hide_short_help = true)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seq: Option<u64>,
    /// Read KEY, PREFIX, NAME or a session ID as hexadecimal, which is how --json prints binary
    /// data
    #[arg(long, hide_short_help = true)]
    hex: bool,
    /// Print one JSON object per line instead of text
    #[arg(long)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: ClientCommand,
    /// The node addresses from `--port`, `--endpoints` or the environment, as `HOST:PORT` and
    /// without duplicates
    #[arg(skip)]
    nodes: Nodes,
    /// The credential from the options for TLS or the environment
    #[arg(skip)]
    credential: Option<Credential>,
    /// The name and the password from `--user`, the environment or the terminal
    #[arg(skip)]
    login: Option<(String, Secret)>,
    /// Whether the last argument follows `--`, so that `-` is a literal dash and not a standard
    /// stream
    #[arg(skip)]
    last_is_literal: bool,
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
        #[arg(long, conflicts_with_all = ["stale", "raw"])]
        prefix: bool,
        /// Read the node's local state, which may be out of date
        #[arg(long)]
        stale: bool,
        /// Do not print a newline after the value
        #[arg(long)]
        raw: bool,
        /// Read the value that the key had at revision R
        #[arg(long, value_name = "R", conflicts_with = "stale")]
        revision: Option<u64>,
    },
    /// Delete a key, or all keys with a prefix
    #[command(visible_alias = "del")]
    Delete {
        /// The key to delete
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// Delete all keys that start with KEY at one revision, and print how many there were
        #[arg(long)]
        prefix: bool,
    },
    /// Compare and set a key
    ///
    /// Sets the key to NEW if its value is OLD, or with --absent if it does not exist.
    #[command(override_usage = "kv_client cas KEY OLD NEW\n       \
                                kv_client cas --absent KEY NEW")]
    Cas(Cas),
    /// Print the keys with a prefix, and their values
    ///
    /// Prints one tab-separated pair per line. A key or value that is not printable text is quoted
    /// as in bash: $'two\nlines'
    Scan(Scan),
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
    /// Run a command while holding a lock
    ///
    /// If the lock's lease cannot be renewed, the command is ended before the lease can expire.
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
    /// Needs the role root if authentication is on.
    Locks {
        /// List only this prefix, and count each of its keys that has a lease as a lock
        #[arg(allow_negative_numbers = true)]
        prefix: Option<OsString>,
    },
    /// Show which prefixes fill the store
    ///
    /// Sums the live keys and their history by the next path segment, largest first. A prefix that
    /// has more than half of the bytes is broken down further. Needs the role root if
    /// authentication is on.
    Du {
        /// The key prefix; omit it to count all keys
        #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
        prefix: OsString,
        /// List the N largest rows of each level, and sum up the others
        #[arg(long, value_name = "N", default_value_t = 10)]
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        limit: u16,
    },
    /// Drop the history below a revision
    Compact {
        /// The oldest revision to keep
        #[arg(value_name = "R")]
        revision: u64,
    },
    /// Print or limit the history
    ///
    /// Prints the oldest revision that can be read or watched, and the size and age of the history.
    History {
        /// First set how long a revision is kept after the next one, such as 1h [initially 10m]
        #[arg(long, value_name = "D")]
        #[arg(value_parser = coordination::duration, conflicts_with = "max_bytes")]
        max_age: Option<Duration>,
        /// First limit the history to N bytes [initially only the quota limits it]
        #[arg(long, value_name = "N")]
        max_bytes: Option<u64>,
    },
    /// Print a table of the nodes
    ///
    /// LAG is the number of committed entries that a node has not applied yet.
    Status,
    /// Show who causes the load
    ///
    /// Prints the calls, bytes and open watches of the whole cluster and its gateways, by user, by
    /// address and by key prefix. On a terminal, it refreshes until Ctrl-C. Otherwise it prints one
    /// sample. It needs the role root if authentication is on.
    Top(TopArguments),
    /// Print the recent elections, changes of members and users, and downloads of snapshots
    ///
    /// Merges the records of all members that respond, and needs no leader. Times are in UTC.
    Events {
        /// Omit older events. WHEN is an age such as 2h, or a time such as 2027-01-31T03:00
        #[arg(long, value_name = "WHEN", value_parser = since::parse)]
        since: Option<u64>,
    },
    /// Serve the live view of a TLS cluster to a browser
    ///
    /// Runs a local proxy, so that the browser needs no certificate. It exposes no keys or values.
    View,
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
    },
    /// Write the man pages and shell completions
    Generate(GenerateFlags),
}

impl ClientCommand {
    /// Returns whether the command is one write, which `--client-id` and `--seq` can identify.
    fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Put { .. }
                | Self::Delete { .. }
                | Self::Cas(_)
                | Self::Txn(_)
                | Self::Lease(
                    LeaseCommand::Grant { .. }
                        | LeaseCommand::Revoke { .. }
                        | LeaseCommand::Limit { .. }
                )
                | Self::Compact { .. }
                | Self::History { max_bytes: Some(_), .. }
                | Self::History { max_age: Some(_), .. }
                | Self::Session(SessionCommand::Close { .. })
        )
    }

    /// Returns whether the command has an argument that `--hex` applies to.
    fn has_name(&self) -> bool {
        matches!(
            self,
            Self::Put { .. }
                | Self::Get { .. }
                | Self::Delete { .. }
                | Self::Cas(_)
                | Self::Scan(_)
                | Self::Txn(_)
                | Self::Watch(_)
                | Self::Lock(_)
                | Self::Elect(_)
                | Self::Locks { .. }
                | Self::Du { .. }
                | Self::Session(SessionCommand::Close { .. })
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
    /// Print the keys without their values
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys with this prefix, regardless of --limit
    #[arg(long)]
    pub(crate) count: bool,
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
}

/// The subcommands of `kv_client session`.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List the named sessions
    List,
    /// Close a session and discard its cached write results
    Close {
        /// The client id of the session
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
        /// The only address from which it may join. For kv_etcd, the host and port of its peer URL
        /// are required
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

impl Arguments {
    /// Parses the command line and the environment. Returns an error for invalid usage, and also
    /// for `--help` and `--version`.
    pub(crate) fn from_command_line() -> Result<Self, clap::Error> {
        let mut arguments = Self::read(env::args_os().collect(), env::var_os(ENDPOINTS_VARIABLE))?;
        arguments.login = user::read(arguments.user.take()).map_err(|error| {
            invalid(format!("cannot ask for the password ({error}): pass --user NAME:PASSWORD"))
        })?;
        arguments.credential = arguments.read_credential().map_err(invalid)?;
        Ok(arguments)
    }

    fn read(words: Vec<OsString>, environment: Option<OsString>) -> Result<Self, clap::Error> {
        let last_is_literal =
            words.iter().position(|word| word == "--").is_some_and(|at| at + 1 < words.len());
        let arguments = Self::try_parse_from(words)?;
        if let Some(message) = arguments.conflict() {
            return Err(invalid(message));
        }
        if matches!(arguments.command, ClientCommand::Generate(_)) {
            return Ok(arguments);
        }
        let Self { port, host, endpoints, .. } = &arguments;
        let names_no_node =
            port.is_empty() && host.is_none() && endpoints.is_empty() && environment.is_none();
        let (variable, list) = if names_no_node {
            (etcdctl::ENDPOINTS_VARIABLE, Some(etcdctl::endpoints().map_err(invalid)?))
        } else {
            (ENDPOINTS_VARIABLE, environment)
        };
        let mut nodes =
            find_nodes(port, host.as_deref(), endpoints, variable, list).map_err(invalid)?;
        let follows_etcdctl = names_no_node || etcdctl::adopt(&mut nodes, &arguments);
        let user = arguments.user.or_else(|| env::var(user::USER_VARIABLE).ok());
        let mut arguments = Self { user, nodes, last_is_literal, ..arguments };
        if follows_etcdctl {
            etcdctl::complete(&mut arguments).map_err(invalid)?;
        }
        Ok(arguments)
    }

    /// Reads the files for TLS, if the nodes use it.
    fn read_credential(&self) -> Result<Option<Credential>, String> {
        let Some(files) = self.tls.files(self.nodes.scheme)? else { return Ok(None) };
        let credential = Credential::read(&files).map_err(|error| error.to_string())?;
        if let Some(warning) =
            credential.first_to_expire().and_then(|first| first.expiry_warning(unix_now()))
        {
            print_error(format_args!("kv_client: note: {warning}"));
        }
        Ok(Some(credential))
    }

    /// Returns the client options: endpoints, timeout and credential.
    pub(crate) fn options(&self) -> Options {
        let timeout = self.limit().unwrap_or(match self.command {
            // A snapshot of a large store takes a while.
            ClientCommand::Snapshot | ClientCommand::Backup { .. } => Duration::from_secs(60),
            _ => DEFAULT_TIMEOUT,
        });
        let mut options = Options::new(&self.nodes.addresses)
            .with_timeout(timeout)
            .with_tls(self.credential.clone());
        options.user.clone_from(&self.login);
        options
    }

    /// Returns the timeout, or `None` if the user has not set one.
    pub(crate) fn limit(&self) -> Option<Duration> {
        self.timeout_ms.map(Duration::from_millis).or(self.timeout)
    }

    /// Returns the bytes of a key, prefix or session id, decoding hexadecimal if `--hex` is set.
    pub(crate) fn name(&self, argument: &OsString) -> Result<Vec<u8>, Error> {
        self.decode(argument.as_bytes()).map_err(|why| Rejection::Invalid.error(why))
    }

    /// Parses the conditions and operations of `txn`.
    pub(crate) fn transaction(&self, arguments: &TxnArguments) -> Result<Txn, String> {
        txn::parse(arguments, &|key| self.decode(key))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, String> {
        if !self.hex {
            return Ok(bytes.to_vec());
        }
        let digit = |byte: &u8| char::from(*byte).to_digit(16);
        let pair = |pair: &[u8]| Some((digit(&pair[0])? * 16 + digit(pair.get(1)?)?) as u8);
        let name: Option<Vec<u8>> = bytes.chunks(2).map(pair).collect();
        let shown = String::from_utf8_lossy(bytes);
        name.ok_or_else(|| {
            format!("--hex: {shown} does not consist of pairs of hexadecimal digits")
        })
    }

    /// Returns whether the command's last argument, `last`, stands for standard input or output: it
    /// is `-` and does not follow `--`.
    pub(crate) fn is_stream(&self, last: &OsString) -> bool {
        last == "-" && !self.last_is_literal
    }

    /// Returns the write id from `--client-id` and `--seq`, if they were given.
    pub(crate) fn identity(&self) -> Result<Option<WriteId>, Error> {
        let (Some(client), Some(sequence)) = (&self.client_id, self.seq) else { return Ok(None) };
        let client = parse_client_id(client.as_bytes())?;
        Ok(Some(WriteId { client, sequence: Sequence(sequence) }))
    }

    /// Returns whether the command writes a backup to standard output, so that nothing else may be
    /// printed there.
    pub(crate) fn is_backup_to_stdout(&self) -> bool {
        matches!(&self.command, ClientCommand::Backup { file, .. } if self.is_stream(file))
    }

    /// Returns an error message if the options conflict with each other or do not apply to the
    /// subcommand.
    fn conflict(&self) -> Option<&'static str> {
        if self.hex && !self.command.has_name() {
            return Some(
                "--hex applies only to commands that take a key, a prefix, a name or a session id",
            );
        }
        if self.timeout.is_some() && self.timeout_ms.is_some() {
            return Some("--timeout and --timeout-ms set the same limit: give only one of them");
        }
        if self.client_id.is_some() != self.seq.is_some() {
            return Some("--client-id and --seq must be given together");
        }
        if self.client_id.is_some() && !self.command.is_write() {
            return Some(
                "--client-id and --seq apply only to single writes, such as put, delete, cas and \
                 txn",
            );
        }
        match &self.command {
            ClientCommand::Cas(cas) if cas.absent == cas.third.is_some() => {
                Some("cas takes KEY OLD NEW, or --absent KEY NEW")
            }
            ClientCommand::Bench(load) => load.conflict(),
            _ => None,
        }
    }
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = coordination::duration(text)?;
    let is_valid =
        u64::try_from(timeout.as_millis()).is_ok_and(|ms| TIMEOUT_RANGE_MS.contains(&ms));
    is_valid.then_some(timeout).ok_or("a timeout must be between 1ms and 24h")
}

fn invalid(message: impl Display) -> clap::Error {
    Arguments::command().error(ErrorKind::InvalidValue, message)
}

/// Returns whether `--json` is on the command line, even if the rest of it cannot be parsed.
pub(crate) fn asks_for_json() -> bool {
    env::args_os()
        .skip(1)
        .take_while(|argument| argument != "--")
        .any(|argument| argument == "--json")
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
    use kvstore_cli::one_line;

    use super::*;

    #[test]
    fn command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn ephemeral_id_parses_from_its_display_form() {
        let id = ClientId::Ephemeral { born: ClusterTime(1_234_567), nonce: 0xfeed_0000_0000_beef };
        assert_eq!(parse_client_id(id.to_string().as_bytes()), Ok(id));
        for name in ["library:", "library:12", "library:0000000000000000000000000000000g"] {
            assert!(matches!(parse_client_id(name.as_bytes()), Ok(ClientId::Named(_))), "{name}");
        }
        assert!(parse_client_id(&[b'x'; 65]).is_err());
    }

    fn read(line: &str, environment: Option<&str>) -> Result<Arguments, String> {
        let words = line.split('|').map(OsString::from).collect();
        Arguments::read(words, environment.map(OsString::from)).map_err(|error| one_line(&error))
    }

    #[test]
    fn node_lists_accept_commas_spaces_and_repeats() {
        for (options, expected) in [
            (
                "--port|9001,9002|--host|::1|--endpoints|h:1",
                &["[::1]:9001", "[::1]:9002", "h:1"][..],
            ),
            ("--port|9001, 9002,|--host|[::1]", &["[::1]:9001", "[::1]:9002"]),
            ("--port|9001|--port|9002 9001", &["127.0.0.1:9001", "127.0.0.1:9002"]),
            ("--endpoints|h:1, [::1]:2, 3,h:1", &["h:1", "[::1]:2", "127.0.0.1:3"]),
        ] {
            let arguments = read(&format!("kv_client|{options}|status"), Some("other:1")).unwrap();
            assert_eq!(arguments.options().endpoints, expected, "{options}");
        }
        let arguments = read("kv_client|status", Some(" db1:1, 2 ")).unwrap();
        assert_eq!(arguments.options().endpoints, ["db1:1", "127.0.0.1:2"]);
    }

    #[test]
    fn invalid_node_list_error_names_its_source() {
        for (options, environment, expected) in [
            ("--port|x", None, "--port: \"x\" is not PORT"),
            ("--endpoints|h:1,h", None, "--endpoints: \"h\" is not PORT"),
            ("--timeout-ms|1", Some("h:1,h"), "KVSTORE_ENDPOINTS: \"h\" is not PORT"),
            ("--port|1|--host|h:1", None, "--host \"h:1\" is not a valid host"),
            ("--host|h", Some("other:1, 2"), "--host h has no port"),
            ("--host|h|--endpoints|other:1", None, "--host h has no port"),
            ("--host|h|--port|other:1", Some("2"), "--host h has no port"),
            ("--port|,", Some("h:1"), "no node given"),
            ("--timeout-ms|1", Some(""), "no node given"),
        ] {
            let error = read(&format!("kv_client|{options}|status"), environment).unwrap_err();
            assert!(error.starts_with(expected), "{options}: {error}");
        }
    }

    #[test]
    fn timeout_is_a_duration_or_milliseconds() {
        for option in ["--timeout|2s", "--timeout-ms|2000"] {
            let arguments = read(&format!("kv_client|--port|1|status|{option}"), None).unwrap();
            assert_eq!(arguments.options().timeout, Duration::from_secs(2), "{option}");
        }
    }

    #[test]
    fn dash_means_stdin_unless_it_follows_double_dash() {
        for (line, expected) in [
            ("put|k|-", true),
            ("put|k|-|--json", true),
            ("put|k|-|--", true),
            ("put|--|k|-", false),
            ("put|k|--|-", false),
            ("put|k|v", false),
        ] {
            let arguments = read(&format!("kv_client|--port|1|{line}"), None).unwrap();
            let ClientCommand::Put { value, .. } = &arguments.command else { panic!("{line}") };
            assert_eq!(arguments.is_stream(value), expected, "{line}");
        }
    }

    #[test]
    fn hex_option_decodes_keys_as_json_prints_them() {
        let name = |name: &str| {
            let arguments = read(&format!("kv_client|--port|1|get|--hex|{name}"), None).unwrap();
            arguments.name(&name.into())
        };
        assert_eq!(name("00fF7a"), Ok(vec![0x00, 0xff, 0x7a]));
        for wrong in ["0", "0x12", "+1", "1 ", "zz", "ä"] {
            assert!(name(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn global_options_work_before_or_after_the_subcommand() {
        for line in ["kv_client|--port|9001|--json|get|k", "kv_client|get|k|--json|--port|9001"] {
            let arguments = read(line, None).unwrap();
            assert!(
                arguments.json && arguments.options().endpoints == ["127.0.0.1:9001"],
                "{line}"
            );
        }
    }

    #[test]
    fn conflicting_arguments_give_a_one_line_error() {
        for line in [
            "--seq|1|put|k|v",
            "--client-id|c|--seq|1|get|k",
            "cas|k|v",
            "cas|--absent|k|old|new",
            "bench|--reads|50",
            "bench|--watchers|2",
            "bench|--op|watch|--value-bytes|15",
            "bench|--op|lock|--rate|10",
            "--hex|status",
            "get|k|--prefix|--raw",
            "--timeout|2|status",
            "--timeout|0s|status",
            "--timeout|25h|status",
            "--timeout|2s|status|--timeout-ms|2000",
            "put|k|v|--ttl|1s|--lease|0000000000000001",
            "get|k|--stale|--revision|2",
            "--client-id|c|--seq|1|lock|job|--|true",
            "lock|job",
            "elect|primary|--|true",
            "elect|primary|a",
            "elect|primary|a|--observe",
        ] {
            let error = read(&format!("kv_client|--port|9001|{line}"), None).unwrap_err();
            assert_eq!(error.lines().count(), 1, "{line}");
        }
    }
}
