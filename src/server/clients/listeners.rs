//! The clients that want to hear of each new leader, because their watches on another node would not
//! notice that it has frozen.

use std::collections::BTreeSet;

use kvstore_core::types::Term;
use kvstore_core::types::account::Account;
use kvstore_net::ConnectionId;

/// The most announcements in one turn, so that they delay a new leader's first commit only briefly.
const PER_TURN: usize = 64;

/// Invariant: the connections in `spare` are in `all`.
#[derive(Debug, Default)]
pub(in crate::server) struct Listeners {
    all: BTreeSet<ConnectionId>,
    /// The connections that have sent no request since, which a full node closes.
    spare: BTreeSet<(Account, ConnectionId)>,
    /// The term of the latest leader, and the connections that have yet to hear of it.
    term: Term,
    uninformed: Vec<ConnectionId>,
}

impl Listeners {
    pub(super) fn add(&mut self, account: Account, id: ConnectionId, is_spare: bool) {
        self.all.insert(id);
        if is_spare {
            self.spare.insert((account, id));
        }
    }

    pub(super) fn on_used(&mut self, account: Account, id: ConnectionId) {
        self.spare.remove(&(account, id));
    }

    pub(super) fn remove(&mut self, account: Account, id: ConnectionId) {
        self.all.remove(&id);
        self.spare.remove(&(account, id));
    }

    /// Returns the spare connection to close for a new one of `account`. That is its own if possible,
    /// because its share of the limit may be what it has reached.
    pub(super) fn spare_for(&self, account: Account) -> Option<ConnectionId> {
        let own = self.spare.range((account, super::FIRST_ID)..).next();
        own.or(self.spare.first()).map(|(_, id)| *id)
    }

    /// Returns the next connections that must be sent the leader of `term`. Pass `None` without a leader.
    pub(in crate::server) fn take_uninformed(&mut self, term: Option<Term>) -> Vec<ConnectionId> {
        match term {
            None if self.uninformed.is_empty() => {}
            // The same leader may return.
            None => (self.term, self.uninformed) = Default::default(),
            Some(term) if term == self.term => {}
            Some(term) => (self.term, self.uninformed) = (term, Vec::from_iter(self.all.clone())),
        }
        self.uninformed.split_off(self.uninformed.len().saturating_sub(PER_TURN))
    }

    pub(super) fn has_work(&self) -> bool {
        !self.uninformed.is_empty()
    }
}
