//! Applies the TLS policy to connections: starts TLS, identifies the remote end by its certificate, and
//! closes connections whose certificate is no longer accepted.

use std::collections::BTreeSet;
use std::io;

use kvstore_core::types::NodeId;
use kvstore_core::types::account::Account;
use kvstore_core::types::identity::Identity;
use kvstore_core::wire::hello::{Reject, RejectReason};
use kvstore_net::tls::{self, Certificate, Credential, Tls};
use kvstore_net::{ConnectionId, Socket};

use super::Connections;
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionSlot};
use crate::server::encryption::Encryption;

/// The maximum number of connections closed per turn because their certificate is no longer accepted. Each
/// close needs a write, and tens of thousands of connections may be affected.
pub(crate) const EVICTIONS_PER_TURN: usize = 64;

/// Why an open connection is no longer accepted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unwanted {
    Certificate,
    Ca,
    RemovedNode,
}

impl<S: Socket> Connections<S> {
    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Starts TLS on a connection that this node has dialled, unless this node runs without TLS.
    pub(crate) fn start_tls(&mut self, id: ConnectionId, address: &str) -> io::Result<()> {
        match (self.encryption.dial(address)?, self.get_mut(id)) {
            (Some(tls), Some(connection)) => connection.stream.secure(tls),
            _ => Ok(()),
        }
    }

    /// Starts TLS on an accepted connection if its input begins with a TLS hello. Returns `false` if the
    /// connection is closed, for example because this node runs without TLS.
    pub(crate) fn detect_tls(&mut self, id: ConnectionId) -> io::Result<bool> {
        let Some(ConnectionSlot { stream, .. }) = self.get(id) else { return Ok(false) };
        if stream.tls().is_some() || stream.input.first() != Some(&tls::FIRST_BYTE) {
            return Ok(true);
        }
        if let (Some(tls), Some(connection)) = (self.encryption.accept(), self.get_mut(id)) {
            connection.stream.secure(tls)?;
            return Ok(true);
        }
        // The rejection is sent in plain text, from which the remote end can tell that this node has no TLS.
        let why = "the connection uses TLS, but this node was started without TLS";
        self.end(id, Reject::new(RejectReason::Certificate, why).into());
        Ok(false)
    }

    /// Returns the certificate identity of a client or HTTP connection, or `None` if it does not use TLS.
    pub(crate) fn identify(&self, id: ConnectionId) -> Result<Option<Identity>, Reject> {
        if self.is_adopted(id) {
            return Ok(None);
        }
        let identity = self.encryption.identify(self.tls(id))?;
        self.encryption.check_client(identity.as_ref())?;
        Ok(identity)
    }

    /// Returns whether this connection may subscribe to the event stream without exceeding the limit on
    /// viewers, or its identity's share of that limit.
    pub(crate) fn may_watch(&self, id: ConnectionId) -> bool {
        let account = |id| Account::of(self.identify(id).ok().flatten().as_ref());
        account(id).may_join(self.limits.viewers().iter().copied().map(account), self.limits().viewers)
    }

    /// Checks that the remote end has a node certificate. If `claimed` is given, the certificate must have
    /// been issued for that node ID.
    pub(crate) fn identify_node(&self, id: ConnectionId, claimed: Option<NodeId>) -> Result<(), Reject> {
        self.encryption.identify_node(self.tls(id), claimed)
    }

    /// Sets the current members, and marks the client and HTTP connections of removed nodes for closing.
    pub(crate) fn set_members(&mut self, members: Option<BTreeSet<NodeId>>) {
        if !self.encryption.set_members(members) {
            return;
        }
        for (_, connection) in &self.slots {
            if matches!(connection.kind, ConnectionKind::Client | ConnectionKind::Http)
                && let Some(Ok(certificate)) = connection.stream.tls().and_then(Tls::peer)
                && self.encryption.check_client(Some(&certificate.identity)).is_err()
            {
                self.unwanted.push((connection.id, Unwanted::RemovedNode));
            }
        }
    }

    /// Replaces the credential and marks connections with a revoked certificate for closing.
    ///
    /// If a CA is no longer trusted, all TLS connections are marked, because the CA that verified each one is
    /// not recorded. This scans every connection, which is acceptable because a remote peer cannot trigger
    /// it.
    pub(crate) fn renew(&mut self, credential: Credential) {
        let before = self.encryption.credential();
        let is_doubted = before.is_some_and(|before| !credential.trusts_all_of(before));
        let judge = |tls: &Tls| match tls.peer() {
            _ if is_doubted => Some(Unwanted::Ca),
            Some(Ok(Certificate { serial, .. })) if credential.revoked().has(serial) => {
                Some(Unwanted::Certificate)
            }
            _ => None,
        };
        let connections = self.slots.iter();
        let unwanted =
            connections.filter_map(|(_, connection)| Some((connection.id, judge(connection.stream.tls()?)?)));
        self.unwanted.extend(unwanted);
        self.encryption.set_credential(credential);
    }

    /// Lets the peers' TLS follow its files, and marks all TLS connections for closing if it now trusts less.
    /// That includes unfinished handshakes, which still apply the previous rules.
    pub(crate) fn advance_peer_tls(&mut self) {
        if self.encryption.peer_tls().is_some_and(|peer_tls| peer_tls.advance()) {
            let secured = self.slots.iter().filter(|(_, connection)| connection.stream.tls().is_some());
            self.unwanted.extend(secured.map(|(_, connection)| (connection.id, Unwanted::Ca)));
        }
    }

    /// Records why the credential files cannot be reloaded, for `status`. An empty string clears the error.
    pub(crate) fn set_renewal_error(&mut self, error: &str) {
        self.encryption.set_renewal_error(error);
    }

    /// Queues up to `EVICTIONS_PER_TURN` connections for closing, out of those whose certificate is no longer
    /// accepted.
    pub(crate) fn evict_unwanted(&mut self) {
        let kept = self.unwanted.len().saturating_sub(EVICTIONS_PER_TURN);
        for (id, why) in self.unwanted.split_off(kept) {
            let Some(connection) = self.get(id) else { continue };
            let cause = match (connection.kind, why, self.encryption.identify(connection.stream.tls())) {
                (_, Unwanted::Ca, _) => {
                    CloseCause::Local("its certificate or its CA may no longer be trusted")
                }
                (_, Unwanted::RemovedNode, _) => {
                    CloseCause::Local("its certificate belongs to a removed node")
                }
                (ConnectionKind::Http, ..) => CloseCause::Local("its certificate was revoked"),
                (.., Err(rejection)) => rejection.into(),
                _ => continue,
            };
            self.fail(id, cause);
        }
    }
}
