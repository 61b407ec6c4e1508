//! Applies the TLS policy to connections: starts TLS, identifies the remote end by its certificate,
//! and closes connections whose certificate is no longer accepted.

use std::io;

use kvstore_core::time::Duration;
use kvstore_core::types::account::Certified;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};
use kvstore_tls::Tls;

use super::Connections;
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionSlot};

/// The maximum number of connections closed per turn because their certificate is no longer
/// accepted. Each close needs a write, and tens of thousands of connections may be affected.
pub(crate) const EVICTIONS_PER_TURN: usize = 64;
/// How often the certificates of connected clients are checked for their expiry.
const EXPIRY_CHECK_PERIOD: Duration = Duration::from_hours(1);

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
        let identified = self.tls(id).map_or(Ok(()), Tls::identify_node);
        identified.map_err(|why| Reject::new(RejectReason::Certificate, why))?;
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

    /// Notes that the certificate of a client is in use, for the warning of its expiry.
    pub(crate) fn note_client(&mut self, id: ConnectionId) {
        let slot = self.slots.get(id.slot as usize).filter(|slot| slot.id == id);
        if let Some(tls) = slot.and_then(|slot| slot.stream.tls()) {
            self.encryption.note_client(self.now, tls);
        }
    }

    /// Returns whether a connection waits to be closed because of its certificate.
    pub(crate) fn is_unwanted(&self, id: ConnectionId) -> bool {
        self.unwanted.contains_key(&id)
    }

    /// Collects the connections whose certificate is no longer accepted, if a credential has changed.
    ///
    /// That scans every connection, which is acceptable because only an operator can trigger it.
    pub(crate) fn find_unwanted(&mut self) {
        let generation = kvstore_tls::generation();
        if std::mem::replace(&mut self.tls_generation, generation) == generation {
            return;
        }
        self.unwanted.extend(self.slots.iter().filter_map(|(_, slot)| {
            let tls = slot.stream.tls()?;
            // A connection without a kind is checked when it gets one.
            let verdict = match slot.kind() {
                ConnectionKind::Client | ConnectionKind::Http => tls.recheck_client(),
                _ => tls.recheck(),
            };
            Some((slot.id, verdict.err()?))
        }));
    }

    /// Queues up to `EVICTIONS_PER_TURN` connections for closing, out of those whose certificate is
    /// no longer accepted.
    pub(crate) fn evict_unwanted(&mut self) {
        self.find_unwanted();
        for _ in 0..EVICTIONS_PER_TURN {
            let Some((id, why)) = self.unwanted.pop_first() else { break };
            if self.get(id).is_some() {
                self.fail(id, CloseCause::Local(why));
            }
        }
        if self.now >= self.next_expiry_check {
            self.next_expiry_check = self.now + EXPIRY_CHECK_PERIOD;
            let clients = self.slots.iter().filter(|(_, it)| it.kind() == ConnectionKind::Client);
            for tls in clients.filter_map(|(_, slot)| slot.stream.tls()) {
                self.encryption.note_client(self.now, tls);
            }
        }
    }
}
