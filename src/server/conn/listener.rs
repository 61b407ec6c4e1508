//! What a connection may do because of the way in which it reached the node.

use std::any::Any;

use kvstore_core::wire::entry::Member;
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};

/// Whom a listener serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListenerRole {
    /// Other members. No certificate makes it serve a client or a page, so it is no way around a
    /// client listener.
    Peers,
    /// Clients and browsers. None of its connections can become a link.
    Clients,
    /// All of those, on one port.
    #[default]
    Both,
}

impl ListenerRole {
    /// Checks that the listener serves a connection from a client or, if `is_client` is `false`,
    /// from another node.
    pub(crate) fn admit(self, is_client: bool) -> ConnectionResult {
        let why = match (self, is_client) {
            (Self::Peers, true) => "this port serves only cluster members: use the client port",
            (Self::Clients, false) => "this port serves only clients: use the peer port",
            _ => return Ok(()),
        };
        Err(Reject::new(RejectReason::Certificate, why))
    }
}

/// A client's connection that the node did not accept as such. The settings of the node's port do
/// not apply to it.
#[derive(Debug)]
pub(crate) enum Adopted {
    /// A pipe from a proxy in this process, which may speak for any user and can reach no other
    /// member. The proxy limits its own callers, and no other client may hold it up, so it is
    /// exempt from the limits that clients share.
    Pipe,
    /// A connection from the proxy of this member, which is a [guest](crate::server::peers::Guest).
    /// It is served like a pipe.
    Guest(Member),
    /// A connection that a listener for clients has accepted under its own TLS settings.
    Passed {
        /// Whether the client can reach no other member. It is then told no addresses, and its
        /// requests are relayed.
        is_confined: bool,
        /// Counts the connection against that listener's limit until it is closed.
        _slot: Box<dyn Any + Send>,
    },
}
