//! A queue of the connections that wait for memory.

use std::collections::BTreeMap;

use kvstore_net::ConnectionId;

/// A FIFO queue that holds each connection at most once. Removing any of them takes logarithmic
/// time.
///
/// Invariant: `by_position` and `positions` are inverses of each other.
#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    by_position: BTreeMap<u64, ConnectionId>,
    positions: BTreeMap<ConnectionId, u64>,
}

impl WaitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Appends a connection, unless it is queued already.
    pub(super) fn push(&mut self, id: ConnectionId) {
        let end = self.by_position.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_position.insert(*self.positions.entry(id).or_insert(end), id);
    }

    pub(super) fn pop(&mut self) -> Option<ConnectionId> {
        let (_, id) = self.by_position.pop_first()?;
        self.positions.remove(&id);
        Some(id)
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        if let Some(position) = self.positions.remove(&id) {
            self.by_position.remove(&position);
        }
    }
}
