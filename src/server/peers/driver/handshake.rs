//! The frames of a handshake: hellos, proofs of keys, dial-backs and rejections. This file checks
//! signatures and certificates, and leaves every other decision to [`Peers`](super::Peers).

use std::io;

use bytes::Bytes;
use kvstore_net::ConnectionId;
use kvstore_process::warning;
use kvstore_protocol::hello::{Confirmation, ConnectionResult, DialBack, PeerHello, Proof, Reject};
use kvstore_tls::Tls;
use kvstore_wire::frame::FrameKind;
use log::debug;

use super::PeerDriver;
use crate::server::conn::{
    CloseCause, ConnectionKind, Connections, KeyExchange, Priority, decode_all, malformed,
};
use crate::server::inbound::{Inbound, Inbox};
use crate::server::peers::identity::{check_response, is_endorsed};

impl PeerDriver {
    /// Checks whether a non-blocking connect has finished. If it succeeded, queues this node's
    /// hello or its dial-back request.
    pub(crate) fn finish_connect(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
    ) -> io::Result<()> {
        let Some(connection) = connections.get_mut(id) else { return Ok(()) };
        if !connection.stream.finish_connect()? {
            return Ok(());
        }
        let kind = connection.kind();
        let round_trip = self.measure(connections, id);
        if kind == ConnectionKind::Overdue {
            self.end(connections, id, CloseCause::Local("the round trip has been measured"));
            return Ok(());
        }
        // Start TLS only after the connect succeeds: a TLS hello is expensive to compute, and dials
        // to a dead node fail often.
        if let ConnectionKind::Dialled(slot) | ConnectionKind::DialBack(slot) = kind {
            connections.start_tls(id, self.peers.address(slot))?;
        }
        if let ConnectionKind::DialBack(slot) = kind {
            let dial_back = self.peers.dial_back(slot);
            connections.queue(id, FrameKind::DialBack, |out| dial_back.encode(out));
        } else {
            let hello = self.peers.hello(id);
            connections.queue(id, FrameKind::PeerHello, |out| hello.encode(out));
            set_key_exchange(connections, id, KeyExchange::HelloSent(hello));
        }
        connections
            .set_timer(id, connections.now() + self.timeouts.allowing(round_trip).handshake());
        connections.enlist(id);
        Ok(())
    }

    /// Handles a peer hello frame. `slot` is the one that this node dialled, or `None` for an
    /// incoming connection.
    pub(crate) fn on_hello(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        slot: Option<usize>,
        payload: Bytes,
    ) -> ConnectionResult {
        let hello = decode_all("peer hello", payload, PeerHello::decode)?;
        connections.identify_node(id, Some(&hello.advertise))?;
        if self.peers.view().membership.awaits(hello.member()) {
            connections.check_invited_owner(id)?;
        }
        match connections.get(id).and_then(|connection| connection.key_exchange.as_deref()) {
            Some(KeyExchange::Challenged(..)) => {
                Err(malformed("expected a proof after the hello".to_owned()))
            }
            // Challenge the node to prove its key, unless its build is too old: it is then rejected
            // whatever it can prove.
            None if !self.peers.view().is_too_old(&hello) && !self.peers.is_handshaken(id) => {
                let nonce = self.peers.nonce();
                let binding = connections.tls(id).and_then(Tls::channel_binding);
                let local = self.peers.hello(id).process();
                let key = &self.peers.view().identity.key;
                let endorsement = self.peers.view().endorsement();
                let challenge =
                    Proof { endorsement, ..key.challenge(&hello, local, nonce, binding) };
                connections.queue(id, FrameKind::Proof, |out| challenge.encode(out));
                set_key_exchange(connections, id, KeyExchange::Challenged(hello, challenge));
                Ok(())
            }
            _ => self.judge_hello(connections, id, slot, hello),
        }
    }

    /// Handles the other node's proof of its key. `identity/proof.rs` describes the exchange.
    pub(crate) fn on_proof(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let proof = decode_all("proof", payload, Proof::decode)?;
        let key = &self.peers.view().identity.key;
        let binding = connections.tls(id).and_then(Tls::channel_binding);
        let state = connections.get_mut(id).and_then(|connection| connection.key_exchange.take());
        match state.map(|state| *state) {
            Some(KeyExchange::HelloSent(hello)) => {
                let endorsement = self.peers.view().endorsement();
                let response = Proof { endorsement, ..key.respond(&hello, &proof, binding)? };
                connections.queue(id, FrameKind::Proof, |out| response.encode(out));
                set_key_exchange(
                    connections,
                    id,
                    KeyExchange::Proven(proof.acceptor.clone(), proof),
                );
                Ok(())
            }
            Some(KeyExchange::Challenged(hello, challenge)) => {
                check_response(&hello, &challenge, &proof, binding)?;
                set_key_exchange(connections, id, KeyExchange::Proven(hello.process(), proof));
                self.judge_hello(connections, id, None, hello)
            }
            _ => Err(malformed("unexpected proof on this connection".to_owned())),
        }
    }

    /// Adds to `hello` what its sender has proven on this connection.
    fn add_proven(&self, connections: &Connections, id: ConnectionId, hello: &mut PeerHello) {
        let exchange =
            connections.get(id).and_then(|connection| connection.key_exchange.as_deref());
        if let Some(KeyExchange::Proven(process, proof)) = exchange
            && *process == hello.process()
        {
            hello.key = Some(proof.key);
            hello.is_endorsed = self
                .peers
                .view()
                .membership
                .secret()
                .is_some_and(|secret| is_endorsed(proof, secret));
        }
    }

    /// Passes a hello to `Peers`, together with the key that its sender has proven.
    fn judge_hello(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        slot: Option<usize>,
        mut hello: PeerHello,
    ) -> ConnectionResult {
        self.add_proven(connections, id, &mut hello);
        let result = self.peers.on_hello(connections.now(), id, slot, hello.clone());
        result.map_err(|rejection| self.peers.address_to(id, &hello, rejection))?;
        // If the connection is neither verified nor awaiting verification, it is a duplicate or
        // leads back to this node. `Peers` has then already queued an effect that closes it.
        if self.peers.is_handshaken(id) {
            self.become_peer(connections, id);
        } else if self.peers.is_claim(id) {
            // Base the timeout only on the addresses at which this connection is verified, so that
            // a nearby node gets its rejection before it gives up.
            let round_trips =
                self.peers.verifier().dial_back_addresses(id).map(|to| self.round_trips.get(to));
            let timeout =
                self.timeouts.allowing(round_trips.max().unwrap_or_default()).confirmation();
            if let Some(oldest) = connections.recognise_claimant(id, timeout) {
                self.end(connections, oldest, CloseCause::Limit("unconfirmed_nodes"));
            }
        }
        Ok(())
    }

    /// Responds to another node's dial-back with the dials that this node confirms, and closes the
    /// connection.
    pub(crate) fn on_dial_back(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let dial_back = decode_all("dial-back", payload, DialBack::decode)?;
        connections.identify_node(id, None)?;
        let confirmation = self.peers.confirmation(&dial_back);
        connections.queue(id, FrameKind::Confirmation, |out| confirmation.encode(out));
        connections.dismiss(id);
        Ok(())
    }

    /// Handles the response to a dial-back to `slot`, and closes the connection.
    pub(crate) fn on_confirmation(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        slot: usize,
        payload: Bytes,
    ) -> ConnectionResult {
        let confirmation = decode_all("confirmation", payload, Confirmation::decode)?;
        self.peers.on_confirmation(connections.now(), slot, &confirmation);
        self.end(connections, id, CloseCause::Local("the dial-back is complete"));
        Ok(())
    }

    /// Logs a rejection by another node and closes the connection. `Peers::on_rejection` decides
    /// on any further action.
    pub(crate) fn on_reject_frame(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) {
        let slot = match connections.kind(id) {
            Some(ConnectionKind::Dialled(slot)) => Some(slot),
            _ => None,
        };
        let (reason, message) = match decode_all("rejection", payload, Reject::decode) {
            Ok(mut rejection) => {
                if let Some(sender) = &mut rejection.sender {
                    self.add_proven(connections, id, sender);
                }
                if connections.identify_node(id, None).is_ok() {
                    let removal = self.peers.on_rejection(connections.now(), id, slot, &rejection);
                    inbox.extend(removal.map(Inbound::Removed));
                }
                (Some(rejection.reason), rejection.line())
            }
            Err(unread) => (None, format!("the reason cannot be decoded ({})", unread.message)),
        };
        let line = match slot {
            Some(slot) => {
                let line = warning!("{} rejected this node: {message}", self.peers.address(slot));
                self.peers.on_rejected(slot, &line.text);
                line
            }
            None => warning!("another node closed its link to this node: {message}"),
        };
        connections.log_rejection(reason, line);
        self.end(connections, id, CloseCause::Rejected);
    }

    pub(super) fn become_peer(&self, connections: &mut Connections, id: ConnectionId) {
        let Some(connection) = connections.get(id) else { return };
        if connection.kind() == ConnectionKind::Peer {
            return;
        }
        let timeout = self.timeouts.acknowledgement();
        if let Err(error) = connection.stream.socket().set_user_timeout(timeout) {
            // This is not fatal, because the link still times out if its output makes no progress.
            debug!("cannot set the TCP user timeout of a link: {error}");
        }
        connections.recognise(id, ConnectionKind::Peer, Priority::First);
    }
}

fn set_key_exchange(connections: &mut Connections, id: ConnectionId, state: KeyExchange) {
    if let Some(connection) = connections.get_mut(id) {
        connection.key_exchange = Some(Box::new(state));
    }
}
