//! One node of a test cluster, and the proxies through which it is reached.

use std::iter;
use std::path::PathBuf;
use std::sync::Arc;

use kvstore::{Condition, EmbeddedNode, NodeErrorKind, NodeOptions};
use kvstore_local_cluster::proxy::Proxy;
use kvstore_local_cluster::{Port, free_ports};

use crate::expect;
use crate::faults::{Faults, Route};

/// One member, and the ways to reach it.
///
/// Invariant: while the member runs, there is a proxy for each entrance. Otherwise there is none, so
/// that dials are refused.
pub(crate) struct Node {
    proxies: Vec<Proxy>,
    pub(crate) running: Option<EmbeddedNode>,
    /// The options of its next start, without the members and the directory.
    pub(crate) options: NodeOptions,
    pub(crate) directory: PathBuf,
    /// The port on which the node itself listens. Only its proxies know it.
    port: Port,
    /// The port of each proxy: first that of the other nodes, and then one for each test client.
    entrances: Vec<(Port, Route)>,
}

impl Node {
    /// Reserves the ports of the node at `index`, and registers it with `faults`.
    #[track_caller]
    pub(crate) fn new(
        index: usize,
        directory: PathBuf,
        options: NodeOptions,
        faults: &Arc<Faults>,
    ) -> Self {
        let clients = faults.client_count();
        let mut ports = expect(free_ports(2 + clients), "reserve ports");
        let port = ports.pop().expect("there are at least two ports");
        faults.add_node(ports[0].address(), ports[1..].iter().map(Port::address));
        let routes = (0..clients).map(|client| Route::of_client(faults, client, index));
        let routes = iter::once(Route::of_nodes(faults, index)).chain(routes);
        let options = options.with_listen_address(port.address());
        let entrances = ports.into_iter().zip(routes).collect();
        Self { proxies: Vec::new(), running: None, options, directory, port, entrances }
    }

    /// Returns the address that the node advertises.
    pub(crate) fn address(&self) -> String {
        self.entrances[0].0.address()
    }

    /// Returns whether the node runs, and has not ended by itself.
    pub(crate) fn is_alive(&self) -> bool {
        self.running.as_ref().is_some_and(|node| node.state().condition != Condition::Stopped)
    }

    #[track_caller]
    pub(crate) fn add_entrance(&mut self, port: Port, route: Route) {
        self.entrances.push((port, route));
        if self.running.is_some() {
            self.open_proxies();
        }
    }

    #[track_caller]
    pub(crate) fn start(&mut self, options: NodeOptions) {
        // The node's first dials make the others dial back, so its proxies must already listen.
        self.open_proxies();
        self.running = Some(expect(EmbeddedNode::start(options), "start a node"));
    }

    /// Stops the node abruptly, if it runs. Panics if its directory stays locked.
    #[track_caller]
    pub(crate) fn kill(&mut self) {
        // Close the proxies first, because the other nodes redial as soon as their links break.
        self.proxies.clear();
        let error = self.running.take().and_then(|node| node.kill().err());
        // An earlier failure of the node may be what the test rehearses.
        let hung = error.filter(|error| error.kind() == NodeErrorKind::TimedOut);
        expect(hung.map_or(Ok(()), Err), "kill a node");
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
