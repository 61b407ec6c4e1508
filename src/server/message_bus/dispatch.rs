//! Detects a connection's protocol, and passes each frame to the module that serves it.

use std::io::{self, ErrorKind};

use kvstore_net::{ConnectionId, ListenerKind};
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};
use kvstore_wire::frame::{Frame, FrameKind};

use super::{Inbound, MessageBus};
use crate::server::conn::{
    CloseCause, ConnectionKind, ConnectionSlot, ListenerRole, PEER_REMEDY, malformed,
};
use crate::server::http;

impl MessageBus {
    /// Detects from the first byte whether an unidentified connection uses TLS, HTTP or the binary
    /// protocol. Returns whether frames may be read from it.
    pub(super) fn detect_protocol(&mut self, id: ConnectionId) -> Result<bool, CloseCause> {
        if !self.connections.detect_tls(id)? {
            return Ok(false);
        }
        let Some(ConnectionSlot { stream, .. }) = self.connections.get(id) else {
            return Ok(false);
        };
        let Some(&first) = stream.input.first() else { return Ok(true) };
        let role = self.connections.role(id);
        let is_allowed = stream.tls().is_some()
            || self.connections.is_adopted(id)
            || !self.connections.encryption.rejects_plain();
        match (http::is_first_byte(first), is_allowed) {
            (false, true) => return Ok(true),
            (true, _) if let Err(rejection) = role.admit(true) => self.end(id, rejection.into()),
            (true, true) => self.http.begin(&mut self.connections, id, ListenerKind::Main),
            (true, false) => http::reject_plain_text(&mut self.connections, id),
            (false, false) => {
                let why = if role == ListenerRole::Peers {
                    "this port requires TLS: use it on all members or on none"
                } else {
                    "this node requires TLS: connect with its CA, and a client certificate"
                };
                self.end(id, Reject::new(RejectReason::Certificate, why).into());
            }
        }
        Ok(false)
    }

    /// Passes a frame to the module that serves its connection.
    pub(super) fn on_frame(
        &mut self,
        id: ConnectionId,
        Frame { kind, payload }: Frame,
    ) -> ConnectionResult {
        let Self { connections, links, clients, inbox, steps, .. } = self;
        let Some(connection_kind) = connections.kind(id) else { return Ok(()) };
        if connection_kind == ConnectionKind::Unknown {
            connections.role(id).admit(kind == FrameKind::ClientHello)?;
        }
        let is_from_new_peer = match connection_kind {
            ConnectionKind::Unknown => kind != FrameKind::ClientHello,
            ConnectionKind::Dialled(_) => matches!(kind, FrameKind::Proof | FrameKind::PeerHello),
            _ => false,
        };
        if is_from_new_peer && let Some(owner) = connections.untrusted_owner(id) {
            self.end(id, CloseCause::of_owner(owner, PEER_REMEDY));
            return Ok(());
        }
        match (connection_kind, kind) {
            (ConnectionKind::Client, FrameKind::Request) => {
                clients.on_request(connections, inbox, id, payload)?
            }
            (ConnectionKind::Peer, FrameKind::Message) => {
                links.on_message(connections, inbox, steps, id, payload)?
            }
            (ConnectionKind::Unknown, FrameKind::ClientHello) => {
                clients.on_hello(connections, inbox, id, payload)?
            }
            (ConnectionKind::Unknown | ConnectionKind::Peer, FrameKind::PeerHello) => {
                links.on_hello(connections, id, None, payload)?
            }
            (ConnectionKind::Dialled(entry), FrameKind::PeerHello) => {
                links.on_hello(connections, id, Some(entry), payload)?
            }
            (ConnectionKind::Unknown | ConnectionKind::Dialled(_), FrameKind::Proof) => {
                links.on_proof(connections, id, payload)?
            }
            (ConnectionKind::Unknown, FrameKind::GuestProof)
                if connections.role(id) == ListenerRole::Peers =>
            {
                links.on_guest_proof(connections, id, payload)?
            }
            // A node that is still loading its data directory is a new process, so the previous
            // process at this address has exited. Report that as "connection refused", which leads
            // to the same conclusion.
            (ConnectionKind::Dialled(_) | ConnectionKind::DialBack(_), FrameKind::Reject)
                if is_loading(&payload) =>
            {
                let error = io::Error::new(
                    ErrorKind::ConnectionRefused,
                    "the node is still loading its data directory",
                );
                self.end(id, CloseCause::Io(error));
            }
            (ConnectionKind::Dialled(_) | ConnectionKind::Peer, FrameKind::Reject) => {
                links.on_reject_frame(connections, inbox, id, payload)
            }
            (ConnectionKind::Unknown, FrameKind::Survey) if let Some(handle) = &self.handle => {
                inbox.push_back(Inbound::Survey(id, handle.on_survey(payload)?))
            }
            (ConnectionKind::Unknown, FrameKind::DialBack) => {
                links.on_dial_back(connections, id, payload)?
            }
            (ConnectionKind::DialBack(entry), FrameKind::Confirmation) => {
                links.on_confirmation(connections, id, entry, payload)?
            }
            // The dial-back's rejection is not logged, because the regular dial to the same address
            // is rejected too and logs the reason.
            (ConnectionKind::DialBack(_), FrameKind::Reject) => self.end(id, CloseCause::Rejected),
            (ConnectionKind::Closing, _) => {}
            (_, kind) => {
                return Err(malformed(format!("unexpected {kind:?} frame on this connection")));
            }
        }
        Ok(())
    }
}

/// Returns whether a rejection frame comes from a node that is still loading.
fn is_loading(rejection: &[u8]) -> bool {
    rejection.first() == Some(&(RejectReason::Loading as u8))
}
