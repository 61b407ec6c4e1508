//! Authenticates each call against the users of `--access`, and serves etcd's Auth service.
//!
//! Every input of every call passes through [`Gate::on_input`] on its way to the service. The gate decides only who
//! the caller is, and puts that user's permissions into the call's head. The nodes check them against the keys.
//!
//! | module | responsibility |
//! |---|---|
//! | `users` | parses the access file |
//! | `passwords` | checks passwords on a worker thread, and slows guessing |
//! | `tokens` | issues and verifies tokens |

mod passwords;
mod tokens;
mod users;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;
use kvstore_core::types::identity::{Identity, Permission, Principal};
use kvstore_core::worker::Wake;
use kvstore_net::tls::Credential;

use self::passwords::{Logins, Verdict};
pub(super) use self::tokens::read_token;
use self::tokens::{Token, TokenError};
use self::users::{Entry, User, Users};
use super::connection::Connection;
use super::connections::TurnOutput;
use super::routes;
use crate::api::{
    AuthDisableResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserListResponse,
    AuthenticateResponse, Code, Method, Request, Response, Status, WatchResponse,
};
use crate::call::{CallHead, CallKey, Encoding, Input, Output};
use crate::reload::Reloading;
use crate::service::Service;

/// The least number of calls that are recorded between two searches for those that have ended.
const PRUNE_INTERVAL: usize = 1_024;

/// The options `--access` and `--auth-token-ttl`.
#[derive(Clone, Debug)]
pub struct AccessConfig {
    /// The file that lists the users.
    pub path: PathBuf,
    /// How long a token stays valid without being used.
    pub token_ttl: Duration,
}

impl AccessConfig {
    /// Fails if a gateway could not start with this file.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let wake: Wake = Arc::new(|| ());
        Gate::start(Some(self.clone()), None, &wake).map(drop)
    }
}

/// Returns whether a caller may use `method` without being a user. Clients call these before they log in, and none of
/// them reveals or changes a key.
pub(super) fn is_public(method: Method) -> bool {
    matches!(method, Method::Authenticate | Method::AuthStatus | Method::MemberList | Method::Status)
        || method.is_probe()
}

/// Returns whether `method` needs `admin`, whatever it asks of the nodes.
fn needs_admin(method: Method) -> bool {
    matches!(
        method,
        Method::Snapshot
            | Method::Defragment
            | Method::Hash
            | Method::HashKv
            | Method::MoveLeader
            | Method::AuthDisable
            | Method::UserList
            | Method::RoleList
    ) || method.changes_members()
}

/// Returns whether the gate responds to `method` itself.
fn is_auth_method(method: Method) -> bool {
    method.grpc_path().starts_with("/etcdserverpb.Auth/")
}

/// A call that the gate serves itself.
enum Served {
    /// A call of the Auth service, until its request arrives.
    Auth,
    /// A watch stream that is not authenticated. As in etcd, each create request is rejected, and the stream stays
    /// open. Go's client logs in again only after such a response, and deadlocks if the stream ends with it.
    RejectedWatch(Status, Encoding),
}

/// Stands between the transports and the service. Without `--access`, it is like etcd with authentication off.
pub(super) struct Gate {
    access: Option<Access>,
    served: BTreeMap<CallKey, Served>,
}

impl Gate {
    /// Reads the access file, if there is one. `credential` is the gateway's certificate for the nodes. `wake` is
    /// called from another thread when a [`turn`](Self::turn) is due.
    pub(super) fn start(
        config: Option<AccessConfig>,
        credential: Option<&Credential>,
        wake: &Wake,
    ) -> anyhow::Result<Self> {
        // Nodes that use plain text accept any name.
        let cluster = credential.map_or("plain", |credential| credential.certificate().identity.cluster());
        let access = config.map(|config| Access::start(config, cluster, wake)).transpose()?;
        Ok(Self { access, served: BTreeMap::new() })
    }

    /// Handles one input of a call, or passes it to `service`. The service ignores a call that it has not seen open.
    pub(super) fn on_input(
        &mut self,
        call: CallKey,
        input: Input,
        service: &mut Service,
        out: &mut TurnOutput,
    ) {
        match (input, self.served.get(&call)) {
            (Input::Opened(head), _) => self.open(call, head, service, out),
            (Input::Cancelled, _) => {
                self.served.remove(&call);
                if let Some(access) = &mut self.access {
                    access.logins.cancel(out.now, call);
                }
                service.on_input(out.now, call, Input::Cancelled, out);
            }
            (input, None) => service.on_input(out.now, call, input, out),
            (Input::Request(request), Some(Served::Auth)) => {
                self.served.remove(&call);
                self.serve(call, request, service, out);
            }
            (Input::Request(Request::Watch(request)), Some(Served::RejectedWatch(status, _))) => {
                if request.create_request.is_some() {
                    out.send(call, rejected_watch(status, service).into());
                }
            }
            // Patroni ignores the rejection, and would wait forever.
            (Input::RequestsEnded, Some(Served::RejectedWatch(status, Encoding::Json))) => {
                out.finish(call, Err(status.clone()));
                self.served.remove(&call);
            }
            (_, Some(_)) => {}
        }
    }

    fn open(&mut self, call: CallKey, mut head: CallHead, service: &mut Service, out: &mut TurnOutput) {
        // The memory budget does not count tokens, so no open call may keep one.
        let token = head.token.take();
        head.address = out.connection(call).and_then(|connection| connection.peer);
        let authorized = self
            .access
            .as_mut()
            .map_or(Ok(()), |access| access.authorize(call, &mut head, token.as_deref(), out));
        // A call that needs no credentials must not protect its connection from being closed for a new one.
        let is_for_anyone =
            if self.access.is_some() { is_public(head.method) } else { head.method.is_probe() };
        if authorized.is_ok()
            && !is_for_anyone
            && let Err(status) = out.connections.mark_busy(call.connection, head.caller)
        {
            return out.finish(call, Err(status));
        }
        match authorized {
            Ok(()) if is_auth_method(head.method) => {
                self.served.insert(call, Served::Auth);
            }
            Ok(()) => service.on_input(out.now, call, Input::Opened(head), out),
            Err(status) if head.method == Method::Watch => {
                out.connections.with_protocol(call.connection, |protocol| protocol.exempt(call.number));
                self.served.insert(call, Served::RejectedWatch(status, head.encoding));
            }
            // etcd does not check the token of a renewal, so Patroni does not log in again for one: it demotes its
            // primary. It retries only if the code is `Unavailable` and the text is not etcd's. Its watch gets a
            // new token meanwhile.
            Err(status)
                if status == Status::INVALID_AUTH_TOKEN
                    && (head.method, head.encoding) == (Method::LeaseKeepAlive, Encoding::Json) =>
            {
                out.finish(
                    call,
                    Err(Status::new(Code::UNAVAILABLE, "kvstore: invalid auth token; log in again")),
                );
            }
            Err(status) => out.finish(call, Err(status)),
        }
    }

    /// Serves a call of the Auth service. It needs no leader.
    fn serve(&mut self, call: CallKey, request: Request, service: &Service, out: &mut TurnOutput) {
        let header = service.header();
        let result = match (request, &mut self.access) {
            (Request::Authenticate(request), Some(access)) => {
                let Some(host) = out.connection(call).map(login_host) else { return };
                if let Some(rejected) = access.logins.add(call, host, &request) {
                    out.log_rejection(rejected, "too many logins are waiting");
                    out.finish(rejected, Err(Status::TOO_MANY_REQUESTS));
                }
                return;
            }
            (Request::Authenticate(_), None) => Err(Status::AUTH_NOT_ENABLED),
            (Request::AuthStatus(_), access) => {
                Ok(AuthStatusResponse { header, enabled: access.is_some(), auth_revision: 1 }.into())
            }
            (Request::AuthDisable(_), None) => Ok(AuthDisableResponse { header }.into()),
            (Request::UserList(_), access) => {
                let entries = access.iter().flat_map(|access| access.users.entries());
                Ok(AuthUserListResponse { header, users: entries.map(|entry| entry.name.clone()).collect() }
                    .into())
            }
            (Request::RoleList(_), _) => Ok(AuthRoleListResponse { header }.into()),
            (request, access) => {
                let file = access.as_ref().map(|access| access.config.path.as_path());
                Err(routes::unserved_auth(request.method().grpc_path(), file))
            }
        };
        respond(call, result, out);
    }

    /// Applies a changed access file, and continues the logins. Returns when the next turn is due.
    pub(super) fn turn(&mut self, service: &mut Service, out: &mut TurnOutput) -> Instant {
        let Some(access) = &mut self.access else { return Instant::MAX };
        let mut revoked = access.reload(out.now);
        revoked.retain(|call| out.is_open(*call));
        for verdict in access.logins.advance(out.now, &access.users) {
            finish_login(verdict, service, out);
        }
        let due = access.logins.next_turn();
        for call in revoked {
            self.on_input(call, Input::Cancelled, service, out);
            // After this code, etcd's clients log in again and resume their streams. It is also true of a write that
            // has started, whose outcome is unknown.
            let message = "kv_gateway: this user has been changed or removed: log in again";
            out.finish(call, Err(Status::new(Code::UNAVAILABLE, message)));
        }
        due
    }

    /// Ends the rejected watch streams, which would otherwise delay the exit.
    pub(super) fn shut_down(&mut self, out: &mut TurnOutput) {
        for (call, _) in self.served.extract_if(.., |_, served| matches!(served, Served::RejectedWatch(..))) {
            out.finish(call, Err(Status::STOPPED));
        }
    }
}

/// The state of a gateway that has `--access`.
struct Access {
    config: AccessConfig,
    users: Users,
    file: Reloading<Vec<Entry>>,
    logins: Logins,
    /// The identity of a caller that is not a user. It has no permission for any key or lease.
    anonymous: Arc<Identity>,
    /// Every open call of a user, and some that have ended.
    calls: Vec<(CallKey, Rc<User>)>,
    /// The length of `calls` at which the ended ones are removed.
    prune_at: usize,
}

impl Access {
    fn start(config: AccessConfig, cluster: &str, wake: &Wake) -> anyhow::Result<Self> {
        let (path, name) = (config.path.clone(), cluster.to_owned());
        let file =
            Reloading::open([("--access", &config.path)], move |[text]| read_users(text, &path, &name))?;
        let (mut users, wake) = (Users::default(), Arc::clone(wake));
        users.replace(file.get().clone());
        Ok(Self {
            config,
            users,
            file,
            logins: Logins::start(move || wake()).context("cannot start a thread for --access")?,
            anonymous: users::identity(cluster, [])?,
            calls: Vec::new(),
            prune_at: PRUNE_INTERVAL,
        })
    }

    /// Limits a call to the permissions and shares of its user, or returns the error with which it must end.
    fn authorize(
        &mut self,
        call: CallKey,
        head: &mut CallHead,
        token: Option<&str>,
        out: &mut TurnOutput,
    ) -> Result<(), Status> {
        // Any token is ignored here. Go's client sends its expired one along with `Authenticate`.
        if is_public(head.method) {
            head.identity.get_or_insert_with(|| Arc::clone(&self.anonymous));
            return Ok(());
        }
        let found =
            self.find_user(head, token, out.now).and_then(|user| Ok((permissions(user, head)?, user)));
        let (identity, user) = found.map_err(|(status, reason)| {
            out.log_rejection(call, &reason);
            status
        })?;
        (head.identity, head.caller) = (Some(identity), user.caller(head.caller));
        head.common_name = Some(user.entry.name.as_str().into());
        self.calls.push((call, Rc::clone(user)));
        if self.calls.len() >= self.prune_at {
            self.calls.retain(|(call, _)| out.is_open(*call));
            self.prune_at = 2 * self.calls.len() + PRUNE_INTERVAL;
        }
        Ok(())
    }

    /// Returns the user of a call's token or, only if it has none, the user that its certificate names.
    fn find_user(&self, head: &CallHead, token: Option<&str>, now: Instant) -> Result<&Rc<User>, Rejection> {
        if let Some(token) = token {
            return self.user_of_token(token, now).map_err(|reason| (Status::INVALID_AUTH_TOKEN, reason));
        }
        let name = match (head.common_name.as_deref(), head.identity.as_deref().map(Identity::who)) {
            (Some(name), _) => name,
            (None, Some(Principal::User { name, .. })) => name,
            (None, _) => {
                return Err((
                    Status::USER_EMPTY,
                    "it has neither a token nor a named certificate".to_owned(),
                ));
            }
        };
        self.users.get(name).ok_or_else(|| {
            let reason =
                format!("its certificate names {:?}, which --access does not list", routes::shorten(name));
            (Status::PERMISSION_DENIED, reason)
        })
    }

    /// Returns the user of a token, or the reason for the log why it has none.
    fn user_of_token(&self, header: &str, now: Instant) -> Result<&Rc<User>, String> {
        let invalid = || "its token is forged, or is for a user that has been changed or removed".to_owned();
        let token = Token::parse(header).ok_or_else(invalid)?;
        let user = self.users.get(&token.name).ok_or_else(invalid)?;
        let mut tokens = user.tokens.as_ref().ok_or_else(invalid)?.borrow_mut();
        match tokens.accept(&token, now, unix_seconds(), self.config.token_ttl) {
            Ok(()) => Ok(user),
            Err(TokenError::Invalid) => Err(invalid()),
            Err(TokenError::Expired) => Err(format!("its token for the user {:?} has expired", token.name)),
        }
    }

    /// Applies a change to the file, and returns the calls of the users that it changes or removes. Some may have ended.
    fn reload(&mut self, now: Instant) -> Vec<CallKey> {
        if self.file.advance(now).is_none() {
            return Vec::new();
        }
        self.users.replace(self.file.get().clone());
        let revoked = self.calls.extract_if(.., |(_, user)| !self.users.contains(user));
        revoked.map(|(call, _)| call).collect()
    }
}

/// Parses `text`, which is the contents of the access file at `path`, and warns if its secrets are public.
fn read_users(text: &[u8], path: &Path, cluster: &str) -> anyhow::Result<Vec<Entry>> {
    let entries = users::parse(str::from_utf8(text)?, cluster)?;
    let is_public = path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0);
    if is_public && entries.iter().any(|entry| entry.hash.is_some()) {
        let path = path.display();
        log::warn!(
            "every user of this machine may read {path}, and can forge tokens with its password hashes: run \
             `chmod o-r {path}`"
        );
    }
    Ok(entries)
}

/// The error for a caller, and the reason for the log. The reason never contains a secret.
type Rejection = (Status, String);

/// Returns what `user` may do in a call. Under `--listen-tls`, the caller's certificate must allow it too.
fn permissions(user: &User, head: &CallHead) -> Result<Arc<Identity>, Rejection> {
    let denied = |why: String| (Status::PERMISSION_DENIED, format!("the user {:?} {why}", user.entry.name));
    let identity = match &head.identity {
        None => Arc::clone(&user.entry.identity),
        Some(certificate) => users::intersection(certificate, &user.entry.identity)
            .map_err(|error| denied(format!("cannot be combined with its certificate: {error}")))?,
    };
    if needs_admin(head.method) && !identity.may(&Permission::Admin) {
        return Err(denied(format!("needs `admin` for {}", head.method.grpc_path())));
    }
    Ok(identity)
}

/// Returns the host whose turns a connection's logins use: the holder of its certificate, or else its network address.
fn login_host(connection: &Connection) -> Account {
    match connection.is_authenticated() {
        true => connection.caller().client,
        false => connection.address().map_or(Account::ANONYMOUS, passwords::host_at),
    }
}

fn finish_login(Verdict { call, user, is_accepted }: Verdict, service: &Service, out: &mut TurnOutput) {
    let reason = match user.as_deref().map(|user| (&user.entry.name, &user.tokens)) {
        Some((name, Some(tokens))) if is_accepted => {
            let token = tokens.borrow().issue(name, unix_seconds());
            return respond(call, Ok(AuthenticateResponse { header: service.header(), token }.into()), out);
        }
        Some((name, Some(_))) => format!("wrong password for the user {name:?}"),
        Some((name, None)) => format!("the user {name:?} has no password_hash"),
        // The name is omitted, because it may be a password that was typed in the wrong place.
        None => "it tried to log in as a user that --access does not list".to_owned(),
    };
    out.log_rejection(call, &reason);
    out.finish(call, Err(Status::AUTH_FAILED));
}

/// Returns the response to a create request on a stream whose authentication has failed with `status`.
fn rejected_watch(status: &Status, service: &Service) -> WatchResponse {
    let code = match status.code {
        Code::UNAUTHENTICATED => "Unauthenticated",
        Code::INVALID_ARGUMENT => "InvalidArgument",
        _ => "PermissionDenied",
    };
    WatchResponse {
        header: service.header(),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: format!("rpc error: code = {code} desc = {}", status.message),
        ..WatchResponse::default()
    }
}

fn respond(call: CallKey, result: Result<Response, Status>, out: &mut TurnOutput) {
    let result = result.map(|response| out.send(call, response));
    out.finish(call, result);
}

/// Reads the wall clock, which is the only one that gateways have in common.
fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn logins_without_a_certificate_use_the_turns_of_their_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _caller = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, address) = listener.accept().unwrap();
        let connection =
            Connection::new(Instant::ZERO, 1, kvstore_net::Stream::connected(socket.into()), false);
        assert_eq!(login_host(&connection), passwords::host_at(address.ip()));
    }
}
