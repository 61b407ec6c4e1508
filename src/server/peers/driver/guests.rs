//! The connections of [guests](crate::server::peers::Guest).

use bytes::Bytes;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{ConnectionResult, Proof};
use kvstore_tls::Tls;

use super::PeerDriver;
use crate::server::conn::{Adopted, Connections, KeyExchange, decode_all, malformed};
use crate::server::peers::identity::check_guest_response;

impl PeerDriver {
    /// Handles a guest's response to a challenge. If its proof is that of a member which
    /// may be a guest, marks the connection as that guest's.
    pub(crate) fn on_guest_proof(
        &self,
        connections: &mut Connections,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let proof = decode_all("proof", payload, Proof::decode)?;
        let binding = connections.tls(id).and_then(Tls::channel_binding);
        let state = connections.get_mut(id).and_then(|connection| connection.key_exchange.take());
        let Some(KeyExchange::Challenged(mut hello, challenge)) = state.map(|state| *state) else {
            return Err(malformed("unexpected proof on this connection".to_owned()));
        };
        check_guest_response(&hello, &challenge, &proof, binding)?;
        hello.key = Some(proof.key);
        self.peers.may_host(&hello)?;
        if self.hears(connections, hello.member()) {
            return Err(self.peers.not_hosted(&hello, "that member has a working link"));
        }
        if let Some(connection) = connections.get_mut(id) {
            connection.adopted = Some(Adopted::Guest(hello.member()));
        }
        Ok(())
    }

    /// Closes the connections of guests that are no longer members.
    pub(super) fn close_removed_guests(&self, connections: &mut Connections) {
        let membership = &self.peers.view().membership;
        connections.fail_adopted("the relaying node is no longer a member", |adopted| {
            matches!(adopted, Adopted::Guest(guest) if membership.current_record(*guest).is_none())
        });
    }
}
