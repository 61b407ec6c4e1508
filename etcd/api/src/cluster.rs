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

    /// What an alarm reports.
    pub enum AlarmType {
        /// Stands for every type in a request.
        None = 0 as "NONE",
        /// The data has reached the quota, or the voters are nearly out of memory.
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
        #[serde(rename = "ID")]
        pub id: u64 = 1,
        /// The name of the node.
        pub name: String = 2,
        /// The address at which the other nodes reach it.
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String> = 3,
        /// The URLs at which clients reach the cluster.
        #[serde(rename = "clientURLs")]
        pub client_urls: Vec<String> = 4,
        /// Whether the node has no vote.
        #[serde(rename = "isLearner")]
        pub is_learner: bool = 5,
    }

    /// Requests the members.
    pub struct MemberListRequest: Deserialize {
        /// Whether the list must be current.
        pub linearizable: bool = 1,
    }

    /// The list of members. In response to a promotion, an update or a removal, it shows the
    /// members after that change.
    pub struct MemberListResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The members, in order of id.
        pub members: Vec<Member> = 2,
    }

    /// Adds a member, which is started afterwards.
    pub struct MemberAddRequest: Deserialize {
        /// The URLs at which the other members will reach it.
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String> = 1,
        /// Whether the member has no vote until it is promoted.
        #[serde(rename = "isLearner")]
        pub is_learner: bool = 2,
    }

    /// The result of an addition.
    pub struct MemberAddResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The new member.
        pub member: Option<Member> = 2,
        /// The members after the change, in order of id.
        pub members: Vec<Member> = 3,
    }

    /// Gives a learner a vote.
    pub struct MemberPromoteRequest: Deserialize {
        /// The id of the member.
        #[serde(rename = "ID")]
        pub id: u64 = 1,
    }

    /// Replaces a member's peer URLs.
    pub struct MemberUpdateRequest: Deserialize {
        /// The id of the member.
        #[serde(rename = "ID")]
        pub id: u64 = 1,
        /// The URLs at which the other members will reach it.
        #[serde(rename = "peerURLs")]
        pub peer_urls: Vec<String> = 2,
    }

    /// Removes a member.
    pub struct MemberRemoveRequest: Deserialize {
        /// The id of the member.
        #[serde(rename = "ID")]
        pub id: u64 = 1,
    }

    /// Requests the status of the endpoint.
    pub struct StatusRequest: Deserialize {}

    /// The status of an endpoint.
    #[serde(rename_all = "camelCase")]
    pub struct StatusResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The version of the API.
        pub version: String = 2,
        /// The size of the data, in bytes. It is never 0, because etcdctl divides by it.
        pub db_size: i64 = 3,
        /// The id of the leader, or 0 if there is none.
        pub leader: u64 = 4,
        /// The commit index.
        pub raft_index: u64 = 5,
        /// The term.
        pub raft_term: u64 = 6,
        /// The applied index.
        pub raft_applied_index: u64 = 7,
        /// The problems of the endpoint.
        pub errors: Vec<String> = 8,
        /// The part of `db_size` that is in use, in bytes.
        pub db_size_in_use: i64 = 9,
        /// Whether the member has no vote.
        pub is_learner: bool = 10,
        /// The limit on `db_size`, in bytes.
        pub db_size_quota: i64 = 12,
    }

    /// Lists or changes the alarms.
    pub struct AlarmRequest: Deserialize {
        /// An [`AlarmAction`].
        pub action: i32 = 1 as "json::Names::<AlarmAction>",
        /// The id of the member whose alarm is raised or cleared. A gateway ignores it.
        #[serde(rename = "memberID")]
        pub member_id: u64 = 2,
        /// The [`AlarmType`] that is raised or cleared. A gateway ignores it.
        pub alarm: i32 = 3 as "json::Names::<AlarmType>",
    }

    /// An active alarm.
    pub struct AlarmMember {
        /// The id of the member that reports the alarm.
        #[serde(rename = "memberID")]
        pub member_id: u64 = 1,
        /// An [`AlarmType`].
        pub alarm: i32 = 2 as "json::Names::<AlarmType>",
    }

    /// The alarms that were listed or cleared.
    pub struct AlarmResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The alarms.
        pub alarms: Vec<AlarmMember> = 2,
    }

    /// Requests a hash of a member's current data.
    pub struct HashRequest: Deserialize {}

    /// Requests a hash of a member's pairs at one revision.
    pub struct HashKvRequest: Deserialize {
        /// The revision, or 0 for the current one.
        pub revision: i64 = 1,
    }

    /// The hash of a member's current data (`Hash`), or of its key-value pairs at one revision
    /// (`HashKV`). Only `HashKV` sets `compact_revision` and `hash_revision`.
    pub struct HashResponse {
        /// The state of the member that computed the hash.
        pub header: Option<ResponseHeader> = 1,
        /// The hash.
        pub hash: u32 = 2,
        /// The revision of the last compaction, or -1 if there was none.
        pub compact_revision: i64 = 3,
        /// The revision that was hashed.
        pub hash_revision: i64 = 4,
    }

    /// Transfers leadership.
    pub struct MoveLeaderRequest: Deserialize {
        /// The id of the new leader.
        #[serde(rename = "targetID")]
        pub target_id: u64 = 1,
    }

    /// The result of a leadership transfer or a defragmentation.
    ///
    /// etcd defines a header for these responses, but never sets it. The tests of the crate
    /// `etcd-client` rely on its absence.
    pub struct EmptyResponse {}

    /// Requests a snapshot of all keys and leases.
    pub struct SnapshotRequest: Deserialize {}

    /// The next part of a snapshot.
    pub struct SnapshotResponse {
        /// The number of bytes of the database that follow this part. The checksum after it does
        /// not count.
        pub remaining_bytes: u64 = 2,
        /// The bytes of this part.
        pub blob: Bytes = 3,
    }

    /// Requests that free space be returned to the file system.
    pub struct DefragmentRequest: Deserialize {}
}
