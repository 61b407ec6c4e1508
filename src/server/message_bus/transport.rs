//! Sends the replica's messages and responses, and reports the state of the connections to it.

use kvstore_core::time::{Duration, Instant};
use kvstore_net::ConnectionId;
use kvstore_protocol::client::{ResourceUsage, Response, SecurityStatus, Warning};
use kvstore_protocol::peer::PeerMessage;
use kvstore_store::Users;
use kvstore_wire::MAX_PEER_FRAME_BYTES;
use kvstore_wire::entry::Member;
use kvstore_wire::frame::HEADER_BYTES;

use super::MessageBus;
use crate::replica::{ClientConnection, Transport, resource_usage};
use crate::server::conn::Priority;
use crate::server::handle::NodeHandle;
use crate::server::http::VIEWER_OUTPUT_BYTES;
use crate::server::metrics::{Activity, MessageKind};

impl Transport for MessageBus {
    fn send(&mut self, to: Member, message: &PeerMessage) {
        self.trace.note(|| match self.links.peers.link(to) {
            Some(_) => Activity::Sent(MessageKind::of(message), to.id),
            None => Activity::Dropped(MessageKind::of(message), to.id),
        });
        self.links.send(&mut self.connections, &mut self.steps, to, message);
    }

    fn unsent(&self, to: Member) -> usize {
        self.link(to).and_then(|id| self.connections.get(id)).map_or(0, |link| link.stream.unsent())
    }

    fn reply(&mut self, client: ClientConnection, response: &Response) {
        if self.connections.is_unwanted(ConnectionId::from_u64(client.0)) {
            return;
        }
        let hidden =
            if self.is_confined(client) { response.with_addresses(String::clear) } else { None };
        let response = hidden.as_ref().unwrap_or(response);
        self.trace.note(|| Activity::Responded);
        self.clients.respond(&mut self.connections, ConnectionId::from_u64(client.0), response);
    }

    fn stream(&mut self, client: ClientConnection, response: &Response) {
        if self.connections.is_unwanted(ConnectionId::from_u64(client.0)) {
            return;
        }
        self.trace.note(|| Activity::Streamed);
        self.clients.sampler.on_frame(client, response);
        self.clients.stream(&mut self.connections, ConnectionId::from_u64(client.0), response);
    }

    fn may_stream(&mut self, client: ClientConnection) -> bool {
        self.clients.may_stream(ConnectionId::from_u64(client.0))
    }

    fn begin_step(&mut self, name: &'static str, clock: &mut dyn FnMut() -> Instant) {
        self.trace.begin_step(name, clock);
    }

    fn on_writing(&mut self, entries: usize) {
        self.trace.note(|| Activity::Writing(entries));
    }

    fn on_synced(&mut self, now: Instant, took: Duration) {
        self.trace.note(|| Activity::Synced(took));
        self.connections.set_now(now);
    }

    /// Writes queued output to all nodes first, and then to as many clients as one flush allows.
    fn flush(&mut self) {
        loop {
            let nodes = self.connections.take_dirty(Priority::First);
            if nodes.is_empty() {
                break;
            }
            for id in nodes {
                self.connections.flush(id);
            }
            self.settle();
        }
        self.clients.flush(&mut self.connections, &mut self.inbox);
        self.settle();
    }

    /// Returns each limit with its current usage. For a per-connection limit, the usage is the
    /// highest of any connection.
    fn resources(&self) -> Vec<ResourceUsage> {
        let limits = &self.connections.limits.max;
        let peers = || self.links.peers.connections().filter_map(|id| self.connections.get(id));
        let input = peers().map(|peer| peer.stream.input.len()).max().unwrap_or(0);
        let output = peers().map(|peer| peer.stream.unsent()).max().unwrap_or(0);
        let viewers =
            self.connections.limits.viewers.iter().filter_map(|id| self.connections.get(*id));
        let viewer_output = viewers.map(|viewer| viewer.stream.unsent()).max().unwrap_or(0);
        let others = [
            ("peer_input_bytes", input, MAX_PEER_FRAME_BYTES as usize + HEADER_BYTES),
            ("peer_output_bytes", output, limits.peer_output_bytes),
            ("viewer_output_bytes", viewer_output, VIEWER_OUTPUT_BYTES),
        ];
        let all = self
            .connections
            .limits
            .counts()
            .into_iter()
            .chain(self.clients.resources(limits))
            .chain(others);
        all.map(resource_usage).collect()
    }

    fn on_limit_reached(&mut self, name: &str) {
        self.connections.on_limit_reached(name);
    }

    fn describe_client(&self, client: ClientConnection) -> Option<String> {
        self.clients.describe(ConnectionId::from_u64(client.0))
    }

    fn client_address(&self, client: ClientConnection) -> Option<String> {
        self.clients.address_of(client)
    }

    fn security(&self) -> SecurityStatus {
        self.connections.encryption.status()
    }

    fn revocation_file(&self) -> Option<u64> {
        self.connections.encryption.revocation_file()
    }

    fn follow_users(&mut self, users: &Users) {
        if self.connections.encryption.follow_users(users) {
            self.connections.find_unwanted();
        }
    }

    fn warnings(&self) -> Vec<Warning> {
        let now = self.connections.now();
        let mut warnings = self.links.warnings(now);
        warnings
            .extend(self.connections.encryption.warnings(now, self.links.peers.view().local_id()));
        warnings.extend(self.handle.iter().flat_map(NodeHandle::warnings));
        warnings
    }

    fn waiting_for(&self) -> String {
        self.links.waiting_for()
    }
}
