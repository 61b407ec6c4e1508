//! The TCP implementation of the socket traits.
//!
//! mio registers all sockets as edge-triggered. `TCP_NODELAY` is set because each iteration of the
//! event loop already batches its output. Keep-alive and the user timeout only clean up connections
//! to machines that have vanished; failed nodes are detected by Raft heartbeats. Only Linux has the
//! user timeout.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};

use kvstore_core::time::Duration;
use mio::event::Event;
use mio::net::{TcpListener, TcpStream, UnixListener};
use mio::{Interest, Registry, Token};
use rustix::io::fcntl_dupfd_cloexec;
use socket2::{Domain, SockRef, TcpKeepalive, Type};

use super::{
    ConnectionId, ListenerKind, OwnerCheck, Readiness, Socket, SocketDriver, UntrustedOwner,
};

/// The event token of the main listener. It cannot collide with a connection's token, because
/// connection slots count up from 0 and never get this high.
pub const LISTENER: Token = Token(usize::MAX);
/// The event token of the `--http` listener.
pub const HTTP_LISTENER: Token = Token(usize::MAX - 3);

/// The minimum file descriptor numbers that `above_connections` tries for the listener, in order.
/// It uses the first one that the open file limit allows.
const LISTENER_DESCRIPTORS: [i32; 3] = [65_000, 4_000, 1_000];
/// The `TCP_NOTSENT_LOWAT` that `limit_unsent` sets, in bytes.
const UNSENT_BYTES: u32 = 128 << 10;
/// The idle time before the first keep-alive probe, and the time between two probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The number of unanswered keep-alive probes after which the kernel closes a connection, which
/// takes five minutes in all. The time must outlast any ordinary network outage. A client does not
/// learn of a close during an outage, so one that only waits for events would wait forever.
const KEEPALIVE_PROBES: u32 = 9;
/// How long data may stay unacknowledged on a dialled connection before the kernel closes it. The
/// dialling side then dials again, which is quicker than waiting for TCP's backoff after an outage.
const DIALLED_USER_TIMEOUT: Duration = Duration::from_secs(16);
/// The keep-alive interval of a dialled connection. `DIALLED_USER_TIMEOUT` also ends the keep-alive
/// probes, so this interval is short enough to send three before that.
const DIALLED_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);

/// The number of descriptors that [`reserve_descriptors`] has reserved. It is global because all
/// event loops of a process share one table of descriptors.
static RESERVED_DESCRIPTORS: OnceLock<u16> = OnceLock::new();

/// The node's listeners, and the mio registry that all sockets are registered with.
#[derive(Debug)]
pub struct TcpDriver {
    registry: Registry,
    /// The main listeners, which share one token. The first is tried next.
    listeners: Vec<Port>,
    side: Option<Port>,
}

/// A listening socket. Dropping it frees the port, whichever duplicates of the socket exist.
#[derive(Debug)]
pub struct Port {
    socket: TcpListener,
    /// Whether this value comes from [`Port::try_clone`], so that dropping it has no such effect.
    is_clone: bool,
    /// Is `None` unless the port is private.
    owners: Option<Arc<OwnerCheck>>,
}

/// The socket options of a [`Port`]. The default leaves them as the operating system sets them.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortOptions {
    /// Whether `[::]` includes IPv4, even if the system's default is that it does not.
    pub dual_stack: bool,
    /// Whether to set `SO_REUSEPORT`, which lets other sockets with that option bind the same port.
    pub reuse_port: bool,
}

impl Port {
    /// Binds to `address` and starts listening.
    ///
    /// # Errors
    /// Fails if the address is in use (`AddrInUse`), is not local (`AddrNotAvailable`), or is not
    /// permitted (`PermissionDenied`).
    pub fn take(address: SocketAddr) -> io::Result<Self> {
        Self::take_with(address, PortOptions::default())
    }

    /// Like [`take`](Self::take), but sets `options` first.
    ///
    /// # Errors
    /// Fails like `take`.
    pub fn take_with(address: SocketAddr, options: PortOptions) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if options.dual_stack && address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        if options.reuse_port {
            socket.set_reuse_port(true)?;
        }
        socket.set_nonblocking(true)?;
        // Let a restarted node bind its port while old connections are still in TIME-WAIT.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        // The kernel lowers the backlog to its own limit, `somaxconn`, which an operator can raise.
        socket.listen(i32::MAX)?;
        Ok(Self { socket: TcpListener::from_std(socket.into()), is_clone: false, owners: None })
    }

    /// Makes the port private if it is on loopback: its connections then report a
    /// [untrusted owner](Socket::untrusted_owner). So do those that its [`TcpDriver`] dials on
    /// loopback.
    ///
    /// # Errors
    /// Fails like [`OwnerCheck::for_listener`].
    pub fn make_private(&mut self) -> io::Result<()> {
        self.owners = OwnerCheck::for_listener(&self.socket)?.map(Arc::new);
        Ok(())
    }

    /// Returns a second file descriptor for the same listening socket, which works until this one
    /// is dropped.
    ///
    /// # Errors
    /// Fails if the process cannot open another file descriptor.
    pub fn try_clone(&self) -> io::Result<Self> {
        let socket = self.as_fd().try_clone_to_owned()?.into();
        Ok(Self { socket, is_clone: true, owners: self.owners.clone() })
    }

    /// Accepts a connection without registering it with a poll.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no connection is waiting.
    pub fn accept(&self) -> io::Result<TcpSocket> {
        let (socket, _) = self.socket.accept()?;
        socket.set_nodelay(true)?;
        TcpSocket::accepted(socket, self.owners.clone())
    }

    /// Returns the address to which the socket is bound, with the port that the operating system
    /// has chosen if 0 was given.
    ///
    /// # Errors
    /// Fails if the operating system does not report it.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

impl Drop for Port {
    /// Stops listening. Closing is not enough, because a child process that another thread is
    /// spawning has a duplicate of each socket until it calls `exec`.
    fn drop(&mut self) {
        if !self.is_clone {
            _ = SockRef::from(&self.socket).shutdown(std::net::Shutdown::Both);
        }
    }
}

impl AsFd for Port {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl TcpDriver {
    /// Creates a driver and registers the node's main listener with `registry`.
    ///
    /// # Errors
    /// Fails if mio cannot register the listener.
    pub fn listen(registry: Registry, port: Port) -> io::Result<Self> {
        let mut driver = Self { registry, listeners: Vec::new(), side: None };
        driver.also_listen(port)?;
        Ok(driver)
    }

    /// Registers a further main listener.
    ///
    /// # Errors
    /// Fails if mio cannot register the listener.
    pub fn also_listen(&mut self, mut port: Port) -> io::Result<()> {
        if let Some(above) = above_connections(&port) {
            port.socket = above.into();
        }
        self.registry.register(&mut port.socket, LISTENER, Interest::READABLE)?;
        self.listeners.push(port);
        Ok(())
    }

    /// Registers the additional listener that the `--http` option configures.
    ///
    /// # Errors
    /// Fails if mio cannot register the listener.
    pub fn listen_for_http(&mut self, mut port: Port) -> io::Result<()> {
        self.registry.register(&mut port.socket, HTTP_LISTENER, Interest::READABLE)?;
        self.side = Some(port);
        Ok(())
    }

    /// Accepts a connection like [`SocketDriver::accept`], for a caller that needs the methods of
    /// [`TcpSocket`].
    ///
    /// # Errors
    /// Returns `WouldBlock` if no connection is waiting.
    pub fn accept_tcp(
        &mut self,
        listener_kind: ListenerKind,
        id: ConnectionId,
    ) -> io::Result<TcpSocket> {
        let listeners = match listener_kind {
            ListenerKind::Main => self.listeners.as_mut_slice(),
            ListenerKind::Http => self.side.as_mut_slice(),
        };
        for _ in 0..listeners.len() {
            let Port { socket, owners, .. } = &listeners[0];
            let accepted = socket.accept().map(|(stream, _)| (stream, owners.clone()));
            // Take turns, so that a flood on one listener cannot starve the others.
            listeners.rotate_left(1);
            if !accepted.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                let (stream, owners) = accepted?;
                return TcpSocket::accepted(stream, owners)?.register(&self.registry, id.token());
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }
}

impl SocketDriver for TcpDriver {
    fn dial(&mut self, id: ConnectionId, address: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let mut socket = TcpSocket::connect(&self.registry, id.token(), address)?;
        // Any account can listen on a free port, such as that of a node that is down.
        if address.ip().to_canonical().is_loopback() {
            socket.owners = self.listeners.iter().find_map(|port| port.owners.clone());
        }
        Ok(Box::new(socket))
    }

    fn accept(&mut self, listener: ListenerKind, id: ConnectionId) -> io::Result<Box<dyn Socket>> {
        Ok(Box::new(self.accept_tcp(listener, id)?))
    }
}

/// Keeps this process's connections out of its lowest `count` file descriptors. If no higher one is
/// free, accepting or dialling closes the new connection and fails. Only the first call has an
/// effect.
///
/// A flood of connections then cannot take the descriptors that a node needs for its files. Also,
/// Linux closes a killed process's descriptors from the highest number down, so peers and clients
/// notice the failure before it closes the files. Closing a large deleted snapshot takes hundreds
/// of milliseconds.
///
/// Call this before starting any thread, because it also grows the table of descriptors. In a
/// multi-threaded process, Linux takes tens of milliseconds for that.
pub fn reserve_descriptors(count: u16) {
    _ = RESERVED_DESCRIPTORS.set(count);
    drop(above_connections(io::stderr()));
}

/// Duplicates `file` to a descriptor number above those of connections. Returns `None` if the open
/// file limit is too low.
///
/// Linux closes a killed process's descriptors from the highest number down. If the listener were
/// closed last, peers would lose their connections first and redial immediately. A SYN that reaches
/// a closing listener is dropped silently and only retransmitted after one second. If the listener
/// is closed first, the redial is refused, and peers immediately presume the process dead.
fn above_connections(file: impl AsFd) -> Option<OwnedFd> {
    LISTENER_DESCRIPTORS.iter().find_map(|least| fcntl_dupfd_cloexec(&file, *least).ok())
}

/// A non-blocking TCP connection, or one that was [accepted on a Unix socket](Self::accept_unix).
#[derive(Debug)]
pub struct TcpSocket {
    stream: TcpStream,
    /// Whether `stream` is a Unix socket, which reads and writes alike but has no IP address and no
    /// TCP options.
    is_unix: bool,
    /// Is `None` if the owner of the remote end does not matter.
    owners: Option<Arc<OwnerCheck>>,
    /// The result of `owners`, which is asked only once.
    untrusted_owner: OnceLock<Option<UntrustedOwner>>,
}

impl TcpSocket {
    /// Wraps an unregistered `stream`, and moves it above any [reserved](reserve_descriptors)
    /// descriptors.
    fn new(mut stream: TcpStream) -> io::Result<Self> {
        if let Some(&reserved) = RESERVED_DESCRIPTORS.get() {
            stream = fcntl_dupfd_cloexec(&stream, reserved.into())?.into();
        }
        Ok(stream.into())
    }

    /// Like `new`, but also looks up the caller's owner, which is lost once the caller closes.
    fn accepted(stream: TcpStream, owners: Option<Arc<OwnerCheck>>) -> io::Result<Self> {
        let socket = Self { owners, ..Self::new(stream)? };
        socket.untrusted_owner();
        Ok(socket)
    }

    /// Accepts a connection on a Unix socket, and registers it for events. It counts as one from
    /// 127.0.0.1.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no connection is waiting.
    pub fn accept_unix(
        listener: &UnixListener,
        registry: &Registry,
        id: ConnectionId,
    ) -> io::Result<Self> {
        let stream = OwnedFd::from(listener.accept()?.0).into();
        Self { is_unix: true, ..Self::new(stream)? }.register(registry, id.token())
    }

    /// Starts to connect to `address`, and registers the socket for events under `token`.
    ///
    /// # Errors
    /// The attempt can fail immediately, with the same errors as `finish_connect`.
    pub fn connect(registry: &Registry, token: Token, address: SocketAddr) -> io::Result<Self> {
        let socket = Self::new(TcpStream::connect(address)?)?.register(registry, token)?;
        socket.set_keepalive(DIALLED_KEEPALIVE_INTERVAL)?;
        socket.set_user_timeout(DIALLED_USER_TIMEOUT)?;
        Ok(socket)
    }

    /// Makes writes block while the kernel holds 128 KiB that it has not transmitted, instead of
    /// several MiB. Writes then succeed in small steps as a slow peer reads, which shows that it
    /// makes progress. Most unsent output also stays in this process, which can discard it when it
    /// closes the connection.
    ///
    /// # Errors
    /// Fails if the operating system rejects the option.
    pub fn limit_unsent(&self) -> io::Result<()> {
        if self.is_unix {
            return Ok(());
        }
        let options = SockRef::from(&self.stream);
        ignore_if_reset(cfg_select! {
            target_os = "linux" => options.set_tcp_notsent_lowat(UNSENT_BYTES),
            // Other systems can only limit the send buffer. That also counts bytes in flight, so it
            // slows down a link with a long round trip.
            _ => options.set_send_buffer_size(UNSENT_BYTES as usize),
        })
    }

    /// Stops the socket's events in `registry`, so that another event loop can serve it.
    ///
    /// # Errors
    /// Fails if the socket is not registered there.
    pub fn deregister(mut self, registry: &Registry) -> io::Result<Self> {
        registry.deregister(&mut self.stream)?;
        Ok(self)
    }

    /// Sets the socket's options, and registers it for events under `token`. Another event loop
    /// calls this for a socket that has been [deregistered](Self::deregister).
    ///
    /// # Errors
    /// Fails if the operating system rejects an option, or mio cannot register the socket.
    pub fn register(mut self, registry: &Registry, token: Token) -> io::Result<Self> {
        if !self.is_unix {
            self.set_tcp_options()?;
        }
        registry.register(&mut self.stream, token, Interest::READABLE | Interest::WRITABLE)?;
        Ok(self)
    }

    fn set_tcp_options(&self) -> io::Result<()> {
        // ANCHOR: options
        ignore_if_reset(SockRef::from(&self.stream).set_tcp_nodelay(true))?;
        self.set_keepalive(KEEPALIVE_INTERVAL)
        // ANCHOR_END: options
    }

    fn set_keepalive(&self, interval: Duration) -> io::Result<()> {
        let keepalive = TcpKeepalive::new()
            .with_time(interval)
            .with_interval(interval)
            .with_retries(KEEPALIVE_PROBES);
        ignore_if_reset(SockRef::from(&self.stream).set_tcp_keepalive(&keepalive))
    }
}

/// Wraps a connected socket as it is, even if it has a [reserved](reserve_descriptors) descriptor.
impl From<TcpStream> for TcpSocket {
    fn from(stream: TcpStream) -> Self {
        Self { stream, is_unix: false, owners: None, untrusted_owner: OnceLock::new() }
    }
}

impl AsFd for TcpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Socket for TcpSocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        finish_connect(&self.stream)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    #[cfg(target_os = "linux")]
    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        if self.is_unix {
            return Ok(());
        }
        SockRef::from(&self.stream).set_tcp_user_timeout(Some(timeout))
    }

    fn is_at_loopback(&self) -> bool {
        self.is_unix
            || self
                .stream
                .local_addr()
                .is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        if self.is_unix {
            Some((Ipv4Addr::LOCALHOST, 0).into())
        } else {
            self.stream.peer_addr().ok()
        }
    }

    fn untrusted_owner(&self) -> Option<UntrustedOwner> {
        *self.untrusted_owner.get_or_init(|| self.owners.as_ref()?.untrusted_owner(&self.stream))
    }
}

/// Ignores the errors with which macOS rejects any option on a connection that was already refused
/// or reset. The next use of the socket reports the real cause, which matters: a refused dial
/// suggests that a leader is dead.
fn ignore_if_reset(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::ConnectionReset
            if cfg!(target_os = "macos") =>
        {
            Ok(())
        }
        _ => Err(error),
    })
}

/// Returns whether a non-blocking connect has succeeded. A writable event can also mean failure, or
/// be spurious, so this checks both the socket error and the peer address, as mio's
/// `TcpStream::connect` documentation recommends.
///
/// A connection to an unused local port can connect to itself if the kernel picks that port as the
/// source port. This is reported as "connection refused", and the socket is set to close without
/// TIME-WAIT. Otherwise it would block the node that needs the port for a minute.
///
/// # Errors
/// Returns the reason why the attempt failed.
pub fn finish_connect(socket: &impl AsFd) -> io::Result<bool> {
    let socket = SockRef::from(socket);
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    match socket.peer_addr() {
        Ok(other) if socket.local_addr()? == other => {
            socket.set_linger(Some(Duration::ZERO))?;
            Err(io::ErrorKind::ConnectionRefused.into())
        }
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
        // If the attempt has failed since the first check, macOS reports only an invalid argument
        // here.
        Err(error) => Err(socket.take_error()?.unwrap_or(error)),
    }
}

/// Converts a mio event to readiness flags. A socket error sets both `readable` and `writable`, so
/// that the next read or write returns that error.
pub fn readiness(event: &Event) -> Readiness {
    Readiness {
        readable: event.is_readable() || event.is_read_closed() || event.is_error(),
        writable: event.is_writable() || event.is_write_closed() || event.is_error(),
        read_closed: event.is_read_closed(),
        // Require both directions to be closed. kqueue also reports `write_closed` after a local
        // shutdown of the sending direction, and reading must go on after that.
        write_closed: (event.is_write_closed() && event.is_read_closed()) || event.is_error(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{Ipv4Addr, TcpListener as StdListener, TcpStream as StdStream};

    use mio::{Events, Poll};
    use slab::Slab;

    use super::super::Stream;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn address_where(is_free: impl Fn(&SocketAddr) -> bool) -> SocketAddr {
        let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
        let mut addresses =
            (first..30_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        addresses.find(is_free).expect("a free port")
    }

    fn free_address() -> SocketAddr {
        address_where(|address| StdListener::bind(address).is_ok())
    }

    /// Returns a bound socket that is not listening, and its address. No other test can take the
    /// address while the socket exists.
    fn bound() -> (socket2::Socket, SocketAddr) {
        let socket = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        // Find a free port by binding this socket. It has no `SO_REUSEADDR`, so it skips ports that
        // still have connections in TIME-WAIT.
        let address = address_where(|address| socket.bind(&(*address).into()).is_ok());
        (socket, address)
    }

    /// A minimal event loop with one listener and its streams.
    struct Loop {
        poll: Poll,
        driver: TcpDriver,
        streams: Slab<Stream<TcpSocket>>,
        address: SocketAddr,
    }

    impl Loop {
        /// Listens on a free port, retrying if another test takes the port between the probe and
        /// the bind.
        fn new() -> Self {
            for _ in 0..20 {
                let poll = Poll::new().unwrap();
                let address = free_address();
                let registry = poll.registry().try_clone().unwrap();
                if let Ok(driver) =
                    Port::take(address).and_then(|port| TcpDriver::listen(registry, port))
                {
                    return Self { poll, driver, streams: Slab::new(), address };
                }
            }
            panic!("no free port");
        }

        fn next_id(&self) -> ConnectionId {
            ConnectionId { generation: 0, slot: self.streams.vacant_key() as u32 }
        }

        /// Dispatches events to the streams until `done` returns true. Listener events only wake
        /// the loop.
        fn wait(&mut self, mut done: impl FnMut(&mut Self) -> bool) {
            let mut events = Events::with_capacity(16);
            while !done(self) {
                self.poll.poll(&mut events, Some(TIMEOUT)).unwrap();
                assert!(!events.is_empty(), "timed out waiting for an event");
                for event in events.iter().filter(|event| event.token() != LISTENER) {
                    let id = ConnectionId::from_u64(event.token().0 as u64);
                    if let Some(stream) = self.streams.get_mut(id.slot as usize) {
                        stream.on_event(readiness(event));
                    }
                }
            }
        }

        /// Accepts a connection and returns its slot.
        fn accept(&mut self) -> usize {
            let mut place = None;
            self.wait(|this| {
                let id = this.next_id();
                let socket = this.driver.accept_tcp(ListenerKind::Main, id);
                place = socket.ok().map(|socket| this.streams.insert(Stream::connected(socket)));
                place.is_some()
            });
            place.unwrap()
        }

        /// Connects to `address` and returns the connection's slot.
        fn dial(&mut self, address: SocketAddr) -> io::Result<usize> {
            let id = self.next_id();
            let socket = TcpSocket::connect(self.poll.registry(), id.token(), address)?;
            let place = self.streams.insert(Stream::dialled(socket));
            let mut end = Ok(false);
            self.wait(|this| {
                end = this.streams[place].finish_connect();
                !matches!(end, Ok(false))
            });
            end.map(|_| place)
        }

        /// Reads until the stream ends, and returns the error that ended it.
        fn read_to_the_end(&mut self, place: usize) -> io::Error {
            let mut end = None;
            self.wait(|this| {
                while this.streams[place].is_readable() && end.is_none() {
                    end = this.streams[place].read(&mut [0; 4096]).err();
                }
                end.is_some()
            });
            end.unwrap()
        }
    }

    #[test]
    fn real_socket_delivers_all_bytes_before_eof() {
        const BYTES: usize = 8 << 20;
        let mut this = Loop::new();
        let dialled = this.dial(this.address).unwrap();
        let accepted = this.accept();
        this.streams[dialled].output().put(&vec![7; BYTES]);
        this.wait(|this| {
            this.streams[dialled].flush().unwrap();
            while this.streams[accepted].is_readable() {
                this.streams[accepted].read(&mut [0; 1 << 16]).unwrap();
            }
            this.streams[accepted].input.len() == BYTES
        });
        this.streams[dialled].output().put(b"last");
        this.streams[dialled].flush().unwrap();
        this.streams.remove(dialled);
        assert_eq!(this.read_to_the_end(accepted).kind(), ErrorKind::UnexpectedEof);
        assert_eq!(this.streams[accepted].input.len(), BYTES + 4);
    }

    #[test]
    fn accepted_sockets_outlast_five_minutes_and_only_dialled_ones_have_a_user_timeout() {
        let mut this = Loop::new();
        let id = this.next_id();
        let dialled = TcpSocket::connect(this.poll.registry(), id.token(), this.address).unwrap();
        let accepted = this.accept();
        let accepted = this.streams[accepted].socket();
        for (stream, seconds) in [(&dialled.stream, 40), (&accepted.stream, 300)] {
            let options = SockRef::from(stream);
            assert!(options.tcp_nodelay().unwrap() && options.keepalive().unwrap());
            let probing = options.tcp_keepalive_interval().unwrap()
                * options.tcp_keepalive_retries().unwrap();
            assert_eq!((options.tcp_keepalive_time().unwrap() + probing).as_secs(), seconds);
        }
        #[cfg(target_os = "linux")]
        assert_eq!(
            [&dialled, accepted].map(|it| SockRef::from(&it.stream).tcp_user_timeout().unwrap()),
            [Some(DIALLED_USER_TIMEOUT), None]
        );
        #[cfg(target_os = "linux")]
        for socket in [&dialled, accepted] {
            socket.set_user_timeout(Duration::from_secs(2)).unwrap();
            let timeout = SockRef::from(&socket.stream).tcp_user_timeout().unwrap();
            assert_eq!(timeout, Some(Duration::from_secs(2)));
        }
    }

    #[test]
    fn dial_to_a_closed_port_is_refused() {
        let mut this = Loop::new();
        // No other test can take the port of a connected socket. If it were only bound, macOS would
        // ignore the dial.
        let (reserved, address) = bound();
        reserved.connect(&this.address.into()).unwrap();
        assert_eq!(this.dial(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    #[test]
    fn reset_by_the_peer_is_an_error_and_not_eof() {
        let mut this = Loop::new();
        let client = StdStream::connect(this.address).unwrap();
        let accepted = this.accept();
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        assert_eq!(this.read_to_the_end(accepted).kind(), ErrorKind::ConnectionReset);
    }

    #[test]
    fn accept_without_a_pending_connection_would_block() {
        let mut this = Loop::new();
        let id = this.next_id();
        let error = this.driver.accept_tcp(ListenerKind::Main, id).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
    }

    #[test]
    fn listening_on_an_address_in_use_fails() {
        let this = Loop::new();
        assert_eq!(Port::take(this.address).unwrap_err().kind(), ErrorKind::AddrInUse);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a socket that connects to itself")]
    fn self_connected_dial_is_refused_and_frees_its_port() {
        let (socket, address) = bound();
        socket.connect(&address.into()).unwrap();
        assert_eq!(finish_connect(&socket).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(
            Port::take(address).unwrap_err().kind(),
            ErrorKind::AddrInUse,
            "the socket holds the port until it is dropped"
        );
        drop(socket);
        Port::take(address).unwrap();
    }

    /// Only Linux lets `shutdown` end a listener.
    #[test]
    #[cfg(target_os = "linux")]
    fn dropped_port_stops_listening_although_a_child_has_a_duplicate() {
        let port = Port::take((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let of_child = port.as_fd().try_clone_to_owned().unwrap();
        let is_listening = || SockRef::from(&of_child).is_listener().unwrap();
        drop(port.try_clone().unwrap());
        assert!(is_listening());
        drop(port);
        assert!(!is_listening());
    }
}
