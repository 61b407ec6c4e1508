//! Tests `--access`: logins, tokens, what each caller may do, and changes to the file.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use kv_gateway::api::{
    AuthDisableRequest, AuthStatusRequest, AuthUserListRequest, AuthenticateRequest, Code, CompactionRequest,
    DefragmentRequest, HashKvRequest, HashRequest, HealthCheckRequest, HealthWatchRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, Method, MoveLeaderRequest, PutRequest, RangeRequest, Rpc,
    SnapshotRequest, Status, WatchCreateRequest, WatchRequest,
};
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;
use testkit::grpc_client::{GrpcClient, Stream};
use testkit::setup::{bootstrapped, eventually};

use crate::certificates::{Files, words};
use crate::harness::Gateway;

const DENIED: Result<(), Status> = Err(Status::PERMISSION_DENIED);
const INVALID_TOKEN: Result<(), Status> = Err(Status::INVALID_AUTH_TOKEN);

/// An access file, which is deleted on drop.
pub(crate) struct AccessFile(TempDir);

impl AccessFile {
    pub(crate) fn new(text: &str) -> Result<Self> {
        let file = Self(TempDir::new()?);
        file.write(text)?;
        Ok(file)
    }

    pub(crate) fn path(&self) -> String {
        self.0.path().join("access.toml").display().to_string()
    }

    pub(crate) fn write(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.path(), text)?)
    }
}

/// Returns the entry of a user with the password `NAME-secret`. `fields` are its other lines.
pub(crate) fn user(name: &str, fields: &str) -> String {
    let hash = bcrypt::hash_with_salt(format!("{name}-secret"), 4, [1; 16]).expect("the cost is valid");
    format!("[[user]]\nname = '{name}'\npassword_hash = '{hash}'\n{fields}\n")
}

/// A connection that sends a token with each call.
pub(crate) struct Session {
    pub(crate) client: GrpcClient,
    pub(crate) token: String,
}

impl Session {
    /// Logs in as a [`user`].
    pub(crate) fn log_in(mut client: GrpcClient, name: &str) -> Result<Self> {
        let token = client
            .call(&AuthenticateRequest { name: name.into(), password: format!("{name}-secret") })?
            .token;
        Ok(Self { client, token })
    }

    fn start<R: Rpc>(&mut self, request: &R) -> Result<Stream<R>, Status> {
        let mut stream = self.client.open_with(&[("token", &self.token)])?;
        self.client.send(&mut stream, request)?;
        Ok(stream)
    }

    fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Response, Status> {
        let mut stream = self.start(request)?;
        Ok(self.client.receive(&mut stream)?.expect("a call that succeeds has a response"))
    }

    pub(crate) fn put(&mut self, key: &'static str) -> Result<(), Status> {
        self.call(&PutRequest { key: key.into(), ..PutRequest::default() }).map(drop)
    }

    pub(crate) fn get(&mut self, key: &'static str) -> Result<(), Status> {
        self.call(&RangeRequest { key: key.into(), ..RangeRequest::default() }).map(drop)
    }

    /// Returns a stream whose watch has been created.
    fn watch(&mut self, key: &'static str) -> Result<Stream<WatchRequest>> {
        let mut stream = self.start(&create_watch(key))?;
        let created = self.client.receive(&mut stream)?.context("no response")?;
        assert!(created.created && !created.canceled, "{created:?}");
        Ok(stream)
    }

    /// Writes `key`, and returns the number of events that `watch` then reports.
    fn events_after_put(&mut self, key: &'static str, watch: &mut Stream<WatchRequest>) -> Result<usize> {
        self.put(key)?;
        Ok(self.client.receive(watch)?.context("the watch has ended")?.events.len())
    }
}

fn create_watch(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { create_request: Some(create), ..WatchRequest::default() }
}

/// Sends an HTTP request such as `GET /health`, with these header lines, and returns the whole response.
fn http(gateway: &Gateway, request: &str, headers: &str, body: &str) -> Result<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    let request = format!("{request} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes())?;
    Ok(io::read_to_string(socket)?)
}

/// It covers the whole method table, so a new method cannot be left open by mistake.
#[test]
fn caller_without_a_valid_token_can_use_only_the_public_methods_and_pages() -> Result<()> {
    let (cluster, file) = (bootstrapped(1)?, AccessFile::new(&user("root", "admin = true"))?);
    let gateway = Gateway::start_with(&cluster, &["--access", &file.path()])?;
    for (headers, error) in
        [("", "user name is empty"), ("Authorization: cm9vdA.1.\r\n", "invalid auth token")]
    {
        let mut public = Vec::new();
        for (method, path) in
            Method::ALL.iter().filter_map(|method| Some((method, method.json_paths().first()?)))
        {
            if !http(&gateway, &format!("POST /v3/{path}"), headers, "{}")?.contains(error) {
                public.push(*method);
            }
        }
        assert_eq!(public, [Method::Authenticate, Method::AuthStatus, Method::MemberList, Method::Status]);
        for request in
            ["POST /v3/cluster/member/list", "POST /v3/maintenance/status", "GET /version", "GET /metrics"]
        {
            assert!(http(&gateway, request, headers, "")?.starts_with("HTTP/1.1 200"), "{request}");
        }
    }
    // Patroni retries a renewal only after `Unavailable`.
    let renewal = http(&gateway, "POST /v3/lease/keepalive", "Authorization: from.etcd\r\n", "{}")?;
    assert!(renewal.contains("code\":14") && !renewal.contains("etcdserver"), "{renewal}");
    assert!(http(&gateway, "POST /v3/auth/user/add", "", "{}")?.contains(&file.path()));

    let mut client = gateway.client()?;
    assert!(client.call(&AuthStatusRequest {})?.enabled);
    client.call(&HealthCheckRequest::default())?;
    assert_eq!(
        client.call(&PutRequest { key: "a".into(), ..PutRequest::default() }),
        Err(Status::USER_EMPTY)
    );
    let mut streams = [client.open()?, client.open_with(&[("token", "forged")])?];
    let reasons = [
        "InvalidArgument desc = etcdserver: user name is empty",
        "Unauthenticated desc = etcdserver: invalid auth token",
    ];
    for index in [0, 0, 1] {
        client.send(&mut streams[index], &create_watch("a"))?;
        let rejection = client.receive(&mut streams[index])?.context("the stream has ended")?;
        assert!(rejection.created && rejection.canceled && rejection.header.is_some());
        assert_eq!(
            (rejection.watch_id, rejection.cancel_reason),
            (-1, format!("rpc error: code = {}", reasons[index]))
        );
    }
    let long = AuthenticateRequest { name: "root".into(), password: "x".repeat(20_000) };
    assert_eq!(client.call(&long).map_err(|status| status.code), Err(Code::RESOURCE_EXHAUSTED));
    kill_process(gateway.pid(), Signal::TERM)?;
    assert_eq!(client.receive(&mut streams[0]), Err(Status::STOPPED));
    Ok(())
}

#[test]
fn user_can_do_only_what_the_file_permits_through_any_gateway() -> Result<()> {
    let many: Vec<_> = (0..100).map(|number| format!("/registry/resources-{number:03}/")).collect();
    let file = AccessFile::new(
        &[
            user("root", "admin = true"),
            user("system:node:a", &format!("read = {many:?}\nwrite = ['app/']")),
            "[[user]]\nname = 'certified'\nadmin = true".to_owned(),
        ]
        .concat(),
    )?;
    fs::set_permissions(file.path(), Permissions::from_mode(0o644))?;
    let cluster = bootstrapped(1)?;
    let start = || Gateway::start_with(&cluster, &["--access", &file.path()]);
    let (mut first, second) = (start()?, start()?);
    assert!(first.wait_for_log("--access does not protect the nodes")?.contains("chmod o-r"));

    let mut root = Session::log_in(first.client()?, "root")?;
    let mut node = Session { client: second.client()?, ..Session::log_in(first.client()?, "system:node:a")? };
    let shared = "/registry/resources-099/a";
    assert_eq!([node.put("app/a"), node.get("app/a"), node.get(shared)], [Ok(()), Ok(()), Ok(())]);
    assert_eq!([node.put(shared), node.put("app"), node.get("other")], [DENIED; 3]);
    assert!(node.call(&create_watch("other"))?.canceled);
    root.call(&LeaseGrantRequest { id: 1, ttl: 600 })?;
    root.call(&PutRequest { key: "other".into(), lease: 1, ..PutRequest::default() })?;
    for (session, expected) in [(&mut node, DENIED), (&mut root, Ok(()))] {
        assert_eq!(session.call(&LeaseRevokeRequest { id: 1 }).map(drop), expected);
        assert_eq!(
            session.call(&CompactionRequest { revision: 2, ..Default::default() }).map(drop),
            expected
        );
        assert_eq!(session.call(&SnapshotRequest {}).map(drop), expected);
        assert_eq!(session.call(&DefragmentRequest {}).map(drop), expected);
        assert_eq!(session.call(&HashRequest {}).map(drop), expected);
        assert_eq!(session.call(&HashKvRequest::default()).map(drop), expected);
        assert_eq!(session.call(&MoveLeaderRequest { target_id: 1 }).map(drop), expected);
        assert_eq!(session.call(&AuthUserListRequest {}).map(drop), expected);
    }
    assert_eq!(root.call(&AuthUserListRequest {})?.users, ["certified", "root", "system:node:a"]);
    assert!(root.call(&AuthDisableRequest {}).is_err_and(|status| status.message.contains(&file.path())));

    for header in ["Authorization: ", "authorization: Bearer ", "Grpc-Metadata-Token: "] {
        let put = |key| http(&first, "POST /v3/kv/put", &format!("{header}{}\r\n", node.token), key);
        assert!(put(r#"{"key":"YXBwL2E="}"#)?.starts_with("HTTP/1.1 200")); // app/a
        assert!(put(r#"{"key":"YQ=="}"#)?.starts_with("HTTP/1.1 403"));
    }

    // The names of `root` and `certified`, with the rest of another user's token.
    let rest = node.token.split_once('.').context("no name")?.1.to_owned();
    for name in ["cm9vdA", "Y2VydGlmaWVk"] {
        root.token = format!("{name}.{rest}");
        assert_eq!(root.get("app/a"), INVALID_TOKEN);
    }
    for (name, password) in [("root", "wrong-secret"), ("certified", ""), ("misplaced-secret", "root-secret")]
    {
        let login = AuthenticateRequest { name: name.into(), password: password.into() };
        assert_eq!(root.call(&login), Err(Status::AUTH_FAILED));
    }
    let log = first.wait_for_log("a user that --access does not list")?;
    assert!(
        log.contains("its token is forged") && log.contains("wrong password for the user \"root\""),
        "{log}"
    );
    assert!(!log.contains("secret") && !log.contains(&rest), "{log}");
    Ok(())
}

#[test]
fn access_file_that_is_private_or_has_no_hashes_causes_no_warning() -> Result<()> {
    let cluster = bootstrapped(1)?;
    for (text, mode) in [(user("a", ""), 0o640), ("[[user]]\nname = 'a'".to_owned(), 0o644)] {
        let file = AccessFile::new(&text)?;
        fs::set_permissions(file.path(), Permissions::from_mode(mode))?;
        let mut gateway = Gateway::start_with(&cluster, &["--access", &file.path()])?;
        assert!(!gateway.wait_for_log("--access does not protect the nodes")?.contains("chmod"));
    }
    Ok(())
}

#[test]
fn change_ends_the_tokens_and_calls_of_only_that_user_and_a_bad_file_changes_nothing() -> Result<()> {
    let [kept, changed, removed] =
        ["kept", "changed", "removed"].map(|name| user(name, "write = ['a', 'b']"));
    let (cluster, file) = (bootstrapped(1)?, AccessFile::new(&format!("{kept}{changed}{removed}"))?);
    let mut gateway = Gateway::start_with(&cluster, &["--access", &file.path()])?;
    let start = |name| -> Result<_> {
        let mut session = Session::log_in(gateway.client()?, name)?;
        let mut renewals = session.start(&LeaseKeepAliveRequest { id: 1 })?;
        session.client.receive(&mut renewals)?;
        Ok((session.watch("a")?, renewals, session))
    };
    let ended = [start("changed")?, start("removed")?];
    let (mut watch, _, mut session) = start("kept")?;
    // Enough calls for the gateway to search its records for those that have ended.
    let calls: Vec<_> =
        (0..1_100).map(|_| session.start(&RangeRequest::default())).collect::<Result<_, _>>()?;
    assert!(calls.into_iter().all(|mut call| session.client.receive(&mut call).is_err()));
    // A call whose request is withheld must not outlive its permission either.
    let ended = ended.map(|(watch, renewals, mut session)| {
        let withheld =
            session.client.open_with::<PutRequest>(&[("token", &session.token), ("grpc-timeout", "1H")]);
        session.get("a").expect("the user may read");
        (watch, renewals, withheld.expect("the connection is open"), session)
    });

    file.write(&(user("changed", "write = ['b']") + &user("kept", "write = ['b', 'a']")))?;
    for (mut watch, mut renewals, mut withheld, mut session) in ended {
        eventually("an invalid token", || (session.get("b") == INVALID_TOKEN).then_some(()))?;
        assert_eq!(session.put("a"), INVALID_TOKEN);
        let client = &mut session.client;
        let errors = [
            client.receive(&mut watch).err(),
            client.receive(&mut renewals).err(),
            client.receive(&mut withheld).err(),
        ];
        for error in errors {
            assert!(error.is_some_and(
                |error| error.code == Code::UNAVAILABLE && error.message.contains("log in again")
            ));
        }
    }
    assert!(Session::log_in(gateway.client()?, "removed").is_err());

    file.write(&format!("{changed}{removed}read = ["))?;
    gateway.wait_for_log("line 9: ")?;
    assert_eq!(session.events_after_put("a", &mut watch)?, 1);
    let mut changed = Session::log_in(gateway.client()?, "changed")?;
    assert_eq!([changed.put("a"), changed.put("b")], [DENIED, Ok(())]);
    Ok(())
}

#[test]
fn common_name_is_the_user_only_with_client_cert_auth_and_without_a_token() -> Result<()> {
    let files = Files::new();
    let file = AccessFile::new(
        &("[[user]]\nname = 'alice'\nwrite = ['a']\n".to_owned() + &user("other", "write = ['b']")),
    )?;
    let cluster = bootstrapped(1)?;
    let start = |more: &str| {
        let tls = "--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @trusted.crt";
        Gateway::start_with(
            &cluster,
            &words(&files.options(&format!("{tls} --access {} {more}", file.path()))),
        )
    };
    let (mut gateway, without_names) = (start("--client-cert-auth")?, start("")?);
    for (gateway, name, key, expected) in [
        (&gateway, "alice", "a", Ok(())),
        (&gateway, "alice", "b", DENIED),
        (&gateway, "nameless", "a", Err(Status::USER_EMPTY)),
        (&gateway, "bob", "a", DENIED),
        (&without_names, "alice", "a", Err(Status::USER_EMPTY)),
    ] {
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        assert_eq!(files.client(gateway, Some(name))?.call(&put).map(drop), expected, "{name} {key}");
    }
    gateway.wait_for_log("its certificate names \"bob\", which --access does not list")?;

    let mut other = Session::log_in(files.client(&gateway, Some("alice"))?, "other")?;
    assert_eq!([other.put("a"), other.put("b")], [DENIED, Ok(())]);
    for length in [0, 4_000] {
        other.token = "x".repeat(length);
        assert_eq!(other.put("a"), INVALID_TOKEN);
    }
    Ok(())
}

#[test]
fn unused_token_expires_but_its_streams_stay_open() -> Result<()> {
    let (cluster, file) = (bootstrapped(1)?, AccessFile::new(&user("a", "write = ['']"))?);
    let mut gateway = Gateway::start_with(&cluster, &["--access", &file.path(), "--auth-token-ttl", "2"])?;
    let mut session = Session::log_in(gateway.client()?, "a")?;
    let mut watch = session.watch("a")?;
    // Polling for the expiry would keep the token in use.
    thread::sleep(Duration::from_millis(3_100));
    assert_eq!(session.get("a"), INVALID_TOKEN);
    gateway.wait_for_log("its token for the user \"a\" has expired")?;
    // As with Go's client, the expired token accompanies the login.
    session.token =
        session.call(&AuthenticateRequest { name: "a".into(), password: "a-secret".into() })?.token;
    assert_eq!(session.events_after_put("a", &mut watch)?, 1);
    Ok(())
}

#[test]
fn streams_without_a_user_do_not_keep_their_connections() -> Result<()> {
    let (cluster, file) = (bootstrapped(1)?, AccessFile::new(&user("a", "write = ['']"))?);
    let gateway = Gateway::start_with(&cluster, &["--access", &file.path(), "--limit", "connections=4"])?;
    let mut first = Session::log_in(gateway.client()?, "a")?;
    let mut watch = first.watch("a")?;
    let mut unauthenticated = Vec::new();
    let mut add_unauthenticated = || -> Result<()> {
        let mut client = gateway.client()?;
        let (mut rejected, mut health) = (client.open()?, client.open()?);
        client.send(&mut rejected, &create_watch("a"))?;
        client.send(&mut health, &HealthWatchRequest::default())?;
        assert!(client.receive(&mut rejected)?.is_some() && client.receive(&mut health)?.is_some());
        unauthenticated.push((client, rejected, health));
        Ok(())
    };
    (0..6).try_for_each(|_| add_unauthenticated())?;
    let mut second = Session::log_in(gateway.client()?, "a")?;
    // The last two are still connected. Their activity does not make the newer connection the next to close.
    for (client, ..) in &mut unauthenticated[4..] {
        client.call(&AuthStatusRequest {})?;
    }
    Session::log_in(gateway.client()?, "a")?;
    second.put("b")?;
    assert_eq!(first.events_after_put("a", &mut watch)?, 1);
    Ok(())
}

#[test]
fn user_has_its_own_share_of_a_limit() -> Result<()> {
    let file = AccessFile::new(&(user("greedy", "read = ['']") + &user("modest", "read = ['']")))?;
    let cluster = bootstrapped(1)?;
    let gateway = Gateway::start_with(&cluster, &["--access", &file.path(), "--limit", "watches=32"])?;
    let mut held = Vec::new();
    for _ in 0..5 {
        let mut greedy = Session::log_in(gateway.client()?, "greedy")?;
        let mut stream = greedy.start(&create_watch("a"))?;
        while !greedy.client.receive(&mut stream)?.context("no response")?.canceled {
            greedy.client.send(&mut stream, &create_watch("a"))?;
        }
        held.push((greedy, stream));
    }
    Session::log_in(gateway.client()?, "modest")?.watch("a").map(drop)
}
