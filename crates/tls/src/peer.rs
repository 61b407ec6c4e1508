//! What a connection's handshake has proven about the other side, and whether that still holds.

use std::ops::Range;
use std::sync::Arc;

use kvstore_core::types::account::{Account, Certified, certificate_id};
use rustls::Connection;
use rustls::pki_types::CertificateDer;

use super::certificate::{Certificate, Side};
use super::credential::lock;
use super::revoked::Revoked;
use super::{Credential, HandshakeState, Tls, host_of, unix_now};

/// The names in the certificates that a peer has presented.
#[derive(Debug)]
pub(super) struct PeerNames {
    common_name: Option<Arc<str>>,
    /// The issuer and serial number of the peer's certificate, followed by those of the presented
    /// CAs.
    serials: Vec<(String, String)>,
    /// When the peer's certificate is valid, in seconds since 1970.
    validity: Range<i64>,
}

const MISSING: &str = "a client certificate is required: pass one, with its key";

impl Tls {
    /// Returns the account and user that the client of an accepted connection has proven with its
    /// certificate. If the listener has no CA file, the client has proven nothing, and the result
    /// is anonymous.
    ///
    /// # Errors
    /// Returns the message for the client if its certificate is missing, or is no longer accepted.
    pub fn identify(&self) -> Result<Certified, &'static str> {
        let verifier = &self.loaded.verifier;
        if !verifier.has_ca_file() {
            return Ok(Certified::default());
        }
        let peer = self.peer_names().ok_or(MISSING)?;
        self.recheck_client()?;
        let (issuer, serial) = &peer.serials[0];
        let account = match &peer.common_name {
            Some(name) => Account::of_user(name),
            None => Account::named(&format!("certificate/{serial}")),
        };
        let user = if verifier.policy.names_users { peer.common_name.clone() } else { None };
        Ok(Certified { account, user, id: Some(certificate_id(issuer, serial)) })
    }

    /// Like [`identify`](Self::identify), for a peer that claims to be a node. The revocations of the
    /// cluster do not apply to it.
    ///
    /// # Errors
    /// Returns the message for the peer if its certificate is missing, or is no longer accepted.
    pub fn identify_node(&self) -> Result<(), &'static str> {
        if !self.loaded.verifier.has_ca_file() {
            return Ok(());
        }
        self.peer_names().ok_or(MISSING)?;
        self.recheck()
    }

    /// Like [`recheck`](Self::recheck), and also checks that the cluster has not revoked the
    /// certificate.
    ///
    /// # Errors
    /// Returns the reason to close the connection.
    pub fn recheck_client(&self) -> Result<(), &'static str> {
        self.recheck()?;
        self.check_not_in(&lock(&self.loaded.verifier.revoked_clients))
    }

    fn check_not_in(&self, revoked: &Revoked) -> Result<(), &'static str> {
        let mut serials = self.peer_names().into_iter().flat_map(|peer| &peer.serials);
        if serials.any(|(ca, serial)| revoked.contains(ca, serial)) {
            return Err("the certificate was revoked: request a new one");
        }
        Ok(())
    }

    /// Returns when the peer's certificate is valid, in seconds since 1970, with its common name and
    /// its serial number.
    pub fn peer_validity(&self) -> Option<(&Range<i64>, &str, &str)> {
        let PeerNames { common_name, serials, validity } = self.peer_names()?;
        Some((validity, common_name.as_deref().unwrap_or_default(), &serials[0].1))
    }

    /// Checks that no reload since the start of this connection has withdrawn the trust in its
    /// peer. It needs no cryptography, so it can run for many connections in one turn.
    ///
    /// # Errors
    /// Returns the reason to close the connection. The removal of any CA closes every connection
    /// that started before it, because a connection does not record which CA it relies on.
    pub fn recheck(&self) -> Result<(), &'static str> {
        let current = self.credential.loaded();
        if current.removals != self.loaded.removals {
            return Err("a CA is no longer trusted");
        }
        let revoked = &current.verifier.revoked;
        if Arc::ptr_eq(revoked, &self.loaded.verifier.revoked) {
            return Ok(());
        }
        if !self.may_seal() {
            return Err("the revocation list has changed during the handshake");
        }
        self.check_not_in(revoked)
    }

    /// Returns whether a new connection with `credential` would differ from this one, because
    /// `credential` is a different one or its certificate has been replaced.
    pub fn differs_from(&self, credential: &Credential) -> bool {
        let current = credential.loaded();
        let [then, now] =
            [&self.loaded, &current].map(|loaded| Some(loaded.presented_by(Side::Client)?.leaf()));
        !Arc::ptr_eq(&self.credential.0, &credential.0) || then != now
    }

    /// Returns whether the peer has presented a trusted server certificate that is valid for the
    /// host of the `HOST:PORT` in `address`. Returns `false` for a certificate that is only for
    /// clients, and before the handshake is complete.
    pub fn peer_serves(&self, address: &str) -> bool {
        let Some([leaf, shown @ ..]) = self.peer_chain() else { return false };
        self.loaded
            .verifier
            .verify(Side::Server, leaf, shown, Some(host_of(address)), unix_now())
            .is_ok()
    }

    /// Returns a value that is the same at both ends of this TLS session and differs in every other
    /// session (RFC 9266), or `None` during the handshake. A signature over this value cannot be
    /// replayed on another connection.
    pub fn channel_binding(&self) -> Option<[u8; 32]> {
        self.established()?
            .export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(&[]))
            .ok()
    }

    pub(super) fn established(&self) -> Option<&Connection> {
        match &self.state {
            HandshakeState::Open(connection) if !connection.is_handshaking() => Some(connection),
            _ => None,
        }
    }

    /// Returns the peer's certificates, or `None` until the handshake has proven that the peer has
    /// the private key of the first one.
    fn peer_chain(&self) -> Option<&[CertificateDer<'static>]> {
        self.established()?.peer_certificates()
    }

    fn peer_names(&self) -> Option<&PeerNames> {
        let shown = self.peer_chain()?;
        let read = || {
            let chain = shown.iter().map(Certificate::read).collect::<Option<Vec<_>>>()?;
            let Certificate { common_name, begins, expires, .. } = chain.first()?;
            Some(PeerNames {
                common_name: common_name.clone(),
                validity: *begins..*expires,
                serials: chain.into_iter().map(|one| (one.issuer_name, one.serial)).collect(),
            })
        };
        self.peer_names.get_or_init(read).as_ref()
    }
}
