//! Requests that wait for a leader.

use std::collections::BTreeSet;

use slab::Slab;

use super::pending::{Backlog, PendingRequest};
use crate::replica::transport::ClientConnection;
use crate::timer_wheel::TimerKey;

/// The parked requests.
///
/// Invariants: each has its timer in the replica's wheel; there are at most `MAX_PARKED`; `backlog`
/// counts them, and stays below `MAX_BYTES` except for the last one that came. `of_clients` has the slot of each
/// beside its client, so that thousands who leave at once cost no look at all of them.
#[derive(Debug, Default)]
pub(super) struct Parking {
    parked: Slab<(PendingRequest, TimerKey)>,
    of_clients: BTreeSet<(ClientConnection, usize)>,
    backlog: Backlog,
}

impl Parking {
    /// More are refused as busy.
    pub(super) const MAX_PARKED: usize = 4096;
    /// Keys and values beyond this are refused as busy too: requests may be large.
    pub(super) const MAX_BYTES: usize = 32 << 20;

    pub(super) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Bytes of keys and values in all of them.
    pub(super) fn bytes(&self) -> usize {
        self.backlog.bytes().total()
    }

    /// Returns whether the limits, and its identity's share of them, allow this request to wait.
    pub(super) fn allows(&self, pending: &PendingRequest) -> bool {
        self.backlog.allows(pending.waiter(), Self::MAX_PARKED, Self::MAX_BYTES)
    }

    /// The slot that `park` takes next, for the timer to name.
    pub(super) fn vacant(&self) -> usize {
        self.parked.vacant_key()
    }

    pub(super) fn park(&mut self, mut pending: PendingRequest, timer: TimerKey) {
        assert!(self.allows(&pending), "the caller refuses what is too much");
        pending.request.body.detach();
        self.backlog.add(pending.waiter());
        self.of_clients.insert((pending.client, self.parked.vacant_key()));
        self.parked.insert((pending, timer));
    }

    /// Takes the request whose timer fired; `None` if it has left, and the slot perhaps belongs to
    /// another now.
    pub(super) fn take(&mut self, slot: usize, timer: TimerKey) -> Option<PendingRequest> {
        let is_same = self.parked.get(slot).is_some_and(|(_, key)| *key == timer);
        is_same.then(|| self.remove(slot).0)
    }

    /// Takes all, in the order of their slots, each with the timer to cancel.
    pub(super) fn take_all(&mut self) -> Vec<(PendingRequest, TimerKey)> {
        self.backlog = Backlog::default();
        self.of_clients.clear();
        self.parked.drain().collect()
    }

    /// Takes those of a connection that is gone; gives their timers.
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
