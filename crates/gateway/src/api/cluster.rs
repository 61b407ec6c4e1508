//! The messages of the Cluster and Maintenance services.

use bytes::Bytes;

use super::{ResponseHeader, json};

enumeration! {
    /// What an alarm request does.
    pub enum AlarmAction {
        /// Lists the alarms.
        Get = 0 as "GET",
        /// Raises an alarm.
        Activate = 1 as "ACTIVATE",
        /// Clears an alarm.
        Deactivate = 2 as "DEACTIVATE",
    }
}

enumeration! {
    /// What an alarm reports.
    pub enum AlarmType {
        /// Stands for every type in a request.
        None = 0 as "NONE",
        /// The data has reached the quota, or a voter is nearly out of memory.
        NoSpace = 1 as "NOSPACE",
        /// A member's data is damaged or differs from that of the others. etcd then rejects all
        /// writes.
        Corrupt = 2 as "CORRUPT",
    }
}

messages! {
    /// One node of the cluster.
    pub struct Member {
        /// The node id.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: u64,
        /// The name of the node.
        #[prost(string, tag = 2)]
        pub name: String,
        /// The address at which the other nodes reach it.
        #[prost(string, repeated, tag = 3)]
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String>,
        /// The URLs at which clients reach the cluster.
        #[prost(string, repeated, tag = 4)]
        #[serde(rename = "clientURLs")]
        pub client_urls: Vec<String>,
        /// Whether the node has no vote.
        #[prost(bool, tag = 5)]
        #[serde(rename = "isLearner")]
        pub is_learner: bool,
    }

    /// Requests the members.
    pub struct MemberListRequest: Deserialize {
        /// Whether the list must be current.
        #[prost(bool, tag = 1)]
        pub linearizable: bool,
    }

    /// The members, which a promotion, an update or a removal lists as they are after it.
    pub struct MemberListResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The members, in order of id.
        #[prost(message, repeated, tag = 2)]
        pub members: Vec<Member>,
    }

    /// Adds a member, which is started afterwards.
    pub struct MemberAddRequest: Deserialize {
        /// The URLs at which the other members will reach it.
        #[prost(string, repeated, tag = 1)]
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String>,
        /// Whether the member has no vote until it is promoted.
        #[prost(bool, tag = 2)]
        #[serde(rename = "isLearner")]
        pub is_learner: bool,
    }

    /// The result of an addition.
    pub struct MemberAddResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The new member.
        #[prost(message, optional, tag = 2)]
        pub member: Option<Member>,
        /// The members after the change, in order of id.
        #[prost(message, repeated, tag = 3)]
        pub members: Vec<Member>,
    }

    /// Gives a learner a vote.
    pub struct MemberPromoteRequest: Deserialize {
        /// The id of the member.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: u64,
    }

    /// Replaces a member's peer URLs.
    pub struct MemberUpdateRequest: Deserialize {
        /// The id of the member.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: u64,
        /// The URLs at which the other members will reach it.
        #[prost(string, repeated, tag = 2)]
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String>,
    }

    /// Removes a member.
    pub struct MemberRemoveRequest: Deserialize {
        /// The id of the member.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: u64,
    }

    /// Requests the status of the endpoint.
    pub struct StatusRequest: Deserialize {}

    /// The status of an endpoint.
    pub struct StatusResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The version of the API.
        #[prost(string, tag = 2)]
        pub version: String,
        /// The size of the data, in bytes. It is never 0, because etcdctl divides by it.
        #[prost(int64, tag = 3)]
        #[serde(rename = "dbSize")]
        pub db_size: i64,
        /// The id of the leader, or 0 if there is none.
        #[prost(uint64, tag = 4)]
        pub leader: u64,
        /// The commit index.
        #[prost(uint64, tag = 5)]
        #[serde(rename = "raftIndex")]
        pub raft_index: u64,
        /// The term.
        #[prost(uint64, tag = 6)]
        #[serde(rename = "raftTerm")]
        pub raft_term: u64,
        /// The applied index.
        #[prost(uint64, tag = 7)]
        #[serde(rename = "raftAppliedIndex")]
        pub raft_applied_index: u64,
        /// The problems of the endpoint.
        #[prost(string, repeated, tag = 8)]
        pub errors: Vec<String>,
        /// The part of `db_size` that is in use, in bytes.
        #[prost(int64, tag = 9)]
        #[serde(rename = "dbSizeInUse")]
        pub db_size_in_use: i64,
        /// Whether the member has no vote.
        #[prost(bool, tag = 10)]
        #[serde(rename = "isLearner")]
        pub is_learner: bool,
        /// The limit on `db_size`, in bytes.
        #[prost(int64, tag = 12)]
        #[serde(rename = "dbSizeQuota")]
        pub db_size_quota: i64,
    }

    /// Lists or changes the alarms.
    pub struct AlarmRequest: Deserialize {
        /// An [`AlarmAction`].
        #[prost(int32, tag = 1)]
        pub action: i32 as "json::Names::<AlarmAction>",
        /// The id of the member whose alarm is raised or cleared. A gateway ignores it.
        #[prost(uint64, tag = 2)]
        #[serde(rename = "memberID")]
        pub member_id: u64,
        /// The [`AlarmType`] that is raised or cleared. A gateway ignores it.
        #[prost(int32, tag = 3)]
        pub alarm: i32 as "json::Names::<AlarmType>",
    }

    /// An active alarm.
    pub struct AlarmMember {
        /// The id of the member that reports the alarm.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "memberID")]
        pub member_id: u64,
        /// An [`AlarmType`].
        #[prost(int32, tag = 2)]
        pub alarm: i32 as "json::Names::<AlarmType>",
    }

    /// The alarms that were listed or cleared.
    pub struct AlarmResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The alarms.
        #[prost(message, repeated, tag = 2)]
        pub alarms: Vec<AlarmMember>,
    }

    /// Requests a hash of a member's current data.
    pub struct HashRequest: Deserialize {}

    /// Requests a hash of a member's pairs at one revision.
    pub struct HashKvRequest: Deserialize {
        /// The revision, or 0 for the current one.
        #[prost(int64, tag = 1)]
        pub revision: i64,
    }

    /// The hash of a member's current data.
    pub struct HashResponse {
        /// The state of the member that computed the hash.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The hash.
        #[prost(uint32, tag = 2)]
        pub hash: u32,
    }

    /// The hash of a member's pairs at one revision.
    pub struct HashKvResponse {
        /// The state of the member that computed the hash.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The hash.
        #[prost(uint32, tag = 2)]
        pub hash: u32,
        /// The revision of the last compaction, or -1 if there was none.
        #[prost(int64, tag = 3)]
        pub compact_revision: i64,
        /// The revision that was hashed.
        #[prost(int64, tag = 4)]
        pub hash_revision: i64,
    }

    /// Transfers leadership.
    pub struct MoveLeaderRequest: Deserialize {
        /// The id of the new leader.
        #[prost(uint64, tag = 1)]
        #[serde(rename = "targetID")]
        pub target_id: u64,
    }

    /// The result of a leadership transfer or a defragmentation.
    ///
    /// etcd defines a header, but never sets it. The tests of the crate `etcd-client` rely on that.
    pub struct EmptyResponse {}

    /// Requests a snapshot of all keys and leases.
    pub struct SnapshotRequest: Deserialize {}

    /// The next part of a snapshot.
    pub struct SnapshotResponse {
        /// The number of bytes of the database that follow this part. The checksum after it does
        /// not count.
        #[prost(uint64, tag = 2)]
        pub remaining_bytes: u64,
        /// The bytes of this part.
        #[prost(bytes = "bytes", tag = 3)]
        pub blob: Bytes,
    }

    /// Requests that free space be returned to the file system.
    pub struct DefragmentRequest: Deserialize {}
}
