//! The settings of an embedded node.
//!
//! They become the flags of the program `kvstore`, so that both are checked by the same rules.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore_cli::ListenFlags;
use kvstore_core::time::millis;
use kvstore_core::types::ClusterId;
use kvstore_protocol::address;

use super::error::{NodeError, NodeErrorKind};
use crate::server::config::{DEFAULT_HOST, Flags, ServerConfig, Tenancy};

const DEFAULT_MEMORY_BYTES: u64 = 256 << 20;
/// The smallest accepted budget. A smaller number is almost certainly in the wrong unit.
const MIN_MEMORY_BYTES: u64 = 16 << 20;
/// With this many clients, three nodes fit into the usual limit of 1,024 open files.
const DEFAULT_MAX_CONNECTIONS: usize = 128;
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The flags that the checks of [`ServerConfig`] name, and what an embedding program calls them. A
/// phrase comes before the flags in it.
const NAMES_OF_FLAGS: [(&str, &str); 11] = [
    ("--root-password-file", "the root password's file"),
    ("--cert-file, --key-file and --trusted-ca-file", "`with_tls`"),
    ("--cert-file", "`with_tls`"),
    ("--insecure", "`with_insecure`"),
    ("--advertise HOST:PORT", "`with_members`"),
    ("--advertise", "the advertised address"),
    ("--host", "the host"),
    ("--peers", "the list of members"),
    ("--id", "id"),
    ("--heartbeat-ms", "heartbeat interval (ms)"),
    ("--election-ms", "election timeout (ms)"),
];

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
    /// The settings that need no further translation. The id and the port are set at the start.
    flags: Flags,
    members: Option<Vec<(u64, String)>>,
    listen_address: Option<String>,
    new_cluster: Option<ClusterId>,
    memory_bytes: u64,
    max_connections: usize,
    pub(super) shutdown_timeout: Duration,
}

/// The files with which a node uses TLS, for both clients and other nodes. `kvstore certs` creates
/// them. The node reads them again every two seconds, so they can be renewed while it runs.
#[derive(Clone, Debug)]
pub struct NodeTls(ListenFlags);

impl NodeTls {
    /// Creates the settings from three PEM files. The node presents the certificate `cert` with its
    /// private `key`, and requires a certificate from one of the CAs in `ca` from every caller.
    pub fn new(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self(ListenFlags {
            trusted_ca_file: Some(ca.into()),
            cert_file: Some(cert.into()),
            key_file: Some(key.into()),
            ..ListenFlags::default()
        })
    }

    /// Takes the common name in a client's certificate as its user name, like `--client-cert-auth`.
    #[must_use]
    pub fn with_users_from_certificates(self) -> Self {
        Self(ListenFlags { client_cert_auth: Some(true), ..self.0 })
    }

    /// Rejects the certificates in the revocation list at `path`, in PEM or DER format.
    #[must_use]
    pub fn with_revocation_list(self, path: impl Into<PathBuf>) -> Self {
        Self(ListenFlags { client_crl_file: Some(path.into()), ..self.0 })
    }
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
            flags: Flags { data_dir: Some(directory.into()), ..Flags::new(1, 0) },
            members: None,
            listen_address: None,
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
        mut self,
        id: u64,
        members: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        let members = members.into_iter().map(|(id, address)| (id, address.to_string()));
        self.flags.id = id;
        Self { members: Some(members.collect()), ..self }
    }

    /// Listens on `address` (`HOST:PORT`) instead of this node's address in the
    /// [list of members](Self::with_members). Use it for a wildcard such as `0.0.0.0:9001`, or
    /// behind a TCP proxy. For a lone node without such a list, it sets a fixed address.
    #[must_use]
    pub fn with_listen_address(self, address: impl ToString) -> Self {
        Self { listen_address: Some(address.to_string()), ..self }
    }

    /// Never bootstraps a new cluster, even if the directory is empty, like `--join`. A new member
    /// needs it after `kv_client member add`. Set it on every node once the cluster exists.
    #[must_use]
    pub fn with_join(mut self) -> Self {
        self.flags.join = true;
        self
    }

    /// Sets the interval between heartbeats, and the range of the randomized election timeout, in
    /// whole milliseconds. The defaults are 30 ms and 150 to 250 ms. Three heartbeats must fit into
    /// the shortest timeout. Give all members the same values.
    #[must_use]
    pub fn with_timing(mut self, heartbeat: Duration, election: Range<Duration>) -> Self {
        self.flags.heartbeat_ms = millis(heartbeat);
        self.flags.election_ms = format!("{}-{}", millis(election.start), millis(election.end));
        self
    }

    /// Requires TLS and a certificate from clients and other nodes. The node's certificate must be
    /// valid for the host in its address, which is `127.0.0.1` for a lone node.
    #[must_use]
    pub fn with_tls(mut self, NodeTls(files): NodeTls) -> Self {
        self.flags.tls = files;
        self
    }

    /// Turns authentication on in a cluster that has never had users, like `--root-password-file`.
    /// The file at `path` has the password of the user `root`. Give it to every node of a new
    /// cluster, and add a user to the [client's options](super::EmbeddedNode::client_options).
    #[must_use]
    pub fn with_root_password_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.flags.users.root_password_file = Some(path.into());
        self
    }

    /// Allows plain text from other Unix accounts, and on an address other than loopback, like
    /// `--insecure`. Unless authentication is on, any client that can reach the port then has full
    /// access. It cannot be combined with TLS.
    #[must_use]
    pub fn with_insecure(mut self) -> Self {
        self.flags.insecure = true;
        self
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

    /// Sets [`ServerConfig::new_cluster`], for a caller that has just created the directories and
    /// reserved the ports of all members, and has so ruled out that their cluster exists. This is not
    /// part of the stable API, because a program that always set it could form a second cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn with_new_cluster(self, id: ClusterId) -> Self {
        Self { new_cluster: Some(id), ..self }
    }

    /// Checks the options, and returns the node's configuration.
    pub(super) fn into_config(self) -> Result<ServerConfig, NodeError> {
        let config = self.check().map_err(|error| {
            let rename = |text: String, (flag, name): &(&str, &str)| text.replace(flag, name);
            let message = NAMES_OF_FLAGS.iter().fold(error.to_string(), rename);
            NodeError::new(NodeErrorKind::InvalidOptions, message)
        })?;
        if config.is_exposed() {
            log::warn!("any client that can reach {} may read and write everything", config.listen);
        }
        Ok(config)
    }

    fn check(self) -> Result<ServerConfig> {
        let Self { mut flags, members, listen_address, memory_bytes, max_connections, .. } = self;
        ensure!(
            memory_bytes >= MIN_MEMORY_BYTES,
            "invalid memory budget of {memory_bytes} bytes: it must be at least {MIN_MEMORY_BYTES}"
        );
        ensure!(max_connections > 0, "`with_max_connections` must allow at least 1 connection");
        // The node uses these paths for as long as it runs, and its host may change its working
        // directory.
        let ListenFlags { trusted_ca_file, cert_file, key_file, client_crl_file, .. } =
            &mut flags.tls;
        let paths = [&mut flags.data_dir, trusted_ca_file, cert_file, key_file, client_crl_file];
        for path in paths.into_iter().flatten() {
            *path =
                std::path::absolute(&*path).with_context(|| format!("invalid path {path:?}"))?;
        }
        if let Some(members) = members {
            let (own, others): (Vec<_>, Vec<_>) =
                members.into_iter().partition(|(id, _)| *id == flags.id);
            let [(_, own_address)] = &own[..] else {
                anyhow::bail!(
                    "the list of members must contain this node's id {} exactly once",
                    flags.id
                );
            };
            flags.advertise = Some(own_address.clone());
            others.iter().try_for_each(|(_, address)| split(address).map(drop))?;
            let others = Vec::from_iter(others.iter().map(|(id, at)| format!("{id}={at}")));
            flags.peers = (!others.is_empty()).then(|| others.join(","));
        }
        let fixed_address = listen_address.or(flags.advertise.clone());
        // The checks of the flags reject port 0, so a free port is asked for after them.
        (flags.host, flags.port) = split(fixed_address.as_deref().unwrap_or("127.0.0.1:1"))?;
        ensure!(
            !flags.join || fixed_address.is_some(),
            "`with_join` needs `with_members`, so that the nodes can find each other"
        );
        let mut config = ServerConfig::check(flags, memory_bytes)?;
        ensure!(config.outdated.is_none(), "two members have the address {}", config.advertise);
        config.new_cluster = self.new_cluster;
        config.tenancy = Tenancy::Embedded { max_connections };
        if fixed_address.is_none() {
            config.listen = format!("{DEFAULT_HOST}:0");
            config.takes_free_port = true;
        }
        Ok(config)
    }
}

/// Returns the host and the port of a `HOST:PORT`.
fn split(text: &str) -> Result<(String, u16)> {
    let parts = address::parse(text, "").and_then(|canonical| {
        let (host, port) = canonical.rsplit_once(':')?;
        Some((host.to_owned(), port.parse().ok()?))
    });
    let text = address::hide_passwords(text);
    parts.with_context(|| format!("invalid address {text:?}: give HOST:PORT, with a port above 0"))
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
        assert!(!config.takes_free_port);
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
            (lone().with_listen_address("0.0.0.0:9001").with_insecure(), "add `with_members`"),
            (lone().with_members(1, [(1, "0.0.0.0:9001")]).with_insecure(), "is a wildcard"),
            (lone().with_members(0, [(0, "127.0.0.1:1")]), "node ids start at 1"),
            (lone().with_members(3, [(1, "127.0.0.1:1")]), "this node's id 3 exactly once"),
            (lone().with_members(1, [(1, "127.0.0.1:1"), (2, "127.0.0.1:1")]), "two members"),
            (lone().with_members(1, [(1, "127.0.0.1:1"), (2, "a:b")]), "invalid address"),
            (lone().with_listen_address("127.0.0.1:0"), "a port above 0"),
            (lone().with_join(), "`with_join` needs"),
            (lone().with_timing(ms(100), ms(150)..ms(250)), "3 heartbeats must fit"),
            (lone().with_timing(ms(10), ms(250)..ms(250)), "MIN must be below MAX"),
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
