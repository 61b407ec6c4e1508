//! Connects the gateway to the node in the same process.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kvstore::server::NodeHandle;
use kvstore_client::nonblocking::{ClientSocket, Network};
use mio::net::UnixStream;
use mio::{Registry, Token};

/// The endpoint to give to a driver that uses [`network`]. A driver needs one, but it is never dialled.
pub const ENDPOINT: &str = "0.0.0.0:1";

/// Returns a network in which every connection leads to `node`, and has its events in `registry`.
pub fn network(registry: Registry, node: NodeHandle) -> Arc<dyn Network> {
    Arc::new(LocalNetwork { registry, node })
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
