//! Non-blocking sockets, and buffered byte streams over them.
//!
//! The server uses edge-triggered readiness: the kernel reports once that a socket has become
//! readable or writable, and may not report it again until the socket has been drained. [`Stream`]
//! therefore follows these rules, each of which prevents a classic bug:
//!
//! * Readiness is **state**. An event sets it. Only a read or write that would block, or a short
//!   read that proves the socket empty, clears it.
//! * After the peer has closed, a short read proves nothing. Data and the end of the stream can
//!   share one event, so stopping early would miss the end forever.
//! * Reading has a **budget**, so a turn may leave data unread. The stream remembers that data is
//!   left, because no new event will report it.
//! * Write first, and wait only if the write would block. Read and write interest are registered
//!   once, when the socket is created, and never changed.
//! * To apply back-pressure, stop reading.
//! * A connection id includes a **generation**, so stale events for an earlier connection in the
//!   same slot are ignored.
//!
//! [`Socket`] and [`SocketDriver`] are traits so that tests can replace them. [`TcpSocket`] and
//! [`TcpDriver`] are the real implementations; the simulator provides others with the same
//! semantics, and runs the same stream code on them. A node uses both as trait objects, because a
//! virtual call costs far less than the system call behind it.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod in_process;
mod names;
mod netlink;
mod owner;
mod stream;
mod tcp;
#[cfg(test)]
mod test_util;

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;

pub use in_process::{PassedConnection, PipeSocket};
use kvstore_core::time::Duration;
use mio::Token;
pub use names::{ProcessResolver, Resolver, resolve};
pub use owner::{OwnerCheck, UntrustedOwner};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
pub use stream::{Stream, tls_error};
pub use tcp::{
    HTTP_LISTENER, LISTENER, Port, PortOptions, TcpDriver, TcpSocket, finish_connect, readiness,
    reserve_descriptors,
};

/// The most connections that an event loop accepts from one listener in one turn.
pub const ACCEPTS_PER_TURN: usize = 64;
/// How long an event loop stops accepting connections after the process has run out of file
/// descriptors or memory for one.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

// A mio token must be able to hold a whole 64-bit connection id.
const _: () = assert!(usize::BITS >= 64);

/// Identifies a connection by its slot in the connection table and a generation number, which
/// distinguishes successive connections in that slot. An id is not reused until 2^32 connections
/// have been created.
///
/// Ids sort in order of creation, until the generation number wraps around.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    /// A counter that increases with every new connection.
    pub generation: u32,
    /// The connection's index in the table (slab) of open connections. It is reused after the
    /// connection closes.
    pub slot: u32,
}

impl ConnectionId {
    /// Packs the id into one integer, for use as an event token or by other layers.
    #[must_use]
    pub fn to_u64(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.slot)
    }

    /// Returns the token under which the connection's socket is registered with a poll.
    pub fn token(self) -> Token {
        Token(self.to_u64() as usize)
    }

    /// Unpacks an id that [`ConnectionId::to_u64`] produced.
    pub fn from_u64(bits: u64) -> Self {
        Self { generation: (bits >> 32) as u32, slot: bits as u32 }
    }
}

/// Selects one of a node's listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// The listener on the node's main port.
    Main,
    /// The optional second listener, configured with `--http`.
    Http,
}

/// The readiness that an event reports for a socket. Each flag is only a hint; the next read or
/// write gives the real result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// A read is likely to succeed without blocking.
    pub readable: bool,
    /// A write is likely to succeed without blocking, or a connection attempt has succeeded or
    /// failed.
    pub writable: bool,
    /// The peer has closed its sending direction.
    pub read_closed: bool,
    /// The peer accepts no more data, or the socket has failed.
    pub write_closed: bool,
}

/// A non-blocking socket. Dropping it closes the connection.
pub trait Socket: Debug {
    /// Returns whether the connection attempt has succeeded, or `false` if it is still in progress.
    ///
    /// # Errors
    /// Returns the reason why the attempt failed. See [`finish_connect`] for sockets that connect
    /// to themselves.
    fn finish_connect(&mut self) -> io::Result<bool>;

    /// Reads available bytes into `buffer` and returns their number. Zero means the end of the
    /// stream.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no data is available yet.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes as many bytes as the socket accepts without blocking, and returns their number.
    ///
    /// # Errors
    /// Returns `WouldBlock` if the send buffer is full.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Makes the connection fail if sent data stays unacknowledged for the given time
    /// (`TCP_USER_TIMEOUT`), or cannot be sent because the other end reads nothing. The
    /// default implementation does nothing.
    ///
    /// # Errors
    /// Fails if the operating system rejects the option.
    fn set_user_timeout(&self, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether the connection uses a loopback address, which only local processes can
    /// reach.
    fn is_at_loopback(&self) -> bool {
        false
    }

    /// Returns the remote address, if it is known.
    fn peer_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Returns the owner of the remote end if the connection is on a [private](Port::make_private)
    /// port, and that owner is neither this process's account nor root. On a dialled connection,
    /// call this only once the remote end has sent something.
    fn untrusted_owner(&self) -> Option<UntrustedOwner> {
        None
    }
}

// Make sure that every method is forwarded. One that is not would silently use its default
// implementation.
#[warn(clippy::missing_trait_methods)]
impl<S: Socket + ?Sized> Socket for Box<S> {
    fn finish_connect(&mut self) -> io::Result<bool> {
        S::finish_connect(self)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        S::read(self, buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        S::write(self, bytes)
    }

    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        S::set_user_timeout(self, timeout)
    }

    fn is_at_loopback(&self) -> bool {
        S::is_at_loopback(self)
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        S::peer_address(self)
    }

    fn untrusted_owner(&self) -> Option<UntrustedOwner> {
        S::untrusted_owner(self)
    }
}

/// Dials and accepts the connections of a node, and registers their sockets for events.
pub trait SocketDriver {
    /// Starts to connect to `address`. When an event for `id` arrives, call
    /// [`Socket::finish_connect`].
    ///
    /// # Errors
    /// The attempt can fail immediately, with the same errors as `finish_connect`.
    fn dial(&mut self, id: ConnectionId, address: SocketAddr) -> io::Result<Box<dyn Socket>>;

    /// Accepts one pending connection on the given listener, and registers it for events under
    /// `id`.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no connection is pending. For other errors, see [`is_exhausted`].
    fn accept(&mut self, listener: ListenerKind, id: ConnectionId) -> io::Result<Box<dyn Socket>>;
}

/// Returns whether `error` from a connect or accept means that file descriptors or memory have run
/// out. Connections that are still waiting to be accepted trigger no new event, so the caller must
/// retry later.
pub fn is_exhausted(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let exhausted = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS];
    Errno::from_io_error(error).is_some_and(|errno| exhausted.contains(&errno))
}

/// Raises the soft limit on open files, and thus on connections, to the hard limit. Returns the
/// resulting limit.
pub fn raise_descriptor_limit() -> u64 {
    /// macOS reports no hard limit, but may reject or ignore a soft limit above its `OPEN_MAX`.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(u64::MAX);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX);
    let raised = Rlimit { current: Some(wanted), ..limit };
    if wanted > current && setrlimit(Resource::Nofile, raised).is_ok() { wanted } else { current }
}
