//! The messages of the Lease service.

use bytes::Bytes;

use super::{ResponseHeader, json};

messages! {
    /// Creates a lease.
    pub struct LeaseGrantRequest: Deserialize {
        /// The time to live, in seconds.
        #[serde(rename = "TTL")]
        pub ttl: i64 = 1,
        /// The id of the lease, or 0 to let the server choose.
        #[serde(rename = "ID")]
        pub id: i64 = 2,
    }

    /// The result of granting or renewing a lease.
    pub struct LeaseResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The id of the lease.
        #[serde(rename = "ID")]
        pub id: i64 = 2,
        /// The time to live in seconds, or 0 if the lease to renew does not exist.
        #[serde(rename = "TTL")]
        pub ttl: i64 = 3,
    }

    /// Ends a lease and deletes its keys.
    pub struct LeaseRevokeRequest: Deserialize {
        /// The lease.
        #[serde(rename = "ID")]
        pub id: i64 = 1,
    }

    /// Renews a lease.
    pub struct LeaseKeepAliveRequest: Deserialize {
        /// The lease.
        #[serde(rename = "ID")]
        pub id: i64 = 1,
    }

    /// Requests the state of a lease.
    pub struct LeaseTimeToLiveRequest: Deserialize {
        /// The lease.
        #[serde(rename = "ID")]
        pub id: i64 = 1,
        /// Whether to list the attached keys.
        pub keys: bool = 2,
    }

    /// The state of a lease.
    pub struct LeaseTimeToLiveResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The lease.
        #[serde(rename = "ID")]
        pub id: i64 = 2,
        /// The remaining seconds, or -1 if the lease does not exist.
        #[serde(rename = "TTL")]
        pub ttl: i64 = 3,
        /// The time to live that a renewal restores, in seconds.
        #[serde(rename = "grantedTTL")]
        pub granted_ttl: i64 = 4,
        /// The attached keys, if they were requested.
        pub keys: Vec<Bytes> = 5,
    }

    /// Requests all leases.
    pub struct LeaseLeasesRequest: Deserialize {}

    /// One entry in the list of leases.
    pub struct LeaseStatus {
        /// The lease.
        #[serde(rename = "ID")]
        pub id: i64 = 1,
    }

    /// All leases.
    pub struct LeaseLeasesResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The leases.
        pub leases: Vec<LeaseStatus> = 2,
    }
}
