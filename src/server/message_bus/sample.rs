//! Samples the bus's links, sockets and timers for the metrics and the live view.

use kvstore_core::types::NodeId;
use kvstore_net::ConnectionId;
use kvstore_wire::entry::Member;

use super::MessageBus;
use crate::server::conn::{ConnectionKind, ConnectionTimer};
use crate::server::metrics::{
    LoopState, NetworkMetrics, PendingTimer, SAMPLED_SOCKETS, SAMPLED_TIMERS, SocketState,
};

impl NetworkMetrics for MessageBus {
    fn hears(&self, member: Member) -> bool {
        self.links.hears(&self.connections, member)
    }

    fn unreachable_members(&self) -> Vec<(NodeId, &str)> {
        self.links.unreachable_members(self.connections.now()).collect()
    }

    fn expiring_clients(&self) -> Vec<(i64, String)> {
        self.connections.encryption.expiring_clients(self.connections.now()).collect()
    }

    /// Returns some of the earliest timers, and some sockets: first the connections to other nodes,
    /// then the clients with the most unsent output, and then those in the first slots.
    fn loop_state(&self) -> LoopState {
        let candidates = (self.links.peers.connections().take(SAMPLED_SOCKETS / 2))
            .chain(self.clients.by_output().take(SAMPLED_SOCKETS / 2))
            .chain(self.connections.in_first_slots(SAMPLED_SOCKETS));
        let mut ids = Vec::new();
        for id in candidates {
            if ids.len() < SAMPLED_SOCKETS && !ids.contains(&id) {
                ids.push(id);
            }
        }
        let timers = self.connections.timers.iter().take(SAMPLED_TIMERS).map(|(due, timer)| {
            let slot =
                if let ConnectionTimer::Connection(id) = timer { Some(id.slot) } else { None };
            PendingTimer { name: timer.name(), slot, due }
        });
        LoopState {
            open: self.connections.len(),
            sockets: ids.into_iter().filter_map(|id| self.socket_state(id)).collect(),
            timers: timers.collect(),
        }
    }
}

impl MessageBus {
    fn socket_state(&self, id: ConnectionId) -> Option<SocketState> {
        let connection = self.connections.get(id)?;
        let stream = &connection.stream;
        let kind = match connection.kind() {
            ConnectionKind::Unknown | ConnectionKind::Claimant => "unidentified",
            ConnectionKind::Dialled(_) | ConnectionKind::DialBack(_) | ConnectionKind::Overdue => {
                "dialling"
            }
            ConnectionKind::Peer => "node",
            ConnectionKind::Client => "client",
            ConnectionKind::Http if self.connections.limits.viewers.contains(&id) => "viewer",
            ConnectionKind::Http => "HTTP",
            ConnectionKind::Closing => "closing",
        };
        let is_paused = connection.kind() == ConnectionKind::Client
            && (self.clients.available(id, stream.unsent()) == 0
                || self.clients.input_allowance(&self.connections, id) == 0);
        Some(SocketState {
            slot: id.slot,
            kind,
            node: self.links.peers.node_behind(id).map(|member| member.id),
            is_readable: stream.is_readable(),
            is_writable: stream.is_writable(),
            is_paused,
            input_bytes: stream.input.len(),
            output_bytes: stream.unsent(),
        })
    }
}
