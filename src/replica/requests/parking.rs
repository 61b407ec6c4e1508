//! Parked requests: requests that wait for a leader that can serve them. That can be an election, a
//! link to the leader, the end of a leadership transfer, or the leader's first comparison.

use std::collections::BTreeSet;

use kvstore_core::time::Instant;
use kvstore_protocol::client::{RequestError, RequestResult};
use kvstore_timer_wheel::TimerKey;
use slab::Slab;

use super::pending::{Backlog, PendingRequest};
use crate::replica::memory::QueueLimit;
use crate::replica::time::Timers;
use crate::replica::transport::ClientConnection;

/// The requests that wait until a leader is known.
///
/// Invariants:
/// - Each request has a timer in the replica's timer wheel.
/// - There are at most `limit.requests` requests. `backlog` counts them, and only the newest may
///   take it past `limit.bytes`.
/// - `of_clients` indexes the slots by connection, so closing a connection does not scan all
///   requests.
#[derive(Default)]
pub(crate) struct Parking {
    parked: Slab<(PendingRequest, TimerKey)>,
    of_clients: BTreeSet<(ClientConnection, usize)>,
    backlog: Backlog,
    limit: QueueLimit,
}

impl Parking {
    pub(super) fn new(limit: QueueLimit) -> Self {
        Self { limit, ..Self::default() }
    }

    fn len(&self) -> usize {
        self.parked.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the name, current usage and maximum of each limit.
    pub(crate) fn limits(&self) -> [(&'static str, usize, usize); 2] {
        [
            ("parked_requests", self.len(), self.limit.requests),
            ("parked_bytes", self.backlog.bytes.total(), self.limit.bytes),
        ]
    }

    /// Parks a request until a leader is known. Rejects it if too many are parked or its deadline
    /// has passed.
    pub(crate) fn park(
        &mut self,
        now: Instant,
        mut pending: PendingRequest,
        timers: &mut Timers,
    ) -> RequestResult {
        self.backlog.check_limit(
            pending.waiter(),
            self.limit,
            ["parked_requests", "parked_bytes"],
            "too many requests are waiting for a leader",
        )?;
        if now >= pending.parking_timeout() {
            return Err(RequestError::NoLeader);
        }
        let slot = self.parked.vacant_key();
        let timer = timers.start_parked(pending.parking_timeout(), slot);
        pending.request.body.detach();
        self.backlog.add(pending.waiter());
        self.of_clients.insert((pending.client, slot));
        self.parked.insert((pending, timer));
        Ok(())
    }

    /// Removes and returns the request in `slot` whose `timer` fired. Returns `None` if that
    /// request was already removed, even if another request now occupies the slot.
    pub(crate) fn take(&mut self, slot: usize, timer: TimerKey) -> Option<PendingRequest> {
        let is_same = self.parked.get(slot).is_some_and(|(_, key)| *key == timer);
        is_same.then(|| self.remove(slot).0)
    }

    /// Removes and returns all requests that are waiting for a leader, and cancels their timers.
    pub(crate) fn take_all(&mut self, timers: &mut Timers) -> Vec<PendingRequest> {
        self.backlog = Backlog::default();
        self.of_clients.clear();
        let mut requests = Vec::with_capacity(self.len());
        for (pending, timer) in self.parked.drain() {
            timers.cancel_parked(timer);
            requests.push(pending);
        }
        requests
    }

    /// Removes the requests of a closed connection, and cancels their timers.
    pub(crate) fn on_client_gone(&mut self, client: ClientConnection, timers: &mut Timers) {
        let of_client = self.of_clients.range((client, 0)..=(client, usize::MAX));
        let slots: Vec<usize> = of_client.map(|(_, slot)| *slot).collect();
        for slot in slots {
            timers.cancel_parked(self.remove(slot).1);
        }
    }

    fn remove(&mut self, slot: usize) -> (PendingRequest, TimerKey) {
        let (pending, timer) = self.parked.remove(slot);
        self.of_clients.remove(&(pending.client, slot));
        self.backlog.remove(pending.waiter());
        (pending, timer)
    }
}

impl Parking {
    /// Asserts the invariants that are cheap to check.
    pub(crate) fn check_invariants(&self) {
        self.backlog.check("parked requests", self.len());
        assert_eq!(self.of_clients.len(), self.len(), "each parked request must be indexed");
        assert!(self.len() <= self.limit.requests, "too many requests are parked");
    }
}
