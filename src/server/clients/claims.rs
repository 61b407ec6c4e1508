//! Limits what a request may claim about its caller. Only the node that has the connection can judge that, so it happens
//! before the request is relayed or proposed.

use std::net::SocketAddr;

use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::identity::Identity;
use kvstore_core::wire::client::RequestBody;
use kvstore_core::wire::client::users::{Proof, ROOT};

/// Replaces the claims in a request from another process that its sender is not entitled to make. `identity` is from
/// the sender's certificate. The user [`ROOT`] and the nodes may speak for any caller.
pub(super) fn restrict(body: &mut RequestBody, identity: Option<&Identity>, address: Option<SocketAddr>) {
    let sender = identity.map(Identity::user);
    match body {
        RequestBody::AsUser { proof, body, .. } => {
            // A rejection here would be wrong while authentication is off. While it is on, the empty name is denied.
            if let Proof::Certificate(name) = proof
                && sender != Some(ROOT)
                && sender != Some(name)
            {
                name.clear();
            }
            restrict(body, identity, address);
        }
        RequestBody::Forwarded { body, .. } => restrict(body, identity, address),
        // A client could otherwise avoid the pause after a wrong password by inventing hosts.
        RequestBody::LogIn { caller, .. } => {
            // The address is unknown only if the connection has already been reset.
            let address = address.unwrap_or(([0; 4], 0).into());
            let host = if identity.is_some() { Account::of(identity) } else { Account::of_machine(address) };
            if *caller == Caller::NONE {
                *caller = Caller::new(Some(host), address, 0);
            } else if sender != Some(ROOT) {
                caller.client = host;
            }
        }
        _ => {}
    }
}
