//! Keeps other Unix accounts away from a node that listens on loopback.
//!
//! | the remote end | is rejected |
//! |---|---|
//! | a node, in plain text | always, whichever side has dialled |
//! | a node, with TLS | if it uses an invitation to join |
//! | a client or the live view, in plain text | while authentication is off |
//! | a probe or a collector of metrics | never |

use std::io::{self, ErrorKind};

use kvstore_net::{ConnectionId, UntrustedOwner};
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};

use super::{CloseCause, Connections};

/// How the operator can let another account's client in.
pub(crate) const CLIENT_REMEDY: &str = "turn authentication on, or start the node with --insecure \
     (`with_insecure` if it is embedded)";
/// How the operator can let another account's node in.
pub(crate) const PEER_REMEDY: &str =
    "start the nodes with --insecure (`with_insecure` if they are embedded)";

/// Returns the rejection of a connection of `owner`.
pub(crate) fn reject_owner(owner: UntrustedOwner, remedy: &str) -> Reject {
    // No retry helps, and clients of every release know that of this reason.
    Reject::new(RejectReason::Certificate, owner.rejection(remedy))
}

impl CloseCause {
    /// Returns the cause with which to close a connection of `owner`.
    pub(crate) fn of_owner(owner: UntrustedOwner, remedy: &str) -> Self {
        match owner {
            // This deserves no warning, because any caller may give up before it is accepted.
            UntrustedOwner::Closed => io::Error::from(ErrorKind::UnexpectedEof).into(),
            _ => reject_owner(owner, remedy).into(),
        }
    }
}

impl Connections {
    /// Returns the owner of a connection's remote end, if the connection is in plain text and the
    /// node does not trust that owner.
    pub(crate) fn untrusted_owner(&self, id: ConnectionId) -> Option<UntrustedOwner> {
        let stream = &self.get(id)?.stream;
        if stream.tls().is_some() { None } else { stream.socket().untrusted_owner() }
    }

    /// Checks the owner of a node that uses an invitation. TLS is not enough here: the node has no
    /// recorded key yet, and any account with a certificate can listen at the invited address.
    pub(crate) fn check_invited_owner(&self, id: ConnectionId) -> ConnectionResult {
        let remedy = "let the members listen on another address";
        let owner =
            self.get(id).and_then(|connection| connection.stream.socket().untrusted_owner());
        owner.map_or(Ok(()), |owner| Err(reject_owner(owner, remedy)))
    }
}
