//! The listening sockets, for callers and for probes.

use std::net::{SocketAddr, TcpListener};
use std::ops::RangeFrom;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use anyhow::Context;
use kvstore_core::time::Instant;
use kvstore_net::{
    self as net, ConnectionId, ListenerKind, Port, PortOptions, Stream, TcpDriver, TcpSocket,
};
use kvstore_process::{RateLimitedLog, warning};
use mio::net::{UnixListener, UnixStream};
use mio::{Interest, Registry};

use super::limits::MAX_PROBE_CONNECTIONS;
use super::protocol::Shared;

/// The most connections that are accepted on `--http` in one turn. During a flood, a connection
/// therefore has eight turns before newer ones evict it.
const PROBE_ACCEPTS_PER_TURN: usize = MAX_PROBE_CONNECTIONS / 8;

/// An address on which the gateway listens, and what it serves there.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The address.
    pub address: ListenAddress,
    /// [`ListenerKind::Main`] serves callers, and [`ListenerKind::Http`] only probes and metrics.
    pub kind: ListenerKind,
    /// Whether connections use TLS.
    pub security: Security,
    /// Whether untrusted callers are served only while authentication is on. On a TCP port on loopback, those
    /// are the other Unix accounts, and on any other TCP port, all callers.
    pub is_private: bool,
    /// The option that gave the address, for messages.
    pub option: &'static str,
}

/// The address of an [`Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// A TCP port. With port 0, the operating system chooses one.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl ListenAddress {
    /// Returns whether only this machine can connect.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(address) => address.ip().to_canonical().is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(formatter),
            Self::Unix(path) => path.display().fmt(formatter),
        }
    }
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

/// A connection that has been accepted.
pub(super) struct NewConnection {
    pub(super) id: u64,
    pub(super) socket: TcpSocket,
    pub(super) security: Security,
    pub(super) accepted_at: Instant,
}

impl NewConnection {
    /// Returns the connection's stream. If its endpoint requires TLS, the handshake offers the
    /// protocols in `alpn`.
    pub(super) fn open(self, shared: &Shared, alpn: &[&str]) -> io::Result<Stream<TcpSocket>> {
        let mut stream = Stream::connected(self.socket);
        if self.security == Security::Tls {
            let tls = shared.tls.as_ref().expect("an endpoint with TLS has a certificate");
            stream.secure(tls.accept_offering(alpn))?;
        }
        Ok(stream)
    }
}

/// A listening socket, with the registry for its connections.
enum Source {
    Tcp(TcpDriver),
    Unix {
        listener: UnixListener,
        registry: Registry,
        /// The inode of the socket's file.
        inode: u64,
    },
}

impl Source {
    /// Listens on the address of `endpoint`, and replaces a port 0 in it by the chosen port.
    fn open(registry: Registry, endpoint: &mut Endpoint, options: PortOptions) -> io::Result<Self> {
        match &mut endpoint.address {
            ListenAddress::Tcp(address) => {
                let mut port = Port::take_with(*address, options)?;
                if endpoint.is_private {
                    port.make_private()?;
                }
                *address = TcpListener::from(port.as_fd().try_clone_to_owned()?).local_addr()?;
                TcpDriver::listen(registry, port).map(Self::Tcp)
            }
            ListenAddress::Unix(path) => {
                if is_stale_socket(path) {
                    fs::remove_file(&path)?;
                }
                let mut listener = UnixListener::bind(&path)?;
                registry.register(&mut listener, net::LISTENER, Interest::READABLE)?;
                Ok(Self::Unix { listener, registry, inode: fs::symlink_metadata(path)?.ino() })
            }
        }
    }

    fn accept(&mut self, id: ConnectionId) -> io::Result<TcpSocket> {
        match self {
            Self::Tcp(driver) => driver.accept_tcp(ListenerKind::Main, id),
            Self::Unix { listener, registry, .. } => TcpSocket::accept_unix(listener, registry, id),
        }
    }
}

/// Returns whether `path` is a socket on which no process listens, as after a crash.
fn is_stale_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
        && UnixStream::connect(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Accepts connections on one endpoint. All listeners share the poll token [`net::LISTENER`].
pub(super) struct Listener {
    /// The endpoint, with the port that was chosen for port 0.
    pub(super) endpoint: Endpoint,
    source: Source,
    /// The time at which to accept connections even without an event.
    pub(super) due: Instant,
    log: RateLimitedLog,
}

impl Listener {
    /// Listens on `endpoint`. A Unix socket ignores `options`.
    pub(super) fn open(
        registry: &Registry,
        mut endpoint: Endpoint,
        options: PortOptions,
    ) -> anyhow::Result<Self> {
        let source = Source::open(registry.try_clone()?, &mut endpoint, options);
        let Endpoint { address, kind, option, .. } = &endpoint;
        let source = source.with_context(|| match kind {
            ListenerKind::Main => format!("cannot listen on {address}"),
            ListenerKind::Http => format!("{option}: cannot listen on {address}"),
        })?;
        Ok(Self { endpoint, source, due: Instant::MAX, log: RateLimitedLog::default() })
    }

    /// Accepts one turn's share of the waiting connections, and passes each to `add` with an id
    /// from `ids`.
    pub(super) fn accept(
        &mut self,
        now: Instant,
        ids: &mut RangeFrom<u64>,
        mut add: impl FnMut(NewConnection) -> io::Result<()>,
    ) {
        if now < self.due {
            return;
        }
        let Endpoint { kind, security, .. } = self.endpoint;
        let limit = match kind {
            ListenerKind::Main => net::ACCEPTS_PER_TURN,
            ListenerKind::Http => PROBE_ACCEPTS_PER_TURN,
        };
        for id in ids.take(limit) {
            let new = |socket| NewConnection { id, socket, security, accepted_at: now };
            match self.source.accept(ConnectionId::from_u64(id)).map(new).and_then(&mut add) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.due = Instant::MAX,
                Err(error) if net::is_exhausted(&error) => {
                    self.log.warn(now, warning!("cannot accept callers, will retry: {error}"));
                    self.due = now + net::ACCEPT_PAUSE;
                }
                Err(error) => log::debug!("cannot accept a connection: {error}"),
            }
            if now < self.due {
                return;
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Remove the socket's file only if it is still this listener's. A launcher may already have
        // replaced it with the socket of this process's successor.
        if let ListenAddress::Unix(path) = &self.endpoint.address
            && let Source::Unix { inode, .. } = self.source
            && fs::symlink_metadata(path).is_ok_and(|metadata| metadata.ino() == inode)
        {
            // Ignore errors, because the next start replaces a socket file that is left behind.
            _ = fs::remove_file(path);
        }
    }
}
