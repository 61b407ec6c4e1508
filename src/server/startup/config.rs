//! The configuration of a node, which `kvstore`, `kv_etcd` and an embedding program all fill in.
//!
//! Its checks do no I/O. Names are resolved and files are opened later, so every rule can be tested
//! with plain values. Each program words a [`ConfigError`] for its own user.

use std::path::PathBuf;

use kvstore_core::time::{Duration, millis};
use kvstore_core::types::NodeId;
use kvstore_net::PortOptions;
use kvstore_process::memory_limit::MemoryLimit;
use kvstore_process::slow_log::DEFAULT_SLOW_CALL_MS;
use kvstore_protocol::address;
use kvstore_protocol::hello::MAX_ELECTION_MS;
use kvstore_storage::StorageOptions;
use kvstore_tls::Credential;
use kvstore_wire::MAX_MEMBERS;

pub use super::tls_files::NodeTls;
#[cfg(feature = "programs")]
pub use super::user_flags::UserFlags;
use crate::replica::{Budget, ContactOf, UserOptions, default_max_data_bytes};
use crate::server::conn::{Limits, ListenerRole};
pub use crate::server::ending::RollbackPolicy;
use crate::server::peers::{BootstrapOptions, PeerEntry, ReplacementAdvice};

/// The default address to listen on.
pub const DEFAULT_HOST: &str = "127.0.0.1";
/// The default log size that triggers a snapshot, in KiB.
pub const DEFAULT_SNAPSHOT_LOG_KIB: u64 = 64 << 10;
/// The default time, in seconds, that all members must run a new release before the cluster enables
/// its features. The delay gives the operator time to notice a bad release and roll back.
pub const DEFAULT_UPGRADE_AFTER_SECS: u32 = 600;

/// A rule that a [`ServerConfig`] breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// The node's id is 0.
    ZeroId,
    /// The node listens on all interfaces, and has no other address to advertise.
    ListensOnWildcard {
        /// The wildcard.
        host: String,
    },
    /// The advertised address is a wildcard, to which no other node can connect.
    AdvertisesWildcard {
        /// The `HOST:PORT`.
        address: String,
    },
    /// Plain text is allowed, although the node has TLS.
    InsecureWithTls,
    /// Other machines could connect in plain text, which is not allowed.
    Exposed {
        /// The host on which the node would listen.
        host: String,
    },
    /// The range of the election timeout is empty, or ends above [`MAX_ELECTION_MS`].
    ElectionRange {
        /// The shortest timeout.
        min_ms: u64,
        /// The longest timeout.
        max_ms: u64,
    },
    /// The heartbeat interval is 0, or too long for the election timeout.
    Heartbeat {
        /// The interval.
        heartbeat_ms: u64,
        /// The shortest election timeout.
        election_min_ms: u64,
    },
    /// This peer has the node's address, but another id.
    PeerHasLocalAddress(PeerEntry),
    /// This peer has the node's id, but another address.
    PeerHasLocalId(PeerEntry),
    /// This peer shares either its id or its address with an earlier one.
    ContradictoryPeer(PeerEntry),
    /// The cluster would have this many members, which exceeds [`MAX_MEMBERS`].
    TooManyMembers(usize),
}

/// The settings of a node. Addresses are in the canonical form of [`address::parse`].
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// This node's id.
    pub node: NodeId,
    /// The `HOST:PORT` to listen on.
    pub listen: String,
    /// Further `HOST:PORT` addresses to listen on, in the same way.
    pub also_listen: Vec<String>,
    /// The socket options of all listeners.
    pub port_options: PortOptions,
    /// The kinds of connection that those listeners accept.
    pub role: ListenerRole,
    /// The `HOST:PORT` that other nodes use to reach this node.
    pub advertise: String,
    /// Gives the members' names and client addresses, or is `None` if clients use the same
    /// addresses as the members.
    pub contact_of: Option<ContactOf>,
    /// Gives the commands with which the operator of this program replaces a member.
    pub replacement_advice: ReplacementAdvice,
    /// The other nodes to dial. See [`Self::set_peers`].
    pub peers: Vec<PeerEntry>,
    /// When the node may bootstrap a cluster.
    pub bootstrap: BootstrapOptions,
    /// The first listed peer that contradicts this node, and so is not in `peers`. See
    /// [`Self::peer_conflict`].
    pub conflicting_peer: Option<PeerEntry>,
    /// The sentence that tells the operator how to set [`BootstrapOptions::join`]. A node with
    /// neither that nor peers then refuses to grow a cluster of one. It is `None` if the program has
    /// its own means against a second cluster.
    pub join_advice: Option<&'static str>,
    /// The directory that holds all durable state.
    pub data_dir: PathBuf,
    /// The heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The log size, in bytes since the last snapshot, that triggers a new snapshot. The log must
    /// also be at least half as large as the last snapshot.
    pub snapshot_log_bytes: u64,
    /// The `HOST:PORT` of an extra listener for probes and metrics, if any.
    pub http: Option<String>,
    /// How long all members must run a new release before the cluster enables its features.
    pub upgrade_after: Duration,
    /// The duration from which a call is logged as slow, or zero to log none.
    pub slow_call: Duration,
    /// The settings for passwords and tokens.
    pub users: UserOptions,
    /// The maximum number of watches.
    pub max_watches: usize,
    /// The memory that the node may use. The node only reads this limit.
    pub memory: MemoryLimit,
    /// Whether the process's memory and file descriptors are the node's to use.
    pub tenancy: Tenancy,
    /// Whether the node or its program acts on a rollback.
    pub rollback_policy: RollbackPolicy,
    /// The most live data that the node can store, in bytes.
    pub max_data_bytes: u64,
    /// The files for TLS, or `None` for plain text.
    pub tls: Option<NodeTls>,
    /// Whether plain-text connections are accepted from other Unix accounts, and on a non-loopback
    /// address.
    pub insecure: bool,
    /// Whether writes are synced to disk. Disable this only for experiments, because a crash can
    /// then lose acknowledged writes.
    pub fsync: bool,
    /// The TLS of a listener that serves only peers, in place of `tls`.
    pub peer_tls: Option<Credential>,
}

/// How a node relates to its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenancy {
    /// The process exists for the node. The node may use all its file descriptors, and rejects puts
    /// if the process is low on memory.
    OwnProcess,
    /// The node is a small part of another program, whose use of memory says nothing about the node.
    Embedded {
        /// The maximum number of client connections.
        max_connections: usize,
    },
}

impl Tenancy {
    /// Returns the limits on the connections of a node with `peers` other nodes.
    pub(super) fn limits(self, peers: usize) -> Limits {
        match self {
            Self::OwnProcess => {
                Limits::for_descriptors(kvstore_net::raise_descriptor_limit(), peers)
            }
            Self::Embedded { max_connections } => Limits::for_clients(max_connections),
        }
    }
}

/// The timing settings that determine how quickly a failed leader is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// The longest election timeout.
    pub election_max: Duration,
}

impl Timing {
    /// The default heartbeat interval, in milliseconds.
    pub const DEFAULT_HEARTBEAT_MS: u64 = 30;
    /// The minimum number of heartbeat intervals in the shortest election timeout, so that one lost
    /// or late heartbeat does not start an election.
    pub const HEARTBEATS_PER_ELECTION: u64 = 3;

    /// Returns whether a frozen leader is replaced before the election timeout while a caller waits.
    /// An operator who has raised a timeout wants fewer elections, so that turns it off.
    #[must_use]
    pub fn detects_on_demand(self) -> bool {
        let default = Self::default();
        self.election_min <= default.election_min && self.election_max <= default.election_max
    }

    fn check(self, limit_ms: u64) -> Result<(), ConfigError> {
        let [heartbeat_ms, min_ms, max_ms] =
            [self.heartbeat, self.election_min, self.election_max].map(millis);
        // Without a spread, all nodes would start their elections at the same time.
        if min_ms >= max_ms || max_ms > limit_ms {
            Err(ConfigError::ElectionRange { min_ms, max_ms })
        } else if !(1..=min_ms / Self::HEARTBEATS_PER_ELECTION).contains(&heartbeat_ms) {
            Err(ConfigError::Heartbeat { heartbeat_ms, election_min_ms: min_ms })
        } else {
            Ok(())
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        let heartbeat = Duration::from_millis(Self::DEFAULT_HEARTBEAT_MS);
        let [election_min, election_max] = kvstore_wire::raft::DEFAULT_ELECTION_TIMEOUTS;
        Self { heartbeat, election_min, election_max }
    }
}

impl ServerConfig {
    /// Returns the defaults for a lone node in its own process, which advertises the address on which
    /// it listens. Its limits follow from `memory_bytes`.
    pub fn new(node: NodeId, listen: String, data_dir: PathBuf, memory_bytes: u64) -> Self {
        Self {
            node,
            advertise: listen.clone(),
            listen,
            also_listen: Vec::new(),
            port_options: PortOptions::default(),
            role: ListenerRole::Both,
            contact_of: None,
            replacement_advice,
            peers: Vec::new(),
            bootstrap: BootstrapOptions::default(),
            conflicting_peer: None,
            join_advice: None,
            data_dir,
            timing: Timing::default(),
            snapshot_log_bytes: DEFAULT_SNAPSHOT_LOG_KIB << 10,
            http: None,
            upgrade_after: Duration::from_secs(DEFAULT_UPGRADE_AFTER_SECS.into()),
            slow_call: Duration::from_millis(DEFAULT_SLOW_CALL_MS.into()),
            users: UserOptions::default(),
            max_watches: Budget::for_memory(memory_bytes).watches,
            memory: MemoryLimit::new(memory_bytes),
            tenancy: Tenancy::OwnProcess,
            rollback_policy: RollbackPolicy::NodeStops,
            max_data_bytes: default_max_data_bytes(memory_bytes),
            tls: None,
            insecure: false,
            fsync: true,
            peer_tls: None,
        }
    }

    /// Checks the id and the timing. If the node's port serves clients, also checks its addresses and
    /// its security.
    ///
    /// # Errors
    /// Returns the first rule that is broken.
    pub fn check(&self) -> Result<(), ConfigError> {
        let host = host_of(&self.listen);
        let is_wildcard = address::is_wildcard(host_of(&self.advertise));
        if self.node < NodeId::MIN {
            Err(ConfigError::ZeroId)
        } else if self.role == ListenerRole::Peers {
            // `kv_etcd` follows etcd's rules for its URLs, and allows etcd's longer timeouts.
            self.timing.check(u64::MAX)
        } else if is_wildcard && self.advertise == self.listen {
            Err(ConfigError::ListensOnWildcard { host: host.to_owned() })
        } else if is_wildcard {
            Err(ConfigError::AdvertisesWildcard { address: self.advertise.clone() })
        } else if self.tls.is_some() && self.insecure {
            Err(ConfigError::InsecureWithTls)
        } else if !address::is_loopback(host) && self.tls.is_none() && !self.insecure {
            Err(ConfigError::Exposed { host: host.to_owned() })
        } else {
            self.timing.check(MAX_ELECTION_MS)
        }
    }

    /// Sets the peers to `entries`, without duplicates and without this node, so that all nodes can
    /// get the same list. An entry that contradicts this node causes a [`Self::peer_conflict`].
    ///
    /// # Errors
    /// Fails if the entries contradict each other, or are too many.
    pub fn set_peers(&mut self, entries: Vec<PeerEntry>) -> Result<(), ConfigError> {
        let mut peers = Vec::<PeerEntry>::new();
        for entry in entries {
            // Two entries with ids must agree in both the id and the address, or in neither.
            let contradicts = |other: &PeerEntry| {
                let ids = other.node.zip(entry.node);
                ids.is_some_and(|(one, two)| (one == two) != (other.address == entry.address))
            };
            if [&self.listen, &self.advertise].contains(&&entry.address) {
                if entry.node.is_some_and(|node| node != self.node) {
                    self.conflicting_peer.get_or_insert(entry);
                }
            } else if entry.node == Some(self.node) {
                self.conflicting_peer.get_or_insert(entry);
            } else if peers.iter().any(contradicts) {
                return Err(ConfigError::ContradictoryPeer(entry));
            } else if let Some(same) = peers.iter_mut().find(|it| it.address == entry.address) {
                same.node = same.node.or(entry.node);
            } else {
                peers.push(entry);
            }
        }
        if peers.len() >= MAX_MEMBERS {
            return Err(ConfigError::TooManyMembers(peers.len() + 1));
        }
        self.peers = peers;
        Ok(())
    }

    /// Returns the error for a listed peer that has this node's id with another address, or its
    /// address with another id. An existing member may ignore the peer as outdated. A new node must
    /// fail, because it could otherwise bootstrap or join under the wrong identity.
    pub fn peer_conflict(&self) -> Option<ConfigError> {
        let entry = self.conflicting_peer.clone()?;
        Some(if entry.node == Some(self.node) {
            ConfigError::PeerHasLocalId(entry)
        } else {
            ConfigError::PeerHasLocalAddress(entry)
        })
    }

    /// Returns the options with which to open the data directory.
    pub fn storage_options(&self) -> StorageOptions {
        StorageOptions {
            sync: self.fsync,
            memory_bytes: self.memory.initial_bytes(),
            ..StorageOptions::for_log(self.snapshot_log_bytes)
        }
    }

    /// Returns whether only this machine can connect to this node's ports for peers, and they find it
    /// without a DNS record that could change.
    pub fn is_loopback(&self) -> bool {
        let mut addresses = [&self.listen, &self.advertise].into_iter().chain(&self.also_listen);
        addresses.all(|address| address::is_loopback(host_of(address)))
    }

    /// Returns whether other machines can connect to this node in plain text.
    pub fn is_exposed(&self) -> bool {
        self.insecure && !address::is_loopback(host_of(&self.listen))
    }
}

/// Returns the steps that replace the member `id`, in words that fit any program.
fn replacement_advice(id: NodeId, _others: &str) -> String {
    format!(
        "To replace node {id}, stop it, request its replacement from the cluster, and let it join \
         with an empty data directory and a list of the other members"
    )
}

fn host_of(canonical: &str) -> &str {
    canonical.rsplit_once(':').map_or("", |(host, _)| host)
}
