//! What a node tells the program in which it runs about itself.

use std::fmt;

use kvstore_core::types::NodeId;

use crate::verdict::{Condition, Facts, State};

/// What a node knew about itself at the end of its latest turn. Its `Display` form is a sentence for
/// an operator, and may change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeState {
    /// Whether the node is in a cluster, knows the leader and has caught up, as `/readyz` reports it.
    /// A node can serve although it is [out of space](Condition::OutOfSpace) or in a
    /// [conflict](Condition::Conflict).
    pub is_serving: bool,
    /// What matters most about the node.
    pub condition: Condition,
    /// The leader that the node knows, which may be itself.
    pub leader: Option<NodeId>,
    /// The size of the keys, values and leases that count towards the quota, in bytes.
    pub used_bytes: u64,
    /// The cluster's quota, in bytes.
    pub quota_bytes: u64,
    /// The cause of the condition, and its remedy.
    pub(crate) text: String,
}

impl NodeState {
    /// Returns the report of a node in `state` that does not serve, and whose event loop does not
    /// run.
    pub(crate) fn without_loop(state: State) -> Self {
        let (condition, text) = state.describe(&Facts::default());
        Self { is_serving: false, condition, leader: None, used_bytes: 0, quota_bytes: 0, text }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

/// Receives a node's reports on the thread of its event loop, so neither method may block.
pub trait Monitor: fmt::Debug + Send + Sync {
    /// Takes the state, which has changed in this turn.
    fn on_state(&self, state: &NodeState);

    /// Takes the metrics in Prometheus's text format, once per second.
    fn on_metrics(&self, text: String);
}
