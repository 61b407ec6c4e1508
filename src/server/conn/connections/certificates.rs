//! Applies the TLS policy to connections: starts TLS on them, identifies the other end, and closes those whose certificate is
//! no longer accepted.

use std::collections::BTreeSet;
use std::io;

use super::Connections;
use crate::net::{ConnectionId, Socket};
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionSlot};
use crate::server::tls::Encryption;
use crate::tls::{self, Certificate, Credential, Tls};
use crate::types::NodeId;
use crate::types::account::Account;
use crate::types::identity::Identity;
use crate::wire::hello::{Reject, RejectReason};

/// Who is put out in one turn, at most: each takes a write of its own, and there may be tens of thousands.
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
    pub(crate) fn start_tls(&mut self, id: ConnectionId) -> io::Result<()> {
        match (self.encryption.dial(), self.get_mut(id)) {
            (Some(tls), Some(connection)) => connection.stream.secure(tls),
            _ => Ok(()),
        }
    }

    /// Starts TLS on an accepted connection whose input begins with a TLS hello. Returns whether the connection stays open.
    pub(crate) fn detect_tls(&mut self, id: ConnectionId) -> io::Result<bool> {
        let Some(ConnectionSlot { stream, .. }) = self.get(id) else { return Ok(false) };
        if stream.tls().is_some() || stream.input.first() != Some(&tls::FIRST_BYTE) {
            return Ok(true);
        }
        if let (Some(tls), Some(connection)) = (self.encryption.accept(), self.get_mut(id)) {
            connection.stream.secure(tls)?;
            return Ok(true);
        }
        // The refusal is in plain text, which the other end recognises as that.
        let why = "it speaks TLS, and this node was started without --tls FILE";
        self.end(id, Reject::new(RejectReason::Certificate, why).into());
        Ok(false)
    }

    /// Returns the identity of a client or HTTP connection, or `None` in plain text.
    pub(crate) fn identify(&self, id: ConnectionId) -> Result<Option<Identity>, Reject> {
        let identity = self.encryption.identify(self.tls(id))?;
        self.encryption.check_client(identity.as_ref())?;
        Ok(identity)
    }

    /// Returns whether the limit on viewers, and its identity's share of it, allow this connection to become one.
    pub(crate) fn may_watch(&self, id: ConnectionId) -> bool {
        let account = |id| Account::of(self.identify(id).ok().flatten().as_ref());
        account(id).may_join(self.limits.viewers().iter().copied().map(account), self.limits().viewers)
    }

    /// Checks that the certificate of a connection is that of a node, and of node `claimed` if that is given.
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

    /// This node's certificate was renewed, or others were revoked: who has shown one of those is put out. If an authority is
    /// believed no more, all must come anew, since nobody has noted who was let in by which. Everybody is looked at, and that
    /// takes its time; but no stranger can cause it.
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

    /// Records why the credential files cannot be reloaded, for `status`. An empty string clears the error.
    pub(crate) fn set_renewal_error(&mut self, error: &str) {
        self.encryption.set_renewal_error(error);
    }

    /// Makes those connections fail that are unwanted since [`Connections::renew`], as many as one turn may end.
    pub(crate) fn evict_unwanted(&mut self) {
        let kept = self.unwanted.len().saturating_sub(EVICTIONS_PER_TURN);
        for (id, why) in self.unwanted.split_off(kept) {
            let Some(connection) = self.get(id) else { continue };
            let cause = match (connection.kind, why, self.encryption.identify(connection.stream.tls())) {
                (_, Unwanted::Ca, _) => CloseCause::Local("an authority is believed no more"),
                (_, Unwanted::RemovedNode, _) => {
                    CloseCause::Local("its certificate is that of a removed node")
                }
                (ConnectionKind::Http, ..) => CloseCause::Local("its certificate was revoked"),
                (.., Err(rejection)) => rejection.into(),
                _ => continue,
            };
            self.fail(id, cause);
        }
    }
}
