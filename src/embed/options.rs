//! The settings of an embedded node.

use std::ops::Range;
use std::path::{self, PathBuf};
use std::time::Duration;

use kvstore_core::types::{ClusterId, NodeId};
use kvstore_protocol::address;

use super::advice::{JOIN_ADVICE, describe_config};
use super::error::{NodeError, NodeErrorKind};
use crate::replica::UserOptions;
use crate::server::config::{ConfigError, DEFAULT_HOST, NodeTls, ServerConfig, Tenancy, Timing};
use crate::server::peers::{BootstrapOptions, PeerEntry};
use crate::server::{PasswordError, read_root_hash};

const DEFAULT_MEMORY_BYTES: u64 = 256 << 20;
/// The smallest accepted budget. A smaller number is almost certainly in the wrong unit.
const MIN_MEMORY_BYTES: u64 = 16 << 20;
/// With this many clients, three nodes fit into the usual limit of 1,024 open files.
const DEFAULT_MAX_CONNECTIONS: usize = 128;
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings for [`EmbeddedNode::start`](super::EmbeddedNode::start), which also checks them.
///
/// A lone node needs only a directory. Each node of a larger cluster also gets its own id and the
/// list of all members:
///
/// ```no_run
/// use kvstore::{EmbeddedNode, NodeOptions};
///
/// let members = [(1, "127.0.0.1:9001"), (2, "127.0.0.1:9002"), (3, "127.0.0.1:9003")];
/// let node = EmbeddedNode::start(NodeOptions::new("data/node-2").with_members(2, members))?;
/// # Ok::<(), kvstore::NodeError>(())
/// ```
///
/// A new cluster forms once **all** its members have started. From then on, a majority is enough.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    id: u64,
    directory: PathBuf,
    members: Option<Vec<(u64, String)>>,
    listen_address: Option<String>,
    join: bool,
    timing: Timing,
    tls: Option<NodeTls>,
    root_password_file: Option<PathBuf>,
    resets_root: bool,
    insecure: bool,
    new_cluster: Option<ClusterId>,
    memory_bytes: u64,
    max_connections: usize,
    pub(super) shutdown_timeout: Duration,
}

impl NodeOptions {
    /// Creates the options of a lone node with the id 1, which keeps its data in `directory`. That
    /// is created if it is missing, and locked while the node runs.
    ///
    /// The node takes a free port on loopback at each start, which
    /// [`address`](super::EmbeddedNode::address) returns. It therefore accepts no other members. To
    /// add some later, restart it [with a fixed address](Self::with_members).
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            id: 1,
            directory: directory.into(),
            members: None,
            listen_address: None,
            join: false,
            timing: Timing::default(),
            tls: None,
            root_password_file: None,
            resets_root: false,
            insecure: false,
            new_cluster: None,
            memory_bytes: DEFAULT_MEMORY_BYTES,
            max_connections: DEFAULT_MAX_CONNECTIONS,
            shutdown_timeout: DEFAULT_SHUTDOWN_TIMEOUT,
        }
    }

    /// Makes this node the member `id` of a cluster. `members` has the id (1 or greater) and the
    /// `HOST:PORT` of every member, including this one, so all nodes can get the same list. The node
    /// listens on its own address in that list.
    ///
    /// Once the cluster exists, its log decides who the members are, and the list only helps to find
    /// them.
    #[must_use]
    pub fn with_members<A: ToString>(
        self,
        id: u64,
        members: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        let members = members.into_iter().map(|(id, address)| (id, address.to_string()));
        Self { id, members: Some(members.collect()), ..self }
    }

    /// Listens on `address` (`HOST:PORT`) instead of this node's address in the
    /// [list of members](Self::with_members). Use it for a wildcard such as `0.0.0.0:9001`, or
    /// behind a TCP proxy. For a lone node without such a list, it sets a fixed address.
    #[must_use]
    pub fn with_listen_address(self, address: impl ToString) -> Self {
        Self { listen_address: Some(address.to_string()), ..self }
    }

    /// Never bootstraps a new cluster, even if the directory is empty. A node that is
    /// [added](crate::client::MemberChange::add) or replaced needs it, and so does a node that lists
    /// only itself, before its cluster can grow. Set it on every node once the cluster exists.
    #[must_use]
    pub fn with_join(self) -> Self {
        Self { join: true, ..self }
    }

    /// Sets the interval between heartbeats, and the range of the randomized election timeout, in
    /// whole milliseconds. The defaults are 30 ms and 150 to 250 ms. Three heartbeats must fit into
    /// the shortest timeout. Give all members the same values.
    ///
    /// While a client waits, a frozen leader is replaced much sooner, unless you raise the range.
    #[must_use]
    pub fn with_timing(self, heartbeat: Duration, election: Range<Duration>) -> Self {
        let whole = |duration| Duration::from_millis(kvstore_core::time::millis(duration));
        let [heartbeat, election_min, election_max] =
            [heartbeat, election.start, election.end].map(whole);
        Self { timing: Timing { heartbeat, election_min, election_max }, ..self }
    }

    /// Requires TLS and a certificate from clients and other nodes. The node's certificate must be
    /// valid for the host in its address, which is `127.0.0.1` for a lone node.
    #[must_use]
    pub fn with_tls(self, tls: NodeTls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Turns authentication on in a cluster that has never had users. The file at `path` has the
    /// password of the user `root`. Give it to every node of a new cluster, and
    /// add a user to the [client's options](super::EmbeddedNode::client_options).
    #[must_use]
    pub fn with_root_password_file(self, path: impl Into<PathBuf>) -> Self {
        Self { root_password_file: Some(path.into()), ..self }
    }

    /// Sets the [root password](Self::with_root_password_file) and turns authentication on even if
    /// the cluster has had users. Use it for one start of each node that has the password.
    #[must_use]
    pub fn with_root_password_reset(self) -> Self {
        Self { resets_root: true, ..self }
    }

    /// Allows plain text from other Unix accounts, and on an address other than loopback. Unless
    /// authentication is on, any client that can reach the port then has full access. It cannot be
    /// combined with TLS.
    #[must_use]
    pub fn with_insecure(self) -> Self {
        Self { insecure: true, ..self }
    }

    /// Sets the memory from which the node derives its quota and the sizes of its buffers, in bytes.
    /// The default is 256 MiB, which gives a quota of 57 MiB, and the minimum is 16 MiB. The quota is
    /// 30% of the budget beyond 64 MiB, and at least 8 MiB. Buffers do not shrink below their sizes
    /// for 256 MiB.
    ///
    /// **This is not a hard limit.** The node never measures memory, so the rest of your program
    /// cannot make it reject writes. And the cluster's quota is the most that a *majority* of its
    /// voters can store, so a node beside larger members must hold all their data. A directory from a
    /// larger node is likewise loaded in full. If the new majority's quota is lower than that data,
    /// puts fail until enough keys are deleted.
    #[must_use]
    pub fn with_memory_budget(self, bytes: u64) -> Self {
        Self { memory_bytes: bytes, ..self }
    }

    /// Sets the most client connections, which is 128 by default and at least 1. A client has about
    /// one connection to each member, which all its clones share.
    ///
    /// The node does not raise the process's limit on open files. It needs a descriptor for each
    /// client, up to about half as many again for browsers and unidentified connections, five for
    /// each other member, and a few dozen for its files.
    #[must_use]
    pub fn with_max_connections(self, max_connections: usize) -> Self {
        Self { max_connections, ..self }
    }

    /// Sets how long a [shutdown](super::EmbeddedNode::shutdown) or a drop waits for the node's
    /// threads. The default is 10 seconds. Allow for a leadership transfer, which can take one
    /// election timeout plus five syncs.
    #[must_use]
    pub fn with_shutdown_timeout(self, shutdown_timeout: Duration) -> Self {
        Self { shutdown_timeout, ..self }
    }

    /// Sets the directory. With `new_cluster`, skips the wait for an existing cluster, which a caller
    /// has ruled out by creating the directories and reserving the ports of all members. This is not
    /// part of the stable API, because a program that always set it could form a second cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn for_test_cluster(self, directory: PathBuf, new_cluster: Option<ClusterId>) -> Self {
        Self { directory, new_cluster, ..self }
    }

    /// Checks the options, and returns the node's configuration.
    pub(super) fn into_config(self) -> Result<ServerConfig, NodeError> {
        let Self { id, memory_bytes, max_connections, join, new_cluster, .. } = self;
        require(memory_bytes >= MIN_MEMORY_BYTES, || {
            format!(
                "invalid memory budget of {memory_bytes} bytes: it must be at least {MIN_MEMORY_BYTES}"
            )
        })?;
        require(max_connections > 0, || {
            "`with_max_connections` must allow at least 1 connection".into()
        })?;
        let (advertise, peers) = self.addresses()?;
        let listen =
            self.listen_address.as_deref().map(canonical).transpose()?.or(advertise.clone());
        require(!join || listen.is_some(), || {
            "`with_join` needs `with_members`, so that the nodes can find each other".into()
        })?;
        let takes_free_port = listen.is_none();
        let listen = listen.unwrap_or_else(|| format!("{DEFAULT_HOST}:0"));
        let users = self.users()?;
        // The node uses its paths for as long as it runs, and its host may change its working
        // directory.
        let invalid_path = |error| invalid(format!("invalid path: {error}"));
        let directory = path::absolute(&self.directory).map_err(invalid_path)?;
        let mut config = ServerConfig {
            advertise: advertise.unwrap_or_else(|| listen.clone()),
            bootstrap: BootstrapOptions { join, takes_free_port, new_cluster },
            // A test cluster sets `join` itself at every later start.
            join_advice: new_cluster.is_none().then_some(JOIN_ADVICE),
            timing: self.timing,
            users,
            tenancy: Tenancy::Embedded { max_connections },
            tls: self.tls.map(NodeTls::into_absolute).transpose().map_err(invalid_path)?,
            insecure: self.insecure,
            ..ServerConfig::new(NodeId(id), listen, directory, memory_bytes)
        };
        let checked = config.check().and_then(|()| config.set_peers(peers));
        match checked.err().or_else(|| config.peer_conflict()) {
            Some(error) => Err(invalid(describe_config(&error))),
            None => Ok(config),
        }
    }

    /// Returns this node's address in the list of members, if there is a list, and the other members.
    fn addresses(&self) -> Result<(Option<String>, Vec<PeerEntry>), NodeError> {
        let Some(members) = &self.members else { return Ok((None, Vec::new())) };
        let mut peers = Vec::new();
        for (id, address) in members {
            require(*id > 0, || describe_config(&ConfigError::ZeroId))?;
            peers.push(PeerEntry { node: Some(NodeId(*id)), address: canonical(address)? });
        }
        let mut local = Vec::from_iter(peers.extract_if(.., |it| it.node == Some(NodeId(self.id))));
        require(local.len() == 1, || {
            format!("the list of members must contain this node's id {} exactly once", self.id)
        })?;
        Ok((local.pop().map(|local| local.address), peers))
    }

    fn users(&self) -> Result<UserOptions, NodeError> {
        let defaults = UserOptions::default();
        let read = |file: &PathBuf| {
            read_root_hash(file, defaults.bcrypt_cost).map_err(|error| match error {
                PasswordError::Unreadable(cause) => invalid(format!(
                    "cannot read the root password's file {}: {cause}",
                    file.display()
                )),
                PasswordError::Length => invalid(error.to_string()),
            })
        };
        let root_hash = self.root_password_file.as_ref().map(read).transpose()?;
        require(root_hash.is_some() || !self.resets_root, || {
            "`with_root_password_reset` needs `with_root_password_file`".into()
        })?;
        Ok(UserOptions { root_hash, resets_root: self.resets_root, ..defaults })
    }
}

fn invalid(message: String) -> NodeError {
    NodeError::new(NodeErrorKind::InvalidOptions, message)
}

fn require(is_valid: bool, message: impl FnOnce() -> String) -> Result<(), NodeError> {
    if is_valid { Ok(()) } else { Err(invalid(message())) }
}

/// Returns the canonical form of a `HOST:PORT`.
fn canonical(text: &str) -> Result<String, NodeError> {
    address::parse(text, "").ok_or_else(|| {
        let text = address::hide_passwords(text);
        invalid(format!("invalid address {text:?}: give HOST:PORT, with a port above 0"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lone() -> NodeOptions {
        NodeOptions::new("unused")
    }

    #[test]
    fn member_listens_on_its_own_address_and_dials_the_others() {
        let members = [(1, "127.0.0.1:9001"), (2, "[::1]:9002")];
        let config = lone().with_members(2, members).into_config().unwrap();
        assert_eq!([&config.listen, &config.advertise], ["[::1]:9002"; 2]);
        assert_eq!(Vec::from_iter(config.peers.iter().map(|it| &it.address)), ["127.0.0.1:9001"]);
        assert!(!config.bootstrap.takes_free_port);
    }

    #[test]
    fn default_budget_gives_the_documented_quota() {
        assert_eq!(lone().into_config().unwrap().max_data_bytes >> 20, 57);
    }

    #[test]
    fn errors_name_no_flag_of_the_program() {
        let ms = Duration::from_millis;
        let tls = || NodeTls::new("ca", "cert", "key");
        for (options, expected) in [
            (lone().with_members(1, [(1, "10.0.0.1:9001")]), "allow it with `with_insecure`"),
            (lone().with_insecure().with_tls(tls()), "`with_insecure` cannot be used"),
            (lone().with_listen_address("0.0.0.0:9001").with_insecure(), "give `with_members`"),
            (lone().with_members(1, [(1, "0.0.0.0:9001")]).with_insecure(), "is a wildcard"),
            (lone().with_members(0, [(0, "127.0.0.1:1")]), "node ids start at 1"),
            (lone().with_members(3, [(1, "127.0.0.1:1")]), "this node's id 3 exactly once"),
            (lone().with_members(1, [(1, "127.0.0.1:1"), (2, "127.0.0.1:1")]), "two members"),
            (lone().with_members(1, [(1, "127.0.0.1:1"), (2, "a:b")]), "invalid address"),
            (lone().with_listen_address("127.0.0.1:0"), "a port above 0"),
            (lone().with_join(), "`with_join` needs"),
            (lone().with_timing(ms(100), ms(150)..ms(250)), "3 heartbeats must fit"),
            (lone().with_timing(ms(10), ms(250)..ms(250)), "must not be empty"),
            (lone().with_memory_budget(256), "at least 16777216"),
            (lone().with_max_connections(0), "at least 1"),
        ] {
            let error = options.into_config().unwrap_err();
            assert_eq!(error.kind(), NodeErrorKind::InvalidOptions);
            let text = error.to_string();
            assert!(text.contains(expected) && !text.contains("--"), "{text}");
        }
    }
}
