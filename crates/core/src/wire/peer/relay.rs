//! The messages that carry a client's request from a follower to the leader, and its response back.

use std::sync::Arc;

use crate::types::BootNumber;
use crate::types::identity::Identity;
use crate::wire::client::{Request, Response};
use crate::wire::layout::layout;

/// A request from a client that cannot reach the leader. The sender has checked the client's permissions, and
/// never sends this message twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayRequest {
    /// The sender's boot number. The response repeats it, because request ids start again after a restart.
    pub boot: BootNumber,
    /// The identity in the client's certificate, or `None` for a plain-text client.
    pub identity: Option<Arc<Identity>>,
    /// The client's request, under an id that the sender chose. It must be one that only the leader serves.
    pub request: Request,
}

/// The response to a [`RelayRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayResponse {
    /// The boot number in the request.
    pub boot: BootNumber,
    /// The response for the client, under the id that the follower chose.
    pub response: Response,
}

impl RelayRequest {
    fn is_for_leader(&self) -> bool {
        self.request.body.is_for_leader()
    }
}

layout! {
    struct RelayRequest { boot, identity, request }
    if RelayRequest::is_for_leader, "relayed request: any node can serve it"
}
layout! { struct RelayResponse { boot, response } }
