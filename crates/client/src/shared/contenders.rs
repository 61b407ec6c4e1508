//! The contenders for locks. Each turn serves them, so that a holder watches its key even while its
//! program makes no call.

use kvstore_core::time::Instant;
use rustc_hash::FxHashMap;

use super::State;
use crate::core::dispatcher::{CallId, Contender};

/// The contenders of a client.
#[derive(Debug, Default)]
pub(super) struct Contenders {
    by_read_id: FxHashMap<CallId, Contender>,
    /// The read id of the contender that each read or watch belongs to.
    owners: FxHashMap<CallId, CallId>,
}

impl Contenders {
    pub(super) fn is_empty(&self) -> bool {
        self.by_read_id.is_empty()
    }
}

impl State {
    /// Serves `contender` from now on, and returns the id under which it is kept.
    pub(crate) fn add_contender(&mut self, contender: Contender) -> CallId {
        let id = contender.read_id();
        self.contenders.owners.extend(contender.ids().map(|owned| (owned, id)));
        self.contenders.by_read_id.insert(id, contender);
        self.follow_queue(id, self.now());
        id
    }

    /// Stops and forgets the contender `id`.
    pub(crate) fn remove_contender(&mut self, id: CallId) {
        let contender = self.contenders.by_read_id.remove(&id).expect("the contender was added");
        contender.stop(&mut self.driver.dispatcher);
        for owned in contender.ids() {
            self.contenders.owners.remove(&owned);
        }
    }

    /// Returns the contender `id`, with its current standing.
    pub(crate) fn contender(&mut self, id: CallId) -> &mut Contender {
        let now = self.now();
        let contender = self.contenders.by_read_id.get_mut(&id).expect("the contender was added");
        contender.advance(&mut self.driver.dispatcher, now);
        contender
    }

    /// Passes the news of the read or watch `updated` to its contender, if it has one, and wakes the
    /// futures that wait for that contender.
    pub(super) fn follow_queue(&mut self, updated: CallId, now: Instant) {
        let Contenders { by_read_id, owners } = &mut self.contenders;
        let Some(contender) = owners.get(&updated).and_then(|id| by_read_id.get_mut(id)) else {
            return;
        };
        let id = contender.read_id();
        self.waiters.notify(id);
        if contender.follow(&mut self.driver.dispatcher, now, self.results.remove(&id)) {
            // The contender's requests need another turn to be sent.
            self.turn_by(now);
        }
    }
}
