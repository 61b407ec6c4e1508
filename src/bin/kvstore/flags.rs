//! The flags of a node, and their translation into its configuration.
//!
//! This module parses the text of each flag. The rules that relate the settings to each other belong
//! to the configuration, and [`describe`] words their errors for the operator.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use kvstore::NodeTls;
use kvstore::internals::server::config::{
    ConfigError, DEFAULT_HOST, DEFAULT_SNAPSHOT_LOG_KIB, DEFAULT_UPGRADE_AFTER_SECS, ServerConfig,
    Timing, UserFlags,
};
use kvstore::internals::server::peers::{BootstrapOptions, PeerEntry};
use kvstore_cli::ListenFlags;
use kvstore_core::types::NodeId;
use kvstore_process::log_writer::Format;
use kvstore_process::slow_log::DEFAULT_SLOW_CALL_MS;
use kvstore_protocol::address;
use kvstore_protocol::hello::MAX_ELECTION_MS;
use kvstore_wire::MAX_MEMBERS;

const DEFAULT_ELECTION_MS: &str = "150-250";
/// The smallest accepted `--snapshot-log-kib`. With less, the node would take snapshots almost
/// constantly.
const MIN_SNAPSHOT_LOG_KIB: u64 = 64;
/// The largest accepted `--snapshot-log-kib`: 1 TiB.
const MAX_SNAPSHOT_LOG_KIB: u64 = 1 << 30;
/// The smallest accepted `--max-data-bytes`. A smaller value is almost certainly in the wrong unit.
const MIN_DATA_BYTES: u64 = 1 << 20;

/// The command-line flags of `kvstore`, before validation. The field comments are the `--help`
/// text.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
// List the group's arguments explicitly. clap leaves the group empty for a struct with a flattened
// field, and `Option<Flags>` would then always be `None`.
#[group(args = ["id", "port"])]
pub(crate) struct Flags {
    /// This node's id: 1 or greater, and unique within the cluster. The name of a StatefulSet's pod
    /// stands for its ordinal plus 1, so kv-0 is node 1.
    #[arg(long, value_name = "N", value_parser = parse_id, help_heading = "Cluster")]
    pub(crate) id: u64,
    /// The TCP port to listen on, for both clients and other nodes.
    #[arg(long, value_name = "P", help_heading = "Cluster")]
    pub(crate) port: u16,
    /// The other nodes, separated by commas, each as PORT, HOST:PORT or ID=HOST:PORT. Omit it for a
    /// single-node cluster.
    #[arg(long, value_name = "LIST", help_heading = "Cluster")]
    pub(crate) peers: Option<String>,
    /// Never bootstrap a new cluster, even if the data directory is empty. Set it on every node
    /// once the cluster exists. A node without --peers needs it before you add members.
    #[arg(long, help_heading = "Cluster")]
    pub(crate) join: bool,
    /// The address to listen on.
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_HOST, help_heading = "Cluster")]
    pub(crate) host: String,
    /// The address that other nodes and clients use to reach this node; required with a wildcard
    /// --host [default: HOST:PORT].
    #[arg(long, value_name = "HOST:PORT", help_heading = "Cluster")]
    pub(crate) advertise: Option<String>,
    /// The directory for the log and snapshots; created if missing and locked while in use
    /// [default: data/node-N].
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The heartbeat interval, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = Timing::DEFAULT_HEARTBEAT_MS, help_heading = "Timing")]
    pub(crate) heartbeat_ms: u64,
    /// The range of the randomized election timeout, in milliseconds. Raising it also turns off
    /// the early replacement of a frozen leader.
    #[arg(long, value_name = "MIN-MAX", default_value = DEFAULT_ELECTION_MS)]
    #[arg(help_heading = "Timing")]
    pub(crate) election_ms: String,
    /// Take a snapshot when the log since the last snapshot reaches this many KiB and at least half
    /// that snapshot's size.
    #[arg(long, value_name = "KIB", default_value_t = DEFAULT_SNAPSHOT_LOG_KIB)]
    #[arg(help_heading = "Storage")]
    pub(crate) snapshot_log_kib: u64,
    /// An extra address for probes and Prometheus that serves only /livez, /readyz and /metrics.
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Monitoring")]
    pub(crate) http: Option<String>,
    /// Enable a new release's features after all members have run it for this many seconds. Until
    /// then, you can roll back.
    #[arg(long, value_name = "S", default_value_t = DEFAULT_UPGRADE_AFTER_SECS)]
    #[arg(help_heading = "Cluster")]
    pub(crate) upgrade_after_secs: u32,
    /// Log calls that take at least this many milliseconds, at most one per second. 0 logs none.
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_SLOW_CALL_MS)]
    #[arg(help_heading = "Monitoring")]
    pub(crate) slow_call_ms: u32,
    /// The form of the log: `console` for text, or `json` for one object on each line.
    #[arg(long, value_name = "FORMAT", default_value = "console", hide_possible_values = true)]
    #[arg(value_parser = log_formats(), help_heading = "Monitoring")]
    pub(crate) log_format: Format,
    /// The options for passwords and tokens
    #[command(flatten, next_help_heading = "Users")]
    pub(crate) users: UserFlags,
    /// The maximum number of watches on this node. Their keys may take 256 bytes per watch on
    /// average [default: 48 per MiB of memory].
    #[arg(long, value_name = "N", help_heading = "Limits")]
    pub(crate) max_watches: Option<u32>,
    /// The memory that this node may use. Set it if other programs share the memory [default: the
    /// container's limit, or the machine's memory].
    #[arg(long, value_name = "BYTES", help_heading = "Limits")]
    pub(crate) max_memory_bytes: Option<u64>,
    /// The most keys, values and leases that this node can store. The cluster's quota is the most
    /// that a majority of the voters can store [default: 30% of the memory beyond 64 MiB].
    #[arg(long, value_name = "BYTES", help_heading = "Limits")]
    pub(crate) max_data_bytes: Option<u64>,
    /// The options for TLS, which apply to both clients and other nodes
    #[command(flatten, next_help_heading = "TLS")]
    pub(crate) tls: ListenFlags,
    /// Accept plain-text connections from other Unix accounts, and on a non-loopback address.
    /// Unless authentication is on, any client that can reach the port then has full access.
    #[arg(long, help_heading = "TLS")]
    pub(crate) insecure: bool,
    /// Do not sync writes to disk (for experiments only). A machine crash can lose acknowledged
    /// writes.
    #[arg(long, help_heading = "Storage")]
    pub(crate) unsafe_no_fsync: bool,
}

impl Flags {
    /// Drops the flags that concern only how the node serves, and that may need files or each
    /// other. A restore opens no port.
    pub(crate) fn without_serving(self) -> Self {
        Self {
            http: None,
            users: UserFlags::default(),
            tls: ListenFlags::default(),
            insecure: true,
            ..self
        }
    }

    /// Returns the node's configuration. `system_memory_bytes` is the default of
    /// `--max-memory-bytes`.
    ///
    /// # Errors
    /// Returns the message for the first invalid flag.
    pub(crate) fn into_config(self, system_memory_bytes: u64) -> Result<ServerConfig> {
        let Self { id, host, snapshot_log_kib, .. } = self;
        ensure!(
            self.port != 0,
            "invalid --port 0: choose a fixed port so that other nodes can find this one"
        );
        let listen = address::join(&host, self.port).with_context(|| {
            format!(
                "invalid --host {host:?}: give a host name or IP address, and set the port with \
                 --port"
            )
        })?;
        ensure!(
            (MIN_SNAPSHOT_LOG_KIB..=MAX_SNAPSHOT_LOG_KIB).contains(&snapshot_log_kib),
            "invalid --snapshot-log-kib {snapshot_log_kib}: it must be from {MIN_SNAPSHOT_LOG_KIB} \
             to {MAX_SNAPSHOT_LOG_KIB}; the default is {DEFAULT_SNAPSHOT_LOG_KIB}"
        );
        let node = NodeId(id);
        let data_dir = self.data_dir.unwrap_or_else(|| format!("data/node-{node}").into());
        let memory_bytes = self.max_memory_bytes.unwrap_or(system_memory_bytes);
        let defaults = ServerConfig::new(node, listen.clone(), data_dir, memory_bytes);
        let advertise = |text: String| {
            with_port(&text).with_context(|| format!("--advertise {text:?} is not HOST:PORT"))
        };
        let check_quota = |bytes| check_max_data_bytes(bytes, self.max_memory_bytes);
        let mut config = ServerConfig {
            advertise: self.advertise.map_or(Ok(listen.clone()), advertise)?,
            replacement_advice,
            bootstrap: BootstrapOptions { join: self.join, ..BootstrapOptions::default() },
            join_advice: Some("Restart it with --join, and keep that flag"),
            timing: timing(self.heartbeat_ms, &self.election_ms)?,
            snapshot_log_bytes: snapshot_log_kib << 10,
            http: self.http.map(|address| http_address(&address, &listen)).transpose()?,
            upgrade_after: Duration::from_secs(self.upgrade_after_secs.into()),
            slow_call: Duration::from_millis(self.slow_call_ms.into()),
            users: self.users.options(None)?,
            max_watches: self.max_watches.map_or(defaults.max_watches, |count| count as usize),
            max_data_bytes: self.max_data_bytes.map_or(Ok(defaults.max_data_bytes), check_quota)?,
            tls: tls(self.tls)?,
            insecure: self.insecure,
            fsync: !self.unsafe_no_fsync,
            ..defaults
        };
        let peers = self.peers.as_deref().map(peers).transpose()?.unwrap_or_default();
        let checked = config.check().and_then(|()| config.set_peers(peers));
        checked.map(|()| config).map_err(|error| anyhow!(describe(&error)))
    }
}

/// Returns the message for `error` that names the flags.
pub(crate) fn describe(error: &ConfigError) -> String {
    match error {
        ConfigError::ZeroId => "invalid --id 0: node ids start at 1".to_owned(),
        ConfigError::ListensOnWildcard { host } => format!(
            "--host {host} listens on all interfaces: add --advertise HOST:PORT with an address \
             that other nodes can connect to"
        ),
        ConfigError::AdvertisesWildcard { address } => format!(
            "--advertise {address} is a wildcard address: give an address that other nodes can \
             connect to"
        ),
        ConfigError::InsecureWithTls => "--insecure cannot be used with --cert-file: to turn TLS \
             on or off, stop all nodes and start them with the new options"
            .to_owned(),
        ConfigError::Exposed { host } => format!(
            "--host {host} would let the whole network read and write: add --cert-file, --key-file \
             and --trusted-ca-file (`kvstore certs` creates the files), or allow it with \
             --insecure"
        ),
        ConfigError::ElectionRange { min_ms, max_ms } => format!(
            "--election-ms {min_ms}-{max_ms}: MIN must be below MAX, and MAX at most \
             {MAX_ELECTION_MS}"
        ),
        ConfigError::Heartbeat { heartbeat_ms, election_min_ms } => format!(
            "invalid --heartbeat-ms {heartbeat_ms}: it must be at least 1, and {} heartbeats must \
             fit into the minimum of --election-ms ({election_min_ms})",
            Timing::HEARTBEATS_PER_ELECTION
        ),
        ConfigError::PeerHasLocalAddress(entry) => format!(
            "--peers: \"{entry}\" has this node's address but a different id; correct the entry or \
             --id"
        ),
        ConfigError::PeerHasLocalId(entry) => format!(
            "--peers: \"{entry}\" has this node's id but a different address; correct the entry or \
             --id"
        ),
        ConfigError::ContradictoryPeer(entry) => format!(
            "--peers: {entry} contradicts another entry; each node must have one id and one address"
        ),
        ConfigError::TooManyMembers(nodes) => format!(
            "--peers: the cluster would have {nodes} nodes including this one, but the maximum is \
             {MAX_MEMBERS}"
        ),
    }
}

/// Returns the parser of `--log-format`, which has the same values as in `kv_etcd`.
fn log_formats() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(["console", "json"])
        .map(|name| if name == "json" { Format::Json } else { Format::Text })
}

/// Parses `--heartbeat-ms` and `--election-ms`.
fn timing(heartbeat_ms: u64, election: &str) -> Result<Timing> {
    let range = election
        .split_once('-')
        .and_then(|(min, max)| Some((min.trim().parse().ok()?, max.trim().parse().ok()?)));
    let (min, max) = range.with_context(|| {
        format!(
            "invalid --election-ms {election:?}: expected MIN-MAX, such as {DEFAULT_ELECTION_MS}"
        )
    })?;
    let [heartbeat, election_min, election_max] =
        [heartbeat_ms, min, max].map(Duration::from_millis);
    Ok(Timing { heartbeat, election_min, election_max })
}

fn tls(flags: ListenFlags) -> Result<Option<NodeTls>> {
    flags.check().map_err(anyhow::Error::msg)?;
    let Some((cert, key)) = flags.cert_file.zip(flags.key_file) else { return Ok(None) };
    let ca = flags.trusted_ca_file.context(
        "--cert-file requires --trusted-ca-file, with which this node verifies its clients and the \
         other nodes",
    )?;
    let mut tls = NodeTls::new(ca, cert, key);
    if flags.client_cert_auth == Some(true) {
        tls = tls.with_users_from_certificates();
    }
    Ok(Some(flags.client_crl_file.into_iter().fold(tls, NodeTls::with_revocation_list)))
}

/// Returns the commands that replace the member `id` of a cluster that has further members at the
/// addresses `others`, which is empty if they are unknown.
fn replacement_advice(id: NodeId, others: &str) -> String {
    let endpoints = if others.is_empty() { "HOST:PORT" } else { others };
    format!(
        "To replace node {id}, stop it, run `kv_client --endpoints {endpoints} member replace \
         {id}`, and start it on an empty --data-dir, with --join and those endpoints in --peers"
    )
}

/// Checks the `bytes` of `--max-data-bytes` against `--max-memory-bytes`. A measured limit only leads
/// to a warning, because it can fall between two starts of a node whose data still fits.
fn check_max_data_bytes(bytes: u64, max_memory_bytes: Option<u64>) -> Result<u64> {
    ensure!(
        bytes >= MIN_DATA_BYTES,
        "invalid --max-data-bytes {bytes}: it must be at least {MIN_DATA_BYTES}"
    );
    let max = max_memory_bytes.map_or(u64::MAX, |memory_bytes| memory_bytes / 3 * 2);
    ensure!(
        bytes <= max,
        "invalid --max-data-bytes {bytes}: it must be at most {max}, two thirds of \
         --max-memory-bytes"
    );
    Ok(bytes)
}

/// Parses `--id`: a number, or the name of a StatefulSet's pod. Ordinals start at 0, and node ids
/// at 1.
fn parse_id(text: &str) -> Result<u64, &'static str> {
    let pod = text
        .rsplit_once('-')
        .filter(|(set, _)| set.starts_with(|first: char| first.is_ascii_lowercase()));
    let id = match pod {
        // Reject `node-N`. As a pod's name, `node-1` would mean node 2, but our own file names use
        // it for node 1, which is probably what the operator means.
        Some(("node", _)) => {
            return Err("give the number alone, or rename a StatefulSet called node");
        }
        Some((_, ordinal)) => {
            ordinal.parse::<u64>().ok().and_then(|ordinal| ordinal.checked_add(1))
        }
        None => text.parse().ok().map(|NodeId(id)| id),
    };
    id.ok_or("give a number, or the name of a StatefulSet's pod, such as kv-0")
}

fn host_and_port(canonical: &str) -> (&str, &str) {
    canonical.rsplit_once(':').unwrap_or_default()
}

/// Returns the canonical form of `address`, or `None` if it is not a valid `HOST:PORT`.
fn with_port(address: &str) -> Option<String> {
    if address.contains(':') { address::parse(address, "") } else { None }
}

/// Validates the `--http` address, which must not overlap with the main address `listen`.
fn http_address(address: &str, listen: &str) -> Result<String> {
    let canonical =
        with_port(address).with_context(|| format!("--http {address:?} is not ADDR:PORT"))?;
    let (host, port) = host_and_port(&canonical);
    let (main_host, main_port) = host_and_port(listen);
    let hosts_overlap =
        host == main_host || address::is_wildcard(host) || address::is_wildcard(main_host);
    ensure!(
        port != main_port || !hosts_overlap,
        "--http {address:?} is the node's main port, which already serves HTTP: omit the flag or \
         choose another port"
    );
    Ok(canonical)
}

/// Parses `--peers`.
fn peers(list: &str) -> Result<Vec<PeerEntry>> {
    // An empty list may come from an unset shell variable, and must not silently start a
    // single-node cluster.
    ensure!(
        address::split_list(list).next().is_some(),
        "--peers is empty: list the other nodes, or omit the flag for a single-node cluster"
    );
    let parse = |text| {
        parse_entry(text).with_context(|| {
            format!("--peers: invalid entry {text:?}; expected PORT, HOST:PORT or ID=HOST:PORT")
        })
    };
    address::split_list(list).map(parse).collect()
}

fn parse_entry(text: &str) -> Option<PeerEntry> {
    let (node, address) = match text.split_once('=') {
        Some((id, address)) => {
            (Some(id.parse::<NodeId>().ok().filter(|id| *id >= NodeId::MIN)?), address)
        }
        None => (None, text),
    };
    Some(PeerEntry { node, address: address::parse(address, DEFAULT_HOST)? })
}

#[cfg(test)]
mod tests {
    use clap::{Arg, CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    fn checked(flags: Flags) -> Result<ServerConfig, String> {
        flags.into_config(8 << 30).map_err(|error| error.to_string())
    }

    /// Returns the row of a flag in the reference: the first clause of its help, and its default.
    fn reference_row(flag: &Arg) -> String {
        let help = flag.get_help().expect("a help text").to_string();
        let (help, stated) = help.split_once(" [default: ").unwrap_or((help.as_str(), ""));
        let meaning = help.split(['.', ';']).next().expect("split gives a part");
        let default = match flag.get_default_values().first() {
            Some(value) => value.to_str().expect("UTF-8"),
            None => stated.trim_end_matches(']'),
        };
        format!("| `--{}` | {meaning} | {default} |\n", flag.get_long().expect("a long name"))
    }

    #[test]
    fn reference_lists_each_flag() {
        let command = Cli::command();
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
        let rows: String = flags.map(reference_row).collect();
        let table = format!("| Flag | Meaning | Default |\n|---|---|---|\n{rows}");
        kvstore_testkit::docs::check_generated("docs/reference/cli.md", "flags", &table);
    }

    #[track_caller]
    fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
        let message = result.unwrap_err();
        assert!(message.contains(expected), "{message:?} lacks {expected:?}");
    }

    fn listing(peers: &str) -> Option<String> {
        Some(peers.to_owned())
    }

    fn minimal() -> Flags {
        Cli::parse_from(["kvstore", "--id", "1", "--port", "9001"]).node.expect("a node's flags")
    }

    fn flags() -> Flags {
        Flags { peers: listing("9002,9003"), ..minimal() }
    }

    fn with_peers(list: &str) -> Result<Vec<PeerEntry>, String> {
        checked(Flags { peers: listing(list), ..flags() }).map(|config| config.peers)
    }

    fn entry(node: Option<u64>, address: &str) -> PeerEntry {
        PeerEntry { node: node.map(NodeId), address: address.to_owned() }
    }

    #[test]
    fn minimal_flags_use_the_defaults() {
        let config = checked(flags()).unwrap();
        assert_eq!(config.listen, "127.0.0.1:9001");
        assert_eq!(config.advertise, "127.0.0.1:9001");
        assert_eq!(config.data_dir, PathBuf::from("data/node-1"));
        assert_eq!(config.peers, [entry(None, "127.0.0.1:9002"), entry(None, "127.0.0.1:9003")]);
        assert_eq!(config.timing.heartbeat, Duration::from_millis(30));
        assert_eq!(config.timing.election_min, Duration::from_millis(150));
        assert_eq!(config.timing.election_max, Duration::from_millis(250));
        assert_eq!(config.snapshot_log_bytes, 64 << 20);
        assert_eq!(config.timing, Timing::default());
        assert!(config.fsync);
    }

    #[test]
    fn snapshot_log_size_out_of_range_is_rejected() {
        let bytes = |kib| {
            checked(Flags { snapshot_log_kib: kib, ..flags() })
                .map(|config| config.snapshot_log_bytes)
        };
        assert_eq!(bytes(64), Ok(64 << 10));
        assert_eq!(bytes(1 << 30), Ok(1 << 40));
        for kib in [0, 63, (1 << 30) + 1, u64::MAX] {
            assert_fails(bytes(kib), &format!("invalid --snapshot-log-kib {kib}:"));
        }
    }

    #[test]
    fn quota_follows_the_memory_and_must_fit_it() {
        let quota = |memory_bytes, max_data_bytes| {
            checked(Flags { max_memory_bytes: Some(memory_bytes), max_data_bytes, ..flags() })
                .map(|config| config.max_data_bytes)
        };
        assert_eq!([quota(1 << 30, None), quota(32 << 20, None)], [Ok(288 << 20), Ok(8 << 20)]);
        assert_eq!(quota(3 << 30, Some(2 << 30)), Ok(2 << 30));
        for bytes in [0, 2048] {
            assert_fails(quota(3 << 30, Some(bytes)), "it must be at least 1048576");
        }
        assert_fails(quota(3 << 30, Some((2 << 30) + 1)), "it must be at most 2147483648,");
    }

    #[test]
    fn explicit_quota_wins_over_a_measured_memory_limit() {
        let flags = Flags { max_data_bytes: Some(1 << 30), ..flags() };
        assert_eq!(flags.into_config(256 << 20).unwrap().max_data_bytes, 1 << 30);
    }

    #[test]
    fn peers_are_parsed_in_every_form() {
        let peers = with_peers("9002, db3:9003 ,4=[::1]:9004,").unwrap();
        let expected =
            [entry(None, "127.0.0.1:9002"), entry(None, "db3:9003"), entry(Some(4), "[::1]:9004")];
        assert_eq!(peers, expected);
        let repeated = with_peers("9002,db3:9003,127.0.0.1:9002 2=127.0.0.1:9002").unwrap();
        assert_eq!(repeated, [entry(Some(2), "127.0.0.1:9002"), entry(None, "db3:9003")]);
    }

    #[test]
    fn peer_entry_that_contradicts_this_node_is_dropped_and_reported() {
        for (wrong, error) in
            [("1=h:9002", "has this node's id"), ("2=9001", "has this node's address")]
        {
            let config =
                checked(Flags { peers: listing(&format!("9002,{wrong}")), ..flags() }).unwrap();
            assert_eq!(config.peers, [entry(None, "127.0.0.1:9002")]);
            assert!(describe(&config.peer_conflict().unwrap()).contains(error));
        }
    }

    #[test]
    fn empty_peer_list_is_rejected() {
        for list in ["", " ", ",,"] {
            assert_fails(with_peers(list), "--peers is empty");
        }
        assert_eq!(
            checked(Flags { peers: None, ..flags() }).map(|config| config.peers),
            Ok(vec![])
        );
    }

    #[test]
    fn host_may_have_brackets_but_no_port() {
        let listen = |host: &str| {
            checked(Flags { host: host.to_owned(), ..flags() }).map(|config| config.listen)
        };
        assert_eq!(listen("::1").as_deref(), Ok("[::1]:9001"));
        assert_eq!(listen("[::1]").as_deref(), Ok("[::1]:9001"));
        for host in ["", "db1:9001", "http://db1"] {
            assert_fails(listen(host), &format!("invalid --host {host:?}"));
        }
    }

    #[test]
    fn peer_entry_for_this_node_is_ignored() {
        for list in ["9001,9002", "127.0.0.1:9001,9002", "1=127.0.0.1:9001,9002"] {
            assert_eq!(with_peers(list).unwrap(), [entry(None, "127.0.0.1:9002")], "{list}");
        }
    }

    #[test]
    fn invalid_or_contradictory_peers_are_rejected() {
        for list in
            ["x", "0", "65536", ":9002", "0=h:9002", "a=h:9002", "::1:9002", "h:9002:", "2=,9003"]
        {
            assert_fails(with_peers(list), "invalid entry");
        }
        for list in ["2=h:9002,2=h:9003", "2=h:9002,3=h:9002", "h:9002,2=h:9003,2=h:9002"] {
            assert_fails(with_peers(list), "contradicts another entry");
        }
        let many: Vec<String> = (0..31).map(|n| (9100 + n).to_string()).collect();
        assert_fails(with_peers(&many.join(",")), "would have 32 nodes");
    }

    #[test]
    fn wildcard_host_requires_advertise() {
        for host in ["0.0.0.0", "0", "::", "[::]", "::0", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"] {
            let flags = Flags { host: host.to_owned(), ..flags() };
            assert_fails(checked(flags), "listens on all interfaces");
        }
        for reported in ["0.0.0.0:9001", "[::]:9001", "0:9001"] {
            let flags = Flags { advertise: Some(reported.to_owned()), ..flags() };
            assert_fails(checked(flags), "is a wildcard address");
        }
        let reported = Some("db1:9001".to_owned());
        let flags_of_all =
            Flags { host: "::".to_owned(), advertise: reported, insecure: true, ..flags() };
        let config = checked(flags_of_all).unwrap();
        assert_eq!((config.listen.as_str(), config.advertise.as_str()), ("[::]:9001", "db1:9001"));
        let bare = Flags { advertise: Some("9001".to_owned()), ..flags() };
        assert_fails(checked(bare), "is not HOST:PORT");
    }

    fn tls_flags() -> ListenFlags {
        let [cert_file, key_file, trusted_ca_file] =
            ["crt", "key", "ca"].map(|name| Some(name.into()));
        ListenFlags { cert_file, key_file, trusted_ca_file, ..ListenFlags::default() }
    }

    #[test]
    fn tls_that_would_accept_any_caller_is_rejected() {
        let tls = ListenFlags { trusted_ca_file: None, ..tls_flags() };
        assert_fails(checked(Flags { tls, ..flags() }), "--cert-file requires --trusted-ca-file");
        let tls = ListenFlags { cert_file: None, key_file: None, ..tls_flags() };
        assert_fails(checked(Flags { tls, ..flags() }), "requires --cert-file");
    }

    #[test]
    fn non_loopback_host_requires_tls_or_insecure() {
        let check = |host: &str, tls: bool, insecure| {
            let tls = if tls { tls_flags() } else { ListenFlags::default() };
            let advertise = Some("db1:9001".to_owned());
            let result =
                checked(Flags { host: host.to_owned(), advertise, tls, insecure, ..flags() });
            result.map(|config| (config.tls.is_some(), config.is_exposed()))
        };
        for host in
            ["127.0.0.1", "127.0.3.1", "localhost", "LOCALHOST", "::1", "[::1]", "::ffff:127.0.0.1"]
        {
            assert_eq!(check(host, false, false), Ok((false, false)), "{host}");
        }
        for host in ["0.0.0.0", "0", "::", "10.0.0.1", "db1", "localhost.example.org"] {
            let error = check(host, false, false).unwrap_err();
            let shown = if host == "::" { "[::]" } else { host };
            let expected = format!("--host {shown} would let the whole network");
            assert!(error.starts_with(&expected), "{error}");
            assert!(error.contains("--cert-file") && error.contains("--insecure"));
            for (tls, insecure) in [(true, false), (false, true)] {
                assert_eq!(check(host, tls, insecure), Ok((tls, insecure)), "{host}");
            }
            assert!(check(host, true, true).unwrap_err().contains("stop all nodes"));
        }
    }

    #[test]
    fn inconsistent_timings_are_rejected() {
        let timed = |heartbeat_ms, election_ms: &str| {
            checked(Flags { heartbeat_ms, election_ms: election_ms.to_owned(), ..flags() })
        };
        assert!(timed(50, "150-151").is_ok());
        assert_fails(timed(51, "150-151"), "invalid --heartbeat-ms");
        assert_fails(timed(0, "150-151"), "invalid --heartbeat-ms");
        assert_fails(timed(u64::MAX, "150-151"), "invalid --heartbeat-ms");
        assert_fails(timed(10, "150-150"), "MIN must be below MAX");
        assert_fails(timed(10, "150-60001"), "MIN must be below MAX");
        assert_fails(timed(10, "150"), "expected MIN-MAX");
        assert_fails(timed(10, "a-b"), "expected MIN-MAX");
    }

    #[test]
    fn http_address_needs_a_separate_port_and_may_be_a_wildcard() {
        let http = |address: &str| {
            checked(Flags { http: Some(address.to_owned()), ..flags() }).map(|config| config.http)
        };
        assert_eq!(http("0.0.0.0:9101"), Ok(Some("0.0.0.0:9101".to_owned())));
        for address in ["9101", ":9101", "10.0.0.1:0", "http://10.0.0.1:9101"] {
            assert_fails(http(address), &format!("{address:?} is not ADDR:PORT"));
        }
        for address in ["127.0.0.1:9001", "0.0.0.0:9001"] {
            assert_fails(http(address), &format!("{address:?} is the node's main port"));
        }
    }

    #[test]
    fn pod_name_stands_for_its_ordinal_plus_one() {
        assert_eq!(["7", "kv-0", "prod-2-kv-11"].map(parse_id), [Ok(7), Ok(1), Ok(12)]);
        for wrong in
            ["kv", "kv-", "kv-a", "-1", "1-2", "node-1", "kv-0.kv", "kv-18446744073709551615"]
        {
            assert!(parse_id(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn id_or_port_zero_is_rejected() {
        assert_fails(checked(Flags { id: 0, ..flags() }), "invalid --id 0");
        assert_fails(checked(Flags { port: 0, ..flags() }), "invalid --port 0");
    }
}
