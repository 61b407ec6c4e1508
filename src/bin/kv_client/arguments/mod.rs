//! Parses the command line of `kv_client`, and resolves its global options.
//!
//! The subcommands and their options are defined in [`kvstore_commands`].

mod etcdctl;

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser};
use kvstore_cli::{
    DialFlags, ENDPOINTS_VARIABLE, Nodes, describe_split_list, find_nodes, print_error,
};
use kvstore_client::Secret;
use kvstore_commands::{ClientSettings, CommandArguments, LIST_OPTIONS, parse_duration};
use kvstore_tls::{Credential, unix_now};

use crate::{habits, operands, user};

/// The valid timeouts: 1 ms to 24 hours.
const TIMEOUT_RANGE_MS: RangeInclusive<u64> = 1..=86_400_000;

const EXAMPLES: &str = "\
Examples:
  kv_client --port 9001 put app/colour blue
  export KVSTORE_ENDPOINTS=127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003
  kv_client get --prefix app/
  kv_client lock job -- ./nightly.sh";

/// The commands for operators, by topic. `-h` only names them, so that it fits on a screen.
const OPERATOR_COMMANDS: [(&str, &[&str]); 4] = [
    ("Cluster", &["member", "transfer", "top", "events", "view"]),
    ("Storage", &["backup", "snapshot", "history", "compact", "session"]),
    ("Access", &["user", "role", "auth", "whoami"]),
    ("Tools", &["bench", "generate"]),
];

/// The end of `--help`. Each paragraph is one line, which clap wraps.
const DETAILS: &str = "\
Exit status:
  0  success
  1  negative result: key, lease, user or role not found, mismatch, `txn` ran
     --else, the lock is held (--no-wait, --wait), or `status` found no leader or
     no node
  2  usage error
  3  outcome unknown: the write may have been applied or may still be (or the
     result could not be written to standard output)
  4  failed, and certainly not applied by this command; an earlier command
     with the same --client-id and --seq may have been applied (failed reads
     also exit with 4)
`lock` and `elect` exit with the status of their command, or with 3 if the lock was lost \
after the command had started, and with 4 if it was lost before.

If the outcome of a write is unknown, repeat the command with the --client-id and --seq from the \
error message. The write is applied only once, and the retry prints the original result. An id of \
the form library:<32 hex digits> belongs to an ephemeral session, which the cluster keeps for ten \
minutes after its last write. Any other id names a session that is kept until `session close`.

Arguments after `--` are taken literally: kv_client put -- -k - stores a dash. Put `--` before \
keys and values that come from variables. In `lock`, `elect` and `follow`, `--` starts the command \
instead.

KVSTORE_ENDPOINTS, KVSTORE_CACERT, KVSTORE_CERT, KVSTORE_KEY and KVSTORE_USER replace the options \
of those names. If no option or KVSTORE_ENDPOINTS names a node, the variables of etcdctl apply \
too.";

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
    /// Node addresses [default: $KVSTORE_ENDPOINTS]
    ///
    /// Each is HOST:PORT or a URL. If nothing names a node, the client tries 127.0.0.1:2379.
    #[arg(long, value_name = "URL[,...]")]
    pub(crate) endpoints: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: DialFlags,
    /// Your user [default: $KVSTORE_USER]
    ///
    /// Without a password, asks for it. A certificate that names your user replaces this option.
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub(crate) user: Option<String>,
    /// Time limit, such as 2s [default: 20s]
    ///
    /// It includes retries and failover. It applies to each request of a command that sends
    /// several, and does not limit a watch or the wait for a lock, which has --wait. The default for `snapshot` and
    /// `backup` is 60s.
    #[arg(long, value_name = "D", value_parser = parse_timeout)]
    pub(crate) timeout: Option<Duration>,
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
    json: bool,
    #[command(flatten)]
    command: CommandArguments,
    /// The node addresses from `--port`, `--endpoints` or the environment, as `HOST:PORT` and
    /// without duplicates
    #[arg(skip)]
    pub(crate) nodes: Nodes,
    /// Whether no option or variable names a node
    #[arg(skip)]
    is_default_endpoint: bool,
    /// Whether the last argument follows `--`
    #[arg(skip)]
    last_is_literal: bool,
}

/// Parses the command line and the environment, asks for a missing password, and reads the files
/// for TLS. Returns an error for invalid usage, and also for `--help` and `--version`.
pub(crate) fn from_command_line() -> Result<(ClientSettings, CommandArguments), clap::Error> {
    let arguments = Arguments::read(env::args_os().collect(), env::var_os(ENDPOINTS_VARIABLE))?;
    let login = user::read(arguments.user.clone()).map_err(|error| {
        invalid(format!(
            "cannot ask for the password ({error}): set KVSTORE_USER=NAME:PASSWORD, and leave out \
             --user"
        ))
    })?;
    let credential = arguments.read_credential().map_err(invalid)?;
    Ok((arguments.settings(credential, login), arguments.command))
}

impl Arguments {
    fn read(words: Vec<OsString>, environment: Option<OsString>) -> Result<Self, clap::Error> {
        let last_is_literal =
            words.iter().position(|word| word == "--").is_some_and(|at| at + 1 < words.len());
        let arguments = Self::from_arg_matches(&parse(&words)?)?;
        if let Some(message) = arguments.conflict() {
            return Err(invalid(message));
        }
        if !arguments.command.needs_nodes() {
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
        let is_default_endpoint =
            names_no_node && env::var_os(etcdctl::ENDPOINTS_VARIABLE).is_none();
        let mut arguments = Self { user, nodes, is_default_endpoint, last_is_literal, ..arguments };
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

    /// Returns the settings that the command runs with.
    fn settings(
        &self,
        credential: Option<Credential>,
        login: Option<(String, Secret)>,
    ) -> ClientSettings {
        ClientSettings {
            endpoints: self.nodes.addresses.clone(),
            is_default_endpoint: self.is_default_endpoint,
            credential,
            login,
            is_password_typed: self.user.as_ref().is_some_and(|user| !user.contains(':')),
            timeout: self.limit(),
            write_id: self.client_id.clone().zip(self.seq),
            hex: self.hex,
            json: self.json,
            last_is_literal: self.last_is_literal,
        }
    }

    /// Returns the timeout, or `None` if the user has not set one.
    pub(crate) fn limit(&self) -> Option<Duration> {
        self.timeout_ms.map(Duration::from_millis).or(self.timeout)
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
        self.command.conflict()
    }
}

/// Parses `words`. An error never repeats an operand that is data, because that may be a secret.
fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let first = match Arguments::command().try_get_matches_from(words) {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };
    let mut command = Arguments::command();
    if words.iter().any(|word| word == "-h") {
        command = with_short_help(command);
    }
    operands::parse(&command, words).map_err(|error| {
        let advice = habits::advice(&first, words, &command).filter(|_| error.use_stderr());
        let surplus = || {
            let subcommand = words.iter().skip(1).find_map(|word| command.find_subcommand(word));
            let runs_program =
                subcommand.is_some_and(|it| it.get_arguments().any(Arg::is_last_set));
            if runs_program && !words.iter().any(|word| word == "--") {
                return "there is an operand too many: put `--` before the COMMAND to run"
                    .to_owned();
            }
            describe_split_list(&error, &LIST_OPTIONS).unwrap_or_else(|| {
                "there is an unknown option or an operand too many: quote a key or a value that \
                 contains spaces"
                    .to_owned()
            })
        };
        advice.or_else(|| operands::is_surplus(&error, words).then(surplus)).map_or(error, invalid)
    })
}

/// Moves the [`OPERATOR_COMMANDS`] from the help's list of commands to one line for each topic.
/// clap cannot group subcommands, or hide them only from the short help.
fn with_short_help(mut command: clap::Command) -> clap::Command {
    let mut groups = "Commands for operators, which --help describes:\n".to_owned();
    for (topic, names) in OPERATOR_COMMANDS {
        groups += &format!("  {topic:<9} {}\n", names.join(", "));
        for name in names {
            command = command.mut_subcommand(*name, |subcommand| subcommand.hide(true));
        }
    }
    command.after_help(format!("{groups}\n{EXAMPLES}"))
}

/// Parses a timeout such as `2s`, which must be in [`TIMEOUT_RANGE_MS`].
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = parse_duration(text)?;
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

#[cfg(test)]
mod tests {
    use kvstore_cli::one_line;

    use super::*;

    #[test]
    fn command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    fn read(line: &str, environment: Option<&str>) -> Result<ClientSettings, String> {
        let words = line.split('|').map(OsString::from).collect();
        let arguments = Arguments::read(words, environment.map(OsString::from));
        Ok(arguments.map_err(|error| one_line(&error, &[]))?.settings(None, None))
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
            let settings = read(&format!("kv_client|{options}|status"), Some("other:1")).unwrap();
            assert_eq!(settings.endpoints, expected, "{options}");
        }
        let settings = read("kv_client|status", Some(" db1:1, 2 ")).unwrap();
        assert_eq!(settings.endpoints, ["db1:1", "127.0.0.1:2"]);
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
    fn habit_from_another_program_points_to_its_replacement() {
        for (line, expected) in [
            ("snapshot|save|a.db", "there is no `snapshot save`: use `backup FILE`"),
            ("--port|1|set|get|v", "there is no `set`: use `put KEY VALUE`"),
            ("SET|k|v", "there is no `SET`: use `put KEY VALUE`"),
            ("GET|k", "there is no `GET`: use `get`"),
            ("endpoint|health", "there is no `endpoint`: use `status`"),
            ("get|k|--write-out=json", "there is no `get --write-out`: use `--json`"),
            ("user|get|app", "there is no `user get`: use `user show NAME`"),
            ("lease|set", "unrecognized subcommand 'set'"),
            ("get|k|set", "there is an unknown option or an operand too many"),
            ("lock|job|sh|-c|true", "there is an operand too many: put `--` before the COMMAND"),
            ("follow|app/|cat", "there is an operand too many: put `--` before the COMMAND"),
            ("lock|a|b|--|true", "there is an unknown option or an operand too many"),
            ("expire|k|10", "there is no `expire`: use `ttl KEY D`"),
            ("get|-p|9001|k", "there is no `get -p`: use `--port`"),
            ("get|--prefx|k", "unexpected argument '--prefx' found; a similar argument exists"),
            ("cas|-k|--absnt|v", "unexpected argument '--absnt' found; a similar argument exists"),
        ] {
            let error = read(&format!("kv_client|{line}"), Some("1")).unwrap_err();
            assert!(error.starts_with(expected), "{line}: {error}");
        }
    }

    #[test]
    fn short_help_names_every_command_and_long_help_describes_it() {
        let help = |flag: &str| parse(&["kv", flag].map(OsString::from)).unwrap_err().to_string();
        let (short, long) = (help("-h"), help("--help"));
        assert!(
            short.contains("Commands for operators") && !short.contains("\n  bench "),
            "{short}"
        );
        for name in Arguments::command().get_subcommands().map(clap::Command::get_name) {
            assert!(short.contains(&format!(" {name}")), "{name}: {short}");
            assert!(long.contains(&format!("\n  {name} ")), "{name}: {long}");
        }
    }

    #[test]
    fn help_succeeds_only_without_an_operand() {
        let parse = |line: &str| parse(&Vec::from_iter(line.split(' ').map(OsString::from)));
        for line in ["kv -h", "kv -V", "kv put -h", "kv --user put scan --help", "kv help put"] {
            assert!(!parse(line).unwrap_err().use_stderr(), "{line}");
        }
        for line in [
            "kv cas --absent k -h",
            "kv put --help v",
            "kv put k v -h",
            "kv put -h -- --k",
            "kv lock -h -- true",
            "kv member remove 1 -h",
            "kv member remove -h 1",
            "kv -h put k v",
            "kv backup -hourly.snap",
        ] {
            assert!(parse(line).unwrap_err().use_stderr(), "{line}");
        }
    }

    #[test]
    fn usage_error_never_repeats_a_value() {
        for line in [
            "put|k|my|secret",
            "put|k|my|-secret",
            "user|add|app|secret",
            "user|add|app:secret",
            "user|add|app|--password=secret",
            "user|passwd|app|secret",
            "auth|enable|secret",
            "put|k|--|my|secret",
            "put|k|--|my|--secret",
            "put|k|my,|secret",
            "put|k|-----BEGIN secret|--ttll|1s",
            "put|k|--valu=secret",
            "cas|--absent|k|secret|-secret",
            "elect|name|-secret",
            "put|k|--aB3xK9-secretTOKEN",
            "put|k|--secret0=",
            "cas|k|old|--my-secret-word",
            "elect|name|--my-secret-word|--|true",
        ] {
            let error = read(&format!("kv_client|--port|9001|{line}"), None).unwrap_err();
            assert!(!error.contains("secret"), "{line}: {error}");
        }
    }

    #[test]
    fn double_dash_is_advised_only_where_it_starts_the_operands() {
        for (line, is_advised) in [
            ("put|k|--c2VjcmV0=", true),
            ("get|--nightly=1", true),
            ("lock|--nightly|--|true", false),
            ("lock|job|--ttll|1s|--|true", false),
            ("lock|-h|--|true", false),
            ("elect|e|--node-a|--|true", false),
            ("elect|p|v|--wiat|1s|--|true", false),
        ] {
            let error = read(&format!("kv_client|--port|9001|{line}"), None).unwrap_err();
            assert_eq!(error.contains("put `--`"), is_advised, "{line}: {error}");
            assert!(!error.contains("'-- "), "{line}: {error}");
        }
    }

    #[test]
    fn timeout_is_a_duration_or_milliseconds() {
        for option in ["--timeout|2s", "--timeout-ms|2000"] {
            let settings = read(&format!("kv_client|--port|1|status|{option}"), None).unwrap();
            assert_eq!(settings.timeout, Some(Duration::from_secs(2)), "{option}");
        }
    }

    #[test]
    fn last_argument_is_literal_only_if_it_follows_double_dash() {
        for (line, expected) in [
            ("put|k|-", false),
            ("put|k|-|--json", false),
            ("put|k|-|--", false),
            ("put|--|k|-", true),
            ("put|k|--|-", true),
        ] {
            let settings = read(&format!("kv_client|--port|1|{line}"), None).unwrap();
            assert_eq!(settings.last_is_literal, expected, "{line}");
        }
    }

    #[test]
    fn global_options_work_before_or_after_the_subcommand() {
        for line in [
            "kv_client|--port|9001|--json|--hex|get|6b",
            "kv_client|get|6b|--hex|--json|--port|9001",
        ] {
            let settings = read(line, None).unwrap();
            assert!(
                settings.json && settings.hex && settings.endpoints == ["127.0.0.1:9001"],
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
            "txn",
            "scan|-count",
            "put|-ttl|5s",
            "lock|job|--wait|1s|--no-wait|--|true",
            "cas|--absent|k|old|new",
            "bench|--reads|50",
            "bench|--watchers|2",
            "bench|--op|watch|--value-bytes|15",
            "bench|--op|lock|--rate|10",
            "--hex|status",
            "user|add|app|--prefix|",
            "user|add|app|--read-only",
            "user|add|app|--no-password|--password-stdin",
            "role|grant|app",
            "role|grant|app|a|b|--prefix",
            "role|grant|app|a|--all",
            "get|k|--prefix|--raw",
            "--timeout|2|status",
            "--timeout|0s|status",
            "--timeout|25h|status",
            "--timeout|2s|status|--timeout-ms|2000",
            "put|k|v|--ttl|1s|--lease|0000000000000001",
            "get|k|--stale|--revision|2",
            "--client-id|c|--seq|1|lock|job|--|true",
            "lock|job",
            "follow|app/",
            "delete|k|--dry-run",
            "scan|--shallow|--count",
            "scan|--shallow|--separator|",
            "revert",
            "revert|--to|7",
            "revert|--prefix|app/",
            "revert|7|--prefix|",
            "revert|7|--prefix|app/|--to|6",
            "revert|--prefix|app/|--to|10m",
            "--client-id|c|--seq|1|revert|7",
            "elect|primary|--|true",
            "elect|primary|a",
            "elect|primary|a|--observe",
        ] {
            let error = read(&format!("kv_client|--port|9001|{line}"), None).unwrap_err();
            assert_eq!(error.lines().count(), 1, "{line}");
        }
    }
}
