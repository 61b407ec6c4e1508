//! From bytes to whoever understands them, within budgets.
//!
//! The bus reads connections and cuts frames out of their input. It decides nothing about them, but passes each on:
//!
//! ```text
//! MessageBus            reads within budgets; passes on frames, timers and the ends of connections
//!   links               other nodes: dials, introductions, messages
//!   clients             requests, rights, answers that wait
//!   http_connections    probes, collectors, viewers
//!   handshakes          who waits for the costly steps of TLS
//!     connections       who is behind each connection; accepting, refusing, closing
//!       hub             the streams, their timers, and which of them have work
//! ```
//!
//! Each calls only those that are indented further. All that the replica must learn leaves as an [`Inbound`], in the order
//! in which it happened; what the replica has to say comes in by its [`Transport`].
//!
//! There is no poll here: readiness and time are handed in, by the server's loop or by a simulator.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use crate::net::{ConnectionId, Door, Readiness, Socket};
use crate::replica::{ClientConnection, Transport};
use crate::server::clients::Clients;
use crate::server::conn::connection_limits::Limits;
pub use crate::server::conn::connections::Inbound;
use crate::server::conn::connections::{Connections, Party, malformed};
use crate::server::conn::handshakes::{self, Handshakes, NODE_STEPS_PER_TURN, Queue, STEPS_PER_TURN};
use crate::server::conn::hub::{CloseCause, Connection, Rank, Timer};
use crate::server::http::connections::{self as http_connections, VIEWER_OUTPUT_BYTES};
use crate::server::http::protocol as http;
use crate::server::metrics::traffic::HandshakeEnd;
use crate::server::peers::Links;
use crate::server::peers::{Membership, Peers};
pub use crate::server::tls::encryption::Encryption;
use crate::time::Instant;
use crate::timer_wheel::TimerKey;
use crate::tls::Tls;
use crate::types::LogIndex;
use crate::wire::client::{Bound, Response, SecurityStatus};
use crate::wire::entry::{Member, Reached};
use crate::wire::frame::{self, Frame, FrameKind, HEADER_BYTES};
use crate::wire::hello::{Refusal, RefusalReason, Welcome};
use crate::wire::peer::Message;
use crate::wire::{MAX_CLIENT_FRAME_BYTES, MAX_HELLO_BYTES, MAX_PEER_FRAME_BYTES};

const HELLO_BUDGET: ReadBudget = ReadBudget { bytes: MAX_HELLO_BYTES as usize + HEADER_BYTES, frames: 1 };
const CLIENT_BUDGET: ReadBudget = ReadBudget { bytes: 64 << 10, frames: 128 };
const PEER_BUDGET: ReadBudget = ReadBudget { bytes: 1 << 20, frames: usize::MAX };
/// What is read in one turn of all who have not introduced themselves, in bytes, but for the last one's.
const STRANGERS_BYTES: usize = 1 << 20;

/// How much may be read in one turn, so that nobody starves another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBudget {
    /// Bytes read from the socket, at most. Small records of TLS count as more.
    pub bytes: usize,
    /// Frames cut out of them, at most.
    pub frames: usize,
}

impl ReadBudget {
    /// Nothing.
    pub const NONE: Self = Self { bytes: 0, frames: 0 };

    /// Takes off what was used.
    pub fn spend(&mut self, used: ReadBudget) {
        self.bytes = self.bytes.saturating_sub(used.bytes);
        self.frames = self.frames.saturating_sub(used.frames);
    }

    /// Whether of one of the two nothing is left.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.bytes == 0 || self.frames == 0
    }
}

/// All connections of a node, and who is behind them.
///
/// Invariants: of each client that was admitted, exactly one `ClientHello` and one `ClientGone`
/// leave; of each member, `LinkUp` and `LinkDown` by turns, but for an `Up` after an `Up` where
/// another link took over, or has shown where the member is.
pub struct MessageBus<S: Socket> {
    pub(crate) connections: Connections<S>,
    pub(crate) links: Links,
    clients: Clients,
    handshakes: Handshakes,
    /// What was read in this turn of all who have not introduced themselves.
    strangers_bytes: usize,
    /// Timers that fire now.
    fired: Vec<(TimerKey, Timer)>,
}

impl<S: Socket> MessageBus<S> {
    /// A bus that accepts from `driver` and dials the entries that `peers` was made with. The first dials
    /// begin at once.
    pub fn new(
        driver: S::Driver,
        peers: Peers,
        limits: Limits,
        encryption: Encryption,
        now: Instant,
    ) -> Self {
        let mut connections = Connections::new(driver, limits, encryption, now);
        connections.encryption.set_members(&connections.hub, peers.member_ids());
        let links = Links::start(&mut connections, peers);
        let (clients, handshakes) = (Clients::new(), Handshakes::default());
        let mut bus = Self { connections, links, clients, handshakes, strangers_bytes: 0, fired: Vec::new() };
        bus.settle();
        bus
    }

    /// Each `HOST:PORT` whose name must be looked up, since the last call. What comes of it goes to
    /// [`MessageBus::on_looked_up`], whenever that is.
    pub fn take_look_ups(&mut self) -> Vec<String> {
        std::mem::take(&mut self.links.look_ups)
    }

    /// The name service has told where a `HOST:PORT` is, or why it cannot.
    pub fn on_looked_up(&mut self, now: Instant, address: &str, found: &Result<Vec<SocketAddr>, String>) {
        self.connections.hub.now = now;
        self.links.on_looked_up(&mut self.connections, address, found);
        self.settle();
    }

    /// The next thing that has happened.
    pub fn next_inbound(&mut self) -> Option<Inbound> {
        self.connections.inbox.pop_front()
    }

    /// The log says something else of the members.
    pub fn set_membership(&mut self, membership: Membership) {
        self.links.peers.set_membership(self.connections.hub.now, membership);
        self.connections.encryption.set_members(&self.connections.hub, self.links.peers.member_ids());
        self.links.look_after_founding(&mut self.connections);
        self.settle();
    }

    /// How far this node's disk has come, how much is committed, whether a leader is known, and what was seen of other members since the last
    /// call.
    pub fn set_peer_status(
        &mut self,
        last_index: LogIndex,
        committed: LogIndex,
        has_leader: bool,
        reached: Vec<(Member, Reached)>,
    ) {
        self.links.peers.set_has_leader(self.connections.hub.now, has_leader);
        self.links.peers.set_last_index(last_index);
        self.links.peers.set_committed(committed);
        for (node, reached) in reached {
            self.links.peers.on_reached(node, reached);
        }
        self.settle();
    }

    /// An event names a connection. One that was closed meanwhile is no longer known.
    pub fn on_event(&mut self, id: ConnectionId, readiness: Readiness) {
        self.connections.hub.on_event(id, readiness);
    }

    /// An event says that somebody wants to connect.
    pub fn on_listener_ready(&mut self, door: Door) {
        self.connections.hub.on_listener_ready(door);
    }

    /// Whether something is left to do for which no event will come.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.connections.hub.has_work()
            || self.clients.has_work()
            || !self.connections.inbox.is_empty()
            || !self.handshakes.is_empty()
            || self.connections.encryption.has_unwanted()
    }

    /// How many nodes (and connections that have not said what they are) may have input.
    #[must_use]
    pub fn ready_peers(&self) -> usize {
        self.connections.hub.ready(Rank::First)
    }

    /// How many clients may have input.
    #[must_use]
    pub fn ready_clients(&self) -> usize {
        self.connections.hub.ready(Rank::Later)
    }

    /// The link to a member.
    #[must_use]
    pub fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.peers.link(node)
    }

    /// Reads from the node that has waited longest, within its budget; or from somebody unknown, if there is time for more of
    /// those in this turn.
    pub fn read_next_peer(&mut self, now: Instant) {
        self.connections.hub.now = now;
        let Some(id) = self.connections.hub.next_ready(Rank::First) else { return };
        let party = self.connections.party(id);
        let (is_peer, is_unknown) =
            (matches!(party, Some(Party::Peer)), matches!(party, Some(Party::Unknown)));
        if is_unknown && self.strangers_bytes >= STRANGERS_BYTES {
            return self.connections.hub.enlist(id);
        }
        self.connections.hub.work = 0;
        self.read(id, if is_peer { PEER_BUDGET } else { HELLO_BUDGET });
        self.strangers_bytes += if is_unknown { self.connections.hub.work } else { 0 };
        self.settle();
    }

    /// Reads from the client that has waited longest, within its budget. How much that was: a frame at least,
    /// since a crowd of whom each sends a byte takes its time, too.
    pub fn read_next_client(&mut self, now: Instant) -> ReadBudget {
        self.connections.hub.now = now;
        let Some(id) = self.connections.hub.next_ready(Rank::Later) else { return ReadBudget::NONE };
        self.connections.hub.work = 0;
        let frames = self.read(id, CLIENT_BUDGET);
        self.settle();
        ReadBudget { frames: frames.max(1), bytes: self.connections.hub.work }
    }

    /// Lets in who waits outside, a bounded number at once.
    pub fn accept(&mut self, now: Instant) {
        self.connections.hub.now = now;
        for _ in 0..self.connections.limits.accepts_per_turn() {
            match self.handshakes.has_room().then(|| self.connections.accept()).flatten() {
                Some((id, Door::Side)) => http_connections::begin(&mut self.connections, id, Door::Side),
                Some((_, Door::Main)) => {}
                None => break,
            }
        }
        self.settle();
    }

    /// Does as many steps of TLS handshakes as the turn has time for that began at `now`: one at least. `clock` tells
    /// the time.
    pub fn shake_hands(&mut self, now: Instant, mut clock: impl FnMut() -> Instant) {
        (self.connections.hub.now, self.strangers_bytes) = (now, 0);
        if self.handshakes.is_empty() {
            return;
        }
        self.handshakes.close_late(&mut self.connections);
        for _ in 0..NODE_STEPS_PER_TURN {
            self.handshake_step(Queue::Nodes);
        }
        let begun = clock();
        let end = begun + begun.since(now);
        for _ in 0..STEPS_PER_TURN {
            self.handshake_step(Queue::Others);
            if clock() >= end {
                break;
            }
        }
        self.flush();
    }

    /// When [`MessageBus::fire_timers`] must be called at the latest.
    #[must_use]
    pub fn next_wake(&self) -> Option<Instant> {
        self.connections.hub.timers.next_wake()
    }

    /// Fires what is due.
    pub fn fire_timers(&mut self, now: Instant) {
        self.connections.hub.now = now;
        let mut fired = std::mem::take(&mut self.fired);
        self.connections.hub.timers.advance(now, &mut fired);
        for (key, timer) in fired.drain(..) {
            match timer {
                Timer::Connection(id) => self.on_connection_timer(id, key),
                Timer::Accept => self.connections.hub.resume_accepting(),
                Timer::Redial(entry) => self.links.on_redial(&mut self.connections, entry),
                Timer::Inquiry(entry) => self.links.peers.on_inquiry_timer(now, entry),
                Timer::Founding => self.links.on_founding_timer(&mut self.connections),
            }
        }
        self.fired = fired;
        self.settle();
    }

    /// Answers a client's introduction.
    pub fn welcome(&mut self, client: ClientConnection, welcome: &Welcome) {
        self.connections
            .queue(ConnectionId::from_u64(client.0), FrameKind::Welcome, |out| welcome.encode(out));
    }

    /// Puts out who is unwanted, and closes the sockets of what has ended, as many of both as one turn may. Call it at the
    /// turn's end.
    pub fn reap(&mut self) {
        self.connections.encryption.put_out(&mut self.connections.hub);
        self.settle();
        self.connections.hub.reap();
    }

    /// Closes what cannot go on, and does what the rules of links ask for, until there is nothing more.
    fn settle(&mut self) {
        loop {
            while let Some((id, cause)) = self.connections.hub.next_failed() {
                self.end(id, cause);
            }
            let effects = self.links.peers.take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                self.links.run_effect(&mut self.connections, effect);
            }
        }
    }

    /// One connection's turn, unless it waits for a step of its handshake. How many frames it gave.
    fn read(&mut self, id: ConnectionId, budget: ReadBudget) -> usize {
        let frames = if handshakes::is_costly(&self.connections, id) { 0 } else { self.read_now(id, budget) };
        self.handshakes.postpone(&mut self.connections, id);
        frames
    }

    /// The same, whatever it takes.
    fn read_now(&mut self, id: ConnectionId, mut budget: ReadBudget) -> usize {
        let Some(Connection { stream, party, .. }) = self.connections.hub.get(id) else { return 0 };
        if let Party::Client(client) = party {
            budget.frames = budget.frames.min(client.room(stream.unsent()));
        }
        let mut frames = 0;
        let result = if !stream.is_connected() {
            self.links.finish_connect(&mut self.connections, id).map_err(CloseCause::Io)
        } else if matches!(party, Party::Http(_)) {
            http_connections::read(&mut self.connections, id)
        } else if budget.frames > 0 {
            let result = self.read_frames(id, budget, &mut frames);
            self.connections.hub.on_read(id, frames > 0);
            self.clients.on_read(&mut self.connections.hub, id);
            result
        } else if stream.is_write_closed() {
            Err(CloseCause::Own("it takes no answers any more"))
        } else {
            Ok(()) // it is read again once its answers have left
        };
        if let Err(cause) = result {
            self.end(id, cause);
        }
        frames
    }

    /// Reads within the budget, and takes in each whole frame.
    fn read_frames(
        &mut self,
        id: ConnectionId,
        budget: ReadBudget,
        frames: &mut usize,
    ) -> Result<(), CloseCause> {
        let mut bytes = 0;
        // It may have ended by its last frame.
        loop {
            let is_unknown = matches!(self.connections.party(id), Some(Party::Unknown));
            if is_unknown && !self.connections.on_first_bytes(id)? {
                break;
            }
            let Some(Connection { stream, party, has_more, .. }) = self.connections.hub.get_mut(id) else {
                break;
            };
            let limit = match party {
                Party::Client(_) => MAX_CLIENT_FRAME_BYTES,
                Party::Peer => MAX_PEER_FRAME_BYTES,
                _ => MAX_HELLO_BYTES,
            };
            if matches!(party, Party::Closing) {
                stream.input.clear();
            }
            let is_http = stream.input.first().is_some_and(|byte| http::is_first_byte(*byte));
            if is_http && matches!(party, Party::Unknown) {
                http_connections::begin(&mut self.connections, id, Door::Main);
                break;
            }
            *has_more = *frames == budget.frames && !stream.input.is_empty();
            if *has_more {
                break;
            }
            if let Some(frame) = frame::cut(&mut stream.input, limit)? {
                *frames += 1;
                if let Err(refusal) = self.on_frame(id, frame) {
                    self.end(id, refusal.into());
                }
            } else if stream.is_readable() && bytes < budget.bytes {
                bytes += self.connections.hub.read(id, budget.bytes - bytes)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Passes a frame to whoever looks after its sender.
    fn on_frame(&mut self, id: ConnectionId, Frame { kind, payload }: Frame) -> Result<(), Refusal> {
        let Self { connections, links, clients, .. } = self;
        let Some(party) = connections.party(id) else { return Ok(()) };
        match (party, kind) {
            (Party::Client(_), FrameKind::Request) => clients.on_request(connections, id, payload)?,
            (Party::Peer, FrameKind::Message) => links.on_message(connections, id, payload)?,
            (Party::Unknown, FrameKind::ClientHello) => Clients::on_hello(connections, id, payload)?,
            (Party::Unknown | Party::Peer, FrameKind::PeerHello) => {
                links.on_hello(connections, id, None, payload)?
            }
            (&Party::Dialled(entry), FrameKind::PeerHello) => {
                links.on_hello(connections, id, Some(entry), payload)?
            }
            // This proves what a refused connection proves: the process that had this address before is dead.
            (Party::Dialled(_) | Party::Inquiring(_), FrameKind::Refusal) if is_loading(&payload) => {
                let error = io::Error::new(ErrorKind::ConnectionRefused, "it is loading its data directory");
                self.end(id, CloseCause::Io(error));
            }
            (Party::Dialled(_) | Party::Peer, FrameKind::Refusal) => {
                links.on_refusal(connections, id, payload)
            }
            (Party::Unknown, FrameKind::Inquiry) => links.on_inquiry(connections, id, payload)?,
            (&Party::Inquiring(entry), FrameKind::Confirmation) => {
                links.on_confirmation(connections, id, entry, payload)?
            }
            // The dial of the same address is refused, too, and logs why.
            (Party::Inquiring(_), FrameKind::Refusal) => self.end(id, CloseCause::Refused),
            (Party::Closing, _) => {}
            (_, kind) => return Err(malformed(format!("no frame of kind {kind:?} is expected here"))),
        }
        Ok(())
    }

    /// One step of the handshake of the next in a queue.
    fn handshake_step(&mut self, queue: Queue) {
        let Some(id) = self.handshakes.next(&mut self.connections, queue) else { return };
        let Some(Connection { stream, .. }) = self.connections.hub.get_mut(id) else { return };
        let is_hello = stream.tls().is_some_and(Tls::is_greeted);
        match stream.answer_hello() {
            Err(error) => self.end(id, error.into()),
            Ok(()) if is_hello => self.connections.hub.on_read(id, false),
            Ok(()) => _ = self.read_now(id, HELLO_BUDGET),
        }
        if self.connections.tls(id).is_some_and(Tls::may_seal) {
            self.connections.traffic.on_handshake(HandshakeEnd::Ok);
        }
    }

    /// A connection is to be looked at: it had a time by which something was due, or may have stalled.
    fn on_connection_timer(&mut self, id: ConnectionId, key: TimerKey) {
        let now = self.connections.hub.now;
        let Some(connection) = self.connections.hub.on_timer(id, key) else { return };
        let due = match &connection.party {
            Party::Client(client) => connection.stalls_at().into_iter().chain([client.idle_at(now)]).min(),
            Party::Http(http) => http.due(connection, now),
            Party::Peer => connection.stalls_at(),
            _ => Some(now),
        };
        match due {
            None => {}
            Some(at) if at > now => self.connections.hub.set_timer(id, at),
            Some(_) => {
                let refusal = self.links.peers.refusal_of_overdue(id);
                self.end(id, refusal.map_or(CloseCause::Own("it took too long"), CloseCause::Refusing));
            }
        }
    }

    /// Ends a connection, and tells whoever looked after it.
    fn end(&mut self, id: ConnectionId, cause: CloseCause) {
        match self.connections.end(id, cause) {
            Some((Party::Client(client), _)) => self.clients.on_gone(&mut self.connections, id, client),
            Some((party, cause)) => self.links.on_gone(&mut self.connections, id, &party, &cause),
            None => {}
        }
    }
}

/// Returns whether a rejection frame comes from a node that is still loading.
fn is_loading(rejection: &[u8]) -> bool {
    rejection.first() == Some(&(RefusalReason::Loading as u8))
}

impl<S: Socket> Transport for MessageBus<S> {
    fn send(&mut self, to: Member, message: &Message) {
        self.links.send(&mut self.connections, to, message);
    }

    fn reply(&mut self, client: ClientConnection, response: &Response) {
        self.clients.answer(&mut self.connections, ConnectionId::from_u64(client.0), response);
    }

    fn on_synced(&mut self, now: Instant) {
        self.connections.hub.now = now;
    }

    /// To nodes first and all of it, to clients as much as one flush may.
    fn flush(&mut self) {
        loop {
            let nodes = self.connections.hub.take_dirty(Rank::First);
            if nodes.is_empty() {
                break;
            }
            for id in nodes {
                self.connections.hub.flush(id);
            }
            self.settle();
        }
        self.clients.flush(&mut self.connections.hub);
        self.settle();
    }

    /// Each bound, with the largest use of any one connection where it holds for each.
    fn bounds(&self) -> Vec<Bound> {
        let limits = self.connections.limits.limits;
        let most_others = |bytes: fn(&Connection<S, Party>) -> usize| {
            self.links
                .peers
                .connections()
                .filter_map(|id| self.connections.hub.get(id))
                .map(bytes)
                .max()
                .unwrap_or(0)
        };
        let input = most_others(|connection| connection.stream.input.len());
        let output = most_others(|connection| connection.stream.unsent());
        let viewers = self.connections.limits.viewers().iter().filter_map(|id| self.connections.hub.get(*id));
        let viewer_output = viewers.map(|viewer| viewer.stream.unsent()).max().unwrap_or(0);
        let others = [
            ("peer_input_bytes", input, MAX_PEER_FRAME_BYTES as usize + HEADER_BYTES),
            ("peer_output_bytes", output, limits.peer_output_bytes),
            ("viewer_output_bytes", viewer_output, VIEWER_OUTPUT_BYTES),
        ];
        let all =
            self.connections.limits.counts().into_iter().chain(self.clients.bounds(limits)).chain(others);
        all.map(|(name, used, cap)| Bound { name: name.to_owned(), used: used as u64, cap: cap as u64 })
            .collect()
    }

    fn security(&self) -> SecurityStatus {
        self.connections.encryption.status()
    }

    fn waiting_for(&self) -> String {
        self.links
            .peers
            .waiting()
            .map_or_else(|| "the cluster is being founded".to_owned(), |waiting| waiting.to_string())
    }
}

#[cfg(test)]
mod tests;
