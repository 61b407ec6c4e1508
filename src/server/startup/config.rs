//! What the command line says, checked against itself.
//!
//! Nothing here touches the world: names are resolved and files opened later, so each rule is a
//! line of a table in the tests.

use std::path::PathBuf;

use clap::Args;
use thiserror::Error;

use crate::server::peers::PeerEntry;
use crate::time::Duration;
use crate::types::NodeId;
use crate::wire::{MAX_MEMBERS, address};

/// Where a node listens unless said otherwise.
pub const DEFAULT_HOST: &str = "127.0.0.1";
/// The time between two heartbeats, in milliseconds, unless said otherwise.
pub const DEFAULT_HEARTBEAT_MS: u64 = 30;
/// The shortest and longest election timeout, in milliseconds, unless said otherwise.
pub const DEFAULT_ELECTION_MS: &str = "150-250";
/// The size of the log at which a snapshot is taken, in KiB, unless said otherwise.
pub const DEFAULT_SNAPSHOT_LOG_KIB: u64 = 64 << 10;
/// How long all members must have run a new release before the cluster uses what it brings, in seconds, unless said
/// otherwise: time to find that it is a bad one, and to go back.
pub const DEFAULT_UPGRADE_AFTER_SECS: u32 = 600;

/// How many heartbeats must fit into the shortest election timeout: so many may be lost or late
/// before a living leader is doubted.
const HEARTBEATS_PER_ELECTION: u64 = 3;
/// Timeouts above this make no sense, and would only hide a mistyped number.
const MAX_ELECTION_MS: u64 = 60_000;
/// A log smaller than this would be mostly snapshots.
const MIN_SNAPSHOT_LOG_KIB: u64 = 64;
/// 1 TiB: more than any directory should hold before it is compacted.
const MAX_SNAPSHOT_LOG_KIB: u64 = 1 << 30;

/// The flags of `kvstore`, as typed. What is written here is their help.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
// clap leaves the group of a struct with a flattened field empty, and `Option<Flags>` would then always be `None`.
#[group(args = ["id", "port"])]
pub struct Flags {
    /// This node's number in the cluster, 1 or more, unique.
    #[arg(long, value_name = "N")]
    pub id: u64,
    /// The one TCP port, for peers and clients alike.
    #[arg(long, value_name = "P")]
    pub port: u16,
    /// How the node finds its cluster.
    #[command(flatten)]
    pub discovery: DiscoveryFlags,
    /// The address to listen on.
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_HOST)]
    pub host: String,
    /// The address at which others reach this node; required with a wildcard --host [default: HOST:PORT].
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Everything durable; created if missing, locked while in use [default: data/node-N].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The time between two heartbeats, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_HEARTBEAT_MS)]
    pub heartbeat_ms: u64,
    /// The shortest and the longest election timeout, in milliseconds.
    #[arg(long, value_name = "MIN-MAX", default_value = DEFAULT_ELECTION_MS)]
    pub election_ms: String,
    /// Take a snapshot once the log since the last one has this many KiB, and half the size of that snapshot.
    #[arg(long, value_name = "KIB", default_value_t = DEFAULT_SNAPSHOT_LOG_KIB)]
    pub snapshot_log_kib: u64,
    /// A second address for probes and collectors, which shows no more than /livez, /readyz and /metrics.
    #[arg(long, value_name = "ADDR:PORT")]
    pub http: Option<String>,
    /// Once all members have run a new release for so many seconds, use what it brings; until then they may go back.
    #[arg(long, value_name = "S", default_value_t = DEFAULT_UPGRADE_AFTER_SECS)]
    pub upgrade_after_secs: u32,
    /// This node's key, certificate and authority, in one PEM file or in a directory: from now on it speaks TLS.
    #[arg(long, value_name = "FILE|DIR")]
    pub tls: Option<PathBuf>,
    /// Speak plain text though others than this machine can reach the node, or though there is --tls. Whoever reaches
    /// the port may then do everything.
    #[arg(long)]
    pub insecure: bool,
    /// For experiments: do not wait for the disk. A crash of the machine may lose what was acknowledged.
    #[arg(long)]
    pub unsafe_no_fsync: bool,
}

/// The flags that say how a node finds its cluster.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveryFlags {
    /// The other nodes, comma separated, each PORT, HOST:PORT or ID=HOST:PORT. None: a cluster of one.
    #[arg(long, value_name = "LIST")]
    pub peers: Option<String>,
    /// Never bootstrap a new cluster, even if the data directory is empty. Set it on every node once the cluster exists.
    #[arg(long)]
    pub join: bool,
}

/// What a node is told at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// This node's id.
    pub node: NodeId,
    /// `HOST:PORT` to listen on.
    pub listen: String,
    /// `HOST:PORT` that others are told.
    pub advertise: String,
    /// The other nodes.
    pub peers: Vec<PeerEntry>,
    /// Whether the node must never bootstrap a cluster.
    pub join: bool,
    /// An entry that is left out, since it has this node elsewhere, or another one here. In a cluster it is outdated, and
    /// does no harm. A node that has none yet would be founded or let in as somebody else: then it is wrong usage.
    pub outdated: Option<ConfigError>,
    /// Everything durable.
    pub data_dir: PathBuf,
    /// Heartbeats and elections.
    pub timing: Timing,
    /// Bytes of the log after a snapshot at which the next one is taken, if it is also half as large as
    /// that snapshot.
    pub snapshot_log_bytes: u64,
    /// `HOST:PORT` of a second place to listen, for probes and collectors.
    pub http: Option<String>,
    /// How long all members must have run a new release before the cluster uses what it brings.
    pub upgrade_after: Duration,
    /// Where this node's key and certificate are. With them it speaks TLS.
    pub tls: Option<PathBuf>,
    /// Whether plain text is taken though there is TLS, or though others than this machine can reach the node.
    pub insecure: bool,
    /// False only for experiments: what is acknowledged may then be lost.
    pub fsync: bool,
}

/// How soon a leader is missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// The longest one.
    pub election_max: Duration,
}

/// Flags that make no sense. Whoever typed them can act on it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// Zero is nobody's id.
    #[error("--id 0: node ids begin with 1")]
    Id,
    /// Port zero would be another port at each start.
    #[error("--port 0: choose a fixed port, the other nodes must find it")]
    Port,
    /// Not the name or the address of a host.
    #[error("--host {0:?} is no host: give a name or an address, and the port with --port")]
    Host(String),
    /// An unset variable in a start script, perhaps: a cluster of its own would surprise everybody.
    #[error("--peers names no node: name the others, or leave it out for a cluster of one")]
    NoPeers,
    /// An entry of the list that cannot be read.
    #[error("--peers: {0:?} is none of PORT, HOST:PORT, ID=HOST:PORT")]
    Peer(String),
    /// An address without a port, or none.
    #[error("--advertise {0:?} is not HOST:PORT")]
    Advertise(String),
    /// An id in the list that is this node's own, at another address.
    #[error("--peers: {0:?} names this node's own id at another address; correct that, or --id")]
    LocalId(String),
    /// This node's own address in the list, with another id.
    #[error("--peers: {0:?} names this node's own address with another id; correct that, or --id")]
    LocalAddress(String),
    /// Two entries for one id or one address that contradict each other.
    #[error("--peers: {0} contradicts another entry: each node has one id and one address")]
    Contradiction(String),
    /// More members than a configuration holds.
    #[error("--peers: {0} nodes with this one, at most {MAX_MEMBERS} are possible")]
    TooMany(usize),
    /// Nobody can connect to "any address".
    #[error("--advertise {0}: that is no address to connect to; say where the others find this node")]
    Nowhere(String),
    /// It must be said where, then.
    #[error(
        "--host {0} listens everywhere: give the address at which others reach this node with --advertise HOST:PORT"
    )]
    Wildcard(String),
    /// Whoever reaches the port could do everything.
    #[error(
        "--host {0} would let the whole network read and write: add --tls FILE (\"kvstore certs init\" makes one), or \
         say --insecure"
    )]
    Exposed(String),
    /// An address without a port, or none.
    #[error("--http {0:?} is not ADDR:PORT")]
    Http(String),
    /// One address for two doors.
    #[error(
        "--http {0:?} is the node's own port, which shows the same and more: leave it out, or choose another port"
    )]
    HttpPort(String),
    /// Not two numbers.
    #[error("--election-ms {0:?}: write MIN-MAX, such as {DEFAULT_ELECTION_MS}")]
    Election(String),
    /// Without a spread all nodes would campaign at once.
    #[error("--election-ms {min}-{max}: MIN must be below MAX, and MAX at most {MAX_ELECTION_MS}")]
    Spread {
        /// MIN.
        min: u64,
        /// MAX.
        max: u64,
    },
    /// One lost heartbeat would depose a leader.
    #[error(
        "--heartbeat-ms {heartbeat} does not fit --election-ms {min}-...: \
         it must be at least 1, and {HEARTBEATS_PER_ELECTION} heartbeats at most {min}"
    )]
    Heartbeat {
        /// The heartbeat.
        heartbeat: u64,
        /// The shortest election timeout.
        min: u64,
    },
    /// So small a log, or so large a one, is a mistyped number.
    #[error(
        "--snapshot-log-kib {0}: it must be from {MIN_SNAPSHOT_LOG_KIB} to {MAX_SNAPSHOT_LOG_KIB}; \
         the default is {DEFAULT_SNAPSHOT_LOG_KIB}"
    )]
    SnapshotLog(u64),
}

impl ServerConfig {
    /// Checks the flags against each other and fills in what they leave out.
    ///
    /// # Errors
    /// The first flag that makes no sense.
    pub fn check(flags: Flags) -> Result<Self, ConfigError> {
        let node = NodeId(flags.id);
        if node < NodeId::MIN {
            return Err(ConfigError::Id);
        }
        if flags.port == 0 {
            return Err(ConfigError::Port);
        }
        let listen = address::join(&flags.host, flags.port);
        let listen = listen.ok_or_else(|| ConfigError::Host(flags.host.clone()))?;
        let advertise = advertise(&flags, &listen)?;
        if !address::is_loopback(&flags.host) && flags.tls.is_none() && !flags.insecure {
            return Err(ConfigError::Exposed(flags.host));
        }
        let list =
            flags.discovery.peers.map(|list| peers(&list, node, &[&listen, &advertise])).transpose()?;
        let (peers, outdated) = list.unwrap_or_default();
        let http = flags.http.map(|address| http_address(&address, &listen)).transpose()?;
        let (election_min, election_max) = election(&flags.election_ms)?;
        heartbeat_fits(flags.heartbeat_ms, election_min)?;
        let snapshot_log_kib = flags.snapshot_log_kib;
        if !(MIN_SNAPSHOT_LOG_KIB..=MAX_SNAPSHOT_LOG_KIB).contains(&snapshot_log_kib) {
            return Err(ConfigError::SnapshotLog(snapshot_log_kib));
        }
        Ok(Self {
            node,
            listen,
            advertise,
            peers,
            join: flags.discovery.join,
            outdated,
            data_dir: flags.data_dir.unwrap_or_else(|| PathBuf::from(format!("data/node-{node}"))),
            timing: Timing {
                heartbeat: Duration::from_millis(flags.heartbeat_ms),
                election_min: Duration::from_millis(election_min),
                election_max: Duration::from_millis(election_max),
            },
            snapshot_log_bytes: snapshot_log_kib << 10,
            http,
            upgrade_after: Duration::from_secs(flags.upgrade_after_secs.into()),
            tls: flags.tls,
            insecure: flags.insecure,
            fsync: !flags.unsafe_no_fsync,
        })
    }

    /// Whether others than this machine may speak plain text to the node.
    #[must_use]
    pub fn is_exposed(&self) -> bool {
        let host = self.listen.rsplit_once(':').map_or("", |(host, _)| host);
        self.insecure && !address::is_loopback(host)
    }
}

fn advertise(flags: &Flags, listen: &str) -> Result<String, ConfigError> {
    let Some(address) = &flags.advertise else {
        return match address::is_wildcard(&flags.host) {
            true => Err(ConfigError::Wildcard(flags.host.clone())),
            false => Ok(listen.to_owned()),
        };
    };
    let canonical = with_port(address).ok_or_else(|| ConfigError::Advertise(address.clone()))?;
    match canonical.rsplit_once(':').is_some_and(|(host, _)| address::is_wildcard(host)) {
        true => Err(ConfigError::Nowhere(address.clone())),
        false => Ok(canonical),
    }
}

/// An address that says its port, in the canonical form.
fn with_port(address: &str) -> Option<String> {
    address.contains(':').then(|| address::parse(address, "")).flatten()
}

/// Where probes and collectors ask, which is not where everybody else does.
fn http_address(address: &str, listen: &str) -> Result<String, ConfigError> {
    let canonical = with_port(address).ok_or_else(|| ConfigError::Http(address.to_owned()))?;
    let ends = canonical.rsplit_once(':').zip(listen.rsplit_once(':'));
    let is_taken = ends.is_some_and(|((host, port), (local, local_port))| {
        port == local_port && (host == local || address::is_wildcard(host) || address::is_wildcard(local))
    });
    if is_taken { Err(ConfigError::HttpPort(address.to_owned())) } else { Ok(canonical) }
}

/// The list without this node's own entry, so that one list can serve all nodes, and the first entry that contradicts what
/// this node says of itself.
fn peers(
    list: &str,
    local: NodeId,
    local_addresses: &[&str],
) -> Result<(Vec<PeerEntry>, Option<ConfigError>), ConfigError> {
    let (mut peers, mut outdated): (Vec<PeerEntry>, _) = (Vec::new(), None);
    if address::split_list(list).next().is_none() {
        return Err(ConfigError::NoPeers);
    }
    for text in address::split_list(list) {
        let entry = parse_entry(text).ok_or_else(|| ConfigError::Peer(text.to_owned()))?;
        if local_addresses.contains(&entry.address.as_str()) {
            if entry.node.is_some_and(|node| node != local) {
                outdated.get_or_insert(ConfigError::LocalAddress(text.to_owned()));
            }
            continue;
        }
        if entry.node == Some(local) {
            outdated.get_or_insert(ConfigError::LocalId(text.to_owned()));
            continue;
        }
        let contradicts = |other: &PeerEntry| match other.address == entry.address {
            true => other.node.is_some() && entry.node.is_some() && other.node != entry.node,
            false => other.node.is_some() && other.node == entry.node,
        };
        if peers.iter().any(contradicts) {
            return Err(ConfigError::Contradiction(text.to_owned()));
        }
        match peers.iter_mut().find(|other| other.address == entry.address) {
            Some(same) => same.node = same.node.or(entry.node),
            None => peers.push(entry),
        }
    }
    match peers.len() + 1 {
        nodes if nodes > MAX_MEMBERS => Err(ConfigError::TooMany(nodes)),
        _ => Ok((peers, outdated)),
    }
}

fn parse_entry(text: &str) -> Option<PeerEntry> {
    let (node, address) = match text.split_once('=') {
        Some((id, address)) => (Some(id.parse().ok().map(NodeId).filter(|id| *id >= NodeId::MIN)?), address),
        None => (None, text),
    };
    Some(PeerEntry { node, address: address::parse(address, DEFAULT_HOST)? })
}

fn election(text: &str) -> Result<(u64, u64), ConfigError> {
    let numbers = text
        .split_once('-')
        .and_then(|(min, max)| Some((min.trim().parse::<u64>().ok()?, max.trim().parse::<u64>().ok()?)));
    let (min, max) = numbers.ok_or_else(|| ConfigError::Election(text.to_owned()))?;
    if min >= max || max > MAX_ELECTION_MS {
        return Err(ConfigError::Spread { min, max });
    }
    Ok((min, max))
}

fn heartbeat_fits(heartbeat: u64, min: u64) -> Result<(), ConfigError> {
    if heartbeat == 0 || heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION) > min {
        return Err(ConfigError::Heartbeat { heartbeat, min });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(peers: &str) -> DiscoveryFlags {
        DiscoveryFlags { peers: Some(peers.to_owned()), join: false }
    }

    fn flags() -> Flags {
        Flags {
            id: 1,
            port: 9001,
            discovery: listing("9002,9003"),
            host: "127.0.0.1".to_owned(),
            advertise: None,
            data_dir: None,
            heartbeat_ms: DEFAULT_HEARTBEAT_MS,
            election_ms: DEFAULT_ELECTION_MS.to_owned(),
            snapshot_log_kib: DEFAULT_SNAPSHOT_LOG_KIB,
            http: None,
            upgrade_after_secs: DEFAULT_UPGRADE_AFTER_SECS,
            tls: None,
            insecure: false,
            unsafe_no_fsync: false,
        }
    }

    fn with_peers(list: &str) -> Result<Vec<PeerEntry>, ConfigError> {
        ServerConfig::check(Flags { discovery: listing(list), ..flags() }).map(|config| config.peers)
    }

    fn entry(node: Option<u64>, address: &str) -> PeerEntry {
        PeerEntry { node: node.map(NodeId), address: address.to_owned() }
    }

    #[test]
    fn flags_of_the_quest_give_their_defaults() {
        let config = ServerConfig::check(flags()).unwrap();
        assert_eq!(config.listen, "127.0.0.1:9001");
        assert_eq!(config.advertise, "127.0.0.1:9001");
        assert_eq!(config.data_dir, PathBuf::from("data/node-1"));
        assert_eq!(config.peers, [entry(None, "127.0.0.1:9002"), entry(None, "127.0.0.1:9003")]);
        assert_eq!(config.timing.heartbeat, Duration::from_millis(30));
        assert_eq!(config.timing.election_min, Duration::from_millis(150));
        assert_eq!(config.timing.election_max, Duration::from_millis(250));
        assert_eq!(config.snapshot_log_bytes, 64 << 20);
        assert!(config.fsync);
    }

    #[test]
    fn snapshot_log_beyond_its_range_is_refused() {
        let bytes = |kib| {
            ServerConfig::check(Flags { snapshot_log_kib: kib, ..flags() })
                .map(|config| config.snapshot_log_bytes)
        };
        assert_eq!(bytes(64), Ok(64 << 10));
        assert_eq!(bytes(1 << 30), Ok(1 << 40));
        for kib in [0, 63, (1 << 30) + 1, u64::MAX] {
            assert_eq!(bytes(kib), Err(ConfigError::SnapshotLog(kib)));
        }
    }

    #[test]
    fn peers_in_each_form_are_read() {
        let peers = with_peers("9002, db3:9003 ,4=[::1]:9004,").unwrap();
        let expected = [entry(None, "127.0.0.1:9002"), entry(None, "db3:9003"), entry(Some(4), "[::1]:9004")];
        assert_eq!(peers, expected);
        let repeated = with_peers("9002,db3:9003,127.0.0.1:9002 2=127.0.0.1:9002").unwrap();
        assert_eq!(repeated, [entry(Some(2), "127.0.0.1:9002"), entry(None, "db3:9003")]);
    }

    #[test]
    fn entry_that_has_this_node_elsewhere_or_another_one_here_is_left_out_and_told() {
        for (wrong, error) in [
            ("1=h:9002", ConfigError::LocalId("1=h:9002".to_owned())),
            ("2=9001", ConfigError::LocalAddress("2=9001".to_owned())),
        ] {
            let config =
                ServerConfig::check(Flags { discovery: listing(&format!("9002,{wrong}")), ..flags() })
                    .unwrap();
            assert_eq!((config.peers, config.outdated), (vec![entry(None, "127.0.0.1:9002")], Some(error)));
        }
    }

    #[test]
    fn peers_that_name_nobody_are_refused() {
        for list in ["", " ", ",,"] {
            assert_eq!(with_peers(list), Err(ConfigError::NoPeers));
        }
        assert_eq!(
            ServerConfig::check(Flags { discovery: DiscoveryFlags::default(), ..flags() })
                .map(|config| config.peers),
            Ok(vec![])
        );
    }

    #[test]
    fn host_is_read_with_and_without_brackets_and_has_no_port() {
        let listen = |host: &str| {
            ServerConfig::check(Flags { host: host.to_owned(), ..flags() }).map(|config| config.listen)
        };
        assert_eq!(listen("::1").as_deref(), Ok("[::1]:9001"));
        assert_eq!(listen("[::1]").as_deref(), Ok("[::1]:9001"));
        for host in ["", "db1:9001", "http://db1"] {
            assert_eq!(listen(host), Err(ConfigError::Host(host.to_owned())));
        }
    }

    #[test]
    fn own_entry_in_any_form_is_ignored() {
        for list in ["9001,9002", "127.0.0.1:9001,9002", "1=127.0.0.1:9001,9002"] {
            assert_eq!(with_peers(list).unwrap(), [entry(None, "127.0.0.1:9002")], "{list}");
        }
    }

    #[test]
    fn peers_that_cannot_be_read_or_contradict_each_other_are_refused() {
        for list in ["x", "0", "65536", ":9002", "0=h:9002", "a=h:9002", "::1:9002", "h:9002:", "2=,9003"] {
            assert!(matches!(with_peers(list), Err(ConfigError::Peer(_))), "{list}");
        }
        for list in ["2=h:9002,2=h:9003", "2=h:9002,3=h:9002", "h:9002,2=h:9003,2=h:9002"] {
            assert!(matches!(with_peers(list), Err(ConfigError::Contradiction(_))), "{list}");
        }
        let many: Vec<String> = (0..31).map(|n| (9100 + n).to_string()).collect();
        assert_eq!(with_peers(&many.join(",")), Err(ConfigError::TooMany(32)));
    }

    #[test]
    fn wildcard_host_needs_an_address_to_tell() {
        for host in ["0.0.0.0", "0", "::", "[::]", "::0", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"] {
            let flags = Flags { host: host.to_owned(), ..flags() };
            assert!(matches!(ServerConfig::check(flags), Err(ConfigError::Wildcard(_))), "{host}");
        }
        for reported in ["0.0.0.0:9001", "[::]:9001", "0:9001"] {
            let flags = Flags { advertise: Some(reported.to_owned()), ..flags() };
            assert!(matches!(ServerConfig::check(flags), Err(ConfigError::Nowhere(_))), "{reported}");
        }
        let reported = Some("db1:9001".to_owned());
        let flags_of_all = Flags { host: "::".to_owned(), advertise: reported, insecure: true, ..flags() };
        let config = ServerConfig::check(flags_of_all).unwrap();
        assert_eq!((config.listen.as_str(), config.advertise.as_str()), ("[::]:9001", "db1:9001"));
        let bare = Flags { advertise: Some("9001".to_owned()), ..flags() };
        assert!(matches!(ServerConfig::check(bare), Err(ConfigError::Advertise(_))));
    }

    #[test]
    fn address_that_others_reach_needs_tls_or_a_word_that_says_it_is_wanted_without() {
        let check = |host: &str, tls: bool, insecure| {
            let tls = tls.then(|| PathBuf::from("node-1.pem"));
            let advertise = Some("db1:9001".to_owned());
            let result =
                ServerConfig::check(Flags { host: host.to_owned(), advertise, tls, insecure, ..flags() });
            result.map(|config| (config.tls.is_some(), config.is_exposed()))
        };
        for host in ["127.0.0.1", "127.0.3.1", "localhost", "LOCALHOST", "::1", "[::1]", "::ffff:127.0.0.1"] {
            assert_eq!(check(host, false, false), Ok((false, false)), "{host}");
        }
        for host in ["0.0.0.0", "0", "::", "10.0.0.1", "db1", "localhost.example.org"] {
            let error = check(host, false, false).unwrap_err();
            assert_eq!(error, ConfigError::Exposed(host.to_owned()));
            assert!(error.to_string().contains("--tls") && error.to_string().contains("--insecure"));
            for (tls, insecure) in [(true, false), (false, true), (true, true)] {
                assert_eq!(check(host, tls, insecure), Ok((tls, insecure)), "{host}");
            }
        }
    }

    #[test]
    fn timings_that_contradict_each_other_are_refused() {
        let timed = |heartbeat_ms, election_ms: &str| {
            ServerConfig::check(Flags { heartbeat_ms, election_ms: election_ms.to_owned(), ..flags() })
        };
        assert!(timed(50, "150-151").is_ok());
        assert!(matches!(timed(51, "150-151"), Err(ConfigError::Heartbeat { .. })));
        assert!(matches!(timed(0, "150-151"), Err(ConfigError::Heartbeat { .. })));
        assert!(matches!(timed(u64::MAX, "150-151"), Err(ConfigError::Heartbeat { .. })));
        assert!(matches!(timed(10, "150-150"), Err(ConfigError::Spread { .. })));
        assert!(matches!(timed(10, "150-60001"), Err(ConfigError::Spread { .. })));
        assert!(matches!(timed(10, "150"), Err(ConfigError::Election(_))));
        assert!(matches!(timed(10, "a-b"), Err(ConfigError::Election(_))));
    }

    #[test]
    fn second_address_has_a_port_and_may_be_any_address() {
        let http = |address: &str| {
            ServerConfig::check(Flags { http: Some(address.to_owned()), ..flags() }).map(|config| config.http)
        };
        assert_eq!(http("0.0.0.0:9101"), Ok(Some("0.0.0.0:9101".to_owned())));
        for address in ["9101", ":9101", "10.0.0.1:0", "http://10.0.0.1:9101"] {
            assert_eq!(http(address), Err(ConfigError::Http(address.to_owned())));
        }
        for address in ["127.0.0.1:9001", "0.0.0.0:9001"] {
            assert_eq!(http(address), Err(ConfigError::HttpPort(address.to_owned())));
        }
    }

    #[test]
    fn id_or_port_zero_is_refused() {
        assert_eq!(ServerConfig::check(Flags { id: 0, ..flags() }), Err(ConfigError::Id));
        assert_eq!(ServerConfig::check(Flags { port: 0, ..flags() }), Err(ConfigError::Port));
    }
}
