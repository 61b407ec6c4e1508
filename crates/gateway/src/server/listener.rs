//! The listening sockets, for callers and for probes.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::ops::RangeFrom;
use std::os::fd::AsFd;

use anyhow::Context;
use kvstore_core::time::{Duration, Instant};
use kvstore_net::{self as net, ConnectionId, ListenerKind, Port, Socket, TcpDriver, TcpSocket};
use mio::Registry;

use super::limits::MAX_PROBE_CONNECTIONS;

/// The most connections of callers that are accepted on one endpoint in one turn.
const ACCEPTS_PER_TURN: usize = 64;
/// The same for `--http`. During a flood, a connection therefore has eight turns before newer ones evict it.
const PROBE_ACCEPTS_PER_TURN: usize = MAX_PROBE_CONNECTIONS / 8;
/// The pause after the process has run out of file descriptors or memory for a new connection.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// An address on which the gateway listens, and what it serves there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address. With port 0, the operating system chooses a port.
    pub address: SocketAddr,
    /// [`ListenerKind::Main`] serves callers, and [`ListenerKind::Http`] only probes and metrics.
    pub kind: ListenerKind,
    /// Whether connections use TLS.
    pub security: Security,
    /// The option that gave the address, for messages.
    pub option: &'static str,
}

/// Whether the connections to an [`Endpoint`] use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// None does.
    Plain,
    /// All do.
    Tls,
    /// The first byte of each connection decides. Only an endpoint for callers supports this.
    Either,
}

/// Accepts connections on one endpoint. All listeners share the poll token [`net::LISTENER`].
pub(super) struct Listener {
    /// The endpoint, with the port that was chosen for port 0.
    pub(super) endpoint: Endpoint,
    driver: TcpDriver,
    /// The time at which to accept connections even without an event.
    pub(super) due: Instant,
}

impl Listener {
    /// Listens on `endpoint`.
    pub(super) fn open(registry: &Registry, mut endpoint: Endpoint) -> anyhow::Result<Self> {
        let Endpoint { address, kind, option, .. } = endpoint;
        let port = Port::take(address).with_context(|| match kind {
            ListenerKind::Main => format!("cannot listen on {address}"),
            ListenerKind::Http => format!("{option}: cannot listen on {address}"),
        })?;
        endpoint.address = TcpListener::from(port.as_fd().try_clone_to_owned()?).local_addr()?;
        Ok(Self { endpoint, driver: TcpDriver::listen(registry.try_clone()?, port)?, due: Instant::MAX })
    }

    /// Accepts one turn's share of the waiting connections, and passes each to `add` with an id from `ids`.
    pub(super) fn accept(
        &mut self,
        now: Instant,
        ids: &mut RangeFrom<u64>,
        mut add: impl FnMut(u64, TcpSocket),
    ) {
        if now < self.due {
            return;
        }
        let limit = match self.endpoint.kind {
            ListenerKind::Main => ACCEPTS_PER_TURN,
            ListenerKind::Http => PROBE_ACCEPTS_PER_TURN,
        };
        for id in ids.take(limit) {
            match TcpSocket::accept(&mut self.driver, ListenerKind::Main, ConnectionId::from_u64(id)) {
                Ok(socket) => add(id, socket),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.due = Instant::MAX,
                Err(error) if net::is_exhausted(&error) => self.due = now + ACCEPT_RETRY,
                Err(error) => log::debug!("cannot accept a connection: {error}"),
            }
            if now < self.due {
                return;
            }
        }
    }
}
