//! A cluster of real kvstore nodes inside a test, on which a program can rehearse its bad day.
//!
//! It needs no binary, no root and no fixed port, so many such tests can run in parallel.
//!
//! ```
//! use std::time::Duration;
//!
//! use kvstore::client::Error; // or `kvstore_client::Error`, if you embed no node
//! use kvstore_test_cluster::TestCluster;
//!
//! let cluster = TestCluster::start(3);
//! let client = cluster.client();
//! client.put("colour", "blue")?;
//!
//! // A failover only delays a call.
//! cluster.kill(cluster.leader());
//! assert_eq!(client.get_text("colour")?.value.as_deref(), Some("blue"));
//!
//! // A write can be applied, although its caller never learns that.
//! client.lose_next_write_response();
//! let result = client.with_timeout(Duration::from_secs(1)).put("colour", "red");
//! assert!(matches!(result, Err(Error::Unknown { .. })));
//! client.wait_until_cut_off();
//! client.heal();
//! assert_eq!(client.get_text("colour")?.value.as_deref(), Some("red"));
//! # Ok::<(), Error>(())
//! ```
//!
//! | to rehearse | call | undo it with |
//! |---|---|---|
//! | a node's process dies | [`TestCluster::kill`] | [`TestCluster::restart`] |
//! | a node's machine stops responding | [`TestCluster::silence`] | [`TestCluster::heal`] |
//! | one copy of your program loses its network, and so its locks | [`TestClient::cut_off`] | [`TestClient::heal`] |
//! | a write has an unknown outcome | [`TestClient::lose_next_write_response`] | [`TestClient::heal`] |
//!
//! Let your program's logic take a [`Client`] or an [`AsyncClient`], and give each copy of it its
//! own [`TestClient`]. `examples/primary` in the repository does so.
//!
//! The nodes are [embedded](EmbeddedNode), sync to temporary directories, and use no TLS. Every
//! connection passes through a TCP proxy on a free loopback port between 15000 and 30000. The
//! methods that control the cluster panic if they fail, as an assertion does. Three nodes need about
//! a hundred file descriptors, so a start raises the process's limit on open files to the maximum.

mod faults;
mod test_client;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, thread};

use kvstore::{EmbeddedNode, NodeOptions};
#[cfg(doc)]
use kvstore_client::AsyncClient;
use kvstore_client::{Client, ClusterId, LeaseId, NodeId, Options};
use kvstore_local_cluster::proxy::Proxy;
use kvstore_local_cluster::{Port, TIMEOUT, free_ports};
use tempfile::TempDir;

use self::faults::{Faults, Route};
pub use self::test_client::TestClient;

/// A cluster of nodes with the ids 1 to its size. Dropping it stops them, and removes their data.
pub struct TestCluster {
    nodes: Mutex<Vec<Node>>,
    faults: Arc<Faults>,
    /// The client that finds the leader. It shares the nodes' own proxies.
    observer: Client,
    /// It is declared last, so that it is removed after the nodes have stopped.
    _directory: TempDir,
}

/// One member, and the ways to reach it.
///
/// Invariant: while the member runs, there is a proxy for each entrance. Otherwise there is none, so
/// that dials are refused.
struct Node {
    proxies: Vec<Proxy>,
    running: Option<EmbeddedNode>,
    options: NodeOptions,
    /// The port on which the node itself listens. Only its proxies know it.
    port: Port,
    /// The port of each proxy: first that of the other nodes, and then one for each test client.
    entrances: Vec<(Port, Route)>,
}

impl TestCluster {
    /// Starts a cluster of `size` nodes, usually 1, 3 or 5, and waits until each of them serves.
    ///
    /// # Panics
    /// If `size` is 0 or too large for a cluster, or the machine lacks ports, files or threads.
    #[must_use]
    #[track_caller]
    pub fn start(size: usize) -> Self {
        Self::start_with(size, |options| options)
    }

    /// Starts a cluster like [`start`](Self::start), but passes each node's options through
    /// `configure`. It may set the timing or the limits, but not the addresses or TLS.
    ///
    /// # Panics
    /// Like `start`, and if the options are invalid.
    #[must_use]
    #[track_caller]
    pub fn start_with(size: usize, configure: impl Fn(NodeOptions) -> NodeOptions) -> Self {
        assert!(size > 0, "a cluster needs at least one node");
        kvstore_net::raise_descriptor_limit();
        let directory = expect(TempDir::with_prefix("kvstore-test-"), "create a directory");
        let mut ports = expect(free_ports(2 * size), "reserve ports");
        let proxy_ports = ports.split_off(size);
        let advertised = Vec::from_iter(proxy_ports.iter().map(Port::address));
        let faults = Arc::new(Faults::new(advertised.clone()));
        let cluster = ClusterId(rand::random());
        let node = |(index, (port, proxy_port)): (usize, (Port, Port))| {
            let id = index as u64 + 1;
            let options = NodeOptions::new(directory.path().join(format!("node-{id}")))
                .with_members(id, (1..).zip(&advertised))
                .with_new_cluster(cluster)
                .with_listen_address(port.address());
            let entrances = vec![(proxy_port, Route::of_nodes(&faults, index))];
            Node {
                proxies: Vec::new(),
                running: None,
                options: configure(options),
                port,
                entrances,
            }
        };
        let mut nodes = Vec::from_iter(ports.into_iter().zip(proxy_ports).enumerate().map(node));
        // A start mostly waits for syncs, so the nodes start in parallel.
        thread::scope(|scope| nodes.iter_mut().for_each(|node| _ = scope.spawn(|| node.start())));
        for node in nodes.iter().filter_map(|node| node.running.as_ref()) {
            expect(node.wait_until_serving(TIMEOUT), "form a cluster");
        }
        let observer = Client::connect(Options::new(advertised));
        let observer = expect(observer, "create a client");
        Self { nodes: Mutex::new(nodes), faults, observer, _directory: directory }
    }

    /// Returns the ids of all nodes, in ascending order.
    #[must_use]
    pub fn node_ids(&self) -> Vec<NodeId> {
        (1..=self.lock().len() as u64).map(NodeId).collect()
    }

    /// Creates a client that has its own connections to the nodes, and so its own faults. Each one
    /// takes a port and a thread for each node, until the cluster is dropped.
    ///
    /// # Panics
    /// If the machine lacks ports, files or threads.
    #[must_use]
    #[track_caller]
    pub fn client(&self) -> TestClient {
        let mut nodes = self.lock();
        let ports = expect(free_ports(nodes.len()), "reserve ports");
        let endpoints = Vec::from_iter(ports.iter().map(Port::address));
        let client = self.faults.add_client(endpoints.clone());
        for (index, (node, port)) in nodes.iter_mut().zip(ports).enumerate() {
            node.entrances.push((port, Route::of_client(&self.faults, client, index)));
            if node.running.is_some() {
                node.open_proxies();
            }
        }
        TestClient::new(Arc::clone(&self.faults), client, Options::new(endpoints))
    }

    /// Returns the leader, once a majority has confirmed it. During a failover, it waits for the new
    /// one.
    ///
    /// # Panics
    /// If there is no leader for 20 seconds, as when a majority is dead or silent, or if
    /// authentication is on.
    #[must_use]
    #[track_caller]
    pub fn leader(&self) -> NodeId {
        // Only the leader responds to this read, whether or not the lease exists.
        expect(self.observer.lease_info(LeaseId(1), false), "find the leader").node
    }

    /// Stops a node as if its process had been killed: it transfers no leadership, its connections
    /// close, and dials to it are refused. It keeps its data. A silent node is then no longer silent.
    ///
    /// # Panics
    /// If there is no such node, or it is not running.
    #[track_caller]
    pub fn kill(&self, id: NodeId) {
        let index = self.index_of(id);
        let node = &mut self.lock()[index];
        assert!(node.running.is_some(), "node {id} is not running");
        // Close the proxies first, because the other nodes redial as soon as their links break.
        node.proxies.clear();
        node.running = None;
        self.faults.set_silent(index, false);
    }

    /// Starts a killed node again on its data. It returns before the node has caught up.
    ///
    /// # Panics
    /// If there is no such node, it is running, or it cannot start.
    #[track_caller]
    pub fn restart(&self, id: NodeId) {
        let index = self.index_of(id);
        let node = &mut self.lock()[index];
        assert!(node.running.is_none(), "node {id} is running: kill it first");
        node.start();
    }

    /// Holds back all bytes to and from a node, which keeps running. Nothing reports an error, so
    /// the other nodes and the clients notice it only by their timeouts. A node that is not running
    /// is silent once it is restarted.
    ///
    /// # Panics
    /// If there is no such node.
    #[track_caller]
    pub fn silence(&self, id: NodeId) {
        self.faults.set_silent(self.index_of(id), true);
    }

    /// Ends the [silence](Self::silence) of a node, and delivers the bytes that were held back.
    ///
    /// # Panics
    /// If there is no such node.
    #[track_caller]
    pub fn heal(&self, id: NodeId) {
        self.faults.set_silent(self.index_of(id), false);
    }

    #[track_caller]
    fn index_of(&self, id: NodeId) -> usize {
        let ids = self.node_ids();
        let index = ids.iter().position(|other| *other == id);
        index.unwrap_or_else(|| panic!("there is no node {id}: the ids are 1 to {}", ids.len()))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.lock().clear();
        // The threads that hold bytes back would otherwise never end.
        self.faults.close();
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("TestCluster").field("nodes", &self.node_ids()).finish()
    }
}

impl Node {
    #[track_caller]
    fn start(&mut self) {
        // The node's first dials make the others dial back, so its proxies must already listen.
        self.open_proxies();
        self.running = Some(expect(EmbeddedNode::start(self.options.clone()), "start a node"));
    }

    /// Opens a proxy for each entrance that has none.
    #[track_caller]
    fn open_proxies(&mut self) {
        for (port, route) in &self.entrances[self.proxies.len()..] {
            let route = route.clone();
            let proxy = Proxy::open(port.address(), self.port.address(), move |it| route.pass(it));
            self.proxies.push(expect(proxy, "open a proxy"));
        }
    }
}

/// Returns the value in `result`, or panics with the `action` that has failed.
#[track_caller]
fn expect<T>(result: Result<T, impl fmt::Display>, action: &str) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("the test cluster cannot {action}: {error}"),
    }
}
