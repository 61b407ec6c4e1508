//! Calls a gateway or etcd as a user, through gRPC or JSON.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_gateway::api::{Code, Method, Request, Rpc, Status, WatchCreateRequest, WatchRequest};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use serde_json::{Value, json};

use crate::harness::Gateway;

/// The options that make a node's password checks take about a millisecond.
pub(crate) const CHEAP_HASHES: [&str; 2] = ["--bcrypt-cost", "4"];

/// A call of any method, with its request in JSON.
#[derive(Clone, Debug)]
pub(crate) struct Call(pub(crate) Method, pub(crate) Value);

impl Call {
    /// Translates a command that resembles etcdctl's. Words that are missing at the end are empty.
    pub(crate) fn parse(command: &str) -> Self {
        let mut words = command.split(' ');
        let key = |word: &str| BASE64_STANDARD.encode(word);
        let (method, body) = match [(); 6].map(|()| words.next().unwrap_or_default()) {
            ["login", name, password, ..] => {
                (Method::Authenticate, json!({"name": name, "password": password}))
            }
            ["auth", "enable", ..] => (Method::AuthEnable, json!({})),
            ["auth", "disable", ..] => (Method::AuthDisable, json!({})),
            ["auth", "status", ..] => (Method::AuthStatus, json!({})),
            ["user", "add", name, "--no-password", ..] => {
                (Method::UserAdd, json!({"name": name, "options": {"no_password": true}}))
            }
            ["user", "add", name, password, ..] => {
                (Method::UserAdd, json!({"name": name, "password": password}))
            }
            ["user", "passwd", name, password, ..] => {
                (Method::UserChangePassword, json!({"name": name, "password": password}))
            }
            ["user", "get", name, ..] => (Method::UserGet, json!({"name": name})),
            ["user", "list", ..] => (Method::UserList, json!({})),
            ["user", "delete", name, ..] => (Method::UserDelete, json!({"name": name})),
            ["user", "grant-role", user, role, ..] => {
                (Method::UserGrantRole, json!({"user": user, "role": role}))
            }
            ["user", "revoke-role", name, role, ..] => {
                (Method::UserRevokeRole, json!({"name": name, "role": role}))
            }
            ["role", "add", name, ..] => (Method::RoleAdd, json!({"name": name})),
            ["role", "get", role, ..] => (Method::RoleGet, json!({"role": role})),
            ["role", "list", ..] => (Method::RoleList, json!({})),
            ["role", "delete", role, ..] => (Method::RoleDelete, json!({"role": role})),
            ["role", "grant-permission", name, access, start, end] => {
                let grant = json!({
                    "permType": access.to_uppercase(),
                    "key": key(start),
                    "range_end": key(end),
                });
                (Method::RoleGrantPermission, json!({"name": name, "perm": grant}))
            }
            ["role", "revoke-permission", role, start, end, _] => (
                Method::RoleRevokePermission,
                json!({"role": role, "key": key(start), "range_end": key(end)}),
            ),
            ["put", name, "--lease", id, ..] => {
                (Method::Put, json!({"key": key(name), "lease": id}))
            }
            ["put", name, value, ..] => {
                (Method::Put, json!({"key": key(name), "value": key(value)}))
            }
            ["get", start, end, ..] => {
                (Method::Range, json!({"key": key(start), "range_end": key(end)}))
            }
            ["del", start, end, ..] => {
                (Method::DeleteRange, json!({"key": key(start), "range_end": key(end)}))
            }
            ["watch", start, end, ..] => (
                Method::Watch,
                json!({"create_request": {"key": key(start), "range_end": key(end)}}),
            ),
            ["lock", name, id, ..] => (Method::Lock, json!({"name": key(name), "lease": id})),
            ["lease", "grant", id, ttl, ..] => (Method::LeaseGrant, json!({"ID": id, "TTL": ttl})),
            ["lease", "revoke", id, ..] => (Method::LeaseRevoke, json!({"ID": id})),
            ["lease", "keep-alive", id, ..] => (Method::LeaseKeepAlive, json!({"ID": id})),
            ["lease", "timetolive", id, flag, ..] => {
                (Method::LeaseTimeToLive, json!({"ID": id, "keys": flag == "--keys"}))
            }
            ["lease", "list", ..] => (Method::LeaseLeases, json!({})),
            ["member", "list", ..] => (Method::MemberList, json!({})),
            ["endpoint", "status", ..] => (Method::Status, json!({})),
            ["endpoint", "hashkv", ..] => (Method::HashKv, json!({})),
            ["alarm", "list", ..] => (Method::Alarm, json!({})),
            ["alarm", "disarm", ..] => {
                (Method::Alarm, json!({"action": "DEACTIVATE", "alarm": "NOSPACE"}))
            }
            _ => panic!("unknown command {command:?}"),
        };
        Self(method, body)
    }

    pub(crate) fn request(&self) -> Request {
        self.0.decode_json(self.1.to_string().as_bytes()).expect("the request is well-formed")
    }
}

/// A client that sends its token, if it has one, with each call.
pub(crate) struct Session {
    pub(crate) client: GrpcClient,
    pub(crate) token: Option<String>,
    /// If this is set, [`send`](Self::send) uses JSON on this plain-text port instead of gRPC.
    pub(crate) json_port: Option<u16>,
}

impl Session {
    pub(crate) fn anonymous(client: GrpcClient) -> Self {
        Self { client, token: None, json_port: None }
    }

    /// Logs in with the password `NAME-secret`.
    pub(crate) fn log_in(client: GrpcClient, name: &str) -> Result<Self> {
        let mut session = Self::anonymous(client);
        session.run(&format!("login {name} {name}-secret"))?;
        Ok(session)
    }

    /// Adds the user `root`, turns authentication on, and logs in as that user.
    pub(crate) fn enable(client: GrpcClient) -> Result<Self> {
        let mut root = Self::anonymous(client);
        root.run_all(
            "user add root root-secret; user grant-role root root; auth enable; login root \
             root-secret",
        )?;
        Ok(root)
    }

    /// Adds a user with the password `NAME-secret`, and a role of the same name with grants such as
    /// `read KEY END`.
    pub(crate) fn add_user(&mut self, name: &str, grants: &[&str]) -> Result<()> {
        self.run_all(&format!(
            "user add {name} {name}-secret; role add {name}; user grant-role {name} {name}"
        ))?;
        grants
            .iter()
            .try_for_each(|grant| self.run_all(&format!("role grant-permission {name} {grant}")))
    }

    /// Runs commands that are separated by semicolons, and requires each to succeed.
    pub(crate) fn run_all(&mut self, commands: &str) -> Result<()> {
        commands
            .split("; ")
            .try_for_each(|command| self.run(command).with_context(|| command.to_owned()))
    }

    /// Runs a [command](Call::parse), and returns only its verdict.
    pub(crate) fn run(&mut self, command: &str) -> Result<(), Status> {
        self.query(command).map(drop)
    }

    /// Runs a [command](Call::parse), and returns its response.
    pub(crate) fn query(&mut self, command: &str) -> Result<Value, Status> {
        self.send(&Call::parse(command))
    }

    /// Returns the first response of a call, without its header. A watch that is not created counts
    /// as an error. A successful login replaces the session's token, which is taken out of the
    /// response.
    pub(crate) fn send(&mut self, call: &Call) -> Result<Value, Status> {
        let mut response = match self.json_port {
            Some(port) => json_result(self.post(port, call).expect("the server responds in JSON")),
            None => self.send_grpc(call.request()),
        }?;
        let fields = response.as_object_mut().expect("a message is an object");
        fields.remove("header");
        if let Some(Value::String(token)) = fields.remove("token") {
            self.token = Some(token);
        }
        match response["cancel_reason"].as_str() {
            Some(reason) => Err(status_of_cancel_reason(reason)),
            None => Ok(response),
        }
    }

    fn send_grpc(&mut self, request: Request) -> Result<Value, Status> {
        macro_rules! call_any_of {
            ($($method:ident)*) => {
                match request { $(Request::$method(request) => Ok(json!(self.call(&request)?)),)* }
            };
        }
        call_any_of! {
            HealthCheck HealthWatch Range RangeStream Put DeleteRange Txn Compact Watch
            LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases
            Lock Unlock Campaign Proclaim Leader Observe Resign
            MemberList MemberAdd MemberPromote MemberUpdate MemberRemove
            Status Alarm MoveLeader Defragment Snapshot Hash HashKv
            Authenticate AuthStatus AuthEnable AuthDisable
            UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole
            RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission
        }
    }

    /// Returns the first JSON value of the response. HTTP/1.0 has no chunks, so a stream needs no
    /// further decoding.
    fn post(&self, port: u16, Call(method, body): &Call) -> Result<Value> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let token = self
            .token
            .as_ref()
            .map(|token| format!("Authorization: {token}\r\n"))
            .unwrap_or_default();
        let path = method.json_paths()[0];
        let body = body.to_string();
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\n{token}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes())?;
        let mut reader = BufReader::new(socket);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
        let value = serde_json::Deserializer::from_reader(reader).into_iter().next();
        value.and_then(Result::ok).with_context(|| format!("{path}: {head}"))
    }

    /// Starts a gRPC call without sending a request.
    pub(crate) fn open<R: Rpc>(&mut self) -> Result<Stream<R>, Status> {
        self.client.open_with(self.token.as_deref().map(|token| ("token", token)).as_slice())
    }

    /// Starts a gRPC call that can send more requests after `request`.
    pub(crate) fn start<R: Rpc>(&mut self, request: &R) -> Result<Stream<R>, Status> {
        let mut stream = self.open()?;
        self.client.send(&mut stream, request)?;
        Ok(stream)
    }

    /// Returns the first response of a gRPC call.
    pub(crate) fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Response, Status> {
        self.client
            .call_with(request, self.token.as_deref().map(|token| ("token", token)).as_slice())
    }

    /// Returns a gRPC stream whose watch has been created.
    pub(crate) fn watch(&mut self, key: &'static str) -> Result<Stream<WatchRequest>> {
        let mut stream = self.start(&create_watch(key))?;
        let created = self.client.receive(&mut stream)?.context("no response")?;
        assert!(created.created && !created.canceled, "{created:?}");
        Ok(stream)
    }

    /// Returns the number of events in the next response of `watch`, or the reason why it has
    /// ended.
    pub(crate) fn next_events(
        &mut self,
        watch: &mut Stream<WatchRequest>,
    ) -> Result<usize, Status> {
        let response = self.client.receive(watch)?.expect("a watch stream never ends successfully");
        if response.canceled {
            Err(status_of_cancel_reason(&response.cancel_reason))
        } else {
            Ok(response.events.len())
        }
    }
}

pub(crate) fn create_watch(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { create_request: Some(create), ..WatchRequest::default() }
}

/// Turns authentication on, and adds a user with the role `root` and the password `NAME-secret`.
pub(crate) fn enable_with_admin(cluster: &Cluster, name: &str) -> Result<()> {
    let gateway = Gateway::start(cluster)?;
    Session::enable(gateway.client()?)?
        .run_all(&format!("user add {name} {name}-secret; user grant-role {name} root"))
}

/// Unwraps the body of a unary JSON call, or a message of a JSON stream.
fn json_result(body: Value) -> Result<Value, Status> {
    let error = if body["error"].is_object() { &body["error"] } else { &body };
    match (error["code"].as_u64().or(error["grpc_code"].as_u64()), error["message"].as_str()) {
        (Some(code), Some(message)) => Err(Status::new(Code(code as u32), message.to_owned())),
        _ => Ok(body.get("result").unwrap_or(&body).clone()),
    }
}

/// Parses a status as Go prints it. Any other text gets [`Code::UNKNOWN`].
fn status_of_cancel_reason(reason: &str) -> Status {
    let parts =
        reason.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
    let (code, message) = match parts {
        Some(("InvalidArgument", message)) => (Code::INVALID_ARGUMENT, message),
        Some(("Unauthenticated", message)) => (Code::UNAUTHENTICATED, message),
        Some(("PermissionDenied", message)) => (Code::PERMISSION_DENIED, message),
        _ => (Code::UNKNOWN, reason),
    };
    Status::new(code, message.to_owned())
}
