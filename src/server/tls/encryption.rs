//! Which connections speak TLS, and whom certificates let in.

use std::collections::BTreeSet;

use crate::tls::{Certificate, Credential, Tls};
use crate::types::NodeId;
use crate::types::identity::{Identity, Principal};
use crate::wire::client::SecurityStatus;
use crate::wire::hello::{Reject, RejectReason};

/// What connections may speak.
#[derive(Clone, Debug, Default)]
pub struct Encryption {
    /// What this node shows of itself. Without it there is no TLS.
    credential: Option<Credential>,
    /// Whether plain text is taken where there is TLS, too. Whoever speaks it may do everything.
    takes_plain: bool,
    /// Whether others than this machine may come in with plain text.
    is_exposed: bool,
    /// Why the files of the credential are not read anew, for `status`.
    last_error: String,
    /// The nodes whose certificates have client permissions. `None` while this node has no configuration, and so no data.
    members: Option<BTreeSet<NodeId>>,
}

impl Encryption {
    /// TLS with this credential; and plain text, too, while a running cluster moves from one to the other.
    #[must_use]
    pub fn new(credential: Credential, takes_plain: bool) -> Self {
        Self { credential: Some(credential), takes_plain, ..Self::default() }
    }

    /// Records whether other machines can connect in plain text, for `status`.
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

    /// What `status` tells of it.
    pub(crate) fn status(&self) -> SecurityStatus {
        let expiry = self.credential.as_ref().map(Credential::expiry);
        SecurityStatus {
            insecure: self.is_exposed,
            certificate_expires: expiry.as_ref().map(|expiry| expiry.at.try_into().unwrap_or(0)),
            expiring_ca: expiry.and_then(|expiry| expiry.ca).unwrap_or_default(),
            last_error: self.last_error.clone(),
        }
    }

    /// Whether the node's own port takes TLS only.
    pub(crate) fn rejects_plain(&self) -> bool {
        self.credential.is_some() && !self.takes_plain
    }

    /// The TLS state for a connection that came in, if this node speaks TLS.
    pub(crate) fn accept(&self) -> Option<Tls> {
        self.credential.as_ref().map(Credential::accept)
    }

    /// Returns the TLS state for a connection to another node, or `None` without TLS.
    pub(crate) fn dial(&self) -> Option<Tls> {
        self.credential.as_ref().map(Credential::dial_as_node)
    }

    /// Whose certificate the other end has shown; nobody's in plain text.
    ///
    /// # Errors
    /// Why it may not come in.
    pub(crate) fn identify(&self, tls: Option<&Tls>) -> Result<Option<Identity>, Reject> {
        let rejected = |why: String| Err(Reject::new(RejectReason::Certificate, why));
        let (Some(credential), Some(tls)) = (&self.credential, tls) else { return Ok(None) };
        let Some(shown) = tls.peer() else {
            return rejected(
                "a certificate is needed here: give one, with --tls FILE or, in curl, with --cert FILE"
                    .to_owned(),
            );
        };
        let Certificate { identity, serial, .. } = match shown {
            Ok(certificate) => certificate,
            Err(error) => return rejected(error.to_string()),
        };
        if credential.revoked().has(serial) {
            return rejected(format!(
                "the certificate {serial} of {} was revoked: ask for another",
                identity.who()
            ));
        }
        let local = credential.certificate().identity.cluster();
        match identity.cluster() {
            cluster if cluster == local => Ok(Some(identity.clone())),
            other => rejected(format!(
                "the certificate is one of cluster {other:?}, and this node's of cluster {local:?}: take the file \
                 that was made for this cluster"
            )),
        }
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

    /// Sets the nodes whose certificates have client permissions. Returns whether they have changed.
    pub(crate) fn set_members(&mut self, members: Option<BTreeSet<NodeId>>) -> bool {
        let has_changed = self.members != members;
        self.members = members;
        has_changed
    }

    /// Whether a connection may be a node's; if it says which, that one's.
    pub(crate) fn identify_node(&self, tls: Option<&Tls>, says: Option<NodeId>) -> Result<(), Reject> {
        let rejected = |why: String| Err(Reject::new(RejectReason::Certificate, why));
        match self.identify(tls)?.as_ref().map(Identity::who) {
            None => Ok(()),
            Some(Principal::Node(node)) if says.is_none_or(|says| says == *node) => Ok(()),
            Some(Principal::Node(node)) => rejected(format!(
                "it says that it is node {}, and its certificate is that of node {node}: give each node its own file",
                says.unwrap_or(*node)
            )),
            Some(Principal::User { name, .. }) => {
                rejected(format!("the certificate of {name:?} is a user's: a node needs one of its own"))
            }
        }
    }

    /// Uses `credential` for all later handshakes and checks.
    pub(crate) fn set_credential(&mut self, credential: Credential) {
        self.credential = Some(credential);
    }

    /// Records why the credential files cannot be reloaded, for `status`. An empty string clears the error.
    pub(crate) fn set_renewal_error(&mut self, error: &str) {
        error.clone_into(&mut self.last_error);
    }
}
