//! Parked requests: requests that wait until a leader is known.

use std::collections::BTreeSet;

use kvstore_core::timer_wheel::TimerKey;
use slab::Slab;

use super::pending::{Backlog, PendingRequest};
use crate::replica::QueueLimit;
use crate::replica::transport::ClientConnection;

/// The requests that wait until a leader is known.
///
/// Invariants:
/// - Each request has a timer in the replica's timer wheel.
/// - There are at most `limit.requests` requests. `backlog` counts them, and only the newest may take it past
///   `limit.bytes`.
/// - `of_clients` indexes the slots by connection, so closing a connection does not scan all requests.
#[derive(Debug, Default)]
pub(super) struct Parking {
    parked: Slab<(PendingRequest, TimerKey)>,
    of_clients: BTreeSet<(ClientConnection, usize)>,
    backlog: Backlog,
    pub(super) limit: QueueLimit,
}

impl Parking {
    pub(super) fn new(limit: QueueLimit) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Returns the total size of the keys and values in all parked requests.
    pub(super) fn bytes(&self) -> usize {
        self.backlog.bytes().total()
    }

    /// Returns whether `pending` can be parked without exceeding the limits, or its client identity's share
    /// of them.
    pub(super) fn allows(&self, pending: &PendingRequest) -> bool {
        self.backlog.allows(pending.waiter(), self.limit)
    }

    /// Returns the slot that the next call to `park` will use, so that the request's timer can refer to it.
    pub(super) fn vacant(&self) -> usize {
        self.parked.vacant_key()
    }

    pub(super) fn park(&mut self, mut pending: PendingRequest, timer: TimerKey) {
        assert!(self.allows(&pending), "the caller must check the limits first");
        pending.request.body.detach();
        self.backlog.add(pending.waiter());
        self.of_clients.insert((pending.client, self.parked.vacant_key()));
        self.parked.insert((pending, timer));
    }

    /// Removes and returns the request in `slot` whose `timer` fired. Returns `None` if that request was
    /// already removed, even if another request now occupies the slot.
    pub(super) fn take(&mut self, slot: usize, timer: TimerKey) -> Option<PendingRequest> {
        let is_same = self.parked.get(slot).is_some_and(|(_, key)| *key == timer);
        is_same.then(|| self.remove(slot).0)
    }

    /// Takes all requests in slot order, each with the timer that the caller must cancel.
    pub(super) fn take_all(&mut self) -> Vec<(PendingRequest, TimerKey)> {
        self.backlog = Backlog::default();
        self.of_clients.clear();
        self.parked.drain().collect()
    }

    /// Removes the requests of a closed connection, and returns their timers.
    pub(super) fn take_of(&mut self, client: ClientConnection) -> Vec<TimerKey> {
        let of_client = self.of_clients.range((client, 0)..=(client, usize::MAX));
        let slots: Vec<usize> = of_client.map(|(_, slot)| *slot).collect();
        slots.into_iter().map(|slot| self.remove(slot).1).collect()
    }

    fn remove(&mut self, slot: usize) -> (PendingRequest, TimerKey) {
        let (pending, timer) = self.parked.remove(slot);
        self.of_clients.remove(&(pending.client, slot));
        self.backlog.remove(pending.waiter());
        (pending, timer)
    }
}
