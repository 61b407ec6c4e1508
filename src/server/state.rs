//! What a node tells the program in which it runs about itself.

use std::fmt;

use kvstore_core::types::NodeId;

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
}

/// What a node is doing, or what keeps it from serving.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The node serves, and has no problem.
    Serving,
    /// The node is forming or joining its cluster, electing a leader or catching up. This passes by
    /// itself.
    Starting,
    /// The node has no leader, and no link to the members at these addresses. A new cluster needs all
    /// its members, and an existing one a majority.
    WaitingForMembers(Vec<String>),
    /// The data directory is empty, and the node may not form a cluster. The cluster that it has
    /// reached, if any, has no member with its id. [Add](crate::client::MemberChange::add) it.
    NotInvited,
    /// The cluster knows this member by another data directory, or by a later state of this one. Put
    /// that directory back. If it is lost, [replace](crate::client::MemberChange::replace) the member,
    /// and start it on an empty one.
    NeedsReplacement,
    /// Another cluster, or another history of this one, claims the address of a member. The text
    /// names it.
    Conflict(String),
    /// The node's data differs from that of other members, so it serves no reads. It is repaired
    /// automatically if a majority agrees on the data.
    Quarantined,
    /// The data directory was deleted, moved or replaced. The node's memory may be the last copy of
    /// the data, so do not restart it unless the other members serve.
    DirectoryLost,
    /// The quota is used up, or this node's disk is nearly full. Reads and deletes still work.
    OutOfSpace,
    /// The node's disk hangs, or its memory is damaged beyond repair. Restart it.
    Stuck,
    /// The node is shutting down, is being removed, or has ended.
    Stopped,
}

impl NodeState {
    /// Returns the state of a node that does not serve, and whose event loop does not run.
    pub(crate) fn without_loop(condition: Condition) -> Self {
        Self { is_serving: false, condition, leader: None, used_bytes: 0, quota_bytes: 0 }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match &self.condition {
            Condition::Serving => "the node serves",
            Condition::Starting => "the node is starting, or waits for an election",
            Condition::WaitingForMembers(addresses) => {
                return write!(out, "the node waits for the members at {}", addresses.join(", "));
            }
            Condition::NotInvited => "the node is not a member: add it to the cluster",
            Condition::NeedsReplacement => {
                "the node lacks the data by which the cluster knows it: put its directory back, or \
                 replace the member"
            }
            Condition::Conflict(text) => text,
            Condition::Quarantined => "the node's data differs from that of other members",
            Condition::DirectoryLost => "the node's data directory is lost: put it back",
            Condition::OutOfSpace => "the node is out of space: delete keys, or free its disk",
            Condition::Stuck => "the node's disk hangs, or its memory is damaged: restart it",
            Condition::Stopped => "the node is stopping, or has stopped",
        })
    }
}

/// Receives a node's reports on the thread of its event loop, so neither method may block.
pub trait Monitor: fmt::Debug + Send + Sync {
    /// Takes the state, which has changed in this turn.
    fn on_state(&self, state: &NodeState);

    /// Takes the metrics in Prometheus's text format, once per second.
    fn on_metrics(&self, text: String);
}
