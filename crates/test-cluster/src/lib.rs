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
//! | to rehearse | call |
//! |---|---|
//! | a cluster grows | [`TestCluster::add_node`], or [`TestCluster::start_new_node`] if your program invites it |
//! | a disk is lost | [`TestCluster::replace_node`], or [`TestCluster::wipe`] if your program replaces it |
//! | a majority is lost | [`TestCluster::start_restored`] |
//! | a health check | [`TestCluster::state`], [`TestCluster::wait_for_state`] |
//! | authentication | [`TestCluster::start_with`], [`TestCluster::client_with`] |
//!
//! Let your program's logic take a [`Client`] or an [`AsyncClient`], and give each copy of it its
//! own [`TestClient`]. `examples/primary` in the repository does so.
//!
//! The nodes are [embedded](EmbeddedNode), sync to temporary directories, and use no TLS. Every
//! connection passes through a TCP proxy on a free loopback port between 15000 and 30000. The
//! methods that control the cluster panic if they fail, as an assertion does. Three nodes need about
//! a hundred file descriptors, so a start raises the process's limit on open files to the maximum.

mod faults;
mod node;
mod operations;
mod test_client;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

#[cfg(doc)]
use kvstore::EmbeddedNode;
use kvstore::NodeOptions;
#[cfg(doc)]
use kvstore_client::{AsyncClient, Client};
use kvstore_client::{ClusterId, NodeId, Options};
use kvstore_local_cluster::{Port, TIMEOUT, free_ports};
use tempfile::TempDir;

use self::faults::{Faults, Route};
use self::node::Node;
pub use self::test_client::TestClient;

/// A cluster of nodes with the ids 1 to its size. Dropping it stops them, and removes their data.
pub struct TestCluster {
    nodes: Mutex<Vec<Node>>,
    faults: Arc<Faults>,
    /// It is declared last, so that it is removed after the nodes have stopped.
    directory: TempDir,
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
    /// `configure`. It may set the timing, the limits or a root password, but not the addresses or TLS.
    ///
    /// # Panics
    /// Like `start`, and if the options are invalid.
    #[must_use]
    #[track_caller]
    pub fn start_with(size: usize, configure: impl Fn(NodeOptions) -> NodeOptions) -> Self {
        let cluster = Self::prepare(size, configure);
        let mut nodes = cluster.lock();
        let id = Some(ClusterId(rand::random()));
        let options = Vec::from_iter((0..size).map(|index| options_of(&nodes, index, id)));
        // A start mostly waits for syncs, so the nodes start in parallel.
        thread::scope(|scope| {
            for (node, options) in nodes.iter_mut().zip(options) {
                scope.spawn(|| node.start(options));
            }
        });
        for node in nodes.iter().filter_map(|node| node.running.as_ref()) {
            expect(node.wait_until_serving(TIMEOUT), "form a cluster");
        }
        drop(nodes);
        cluster
    }

    /// Creates a cluster of `size` nodes, of which none runs.
    #[track_caller]
    fn prepare(size: usize, configure: impl Fn(NodeOptions) -> NodeOptions) -> Self {
        assert!(size > 0, "a cluster needs at least one node");
        kvstore_net::raise_descriptor_limit();
        let directory = expect(TempDir::with_prefix("kvstore-test-"), "create a directory");
        let cluster = Self { nodes: Mutex::default(), faults: Arc::default(), directory };
        for _ in 0..size {
            // On an overloaded machine, a node's threads can take longer to end than the default.
            let options = NodeOptions::new(cluster.directory.path()).with_shutdown_timeout(TIMEOUT);
            cluster.push_node(configure(options));
        }
        cluster
    }

    /// Creates a node that does not run yet, and returns its id.
    #[track_caller]
    fn push_node(&self, options: NodeOptions) -> NodeId {
        let mut nodes = self.lock();
        let (index, id) = (nodes.len(), NodeId(nodes.len() as u64 + 1));
        let directory = self.directory.path().join(format!("node-{id}"));
        nodes.push(Node::new(index, directory, options, &self.faults));
        id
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
        self.client_with(|options| options)
    }

    /// Creates a client like [`client`](Self::client), but passes its options through `configure`. Use
    /// it to set the user while authentication is on.
    ///
    /// # Panics
    /// Like `client`.
    #[must_use]
    #[track_caller]
    pub fn client_with(&self, configure: impl FnOnce(Options) -> Options) -> TestClient {
        let mut nodes = self.lock();
        let ports = expect(free_ports(nodes.len()), "reserve ports");
        let endpoints = Vec::from_iter(ports.iter().map(Port::address));
        let client = self.faults.add_client(endpoints.clone());
        for (index, (node, port)) in nodes.iter_mut().zip(ports).enumerate() {
            node.add_entrance(port, Route::of_client(&self.faults, client, index));
        }
        TestClient::new(Arc::clone(&self.faults), client, configure(Options::new(endpoints)))
    }

    /// Returns the leader, once every node that runs, is not silent and knows a leader names the same
    /// one. During a failover, it waits for the new one.
    ///
    /// # Panics
    /// If there is no leader for a minute, as when a majority is dead or silent.
    #[must_use]
    #[track_caller]
    pub fn leader(&self) -> NodeId {
        let agreed = || {
            let nodes = self.lock();
            let heard =
                nodes.iter().enumerate().filter(|(index, _)| !self.faults.is_silent(*index));
            let alive =
                heard.filter(|(_, node)| node.is_alive()).flat_map(|(_, node)| &node.running);
            let states = Vec::from_iter(alive.map(|node| (node.id(), node.state())));
            let leads = |(id, state): &&(_, kvstore::NodeState)| {
                state.is_serving && state.leader == Some(*id)
            };
            let (leader, _) = states.iter().find(leads)?;
            let mut named = states.iter().filter_map(|(_, state)| state.leader);
            named.all(|named| named == *leader).then_some(*leader)
        };
        expect(poll(agreed).ok_or("no node leads"), "find the leader")
    }

    /// Stops a node as if its process had been killed: it transfers no leadership, its connections
    /// close, and dials to it are refused. It keeps its data. A silent node is then no longer silent.
    ///
    /// # Panics
    /// If there is no such node, it is not running, or one of its threads does not end.
    #[track_caller]
    pub fn kill(&self, id: NodeId) {
        let index = self.index_of(id);
        let node = &mut self.lock()[index];
        assert!(node.running.is_some(), "node {id} is not running");
        node.kill();
        self.faults.set_silent(index, false);
    }

    /// Starts a killed node again on its data. It returns before the node has caught up.
    ///
    /// # Panics
    /// If there is no such node, it is running, or it cannot start.
    #[track_caller]
    pub fn restart(&self, id: NodeId) {
        let index = self.index_of(id);
        let mut nodes = self.lock();
        assert!(nodes[index].running.is_none(), "node {id} is running: kill it first");
        let options = options_of(&nodes, index, None);
        nodes[index].start(options);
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

/// Returns the options with which the node at `index` starts. Only with a `new_cluster` may it
/// bootstrap one.
fn options_of(nodes: &[Node], index: usize, new_cluster: Option<ClusterId>) -> NodeOptions {
    let Node { options, directory, .. } = &nodes[index];
    let options = options.clone().for_test_cluster(directory.clone(), new_cluster);
    let options =
        options.with_members(index as u64 + 1, (1..).zip(nodes.iter().map(Node::address)));
    if new_cluster.is_some() { options } else { options.with_join() }
}

/// Calls `check` until it returns a value, for at most [`TIMEOUT`]. No event announces every change of
/// a node's state.
fn poll<T>(check: impl Fn() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        let found = check();
        if found.is_some() || began.elapsed() > TIMEOUT {
            return found;
        }
        thread::sleep(Duration::from_millis(2));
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
