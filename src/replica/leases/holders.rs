//! Remembers which user and connection last granted or renewed each lease, so that an operator can
//! find the holder of a lock.
//!
//! Only the leader sees these requests, and it replicates none of this. A new leader learns each
//! holder from the next renewal.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kvstore_core::types::{LeaseId, NodeId};

use crate::replica::transport::{ClientConnection, Transport};

/// The number of leases in one generation of [`Holders`].
const GENERATION_LEASES: usize = 32_768;

/// The sender of a request, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Client(ClientConnection),
    /// A follower that has relayed the request.
    Member(NodeId),
}

/// The user and the sender of a grant or a renewal.
pub(crate) struct Holder {
    pub(crate) user: Option<String>,
    pub(crate) sender: Sender,
    /// The sender's address, or `None` for a member or the gateway in this process. It is set at
    /// the end of the turn and not on demand, because a lease may outlive its connection.
    pub(crate) address: OnceLock<Option<String>>,
}

/// The holders of the leases that were granted or renewed most recently.
///
/// Invariant: `current` and `previous`, the two generations, each have at most
/// [`GENERATION_LEASES`] leases. When `current` is full, it replaces `previous`. This is also how
/// the leases that have ended are forgotten.
#[derive(Default)]
pub(crate) struct Holders {
    current: BTreeMap<LeaseId, Arc<Holder>>,
    previous: BTreeMap<LeaseId, Arc<Holder>>,
    /// The holders that were added in this turn, and have no address yet.
    new: Vec<Arc<Holder>>,
}

impl Holders {
    /// Records that `user` has granted or renewed `lease` through `sender`.
    pub(crate) fn record(&mut self, lease: LeaseId, user: Option<&str>, sender: Sender) {
        let is_same = |holder: &Holder| holder.sender == sender && holder.user.as_deref() == user;
        if self.current.get(&lease).is_some_and(|holder| is_same(holder)) {
            return;
        }
        if self.current.len() == GENERATION_LEASES {
            self.previous = std::mem::take(&mut self.current);
        }
        // The leases of a batch usually share one holder.
        let holder = self.new.last().filter(|last| is_same(last)).cloned().unwrap_or_else(|| {
            let user = user.map(str::to_owned);
            let holder = Arc::new(Holder { user, sender, address: OnceLock::new() });
            self.new.push(Arc::clone(&holder));
            holder
        });
        self.current.insert(lease, holder);
    }

    /// Looks up the addresses of the holders that were added in this turn.
    pub(crate) fn find_addresses(&mut self, transport: &dyn Transport) {
        for holder in self.new.drain(..) {
            holder.address.get_or_init(|| match holder.sender {
                Sender::Client(client) => transport.client_address(client),
                Sender::Member(_) => None,
            });
        }
    }

    /// Returns the holder of `lease`, if it is known.
    pub(crate) fn get(&self, lease: LeaseId) -> Option<&Holder> {
        self.current.get(&lease).or_else(|| self.previous.get(&lease)).map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewed_lease_is_remembered_while_the_oldest_others_are_forgotten() {
        let mut holders = Holders::default();
        let sender = Sender::Member(NodeId(2));
        for id in 2..3 * GENERATION_LEASES as i64 {
            holders.record(LeaseId(1), Some("alice"), sender);
            holders.record(LeaseId(id), None, sender);
            holders.new.clear();
            assert!(holders.current.len() + holders.previous.len() <= 2 * GENERATION_LEASES);
        }
        assert_eq!(holders.get(LeaseId(1)).unwrap().user.as_deref(), Some("alice"));
        assert!(holders.get(LeaseId(2)).is_none());
    }
}
