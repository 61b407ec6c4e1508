//! The lineages that members exchange in order to detect that their logs have diverged.

use kvstore_core::types::LogIndex;
use kvstore_wire::layout::layout;
use kvstore_wire::lineage::Lineage;

/// The history to which the sender's log belongs. It precedes Raft's messages on a new link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineageReport {
    /// The terms in the sender's log.
    pub lineage: Lineage,
    /// The sender's commit index.
    pub committed: LogIndex,
    /// Whether the sender knows a leader, which may be itself.
    pub has_leader: bool,
}

impl LineageReport {
    /// Returns whether the sender's log and one with this `lineage` and commit index belong to
    /// different histories.
    #[must_use]
    pub fn has_diverged_from(&self, lineage: &Lineage, committed: LogIndex) -> bool {
        lineage.has_diverged_from(&self.lineage, self.committed.min(committed))
    }
}

layout! { struct LineageReport { lineage, committed, has_leader } }
