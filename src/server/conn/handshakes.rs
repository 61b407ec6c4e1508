//! The budget of TLS handshakes that others begin. Each takes two steps of some tenths of a millisecond, and whoever can
//! reach the port can begin as many as he likes: so they take as long as all else in a turn, or one step if that is
//! longer, and the newest go first. In a storm most of the others belong to clients that have given up.

use super::{CloseCause, ConnectionKind, Connections};
use crate::net::{ConnectionId, Socket};
use crate::server::metrics::HandshakeEnd;
use crate::time::{Duration, Instant};
use crate::tls::Tls;

/// Steps in one turn, at most: 3 ms on a slow machine.
pub(crate) const STEPS_PER_TURN: usize = 8;
/// Steps of those that say they are nodes, besides. A crowd that lies about it delays no more than other nodes' dials.
pub(crate) const NODE_STEPS_PER_TURN: usize = 2;
/// Who has waited for longer is closed: it has given up, or will before its turn comes.
const TIMEOUT: Duration = Duration::from_secs(1);
/// While so many wait, nobody is accepted.
const MAX_WAITING: usize = 64;

/// Which of the two queues.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Queue {
    /// Of those that say they are nodes.
    Nodes,
    /// Of all others.
    Others,
}

/// Who waits for a step, since when; the newest is last.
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

    /// Queues a connection whose next step is costly, once that step has something to begin with.
    pub(crate) fn postpone<S: Socket>(&mut self, connections: &mut Connections<S>, id: ConnectionId) {
        let Some(connection) = connections.get(id) else { return };
        let Some(tls) = connection.stream.tls() else { return };
        if !is_costly(connections, id) || !(connection.stream.is_readable() || tls.is_greeted()) {
            return;
        }
        let is_node = tls.says_it_is_a_node();
        connections.on_tls_hello(id, is_node);
        let queue = if is_node { &mut self.nodes } else { &mut self.others };
        if queue.iter().all(|(_, other)| *other != id) {
            queue.push((connections.now(), id));
        }
    }

    /// Closes those that have waited for too long.
    pub(crate) fn close_late<S: Socket>(&mut self, connections: &mut Connections<S>) {
        let now = connections.now();
        for queue in [&mut self.nodes, &mut self.others] {
            let late = queue.iter().take_while(|(since, _)| now.since(*since) > TIMEOUT).count();
            for (_, id) in queue.drain(..late) {
                give_up(connections, id, "no time for its handshake");
            }
        }
    }

    /// Takes the newest of a queue that is worth a step. One that has said hello and closed is not. One that has closed
    /// after its second step is: a request may have come with that.
    pub(crate) fn next<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        queue: Queue,
    ) -> Option<ConnectionId> {
        let queue = match queue {
            Queue::Nodes => &mut self.nodes,
            Queue::Others => &mut self.others,
        };
        while let Some((_, id)) = queue.pop() {
            let is_hello = connections.tls(id).is_some_and(Tls::is_greeted);
            let stream = connections.get(id).map(|connection| &connection.stream);
            if stream.is_some_and(|stream| !(is_hello && stream.is_read_closed())) {
                return Some(id);
            }
            give_up(connections, id, "it has given up its handshake");
        }
        None
    }
}

/// Whether a connection must wait for its step before it is read.
pub(crate) fn is_costly<S: Socket>(connections: &Connections<S>, id: ConnectionId) -> bool {
    let connection =
        connections.get(id).filter(|connection| !matches!(connection.kind, ConnectionKind::Closing));
    connection.and_then(|connection| connection.stream.tls()).is_some_and(Tls::is_costly)
}

/// Before its handshake is over, nobody looks after a connection who would have to be told.
fn give_up<S: Socket>(connections: &mut Connections<S>, id: ConnectionId, why: &'static str) {
    connections.count_handshake(HandshakeEnd::GivenUp);
    connections.close(id, &CloseCause::Local(why));
}
