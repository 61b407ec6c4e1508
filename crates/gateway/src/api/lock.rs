//! The messages of the Lock and Election services.

use bytes::Bytes;

use super::{KeyValue, ResponseHeader, json};

messages! {
    /// Waits for a lock.
    pub struct LockRequest: Deserialize {
        /// The name of the lock.
        #[prost(bytes = "bytes", tag = 1)]
        pub name: Bytes,
        /// The lease whose end releases the lock, or 0 for a new one of 60 seconds.
        #[prost(int64, tag = 2)]
        pub lease: i64,
    }

    /// A lock that the caller holds.
    pub struct LockResponse {
        /// The state of the cluster when the caller was found to hold the lock.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The key that exists while the caller holds the lock. Its `create_revision` is the
        /// fencing token.
        #[prost(bytes = "bytes", tag = 2)]
        pub key: Bytes,
    }

    /// Releases a lock. It succeeds whether or not the lock was held.
    pub struct UnlockRequest: Deserialize {
        /// The key from the [`LockResponse`].
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
    }

    /// Waits to be elected.
    pub struct CampaignRequest: Deserialize {
        /// The name of the election.
        #[prost(bytes = "bytes", tag = 1)]
        pub name: Bytes,
        /// The lease whose end ends the leadership, or 0 for a new one of 60 seconds.
        #[prost(int64, tag = 2)]
        pub lease: i64,
        /// The value that observers see once the caller leads.
        #[prost(bytes = "bytes", tag = 3)]
        pub value: Bytes,
    }

    /// An election that the caller has won.
    pub struct CampaignResponse {
        /// The state of the cluster when the caller joined the queue.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The caller's leadership.
        #[prost(message, optional, tag = 2)]
        pub leader: Option<LeaderKey>,
    }

    /// Identifies one leadership.
    pub struct LeaderKey: Deserialize {
        /// The name of the election.
        #[prost(bytes = "bytes", tag = 1)]
        pub name: Bytes,
        /// The key that exists while the leadership lasts.
        #[prost(bytes = "bytes", tag = 2)]
        pub key: Bytes,
        /// The key's `create_revision`, which is the fencing token.
        #[prost(int64, tag = 3)]
        pub rev: i64,
        /// The key's lease.
        #[prost(int64, tag = 4)]
        pub lease: i64,
    }

    /// Changes a leader's value.
    pub struct ProclaimRequest: Deserialize {
        /// The leadership from the [`CampaignResponse`].
        #[prost(message, optional, tag = 1)]
        pub leader: Option<LeaderKey>,
        /// The new value.
        #[prost(bytes = "bytes", tag = 2)]
        pub value: Bytes,
    }

    /// Requests the leader of an election.
    pub struct LeaderRequest: Deserialize {
        /// The name of the election.
        #[prost(bytes = "bytes", tag = 1)]
        pub name: Bytes,
    }

    /// The leader of an election. An observer gets one for each new leader or value.
    pub struct LeaderResponse {
        /// The state of the cluster when the leader had this value.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The leader's key and value.
        #[prost(message, optional, tag = 2)]
        pub kv: Option<KeyValue>,
    }

    /// Requests the current leader and all later ones. etcd uses [`LeaderRequest`] for this too,
    /// but here a request's type determines its method.
    pub struct ObserveRequest: Deserialize {
        /// The name of the election.
        #[prost(bytes = "bytes", tag = 1)]
        pub name: Bytes,
    }

    /// Ends a leadership. It succeeds even if that has already ended.
    pub struct ResignRequest: Deserialize {
        /// The leadership from the [`CampaignResponse`].
        #[prost(message, optional, tag = 1)]
        pub leader: Option<LeaderKey>,
    }
}
