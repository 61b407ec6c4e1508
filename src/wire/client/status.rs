//! What nodes tell people about themselves and about the named sessions.

use serde_json::{Map, Value, json};

use crate::types::{ClientName, ClusterId, LogIndex, NodeId, Revision, Sequence, Term};
use crate::wire::hello::MemberAddress;
use crate::wire::layout::{Line, layout};

/// A node's part in the protocol, as people are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks whether it would be elected.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
    /// Has no vote (yet).
    Learner,
}

/// A node's own view of itself and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node.
    pub id: NodeId,
    /// Its cluster or, before the founding and while the others keep it out, what it waits for.
    pub cluster: Result<ClusterId, String>,
    /// Its part.
    pub role: RoleName,
    /// Its term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Highest index known to be committed.
    pub commit: LogIndex,
    /// Highest index applied.
    pub applied: LogIndex,
    /// First index that the log still holds.
    pub first_index: LogIndex,
    /// Last index of the log.
    pub last_index: LogIndex,
    /// What there is to say of its disk.
    pub disk: DiskStatus,
    /// Who can read what it says.
    pub security: SecurityStatus,
    /// The program's version.
    pub version: String,
    /// All members, this node included.
    pub members: Vec<MemberAddress>,
    /// What is bounded: how much of it is in use, and its cap.
    pub resources: Vec<ResourceUsage>,
}

/// A node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskStatus {
    /// Whether acknowledged writes are on it (not with `--unsafe-no-fsync`).
    pub fsync: bool,
    /// Bytes that can still be stored; `u64::MAX` where the disk does not say.
    pub free_bytes: u64,
    /// The free space that the node needs. It is low on space exactly while `free_bytes` is less.
    pub reserve_bytes: u64,
}

/// Whether strangers may come in, and for how long friends may.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityStatus {
    /// Whoever reaches the node from another machine may do everything, in plain text.
    pub insecure: bool,
    /// When the node's certificate ends, or one of its authorities, in seconds since 1970, if it has one.
    pub certificate_expires: Option<u64>,
    /// Names the CA that expires at that time; empty if the node's certificate expires first.
    pub expiring_ca: String,
    /// Why its files are not read anew, and what that means; empty if they are.
    pub last_error: String,
}

/// One bounded resource of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// What is counted, with its unit, such as `uncommitted_bytes`.
    pub name: String,
    /// How much is in use now.
    pub used: u64,
    /// How much there can be.
    pub limit: u64,
}

/// A named session, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The name.
    pub name: ClientName,
    /// The highest number that it used.
    pub last_sequence: Sequence,
    /// How many results are kept.
    pub kept_results: u32,
    /// Revision of its last write.
    pub last_write: Revision,
}

impl RoleName {
    /// The word of the command-line contract.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            RoleName::Follower => "follower",
            RoleName::PreCandidate => "pre-candidate",
            RoleName::Candidate => "candidate",
            RoleName::Leader => "leader",
            RoleName::Learner => "learner",
        }
    }
}

layout! {
    enum RoleName "role" {
        1 => Follower,
        2 => PreCandidate,
        3 => Candidate,
        4 => Leader,
        5 => Learner,
    }
}

impl NodeStatus {
    /// For programs: an element of `nodes` in `kv_client status --json`. The node answers at `address`, and its lag counts
    /// from `commit`.
    #[must_use]
    pub fn to_json(&self, address: &str, commit: LogIndex) -> Value {
        let resources = self.resources.iter();
        let resources = resources
            .map(|resource| (resource.name.clone(), json!({ "used": resource.used, "cap": resource.limit })));
        json!({
            "id": self.id.0,
            "addr": address,
            "reachable": true,
            "cluster": self.cluster.as_ref().ok().map(ToString::to_string),
            "role": self.cluster.is_ok().then(|| self.role.as_str()),
            "term": self.term.0,
            "leader": self.leader.map(|leader| leader.0),
            "commit": self.commit.0,
            "applied": self.applied.0,
            "first_index": self.first_index.0,
            "last_index": self.last_index.0,
            "lag": commit.0.saturating_sub(self.applied.0),
            "fsync": self.disk.fsync,
            "free_bytes": self.disk.free_bytes,
            "reserve_bytes": self.disk.reserve_bytes,
            "insecure": self.security.insecure,
            "certificate_expires": self.security.certificate_expires,
            "expiring_ca": self.security.expiring_ca,
            "certificate_trouble": self.security.last_error,
            "version": self.version,
            "bounds": resources.collect::<Map<_, _>>(),
        })
    }
}

layout! {
    struct NodeStatus {
        id, cluster: Result<ClusterId, Line>, role, term, leader, commit, applied, first_index, last_index, disk,
        security, version, members, resources,
    }
}
layout! { struct DiskStatus { fsync, free_bytes, reserve_bytes } }
layout! { struct SecurityStatus { insecure, certificate_expires, expiring_ca: Line, last_error: Line } }
layout! { struct ResourceUsage { name, used, limit } }
layout! { struct SessionInfo { name, last_sequence, kept_results, last_write } }
