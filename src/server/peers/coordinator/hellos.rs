//! How [`Peers`] handles the hellos on a connection to another node.

use std::net::SocketAddr;

use kvstore_core::time::Instant;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{ConnectionResult, DialNumber, PeerHello, Reject, RejectReason};
use kvstore_wire::entry::Member;

use super::Peers;
use super::dials::IDLE_PAUSE;
use crate::server::peers::addresses::ProbeResult;
use crate::server::peers::effect::Effect;
use crate::server::peers::links::EstablishedConnection;
use crate::server::peers::trust::hello_checks;

impl Peers {
    /// Handles a peer hello. A node sends one when it connects, and again whenever its contents
    /// change. `slot` is the one that this node dialled, or `None` for an incoming connection.
    ///
    /// # Errors
    /// Returns the rejection that the caller must send before it closes the connection.
    pub fn on_hello(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        slot: Option<usize>,
        hello: PeerHello,
    ) -> ConnectionResult {
        if self.is_handshaken(connection) {
            return self.on_hello_again(connection, &hello);
        }
        if hello.member() == self.view.local_member() {
            return self.on_hello_from_self(now, connection, slot, &hello);
        }
        if self.discovery.options.takes_free_port {
            let message = format!(
                "node {} takes a free port at each start, so it can have no other members: restart \
                 it with a fixed address",
                self.view.local_label()
            );
            return Err(Reject::new(RejectReason::Contradiction, message));
        }
        if slot.is_none() && self.discovery.veto_if_dialled_by_cluster(&self.view, &hello) {
            self.announce();
        }
        self.links.check_advertise(&self.view, &hello)?;
        self.rivals.on_hello(now, &self.view, &hello);
        self.note_join_request(now, &hello);
        match slot {
            Some(slot) => self.on_outgoing_hello(now, connection, slot, hello),
            None => self.on_incoming_hello(now, connection, hello),
        }
    }

    /// Handles the first hello on a connection that this node dialled. No dial-back is needed,
    /// because this node chose the address.
    fn on_outgoing_hello(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        slot: usize,
        hello: PeerHello,
    ) -> ConnectionResult {
        self.on_seen(now, slot, ProbeResult::Node(hello.member()));
        self.exit_if_proven_stale(slot, &hello);
        self.may_link(Some(slot), &hello)?;
        self.book.check_place(&self.view, slot, &hello)?;
        self.book.note_link_slot(slot, hello.member());
        self.book[slot].on_handshake(hello.member());
        if !self.is_member() {
            self.book[slot].report = Some(hello.clone());
        }
        let dial = self.book[slot].dial();
        if dial.is_some_and(|dial| dial.needs_new_hello) {
            self.effects.push(Effect::Hello(connection));
        }
        let is_address_verified = self.is_at(slot, &hello.advertise, dial.map(|dial| dial.address));
        self.accept(
            now,
            connection,
            EstablishedConnection::new(hello, true, is_address_verified, now),
        );
        Ok(())
    }

    /// Handles the first hello on an incoming connection. The connection is not trusted until the
    /// node that it names confirms it in a dial-back.
    fn on_incoming_hello(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        hello: PeerHello,
    ) -> ConnectionResult {
        // Trust a newer member's own hello if no known member is left to introduce it, because that
        // is the only way to learn its address. Do the same if a member reports a link to it, but
        // lags too much to have its record.
        let is_vouched_for =
            !self.view.has_leader && self.view.membership.vouched.contains(&hello.member());
        if self.is_member()
            && (is_vouched_for || self.book.is_cut_off(&self.view))
            && hello_checks::belongs(&self.view, &self.book, &hello).is_ok()
            && self.view.add_self_introduced(&hello)
        {
            self.place_introduced(now);
        }
        self.may_link(None, &hello)?;
        for slot in self.add_claim(now, connection, hello)? {
            self.request_dial_back(now, slot);
        }
        Ok(())
    }

    /// Completes the handshake of an incoming connection that a dial-back to `slot` has confirmed.
    pub(super) fn on_confirmed(
        &mut self,
        now: Instant,
        slot: usize,
        connection: ConnectionId,
        hello: PeerHello,
    ) {
        self.effects.push(Effect::Accept(connection));
        // Check the hello again, because the membership or what is known about the node's progress
        // may have changed while the connection awaited verification.
        if let Err(rejection) = self.may_link(None, &hello) {
            let rejection = self.address_to(connection, &hello, rejection);
            self.effects.push(Effect::Reject(connection, rejection));
            return;
        }
        self.effects.push(Effect::Hello(connection));
        self.book.learn_again(&hello);
        let is_address_verified =
            self.is_at(slot, &hello.advertise, self.book[slot].dial_back_queue.last_tried());
        self.accept(
            now,
            connection,
            EstablishedConnection::new(hello, false, is_address_verified, now),
        );
        // Only nodes that this node has dialled count towards a bootstrap, so dial now instead of
        // waiting for the timer.
        if !self.is_member() && self.book[slot].is_waiting() {
            self.book.dial(now, slot, &mut self.effects);
        }
    }

    /// Applies [`hello_checks::may_link`] to the sender of `hello`.
    pub(super) fn may_link(&self, slot: Option<usize>, hello: &PeerHello) -> ConnectionResult {
        hello_checks::may_link(
            &self.view,
            &self.book,
            self.clone_check,
            &self.witnesses,
            slot,
            hello,
        )
    }

    /// Returns whether a node that has responded at `slot` has thereby shown that it is reachable
    /// at `advertise`. Before a cluster exists, it is enough that `advertise` is the socket address
    /// `answered`. In a cluster that is not enough, because the node's certificate may be valid
    /// only for the host name.
    fn is_at(&self, slot: usize, advertise: &str, answered: Option<SocketAddr>) -> bool {
        self.address(slot) == advertise
            || !self.is_member() && answered.is_some_and(|address| advertise.parse() == Ok(address))
    }

    fn on_hello_again(&mut self, connection: ConnectionId, hello: &PeerHello) -> ConnectionResult {
        self.links.update_hello(connection, hello)?;
        hello_checks::belongs(&self.view, &self.book, hello)?;
        self.book.learn_again(hello);
        self.send_join_accepts();
        self.bootstrap_if_ready();
        Ok(())
    }

    /// Handles a hello that carries this node's identity, which usually means that this node has
    /// dialled itself.
    ///
    /// An echo service would also return this node's hello. Its response still contains the dial
    /// number, which a real node's response never does, so it is rejected. If this node mistook the
    /// service for itself, it would bootstrap without the node that the address was meant for.
    pub(super) fn on_hello_from_self(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        slot: Option<usize>,
        hello: &PeerHello,
    ) -> ConnectionResult {
        let Some(slot) = slot else {
            // Respond, so that the dialling end learns that it has reached itself. Then close the
            // connection, because the sender could also be an attacker that replays this node's
            // hello endlessly.
            for dialler in &mut self.book.diallers {
                dialler.on_loopback(hello.dial);
            }
            self.effects.extend([Effect::Hello(connection), Effect::Close(connection)]);
            return Ok(());
        };
        if hello.dial != DialNumber::NONE {
            let address = self.address(slot);
            let message =
                format!("{address} is not a node: it only echoes its input; correct the peer list");
            return Err(Reject::new(RejectReason::Contradiction, message));
        }
        // Check the key, or any process could make this node exit as a clone, or stop dialling a
        // member's address.
        self.view.check_key(hello)?;
        // A stale DNS record can lead to this node if it has taken over another node's IP address.
        // That node may have data, so a bootstrap must still wait for it.
        hello_checks::check_listed_id(&self.view, &self.book[slot], self.view.local_id())?;
        if let Some(error) = self.clone_check.twin_error(&self.view, &self.book[slot]) {
            self.effects.push(Effect::Exit(error));
        }
        self.book.end_dial(connection);
        self.book[slot].on_reached_self();
        self.on_seen(now, slot, ProbeResult::Node(self.view.local_member()));
        if self.book[slot].addresses.is_name() {
            self.effects.push(Effect::DialAfter(slot, IDLE_PAUSE));
        }
        self.effects.push(Effect::Close(connection));
        self.announce();
        self.bootstrap_if_ready();
        Ok(())
    }

    /// Adds a verified connection to the link table and chooses the node's link. Then sends any
    /// configuration or hello that is now due, and bootstraps a cluster if that has become
    /// possible.
    fn accept(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        handshaken: EstablishedConnection,
    ) {
        let node = handshaken.member();
        self.links.insert(connection, handshaken);
        self.choose_link(node);
        self.introduce(node);
        self.report_keys();
        self.check_new_addresses(now);
        self.send_join_accepts();
        self.announce();
        self.bootstrap_if_ready();
    }

    pub(super) fn choose_link(&mut self, node: Member) {
        self.links.choose_link(node, &mut self.view, &mut self.book, &mut self.effects);
    }
}
