//! The cache of the nodes' responses to the question which user a caller is.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvstore_client::nonblocking::{Instant, Proof};
use kvstore_core::types::account::Account;
use kvstore_protocol::client::users::Secret;

/// What the nodes have said about the callers' tokens and certificates. All loops share it.
#[derive(Default)]
pub(super) struct Verdicts {
    /// Whether authentication was on at the last response.
    pub(super) is_enabled: bool,
    /// For each token or certificate name that the nodes have accepted, the time of their response
    /// and the user. There is no user if authentication was off.
    pub(super) known: BTreeMap<Proof, (Instant, Option<User>)>,
}

/// A user that the nodes have named.
pub(super) struct User {
    pub(super) name: Arc<str>,
    pub(super) account: Account,
}

impl Verdicts {
    /// Returns the name of the user of `token`, if the nodes have accepted it.
    pub(super) fn user_of(&self, token: &Secret) -> Option<Arc<str>> {
        let (_, user) = self.known.get(&Proof::Token(token.clone()))?;
        user.as_ref().map(|user| Arc::clone(&user.name))
    }

    /// Records whether authentication is on. A change makes all verdicts obsolete.
    pub(super) fn set_enabled(&mut self, is_enabled: bool) {
        if std::mem::replace(&mut self.is_enabled, is_enabled) != is_enabled {
            self.known.clear();
        }
    }
}
