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
        /// Both reading and writing.
        ReadWrite = 2 as "READWRITE",
    }
}

messages! {
    /// Exchanges a password for a token.
    pub struct AuthenticateRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
        /// The password.
        pub password: String = 2,
    }

    /// The result of a login.
    pub struct AuthenticateResponse {
        /// The state of the cluster.
        pub header: Option<ResponseHeader> = 1,
        /// The value for the `token` or `authorization` header of later calls.
        pub token: String = 2,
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
        pub header: Option<ResponseHeader> = 1,
        /// Whether calls need a user.
        pub enabled: bool = 2,
        /// The revision of the users and roles, which starts at 1.
        #[serde(rename = "authRevision")]
        pub auth_revision: u64 = 3,
    }

    /// Adds a user.
    pub struct AuthUserAddRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
        /// The password.
        pub password: String = 2,
        /// Further settings.
        pub options: Option<UserAddOptions> = 3,
        /// The bcrypt hash in base64, which counts only if the password is empty.
        #[serde(rename = "hashedPassword")]
        pub hashed_password: String = 4,
    }

    /// The settings of a new user.
    pub struct UserAddOptions: Deserialize {
        /// Whether the user can never have a password, and so needs a certificate.
        #[serde(alias = "noPassword")]
        pub no_password: bool = 1,
    }

    /// Requests a user's roles.
    pub struct AuthUserGetRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
    }

    /// Requests the names of the users.
    pub struct AuthUserListRequest: Deserialize {}

    /// All users.
    pub struct AuthUserListResponse {
        /// The state of the cluster.
        pub header: Option<ResponseHeader> = 1,
        /// The names, in ascending order.
        pub users: Vec<String> = 2,
    }

    /// Deletes a user.
    pub struct AuthUserDeleteRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
    }

    /// Sets a user's password.
    pub struct AuthUserChangePasswordRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
        /// The password.
        pub password: String = 2,
        /// The bcrypt hash in base64, which counts only if the password is empty.
        #[serde(rename = "hashedPassword")]
        pub hashed_password: String = 3,
    }

    /// Gives a role to a user.
    pub struct AuthUserGrantRoleRequest: Deserialize {
        /// The user's name.
        pub user: String = 1,
        /// The role's name.
        pub role: String = 2,
    }

    /// Takes a role from a user.
    pub struct AuthUserRevokeRoleRequest: Deserialize {
        /// The user's name.
        pub name: String = 1,
        /// The role's name.
        pub role: String = 2,
    }

    /// Adds a role.
    pub struct AuthRoleAddRequest: Deserialize {
        /// The role's name.
        pub name: String = 1,
    }

    /// Requests a role's grants.
    pub struct AuthRoleGetRequest: Deserialize {
        /// The role's name.
        pub role: String = 1,
    }

    /// A role's grants.
    pub struct AuthRoleGetResponse {
        /// The state of the cluster.
        pub header: Option<ResponseHeader> = 1,
        /// The grants, in the order of their keys.
        pub perm: Vec<Permission> = 2,
    }

    /// Requests the names of the roles.
    pub struct AuthRoleListRequest: Deserialize {}

    /// All roles, or those of one user.
    pub struct AuthRoleListResponse {
        /// The state of the cluster.
        pub header: Option<ResponseHeader> = 1,
        /// The names, in ascending order.
        pub roles: Vec<String> = 2,
    }

    /// Deletes a role.
    pub struct AuthRoleDeleteRequest: Deserialize {
        /// The role's name.
        pub role: String = 1,
    }

    /// Adds a grant to a role.
    pub struct AuthRoleGrantPermissionRequest: Deserialize {
        /// The role's name.
        pub name: String = 1,
        /// The grant.
        pub perm: Option<Permission> = 2,
    }

    /// Removes a role's grant for exactly this range.
    pub struct AuthRoleRevokePermissionRequest: Deserialize {
        /// The role's name.
        pub role: String = 1,
        /// The key, or the start of the range.
        pub key: Bytes = 2,
        /// The end of the range, as in a `RangeRequest`.
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 3,
    }

    /// A grant.
    pub struct Permission: Deserialize {
        /// A [`PermissionType`].
        #[serde(rename = "permType")]
        pub perm_type: i32 = 1 as "json::Names::<PermissionType>",
        /// The key, or the start of the range.
        pub key: Bytes = 2,
        /// The end of the range, as in a `RangeRequest`.
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 3,
    }
}
