//! Decides which connection makes space for a new one.

use std::collections::BTreeSet;

use kvstore_core::time::Instant;

use crate::pool::Pool;
use crate::server::limits::max_unauthenticated;
use crate::server::protocol::Shared;
use crate::shares::Limit;

/// How a loop finds space for a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    /// No limit has been reached.
    Free,
    /// Too many connections are unauthenticated, so the oldest of them must be closed.
    Unauthenticated { oldest: u64 },
    /// All loops together are at the limit on connections, so the one that has been idle longest
    /// must be closed. If none is idle, the new one must be closed.
    Full { longest_idle: Option<u64> },
}

/// The connections of one loop that may be closed for a new one, and the counts of all loops.
pub(super) struct Capacity {
    /// The connections without a permit, longest idle first.
    pub(super) idle: BTreeSet<(Instant, u64)>,
    /// The TLS connections that the listener has not accepted, oldest first.
    pub(super) unauthenticated: BTreeSet<u64>,
    /// The number of open connections in all loops together.
    open_pool: Pool,
    /// The number of `unauthenticated` connections in all loops together.
    unauthenticated_pool: Pool,
}

impl Capacity {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            idle: BTreeSet::new(),
            unauthenticated: BTreeSet::new(),
            open_pool: shared.limits.pools.join("open connections"),
            unauthenticated_pool: shared.limits.pools.join("unauthenticated connections"),
        }
    }

    /// Shows the other loops this loop's counts. It has `open` connections.
    pub(super) fn publish(&mut self, open: usize) {
        self.open_pool.set(open);
        self.unauthenticated_pool.set(self.unauthenticated.len());
    }

    /// Returns how this loop, which has `open` connections, finds space for one more.
    pub(super) fn find_space(&self, open: usize, shared: &Shared) -> Space {
        let max = max_unauthenticated(shared.budget_bytes(), shared.limits.get(Limit::Connections));
        if self.unauthenticated.len() >= self.unauthenticated_pool.limit(max)
            && let Some(&oldest) = self.unauthenticated.first()
        {
            Space::Unauthenticated { oldest }
        } else if open + self.open_pool.others() < shared.max_connections() {
            Space::Free
        } else {
            Space::Full { longest_idle: self.idle.first().map(|(_, id)| *id) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_connection_makes_space_before_an_idle_one() {
        let mut shared = Shared::default();
        shared.limits.lower(Limit::Connections, 4);
        let mut capacity = Capacity::new(&shared);
        assert_eq!(capacity.find_space(3, &shared), Space::Free);
        assert_eq!(capacity.find_space(4, &shared), Space::Full { longest_idle: None });
        capacity.idle.extend([(Instant::from_millis(2), 0), (Instant::from_millis(1), 1)]);
        capacity.unauthenticated.insert(3);
        assert_eq!(capacity.find_space(4, &shared), Space::Full { longest_idle: Some(1) });
        capacity.unauthenticated.insert(2);
        assert_eq!(capacity.find_space(4, &shared), Space::Unauthenticated { oldest: 2 });
    }
}
