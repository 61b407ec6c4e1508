//! Reads connections within per-turn budgets and dispatches their frames.
//!
//! The bus splits each connection's input into frames and passes them to the module that serves the
//! connection:
//!
//! ```text
//! MessageBus            reads within budgets; dispatches frames, timers and closes
//!   PeerDriver          other nodes: dials, hellos, Raft messages
//!   Clients             requests, permissions, pending responses
//!   HttpConnections     health probes, metrics collectors, viewers
//!   Handshakes          connections that wait for an expensive TLS step
//!     Connections       the sockets, their timers and limits, and the ready queues
//! ```
//!
//! Each part calls only the parts that are indented further. Events for the replica are queued in
//! order as [`Inbound`] values, and the replica sends through the bus's
//! [`Transport`](crate::replica::Transport) implementation.
//!
//! This file has the bus's state, and closes connections. A connection passes through `accepting`,
//! `reading` and `dispatch`, and its output through `transport`. `timers` enforces its deadlines.
//!
//! The bus never polls. The server's event loop or a simulator passes in readiness events and the
//! time.

mod accepting;
mod dispatch;
mod reading;
mod sample;
mod surveys;
mod timers;
mod transport;
mod viewers;

use std::net::SocketAddr;

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_net::{ConnectionId, ListenerKind, Readiness, SocketDriver};
use kvstore_timer_wheel::TimerKey;
use kvstore_wire::entry::{HighWaterMark, Member};

pub use self::reading::ReadBudget;
use super::clients::Clients;
pub use super::conn::Encryption;
use super::conn::handshakes::Handshakes;
use super::conn::{
    CloseCause, ConnectionKind, ConnectionSlot, ConnectionTimer, Connections, Limits,
};
use super::handle::NodeHandle;
use super::http::HttpConnections;
pub use super::inbound::Inbound;
use super::inbound::Inbox;
use super::metrics::{ElectionSteps, TurnTrace};
use super::peers::{MembershipView, PeerDriver, Peers};
use crate::replica::ClientConnection;

/// Owns all connections of a node and dispatches their input.
///
/// Invariants:
///
/// * Each accepted client produces exactly one `ClientHello` and one `ClientGone`.
/// * For each member, `LinkUp` and `LinkDown` alternate, except that `LinkUp` repeats when another
///   connection replaces the link or the member's address is verified.
pub struct MessageBus {
    pub(super) connections: Connections,
    pub(super) links: PeerDriver,
    pub(super) clients: Clients,
    pub(super) http: HttpConnections,
    handshakes: Handshakes,
    inbox: Inbox,
    /// The election events that the event stream shows.
    pub(super) steps: ElectionSteps,
    /// The record of what the current and the latest turns did.
    pub(super) trace: TurnTrace,
    /// The handle that supplies the note and the key for responses to surveys. Without one, the
    /// node accepts no surveys.
    pub(super) handle: Option<NodeHandle>,
    /// Bytes read from unidentified connections in this turn.
    unauthenticated_bytes: usize,
    /// A reusable buffer for the timers that have fired.
    fired: Vec<(TimerKey, ConnectionTimer)>,
}

impl MessageBus {
    /// Creates a bus that accepts connections from `driver`, and immediately starts dialling the
    /// addresses in `peers`.
    pub fn new(
        driver: Box<dyn SocketDriver>,
        peers: Peers,
        limits: Limits,
        encryption: Encryption,
        now: Instant,
    ) -> Self {
        let mut connections = Connections::new(driver, limits, encryption, now);

        let links = PeerDriver::start(&mut connections, peers);
        let mut bus = Self {
            connections,
            links,
            clients: Clients::new(limits.budget),
            http: HttpConnections::default(),
            handshakes: Handshakes::default(),
            inbox: Inbox::new(),
            steps: ElectionSteps::default(),
            trace: TurnTrace::default(),
            handle: None,
            unauthenticated_bytes: 0,
            fired: Vec::new(),
        };
        bus.settle();
        bus
    }

    /// Takes each `HOST:PORT` that needs a DNS lookup. The caller passes the results to
    /// [`MessageBus::on_looked_up`] when they arrive.
    pub fn take_look_ups(&mut self) -> Vec<String> {
        std::mem::take(&mut self.links.look_ups)
    }

    /// Handles the result of the DNS lookup for `address`.
    pub fn on_looked_up(
        &mut self,
        now: Instant,
        address: &str,
        found: &Result<Vec<SocketAddr>, String>,
    ) {
        self.connections.set_now(now);
        self.links.on_looked_up(&mut self.connections, address, found);
        self.settle();
    }

    /// Takes the oldest event that the node has not handled yet.
    pub fn next_inbound(&mut self) -> Option<Inbound> {
        self.inbox.pop_front().inspect(|inbound| self.trace.note(|| inbound.activity()))
    }

    /// Applies a change of the cluster's membership to the links.
    pub fn set_membership(&mut self, membership: MembershipView) {
        self.links.set_membership(&mut self.connections, membership);
        self.settle();
    }

    /// Passes on the replica's state, which decides which nodes may connect. `high_water_mark`
    /// lists the members whose highest observed boot number or log index has changed since the last
    /// call.
    pub fn set_peer_status(
        &mut self,
        last_index: LogIndex,
        committed: LogIndex,
        has_leader: bool,
        high_water_mark: impl Iterator<Item = (Member, HighWaterMark)>,
    ) {
        let peers = &mut self.links.peers;
        peers.set_has_leader(self.connections.now(), has_leader);
        peers.set_last_index(last_index);
        peers.set_committed(committed);
        for (node, high_water_mark) in high_water_mark {
            peers.on_high_water_mark(node, high_water_mark);
        }
        self.settle();
    }

    /// Records a readiness event for a connection. Events for closed connections are ignored.
    pub fn on_event(&mut self, id: ConnectionId, readiness: Readiness) {
        self.connections.on_event(id, readiness);
    }

    /// Records that a listener may have connections waiting to be accepted.
    pub fn on_listener_ready(&mut self, listener: ListenerKind) {
        self.connections.on_listener_ready(listener);
    }

    /// Returns whether work is pending that no poll event will announce, so the next poll must not
    /// block.
    pub fn has_work(&self) -> bool {
        self.connections.has_work()
            || self.clients.has_work()
            || !self.inbox.is_empty()
            || !self.handshakes.is_empty()
    }

    /// Returns the connection that is the link to `node`, if there is one.
    pub fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.peers.link(node)
    }

    /// Returns whether a client can reach no other member, for example because they require TLS and
    /// it has none. Their addresses are hidden from it: it would dial the leader and give up when
    /// that failed, although this node would relay its requests.
    pub(super) fn is_confined(&self, client: ClientConnection) -> bool {
        self.connections
            .get(ConnectionId::from_u64(client.0))
            .is_some_and(ConnectionSlot::is_confined)
    }

    /// Returns whether the connection to `node` has unread input, or a frame that is still
    /// arriving.
    pub(super) fn has_unread(&self, node: Member) -> bool {
        let link = self.link(node).and_then(|id| self.connections.get(id));
        let (now, heartbeat) = (self.connections.now(), self.links.peers.heartbeat());
        link.is_some_and(|link| link.has_input() || link.may_end_soon(now, heartbeat))
    }

    /// Returns whether `node` has a link with neither unread input nor an incomplete frame. A frame
    /// that has stopped arriving is not [unread](Self::has_unread), but it is still incomplete.
    pub(super) fn is_drained(&self, node: Member) -> bool {
        let link = self.link(node).and_then(|id| self.connections.get(id));
        link.is_some_and(|link| !link.has_input() && link.awaits_input_since().is_none())
    }

    /// Closes connections whose certificate is no longer accepted and releases closed sockets, up
    /// to the per-turn limits. Call this at the end of each turn.
    pub fn reap(&mut self) {
        self.connections.evict_unwanted();
        self.settle();
        self.connections.reap();
    }

    /// Asserts the invariants of [`Peers`]. Call it between turns.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.links.peers.check_invariants();
    }

    /// Closes failed connections and runs the effects queued by `PeerDriver`, until neither
    /// produces more work.
    fn settle(&mut self) {
        loop {
            while let Some((id, cause)) = self.connections.next_failed() {
                self.end(id, cause);
            }
            if !self.links.run_effects(&mut self.connections, &mut self.inbox, &mut self.steps) {
                return;
            }
        }
    }

    /// Closes a connection and notifies the module that served it.
    fn end(&mut self, id: ConnectionId, cause: CloseCause) {
        match self.connections.end(id, cause) {
            Some((ConnectionKind::Client, _)) => {
                self.clients.on_gone(&mut self.connections, &mut self.inbox, id)
            }
            Some((kind, cause)) => self.links.on_gone(&mut self.connections, id, kind, &cause),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests;
