//! The messages of the Lock and Election services.

use bytes::Bytes;

use super::{KeyValue, ResponseHeader, json};

messages! {
    /// Waits for a lock.
    pub struct LockRequest: Deserialize {
        /// The name of the lock.
        pub name: Bytes = 1,
        /// The lease whose end releases the lock, or 0 for a new one of 60 seconds.
        pub lease: i64 = 2,
    }

    /// A lock that the caller holds.
    pub struct LockResponse {
        /// The state of the cluster when the caller was found to hold the lock.
        pub header: Option<ResponseHeader> = 1,
        /// The key that exists while the caller holds the lock. Its `create_revision` is the
        /// fencing token.
        pub key: Bytes = 2,
    }

    /// Releases a lock. It succeeds whether or not the lock was held.
    pub struct UnlockRequest: Deserialize {
        /// The key from the [`LockResponse`].
        pub key: Bytes = 1,
    }

    /// Waits to be elected.
    pub struct CampaignRequest: Deserialize {
        /// The name of the election.
        pub name: Bytes = 1,
        /// The lease whose end ends the leadership, or 0 for a new one of 60 seconds.
        pub lease: i64 = 2,
        /// The value that observers see once the caller leads.
        pub value: Bytes = 3,
    }

    /// An election that the caller has won.
    pub struct CampaignResponse {
        /// The state of the cluster when the caller joined the queue.
        pub header: Option<ResponseHeader> = 1,
        /// The caller's leadership.
        pub leader: Option<LeaderKey> = 2,
    }

    /// Identifies one leadership.
    pub struct LeaderKey: Deserialize {
        /// The name of the election.
        pub name: Bytes = 1,
        /// The key that exists while the leadership lasts.
        pub key: Bytes = 2,
        /// The key's `create_revision`, which is the fencing token.
        pub rev: i64 = 3,
        /// The key's lease.
        pub lease: i64 = 4,
    }

    /// Changes a leader's value.
    pub struct ProclaimRequest: Deserialize {
        /// The leadership from the [`CampaignResponse`].
        pub leader: Option<LeaderKey> = 1,
        /// The new value.
        pub value: Bytes = 2,
    }

    /// Requests the leader of an election.
    pub struct LeaderRequest: Deserialize {
        /// The name of the election.
        pub name: Bytes = 1,
    }

    /// The leader of an election. An observer gets one for each new leader or value.
    pub struct LeaderResponse {
        /// The state of the cluster when the leader had this value.
        pub header: Option<ResponseHeader> = 1,
        /// The leader's key and value.
        pub kv: Option<KeyValue> = 2,
    }

    /// Requests the current leader of an election and all later ones. etcd uses [`LeaderRequest`]
    /// for this too, but in this crate a request's type determines its method.
    pub struct ObserveRequest: Deserialize {
        /// The name of the election.
        pub name: Bytes = 1,
    }

    /// Ends a leadership. It succeeds even if the leadership has already ended.
    pub struct ResignRequest: Deserialize {
        /// The leadership from the [`CampaignResponse`].
        pub leader: Option<LeaderKey> = 1,
    }
}
