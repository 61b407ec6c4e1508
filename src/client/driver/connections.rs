//! Dials the blocking client's connections, and polls them on the caller's thread.
//!
//! Resolving a host name can block, so each dial runs on a short-lived thread. Dials to the same name [share
//! one lookup](super::lookups). Everything else runs on the caller's thread, because a separate reader thread
//! would add a context switch to every response.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::connection::{NodeConnection, ServerFrame};
use super::lookups::Lookups;
use crate::client::core::{DIAL_LIMIT, LastError, LinkId};
use crate::net::{Readiness, Stream, TcpSocket, finish_connect, resolve};
use crate::time::{Clock, Duration, Instant};
use crate::tls::Credential;

/// The size of the read buffer.
const READ_BYTES: usize = 64 << 10;
/// The limit on a single poll timeout, because a very long one would overflow the system's time type.
const LONGEST_WAIT: Duration = Duration::from_secs(3_600);
/// The time limit for one address of a host name, when more addresses remain to be tried.
const ADDRESS_LIMIT: Duration = Duration::from_millis(250);

/// The host name lookups in progress. All clients in the process share them, because a lookup can outlive the
/// client that started it.
static LOOKUPS: Lookups = Lookups::new();

/// An event on a connection.
#[derive(Debug)]
pub(in crate::client) enum ConnectionEvent {
    /// Buffered output was flushed. Holds the result of [`Connection::flush`].
    Flushed(Result<bool, Vec<u64>>),
    /// A complete message arrived from the node.
    Frame(ServerFrame),
    /// Part of a message arrived.
    Progress,
    /// The dial failed or the connection was lost. This is always the last event, and the caller must then
    /// call [`NodeConnections::close`].
    Lost(LastError),
}

/// The result of a dial, as sent by its thread.
type Dialled = (LinkId, io::Result<NodeConnection<TcpSocket>>);

/// The blocking client's open connections and pending dials.
///
/// Invariant: every dialled link stays in `connections` until it is closed. Its value is `None` while the
/// dial is in progress.
#[derive(Debug)]
pub(in crate::client) struct NodeConnections {
    connections: BTreeMap<LinkId, Option<NodeConnection<TcpSocket>>>,
    dials: Receiver<Dialled>,
    reports: Sender<Dialled>,
    /// The read end of the socket pair that wakes the polling thread. It becomes readable when a dial
    /// finishes.
    wake_receiver: UnixStream,
    /// The write end of the socket pair that wakes the polling thread. A dial thread writes one byte to it
    /// when it finishes.
    wake_sender: UnixStream,
    buffer: Vec<u8>,
    /// The key and certificate for new connections, or `None` for plain TCP.
    pub(in crate::client) tls: Option<Credential>,
}

impl NodeConnections {
    /// Creates an empty set of connections.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub(in crate::client) fn new(tls: Option<Credential>) -> io::Result<Self> {
        let (reports, dials) = mpsc::channel();
        let (wake_receiver, wake_sender) = UnixStream::pair()?;
        wake_receiver.set_nonblocking(true)?;
        wake_sender.set_nonblocking(true)?;
        let (connections, buffer) = (BTreeMap::new(), vec![0; READ_BYTES]);
        Ok(Self { connections, dials, reports, wake_receiver, wake_sender, buffer, tls })
    }

    /// Starts dialling `address` on a new thread.
    ///
    /// # Errors
    /// Fails if no thread or file descriptor is available.
    pub(in crate::client) fn dial(&mut self, link: LinkId, address: String) -> io::Result<()> {
        let (mut wake_sender, reports) = (self.wake_sender.try_clone()?, self.reports.clone());
        dial(address, self.tls.clone(), move |result| {
            // Both errors can be ignored: either the client was dropped, or the waker's socket is full and a
            // wake-up is already pending.
            let _ = reports.send((link, result));
            let _ = wake_sender.write(&[1]);
        })?;
        self.connections.insert(link, None);
        Ok(())
    }

    /// Closes a connection or abandons its dial. Returns the ids of the requests that were not completely
    /// written.
    pub(in crate::client) fn close(&mut self, link: LinkId) -> Vec<u64> {
        let connection = self.connections.remove(&link).flatten();
        connection.map_or_else(Vec::new, NodeConnection::into_unsent)
    }

    /// Returns the connection for `link`, or `None` if it is closed or still being dialled.
    pub(in crate::client) fn get_mut(&mut self, link: LinkId) -> Option<&mut NodeConnection<TcpSocket>> {
        self.connections.get_mut(&link)?.as_mut()
    }

    /// Waits until there are events or the timeout expires, and returns the events.
    ///
    /// Reads each connection only once, so a node that never stops sending cannot keep the session from
    /// noticing its deadline.
    pub(in crate::client) fn wait(&mut self, timeout: Duration) -> Vec<(LinkId, ConnectionEvent)> {
        let mut news = Vec::new();
        for link in self.ready(timeout) {
            let Some(Some(connection)) = self.connections.get_mut(&link) else { continue };
            take_in(connection, &mut self.buffer, |what| news.push((link, what)));
        }
        while let Ok((link, result)) = self.dials.try_recv() {
            let Some(connection) = self.connections.get_mut(&link) else { continue };
            match result {
                Ok(dialled) => *connection = Some(dialled),
                Err(error) => news.push((link, ConnectionEvent::Lost((&error).into()))),
            }
        }
        news
    }

    /// Polls the sockets, and returns the links that are readable or can accept buffered output.
    fn ready(&self, timeout: Duration) -> Vec<LinkId> {
        let open = self.connections.iter().filter_map(|(link, open)| Some((*link, &open.as_ref()?.stream)));
        let (links, open): (Vec<_>, Vec<_>) = open.unzip();
        let wishes = |stream: &Stream<TcpSocket>| match stream.has_output() {
            false => PollFlags::IN,
            true => PollFlags::IN | PollFlags::OUT,
        };
        let sockets = open.iter().map(|stream| PollFd::new(stream.socket(), wishes(stream)));
        let mut polled: Vec<PollFd<'_>> = sockets.collect();
        polled.push(PollFd::new(&self.wake_receiver, PollFlags::IN));
        let is_over = open.iter().any(|stream| stream.is_write_closed());
        let timeout = if is_over { Duration::ZERO } else { timeout.min(LONGEST_WAIT) };
        let timeout = Timespec::try_from(timeout).expect("one hour fits in a Timespec");
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("poll failed: {error}"),
        }
        if polled.last().is_some_and(|wake_receiver| !wake_receiver.revents().is_empty()) {
            // Drain the waker. Any bytes left over only cause one more wake-up.
            let _ = (&self.wake_receiver).read(&mut [0; 16]);
        }
        let has_news = |place: usize| !polled[place].revents().is_empty() || open[place].is_write_closed();
        (0..links.len()).filter(|place| has_news(*place)).map(|place| links[place]).collect()
    }
}

/// Flushes buffered output, reads once, and reports the resulting events.
fn take_in(
    connection: &mut NodeConnection<TcpSocket>,
    buffer: &mut [u8],
    mut report: impl FnMut(ConnectionEvent),
) {
    connection.stream.on_event(Readiness { readable: true, writable: true, ..Readiness::default() });
    if connection.stream.has_output() {
        report(ConnectionEvent::Flushed(connection.flush()));
    }
    let read = connection.stream.read(buffer);
    if connection.stream.has_output() {
        // Flush again: the read may have produced TLS handshake output, or completed the handshake that
        // queued requests were waiting for.
        report(ConnectionEvent::Flushed(connection.flush()));
    }
    let over = loop {
        match connection.next_said() {
            Ok(Some(said)) => report(ConnectionEvent::Frame(said)),
            Ok(None) => break read,
            Err(error) => break Err(error),
        }
    };
    match over {
        Ok(1..) if connection.stream.arriving() > 0 => report(ConnectionEvent::Progress),
        Ok(_) => {}
        Err(error) => report(ConnectionEvent::Lost((&error).into())),
    }
}

/// Dials a `HOST:PORT` on a new thread, which sends the client hello and passes the result to the callback.
///
/// # Errors
/// Fails if the thread cannot be spawned.
fn dial(
    address: String,
    tls: Option<Credential>,
    deliver: impl FnOnce(io::Result<NodeConnection<TcpSocket>>) + Send + 'static,
) -> io::Result<()> {
    let dial = move || deliver(connect(&address, tls.as_ref()));
    thread::Builder::new().name("kv-client-dial".to_owned()).spawn(dial)?;
    Ok(())
}

fn connect(name: &str, tls: Option<&Credential>) -> io::Result<NodeConnection<TcpSocket>> {
    let unresolved =
        |cause: io::Error| io::Error::new(cause.kind(), format!("the name cannot be resolved: {cause}"));
    connect_to_one_of(&LOOKUPS.resolve(name, DIAL_LIMIT, resolve).map_err(unresolved)?, tls)
}

/// Tries each address in order. The addresses share [`DIAL_LIMIT`], so an unresponsive one cannot use up the
/// time for the rest.
fn connect_to_one_of(
    addresses: &[SocketAddr],
    tls: Option<&Credential>,
) -> io::Result<NodeConnection<TcpSocket>> {
    let mut connected = Err(io::Error::other("the name has no address"));
    for (address, limit) in addresses.iter().zip(shares(addresses.len())) {
        connected = connect_to(address, limit, tls);
        if connected.is_ok() {
            break;
        }
    }
    connected
}

/// Connects, sends the client hello, and waits until the node sends something back.
///
/// The wait is needed because the kernel accepts connections even for a stopped process. The dial thread
/// sends the hello because nodes do not wait long for it, and the client's thread does no I/O between two
/// calls.
fn connect_to(
    address: &SocketAddr,
    limit: Duration,
    tls: Option<&Credential>,
) -> io::Result<NodeConnection<TcpSocket>> {
    let clock = Clock::start();
    let stream = TcpStream::connect_timeout(address, limit)?;
    finish_connect(&stream)?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    let mut stream = Stream::connected(stream.into());
    tls.map_or(Ok(()), |tls| stream.secure(tls.dial()))?;
    let mut connection = NodeConnection::new(stream);
    let _ = connection.flush(); // If the stream is already broken, the next read reports it.
    let left = limit.saturating_sub(clock.now().since(Instant::ZERO));
    let left = Timespec::try_from(left).expect("the dial timeout fits in a Timespec");
    match poll(&mut [PollFd::new(connection.stream.socket(), PollFlags::IN)], Some(&left)) {
        Ok(0) => Err(ErrorKind::TimedOut.into()),
        Ok(_) | Err(Errno::INTR) => Ok(connection), // An interrupted poll is no reason to abandon the node.
        Err(error) => Err(error.into()),
    }
}

/// Splits the dial timeout among `count` addresses. The last address gets all the remaining time.
fn shares(count: usize) -> impl Iterator<Item = Duration> {
    let mut left = DIAL_LIMIT;
    (0..count).map(move |tried| {
        let untried = u32::try_from(count - tried).unwrap_or(u32::MAX);
        let share = if untried == 1 { left } else { (left / untried).min(ADDRESS_LIMIT) };
        left -= share;
        share
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use socket2::{Domain, Socket, Type};

    use super::*;
    use crate::net::Socket as _;

    /// Binds to a free port below the ephemeral range that outgoing connections use.
    fn bind<T>(bind: impl FnMut(SocketAddr) -> io::Result<T>) -> T {
        let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
        let addresses = (first..30_000).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        addresses.map(bind).find_map(Result::ok).expect("a free port")
    }

    /// Returns a listener that never responds to dials because its accept queue is full, the sockets that
    /// fill the queue, and its address.
    fn black_hole() -> (Socket, Vec<Socket>, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        bind(|address| socket.bind(&address.into()));
        socket.listen(0).unwrap();
        let address = socket.local_addr().unwrap();
        let dial = || {
            let dialler = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            dialler.set_nonblocking(true).unwrap();
            let _ = dialler.connect(&address);
            dialler
        };
        let fillers = (0..8).map(|_| dial()).collect();
        (socket, fillers, address.as_socket().unwrap())
    }

    #[test]
    fn dial_thread_sends_the_hello_without_polling() {
        let listener = bind(TcpListener::bind);
        dial(listener.local_addr().unwrap().to_string(), None, drop).unwrap();
        let hello = super::super::connection::hello();
        let mut heard = vec![0; hello.as_slice().len()];
        listener.accept().unwrap().0.read_exact(&mut heard).unwrap();
        assert_eq!(heard, hello.as_slice());
    }

    #[test]
    fn unresponsive_address_does_not_block_the_next_one() {
        let (hole, stopped, listener) = (black_hole(), bind(TcpListener::bind), bind(TcpListener::bind));
        let (stopped, live) = (stopped.local_addr().unwrap(), listener.local_addr().unwrap());
        thread::spawn(move || {
            let connected = |stream: io::Result<TcpStream>| {
                let mut stream = stream.unwrap();
                stream.write_all(b"welcome").unwrap();
                stream
            };
            listener.incoming().map(connected).collect::<Vec<_>>() // Keep all connections open.
        });
        for addresses in
            [vec![hole.2, live], vec![stopped, live], vec![hole.2, stopped, hole.2, live], vec![live, hole.2]]
        {
            let connection = connect_to_one_of(&addresses, None).expect("one of the addresses responds");
            assert_eq!(connection.stream.socket().peer_address(), Some(live));
        }
        let unused = connect_to_one_of(&[hole.2, stopped], None).expect_err("no address responds");
        assert_eq!(unused.kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn address_timeouts_add_up_to_the_dial_timeout() {
        for count in 1..50 {
            assert_eq!(shares(count).sum::<Duration>(), DIAL_LIMIT, "{count} addresses");
            assert!(shares(count).all(|share| !share.is_zero()), "one of {count} is never tried");
        }
    }
}
