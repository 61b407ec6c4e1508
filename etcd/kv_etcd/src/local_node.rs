//! Connects the gateway to the node in the same process.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kv_gateway::server::LocalNode;
use kv_gateway::url::Url;
use kvstore_client::nonblocking::Network;
use kvstore_net::{PassedConnection, Socket};
use kvstore_process::Exposition;
use mio::net::UnixStream;
use mio::{Registry, Token};

use crate::metrics;
use crate::relay::Relay;

/// A placeholder address for the local node. The gateway's client requires an endpoint, but never
/// dials this one.
pub(super) const ENDPOINT: &str = "0.0.0.0:1";

/// The node as the gateway sees it.
pub(super) struct Node {
    pub(super) relay: Relay,
    /// The URL to which native clients are sent for this member, if it has one.
    pub(super) client_url: Option<Url>,
    /// See [`LocalNode::max_clients`].
    pub(super) max_clients: usize,
}

impl LocalNode for Node {
    fn network(&self, registry: Registry) -> Arc<dyn Network> {
        Arc::new(LocalNetwork { registry, relay: self.relay.clone() })
    }

    fn is_running(&self) -> bool {
        self.relay.node.is_running()
    }

    fn is_relaying(&self) -> bool {
        self.relay.is_active()
    }

    fn max_clients(&self) -> usize {
        self.max_clients
    }

    fn adopt(&self, connection: PassedConnection) {
        // A client uses TLS either for all nodes or for none. If this connection differs in that
        // from the advertised URL, the client cannot follow a redirect to another node, and is
        // confined to this one.
        let has_tls = connection.stream.tls().is_some();
        let is_confined = self.client_url.as_ref().is_some_and(|url| url.is_https() != has_tls);
        self.relay.node.adopt(connection, is_confined);
    }

    fn write_metrics(&self, out: &mut Exposition) {
        if let Some(node) = self.relay.node.metrics() {
            metrics::write(out, &node);
        }
    }

    fn restart_reason(&self) -> Option<&'static str> {
        self.relay.node.restart_reason()
    }
}

#[derive(Debug)]
struct LocalNetwork {
    registry: Registry,
    relay: Relay,
}

impl Network for LocalNetwork {
    fn connect(&self, token: Token, _: SocketAddr) -> io::Result<Box<dyn Socket + Send>> {
        Ok(Box::new(self.relay.connect()?.register(&self.registry, token)?))
    }

    fn register_lookup(&self, token: Token, signal: &mut UnixStream) -> io::Result<()> {
        self.registry.register_lookup(token, signal)
    }
}
