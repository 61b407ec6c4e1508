//! How a node comes into a cluster.

use crate::types::LogIndex;
use crate::wire::entry::{Configuration, Member};
use crate::wire::layout::layout;

/// Fields of Admit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAccept {
    /// By this index the receiver is a member.
    pub index: LogIndex,
    /// The members, so that the receiver finds them, also if it was away. It gets all else from its leader.
    pub configuration: Configuration,
}

/// Fields of Knock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// Who wants to come in; or a leader, which does not see where others find it.
    pub member: Member,
    /// The `HOST:PORT` at which others reach it.
    pub address: String,
}

layout! { struct JoinAccept { index, configuration } }
layout! { struct JoinRequest { member, address } }
