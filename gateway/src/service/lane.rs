//! Decides which of the queued calls of one class starts next, and when.

use std::collections::{BTreeMap, BTreeSet};

use crate::call::CallKey;

/// No call starts while the results that a lane is waiting for are expected to exceed this many bytes.
const MAX_EXPECTED_BYTES: usize = 8 << 20;
/// No call starts while a lane's requests at the nodes exceed this many bytes, which a renewal may wait behind.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// The result size that a new lane expects, in bytes. It allows 32 calls at first.
const FIRST_RESULT_BYTES: usize = MAX_EXPECTED_BYTES / 32;

/// The calls of one class that are queued or at the nodes. Connections take turns, and each starts its oldest call.
///
/// Invariants: `shares` holds exactly the connections that have such a call. `ready` holds exactly those that have a
/// queued call and fewer than `max_per_connection` started ones.
pub(super) struct Lane {
    max_started: usize,
    max_per_connection: usize,
    shares: BTreeMap<u64, Share>,
    ready: BTreeSet<u64>,
    /// The lowest connection that has not had its turn in this round.
    next_connection: u64,
    started: usize,
    request_bytes: usize,
    /// The moving average of the size of a result.
    result_bytes: usize,
}

/// The calls of one connection in a lane.
#[derive(Default)]
struct Share {
    queued: BTreeSet<CallKey>,
    started: usize,
}

impl Lane {
    /// Creates a lane with these limits on the number of started calls.
    pub(super) fn new(max_started: usize, max_per_connection: usize) -> Self {
        Self {
            max_started,
            max_per_connection,
            shares: BTreeMap::new(),
            ready: BTreeSet::new(),
            next_connection: 0,
            started: 0,
            request_bytes: 0,
            result_bytes: FIRST_RESULT_BYTES,
        }
    }

    /// Returns the queued call whose turn it is, if the limits allow it to start.
    pub(super) fn next(&self) -> Option<CallKey> {
        if self.started >= self.max_started
            || self.request_bytes >= MAX_REQUEST_BYTES
            || self.started * self.result_bytes >= MAX_EXPECTED_BYTES
        {
            return None;
        }
        let connection = self.ready.range(self.next_connection..).next().or(self.ready.first())?;
        self.shares[connection].queued.first().copied()
    }

    pub(super) fn add_queued(&mut self, call: CallKey) {
        self.update(call, |share| _ = share.queued.insert(call));
    }

    pub(super) fn remove_queued(&mut self, call: CallKey) {
        self.update(call, |share| _ = share.queued.remove(&call));
    }

    /// Counts a call as started, and passes the turn to the next connection.
    pub(super) fn add_started(&mut self, call: CallKey, request_bytes: usize) {
        self.next_connection = call.connection.wrapping_add(1);
        self.started += 1;
        self.request_bytes += request_bytes;
        self.update(call, |share| share.started += 1);
    }

    pub(super) fn remove_started(&mut self, call: CallKey, request_bytes: usize) {
        self.started -= 1;
        self.request_bytes -= request_bytes;
        self.update(call, |share| share.started -= 1);
    }

    /// Records the size of a result. The larger the recent ones, the fewer calls start.
    pub(super) fn on_result(&mut self, bytes: usize) {
        self.result_bytes = (7 * self.result_bytes + bytes) / 8;
    }

    /// Changes the share of the connection of `call`, and restores the invariants.
    fn update(&mut self, CallKey { connection, .. }: CallKey, change: impl FnOnce(&mut Share)) {
        let share = self.shares.entry(connection).or_default();
        change(share);
        if !share.queued.is_empty() && share.started < self.max_per_connection {
            self.ready.insert(connection);
        } else {
            self.ready.remove(&connection);
        }
        if share.queued.is_empty() && share.started == 0 {
            self.shares.remove(&connection);
        }
    }
}
