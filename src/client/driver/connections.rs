//! The connections of a blocking client: how they are dialled, and the poll on which its caller's thread waits.
//!
//! Names are resolved by a call that may take its time, so each dial has a thread, for as long as it
//! lasts. Dials to the same name [share one lookup](super::lookups). All the rest happens on the caller's own thread, since another one
//! that reads would cost every answer a switch between the two.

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

/// Bytes that are read at once.
const READ_BYTES: usize = 64 << 10;
/// The system's clock could not hold the longest timeout.
const LONGEST_WAIT: Duration = Duration::from_secs(3_600);
/// How long one address of a name that has several may keep us from the next.
const ADDRESS_LIMIT: Duration = Duration::from_millis(250);

/// Shared by all clients in the process, because a lookup can outlive the client that started it.
static LOOKUPS: Lookups = Lookups::new();

/// What is new on a connection.
#[derive(Debug)]
pub(in crate::client) enum ConnectionEvent {
    /// What was unsent was tried again: see [`NodeConnection::flush`].
    Flushed(Result<bool, Vec<u64>>),
    /// The node said something.
    Frame(ServerFrame),
    /// It is about to: some bytes have arrived.
    Progress,
    /// The dial failed or the connection is over. Always the last, and to be followed
    /// by [`NodeConnections::close`].
    Lost(LastError),
}

/// What came of a dial.
type Dialled = (LinkId, io::Result<NodeConnection<TcpSocket>>);

/// Invariant: whoever was dialled stands in `connections` until it is closed, with `None` while the dial
/// lasts.
#[derive(Debug)]
pub(in crate::client) struct NodeConnections {
    connections: BTreeMap<LinkId, Option<NodeConnection<TcpSocket>>>,
    dials: Receiver<Dialled>,
    reports: Sender<Dialled>,
    /// Readable when a dial has ended.
    wake_receiver: UnixStream,
    /// Where those that dial ring it.
    wake_sender: UnixStream,
    buffer: Vec<u8>,
    /// Who this client is, where nodes speak TLS.
    pub(in crate::client) tls: Option<Credential>,
}

impl NodeConnections {
    /// # Errors
    /// This process may not open anything more.
    pub(in crate::client) fn new(tls: Option<Credential>) -> io::Result<Self> {
        let (reports, dials) = mpsc::channel();
        let (wake_receiver, wake_sender) = UnixStream::pair()?;
        wake_receiver.set_nonblocking(true)?;
        wake_sender.set_nonblocking(true)?;
        let (connections, buffer) = (BTreeMap::new(), vec![0; READ_BYTES]);
        Ok(Self { connections, dials, reports, wake_receiver, wake_sender, buffer, tls })
    }

    /// Begins to dial.
    ///
    /// # Errors
    /// There is nothing to dial with: no thread, or no descriptor.
    pub(in crate::client) fn dial(&mut self, link: LinkId, address: String) -> io::Result<()> {
        let (mut wake_sender, reports) = (self.wake_sender.try_clone()?, self.reports.clone());
        dial(address, self.tls.clone(), move |result| {
            // If the client is gone, nobody wants to know; if the rope takes no more, the bell rings already.
            let _ = reports.send((link, result));
            let _ = wake_sender.write(&[1]);
        })?;
        self.connections.insert(link, None);
        Ok(())
    }

    /// Closes a connection, or forgets its dial. Gives the requests that were not written whole.
    pub(in crate::client) fn close(&mut self, link: LinkId) -> Vec<u64> {
        let connection = self.connections.remove(&link).flatten();
        connection.map_or_else(Vec::new, NodeConnection::into_unsent)
    }

    /// A connection that is not being dialled any more.
    pub(in crate::client) fn get_mut(&mut self, link: LinkId) -> Option<&mut NodeConnection<TcpSocket>> {
        self.connections.get_mut(&link)?.as_mut()
    }

    /// Waits for news, for so long at most.
    ///
    /// Not all is read, however much there is: a node that never stops talking must not keep the session
    /// from noticing its deadline.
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

    /// Waits until connections have something to read, or take what is unsent: which.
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
        let timeout = Timespec::try_from(timeout).expect("an hour is no time");
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("the poll is broken: {error}"),
        }
        if polled.last().is_some_and(|wake_receiver| !wake_receiver.revents().is_empty()) {
            let _ = (&self.wake_receiver).read(&mut [0; 16]); // it is silent again, or rings once more
        }
        let has_news = |place: usize| !polled[place].revents().is_empty() || open[place].is_write_closed();
        (0..links.len()).filter(|place| has_news(*place)).map(|place| links[place]).collect()
    }
}

/// Writes what is unsent, and reads once.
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
        report(ConnectionEvent::Flushed(connection.flush())); // the next step of a handshake, and what waited for its end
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

/// Dials a `HOST:PORT` on a thread of its own, which says hello there and hands on what came of it.
///
/// # Errors
/// There is no thread to dial with.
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

/// Tries every address of a name in turn. All together they have [`DIAL_LIMIT`], so that one at which
/// nobody answers does not hide the next.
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

/// Says hello, and waits until something comes back: for a process that stands still the system goes on taking
/// connections. Nodes do not wait for a hello long, and this client's caller may be between two calls.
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
    let _ = connection.flush(); // if the stream has broken already, whoever reads it learns that
    let left = limit.saturating_sub(clock.now().since(Instant::ZERO));
    let left = Timespec::try_from(left).expect("a second is no time");
    match poll(&mut [PollFd::new(connection.stream.socket(), PollFlags::IN)], Some(&left)) {
        Ok(0) => Err(ErrorKind::TimedOut.into()),
        Ok(_) | Err(Errno::INTR) => Ok(connection), // a signal is no reason to leave the node
        Err(error) => Err(error.into()),
    }
}

/// How long to wait at each of so many addresses; the last one has all that is left.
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

    /// Binds to a port that is free, below those from which dials come.
    fn bind<T>(bind: impl FnMut(SocketAddr) -> io::Result<T>) -> T {
        let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
        let addresses = (first..30_000).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        addresses.map(bind).find_map(Result::ok).expect("a free port")
    }

    /// A port on which dials get no answer at all: its queue of connections is full. The sockets keep
    /// it so.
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
    fn dial_that_nobody_looks_after_says_hello() {
        let listener = bind(TcpListener::bind);
        dial(listener.local_addr().unwrap().to_string(), None, drop).unwrap();
        let hello = super::super::connection::hello();
        let mut heard = vec![0; hello.as_slice().len()];
        listener.accept().unwrap().0.read_exact(&mut heard).unwrap();
        assert_eq!(heard, hello.as_slice());
    }

    #[test]
    fn address_at_which_nobody_answers_does_not_hide_the_next_of_the_name() {
        let (hole, stopped, listener) = (black_hole(), bind(TcpListener::bind), bind(TcpListener::bind));
        let (stopped, live) = (stopped.local_addr().unwrap(), listener.local_addr().unwrap());
        thread::spawn(move || {
            let connected = |stream: io::Result<TcpStream>| {
                let mut stream = stream.unwrap();
                stream.write_all(b"welcome").unwrap();
                stream
            };
            listener.incoming().map(connected).collect::<Vec<_>>() // all stay open
        });
        for addresses in
            [vec![hole.2, live], vec![stopped, live], vec![hole.2, stopped, hole.2, live], vec![live, hole.2]]
        {
            let connection = connect_to_one_of(&addresses, None).expect("one of them answers");
            assert_eq!(connection.stream.socket().peer_address(), Some(live));
        }
        let unused = connect_to_one_of(&[hole.2, stopped], None).expect_err("nobody answers");
        assert_eq!(unused.kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn addresses_of_a_name_have_all_together_as_long_as_a_dial_is_waited_for() {
        for count in 1..50 {
            assert_eq!(shares(count).sum::<Duration>(), DIAL_LIMIT, "{count} addresses");
            assert!(shares(count).all(|share| !share.is_zero()), "one of {count} is never tried");
        }
    }
}
