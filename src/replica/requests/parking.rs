//! Requests that wait for a leader.

use std::collections::BTreeSet;

use slab::Slab;

use super::writes::Waiter;
use crate::replica::ClientConnection;
use crate::time::{Duration, Instant};
use crate::timer_wheel::TimerKey;
use crate::types::account::{Account, Usage};
use crate::wire::client::Request;

/// How long a request waits for a leader at most; then its client may know better where to ask.
pub(crate) const PARKING_TIME: Duration = Duration::from_millis(150);

/// A request, whose it is, and until when it may wait here.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) client: ClientConnection,
    pub(crate) account: Account,
    pub(crate) request: Request,
    /// Set when the request first arrives, so that parking it again gains it no time.
    pub(crate) leave_at: Instant,
}

impl Arrival {
    pub(crate) fn new(now: Instant, client: ClientConnection, account: Account, request: Request) -> Self {
        let time_left = Duration::from_millis(u64::from(request.time_left_ms));
        // The answer must get there before its client gives up, and a definite no becomes unknown.
        let may_wait = time_left - time_left / 4;
        Self { client, account, leave_at: now + may_wait.min(PARKING_TIME), request }
    }

    /// Who is to be answered.
    pub(crate) fn waiter(&self) -> Waiter {
        let bytes = self.request.body.payload_bytes();
        Waiter { client: self.client, account: self.account, request: self.request.id, bytes }
    }
}

/// The number of waiting requests and the bytes of their keys and values, in total and by account.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) requests: Usage,
    pub(crate) bytes: Usage,
}

impl Backlog {
    /// Returns whether the request's identity may add it, under these limits.
    pub(crate) fn allows(&self, waiter: Waiter, max_requests: usize, max_bytes: usize) -> bool {
        self.requests.allows(waiter.account, 1, max_requests)
            && self.bytes.allows(waiter.account, waiter.bytes, max_bytes)
    }

    pub(crate) fn add(&mut self, waiter: Waiter) {
        self.requests.add(waiter.account, 1);
        self.bytes.add(waiter.account, waiter.bytes);
    }

    pub(crate) fn remove(&mut self, waiter: Waiter) {
        self.requests.remove(waiter.account, 1);
        self.bytes.remove(waiter.account, waiter.bytes);
    }
}

/// The parked requests.
///
/// Invariants: each has its timer in the replica's wheel; there are at most `MAX_PARKED`; `backlog`
/// counts them, and stays below `MAX_BYTES` except for the last one that came. `of_clients` has the slot of each
/// beside its client, so that thousands who leave at once cost no look at all of them.
#[derive(Debug, Default)]
pub(crate) struct Parking {
    parked: Slab<(Arrival, TimerKey)>,
    of_clients: BTreeSet<(ClientConnection, usize)>,
    backlog: Backlog,
}

impl Parking {
    /// More are refused as busy.
    pub(crate) const MAX_PARKED: usize = 4096;
    /// Keys and values beyond this are refused as busy too: requests may be large.
    pub(crate) const MAX_BYTES: usize = 32 << 20;

    pub(crate) fn len(&self) -> usize {
        self.parked.len()
    }

    /// Bytes of keys and values in all of them.
    pub(crate) fn bytes(&self) -> usize {
        self.backlog.bytes.total()
    }

    /// Returns whether the limits, and its identity's share of them, allow this request to wait.
    pub(crate) fn allows(&self, arrival: &Arrival) -> bool {
        self.backlog.allows(arrival.waiter(), Self::MAX_PARKED, Self::MAX_BYTES)
    }

    /// The slot that `park` takes next, for the timer to name.
    pub(crate) fn vacant(&self) -> usize {
        self.parked.vacant_key()
    }

    pub(crate) fn park(&mut self, mut arrival: Arrival, timer: TimerKey) {
        assert!(self.allows(&arrival), "the caller refuses what is too much");
        arrival.request.body.detach();
        self.backlog.add(arrival.waiter());
        self.of_clients.insert((arrival.client, self.parked.vacant_key()));
        self.parked.insert((arrival, timer));
    }

    /// Takes the request whose timer fired; `None` if it has left, and the slot perhaps belongs to
    /// another now.
    pub(crate) fn take(&mut self, slot: usize, timer: TimerKey) -> Option<Arrival> {
        let is_its_own = self.parked.get(slot).is_some_and(|(_, key)| *key == timer);
        is_its_own.then(|| self.remove(slot).0)
    }

    /// Takes all, in the order of their slots, each with the timer to cancel.
    pub(crate) fn take_all(&mut self) -> Vec<(Arrival, TimerKey)> {
        self.backlog = Backlog::default();
        self.of_clients.clear();
        self.parked.drain().collect()
    }

    /// Takes those of a connection that is gone; gives their timers.
    pub(crate) fn take_of(&mut self, client: ClientConnection) -> Vec<TimerKey> {
        let of_client = self.of_clients.range((client, 0)..=(client, usize::MAX));
        let slots: Vec<usize> = of_client.map(|(_, slot)| *slot).collect();
        slots.into_iter().map(|slot| self.remove(slot).1).collect()
    }

    fn remove(&mut self, slot: usize) -> (Arrival, TimerKey) {
        let (arrival, timer) = self.parked.remove(slot);
        self.of_clients.remove(&(arrival.client, slot));
        self.backlog.remove(arrival.waiter());
        (arrival, timer)
    }
}
