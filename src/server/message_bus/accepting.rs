//! Sets up new connections: accepts them, runs their TLS handshakes, and greets or rejects clients.

use kvstore_core::time::Instant;
use kvstore_net::ListenerKind;
use kvstore_protocol::hello::{Reject, RejectReason, ServerHello};
use kvstore_tls::Tls;
use kvstore_wire::frame::FrameKind;

use super::MessageBus;
use super::reading::HELLO_BUDGET;
use crate::replica::{ClientConnection, Transport};
use crate::server::conn::handshakes::{NODE_STEPS_PER_TURN, Queue, STEPS_PER_TURN};
use crate::server::conn::{Adopted, CLIENT_REMEDY, CloseCause, ConnectionSlot};

impl MessageBus {
    /// Accepts waiting connections, up to the limit for one turn.
    pub fn accept(&mut self, now: Instant) {
        self.connections.set_now(now);
        for _ in 0..self.connections.limits.accepts_per_turn() {
            if !self.handshakes.has_capacity() {
                break;
            }
            match self.connections.accept() {
                Some((id, ListenerKind::Http)) => {
                    self.http.begin(&mut self.connections, id, ListenerKind::Http)
                }
                Some((_, ListenerKind::Main)) => {}
                None => break,
            }
        }
        self.settle();
    }

    /// Runs queued TLS handshake steps. They get as much time as the rest of this turn has taken,
    /// but at least one step runs. `now` is when the turn began, and `clock` returns the current
    /// time.
    pub fn shake_hands(&mut self, now: Instant, mut clock: impl FnMut() -> Instant) {
        self.connections.set_now(now);
        self.unauthenticated_bytes = 0;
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

    /// Runs one TLS handshake step for the next connection in `queue`.
    fn handshake_step(&mut self, queue: Queue) {
        let Some(id) = self.handshakes.next(&mut self.connections, queue) else { return };
        let Some(ConnectionSlot { stream, .. }) = self.connections.get_mut(id) else { return };
        let is_hello = stream.tls().is_some_and(Tls::is_greeted);
        match stream.respond_to_hello() {
            Err(error) => self.end(id, error.into()),
            Ok(()) if is_hello => self.connections.on_read(id, false),
            Ok(()) => {
                self.read_now(id, HELLO_BUDGET);
            }
        }
        if self.connections.tls(id).is_some_and(Tls::may_seal) {
            self.connections.handshake_counts.ok += 1;
        }
    }

    /// Queues a server hello for each client that waits for one, and starts reading its requests.
    pub fn greet_clients(&mut self, server_hello: impl Fn() -> ServerHello) {
        while let Some(id) = self.clients.take_ungreeted() {
            let mut hello = server_hello();
            if self.is_confined(ClientConnection(id.to_u64())) {
                hello.members.iter_mut().for_each(|member| member.address.clear());
            }
            // Give a guest's proxy the guest's id instead of this node's, because the proxy takes
            // the id of its member from the hello.
            if let Some(ConnectionSlot { adopted: Some(Adopted::Guest(guest)), .. }) =
                self.connections.get(id)
            {
                hello.node = guest.id;
            }
            self.connections.queue(id, FrameKind::ServerHello, |out| hello.encode(out));
            self.connections.enlist(id);
        }
    }

    /// Closes the connections of the clients that belong to other Unix accounts. Unless the node
    /// `has_caught_up`, they may try again, because it may yet learn that authentication is on.
    pub(in crate::server) fn reject_untrusted_clients(&mut self, has_caught_up: bool) {
        while let Some((id, owner)) = self.clients.untrusted.pop_first() {
            let cause = if has_caught_up {
                CloseCause::of_owner(owner, CLIENT_REMEDY)
            } else {
                Reject::new(RejectReason::Loading, owner.rejection(CLIENT_REMEDY)).into()
            };
            self.end(id, cause);
        }
    }
}
