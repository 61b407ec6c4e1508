//! What clients ask and learn about the members of the cluster.

use crate::types::{LogIndex, NodeId, Term};
use crate::wire::MAX_MEMBERS;
use crate::wire::entry::MemberRecord;
use crate::wire::layout::{Line, UpTo, layout};

/// What shall become of the members. It is a goal, which the leader reaches step by step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Invites a new node.
    Add {
        /// Its id.
        id: NodeId,
        /// It shall have the data, and no vote.
        read_only: bool,
    },
    /// Gives a member a vote that was added without.
    Promote {
        /// The member.
        id: NodeId,
    },
    /// Another directory takes the place of a member's.
    Replace {
        /// The member.
        old: NodeId,
        /// The node that takes its place; `None`: a new directory under the same id.
        new: Option<NodeId>,
    },
    /// A silent member is to be found elsewhere from now on.
    Move {
        /// The member.
        id: NodeId,
        /// The `HOST:PORT` at which others reach it.
        address: String,
    },
    /// These leave the cluster.
    Remove {
        /// The members, at most [`MAX_MEMBERS`].
        ids: Vec<NodeId>,
        /// Even if no voter could fail afterwards.
        force: bool,
    },
}

/// Which members somebody saw: the last configuration in the log of the leader of this term. An index alone may be that of another
/// one, in the log of the next leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenMembers {
    /// The leader's term.
    pub term: Term,
    /// Where the configuration stands in its log.
    pub index: LogIndex,
}

/// The members, as the leader sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberList {
    /// Whoever wants a change names what he saw.
    pub seen: SeenMembers,
    /// The members, ids ascending.
    pub members: Vec<MemberInfo>,
    /// How many may fail, and what is to be done, in one line for people.
    pub summary: String,
    /// The cluster's level.
    pub cluster_version: u32,
    /// The same with what the next one waits for, in one line for people.
    pub upgrade: String,
}

/// One member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its row in the configuration.
    pub record: MemberRecord,
    /// What it does or waits for, in words.
    pub state: String,
    /// How many committed entries it lacks; `None` if it is silent.
    pub lag: Option<u64>,
    /// The version of its program; empty while it is not known.
    pub version: String,
}

layout! {
    enum MemberChange "change of the members" {
        1 => Add { id, read_only },
        2 => Promote { id },
        3 => Replace { old, new },
        4 => Move { id, address },
        5 => Remove { ids: UpTo<MAX_MEMBERS>, force },
    }
}

layout! { struct SeenMembers { term, index } }
layout! { struct MemberList { seen, members, summary: Line, cluster_version, upgrade: Line } }
layout! { struct MemberInfo { record, state: Line, lag, version } }
