//! A first-in, first-out queue of calls.

use std::collections::BTreeMap;

use crate::call::CallKey;

/// A call's position in a [`Queue`].
#[derive(Clone, Copy)]
pub(super) struct Ticket(u64);

/// A queue that a call can leave early, so that cancelled calls take no memory while it stands still.
#[derive(Default)]
pub(super) struct Queue {
    calls: BTreeMap<u64, CallKey>,
    last_ticket: u64,
}

impl Queue {
    pub(super) fn push(&mut self, call: CallKey) -> Ticket {
        self.last_ticket += 1;
        self.calls.insert(self.last_ticket, call);
        Ticket(self.last_ticket)
    }

    pub(super) fn pop(&mut self) -> Option<CallKey> {
        self.calls.pop_first().map(|(_, call)| call)
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.calls.remove(&ticket.0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }
}
