//! Limits the time that each turn spends on incoming TLS handshakes.
//!
//! A handshake has two steps that each take a fraction of a millisecond, and any host that can
//! reach the port can start any number of them. Handshakes therefore get only as much time as the
//! rest of the turn took, but at least one step. The newest go first, because under overload most
//! older ones belong to clients that have given up.

use kvstore_core::time::{Duration, Instant};
use kvstore_net::ConnectionId;
use kvstore_tls::Tls;

use super::{CloseCause, ConnectionKind, Connections};

/// The maximum number of TLS handshake steps per turn. They take about 3 ms on a slow machine.
pub(crate) const STEPS_PER_TURN: usize = 8;
/// TLS handshake steps per turn that are reserved for connections that claim to be nodes. An
/// attacker who falsely claims to be a node can delay only this queue, not the handshakes of
/// clients.
pub(crate) const NODE_STEPS_PER_TURN: usize = 2;
/// How long a connection may wait in the queue for a TLS handshake step. After that it is closed,
/// since the remote end has probably given up.
const TIMEOUT: Duration = Duration::from_secs(1);
/// No connections are accepted while this many handshakes are waiting.
const MAX_WAITING: usize = 64;

/// The queue in which a TLS handshake waits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queue {
    /// Connections that claim to be nodes.
    Nodes,
    /// All other connections.
    Others,
}

/// Connections that wait for a TLS handshake step, oldest first, with the time at which each was
/// queued.
#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    nodes: Vec<(Instant, ConnectionId)>,
    others: Vec<(Instant, ConnectionId)>,
}

impl Handshakes {
    pub(crate) fn has_capacity(&self) -> bool {
        self.others.len() < MAX_WAITING
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.others.is_empty()
    }

    /// Queues a connection if its next TLS handshake step is expensive and the input for that step
    /// has arrived.
    pub(crate) fn postpone(&mut self, connections: &mut Connections, id: ConnectionId) {
        let Some(connection) = connections.get(id) else { return };
        let Some(tls) = connection.stream.tls() else { return };
        if !is_costly(connections, id) || !(connection.stream.is_readable() || tls.is_greeted()) {
            return;
        }
        let is_node = tls.claims_to_be_node();
        connections.limits.on_hello(id, is_node);
        let queue = if is_node { &mut self.nodes } else { &mut self.others };
        if queue.iter().all(|(_, other)| *other != id) {
            queue.push((connections.now(), id));
        }
    }

    /// Closes the connections that have waited too long for a handshake step.
    pub(crate) fn close_late(&mut self, connections: &mut Connections) {
        let now = connections.now();
        for queue in [&mut self.nodes, &mut self.others] {
            let late = queue.iter().take_while(|(since, _)| now.since(*since) > TIMEOUT).count();
            for (_, id) in queue.drain(..late) {
                give_up(connections, id, "the TLS handshake waited too long in the queue");
            }
        }
    }

    /// Takes the newest connection in `queue` whose TLS handshake should continue.
    ///
    /// A connection that the remote end closed right after its TLS hello is dropped. One that was
    /// closed after the remote end finished its side of the handshake is kept, because a request
    /// may have arrived with it.
    pub(crate) fn next(
        &mut self,
        connections: &mut Connections,
        queue: Queue,
    ) -> Option<ConnectionId> {
        let queue = match queue {
            Queue::Nodes => &mut self.nodes,
            Queue::Others => &mut self.others,
        };
        while let Some((_, id)) = queue.pop() {
            let is_hello = connections.tls(id).is_some_and(Tls::is_greeted);
            if connections
                .get(id)
                .is_some_and(|connection| !(is_hello && connection.stream.is_read_closed()))
            {
                return Some(id);
            }
            give_up(connections, id, "the remote end closed during the TLS handshake");
        }
        None
    }
}

/// Returns whether a connection must wait for an expensive TLS handshake step before it is read.
pub(crate) fn is_costly(connections: &Connections, id: ConnectionId) -> bool {
    connections.tls(id).is_some_and(Tls::is_costly)
        && connections.kind(id) != Some(ConnectionKind::Closing)
}

/// Closes a connection during its TLS handshake. The connection is not identified yet, so no other
/// module has to be notified.
fn give_up(connections: &mut Connections, id: ConnectionId, why: &'static str) {
    connections.handshake_counts.given_up += 1;
    connections.close(id, &CloseCause::Local(why));
}
