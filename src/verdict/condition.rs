//! The stable summary of a node's state, which embedding programs match on.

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
    /// Another cluster, or another history of this one, claims the address of a member, or old copies
    /// of data directories keep the cluster from electing a leader. The text says what to do.
    Conflict(String),
    /// The node's data differs from that of other members, so it serves no reads. It is repaired
    /// automatically if a majority agrees on the data.
    Quarantined,
    /// The data directory was deleted, moved or replaced. The node's memory may be the last copy of
    /// the data, so do not restart it unless the other members serve.
    DirectoryLost,
    /// The quota is used up, or this node's disk is nearly full. Reads and deletes still work.
    OutOfSpace,
    /// The node's disk hangs, or its memory is damaged beyond repair. Restart its process.
    Stuck,
    /// The node is shutting down, is being removed, or has ended.
    Stopped,
}
