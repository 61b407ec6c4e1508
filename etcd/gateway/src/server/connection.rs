//! One caller's connection: moves bytes between its socket and its protocol.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::rc::Rc;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Account, Caller, Certified};
use kvstore_net::{Socket, Stream, TcpSocket};
use kvstore_tls::{FIRST_BYTE, Tls};
use kvstore_wire::frame::{self, FrameKind};

use super::detection::detect_protocol;
use super::limits::{PROGRESS_BYTES, READING_TIME};
use super::node_connections::{self, NodeConnections};
use super::pings::{Action, Pings};
use super::protocol::{HTTP2_PREFACE, Protocol, Shared};
use super::tls::PROTOCOLS;
use crate::call::STALL_TIMEOUT;

/// The bytes after which a connection stops writing until the next turn.
const WRITE_BYTES_PER_TURN: usize = 512 << 10;
/// The time without input after which a connection that has sent everything is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

enum Phase {
    /// Too few bytes have arrived to tell the protocol. The connection is closed at `until`, which
    /// is set only when the gateway shuts down.
    Detecting {
        until: Instant,
    },
    Open(Box<dyn Protocol>),
    /// The connection will be passed to the node in this process during this turn.
    ForNode,
    /// The protocol has ended. The rest of the output is sent, and input is discarded until the
    /// caller closes. Closing with unread input would reset the connection, and the caller could
    /// lose the last response.
    Closing {
        until: Instant,
        /// The time of the last input after the output ended, or `None` while there is output.
        quiet_since: Option<Instant>,
    },
}

/// A connection from a caller. Every error means that it must be dropped.
pub(super) struct Connection {
    id: u64,
    /// The caller, once the protocol is known. Until then, all connections count as one caller.
    pub(super) caller: Caller,
    /// The caller's address and port, unless it reset the connection before it was accepted.
    pub(super) peer: Option<SocketAddr>,
    pub(super) stream: Stream<TcpSocket>,
    phase: Phase,
    /// `None` before the protocol is known, if pings are off, or once the protocol has turned out
    /// to have none.
    pings: Option<Pings>,
    /// Whether the next byte is the first, and may begin a TLS handshake.
    may_start_tls: bool,
    /// The bytes that TLS has read without yielding any plaintext. They count as held memory,
    /// because TLS may be buffering all of them.
    handshake_bytes: usize,
    /// Whether the connection's input is held back until [`Shared::is_starting`] is false.
    is_held: bool,
    /// Whether the last write stopped at `WRITE_BYTES_PER_TURN`.
    has_more_output: bool,
    /// The time until which the caller counts as reading its responses, and the bytes that the
    /// socket has accepted since that time was last extended.
    reading: (Instant, usize),
    /// Whether the caller has shown a certificate that was accepted.
    pub(super) is_authenticated: bool,
    /// Whether the listener has accepted the caller, with a certificate or because it requires
    /// none.
    pub(super) is_accepted: bool,
    /// The bytes exchanged with the caller that the metrics do not include yet.
    pub(super) received_bytes: usize,
    pub(super) sent_bytes: usize,
}

impl Connection {
    /// Wraps an accepted stream. With `may_start_tls`, it switches to TLS if the caller begins with
    /// a handshake.
    pub(super) fn new(id: u64, stream: Stream<TcpSocket>, may_start_tls: bool) -> Self {
        Self {
            id,
            caller: Caller::NONE,
            peer: stream.socket().peer_address(),
            stream,
            phase: Phase::Detecting { until: Instant::MAX },
            pings: None,
            may_start_tls,
            handshake_bytes: 0,
            is_held: false,
            has_more_output: false,
            reading: (Instant::ZERO, 0),
            is_authenticated: false,
            is_accepted: false,
            received_bytes: 0,
            sent_bytes: 0,
        }
    }

    /// Returns whether the caller's certificate is no longer accepted.
    pub(super) fn is_untrusted(&self) -> bool {
        self.stream.tls().is_some_and(|tls| tls.recheck_client().is_err())
    }

    /// Returns whether the next `read` is an expensive step of the TLS handshake.
    pub(super) fn awaits_handshake_step(&self) -> bool {
        self.stream
            .tls()
            .is_some_and(|tls| tls.is_greeted() || tls.is_costly() && self.stream.is_readable())
    }

    /// Returns whether the caller has sent a TLS hello, and the handshake is not complete.
    pub(super) fn is_in_handshake(&self) -> bool {
        self.stream.tls().is_some_and(Tls::is_costly)
    }

    pub(super) fn protocol(&mut self) -> Option<&mut (dyn Protocol + 'static)> {
        match &mut self.phase {
            Phase::Open(protocol) => Some(&mut **protocol),
            _ => None,
        }
    }

    /// Reads from the socket at most once, so that no caller can occupy a turn.
    pub(super) fn read(
        &mut self,
        now: Instant,
        buffer: &mut [u8],
        shared: &Rc<Shared>,
    ) -> io::Result<()> {
        // An earlier read in this turn, for the last step of the TLS handshake, may have found a
        // native client's hello. All further input is then for the node.
        if let Phase::ForNode = self.phase {
            return Ok(());
        }
        if self.stream.tls().is_some_and(Tls::is_greeted) {
            return self.stream.respond_to_hello();
        }
        if !self.wants_input() && (self.stream.is_read_closed() || self.stream.is_write_closed()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_released = !shared.is_starting.get() && std::mem::take(&mut self.is_held);
        let may_read = self.wants_input() && self.stream.is_readable();
        let count = if may_read { self.stream.read(buffer)? } else { 0 };
        if let Some(pings) = self.pings.as_mut().filter(|_| count > 0) {
            pings.on_input(now);
        }
        let is_early = !self.is_accepted && self.stream.input.is_empty();
        self.handshake_bytes = if is_early { self.handshake_bytes + count } else { 0 };
        if count == 0 && !is_released {
            return Ok(());
        }
        if std::mem::take(&mut self.may_start_tls)
            && self.stream.input.starts_with(&[FIRST_BYTE])
            && let Some(tls) = &shared.tls
        {
            self.stream.secure(tls.accept_offering(&PROTOCOLS))?;
        }
        // The read may have yielded no plaintext, because a TLS record can be incomplete or hold no
        // data.
        if self.stream.input.is_empty() {
            return Ok(());
        }
        if let Phase::Detecting { .. } = self.phase {
            self.is_held = shared.is_starting.get() && self.stream.input.starts_with(HTTP2_PREFACE);
            if self.is_held {
                return Ok(());
            }
            // The handshake has verified the certificate, so this fails only after a revocation
            // since then.
            let certified = self.stream.tls().map_or(Ok(Certified::default()), Tls::identify);
            let certified = certified.map_err(io::Error::other)?;
            self.is_accepted = true;
            let account = certified.holder();
            let address = self.peer.ok_or(io::ErrorKind::NotConnected)?;
            self.is_authenticated = account.is_some();
            self.caller = Caller::new(account, address, self.id);
            if let Some(node_connections) = &shared.node_connections
                && node_connections::is_native(&self.stream.input)
            {
                return self.on_native_input(now, node_connections);
            }
            // The port is 0 on a Unix socket, which no browser can reach.
            let is_plain_loopback = self.stream.tls().is_none()
                && self.stream.socket().is_at_loopback()
                && address.port() != 0;
            let Some(protocol) = detect_protocol(
                &self.stream.input,
                shared,
                self.id,
                self.caller,
                certified,
                is_plain_loopback,
            ) else {
                return Ok(());
            };
            self.phase = Phase::Open(protocol);
            self.pings = Pings::new(now, shared.ping_interval, shared.ping_timeout);
        }
        let bytes = std::mem::take(&mut self.stream.input);
        self.received_bytes += bytes.len();
        match &mut self.phase {
            Phase::Open(protocol) => protocol.receive(now, bytes),
            Phase::Closing { quiet_since: Some(since), .. } => *since = now,
            _ => {}
        }
        Ok(())
    }

    /// Once a native client's hello is complete, marks the connection for the node or rejects it.
    fn on_native_input(
        &mut self,
        now: Instant,
        node_connections: &NodeConnections,
    ) -> io::Result<()> {
        if !node_connections::has_hello(&self.stream.input).map_err(io::Error::other)? {
            return Ok(());
        }
        match node_connections.check(self.account()) {
            Ok(()) => self.phase = Phase::ForNode,
            Err(rejection) => {
                frame::encode(FrameKind::Reject, self.stream.output(), |out| rejection.encode(out));
                self.abort(now);
            }
        }
        Ok(())
    }

    /// Returns whether the node must serve the connection from now on, starting with its buffered
    /// input.
    pub(super) fn is_for_node(&mut self) -> bool {
        if let Some(input) = self.protocol().and_then(Protocol::take_input_for_node) {
            self.stream.input = input;
            self.phase = Phase::ForNode;
        }
        matches!(self.phase, Phase::ForNode)
    }

    /// Returns the account of the caller's certificate. Without a certificate, returns the account
    /// of the caller's machine, which may cover many addresses.
    pub(super) fn account(&self) -> Account {
        match self.peer {
            Some(address) if !self.is_authenticated => Account::of_machine(address),
            _ => self.caller.client,
        }
    }

    fn wants_input(&self) -> bool {
        !self.is_held && !matches!(&self.phase, Phase::Open(protocol) if !protocol.wants_input())
    }

    /// Writes output until the socket blocks or `WRITE_BYTES_PER_TURN` is reached. If the protocol
    /// has ended, adds the numbers of the calls that this cancels to `cancelled`.
    pub(super) fn write(&mut self, now: Instant, cancelled: &mut Vec<u64>) -> io::Result<()> {
        let unsent_before = self.stream.unsent();
        // Only a socket that was full proves anything by accepting more. Until then, the kernel takes
        // the output of a frozen caller too.
        if self.stream.flush()? > 0
            && unsent_before > 0
            && let Some(pings) = &mut self.pings
        {
            pings.on_drained(now);
        }
        self.has_more_output = false;
        let mut written = 0;
        while let Phase::Open(protocol) = &mut self.phase
            && (self.stream.unsent() == 0 || protocol.is_closed())
        {
            if written >= WRITE_BYTES_PER_TURN {
                self.has_more_output = true;
                break;
            }
            let output = protocol.take_output(now);
            if output.is_empty() {
                if protocol.is_closed() {
                    cancelled.extend(self.abort(now));
                }
                break;
            }
            written += output.len();
            self.sent_bytes += output.len();
            self.stream.output().put_owned(output);
            self.stream.flush()?;
        }
        self.reading.1 += (unsent_before + written).saturating_sub(self.stream.unsent());
        if self.reading.1 >= PROGRESS_BYTES {
            self.reading = (now + READING_TIME, 0);
            if let Phase::Closing { until, .. } = &mut self.phase {
                *until = now + STALL_TIMEOUT;
            }
        }
        if let Phase::Closing { quiet_since: quiet_since @ None, .. } = &mut self.phase
            && !self.stream.has_output()
        {
            *quiet_since = Some(now);
            TcpStream::from(self.stream.socket().as_fd().try_clone_to_owned()?)
                .shutdown(Shutdown::Write)?;
        }
        Ok(())
    }

    /// Ends the protocol, and returns the numbers of the calls that this cancels.
    pub(super) fn abort(&mut self, now: Instant) -> Vec<u64> {
        let closing = Phase::Closing { until: now + STALL_TIMEOUT, quiet_since: None };
        match std::mem::replace(&mut self.phase, closing) {
            Phase::Open(protocol) => protocol.abort(),
            _ => Vec::new(),
        }
    }

    pub(super) fn shut_down(&mut self, now: Instant) {
        match &mut self.phase {
            Phase::Detecting { until } => *until = (*until).min(now + LINGER_TIMEOUT),
            Phase::Open(protocol) => protocol.shut_down(now),
            Phase::ForNode | Phase::Closing { .. } => {}
        }
    }

    /// Returns the time at which `on_deadline` is due.
    pub(super) fn deadline(&self) -> Instant {
        match &self.phase {
            Phase::Open(protocol) => {
                protocol.deadline().min(self.pings.as_ref().map_or(Instant::MAX, Pings::deadline))
            }
            Phase::ForNode => Instant::MAX,
            Phase::Detecting { until } | Phase::Closing { until, quiet_since: None } => *until,
            Phase::Closing { until, quiet_since: Some(since) } => {
                (*until).min(*since + LINGER_TIMEOUT)
            }
        }
    }

    pub(super) fn on_deadline(&mut self, now: Instant) -> io::Result<()> {
        if now < self.deadline() {
            return Ok(());
        }
        let Phase::Open(protocol) = &mut self.phase else {
            return Err(io::ErrorKind::TimedOut.into());
        };
        protocol.on_deadline(now);
        let Some(pings) = &mut self.pings else { return Ok(()) };
        match pings.on_deadline(now) {
            Action::Wait => {}
            Action::Ping => {
                if !protocol.ping() {
                    self.pings = None;
                }
            }
            // Input has arrived, but has not been read yet.
            Action::Close if self.stream.is_readable() => pings.on_input(now),
            Action::Close => {
                let reason = "the caller has not responded to a ping";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
        }
        Ok(())
    }

    /// Returns whether the connection needs another turn even if no event arrives.
    pub(super) fn has_work(&self) -> bool {
        self.has_more_output
            || self.stream.is_readable() && self.wants_input() && !self.awaits_handshake_step()
            || matches!(&self.phase, Phase::Open(protocol) if protocol.has_work())
    }

    /// Returns whether the caller has read at least `PROGRESS_BYTES` of output recently.
    pub(super) fn is_reading(&self, now: Instant) -> bool {
        now < self.reading.0
    }

    /// Returns how much of its large responses the connection has sent:
    /// [`Protocol::large_progress`] minus the bytes that the socket has not accepted yet. Those
    /// must not count, because one piece of a response can have more bytes than a slow caller reads
    /// in a minute.
    pub(super) fn large_progress(&self) -> Option<usize> {
        let Phase::Open(protocol) = &self.phase else { return None };
        Some(protocol.large_progress()?.saturating_sub(self.stream.unsent()))
    }

    /// Returns whether closing the connection would interrupt no call.
    pub(super) fn is_idle(&self) -> bool {
        self.stream.unsent() == 0
            && !matches!(&self.phase, Phase::Open(protocol) if !protocol.is_idle())
    }

    pub(super) fn held_bytes(&self) -> usize {
        let protocol =
            if let Phase::Open(protocol) = &self.phase { protocol.held_bytes() } else { 0 };
        protocol + self.handshake_bytes + self.stream.arriving() + self.stream.unsent()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use kvstore_net::{ConnectionId, Readiness};
    use kvstore_protocol::hello::ClientHello;
    use kvstore_wire::Writer;
    use mio::Poll;
    use mio::net::UnixListener;

    use super::*;
    use crate::shares::Limits;

    impl Connection {
        /// Makes the connection speak `protocol`. Its caller counts as reading until
        /// `reading_until`.
        pub(in crate::server) fn open_with(
            &mut self,
            protocol: Box<dyn Protocol>,
            reading_until: Instant,
        ) {
            self.phase = Phase::Open(protocol);
            self.reading = (reading_until, 0);
        }
    }

    #[test]
    fn second_read_in_a_turn_keeps_the_hello_for_the_node() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path)?;
        let mut client = UnixStream::connect(&path)?;
        let poll = Poll::new()?;
        let socket = TcpSocket::accept_unix(&listener, poll.registry(), ConnectionId::from_u64(1))?;
        let mut connection = Connection::new(1, Stream::connected(socket), false);
        let node = NodeConnections::new(&Limits::default(), 100);
        node.is_node_running.set(true);
        let shared = Rc::new(Shared { node_connections: Some(node), ..Shared::default() });

        let mut hello = Writer::new();
        frame::encode(FrameKind::ClientHello, &mut hello, |out| ClientHello::CURRENT.encode(out));
        for bytes in [hello.as_slice(), b"a request"] {
            client.write_all(bytes)?;
            connection.stream.on_event(Readiness { readable: true, ..Readiness::default() });
            connection.read(Instant::ZERO, &mut [0; 100], &shared)?;
        }
        assert!(connection.is_for_node());
        assert!(connection.stream.input.starts_with(hello.as_slice()));
        Ok(())
    }
}
