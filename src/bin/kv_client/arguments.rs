//! The command line: what can be asked for.
//!
//! Keys, values and client ids are bytes, taken as the system hands them over.

use std::env;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use kvstore::client::{Error, Options, WriteId};
use kvstore::terminal::{Part, part_of_list, print_error};
use kvstore::tls::{Credential, Expiry, NOTICE_SECONDS, day};
use kvstore::types::{ClientId, ClientName, ClusterTime, Sequence};
use kvstore::wire::address;

use crate::bench::arguments::{BenchArguments, Op};

/// Names the nodes where no option does.
const ENDPOINTS_VARIABLE: &str = "KVSTORE_ENDPOINTS";
/// Names the credential where no option does.
const TLS_VARIABLE: &str = "KVSTORE_TLS";
/// What stands before the 32 digits of an id that a fresh session made for itself.
const EPHEMERAL_PREFIX: &str = "library:";

const AFTER_HELP: &str = "\
Exit status:
  0  done
  1  a definite no: key not found, mismatch, no leader or no node in `status`
  2  wrong usage
  3  outcome unknown: the write may have been applied, or may yet be (or standard output did not
     take what came of it)
  4  refused, and certainly not applied by this command; what an earlier one with the same --client-id
     and --seq did stays open (a read that failed also ends so: it leaves no trace)

A write whose outcome is unknown can be asked about: send the very same command again with the
--client-id and --seq that the message gives. It is applied once, and answered as the first was.
An id of the form library:<32 hex digits> is one that a fresh session made for itself; the cluster
keeps it for ten minutes after its last write. Every other id is a name of yours, and is kept until
`session close`.

What stands behind `--` is taken as it is: kv_client --port 9001 put -- -k - stores a dash.

KVSTORE_ENDPOINTS=9001,9002 spares --port in every command; it takes what --endpoints takes.
KVSTORE_TLS=FILE spares --tls.";

const USAGE: &str = "kv_client --port P[,P...] [OPTIONS] COMMAND";
/// Apart from a command's own options, which would else stand between them.
const COMMON: &str = "Options of every command";

/// Sends one request to a kvstore cluster.
#[derive(Debug, Parser)]
#[command(name = "kv_client", version, after_help = AFTER_HELP, override_usage = USAGE)]
#[command(arg_required_else_help = false)]
pub(crate) struct Arguments {
    /// Ports of nodes on --host. One live node is enough, more survive more; reads are answered by
    /// the first that can be reached
    #[arg(long, value_name = "P[,P...]", global = true, help_heading = COMMON)]
    port: Vec<String>,
    /// The host of the ports [default: 127.0.0.1]
    #[arg(long, global = true, help_heading = COMMON)]
    host: Option<String>,
    /// Nodes on different hosts, instead of --port or besides [default: $KVSTORE_ENDPOINTS]
    #[arg(long, value_name = "HOST:PORT[,...]", global = true, help_heading = COMMON)]
    endpoints: Vec<String>,
    /// Your key and certificate, for nodes that speak TLS [default: $KVSTORE_TLS]
    #[arg(long, value_name = "FILE|DIR", global = true, help_heading = COMMON)]
    tls: Option<PathBuf>,
    /// Deadline for the whole command, retries and fail-over included; of `scan` and `backup`, for
    /// each of their steps [default: 5000; 60000 for `snapshot` and `backup`]
    #[arg(long, value_name = "T", global = true, help_heading = COMMON)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    timeout_ms: Option<u64>,
    /// Name this write yourself (1 to 64 bytes), so that the very same write can be sent again
    #[arg(long, value_name = "C", global = true, help_heading = COMMON)]
    client_id: Option<OsString>,
    /// The number of this write under --client-id, 1 or more
    #[arg(long, value_name = "S", global = true, help_heading = COMMON)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seq: Option<u64>,
    /// KEY, PREFIX or a session's ID is in hexadecimal digits, as --json prints it if it is no text
    #[arg(long, global = true, help_heading = COMMON)]
    hex: bool,
    /// Print one JSON object a line instead of text
    #[arg(long, global = true, help_heading = COMMON)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: ClientCommand,
    /// The nodes that are named, each once, as `HOST:PORT`
    #[arg(skip)]
    nodes: Vec<String>,
    /// What `tls` names
    #[arg(skip)]
    credential: Option<Credential>,
    /// The last argument stands behind `--`: if it is a dash it is no more than that
    #[arg(skip)]
    last_is_literal: bool,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Set a key; prints `OK`, or `OK (cached)` if this client id and number was applied before
    Put {
        /// 1 byte to 4 KiB
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// Up to 1 MiB; `-` reads it from standard input
        #[arg(allow_negative_numbers = true)]
        value: OsString,
    },
    /// Print a key's value, as the node that is asked reads it from the whole cluster's state
    Get {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// Print what the named node has, perhaps an old value
        #[arg(long)]
        stale: bool,
        /// Print no newline behind the value
        #[arg(long)]
        raw: bool,
    },
    /// Remove a key
    Delete {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: OsString,
    },
    /// Set a key to NEW if its value is OLD, or, with --absent, if it has none
    #[command(override_usage = "kv_client --port P cas KEY OLD NEW\n       \
                                kv_client --port P cas --absent KEY NEW")]
    Cas(Cas),
    /// Print the keys that begin with a prefix, and their values, a tab between them, a line each. A key or
    /// value that is not printable text is quoted as in bash: $'two\nlines'
    Scan {
        /// Nothing: all keys
        #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
        prefix: OsString,
        /// Print at most this many
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Print a table of the nodes. LAG: entries that the leader has committed and the node has not
    /// applied yet
    Status,
    /// Show the live view of a cluster that speaks TLS in a browser that has no certificate: opens a door for browsers on
    /// this machine, who see the cluster, but no key and no value
    View,
    /// Ask the leader to hand over to another node; prints `OK` once that one leads
    Transfer {
        /// The node that shall lead
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
    },
    /// List the named sessions, or end one
    #[command(subcommand, arg_required_else_help = false)]
    Session(SessionCommand),
    /// List the members of the cluster, or change who belongs to it
    #[command(subcommand, arg_required_else_help = false)]
    Member(MemberCommand),
    /// Put the cluster under load and measure it: exactly-once writes, retries and fail-over as
    /// every client has them. Progress goes to stderr, the summary to stdout; exit 1 if a request
    /// failed or its outcome stayed unknown. Writes keys that begin with `bench/`
    Bench(BenchArguments),
    /// Have each of the named nodes take a snapshot now; prints a line when it is durable there
    Snapshot,
    /// Store a consistent copy of everything that was acknowledged before, from any node
    Backup {
        /// The file to write; it must not exist. `-`: write to standard output, and tell of it on stderr
        file: OsString,
        /// Replace the file if it exists, once the new one is whole
        #[arg(long)]
        force: bool,
    },
}

impl ClientCommand {
    fn default_timeout_ms(&self) -> u64 {
        match self {
            // A snapshot of a large state takes a while.
            ClientCommand::Snapshot | ClientCommand::Backup { .. } => 60_000,
            _ => 5_000,
        }
    }
}

/// A comparison's operands.
#[derive(Debug, Args)]
pub(crate) struct Cas {
    /// Set the key only if it is absent; there is no OLD then
    #[arg(long)]
    pub(crate) absent: bool,
    /// The key
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The value that it must have; left out with --absent
    #[arg(value_name = "OLD", allow_negative_numbers = true)]
    second: OsString,
    /// Its value from then on; `-` reads it from standard input
    #[arg(value_name = "NEW", allow_negative_numbers = true)]
    third: Option<OsString>,
}

/// What to do with sessions.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List them
    List,
    /// End one: its results are forgotten
    Close {
        /// Its client id
        id: OsString,
    },
}

/// What to do with the members. Each command returns when its goal is committed; the leader reaches it step by step,
/// whatever fails meanwhile.
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List them, and say how many may fail
    List,
    /// Invite a new node, which gets a vote once it has caught up
    Add {
        /// Its --id
        id: u64,
        /// It serves reads, and never votes
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Give a read-only member a vote, once it has caught up
    Promote {
        /// The member
        id: u64,
        #[command(flatten)]
        wait: Wait,
    },
    /// Let a new directory take the place of one that is lost, or node NEW the place of node OLD
    Replace {
        /// The member
        old: u64,
        /// Its successor; left out: a new directory under the same id
        new: Option<u64>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Say where a silent member is to be found from now on
    Move {
        /// The member
        id: u64,
        /// The HOST:PORT at which others reach it
        address: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Let members go, one after the other
    Remove {
        /// The members
        #[arg(required = true, value_parser = |ids: &str| part_of_list(ids, str::parse::<u64>))]
        ids: Vec<Part<u64>>,
        /// Even if no voter may fail afterwards
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

/// Whether a command returns before its goal is reached.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Wait {
    /// Return when the goal is reached, or when --timeout-ms is over if it is given
    #[arg(long)]
    pub(crate) wait: bool,
}

impl Arguments {
    /// Reads the command line. What it cannot understand it explains; so it does when asked for help.
    pub(crate) fn from_command_line() -> Result<Self, clap::Error> {
        let arguments = Self::read(env::args_os().collect(), env::var_os(ENDPOINTS_VARIABLE))?;
        arguments.with_credential(env::var_os(TLS_VARIABLE))
    }

    fn read(words: Vec<OsString>, environment: Option<OsString>) -> Result<Self, clap::Error> {
        let last_is_literal =
            words.iter().position(|word| word == "--").is_some_and(|at| at + 1 < words.len());
        let arguments = Self::try_parse_from(words)?.check()?;
        let nodes = arguments.find_nodes(environment);
        let nodes = nodes.map_err(|message| Self::command().error(ErrorKind::InvalidValue, message))?;
        Ok(Self { nodes, last_is_literal, ..arguments })
    }

    /// Reads the file that the option names, or else the environment.
    fn with_credential(self, environment: Option<OsString>) -> Result<Self, clap::Error> {
        let environment = environment.filter(|path| !path.is_empty()).map(PathBuf::from);
        let named = self.tls.clone().map(|path| ("--tls", path));
        let Some((source, path)) = named.or(environment.map(|path| (TLS_VARIABLE, path))) else {
            return Ok(self);
        };
        let wrong = |error| {
            let message = format!("{source} {}: {error}", path.display());
            Self::command().error(ErrorKind::InvalidValue, message)
        };
        let credential = Credential::read(&path).map_err(wrong)?;
        note_expiry(&path, &credential.expiry());
        Ok(Self { credential: Some(credential), ..self })
    }

    /// Where the cluster is, and how long the command may take.
    pub(crate) fn options(&self) -> Options {
        let timeout = self.timeout_ms.unwrap_or(self.command.default_timeout_ms());
        let (endpoints, tls) = (self.nodes.clone(), self.credential.clone());
        Options { endpoints, timeout: Duration::from_millis(timeout), tls }
    }

    /// How long the command may take, if somebody said so.
    pub(crate) fn limit(&self) -> Option<Duration> {
        self.timeout_ms.map(Duration::from_millis)
    }

    /// The nodes that the options name. The environment counts only if none of them says where nodes are.
    fn find_nodes(&self, environment: Option<OsString>) -> Result<Vec<String>, String> {
        let host = self.host.as_deref().unwrap_or("127.0.0.1");
        if address::join(host, 1).is_none() {
            return Err(format!(
                "--host {host:?} is no host: give a name or an address, and the port with --port"
            ));
        }
        let ports = self.port.iter().map(|list| ("--port", list.clone()));
        let endpoints = self.endpoints.iter().map(|list| ("--endpoints", list.clone()));
        let mut lists: Vec<(&str, String)> = ports.chain(endpoints).collect();
        if lists.is_empty() && self.host.is_none() {
            let list = environment.unwrap_or_default();
            lists.push((ENDPOINTS_VARIABLE, list.to_string_lossy().into_owned()));
        }
        let mut parts = lists.iter().flat_map(|(_, list)| address::split_list(list));
        if self.host.is_some() && parts.all(|part| part.contains(':')) {
            return Err(format!("--host {host} is the host of no port: give its ports with --port"));
        }
        let mut nodes = Vec::new();
        for (source, list) in &lists {
            for part in address::split_list(list) {
                let node = address::parse(part, host);
                let node = node.ok_or_else(|| format!("{source}: {part:?} is neither PORT nor HOST:PORT"))?;
                if !nodes.contains(&node) {
                    nodes.push(node);
                }
            }
        }
        match nodes.is_empty() {
            true => Err(format!("no node is named: give --port, or set {ENDPOINTS_VARIABLE}")),
            false => Ok(nodes),
        }
    }

    /// The bytes of a key, a prefix or a session's id.
    pub(crate) fn name(&self, argument: &OsString) -> Result<Vec<u8>, Error> {
        let bytes = argument.as_bytes();
        if !self.hex {
            return Ok(bytes.to_vec());
        }
        let pair = |pair: &[u8]| {
            let digits = std::str::from_utf8(pair).ok().filter(|digits| !digits.starts_with('+'))?;
            u8::from_str_radix(digits, 16).ok().filter(|_| pair.len() == 2)
        };
        let name: Option<Vec<u8>> = bytes.chunks(2).map(pair).collect();
        let shown = argument.display();
        name.ok_or_else(|| {
            Error::Invalid(format!("--hex: {shown} does not consist of pairs of hexadecimal digits"))
        })
    }

    /// Whether this last argument of the command stands for standard input or output.
    pub(crate) fn is_stream(&self, last: &OsString) -> bool {
        last == "-" && !self.last_is_literal
    }

    /// The name that the caller gave to the write.
    pub(crate) fn identity(&self) -> Result<Option<WriteId>, Error> {
        let (Some(client), Some(sequence)) = (&self.client_id, self.seq) else { return Ok(None) };
        let client = parse_client_id(client.as_bytes())?;
        Ok(Some(WriteId { client, sequence: Sequence(sequence) }))
    }

    /// Whether standard output takes nothing but a backup.
    pub(crate) fn is_backup_to_stdout(&self) -> bool {
        matches!(&self.command, ClientCommand::Backup { file, .. } if self.is_stream(file))
    }

    /// The rules that concern several options at once.
    fn check(self) -> Result<Self, clap::Error> {
        use ErrorKind::{ArgumentConflict, MissingRequiredArgument, WrongNumberOfValues};
        let is_write = matches!(
            self.command,
            ClientCommand::Put { .. }
                | ClientCommand::Delete { .. }
                | ClientCommand::Cas(_)
                | ClientCommand::Session(SessionCommand::Close { .. })
        );
        let has_name =
            is_write || matches!(self.command, ClientCommand::Get { .. } | ClientCommand::Scan { .. });
        let wrong = |kind, message: &str| Err(Self::command().error(kind, message));
        if self.hex && !has_name {
            return wrong(
                ArgumentConflict,
                "--hex belongs to commands that take a key, a prefix or a session's id",
            );
        }
        if self.client_id.is_some() != self.seq.is_some() {
            return wrong(MissingRequiredArgument, "--client-id and --seq name a write together: give both");
        }
        if self.client_id.is_some() && !is_write {
            return wrong(
                ArgumentConflict,
                "--client-id and --seq name a write: only put, delete, cas and session close take them",
            );
        }
        match &self.command {
            ClientCommand::Cas(cas) if cas.absent == cas.third.is_some() => {
                wrong(WrongNumberOfValues, "cas takes KEY OLD NEW, or --absent KEY NEW")
            }
            ClientCommand::Bench(load) if load.data.reads.is_some() && load.op != Op::Mixed => {
                wrong(ArgumentConflict, "--reads belongs to --op mixed")
            }
            _ => Ok(self),
        }
    }
}

impl Cas {
    /// Key, expected value (`None` with `--absent`), new value.
    pub(crate) fn operands(&self) -> (&OsString, Option<&OsString>, &OsString) {
        match &self.third {
            None => (&self.key, None, &self.second),
            Some(new) => (&self.key, Some(&self.second), new),
        }
    }
}

/// How long it is until a time in seconds since 1970.
pub(crate) fn seconds_left(until: i64) -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    until.saturating_sub_unsigned(now.as_secs())
}

/// Whoever uses a certificate that ends soon is told so, on stderr: nobody else may look at it before.
fn note_expiry(path: &Path, expiry: &Expiry) {
    let left = seconds_left(expiry.at);
    if left < NOTICE_SECONDS {
        let (path, day) = (path.display(), day(expiry.at));
        let ends = if left > 0 { "expires" } else { "expired" };
        let name = expiry.ca.as_deref().unwrap_or("your certificate");
        print_error(format_args!("kv_client: note: {name} in {path} {ends} on {day}: ask for a new one"));
    }
}

/// Whether the command line asks for JSON, though it may make no sense otherwise.
pub(crate) fn asks_for_json() -> bool {
    env::args_os().skip(1).take_while(|argument| argument != "--").any(|argument| argument == "--json")
}

/// The bytes of an argument.
pub(crate) fn bytes(argument: &OsString) -> Vec<u8> {
    argument.clone().into_vec()
}

/// A client id as people write it: a name, or what [`ClientId`] displays for a library's own.
pub(crate) fn parse_client_id(bytes: &[u8]) -> Result<ClientId, Error> {
    if let Some(ephemeral) = std::str::from_utf8(bytes).ok().and_then(parse_ephemeral_id) {
        return Ok(ephemeral);
    }
    let name = ClientName::new(bytes).ok_or_else(|| {
        Error::Invalid(format!("a client id has 1 to {} bytes, not {}", ClientName::MAX_BYTES, bytes.len()))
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
    use super::*;
    use kvstore::terminal::one_line;

    #[test]
    fn command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn library_id_is_read_as_it_is_printed() {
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
    fn nodes_are_found_in_lists_as_people_type_them() {
        for (options, expected) in [
            ("--port|9001,9002|--host|::1|--endpoints|h:1", &["[::1]:9001", "[::1]:9002", "h:1"][..]),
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
    fn list_that_cannot_be_read_is_named_by_where_it_stands() {
        for (options, environment, expected) in [
            ("--port|x", None, "--port: \"x\" is neither"),
            ("--endpoints|h:1,h", None, "--endpoints: \"h\" is neither"),
            ("--timeout-ms|1", Some("h:1,h"), "KVSTORE_ENDPOINTS: \"h\" is neither"),
            ("--port|1|--host|h:1", None, "--host \"h:1\" is no host"),
            ("--host|h", Some("other:1, 2"), "--host h is the host of no port"),
            ("--host|h|--endpoints|other:1", None, "--host h is the host of no port"),
            ("--host|h|--port|other:1", Some("2"), "--host h is the host of no port"),
            ("--port|,", Some("h:1"), "no node is named"),
            ("--timeout-ms|1", Some(""), "no node is named"),
            ("--timeout-ms|1", None, "no node is named"),
        ] {
            let error = read(&format!("kv_client|{options}|status"), environment).unwrap_err();
            assert!(error.starts_with(expected), "{options}: {error}");
        }
    }

    #[test]
    fn dash_is_a_stream_unless_it_stands_behind_two() {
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
    fn names_in_hexadecimal_digits_are_read_as_json_prints_them() {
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
    fn options_stand_before_or_behind_the_command() {
        for line in ["kv_client|--port|9001|--json|get|k", "kv_client|get|k|--json|--port|9001"] {
            let arguments = read(line, None).unwrap();
            assert!(arguments.json && arguments.options().endpoints == ["127.0.0.1:9001"], "{line}");
        }
    }

    #[test]
    fn arguments_that_contradict_each_other_are_refused_in_one_line() {
        for line in [
            "--seq|1|put|k|v",
            "--client-id|c|--seq|1|get|k",
            "cas|k|v",
            "cas|--absent|k|old|new",
            "bench|--reads|50",
            "--hex|status",
        ] {
            let error = read(&format!("kv_client|--port|9001|{line}"), None).unwrap_err();
            assert_eq!(error.lines().count(), 1, "{line}");
        }
    }
}
