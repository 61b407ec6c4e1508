//! TCP over mio. No other file of this layer names mio.
//!
//! mio registers everything edge-triggered. Options are set by `socket2`: no delay, since a turn's
//! output is written in one piece anyway; keep-alive and the user timeout, which only free what a
//! vanished machine left behind. Heartbeats are the detector of dead nodes, not these.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use mio::event::Event;
use mio::net::{TcpListener, TcpStream};
use mio::{Interest, Registry, Token};
use socket2::{Domain, SockRef, TcpKeepalive, Type};

use super::{ConnectionId, ListenerKind, Readiness, Socket};
use crate::time::Duration;

/// The token of the listener's events. No connection is ever named so: slots are counted from 0.
pub const LISTENER: Token = Token(usize::MAX);
/// The same of the listener at the side door.
pub const HTTP_LISTENER: Token = Token(usize::MAX - 3);

// Events carry a connection's whole name, with its generation.
const _: () = assert!(usize::BITS >= u64::BITS);

/// Connections that the system completes before we accept them.
const BACKLOG: i32 = 1024;
/// Where the listener's descriptor may begin: the first place that the limit on open files allows.
const LISTENER_DESCRIPTORS: [i32; 3] = [65_000, 4_000, 1_000];
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
const KEEPALIVE_PROBES: u32 = 3;
/// The user timeout overrides the number of probes, so it is what they come to.
const USER_TIMEOUT: Duration = Duration::from_secs(17);

/// The listeners, and the registry that all sockets are put in.
#[derive(Debug)]
pub struct TcpDriver {
    registry: Registry,
    listener: TcpListener,
    side: Option<TcpListener>,
}

/// A listening socket that is not registered with a poll yet.
#[derive(Debug)]
pub struct Port(socket2::Socket);

impl Port {
    /// Listens on `address`.
    ///
    /// # Errors
    /// The address is taken (`AddrInUse`) or is not this machine's (`AddrNotAvailable`), or may
    /// not be used (`PermissionDenied`).
    pub fn take(address: SocketAddr) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        // A restarted node takes its port back though old connections still linger on it.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(Self(socket))
    }

    /// Returns a second descriptor for the same socket.
    ///
    /// # Errors
    /// The process cannot open another file.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Accepts a connection without registering it with a poll.
    ///
    /// # Errors
    /// `WouldBlock` if no connection is waiting.
    pub fn accept(&self) -> io::Result<TcpSocket> {
        let (socket, _) = self.0.accept()?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        Ok(std::net::TcpStream::from(socket).into())
    }
}

impl AsFd for Port {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl TcpDriver {
    /// Registers the main listener.
    ///
    /// # Errors
    /// The poll rejects the registration.
    pub fn listen(registry: Registry, Port(socket): Port) -> io::Result<Self> {
        let above = above_connections(&socket).map_or(socket, socket2::Socket::from);
        let mut listener = TcpListener::from_std(above.into());
        registry.register(&mut listener, LISTENER, Interest::READABLE)?;
        Ok(Self { registry, listener, side: None })
    }

    /// Registers the listener of `--http`.
    ///
    /// # Errors
    /// As [`TcpDriver::listen`].
    pub fn listen_for_http(&mut self, Port(socket): Port) -> io::Result<()> {
        let mut listener = TcpListener::from_std(socket.into());
        self.registry.register(&mut listener, HTTP_LISTENER, Interest::READABLE)?;
        self.side = Some(listener);
        Ok(())
    }
}

/// The same file under a descriptor above those of connections, if there may be one.
///
/// Linux closes what a killed process had open from the highest descriptor down. Were the listener the last of
/// them, the other nodes would lose their links first and redial at once; and a dial that meets a listener in the
/// moment of its end is dropped without a word, and repeated by the system only after a second. Closed first, it
/// refuses them, by which they know that the process is dead.
pub fn above_connections(file: impl AsFd) -> Option<OwnedFd> {
    LISTENER_DESCRIPTORS.iter().find_map(|least| rustix::io::fcntl_dupfd_cloexec(&file, *least).ok())
}

/// A TCP connection.
#[derive(Debug)]
pub struct TcpSocket {
    stream: TcpStream,
}

impl TcpSocket {
    /// Begins to dial. Events follow under `token`.
    ///
    /// # Errors
    /// The attempt may fail at once, with the same meaning as later.
    pub fn connect(registry: &Registry, token: Token, address: SocketAddr) -> io::Result<Self> {
        Self::register(registry, token, TcpStream::connect(address)?)
    }

    fn register(registry: &Registry, token: Token, mut stream: TcpStream) -> io::Result<Self> {
        let options = SockRef::from(&stream);
        options.set_tcp_nodelay(true)?;
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_PROBES);
        options.set_tcp_keepalive(&keepalive)?;
        options.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        Ok(Self { stream })
    }
}

/// One that is connected and does not block.
impl From<std::net::TcpStream> for TcpSocket {
    fn from(stream: std::net::TcpStream) -> Self {
        Self { stream: TcpStream::from_std(stream) }
    }
}

impl AsFd for TcpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Socket for TcpSocket {
    type Driver = TcpDriver;

    fn dial(driver: &mut TcpDriver, id: ConnectionId, address: SocketAddr) -> io::Result<Self> {
        Self::connect(&driver.registry, token(id), address)
    }

    fn accept(driver: &mut TcpDriver, listener_kind: ListenerKind, id: ConnectionId) -> io::Result<Self> {
        let listener = match listener_kind {
            ListenerKind::Main => &driver.listener,
            ListenerKind::Http => driver.side.as_ref().ok_or(io::ErrorKind::WouldBlock)?,
        };
        let (stream, _) = listener.accept()?;
        Self::register(&driver.registry, token(id), stream)
    }

    fn finish_connect(&mut self) -> io::Result<bool> {
        finish_connect(&self.stream)
    }

    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        SockRef::from(&self.stream).set_tcp_user_timeout(Some(timeout))
    }

    fn is_at_loopback(&self) -> bool {
        self.stream.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }
}

fn token(id: ConnectionId) -> Token {
    Token(id.to_u64() as usize)
}

/// Whether a dialled socket is connected by now. "Writable" also comes when the connect failed, and may come
/// early, so two questions are asked, as mio's documentation of `TcpStream::connect` has it.
///
/// A dial to a port of this machine where nobody listens can connect to itself, if the system chooses that port as
/// its source. Such a dial is refused, and its socket is closed without a TIME-WAIT: that would hold the port for a
/// minute against the node that belongs there.
///
/// # Errors
/// Why it never will be connected.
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
        Err(error) => Err(error),
    }
}

/// What mio's event says.
#[must_use]
pub fn readiness(event: &Event) -> Readiness {
    Readiness {
        readable: event.is_readable() || event.is_read_closed() || event.is_error(),
        writable: event.is_writable() || event.is_write_closed() || event.is_error(),
        read_closed: event.is_read_closed(),
        write_closed: event.is_write_closed() || event.is_error(),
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
        let mut addresses = (first..30_000).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        addresses.find(is_free).expect("a free port")
    }

    fn free_address() -> SocketAddr {
        address_where(|address| StdListener::bind(address).is_ok())
    }

    /// A socket that listens to nobody, and whose address no other test can take meanwhile.
    fn bound() -> (socket2::Socket, SocketAddr) {
        let socket = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        // Not every address that a listener finds free: connections that have ended there keep others out for a minute.
        let address = address_where(|address| socket.bind(&(*address).into()).is_ok());
        (socket, address)
    }

    /// A listener with its poll, and the streams that events are for.
    struct Loop {
        poll: Poll,
        driver: TcpDriver,
        streams: Slab<Stream<TcpSocket>>,
        address: SocketAddr,
    }

    impl Loop {
        /// Between the probe of a port and its use another test may take it: then the next one.
        fn new() -> Self {
            for _ in 0..20 {
                let poll = Poll::new().unwrap();
                let address = free_address();
                let registry = poll.registry().try_clone().unwrap();
                if let Ok(driver) = Port::take(address).and_then(|port| TcpDriver::listen(registry, port)) {
                    return Self { poll, driver, streams: Slab::new(), address };
                }
            }
            panic!("no free port");
        }

        fn next_id(&self) -> ConnectionId {
            ConnectionId { generation: 0, slot: self.streams.vacant_key() as u32 }
        }

        /// Waits for events until `done`; the listener's are left to the caller.
        fn wait(&mut self, mut done: impl FnMut(&mut Self) -> bool) {
            let mut events = Events::with_capacity(16);
            while !done(self) {
                self.poll.poll(&mut events, Some(TIMEOUT)).unwrap();
                assert!(!events.is_empty(), "nothing happened");
                for event in events.iter().filter(|event| event.token() != LISTENER) {
                    let id = ConnectionId::from_u64(event.token().0 as u64);
                    if let Some(stream) = self.streams.get_mut(id.slot as usize) {
                        stream.on_event(readiness(event));
                    }
                }
            }
        }

        /// The place of a stream that was accepted.
        fn accept(&mut self) -> usize {
            let mut place = None;
            self.wait(|this| {
                let id = this.next_id();
                let socket = TcpSocket::accept(&mut this.driver, ListenerKind::Main, id);
                place = socket.ok().map(|socket| this.streams.insert(Stream::connected(socket)));
                place.is_some()
            });
            place.unwrap()
        }

        /// The same of one that was dialled.
        fn dial(&mut self, address: SocketAddr) -> io::Result<usize> {
            let id = self.next_id();
            let socket = TcpSocket::dial(&mut self.driver, id, address)?;
            let place = self.streams.insert(Stream::dialled(socket));
            let mut end = Ok(false);
            self.wait(|this| {
                end = this.streams[place].finish_connect();
                !matches!(end, Ok(false))
            });
            end.map(|_| place)
        }

        /// Reads until the stream ends; why.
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
    fn bytes_through_a_real_socket_arrive_whole_and_before_the_end() {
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
    fn sockets_send_at_once_and_notice_a_machine_that_vanished() {
        let mut this = Loop::new();
        let id = this.next_id();
        let dialled = TcpSocket::dial(&mut this.driver, id, this.address).unwrap();
        let accepted = this.accept();
        let accepted = this.streams[accepted].socket();
        for stream in [&dialled.stream, &accepted.stream] {
            let options = SockRef::from(stream);
            assert!(options.tcp_nodelay().unwrap() && options.keepalive().unwrap());
            assert_eq!(options.tcp_user_timeout().unwrap(), Some(USER_TIMEOUT));
        }
        for socket in [&dialled, accepted] {
            socket.set_user_timeout(Duration::from_secs(2)).unwrap();
            let timeout = SockRef::from(&socket.stream).tcp_user_timeout().unwrap();
            assert_eq!(timeout, Some(Duration::from_secs(2)));
        }
    }

    #[test]
    fn dial_to_a_port_where_nobody_listens_is_refused() {
        let mut this = Loop::new();
        let (_nobody, address) = bound();
        assert_eq!(this.dial(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    #[test]
    fn reset_by_the_other_end_is_an_error_and_not_the_end_of_the_stream() {
        let mut this = Loop::new();
        let client = StdStream::connect(this.address).unwrap();
        let accepted = this.accept();
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        assert_eq!(this.read_to_the_end(accepted).kind(), ErrorKind::ConnectionReset);
    }

    #[test]
    fn accept_with_nobody_waiting_would_block() {
        let mut this = Loop::new();
        let id = this.next_id();
        let error = TcpSocket::accept(&mut this.driver, ListenerKind::Main, id).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
    }

    #[test]
    fn address_that_is_taken_says_so() {
        let this = Loop::new();
        assert_eq!(Port::take(this.address).unwrap_err().kind(), ErrorKind::AddrInUse);
    }

    #[test]
    fn dial_that_reached_itself_is_refused_and_leaves_its_port_free() {
        let (socket, address) = bound();
        socket.connect(&address.into()).unwrap();
        assert_eq!(finish_connect(&socket).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(Port::take(address).unwrap_err().kind(), ErrorKind::AddrInUse, "it is still open");
        drop(socket);
        Port::take(address).unwrap();
    }
}
