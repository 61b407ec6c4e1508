//! Keeps reads away from a node that cannot serve them, until a check in the background shows that
//! it can.
//!
//! A node that is cut off from its peers still responds, but only after holding each request for
//! 150 ms. A node that lags, or whose messages do not reach the leader, holds reads without
//! rejecting them, and responds normally to everything else. Demoting such nodes (trying them last
//! for a while) is not enough, because any response ends a demotion. A demotion also expires, so
//! one read would wait for a frozen node every few seconds.

use kvstore_core::time::Instant;

use super::{DEMOTION, KnownNode, KnownNodes, Route};

impl KnownNodes {
    /// Keeps reads away from node `index` until it has shown that it serves them.
    pub(in crate::core) fn avoid(&mut self, index: usize, now: Instant) {
        self.nodes[index].holds_reads = true;
        self.nodes[index].recheck_at = now + DEMOTION;
    }

    /// Records that node `index` has served a linearizable read, or a request as the leader.
    pub(in crate::core) fn on_serves_reads(&mut self, index: usize) {
        self.nodes[index].holds_reads = false;
    }

    /// Returns the index of a node that reads avoid but would otherwise prefer to node `used`, if
    /// it is time to check that node again. Schedules the next check.
    pub(in crate::core) fn take_recheck(&mut self, used: usize, now: Instant) -> Option<usize> {
        let is_due = |node: &KnownNode| node.is_avoided(Route::Any) && node.recheck_at <= now;
        let index = self.nodes[..used].iter().position(is_due)?;
        self.nodes[index].recheck_at = now + DEMOTION;
        Some(index)
    }
}

impl KnownNode {
    /// Returns whether requests with this route prefer other nodes, however long ago this one
    /// failed.
    pub(super) fn is_avoided(&self, route: Route) -> bool {
        match route {
            Route::Any => self.holds_reads || self.last_error.is_some(),
            Route::Leader => self.holds_reads,
            Route::Given => false,
        }
    }
}
