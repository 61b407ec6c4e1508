//! How connections are opened, counted against their limits, and closed.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use log::debug;

use super::{ConnectionTimer, Connections};
use crate::net::{self, ConnectionId, ListenerKind, Socket, Stream};
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionSlot, Priority, malformed};
use crate::server::metrics::HandshakeEnd;
use crate::time::Duration;
use crate::tls::TlsError;
use crate::types::account::Account;
use crate::wire::frame::{FrameError, FrameKind};
use crate::wire::hello::{Reject, RejectReason};

/// How long a connection may take to introduce itself.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refusal may take to be read.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after running out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Sockets that are closed at the end of one turn, at most. Each takes the system some microseconds, and tens of
/// thousands may end at once.
const CLOSES_PER_TURN: usize = 1024;

impl<S: Socket> Connections<S> {
    /// The name that the next connection will have. A socket needs it before it exists, since its events are named so
    /// from its registration on.
    pub(crate) fn next_id(&self) -> ConnectionId {
        let slot = u32::try_from(self.slots.vacant_key()).expect("caps keep slots far below 2^32");
        ConnectionId { generation: self.next_generation, slot }
    }

    fn insert(&mut self, stream: Stream<S>, kind: ConnectionKind) -> ConnectionId {
        let id = self.next_id();
        self.next_generation = self.next_generation.wrapping_add(1);
        self.slots.insert(ConnectionSlot::new(id, stream, kind, self.now));
        id
    }

    /// Begins to dial. An event says when to ask whether that has succeeded.
    pub(crate) fn dial(&mut self, address: SocketAddr, kind: ConnectionKind) -> io::Result<ConnectionId> {
        let id = self.next_id();
        let stream = Stream::dialled(S::dial(&mut self.driver, id, address)?);
        Ok(self.insert(stream, kind))
    }

    /// Somebody waits to be accepted.
    pub(crate) fn on_listener_ready(&mut self, listener: ListenerKind) {
        if !self.waiting.contains(&listener) {
            self.waiting.push_back(listener);
        }
    }

    /// Returns how many connections may be accepted in one turn.
    pub(crate) fn accepts_per_turn(&self) -> usize {
        self.limits.accepts_per_turn()
    }

    /// Accepts a connection, if one waits and can be accepted. Where it came in.
    pub(crate) fn accept(&mut self) -> Option<(ConnectionId, ListenerKind)> {
        let now = self.now;
        let accepted = self.accept_socket().unwrap_or_else(|error| {
            let hint = if net::is_exhausted(&error) { " (raise the limit on open files)" } else { "" };
            self.log.warn(now, format!("no connections are accepted for now: {error}{hint}"));
            None
        });
        let (id, listener) = accepted?;
        self.set_timer(id, now + HANDSHAKE_TIMEOUT);
        if listener == ListenerKind::Main {
            self.note_unknown(id, "no introduction while others waited");
        }
        accepted
    }

    /// Accepts a connection, if one waits. Where it came in.
    ///
    /// # Errors
    /// The process has run out of descriptors or memory. Those who wait cause no further event: it is tried again after a
    /// pause, or once something was closed.
    fn accept_socket(&mut self) -> io::Result<Option<(ConnectionId, ListenerKind)>> {
        while let Some(listener) = self.waiting.front().copied().filter(|_| !self.is_paused) {
            let id = self.next_id();
            match S::accept(&mut self.driver, listener, id) {
                Ok(socket) => {
                    self.insert(Stream::connected(socket), ConnectionKind::Unknown);
                    self.enlist(id);
                    self.waiting.rotate_left(1); // each in its turn
                    return Ok(Some((id, listener)));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => drop(self.waiting.pop_front()),
                // Who waited has gone away; the next one may not have.
                Err(error)
                    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
                Err(error) => {
                    self.is_paused = true;
                    self.timers.insert(self.now + ACCEPT_PAUSE, ConnectionTimer::Accept);
                    return Err(error);
                }
            }
        }
        Ok(None)
    }

    /// Accepting makes sense again after a pause.
    pub(crate) fn resume_accepting(&mut self) {
        self.is_paused = false;
    }

    /// A connection has not said who it is, or is about to end. The oldest of these makes room if there are too many.
    fn note_unknown(&mut self, id: ConnectionId, why: &'static str) {
        if let Some(oldest) = self.limits.on_unknown(id) {
            self.close(oldest, &CloseCause::Local(why));
        }
    }

    /// It is known who is behind a connection: from now on its larger frames are taken.
    pub(crate) fn recognise(&mut self, id: ConnectionId, kind: ConnectionKind, rank: Priority) {
        let Some(connection) = self.get_mut(id) else { return };
        (connection.kind, connection.rank) = (kind, rank);
        self.limits.forget(id);
        self.enlist(id);
    }

    /// Makes an unknown connection a client's, and charges it to `account` until [`Connections::release_client`].
    ///
    /// # Errors
    /// The limit on clients, or the account's share of it, is reached.
    pub(crate) fn recognise_client(&mut self, id: ConnectionId, account: Account) -> Result<(), Reject> {
        if !self.limits.accept_client(account) {
            let most = self.limits().clients;
            let message = if self.limits.clients() < most {
                format!("this identity has used its share of the {most} client connections: close some")
            } else {
                format!("{most} clients are connected, and no more are allowed: try again later")
            };
            return Err(Reject::new(RejectReason::Busy, message));
        }
        self.recognise(id, ConnectionKind::Client, Priority::Later);
        Ok(())
    }

    /// Stops charging a closed client connection to `account`.
    pub(crate) fn release_client(&mut self, account: Account) {
        self.limits.on_client_gone(account);
    }

    /// Stops reading a connection that claims to be a node, and gives it `timeout` to be confirmed. At the limit, returns the
    /// oldest such connection, which the caller must end.
    pub(crate) fn recognise_claimant(&mut self, id: ConnectionId, timeout: Duration) -> Option<ConnectionId> {
        let connection = self.get_mut(id)?;
        (connection.kind, connection.rank) = (ConnectionKind::Claimant, Priority::Never);
        self.set_timer(id, self.now + timeout);
        self.limits.on_claim(id)
    }

    /// Records that an unknown connection has sent its TLS hello, perhaps as a node.
    pub(crate) fn on_tls_hello(&mut self, id: ConnectionId, is_node: bool) {
        self.limits.on_hello(id, is_node);
    }

    /// Marks an HTTP connection as the most recently used. At the limit, closes the one that has been idle longest.
    pub(crate) fn on_http_activity(&mut self, id: ConnectionId) {
        if let Some(idle) = self.limits.on_http(id) {
            self.close(idle, &CloseCause::Local("idle while others wanted to ask over HTTP"));
        }
    }

    /// Counts an HTTP connection as a viewer from now on.
    pub(crate) fn add_viewer(&mut self, id: ConnectionId) {
        self.limits.on_viewer(id);
    }

    /// A connection cannot go on: its owner is to close it.
    pub(crate) fn fail(&mut self, id: ConnectionId, cause: CloseCause) {
        self.failed.push((id, cause));
    }

    /// The next that is to be closed, and why.
    pub(crate) fn next_failed(&mut self) -> Option<(ConnectionId, CloseCause)> {
        self.failed.pop()
    }

    /// Ends a connection. An other end that can be told why is told first. Gives who was there, and the cause: the
    /// caller passes both on to whoever looked after that party.
    pub(crate) fn end(
        &mut self,
        id: ConnectionId,
        cause: CloseCause,
    ) -> Option<(ConnectionKind, CloseCause)> {
        let cause = match cause {
            CloseCause::Frame(error @ FrameError::TooLarge { .. }) => {
                Reject::new(RejectReason::FrameTooLarge, error.to_string()).into()
            }
            CloseCause::Frame(error) if error.header_was_sound() => malformed(error.to_string()).into(),
            // Where both are spoken, that address is dialled in plain text next.
            _ if cause.tls_error() == Some(&TlsError::Plain) && self.encryption.takes_plain() => {
                CloseCause::Io(ErrorKind::UnexpectedEof.into())
            }
            _ => cause,
        };
        let kind = if let CloseCause::Rejecting(rejection) = &cause {
            self.log_rejecting(id, rejection);
            self.queue(id, FrameKind::Reject, |out| rejection.encode(out));
            self.dismiss(id)
        } else if let Some(error) = cause.tls_error() {
            self.log_tls_error(id, error);
            self.dismiss(id) // the alert must arrive
        } else {
            self.close(id, &cause)
        };
        Some((kind?, cause))
    }

    /// Delivers what is queued, ignores what arrives, and lets the other end close. It is written at once, as
    /// far as the socket takes it: the connection may be read to its end, and closed, before this turn's flush.
    /// Gives who was there.
    pub(crate) fn dismiss(&mut self, id: ConnectionId) -> Option<ConnectionKind> {
        let connection = self.get_mut(id)?;
        let kind = std::mem::replace(&mut connection.kind, ConnectionKind::Closing);
        connection.rank = Priority::Later;
        self.set_timer(id, self.now + DRAIN_TIMEOUT);
        self.flush(id);
        self.enlist(id);
        self.note_unknown(id, "closed early to make room for others");
        Some(kind)
    }

    /// Ends a connection at once. Gives who was there.
    pub(crate) fn close(&mut self, id: ConnectionId, cause: &CloseCause) -> Option<ConnectionKind> {
        self.get(id)?;
        let ConnectionSlot { stream, kind, timer, .. } = self.slots.remove(id.slot as usize);
        if let Some((_, timer)) = timer {
            self.timers.cancel(timer);
        }
        self.ended.push_back(stream.into_socket());
        debug!("connection {id:?} ended: {cause}");
        self.limits.forget(id);
        Some(kind)
    }

    /// Closes the sockets of what has ended, as many as one turn may close.
    pub(crate) fn reap(&mut self) {
        let count = self.ended.len().min(CLOSES_PER_TURN);
        self.ended.drain(..count);
        self.is_paused &= count == 0;
    }

    /// Logs a warning about this node or one of its peers, unless it was logged recently.
    pub(crate) fn warn(&mut self, line: String) {
        self.log.warn(self.now, line);
    }

    /// Logs a warning that an unauthenticated peer can cause. These have their own rate limit.
    pub(crate) fn warn_of_unauthenticated(&mut self, line: String) {
        self.log.warn_of_unauthenticated(self.now, line);
    }

    /// This node's own dials are logged by `links`, which knows the address.
    fn log_rejecting(&mut self, id: ConnectionId, rejection: &Reject) {
        let line = format!("refused a connection{}: {}", self.from(id), rejection.message);
        match self.kind(id) {
            None | Some(ConnectionKind::Dialled(_)) => {}
            Some(ConnectionKind::Claimant | ConnectionKind::Peer) => {
                self.log_rejection(Some(rejection.reason), line)
            }
            _ if rejection.reason == RejectReason::Early => self.log_rejection(Some(rejection.reason), line),
            _ => self.log.warn_of_unauthenticated(self.now, line),
        }
    }

    /// A refusal between nodes is worth a warning, but for what passes by itself.
    pub(crate) fn log_rejection(&mut self, reason: Option<RejectReason>, line: String) {
        match reason {
            Some(RejectReason::Early) => self.log.warn_if_it_lasts(self.now, line),
            _ => self.log.warn(self.now, line),
        }
    }

    fn log_tls_error(&mut self, id: ConnectionId, error: &TlsError) {
        let (now, from) = (self.now, self.from(id));
        match self.kind(id) {
            None | Some(ConnectionKind::Dialled(_)) => return,
            Some(ConnectionKind::Peer | ConnectionKind::Claimant) => {
                return self.log.warn(now, format!("a link has ended: {error}"));
            }
            Some(ConnectionKind::Unknown) => self.count_handshake(HandshakeEnd::Failed),
            Some(_) => {}
        }
        let line = match error {
            TlsError::Rejected(why) => {
                format!("somebody{from} refuses this node: {why}, unless the wrong file is there")
            }
            error => format!("refused a connection{from}: {error}"),
        };
        self.log.warn_of_unauthenticated(now, line);
    }

    /// Where a connection comes from, for a line of the log.
    fn from(&self, id: ConnectionId) -> String {
        let from = self.get(id).and_then(|connection| connection.stream.socket().peer_address());
        from.map_or_else(String::new, |from| format!(" from {}", from.ip()))
    }
}
