//! The messages of the Auth service.

use bytes::Bytes;

use super::{ResponseHeader, json};

enumeration! {
    /// What a grant allows.
    pub enum PermissionType {
        /// Reading, comparing and watching.
        Read = 0 as "READ",
        /// Putting and deleting.
        Write = 1 as "WRITE",
        /// Both of the others.
        ReadWrite = 2 as "READWRITE",
    }
}

messages! {
    /// Exchanges a password for a token.
    pub struct AuthenticateRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The password.
        #[prost(string, tag = 2)]
        pub password: String,
    }

    /// The result of a login.
    pub struct AuthenticateResponse {
        /// The state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The value for the `token` or `authorization` header of later calls.
        #[prost(string, tag = 2)]
        pub token: String,
    }

    /// Turns authentication on.
    pub struct AuthEnableRequest: Deserialize {}

    /// Turns authentication off.
    pub struct AuthDisableRequest: Deserialize {}

    /// Asks whether authentication is on.
    pub struct AuthStatusRequest: Deserialize {}

    /// Says whether authentication is on.
    pub struct AuthStatusResponse {
        /// The state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// Whether calls need a user.
        #[prost(bool, tag = 2)]
        pub enabled: bool,
        /// The revision of the users and roles, which starts at 1.
        #[prost(uint64, tag = 3)]
        #[serde(rename = "authRevision")]
        pub auth_revision: u64,
    }

    /// Adds a user.
    pub struct AuthUserAddRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The password.
        #[prost(string, tag = 2)]
        pub password: String,
        /// Further settings.
        #[prost(message, optional, tag = 3)]
        pub options: Option<UserAddOptions>,
        /// The bcrypt hash in base64, which counts only if the password is empty.
        #[prost(string, tag = 4)]
        #[serde(rename = "hashedPassword")]
        pub hashed_password: String,
    }

    /// The settings of a new user.
    pub struct UserAddOptions: Deserialize {
        /// Whether the user can never have a password, and so needs a certificate.
        #[prost(bool, tag = 1)]
        #[serde(alias = "noPassword")]
        pub no_password: bool,
    }

    /// Requests a user's roles.
    pub struct AuthUserGetRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
    }

    /// Requests the names of the users.
    pub struct AuthUserListRequest: Deserialize {}

    /// All users.
    pub struct AuthUserListResponse {
        /// The state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The names, in ascending order.
        #[prost(string, repeated, tag = 2)]
        pub users: Vec<String>,
    }

    /// Deletes a user.
    pub struct AuthUserDeleteRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
    }

    /// Sets a user's password.
    pub struct AuthUserChangePasswordRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The password.
        #[prost(string, tag = 2)]
        pub password: String,
        /// The bcrypt hash in base64, which counts only if the password is empty.
        #[prost(string, tag = 3)]
        #[serde(rename = "hashedPassword")]
        pub hashed_password: String,
    }

    /// Gives a role to a user.
    pub struct AuthUserGrantRoleRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub user: String,
        /// The role's name.
        #[prost(string, tag = 2)]
        pub role: String,
    }

    /// Takes a role from a user.
    pub struct AuthUserRevokeRoleRequest: Deserialize {
        /// The user's name.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The role's name.
        #[prost(string, tag = 2)]
        pub role: String,
    }

    /// Adds a role.
    pub struct AuthRoleAddRequest: Deserialize {
        /// The role's name.
        #[prost(string, tag = 1)]
        pub name: String,
    }

    /// Requests a role's grants.
    pub struct AuthRoleGetRequest: Deserialize {
        /// The role's name.
        #[prost(string, tag = 1)]
        pub role: String,
    }

    /// A role's grants.
    pub struct AuthRoleGetResponse {
        /// The state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The grants, in the order of their keys.
        #[prost(message, repeated, tag = 2)]
        pub perm: Vec<Permission>,
    }

    /// Requests the names of the roles.
    pub struct AuthRoleListRequest: Deserialize {}

    /// All roles, or those of one user.
    pub struct AuthRoleListResponse {
        /// The state of the cluster.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The names, in ascending order.
        #[prost(string, repeated, tag = 2)]
        pub roles: Vec<String>,
    }

    /// Deletes a role.
    pub struct AuthRoleDeleteRequest: Deserialize {
        /// The role's name.
        #[prost(string, tag = 1)]
        pub role: String,
    }

    /// Adds a grant to a role.
    pub struct AuthRoleGrantPermissionRequest: Deserialize {
        /// The role's name.
        #[prost(string, tag = 1)]
        pub name: String,
        /// The grant.
        #[prost(message, optional, tag = 2)]
        pub perm: Option<Permission>,
    }

    /// Removes a role's grant for exactly this range.
    pub struct AuthRoleRevokePermissionRequest: Deserialize {
        /// The role's name.
        #[prost(string, tag = 1)]
        pub role: String,
        /// The key, or the start of the range.
        #[prost(bytes = "bytes", tag = 2)]
        pub key: Bytes,
        /// The end of the range, as in a `RangeRequest`.
        #[prost(bytes = "bytes", tag = 3)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
    }

    /// A grant.
    pub struct Permission: Deserialize {
        /// A [`PermissionType`].
        #[prost(int32, tag = 1)]
        #[serde(rename = "permType")]
        pub perm_type: i32 as "json::Names::<PermissionType>",
        /// The key, or the start of the range.
        #[prost(bytes = "bytes", tag = 2)]
        pub key: Bytes,
        /// The end of the range, as in a `RangeRequest`.
        #[prost(bytes = "bytes", tag = 3)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
    }
}
