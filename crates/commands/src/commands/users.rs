//! The commands `user`, `role`, `auth`, `certificate` and `whoami`.

use kvstore_cli::{print_error, read_text, shell_word};
use kvstore_client::{Access, AuthError, Error, Grant, KeyRange, Secret, StoreError};
use kvstore_protocol::client::users::ROOT;
use serde_json::json;

use super::{Runner, done};
use crate::arguments::users::{
    AuthCommand, CertificateCommand, NewUser, RoleCommand, RoleKeys, UserCommand,
};
use crate::{Failure, password};

impl Runner<'_> {
    pub(super) fn user(&mut self, command: &UserCommand) -> Result<u8, Failure> {
        let reply = match command {
            UserCommand::Add(user) => return self.add_user(user),
            UserCommand::List => return done(self.output.names("user", &self.client.users()?)),
            UserCommand::Show { name } => {
                let reply = self.client.roles_of(name)?;
                let roles = self.with_grants(&reply.value)?;
                return done(self.output.grants(&reply, Some(name), &roles));
            }
            UserCommand::Delete { name } => self.client.delete_user(name)?,
            UserCommand::Passwd { name, password_stdin } => {
                let password = password::read_new(name, *password_stdin)?;
                self.client.set_password(name, password.expose())?
            }
            UserCommand::Grant { name, role } => self.client.grant_role(name, role)?,
            UserCommand::Revoke { name, role } => self.client.revoke_role(name, role)?,
        };
        done(self.output.done(&reply))
    }

    fn add_user(&mut self, user: &NewUser) -> Result<u8, Failure> {
        let name = &user.name;
        let prefix = user.prefix.as_ref().map(|prefix| self.settings.name(prefix)).transpose()?;
        // An existing user keeps its password, so do not ask for one.
        let needs_password =
            user.password_stdin || !(user.no_password || self.client.users()?.value.contains(name));
        let password =
            needs_password.then(|| password::read_new(name, user.password_stdin)).transpose()?;
        let password = password.as_ref().map(Secret::expose);
        let access = if user.read_only { Access::Read } else { Access::ReadWrite };
        let reply = match prefix {
            Some(prefix) => match self.client.add_user_with_prefix(name, password, &prefix, access)
            {
                Err(Error::Store(StoreError::Auth(AuthError::RoleExists))) => {
                    return Err(Failure::Usage(format!(
                        "the role {name:?} has a different access to this prefix: to change that, \
                         run `kv_client role grant {} {} --prefix{}`",
                        shell_word(name.as_bytes()),
                        shell_word(&prefix),
                        if user.read_only { " --read-only" } else { "" }
                    )));
                }
                result => result?,
            },
            None => self.client.add_user(name, password)?.map(|()| true),
        };
        // A node does not reveal whether a user has a password.
        let words = if reply.value {
            "OK"
        } else {
            "OK (the user existed; if it has a password, that still works)"
        };
        done(self.output.print_result(&reply, json!({ "created": reply.value }), words))
    }

    pub(super) fn role(&mut self, command: &RoleCommand) -> Result<u8, Failure> {
        let reply = match command {
            RoleCommand::Add { role } => self.client.add_role(role)?,
            RoleCommand::List => return done(self.output.names("role", &self.client.roles()?)),
            RoleCommand::Show { role } => {
                let reply = self.client.grants_of(role)?;
                let roles = [(role.clone(), reply.value.clone())];
                return done(self.output.grants(&reply, None, &roles));
            }
            RoleCommand::Delete { role } => self.client.delete_role(role)?,
            RoleCommand::Grant { keys, read_only, write_only } => {
                let access = match (read_only, write_only) {
                    (true, _) => Access::Read,
                    (_, true) => Access::Write,
                    _ => Access::ReadWrite,
                };
                self.client.grant_access(&keys.role, self.granted_keys(keys)?, access)?
            }
            RoleCommand::Revoke(keys) => {
                self.client.revoke_access(&keys.role, self.granted_keys(keys)?)?
            }
        };
        done(self.output.done(&reply))
    }

    fn granted_keys(&self, keys: &RoleKeys) -> Result<KeyRange, Error> {
        // Only `--all` has no key. A grant cannot start at the empty key.
        let Some(key) = &keys.key else { return Ok(KeyRange::from_etcd(&[0], &[0])) };
        let key = self.settings.name(key)?;
        Ok(match &keys.end {
            Some(end) => KeyRange::from_etcd(&key, &self.settings.name(end)?),
            None if keys.prefix => KeyRange::prefix(key),
            None => KeyRange::key(key),
        })
    }

    /// Returns each of `roles` with its grants. Those of `root` have no effect, and that role need
    /// not exist.
    fn with_grants(&self, roles: &[String]) -> Result<Vec<(String, Vec<Grant>)>, Error> {
        let mut all = Vec::new();
        for role in roles {
            let grants = if role == ROOT { Vec::new() } else { self.client.grants_of(role)?.value };
            all.push((role.clone(), grants));
        }
        Ok(all)
    }

    pub(super) fn auth(&mut self, command: &AuthCommand) -> Result<u8, Failure> {
        match command {
            AuthCommand::Enable { password_stdin } => self.enable_auth(*password_stdin),
            AuthCommand::Disable => done(self.output.done(&self.client.disable_auth()?)),
            AuthCommand::Status => {
                let reply = self.client.is_auth_enabled()?;
                let words = if reply.value { "on" } else { "off" };
                let words = format!("authentication is {words}");
                done(self.output.print_result(&reply, json!({ "enabled": reply.value }), words))
            }
        }
    }

    fn enable_auth(&mut self, is_on_stdin: bool) -> Result<u8, Failure> {
        let mut reply = self.client.is_auth_enabled()?.map(|is_enabled| !is_enabled);
        if reply.value {
            let password = match &self.settings.login {
                _ if is_on_stdin => Some(password::read_new(ROOT, true)?),
                Some((name, typed)) if name == ROOT && self.settings.is_password_typed => {
                    Some(password::confirm(typed.clone())?)
                }
                Some((name, password)) if name == ROOT => Some(password.clone()),
                _ if self.settings.certified_name().as_deref() == Some(ROOT) => None,
                _ => Some(password::read_new(ROOT, false)?),
            };
            reply = self.client.enable_auth(password.as_ref().map(Secret::expose))?;
        }
        let words = if reply.value { "OK" } else { "OK (it was on, and no password has changed)" };
        done(self.output.print_result(&reply, json!({ "changed": reply.value }), words))
    }

    pub(super) fn certificate(&mut self, command: &CertificateCommand) -> Result<u8, Failure> {
        let reply = match command {
            CertificateCommand::List => {
                return done(self.output.revocations(&self.client.revocations()?));
            }
            CertificateCommand::Revoke { file, issuer, serial } => {
                let path = file.as_ref().or(issuer.as_ref()).expect("the arguments require a file");
                let unreadable = |error| Failure::Usage(format!("{}: {error}", path.display()));
                let pem = read_text(path).map_err(unreadable)?;
                match serial {
                    Some(serial) => self.client.revoke_serial(pem, serial)?,
                    None => self.client.revoke_certificate(pem)?,
                }
            }
            CertificateCommand::Lift { serial, issuer } => {
                self.client.lift_revocation(serial, issuer.as_deref())?
            }
        };
        done(self.output.revocation(&reply))
    }

    pub(super) fn whoami(&mut self) -> Result<u8, Failure> {
        let reply = self.client.whoami()?;
        let roles = reply.value.as_deref().map(|name| self.client.roles_of(name));
        let roles = match roles.transpose() {
            Err(Error::Store(StoreError::Auth(AuthError::UserNotFound))) => {
                print_error("kv_client: note: no user has this name, so it has no roles");
                Vec::new()
            }
            roles => roles?.map_or_else(Vec::new, |roles| roles.value),
        };
        let words = reply.value.as_deref().unwrap_or("(no user, because authentication is off)");
        let more = json!({ "user": reply.value, "roles": roles });
        done(self.output.print_result(&reply, more, words))
    }
}
