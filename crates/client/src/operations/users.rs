//! Users, roles, their grants, and the switch that turns authentication on.

use kvstore_protocol::client::users::{
    Access, AuthError, Grant, Proof, ROOT, Requester, Secret, UserChange, UserQuery, UserReport,
    is_valid_name,
};
use kvstore_protocol::client::{
    KeyRange, Operation, RangeEnd, RequestBody, ResponseBody, StoreError,
};

use super::{AsyncClient, copy};
use crate::core::{Error, Rejection, Reply, Result};
use crate::driver::check::check_key;
use crate::driver::system_random;

/// The end of the rejection of a new user's prefix. A program adds its own names for those calls.
pub const GRANT_ADVICE: &str = "grant the prefix to a role";

/// Users and roles.
///
/// While authentication is on, these calls need the role `root`, unless they say otherwise. The
/// cluster's rejections are [`AuthError`]s. The calls ignore a [write id](Self::with_write_id), so
/// after [`Error::Unknown`], read the user or role, or repeat the call.
impl AsyncClient {
    /// Adds the user `name` with `access` to the keys that start with `prefix`, through a role of
    /// the same name. Returns whether the user is new. See [`add_user`](Self::add_user) for
    /// `password`.
    ///
    /// This takes several writes, and a repeat completes an interrupted call. An existing user
    /// keeps its password and its access to other ranges.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], before any change, if `name` is `root`, or if `prefix` is empty or
    /// ends with a letter or a digit, because `team1` would include `team10/`. Also if
    /// another user has the role `name`, if the user would gain other grants with that role, or if
    /// the user exists and cannot log in with the given `password`.
    /// [`AuthError::RoleExists`], before any change, if the role has a different access to this
    /// prefix. [`grant_access`](Self::grant_access) changes that.
    pub async fn add_user_with_prefix(
        &self,
        name: &str,
        password: Option<&[u8]>,
        prefix: impl AsRef<[u8]>,
        access: Access,
    ) -> Result<Reply<bool>> {
        user_name(name)?;
        let prefix = copy(prefix);
        if prefix.is_empty() {
            return Err(Rejection::Invalid.error("the prefix is empty: give one, such as app/"));
        }
        if name == ROOT {
            let message = "the user root may do everything: choose another name for a prefix";
            return Err(Rejection::Invalid.error(message));
        }
        check_key(&prefix)?;
        let text = String::from_utf8_lossy(&prefix);
        if text.ends_with(char::is_alphanumeric) {
            let (wider, closed) = (format!("{text}0/"), format!("{text}/"));
            return Err(Rejection::Invalid.error(format!(
                "the prefix {text:?} also covers keys such as {wider:?}: give {closed:?}. If you mean \
                 all of them, add the user without a prefix, and {GRANT_ADVICE}"
            )));
        }
        let keys = KeyRange::prefix(prefix);
        self.check_role_is_private(name, &keys, access).await?;
        let is_new = except(AuthError::UserExists, self.add_user(name, password).await)?.is_some();
        // Each hash has a new salt, unless the password is the user's current one.
        if !is_new
            && let Some(password) = password
            && self.hash_password(name, password).await?
                != self.hash_password(name, password).await?
        {
            return Err(Rejection::Invalid.error(format!(
                "the user {name:?} exists, and has another password or none: give no password to \
                 leave it so, or delete the user first"
            )));
        }
        except(AuthError::RoleExists, self.add_role(name).await)?;
        self.grant_access(name, keys, access).await?;
        Ok(self.grant_role(name, name).await?.with_value(is_new))
    }

    /// Checks that the role `name` can get a grant for `keys` and go to the user of that name,
    /// without giving any user more than that, and without changing an existing grant.
    async fn check_role_is_private(
        &self,
        name: &str,
        keys: &KeyRange,
        access: Access,
    ) -> Result<()> {
        let Some(grants) = except(AuthError::RoleNotFound, self.grants_of(name).await)? else {
            return Ok(());
        };
        let mut is_held = false;
        for user in self.users().await?.value {
            let roles = except(AuthError::UserNotFound, self.roles_of(&user).await)?;
            if roles.is_some_and(|roles| roles.value.iter().any(|role| role == name)) {
                if user != name {
                    return Err(Rejection::Invalid.error(format!(
                        "the user {user:?} has the role {name:?}, and would gain {keys} too: \
                         choose another name"
                    )));
                }
                is_held = true;
            }
        }
        if grants.value.iter().any(|grant| grant.keys == *keys && grant.access != access) {
            return Err(auth_error(AuthError::RoleExists));
        }
        match grants.value.iter().find(|grant| !is_held && grant.keys != *keys) {
            Some(other) => Err(Rejection::Invalid.error(format!(
                "the role {name:?} already has a grant for {}: delete that role, or choose \
                 another name",
                other.keys
            ))),
            None => Ok(()),
        }
    }

    /// Adds a user without roles. A `password` has 1 to 72 bytes. With `None`, only a certificate
    /// can name the user, who can never get a password.
    pub async fn add_user(&self, name: &str, password: Option<&[u8]>) -> Result<Reply<()>> {
        let hash = match password {
            Some(password) => Some(self.hash_password(name, password).await?),
            None => None,
        };
        self.change_users(UserChange::AddUser(user_name(name)?, hash)).await
    }

    /// Deletes a user, and ends its logins. Its roles remain.
    pub async fn delete_user(&self, name: &str) -> Result<Reply<()>> {
        self.change_users(UserChange::DeleteUser(user_name(name)?)).await
    }

    /// Changes a user's password, and ends its logins. A client that logs in with the old password
    /// fails from then on, even this one.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the user was added without a password.
    pub async fn set_password(&self, name: &str, password: impl AsRef<[u8]>) -> Result<Reply<()>> {
        let password = copy(password);
        let hash = self.hash_password(name, &password).await?;
        let reply = self.change_users(UserChange::SetPassword(name.into(), hash.clone())).await?;
        // The cluster ignores the change for a user without a password. It returns the stored hash
        // only for the current password, so a different hash reveals that case. Skip this client's
        // user, whose login has just ended.
        if self.login.as_ref().is_none_or(|login| login.0 != name)
            && self.hash_password(name, &password).await.is_ok_and(|current| current != hash)
        {
            let remedy = if name == ROOT {
                "restart one node with --root-password-file and --reset-root-password"
            } else {
                "delete the user, and add it again"
            };
            return Err(Rejection::Invalid.error(format!(
                "the user {name:?} was added without a password, so it has none to change: {remedy}"
            )));
        }
        Ok(reply)
    }

    /// Lists the names of all users, in ascending order.
    pub async fn users(&self) -> Result<Reply<Vec<String>>> {
        self.names(UserQuery::Users).await
    }

    /// Lists the roles of `user`. Every user may list its own.
    pub async fn roles_of(&self, user: &str) -> Result<Reply<Vec<String>>> {
        self.names(UserQuery::RolesOf(user_name(user)?)).await
    }

    /// Gives `role` to `user`. The role `root` allows everything, and need not be added first.
    pub async fn grant_role(&self, user: &str, role: &str) -> Result<Reply<()>> {
        self.change_users(UserChange::GrantRole { user: user_name(user)?, role: role_name(role)? })
            .await
    }

    /// Takes `role` from `user`.
    pub async fn revoke_role(&self, user: &str, role: &str) -> Result<Reply<()>> {
        self.change_users(UserChange::RevokeRole { user: user_name(user)?, role: role_name(role)? })
            .await
    }

    /// Adds a role without grants.
    pub async fn add_role(&self, name: &str) -> Result<Reply<()>> {
        self.change_users(UserChange::AddRole(role_name(name)?)).await
    }

    /// Deletes a role, and takes it from all users.
    pub async fn delete_role(&self, name: &str) -> Result<Reply<()>> {
        self.change_users(UserChange::DeleteRole(role_name(name)?)).await
    }

    /// Lists the names of all roles, in ascending order.
    pub async fn roles(&self) -> Result<Reply<Vec<String>>> {
        self.names(UserQuery::Roles).await
    }

    /// Lists the grants of `role`. Every user may list those of its own roles.
    pub async fn grants_of(&self, role: &str) -> Result<Reply<Vec<Grant>>> {
        let take = part!(ResponseBody::Users(UserReport::Grants(grants)) => grants);
        self.call(RequestBody::Users(UserQuery::GrantsOf(role_name(role)?)), take).await
    }

    /// Gives `role` this `access` to `keys`, in place of an earlier grant for the same range. The
    /// range must not start with an empty key, so that of all keys starts with a zero byte.
    ///
    /// Grants only add up. If a wider grant of the role allows what this one leaves out, the call logs
    /// a warning.
    pub async fn grant_access(
        &self,
        role: &str,
        keys: KeyRange,
        access: Access,
    ) -> Result<Reply<()>> {
        let grant = Grant { keys: keys.clone(), access };
        let reply = self.change_users(UserChange::Grant(role_name(role)?, grant)).await?;
        // The grant is made, so a failure of this read must not fail the call.
        if access != Access::ReadWrite
            && let Ok(grants) = self.grants_of(role).await
            && let Some(wider) = grants.value.iter().find(|it| widens(it, &keys, access))
        {
            let verb = if access == Access::Read { "write" } else { "read" };
            log::warn!(
                "a grant never restricts: the role {role:?} can still {verb} {keys}, because of its \
                 grant for {}",
                wider.keys
            );
        }
        Ok(reply)
    }

    /// Removes the grant of `role` for exactly the range `keys`.
    pub async fn revoke_access(&self, role: &str, keys: KeyRange) -> Result<Reply<()>> {
        self.change_users(UserChange::Revoke(role_name(role)?, keys)).await
    }

    /// Turns authentication on, and returns whether it was off. If it is on, nothing changes.
    ///
    /// The call first gives the user `root` its role. With `root_password`, it replaces that user
    /// by one that has this password. Without it, the client's certificate must be for `root`, and
    /// the nodes must take their users from certificates.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], before any change, if there is neither a password nor such a
    /// certificate, because no client could then administer the cluster.
    pub async fn enable_auth(&self, root_password: Option<&[u8]>) -> Result<Reply<bool>> {
        let is_enabled = self.is_auth_enabled().await?;
        if is_enabled.value {
            return Ok(is_enabled.with_value(false));
        }
        if let Some(password) = root_password {
            let hash = self.hash_password(ROOT, password).await?;
            // Replace the user, because one that was added without a password cannot get one.
            except(AuthError::UserNotFound, self.delete_user(ROOT).await)?;
            self.change_users(UserChange::AddUser(ROOT.into(), Some(hash))).await?;
        } else {
            if !self.is_certified_as_root().await? {
                return Err(Rejection::Invalid.error(
                    "no client could administer the cluster afterwards: give a root password, or \
                     use a certificate for root with nodes that have --client-cert-auth",
                ));
            }
            except(AuthError::UserExists, self.add_user(ROOT, None).await)?;
        }
        except(AuthError::RoleExists, self.add_role(ROOT).await)?;
        self.grant_role(ROOT, ROOT).await?;
        Ok(self.change_users(UserChange::Enable).await?.with_value(true))
    }

    /// Asks a node whether it would take the client's certificate as the user `root`.
    async fn is_certified_as_root(&self) -> Result<bool> {
        let call = self.begin(|driver, now, deadline| {
            let proof = driver.certified_name().map(Proof::Certificate);
            let call = driver.request(now, deadline, RequestBody::Users(UserQuery::Caller))?;
            driver.dispatcher.forward(call, Requester { proof, needs_root: true });
            Ok(call)
        })?;
        let take = part!(ResponseBody::Users(UserReport::Names(names)) => names);
        Ok(call.result().await?.try_map(take)?.value == [ROOT])
    }

    /// Turns authentication off, and ends all logins. The users and roles remain.
    ///
    /// # Errors
    /// [`Rejection::Members`] while a member is known to have a root password, because it would not
    /// start again.
    pub async fn disable_auth(&self) -> Result<Reply<()>> {
        self.change_users(UserChange::Disable).await
    }

    /// Returns whether authentication is on. This needs no user.
    pub async fn is_auth_enabled(&self) -> Result<Reply<bool>> {
        match self.whoami().await {
            // The rejection is the result, but has no revision. A request that needs no user
            // supplies it.
            Err(
                Error::Store(StoreError::Auth(AuthError::NoUser))
                | Error::Rejected { reason: Rejection::Denied, .. },
            ) => self.call(RequestBody::History, |_| Some(true)).await,
            result => Ok(result?.map(|user| user.is_some())),
        }
    }

    /// Returns the user that the client's login or certificate names, or `None` if authentication
    /// is off. This needs no role. A certificate can name a user that does not exist.
    pub async fn whoami(&self) -> Result<Reply<Option<String>>> {
        Ok(self.names(UserQuery::Caller).await?.map(|mut names| names.pop()))
    }

    async fn names(&self, query: UserQuery) -> Result<Reply<Vec<String>>> {
        let take = part!(ResponseBody::Users(UserReport::Names(names)) => names);
        self.call(RequestBody::Users(query), take).await
    }

    /// Asks the leader for the hash of `password`, because the nodes' settings decide its cost.
    async fn hash_password(&self, name: &str, password: &[u8]) -> Result<Secret> {
        if password.is_empty() {
            return Err(Rejection::Invalid.error("the password is empty: give 1 to 72 bytes"));
        }
        let salt = system_random();
        let password = Secret::new(password);
        let body = RequestBody::HashPassword { name: user_name(name)?, password, salt };
        Ok(self.call(body, part!(ResponseBody::Users(UserReport::Hash(hash)) => hash)).await?.value)
    }

    pub(super) async fn change_users(&self, change: UserChange) -> Result<Reply<()>> {
        let client = self.for_coordination();
        let mut result = client.write(Operation::ChangeUsers(Box::new(change))).await;
        // A retry under the same id would be a different write, because each hash has a new salt.
        if let Err(Error::Unknown { identity, .. }) = &mut result {
            *identity = None;
        }
        Ok(result?.header())
    }
}

/// Returns whether `grant` allows more than `access` for all of `keys`.
fn widens(grant: &Grant, keys: &KeyRange, access: Access) -> bool {
    let reaches_end = match (&grant.keys.end, &keys.end) {
        (RangeEnd::Unbounded, _) | (_, RangeEnd::Single) => true,
        (RangeEnd::Before(outer), RangeEnd::Before(inner)) => inner <= outer,
        _ => false,
    };
    grant.access != access && grant.keys.contains(&keys.start) && reaches_end
}

/// Checks the name of a user. A node would reject an invalid one only as a malformed request.
fn user_name(name: &str) -> Result<String> {
    is_valid_name(name)
        .then(|| name.to_owned())
        .ok_or_else(|| auth_error(AuthError::InvalidUserName))
}

/// Checks the name of a role, like [`user_name`].
fn role_name(name: &str) -> Result<String> {
    user_name(name).map_err(|_| auth_error(AuthError::InvalidRoleName))
}

fn auth_error(error: AuthError) -> Error {
    Error::Store(StoreError::Auth(error))
}

/// Returns `None` if `result` is the error `expected`.
fn except<T>(expected: AuthError, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error == auth_error(expected) => Ok(None),
        result => result.map(Some),
    }
}
