//! What a connection may do because of the way in which it reached the node.

use std::sync::Arc;

use kvstore_core::wire::hello::{Reject, RejectReason};

/// Whom a listener serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListenerRole {
    /// Other members. No certificate makes it serve a client or a page, so it is no way around a client listener.
    Peers,
    /// Clients and browsers. None of its connections can become a link.
    Clients,
    /// All of those, on one port.
    #[default]
    Both,
}

impl ListenerRole {
    /// Checks that the listener serves a connection from a client or, if `is_client` is `false`, from another node.
    pub(crate) fn admit(self, is_client: bool) -> Result<(), Reject> {
        let why = match (self, is_client) {
            (Self::Peers, true) => "this port serves only cluster members: use the client port",
            (Self::Clients, false) => "this port serves only clients: use the peer port",
            _ => return Ok(()),
        };
        Err(Reject::new(RejectReason::Certificate, why))
    }
}

/// What the node knows about a client's connection that it did not accept itself. The listener that did has applied its
/// own TLS settings, so those of the node's port do not count.
#[derive(Debug, Default)]
pub(crate) struct Adopted {
    /// Whether the client can reach no other member. It is then told no addresses, and its requests are relayed.
    pub(crate) is_confined: bool,
    /// Counts the connection against that listener's limit until it is closed.
    pub(crate) _slot: Arc<()>,
}
