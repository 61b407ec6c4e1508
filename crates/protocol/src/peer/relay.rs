//! The messages that carry a client's request from a follower to the leader, and its response back.

use kvstore_core::types::BootNumber;
use kvstore_core::types::account::Account;
use kvstore_core::wire::layout::layout;

use crate::client::{Request, Response};

/// A request from a client that cannot reach the leader. The sender has checked what it claims
/// about its caller, and never sends this message twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayRequest {
    /// The sender's boot number. The response repeats it, because request ids start again after a
    /// restart.
    pub boot: BootNumber,
    /// The account of the client's certificate, or [`Account::ANONYMOUS`] if it has none.
    pub account: Account,
    /// The client's request, under an id that the sender chose. It must be one that only the leader
    /// serves.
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
    struct RelayRequest { boot, account, request }
    if RelayRequest::is_for_leader, "relayed request: any node can serve it"
}
layout! { struct RelayResponse { boot, response } }
