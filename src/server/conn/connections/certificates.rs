//! Applies the TLS policy to connections: starts TLS, identifies the remote end by its certificate,
//! and closes connections whose certificate is no longer accepted.

use std::io;

use kvstore_core::types::account::Certified;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};
use kvstore_tls::Tls;

use super::Connections;
use crate::server::conn::{CloseCause, ConnectionSlot};

/// The maximum number of connections closed per turn because their certificate is no longer
/// accepted. Each close needs a write, and tens of thousands of connections may be affected.
pub(crate) const EVICTIONS_PER_TURN: usize = 64;

impl Connections {
    /// Starts TLS on a connection that this node has dialled, unless this node runs without TLS.
    pub(crate) fn start_tls(&mut self, id: ConnectionId, address: &str) -> io::Result<()> {
        match (self.encryption.dial(address)?, self.get_mut(id)) {
            (Some(tls), Some(connection)) => connection.stream.secure(tls),
            _ => Ok(()),
        }
    }

    /// Starts TLS on an accepted connection if its input begins with a TLS hello. Returns `false`
    /// if the connection is closed, for example because this node runs without TLS.
    pub(crate) fn detect_tls(&mut self, id: ConnectionId) -> io::Result<bool> {
        let Some(ConnectionSlot { stream, .. }) = self.get(id) else { return Ok(false) };
        if stream.tls().is_some() || stream.input.first() != Some(&kvstore_tls::FIRST_BYTE) {
            return Ok(true);
        }
        if let (Some(tls), Some(connection)) = (self.encryption.accept(), self.get_mut(id)) {
            connection.stream.secure(tls)?;
            return Ok(true);
        }
        // The rejection is sent in plain text, from which the remote end can tell that this node
        // has no TLS.
        let why = "the connection uses TLS, but this node was started without TLS";
        self.end(id, Reject::new(RejectReason::Certificate, why).into());
        Ok(false)
    }

    /// Returns what the certificate of a connection's remote end has proven. Without TLS, that is
    /// nothing.
    pub(crate) fn identify(&self, id: ConnectionId) -> ConnectionResult<Certified> {
        let certified = self.tls(id).map_or(Ok(Certified::default()), Tls::identify);
        certified.map_err(|why| Reject::new(RejectReason::Certificate, why))
    }

    /// Returns whether this connection may subscribe to the event stream without exceeding the
    /// limit on viewers, or its account's share of that limit.
    pub(crate) fn may_watch(&self, id: ConnectionId) -> bool {
        let account = |id| self.identify(id).unwrap_or_default().account;
        account(id)
            .may_join(self.limits.viewers.iter().copied().map(account), self.limits.max.viewers)
    }

    /// Checks the certificate of a node. If clients share the port, it must be a server's
    /// certificate for the address that the node has `advertised` in its hello.
    pub(crate) fn identify_node(
        &self,
        id: ConnectionId,
        advertised: Option<&str>,
    ) -> ConnectionResult {
        self.identify(id)?;
        match self.tls(id).zip(advertised) {
            Some((tls, address))
                if self.encryption.is_shared_with_clients() && !tls.peer_serves(address) =>
            {
                let why = format!(
                    "a node at {address} needs a certificate with serverAuth for that host"
                );
                Err(Reject::new(RejectReason::Certificate, why))
            }
            _ => Ok(()),
        }
    }

    /// Queues up to `EVICTIONS_PER_TURN` connections for closing, out of those whose certificate is
    /// no longer accepted.
    ///
    /// After a reload this scans every connection, which is acceptable because a remote peer cannot
    /// trigger it.
    pub(crate) fn evict_unwanted(&mut self) {
        let generation = kvstore_tls::generation();
        if std::mem::replace(&mut self.tls_generation, generation) != generation {
            self.unwanted = self
                .slots
                .iter()
                .filter_map(|(_, slot)| Some((slot.id, slot.stream.tls()?.recheck().err()?)))
                .collect();
        }
        let kept = self.unwanted.len().saturating_sub(EVICTIONS_PER_TURN);
        for (id, why) in self.unwanted.split_off(kept) {
            if self.get(id).is_some() {
                self.fail(id, CloseCause::Local(why));
            }
        }
    }
}
