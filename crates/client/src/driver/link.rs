//! One link to a node: resolves its name, tries its addresses in order, and then carries its
//! messages.
//!
//! Resolving a host name can block, so it runs on a short-lived thread. Dials to the same name
//! share one lookup. Nothing else blocks.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::sync::{Arc, OnceLock};

use kvstore_core::time::{Duration, Instant};
use kvstore_net::{ProcessResolver, Readiness, Socket, Stream};
use kvstore_tls::Credential;
use mio::Token;
use mio::net::UnixStream;

use super::Registration;
use super::connection::{NodeConnection, ServerFrame};

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;
/// How long one address of a host name may take to connect, and then to respond, before the next is
/// tried. It may only be distant, so it is tried again after the others.
const ADDRESS_LIMIT: Duration = Duration::from_millis(250);
/// The time limit of the second try of an address, which allows for the longest round trip that a
/// node supports.
const SECOND_LIMIT: Duration = Duration::from_secs(2);

/// The host name lookups in progress. All clients in the process share them, because a lookup can
/// outlive the client that started it.
static NAMES: ProcessResolver = ProcessResolver::new("kv-client-");

thread_local! {
    /// The read buffer. All `Driver`s on a thread share it, because a benchmark has thousands of
    /// them.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// Something that happened on a link.
#[derive(Debug)]
pub(super) enum LinkEvent {
    /// A complete message arrived from the node.
    Frame(ServerFrame),
    /// The connection has made progress. `Some` holds the request id of a message that has partly
    /// arrived. `None` means that output was written after the connection had been full, or that
    /// the dial has completed a step.
    Progress(Option<u64>),
    /// The request with this id was not completely written, and never will be.
    NotSent(u64),
}

/// Opens links, and registers their sockets with the poll.
#[derive(Debug)]
pub(super) struct Dialler {
    registration: Registration,
    /// The number of tokens assigned so far.
    tokens: u32,
    /// The key and certificate for new connections, or `None` for plain TCP.
    pub(super) tls: Option<Credential>,
    /// A `HOST:PORT`, and the address to dial in its place.
    pub(super) known_address: Option<(String, SocketAddr)>,
}

/// A dial, or the connection that it opened. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Link {
    /// The dialled `HOST:PORT`. The node's certificate must be valid for this host, whichever
    /// address it resolves to.
    name: String,
    pub(super) token: Token,
    /// Whether a poll event has arrived since the link was last advanced.
    has_event: bool,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Resolving(Arc<Lookup>),
    Open(Box<Open>),
}

/// A dial's share of a lookup. The lookup's thread refers to it weakly, so that an abandoned dial
/// closes its descriptors immediately.
#[derive(Debug)]
struct Lookup {
    /// The addresses, or the kind and the text of an error.
    found: OnceLock<Result<Vec<SocketAddr>, (ErrorKind, String)>>,
    /// Shutting down this socket causes a poll event on `_registered`.
    signal: UnixStream,
    _registered: UnixStream,
}

/// A socket that is connecting or connected.
#[derive(Debug)]
struct Open {
    connection: NodeConnection<Box<dyn Socket + Send>>,
    /// The name's remaining addresses, each with its time limit. They are kept until the node sends
    /// something, because the kernel accepts connections even for a stopped process.
    untried: VecDeque<(SocketAddr, Duration)>,
    /// The current address, and its time limit for each step.
    address: SocketAddr,
    limit: Duration,
    /// When to try the next address, if there is one.
    give_up_at: Instant,
}

/// Returns the addresses at which this machine reaches its own `listener`.
fn addresses_of(listener: SocketAddr) -> Vec<SocketAddr> {
    let [v4, v6] = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]
        .map(|ip| SocketAddr::new(ip, listener.port()));
    match listener.ip() {
        ip if !ip.is_unspecified() => vec![listener],
        IpAddr::V4(_) => vec![v4],
        // Many containers can listen on `[::]`, but have no IPv6 loopback address.
        IpAddr::V6(_) => vec![v6, v4],
    }
}

impl Dialler {
    pub(super) fn new(registration: Registration, tls: Option<Credential>) -> Self {
        Self { registration, tokens: 0, tls, known_address: None }
    }

    /// Starts dialling a `HOST:PORT`.
    pub(super) fn dial(&mut self, name: String, now: Instant) -> io::Result<Link> {
        let known = self.known_address.as_ref().filter(|(known, _)| *known == name);
        if let Some((_, listener)) = known {
            let tries = first_tries(&addresses_of(*listener));
            return self.connect(name, tries, now);
        }
        if let Ok(address) = name.parse() {
            return self.connect(name, first_tries(&[address]), now);
        }
        let token = self.take_token();
        let (mut registered, signal) = UnixStream::pair()?;
        self.registration.registry.register_lookup(token, &mut registered)?;
        let lookup = Arc::new(Lookup { found: OnceLock::new(), signal, _registered: registered });
        let waiting = Arc::downgrade(&lookup);
        NAMES.get().look_up(&name, move |found| {
            let Some(lookup) = waiting.upgrade() else { return };
            let found = found.as_ref().cloned().map_err(|error| (error.kind(), error.to_string()));
            lookup.found.get_or_init(|| found);
            // This fails only if the socket is not connected, but the lookup holds both ends.
            _ = lookup.signal.shutdown(Shutdown::Write);
        })?;
        Ok(Link { name, token, has_event: false, stage: Stage::Resolving(lookup) })
    }

    /// Starts trying the addresses in order. An unresponsive one delays the rest by its time limit.
    fn connect(
        &mut self,
        name: String,
        mut untried: VecDeque<(SocketAddr, Duration)>,
        now: Instant,
    ) -> io::Result<Link> {
        let mut last_error = None;
        while let Some((address, limit)) = untried.pop_front() {
            let token = self.take_token();
            match self.registration.registry.connect(token, address) {
                Ok(socket) => {
                    let connection = NodeConnection::new(Stream::dialled(socket));
                    let give_up_at = now + limit;
                    let open = Open { connection, untried, address, limit, give_up_at };
                    let stage = Stage::Open(Box::new(open));
                    return Ok(Link { name, token, has_event: false, stage });
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| io::Error::other("the name has no address")))
    }

    fn take_token(&mut self) -> Token {
        self.tokens = self.tokens.wrapping_add(1);
        Token(self.registration.first_token.0 + self.tokens as usize)
    }
}

/// Returns `addresses`, each with the time limit of its first try.
fn first_tries(addresses: &[SocketAddr]) -> VecDeque<(SocketAddr, Duration)> {
    addresses.iter().map(|address| (*address, ADDRESS_LIMIT)).collect()
}

impl Link {
    pub(super) fn on_event(&mut self, readiness: Readiness) {
        self.has_event = true;
        if let Stage::Open(open) = &mut self.stage {
            open.connection.stream.on_event(readiness);
        }
    }

    /// Returns when the link must be advanced even without a poll event.
    pub(super) fn next_due(&self) -> Instant {
        let Stage::Open(open) = &self.stage else { return Instant::MAX };
        if open.has_input() {
            Instant::ZERO
        } else if open.untried.is_empty() {
            Instant::MAX
        } else {
            open.give_up_at
        }
    }

    /// Returns the connection, or `None` while the name is being resolved.
    pub(super) fn connection(&self) -> Option<&NodeConnection<Box<dyn Socket + Send>>> {
        if let Stage::Open(open) = &self.stage { Some(&open.connection) } else { None }
    }

    /// Returns the connection for writing, or `None` while the name is being resolved.
    pub(super) fn connection_mut(&mut self) -> Option<&mut NodeConnection<Box<dyn Socket + Send>>> {
        if let Stage::Open(open) = &mut self.stage { Some(&mut open.connection) } else { None }
    }

    /// Continues the dial or reads once, and reports the resulting events.
    ///
    /// # Errors
    /// Fails if the dial has failed or the connection is lost. The link must then be dropped.
    pub(super) fn advance(
        &mut self,
        dialler: &mut Dialler,
        now: Instant,
        mut report: impl FnMut(LinkEvent),
    ) -> io::Result<()> {
        if !std::mem::take(&mut self.has_event) && now < self.next_due() {
            return Ok(());
        }
        match &mut self.stage {
            Stage::Resolving(lookup) => {
                if let Some(found) = lookup.found.get() {
                    let unresolved = |(kind, cause): &(ErrorKind, String)| {
                        io::Error::new(*kind, format!("the name cannot be resolved: {cause}"))
                    };
                    let untried = first_tries(found.as_ref().map_err(unresolved)?);
                    *self = dialler.connect(self.name.clone(), untried, now)?;
                    report(LinkEvent::Progress(None));
                }
            }
            Stage::Open(open) => {
                let result = open.exchange(&self.name, dialler.tls.as_ref(), now, &mut report);
                if !open.untried.is_empty() && (result.is_err() || open.give_up_at <= now) {
                    let mut untried = std::mem::take(&mut open.untried);
                    if result.is_ok() && open.limit < SECOND_LIMIT {
                        untried.push_back((open.address, SECOND_LIMIT));
                    }
                    *self = dialler.connect(self.name.clone(), untried, now)?;
                    report(LinkEvent::Progress(None));
                } else if result.is_err() {
                    for request in open.connection.take_unsent() {
                        report(LinkEvent::NotSent(request));
                    }
                    return result;
                }
            }
        }
        Ok(())
    }
}

impl Open {
    /// Returns whether a read may return data, or the error that has broken the connection.
    fn has_input(&self) -> bool {
        let stream = &self.connection.stream;
        stream.is_readable() || stream.is_connected() && stream.is_write_closed()
    }

    /// Completes the connect, writes blocked output, and reads once.
    fn exchange(
        &mut self,
        name: &str,
        tls: Option<&Credential>,
        now: Instant,
        report: &mut impl FnMut(LinkEvent),
    ) -> io::Result<()> {
        let stream = &mut self.connection.stream;
        if !stream.is_connected() {
            if !stream.finish_connect()? {
                return Ok(());
            }
            self.give_up_at = now + self.limit;
            report(LinkEvent::Progress(None));
            // Start TLS only now: computing its hello is expensive, and would be wasted on a
            // refused dial.
            if let Some(credential) = tls {
                stream.secure(credential.dial(name)?)?;
            }
        }
        match self.connection.flush() {
            Ok(true) => report(LinkEvent::Progress(None)),
            Ok(false) => {}
            Err(requests) => {
                for request in requests {
                    report(LinkEvent::NotSent(request));
                }
            }
        }
        if !self.has_input() {
            return Ok(());
        }
        let read = BUFFER.with_borrow_mut(|buffer| self.connection.stream.read(buffer));
        // Once the node has sent anything, even a certificate that is rejected, the address is the
        // right one. Do not try the others.
        let is_rejected = read.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData);
        if is_rejected || matches!(read, Ok(1..)) {
            self.untried.clear();
        }
        while let Some(frame) = self.connection.next_said()? {
            report(LinkEvent::Frame(frame));
        }
        if read? == 0 {
            return Ok(());
        }
        if !self.connection.has_server_hello {
            report(LinkEvent::Progress(None));
        } else if self.connection.stream.arriving() > 0 {
            report(LinkEvent::Progress(Some(self.connection.arriving_id())));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::sync::Arc;
    use std::thread;

    use kvstore_core::time::Clock;
    use kvstore_net::readiness;
    use mio::{Events, Poll};
    use socket2::{Domain, Socket, Type};

    use super::*;

    /// Dials `addresses`, and returns the first bytes that one of them sends.
    fn first_response(addresses: &[SocketAddr]) -> Vec<u8> {
        let mut poll = Poll::new().unwrap();
        let mut events = Events::with_capacity(8);
        let clock = Clock::start();
        let registry = Arc::new(poll.registry().try_clone().unwrap());
        let mut dialler = Dialler::new(Registration { registry, first_token: Token(0) }, None);
        let mut link = dialler.connect(String::new(), first_tries(addresses), clock.now()).unwrap();
        loop {
            if let Stage::Open(open) = &link.stage
                && open.connection.stream.arriving() > 0
            {
                return open.connection.stream.input.to_vec();
            }
            let timeout = link.next_due().since(clock.now()).min(Duration::from_secs(60));
            poll.poll(&mut events, Some(timeout)).unwrap();
            events.iter().for_each(|event| link.on_event(readiness(event)));
            link.advance(&mut dialler, clock.now(), drop).unwrap();
        }
    }

    /// Binds to a free port below the ephemeral range that outgoing connections use.
    fn bind<T>(bind: impl FnMut(SocketAddr) -> io::Result<T>) -> T {
        let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
        let addresses = (first..30_000).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        addresses.map(bind).find_map(Result::ok).expect("a free port")
    }

    /// Returns a listener that never responds to dials because its accept queue is full, the
    /// sockets that fill the queue, and its address.
    fn black_hole() -> (Socket, Vec<Socket>, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        bind(|address| socket.bind(&address.into()));
        // macOS ignores dials to a socket that is only bound, and treats a backlog of 0 as the
        // maximum.
        if cfg!(target_os = "linux") {
            socket.listen(0).unwrap();
        }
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
    fn unresponsive_address_does_not_block_the_next_one() {
        let hole = black_hole();
        let stopped = bind(TcpListener::bind);
        let listener = bind(TcpListener::bind);
        let stopped = stopped.local_addr().unwrap();
        let live = listener.local_addr().unwrap();
        thread::spawn(move || {
            let connected = |stream: io::Result<TcpStream>| {
                let mut stream = stream.unwrap();
                stream.write_all(b"K").unwrap();
                stream
            };
            listener.incoming().map(connected).collect::<Vec<_>>() // Keep all connections open.
        });
        for addresses in [
            vec![hole.2, live],
            vec![stopped, live],
            vec![hole.2, stopped, hole.2, live],
            vec![live, hole.2],
        ] {
            assert_eq!(first_response(&addresses), b"K");
        }
    }

    #[test]
    fn address_that_is_slow_at_first_is_tried_again_after_the_others() {
        let hole = black_hole();
        let listener = bind(TcpListener::bind);
        let slow = listener.local_addr().unwrap();
        thread::spawn(move || {
            let [_ignored, (mut second, _)] = [(); 2].map(|()| listener.accept().unwrap());
            second.write_all(b"K").unwrap();
            let _ = listener.accept(); // Keep both connections open.
        });
        assert_eq!(first_response(&[slow, hole.2]), b"K");
    }
}
