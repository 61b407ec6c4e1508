//! Translates the calls of the Auth service. The nodes keep the users, check the passwords, and
//! decide who may call.

use base64::prelude::{BASE64_STANDARD, Engine};
use kvstore_client::nonblocking::{Operation, Outcome, RequestBody, ResponseBody};
use kvstore_client::{Error, KeyRange};
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::users::{
    Access, Grant, Secret, UserChange, UserQuery, UserReport, is_valid_name,
};

use super::cluster::NodeRequest;
use super::convert;
use crate::api::{
    AuthRoleAddRequest, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserAddRequest, AuthUserListResponse, AuthenticateResponse, Code, Confirmation, Permission,
    Request, Response, ResponseHeader, Status, UserAddOptions,
};

/// The next step of a call of the Auth service.
pub(super) enum AuthCall {
    LogIn {
        name: String,
        password: Secret,
        token: String,
        caller: Caller,
    },
    /// Asks a node to hash the password, and then makes the change that `then` creates from the
    /// hash. Hashing first keeps the password out of the log, and gives every attempt of the write
    /// the same content.
    Hash {
        name: String,
        password: Secret,
        then: fn(String, Secret) -> UserChange,
    },
    Change(UserChange),
    Query(UserQuery),
}

impl AuthCall {
    /// Checks and translates a request of the Auth service.
    pub(super) fn new(request: Request, caller: Caller) -> Result<Self, Status> {
        let hash =
            |name, password, then| Self::Hash { name, password: Secret::new(password), then };
        Ok(match request {
            Request::Authenticate(request) => Self::LogIn {
                // Replace an invalid name with the empty one. No user has that name, so the login
                // fails like that of any unknown user.
                name: if is_valid_name(&request.name) { request.name } else { String::new() },
                password: Secret::new(request.password),
                token: format!("{:032x}", rand::random::<u128>()),
                caller,
            },
            Request::AuthStatus(_) => Self::Query(UserQuery::Switch),
            Request::UserList(_) => Self::Query(UserQuery::Users),
            Request::RoleList(_) => Self::Query(UserQuery::Roles),
            Request::UserGet(request) => Self::Query(UserQuery::RolesOf(request.name)),
            Request::RoleGet(request) => Self::Query(UserQuery::GrantsOf(request.role)),
            // Reject an invalid name with kvstore's own error. etcd's only error for a name says
            // that it is empty, and makes Go's client log in again.
            Request::UserAdd(AuthUserAddRequest { name, .. })
            | Request::RoleAdd(AuthRoleAddRequest { name })
                if !name.is_empty() && !is_valid_name(&name) =>
            {
                let message = "kvstore: a name must have 1 to 256 bytes, and no control characters";
                return Err(Status::new(Code::INVALID_ARGUMENT, message));
            }
            Request::UserAdd(AuthUserAddRequest {
                name,
                options: Some(UserAddOptions { no_password: true }),
                ..
            }) => Self::Change(UserChange::AddUser(name, None)),
            Request::UserAdd(request)
                if !request.password.is_empty() || request.hashed_password.is_empty() =>
            {
                let add_user = |name, hash| UserChange::AddUser(name, Some(hash));
                hash(request.name, request.password, add_user)
            }
            Request::UserChangePassword(request) if !request.password.is_empty() => {
                hash(request.name, request.password, UserChange::SetPassword)
            }
            request => Self::Change(change(request)?),
        })
    }

    /// Returns the next request to the nodes.
    pub(super) fn request(&self) -> NodeRequest {
        NodeRequest::Other(match self {
            Self::LogIn { name, password, token, caller } => RequestBody::LogIn {
                name: name.clone(),
                password: password.clone(),
                token: Secret::new(token),
                caller: *caller,
            },
            Self::Hash { name, password, .. } => RequestBody::HashPassword {
                name: name.clone(),
                password: password.clone(),
                salt: rand::random(),
            },
            Self::Change(change) => {
                return NodeRequest::Write(Operation::ChangeUsers(Box::new(change.clone())));
            }
            Self::Query(query) => RequestBody::Users(query.clone()),
        })
    }

    /// Handles the result of [`request`](Self::request). Returns the response, or `None` if there
    /// is a further step.
    pub(super) fn on_result(
        &mut self,
        header: Option<ResponseHeader>,
        result: ResponseBody,
    ) -> Result<Option<Response>, Status> {
        Ok(Some(match (&*self, result) {
            (_, ResponseBody::Written { outcome: Outcome::Failed(error), .. }) => {
                return Err(convert::status(&Error::Store(error)));
            }
            (Self::LogIn { token, .. }, _) => {
                AuthenticateResponse { header, token: token.clone() }.into()
            }
            (Self::Change(_), _) => Confirmation { header }.into(),
            (Self::Hash { name, then, .. }, ResponseBody::Users(UserReport::Hash(hash))) => {
                *self = Self::Change(then(name.clone(), hash));
                return Ok(None);
            }
            (Self::Query(query), ResponseBody::Users(report)) => match report {
                UserReport::Switch { is_enabled: enabled, revision: auth_revision } => {
                    AuthStatusResponse { header, enabled, auth_revision }.into()
                }
                UserReport::Names(users) if *query == UserQuery::Users => {
                    AuthUserListResponse { header, users }.into()
                }
                UserReport::Names(roles) => AuthRoleListResponse { header, roles }.into(),
                UserReport::Grants(grants) => {
                    let perm = grants.into_iter().map(permission).collect();
                    AuthRoleGetResponse { header, perm }.into()
                }
                UserReport::Hash(_) | UserReport::Revocations(_) => {
                    return Err(convert::unexpected_response());
                }
            },
            _ => return Err(convert::unexpected_response()),
        }))
    }
}

/// Translates a change that has no password to hash.
fn change(request: Request) -> Result<UserChange, Status> {
    let invalid = |what| Status::new(Code::INVALID_ARGUMENT, format!("kvstore: invalid {what}"));
    let decode = |hash| {
        BASE64_STANDARD.decode(hash).map(Secret::new).map_err(|_| invalid("base64 in the hash"))
    };
    Ok(match request {
        Request::AuthEnable(_) => UserChange::Enable,
        Request::AuthDisable(_) => UserChange::Disable,
        Request::UserAdd(request) => {
            UserChange::AddUser(request.name, Some(decode(request.hashed_password)?))
        }
        Request::UserDelete(request) => UserChange::DeleteUser(request.name),
        Request::UserChangePassword(request) => {
            UserChange::SetPassword(request.name, decode(request.hashed_password)?)
        }
        Request::UserGrantRole(request) => {
            UserChange::GrantRole { user: request.user, role: request.role }
        }
        Request::UserRevokeRole(request) => {
            UserChange::RevokeRole { user: request.name, role: request.role }
        }
        Request::RoleAdd(request) => UserChange::AddRole(request.name),
        Request::RoleDelete(request) => UserChange::DeleteRole(request.role),
        Request::RoleGrantPermission(request) => {
            let Permission { perm_type, key, range_end } =
                request.perm.ok_or(Status::PERMISSION_NOT_GIVEN)?;
            let access = Access::ALL.get(perm_type as usize);
            let access = *access.ok_or_else(|| invalid("type of permission"))?;
            let keys = KeyRange::from_etcd(&key, &range_end);
            UserChange::Grant(request.name, Grant { keys, access })
        }
        Request::RoleRevokePermission(request) => {
            UserChange::Revoke(request.role, KeyRange::from_etcd(&request.key, &request.range_end))
        }
        other => unreachable!("{:?} does not change the users", other.method()),
    })
}

fn permission(Grant { keys, access }: Grant) -> Permission {
    Permission { perm_type: access as i32, range_end: keys.etcd_end(), key: keys.start }
}
