//! The status reports of a node and of the named sessions.

use kvstore_core::types::{
    ClientName, ClusterId, ClusterTime, LogIndex, NodeId, Revision, Sequence, Term,
};
use kvstore_wire::layout::{KnownItems, layout};
use kvstore_wire::raft::RoleName;

use super::names::MemberNames;
use crate::hello::MemberAddress;
use crate::limited_fields::Line;

/// A node's local view of itself and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The id of the reporting node.
    pub id: NodeId,
    /// The cluster id or, if the node has not joined a cluster yet, a description of what it is
    /// waiting for.
    pub cluster: Result<ClusterId, String>,
    /// The node's current Raft role.
    pub role: RoleName,
    /// The node's current term.
    pub term: Term,
    /// The leader of the current term, if known.
    pub leader: Option<NodeId>,
    /// The highest index known to be committed.
    pub commit: LogIndex,
    /// The highest index applied to the state machine.
    pub applied: LogIndex,
    /// The first index that is still in the log.
    pub first_index: LogIndex,
    /// The index of the last log entry.
    pub last_index: LogIndex,
    /// The timestamp of the last applied entry.
    pub cluster_time: ClusterTime,
    /// The node's sync setting and disk space.
    pub disk: DiskStatus,
    /// The size of the node's data, and the cluster's quota.
    pub quota: QuotaStatus,
    /// Whether the node accepts plain-text connections from other machines, and when its
    /// certificates expire.
    pub security: SecurityStatus,
    /// The node's software version.
    pub version: String,
    /// All members, including this node.
    pub members: Vec<MemberAddress>,
    /// The current usage and the limit of each limited resource.
    pub resources: Vec<ResourceUsage>,
    /// The names of the current members.
    pub names: MemberNames,
    /// The problems that the node knows of, with itself or with other members.
    pub warnings: Vec<Warning>,
    /// A hash of the certificates in the node's revocation file, which is 0 if there are none.
    /// `None` without TLS.
    pub revocation_file: Option<u64>,
    /// On a follower, the microseconds for which the leader may leave a probe without a response, or
    /// the reason why only the election timer would replace a frozen leader.
    pub probe_wait_us: Option<Result<u64, String>>,
}

/// The state of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskStatus {
    /// Whether writes are synced before they are acknowledged. False with `--unsafe-no-fsync`.
    pub fsync: bool,
    /// The free disk space in bytes, or `u64::MAX` if it is unknown.
    pub free_bytes: u64,
    /// The free disk space that the node needs for its next snapshot and its log. The node is low
    /// on space while `free_bytes` is below this value.
    pub reserve_bytes: u64,
}

/// The size of the stored data, and its limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaStatus {
    /// What the current keys, values and leases count towards the quota, in bytes.
    pub live_bytes: u64,
    /// `live_bytes` plus the size of the history.
    pub stored_bytes: u64,
    /// The limit on `live_bytes`, or `u64::MAX` until the cluster's first leader has set it.
    pub quota_bytes: u64,
    /// A message that says why writes are rejected, if the data has reached the quota or the voters
    /// are nearly out of memory. Otherwise empty.
    pub alarm: String,
}

/// Whether a node accepts unauthenticated connections, and when its certificates expire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityStatus {
    /// Whether other machines can connect in plain text, with every permission.
    pub insecure: bool,
    /// The earliest expiry of the node's certificate and its CAs, in seconds since the Unix epoch.
    /// `None` without TLS.
    pub certificate_expires: Option<u64>,
    /// The name of the CA that expires at `certificate_expires`, or empty if the node's certificate
    /// expires first.
    pub expiring_ca: String,
    /// A message that says why the certificate files could not be reloaded and what effect that
    /// has. Empty if there is no error.
    pub last_error: String,
}

/// The usage and limit of one resource on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The resource's name, including its unit, such as `uncommitted_bytes`.
    pub name: String,
    /// The amount currently in use.
    pub used: u64,
    /// The maximum amount allowed.
    pub limit: u64,
}

/// A problem with one member that a node has noticed, and that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The kind of problem.
    pub kind: WarningKind,
    /// The member that has the problem, which need not be the reporting node.
    pub member: NodeId,
    /// One line for people. It names the member, as in "node 2 is slow: its log syncs take 400 ms".
    pub message: String,
}

/// The kind of a [`Warning`]. The variants are ordered by severity, so the most severe kind sorts
/// first.
///
/// [`NodeStatus::warnings`] omits the kinds that follow from the status's other fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningKind {
    /// The member's data is damaged, or differs from that of other members.
    Corrupt,
    /// The member's data directory has been deleted, moved or replaced, so it does not serve.
    LostDirectory,
    /// The member has found another cluster, or another history of its own, at a member's address.
    Conflict,
    /// The member knows no leader.
    NoLeader,
    /// The cluster rejects writes that add data. See [`QuotaStatus::alarm`].
    Full,
    /// The member's disk has less free space than the member keeps in reserve.
    LowDisk,
    /// The table of named sessions is nearly full.
    Sessions,
    /// The member's disk is nearly full, and holds files that the member no longer uses.
    UnusedFiles,
    /// The reporting node has no connection to the member.
    Unreachable,
    /// The member has too little capacity for the cluster's quota, so it may run out of memory.
    Small,
    /// A certificate of the member or of one of its clients expires soon, or one of the member's
    /// files for TLS has no effect.
    Certificate,
    /// The member runs with an option that endangers its data.
    Unsafe,
    /// The member is slow or unresponsive, or recently was. Its data is correct, so health checks
    /// ignore this warning.
    Slow,
}

impl WarningKind {
    /// Returns whether a warning of this kind is about the replicated state, so that every member
    /// that has caught up reports it.
    #[must_use]
    pub fn is_of_cluster(self) -> bool {
        matches!(self, Self::Full | Self::Sessions)
    }
}

/// A summary of a named session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The name given with `--client-id`.
    pub name: ClientName,
    /// The highest sequence number that the session has used.
    pub last_sequence: Sequence,
    /// The number of results cached for retries.
    pub kept_results: u32,
    /// The revision of the session's last write.
    pub last_write: Revision,
}

layout! {
    sized struct NodeStatus {
        id, cluster: Result<ClusterId, Line>, role, term, leader, commit, applied, first_index,
        last_index, cluster_time, disk, quota, security, version, members, resources, names,
        warnings: KnownItems; revocation_file, probe_wait_us: Option<Result<u64, Line>>
    }
}
layout! { struct DiskStatus { fsync, free_bytes, reserve_bytes } }
layout! { sized struct QuotaStatus { live_bytes, stored_bytes, quota_bytes, alarm: Line } }
layout! {
    struct SecurityStatus {
        insecure, certificate_expires, expiring_ca: Line, last_error: Line
    }
}
layout! { sized struct ResourceUsage { name, used, limit } }
layout! { sized struct Warning { kind, member, message: Line } }
layout! {
    enum WarningKind "warning kind" {
        1 => Slow, 2 => Corrupt, 3 => LostDirectory, 4 => Small, 5 => UnusedFiles, 6 => NoLeader,
        7 => Full, 8 => LowDisk, 9 => Unreachable, 10 => Certificate, 11 => Unsafe,
        12 => Conflict, 13 => Sessions,
    }
}
layout! { sized struct SessionInfo { name, last_sequence, kept_results, last_write } }
