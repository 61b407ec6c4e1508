//! The messages of the Lease service.

use bytes::Bytes;

use super::{ResponseHeader, json};

messages! {
    /// Creates a lease.
    pub struct LeaseGrantRequest: Deserialize {
        /// The time to live, in seconds.
        #[prost(int64, tag = 1)]
        #[serde(rename = "TTL")]
        pub ttl: i64,
        /// The id of the lease, or 0 to let the server choose.
        #[prost(int64, tag = 2)]
        #[serde(rename = "ID")]
        pub id: i64,
    }

    /// The result of granting or renewing a lease.
    pub struct LeaseResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The id of the lease.
        #[prost(int64, tag = 2)]
        #[serde(rename = "ID")]
        pub id: i64,
        /// The time to live in seconds, or 0 if the lease to renew does not exist.
        #[prost(int64, tag = 3)]
        #[serde(rename = "TTL")]
        pub ttl: i64,
    }

    /// Ends a lease and deletes its keys.
    pub struct LeaseRevokeRequest: Deserialize {
        /// The lease.
        #[prost(int64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: i64,
    }

    /// Renews a lease.
    pub struct LeaseKeepAliveRequest: Deserialize {
        /// The lease.
        #[prost(int64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: i64,
    }

    /// Requests the state of a lease.
    pub struct LeaseTimeToLiveRequest: Deserialize {
        /// The lease.
        #[prost(int64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: i64,
        /// Whether to list the attached keys.
        #[prost(bool, tag = 2)]
        pub keys: bool,
    }

    /// The state of a lease.
    pub struct LeaseTimeToLiveResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The lease.
        #[prost(int64, tag = 2)]
        #[serde(rename = "ID")]
        pub id: i64,
        /// The remaining seconds, or -1 if the lease does not exist.
        #[prost(int64, tag = 3)]
        #[serde(rename = "TTL")]
        pub ttl: i64,
        /// The time to live that a renewal restores, in seconds.
        #[prost(int64, tag = 4)]
        #[serde(rename = "grantedTTL")]
        pub granted_ttl: i64,
        /// The attached keys, if they were requested.
        #[prost(bytes = "bytes", repeated, tag = 5)]
        pub keys: Vec<Bytes>,
    }

    /// Requests all leases.
    pub struct LeaseLeasesRequest: Deserialize {}

    /// One entry in the list of leases.
    pub struct LeaseStatus {
        /// The lease.
        #[prost(int64, tag = 1)]
        #[serde(rename = "ID")]
        pub id: i64,
    }

    /// All leases.
    pub struct LeaseLeasesResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The leases.
        #[prost(message, repeated, tag = 2)]
        pub leases: Vec<LeaseStatus>,
    }
}
