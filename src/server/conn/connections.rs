//! Who is behind each connection, and how connections begin and end.
//!
//! A connection that comes in is [`Party::Unknown`] until its first bytes say what it speaks, and its first frame who it
//! is. From then on `links`, `clients` or `http_connections` looks after it. Each of them is lent the [`Connections`].

use std::collections::VecDeque;
use std::io::ErrorKind;

use bytes::Bytes;
use log::debug;

use super::connection_limits::{ConnectionLimits, Limits};
use super::hub::{self, CloseCause, Connection, Rank};
use super::rate_limited_log::RateLimitedLog;
use crate::net::{self, ConnectionId, Door, Socket};
use crate::replica::ClientConnection;
use crate::server::clients::Client;
use crate::server::http::connections::HttpConnection;
use crate::server::http::protocol::{self as http, Page};
use crate::server::metrics::steps::Steps;
use crate::server::metrics::traffic::{HandshakeEnd, Traffic};
use crate::server::tls::encryption::Encryption;
use crate::time::{Duration, Instant};
use crate::tls::{self, Tls, TlsError};
use crate::types::account::Account;
use crate::types::identity::Identity;
use crate::types::{BootNumber, LogIndex};
use crate::wire::client::Request;
use crate::wire::entry::{Configuration, Member};
use crate::wire::frame::{self, FrameError, FrameKind};
use crate::wire::hello::{Refusal, RefusalReason};
use crate::wire::level::Levels;
use crate::wire::peer::{Knock, Message};
use crate::wire::{DecodeError, Reader, Writer};

/// How long a connection may take to introduce itself.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refusal may take to be read.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// What has happened, for the replica.
#[derive(Clone, Debug, PartialEq)]
pub enum Inbound {
    /// A member sent a message.
    Message(Member, Message),
    /// A client asks something.
    Request(ClientConnection, Request),
    /// A client has introduced itself and waits for its welcome.
    ClientHello(ClientConnection, Account),
    /// A client's connection is closed.
    ClientGone(ClientConnection),
    /// Somebody wants to see a page over HTTP, and waits for it.
    Http(ConnectionId, Page),
    /// There is a (new) link to a member, with this boot, whose program supports these levels. The address is empty
    /// unless the member was found where it says that it is.
    LinkUp(Member, BootNumber, String, Levels),
    /// The link to a member was lost.
    LinkDown(Member),
    /// The process behind the lost link is dead.
    PeerDead(Member),
    /// The cluster is to be founded.
    Found(Configuration),
    /// Somebody who was invited wants to come in.
    Knock(Knock),
    /// The cluster has removed this node, by the configuration at this index.
    Removed(LogIndex),
    /// This node's program does not support the level of its cluster, or it is a copy: the cure.
    Unfit(String),
}

/// Who is behind a connection.
#[derive(Debug)]
pub(crate) enum Party {
    /// It came in and has not said what it is.
    Unknown,
    /// We dialled this entry, and it has not answered.
    Dialled(usize),
    /// We ask at this entry whether others' claims are true.
    Inquiring(usize),
    /// It came in and says that it is a node. It is not read before that is confirmed.
    Claimant,
    /// A node that has introduced itself.
    Peer,
    /// A client that has introduced itself.
    Client(Client),
    /// A probe, a collector or a browser.
    Http(HttpConnection),
    /// It is told why, if it was refused, and closed. What arrives is thrown away until the other end closes:
    /// closing at once, with input unread, would reset the connection and lose the last frame.
    Closing,
}

/// The streams of a node, each with who is behind it.
pub(crate) type Hub<S> = hub::Hub<S, Party>;

/// What all connections have in common, whoever is behind them.
pub(crate) struct Connections<S: Socket> {
    pub(crate) hub: Hub<S>,
    pub(crate) limits: ConnectionLimits,
    pub(crate) encryption: Encryption,
    /// What the replica must learn, in the order in which it happened.
    pub(crate) inbox: VecDeque<Inbound>,
    pub(crate) log: RateLimitedLog,
    pub(crate) traffic: Traffic,
    pub(crate) steps: Steps,
}

impl<S: Socket> Connections<S> {
    /// None yet. They come in from `driver`, or are dialled by it.
    pub(crate) fn new(driver: S::Driver, limits: Limits, encryption: Encryption, now: Instant) -> Self {
        Self {
            hub: Hub::new(driver, now),
            limits: ConnectionLimits::new(limits),
            encryption,
            inbox: VecDeque::new(),
            log: RateLimitedLog::default(),
            traffic: Traffic::default(),
            steps: Steps::default(),
        }
    }

    /// Who is behind a connection, unless it has ended.
    pub(crate) fn party(&self, id: ConnectionId) -> Option<&Party> {
        self.hub.get(id).map(|connection| &connection.party)
    }

    /// The TLS state of a connection that has one.
    pub(crate) fn tls(&self, id: ConnectionId) -> Option<&Tls> {
        self.hub.get(id)?.stream.tls()
    }

    /// Returns the identity of a client or HTTP connection, or `None` in plain text.
    pub(crate) fn identify(&self, id: ConnectionId) -> Result<Option<Identity>, Refusal> {
        let identity = self.encryption.identify(self.tls(id))?;
        self.encryption.check_client(identity.as_ref())?;
        Ok(identity)
    }

    /// Returns whether the limit on viewers, and its identity's share of it, allow this connection to become one.
    pub(crate) fn may_watch(&self, id: ConnectionId) -> bool {
        let account = |id| Account::of(self.identify(id).ok().flatten().as_ref());
        account(id).may_join(self.limits.viewers().iter().copied().map(account), self.limits.limits.viewers)
    }

    /// Accepts a connection, if one waits and can be accepted. Where it came in.
    pub(crate) fn accept(&mut self) -> Option<(ConnectionId, Door)> {
        let now = self.hub.now;
        let accepted = self.hub.accept(Party::Unknown).unwrap_or_else(|error| {
            let cure = if net::is_exhausted(&error) { " (raise the limit on open files)" } else { "" };
            self.log.warn(now, format!("no connections are accepted for now: {error}{cure}"));
            None
        });
        let (id, door) = accepted?;
        self.hub.set_timer(id, now + HANDSHAKE_TIMEOUT);
        if door == Door::Main {
            self.note_unknown(id, "no introduction while others waited");
        }
        accepted
    }

    /// A connection has not said who it is, or is about to end. The oldest of these makes room if there are too many.
    fn note_unknown(&mut self, id: ConnectionId, why: &'static str) {
        if let Some(oldest) = self.limits.on_unknown(id) {
            self.close(oldest, &CloseCause::Own(why));
        }
    }

    /// The first bytes of a connection that came in say whether it speaks TLS. Gives whether it may go on.
    pub(crate) fn on_first_bytes(&mut self, id: ConnectionId) -> Result<bool, CloseCause> {
        let Some(Connection { stream, party, .. }) = self.hub.get_mut(id) else { return Ok(false) };
        let Some(&first) = stream.input.first().filter(|_| stream.tls().is_none()) else { return Ok(true) };
        let why = if first == tls::FIRST_BYTE {
            if let Some(tls) = self.encryption.accept() {
                stream.secure(tls)?;
                return Ok(true);
            }
            // The refusal is in plain text, which the other end recognises as that.
            "it speaks TLS, and this node was started without --tls FILE"
        } else if !self.encryption.refuses_plain() || !matches!(party, Party::Unknown) {
            // Whoever comes in at the address of `--http` has no certificate, and gets figures only.
            return Ok(true);
        } else if http::is_first_byte(first) {
            http::Answer::tls_only().encode(http::LAST, stream.output());
            self.dismiss(id);
            return Ok(false);
        } else {
            "this node speaks TLS only: give a certificate with --tls FILE"
        };
        self.end(id, Refusal::new(RefusalReason::Certificate, why).into());
        Ok(false)
    }

    /// It is known who is behind a connection: from now on its larger frames are taken.
    pub(crate) fn recognise(&mut self, id: ConnectionId, party: Party, rank: Rank) {
        let Some(connection) = self.hub.get_mut(id) else { return };
        (connection.party, connection.rank) = (party, rank);
        self.limits.forget(id);
        self.hub.enlist(id);
    }

    /// Queues a frame on a connection, if it still exists and is not about to end.
    pub(crate) fn queue(&mut self, id: ConnectionId, kind: FrameKind, write: impl FnOnce(&mut Writer)) {
        let Some(Connection { stream, party, .. }) = self.hub.get_mut(id) else { return };
        if matches!(party, Party::Closing) {
            return;
        }
        frame::encode(kind, stream.output(), write);
        if stream.unsent() > self.limits.limits.peer_output_bytes {
            self.hub.fail(id, CloseCause::Own("it does not read what it is sent"));
        } else {
            self.hub.note_output(id);
        }
    }

    /// Ends a connection. An other end that can be told why is told first. Gives who was there, and the cause: the
    /// caller passes both on to whoever looked after that party.
    pub(crate) fn end(&mut self, id: ConnectionId, cause: CloseCause) -> Option<(Party, CloseCause)> {
        let cause = match cause {
            CloseCause::Frame(error @ FrameError::TooLarge { .. }) => {
                Refusal::new(RefusalReason::FrameTooLarge, error.to_string()).into()
            }
            CloseCause::Frame(error) if error.header_was_sound() => malformed(error.to_string()).into(),
            // Where both are spoken, that address is dialled in plain text next.
            _ if cause.tls_error() == Some(&TlsError::Plain) && self.encryption.takes_plain => {
                CloseCause::Io(ErrorKind::UnexpectedEof.into())
            }
            _ => cause,
        };
        let party = if let CloseCause::Refusing(refusal) = &cause {
            self.log_refusing(id, refusal);
            self.queue(id, FrameKind::Refusal, |out| refusal.encode(out));
            self.dismiss(id)
        } else if let Some(error) = cause.tls_error() {
            self.log_tls_error(id, error);
            self.dismiss(id) // the alert must arrive
        } else {
            self.close(id, &cause)
        };
        Some((party?, cause))
    }

    /// Delivers what is queued, ignores what arrives, and lets the other end close. It is written at once, as
    /// far as the socket takes it: the connection may be read to its end, and closed, before this turn's flush.
    /// Gives who was there.
    pub(crate) fn dismiss(&mut self, id: ConnectionId) -> Option<Party> {
        let connection = self.hub.get_mut(id)?;
        let party = std::mem::replace(&mut connection.party, Party::Closing);
        connection.rank = Rank::Later;
        self.hub.set_timer(id, self.hub.now + DRAIN_TIMEOUT);
        self.hub.flush(id);
        self.hub.enlist(id);
        self.note_unknown(id, "closed early to make room for others");
        Some(party)
    }

    /// Ends a connection at once. Gives who was there.
    pub(crate) fn close(&mut self, id: ConnectionId, cause: &CloseCause) -> Option<Party> {
        let party = self.hub.close(id)?;
        debug!("connection {id:?} ended: {cause}");
        self.limits.forget(id);
        Some(party)
    }

    /// This node's own dials are logged by `links`, which knows the address.
    fn log_refusing(&mut self, id: ConnectionId, refusal: &Refusal) {
        let line = format!("refused a connection{}: {}", self.from(id), refusal.message);
        match self.party(id) {
            None | Some(Party::Dialled(_)) => {}
            Some(Party::Claimant | Party::Peer) => self.log_refusal(Some(refusal.reason), line),
            _ if refusal.reason == RefusalReason::Early => self.log_refusal(Some(refusal.reason), line),
            _ => self.log.warn_of_stranger(self.hub.now, line),
        }
    }

    /// A refusal between nodes is worth a warning, but for what passes by itself.
    pub(crate) fn log_refusal(&mut self, reason: Option<RefusalReason>, line: String) {
        match reason {
            Some(RefusalReason::Early) => self.log.warn_if_it_lasts(self.hub.now, line),
            _ => self.log.warn(self.hub.now, line),
        }
    }

    fn log_tls_error(&mut self, id: ConnectionId, error: &TlsError) {
        let (now, from) = (self.hub.now, self.from(id));
        match self.party(id) {
            None | Some(Party::Dialled(_)) => return,
            Some(Party::Peer | Party::Claimant) => {
                return self.log.warn(now, format!("a link has ended: {error}"));
            }
            Some(Party::Unknown) => self.traffic.on_handshake(HandshakeEnd::Failed),
            Some(_) => {}
        }
        let line = match error {
            TlsError::Refused(why) => {
                format!("somebody{from} refuses this node: {why}, unless the wrong file is there")
            }
            error => format!("refused a connection{from}: {error}"),
        };
        self.log.warn_of_stranger(now, line);
    }

    /// Where a connection comes from, for a line of the log.
    fn from(&self, id: ConnectionId) -> String {
        let from = self.hub.get(id).and_then(|connection| connection.stream.socket().peer_address());
        from.map_or_else(String::new, |from| format!(" from {}", from.ip()))
    }
}

/// The refusal of what cannot be understood.
pub(crate) fn malformed(message: String) -> Refusal {
    Refusal::new(RefusalReason::Malformed, message)
}

/// Decodes a whole payload; `what` names it in the refusal.
pub(crate) fn decode_all<T>(
    what: &str,
    payload: Bytes,
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, Refusal> {
    let mut bytes = Reader::new(payload);
    let value = decode(&mut bytes).and_then(|value| bytes.finish().map(|()| value));
    value.map_err(|error| malformed(format!("{what}: {error}")))
}
