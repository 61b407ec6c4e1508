//! Connects the gateway to the node in the same process.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kvstore::server::NodeHandle;
use kvstore_client::nonblocking::{ClientSocket, Network};
use mio::net::UnixStream;
use mio::{Registry, Token};

use kv_gateway::server::LocalNode;

/// The endpoint to give to a driver of the local node. A driver needs one, but it is never dialled.
pub(super) const ENDPOINT: &str = "0.0.0.0:1";

/// The node as the gateway sees it.
#[derive(Debug)]
pub(super) struct Node(pub(super) NodeHandle);

impl LocalNode for Node {
    fn network(&self, registry: Registry) -> Arc<dyn Network> {
        Arc::new(LocalNetwork { registry, node: self.0.clone() })
    }

    fn metrics(&self) -> String {
        // The page ends with the metrics of the process, which the gateway reports too.
        let mut page = self.0.metrics();
        page.truncate(page.find("# HELP process_").unwrap_or(page.len()));
        page
    }

    fn restart_reason(&self) -> Option<&'static str> {
        self.0.restart_reason()
    }
}

#[derive(Debug)]
struct LocalNetwork {
    registry: Registry,
    node: NodeHandle,
}

impl Network for LocalNetwork {
    fn connect(&self, token: Token, _: SocketAddr) -> io::Result<Box<dyn ClientSocket>> {
        Ok(Box::new(self.node.connect()?.register(&self.registry, token)?))
    }

    fn register_lookup(&self, token: Token, signal: &mut UnixStream) -> io::Result<()> {
        self.registry.register_lookup(token, signal)
    }
}
