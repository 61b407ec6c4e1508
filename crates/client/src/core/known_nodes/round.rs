//! Which nodes one call has tried in its current round (pass over all nodes).

use super::KnownNode;

/// The nodes that one call has tried in its current round.
///
/// A node also counts as tried if a dial to it has failed since the round began, whichever call
/// started the dial. That is derived from a counter, so a failed dial does not have to visit every
/// call.
#[derive(Debug)]
pub(in crate::core) struct Round {
    /// The number of dials that had failed when the round began.
    failed_dials: u64,
    tried: Vec<u64>,
    /// The nodes that have had their one extra try.
    retried: Vec<u64>,
}

impl Round {
    pub(super) fn new(failed_dials: u64) -> Self {
        Self { failed_dials, tried: Vec::new(), retried: Vec::new() }
    }

    pub(in crate::core) fn has_tried(&self, node: &KnownNode) -> bool {
        self.tried.contains(&node.key)
            || node.failed_dial.is_some_and(|(nth, _)| self.failed_dials < nth)
    }

    pub(in crate::core) fn on_tried(&mut self, node: &KnownNode) {
        self.tried.push(node.key);
    }

    pub(in crate::core) fn allow_again(&mut self, node: &KnownNode) {
        self.tried.retain(|key| *key != node.key);
    }

    /// Lets the call try the node again immediately, but only once per round.
    pub(in crate::core) fn allow_extra_try(&mut self, node: &KnownNode) {
        if !self.retried.contains(&node.key) {
            self.retried.push(node.key);
            self.allow_again(node);
        }
    }
}
