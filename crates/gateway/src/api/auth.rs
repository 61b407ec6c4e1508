//! The messages of the Auth service.

use super::{ResponseHeader, json};

messages! {
    /// Exchanges a password for a token.
    pub struct AuthenticateRequest {
        /// The name of the user.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The password of the user.
        #[prost(string, tag = 2)]
        pub password: String,
    }

    /// The result of a login.
    pub struct AuthenticateResponse {
        /// The last known state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The value for the `token` or `authorization` header of later calls.
        #[prost(string, tag = 2)]
        pub token: String,
    }

    /// Asks whether authentication is on.
    pub struct AuthStatusRequest {}

    /// Says whether authentication is on.
    pub struct AuthStatusResponse {
        /// The last known state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// Whether the gateway has an access file.
        #[prost(bool, tag = 2)]
        pub enabled: bool,
        /// Always 1, as in an etcd cluster whose users have never been changed through the API.
        #[prost(uint64, tag = 3)]
        #[serde(rename = "authRevision")]
        pub auth_revision: u64,
    }

    /// Turns authentication off. It succeeds only if authentication is off already.
    pub struct AuthDisableRequest {}

    /// Confirms that authentication is off.
    pub struct AuthDisableResponse {
        /// The last known state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
    }

    /// Requests the names of the users.
    pub struct AuthUserListRequest {}

    /// The users in the access file.
    pub struct AuthUserListResponse {
        /// The last known state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The names, in ascending order.
        #[prost(string, repeated, tag = 2)]
        pub users: Vec<String>,
    }

    /// Requests the names of the roles.
    pub struct AuthRoleListRequest {}

    /// The roles, of which a gateway never has any.
    pub struct AuthRoleListResponse {
        /// The last known state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
    }
}
