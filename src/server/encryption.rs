//! Decides which connections use TLS and which certificates are accepted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fmt, io};

use kvstore_core::types::NodeId;
use kvstore_core::types::identity::{Identity, Principal};
use kvstore_core::wire::client::SecurityStatus;
use kvstore_core::wire::hello::{Reject, RejectReason};
use kvstore_net::tls::{Credential, Tls};

/// TLS between members, with certificates that hold no kvstore identity.
///
/// The node does not inspect these certificates, so the handshake must do all checks. A link carries messages both
/// ways, so the checks must apply to dialled connections as well as to accepted ones.
pub trait PeerTls: fmt::Debug + Send + Sync {
    /// Starts TLS on an accepted connection.
    fn accept(&self) -> Tls;

    /// Starts TLS on a connection to the `HOST:PORT` in `address`. A member's identity rests on this handshake,
    /// which must check that the certificate is for that host.
    ///
    /// # Errors
    /// Fails if no certificate could name the host.
    fn dial(&self, address: &str) -> io::Result<Tls>;

    /// Switches to changed certificates, without blocking. Returns whether a certificate that was accepted before
    /// may be rejected now, in which case the node closes its links and dials again.
    fn advance(&self) -> bool;
}

/// A node's TLS policy: its credential, whether it accepts plain text, and which certificates it accepts.
#[derive(Clone, Debug, Default)]
pub struct Encryption {
    /// This node's key and certificates.
    credential: Option<Credential>,
    /// What a listener for peers has instead of `credential`. With neither, TLS is disabled.
    peer_tls: Option<Arc<dyn PeerTls>>,
    /// Whether plain text is accepted in addition to TLS. A plain-text client has all permissions.
    takes_plain: bool,
    /// Whether other machines can connect in plain text.
    is_exposed: bool,
    /// Why the key and certificate files cannot be reloaded, as shown by `kv_client status`. Empty if there
    /// is no error.
    last_error: String,
    /// The ids of the cluster's members. Only these nodes may use their certificates to send client requests.
    /// `None` until this node has joined a cluster: it has no data to protect yet, so it accepts any node's
    /// certificate.
    members: Option<BTreeSet<NodeId>>,
}

impl Encryption {
    /// Enables TLS with `credential`. `takes_plain` also allows plain text, which a running cluster needs
    /// while it migrates to TLS.
    pub fn new(credential: Credential, takes_plain: bool) -> Self {
        Self { credential: Some(credential), takes_plain, ..Self::default() }
    }

    /// Requires TLS by the rules of `peer_tls`, on a port that serves only other nodes.
    pub(crate) fn for_peers(peer_tls: Arc<dyn PeerTls>) -> Self {
        Self { peer_tls: Some(peer_tls), ..Self::default() }
    }

    pub(crate) fn peer_tls(&self) -> Option<&dyn PeerTls> {
        self.peer_tls.as_deref()
    }

    /// Records whether other machines can connect in plain text, so that `kv_client status` can report it.
    pub(crate) fn with_exposure(self, is_exposed: bool) -> Self {
        Self { is_exposed, ..self }
    }

    /// Returns whether plain text is accepted in addition to TLS.
    pub(crate) fn takes_plain(&self) -> bool {
        self.takes_plain
    }

    /// Returns the credential in use, or `None` without TLS.
    pub(crate) fn credential(&self) -> Option<&Credential> {
        self.credential.as_ref()
    }

    /// Returns the security section of the node's status.
    pub(crate) fn status(&self) -> SecurityStatus {
        let expiry = self.credential.as_ref().map(Credential::expiry);
        SecurityStatus {
            insecure: self.is_exposed,
            certificate_expires: expiry.as_ref().map(|expiry| expiry.at.try_into().unwrap_or(0)),
            expiring_ca: expiry.and_then(|expiry| expiry.ca).unwrap_or_default(),
            last_error: self.last_error.clone(),
        }
    }

    /// Returns whether the node's main port requires TLS.
    pub(crate) fn rejects_plain(&self) -> bool {
        self.peer_tls.is_some() || self.credential.is_some() && !self.takes_plain
    }

    /// Returns the TLS state for an incoming connection, or `None` without TLS.
    pub(crate) fn accept(&self) -> Option<Tls> {
        self.credential.as_ref().map(Credential::accept).or_else(|| self.peer_tls().map(PeerTls::accept))
    }

    /// Returns the TLS state for a connection to the node at `address`, or `None` without TLS.
    pub(crate) fn dial(&self, address: &str) -> io::Result<Option<Tls>> {
        match &self.peer_tls {
            Some(peer_tls) => peer_tls.dial(address).map(Some),
            None => Ok(self.credential.as_ref().map(Credential::dial_as_node)),
        }
    }

    /// Returns the identity in the peer's certificate, or `None` for plain text and under [`PeerTls`].
    ///
    /// # Errors
    /// Rejects a certificate that is missing, has no valid identity, is revoked, or belongs to another
    /// cluster.
    pub(crate) fn identify(&self, tls: Option<&Tls>) -> Result<Option<Identity>, Reject> {
        let rejected = |why: String| Err(Reject::new(RejectReason::Certificate, why));
        let (Some(credential), Some(tls)) = (&self.credential, tls) else { return Ok(None) };
        let Some(shown) = tls.peer() else {
            return rejected(
                "a client certificate is required: pass one with --tls FILE, or with --cert FILE in \
                 curl"
                    .to_owned(),
            );
        };
        credential.identify(shown).map_or_else(rejected, |identity| Ok(Some(identity.clone())))
    }

    /// Rejects a client that uses the certificate of a node that is not a member.
    pub(crate) fn check_client(&self, identity: Option<&Identity>) -> Result<(), Reject> {
        match (identity.map(Identity::who), &self.members) {
            (Some(Principal::Node(node)), Some(members)) if !members.contains(node) => Err(Reject::new(
                RejectReason::Certificate,
                format!(
                    "node {node} is not a member, so its certificate has no client permissions: use a user's certificate"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Sets the cluster members, whose node certificates may be used for client requests. Returns whether the
    /// set has changed.
    pub(crate) fn set_members(&mut self, members: Option<BTreeSet<NodeId>>) -> bool {
        let has_changed = self.members != members;
        self.members = members;
        has_changed
    }

    /// Checks that a peer uses plain text or presents a node's certificate. `says` is the node id that the
    /// peer has announced, if any, and must match the id in the certificate.
    pub(crate) fn identify_node(&self, tls: Option<&Tls>, says: Option<NodeId>) -> Result<(), Reject> {
        let rejected = |why: String| Err(Reject::new(RejectReason::Certificate, why));
        match self.identify(tls)?.as_ref().map(Identity::who) {
            None => Ok(()),
            Some(Principal::Node(node)) if says.is_none_or(|says| says == *node) => Ok(()),
            Some(Principal::Node(node)) => rejected(format!(
                "the peer claims to be node {}, but its certificate is for node {node}: give each \
                 node its own certificate",
                says.unwrap_or(*node)
            )),
            Some(Principal::User { name, .. }) => rejected(format!(
                "the certificate of {name:?} is a user certificate: a node needs a node certificate"
            )),
        }
    }

    /// Uses `credential` for all later handshakes and checks.
    pub(crate) fn set_credential(&mut self, credential: Credential) {
        self.credential = Some(credential);
    }

    /// Records why the key and certificate files cannot be reloaded, for `kv_client status`. An empty string
    /// clears the error.
    pub(crate) fn set_renewal_error(&mut self, error: &str) {
        error.clone_into(&mut self.last_error);
    }
}
