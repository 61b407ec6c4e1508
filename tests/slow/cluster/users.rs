//! Tests users with `kvstore`, `kv_client` and the Rust client. The gateway's tests cover etcd's
//! clients.

use std::fs;
use std::io::{BufRead, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use kvstore::client::unstable::Admin;
use kvstore::client::{
    Client, Error, KeyRange, Options, Rejection, StoreError, UnknownReason, WatchOptions,
};
use kvstore::internals::replica::hash_password;
use kvstore_core::types::account::Caller;
use kvstore_core::types::{ClientId, Sequence};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::users::*;
use kvstore_protocol::client::{Operation, Outcome, RequestBody, ResponseBody, Write};
use kvstore_storage::FileDisk;
use kvstore_testkit::binary;
use kvstore_testkit::certificates::{certify, issue, listen_options};
use kvstore_testkit::setup::{CALM, ProcessOutput, eventually, kv, prepared, prepared_with, run};
use kvstore_wire::entry::Payload;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::http::exchange;
use crate::permissions::{kv_as, secured};
use crate::raw::{self, Raw};
use crate::restores::{kill, restore};

const ROOT_PASSWORD: &str = "first:root-secret";
const ROOT_TOKEN: &str = "token-secret";
/// The name of a user that may read and write the prefix `app/`, and of its role.
const APP: &str = "app";
const APP_PASSWORD: &str = "app-secret";

/// Returns the command that starts a node with a root password.
fn with_root_password(cluster: &Cluster, node: usize, password: &str) -> Result<Command> {
    let file = cluster.directory().join(format!("password-{node}"));
    fs::write(&file, format!("{password}\n"))?;
    let mut command = cluster.command(node);
    command.args(["--bcrypt-cost", "4", "--root-password-file"]).arg(file);
    Ok(command)
}

/// Restarts a node so that it resets the root password, and waits until it has.
fn reset_root_password(cluster: &mut Cluster, node: usize, password: &str) -> Result<()> {
    kill(cluster, node)?;
    let since = Instant::now();
    let mut command = with_root_password(cluster, node, password)?;
    command.arg("--reset-root-password");
    cluster.start_as(node, command)?;
    cluster
        .wait_for_line(node, since, |line| line.contains("the root password has been reset"))
        .map(drop)
}

/// Starts a cluster with a root password, and adds the user [`APP`]. The node at index 0 leads.
fn closed(nodes: usize) -> Result<Cluster> {
    let mut cluster = prepared_with(nodes, &CALM)?;
    for node in 0..nodes {
        cluster.start_as(node, with_root_password(&cluster, node, ROOT_PASSWORD)?)?;
    }
    // During a slow bootstrap, the client closes its connections to nodes that had no cluster yet.
    // If one of them had an attempt, the outcome is unknown until the key is read.
    let rejection = match cluster.client()?.put("first", "call").err() {
        Some(Error::Unknown { reason: UnknownReason::LaterRejection(error), .. }) => Some(*error),
        error => error,
    };
    assert_eq!(rejection, Some(failure(AuthError::NoUser)));
    assert_eq!(client_as(&cluster, ROOT, ROOT_PASSWORD)?.get("first")?.value, None);
    let grant = Grant { keys: KeyRange::prefix("app/"), access: Access::ReadWrite };
    for change in [
        UserChange::AddUser(APP.into(), Some(hash_password(APP_PASSWORD.as_bytes(), 4, 0)?)),
        UserChange::AddRole(APP.into()),
        UserChange::Grant(APP.into(), grant),
        UserChange::GrantRole { user: APP.into(), role: APP.into() },
    ] {
        change_users(&cluster, 0, change)?;
    }
    cluster.wait_until_whole()?;
    Ok(cluster)
}

fn call(
    cluster: &Cluster,
    node: usize,
    requester: Requester,
    body: RequestBody,
) -> Result<ResponseBody> {
    let (mut connection, _) = Raw::client(cluster.port(node))?;
    connection.send(&raw::request_as(requester, 1, body))?;
    Ok(connection.response()?.body)
}

/// Logs in as root, and makes a change. It uses the protocol directly, so that the tests know
/// root's token and the passwords' hashes.
fn change_users(cluster: &Cluster, leader: usize, change: UserChange) -> Result<()> {
    let password = Secret::new(ROOT_PASSWORD);
    let token = Secret::new(ROOT_TOKEN);
    let login = RequestBody::LogIn {
        name: ROOT.into(),
        password,
        token: token.clone(),
        caller: Caller::NONE,
    };
    let (_, hello) = Raw::client(cluster.port(leader))?;
    let client = ClientId::Ephemeral { born: hello.cluster_time, nonce: hello.index.0 };
    let operation = Operation::ChangeUsers(Box::new(change));
    let write = Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
    let root = Requester::user(Proof::Token(token));
    for (requester, body) in [(Requester::default(), login), (root, RequestBody::Write(write))] {
        assert_eq!(
            call(cluster, leader, requester, body)?,
            ResponseBody::Written { outcome: Outcome::Done, cached: false }
        );
    }
    Ok(())
}

fn client_as(cluster: &Cluster, name: &str, password: &str) -> Result<Client> {
    Ok(Client::connect(
        Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT).with_user(name, password),
    )?)
}

fn failure(error: AuthError) -> Error {
    Error::Store(StoreError::Auth(error))
}

fn denial(user: &str, permission: &str) -> Option<Error> {
    Some(Rejection::Denied.error(format!("the user {user:?} needs {permission}")))
}

/// Runs `kv_client` with `user` in its environment.
fn kv_with_variable(cluster: &Cluster, user: &str, words: &str) -> Result<ProcessOutput> {
    kv_with_input(cluster, user, words, "")
}

fn kv_with_input(cluster: &Cluster, user: &str, words: &str, input: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(binary("kv_client"));
    command.args(["--port", &cluster.port(0).to_string(), "--timeout-ms", "20000"]);
    command.env("KVSTORE_USER", user).args(words.split(' '));
    run(command, input.as_bytes())
}

#[track_caller]
fn assert_verdict(output: &ProcessOutput, error: Option<AuthError>) {
    assert_eq!(output.status == 0, error.is_none(), "{output:?}");
    let text = error.map(|error| match error {
        AuthError::DENIED => "permission denied".to_owned(),
        error => error.to_string(),
    });
    assert!(text.is_none_or(|text| output.stderr.contains(&text)), "{output:?}");
}

/// Returns the forms in which a log line or an event could contain `secret`.
fn encodings(secret: &[u8]) -> Vec<String> {
    let list = |separator, each: fn(&u8) -> String| {
        Vec::from_iter(secret.iter().map(each)).join(separator)
    };
    let mut forms = vec![
        secret.escape_ascii().to_string(),
        list("", |byte| format!("{byte:02x}")),
        list("", |byte| format!("{byte:02X}")),
        list(",", u8::to_string),
        list(", ", u8::to_string),
    ];
    // Within a longer text, the Base64 of a secret depends on its offset modulo 3.
    for rest in (0..3).map(|skipped| &secret[skipped..]) {
        let groups = &rest[..rest.len() / 3 * 3];
        forms.extend([STANDARD.encode(groups), URL_SAFE.encode(groups)]);
    }
    forms
}

/// Promise: Permissions.
#[test]
fn neither_the_trace_nor_the_event_stream_shows_data_or_secrets() -> Result<()> {
    const KEY: &str = "marker-of-a-key";
    const VALUE: &str = "marker-of-a-value";
    const WRITE: &str = "read a client's write request";
    let since = Instant::now();
    // The warning about a slow call names its key, at every log level.
    let mut cluster = prepared_with(3, &[&CALM[..], &["--slow-call-ms", "0"]].concat())?;
    for node in 0..3 {
        let mut command = with_root_password(&cluster, node, ROOT_PASSWORD)?;
        command.env("RUST_LOG", "trace");
        cluster.start_as(node, command)?;
    }
    let client = client_as(&cluster, ROOT, ROOT_PASSWORD)?;
    client.get(KEY)?;
    let login = STANDARD.encode(format!("{ROOT}:{ROOT_PASSWORD}"));
    let request = format!("GET / HTTP/1.0\r\nAuthorization: Basic {login}\r\n\r\n");
    let view = exchange(cluster.port(0), &request)?;
    let ticket = view.split_once("const ticket = \"").and_then(|(_, rest)| rest.split('"').next());
    let ticket = ticket.context("the view has no ticket")?;
    let stream = TcpStream::connect(cluster.endpoint(0))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(&stream, "GET /events?ticket={ticket} HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let mut stream = BufReader::new(stream);
    let mut events = String::new();
    let mut read_until = |marker: &str| {
        let (start, deadline) = (events.len(), Instant::now() + TIMEOUT);
        while !events[start..].contains(marker) {
            ensure!(stream.read_line(&mut events)? > 0 && Instant::now() < deadline, "no {marker}");
        }
        Ok(())
    };
    read_until("event: state")?;

    // Awaiting each request's turn keeps the later ones from displacing it.
    client.put(KEY, VALUE)?;
    read_until(WRITE)?;
    client.get(KEY)?;
    read_until("read a client's get request")?;
    change_users(&cluster, 0, UserChange::AddRole(APP.into()))?;
    read_until(WRITE)?;
    for node in 0..3 {
        cluster.signal(node, Signal::TERM)?;
        cluster.wait_for_exit(node)?;
    }
    let trace: String =
        cluster.lines_since(since, |_| true).into_iter().map(|line| line.text + "\n").collect();
    for expected in [WRITE, "read AppendEntries from node 1", "the sync finished after"] {
        ensure!(trace.contains(expected), "the trace lacks {expected}");
    }

    let log = kvstore_storage::inspect(&mut FileDisk::open(&cluster.data(0))?).recovered;
    let secret = log.context("no log")?.entries.iter().find_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => configuration.secret,
        _ => None,
    });
    let secret = secret.context("the cluster has no secret")?.0;
    let texts = [KEY, VALUE, ROOT_PASSWORD, ROOT_TOKEN, ticket].map(str::as_bytes);
    for form in texts.into_iter().chain([&secret[..]]).flat_map(encodings) {
        assert_eq!(trace.lines().chain(events.lines()).find(|line| line.contains(&form)), None);
    }
    Ok(())
}

#[test]
fn each_command_runs_as_its_user_and_no_secret_is_logged_or_stored() -> Result<()> {
    let since = Instant::now();
    let mut cluster = closed(1)?;
    let app = format!("{APP}:{APP_PASSWORD}");
    let root = format!("{ROOT}:{ROOT_PASSWORD}");
    for words in ["status", "member list"] {
        assert_verdict(&kv(&cluster, 0, words)?, None);
    }
    for words in
        ["put app/a 1", "get app/a", "get app/a --stale", "scan app/", "lock app/job -- true"]
    {
        assert_verdict(&kv_with_variable(&cluster, "", words)?, Some(AuthError::NoUser));
        assert_verdict(&kv_with_variable(&cluster, &app, words)?, None);
    }
    let backup = format!("backup {}", cluster.directory().join("backup").display());
    for words in [
        "put a 1",
        "scan",
        "lock job -- true",
        "snapshot",
        &backup,
        "bench --clients 2 --seconds 1",
    ] {
        assert_verdict(&kv_with_variable(&cluster, &app, words)?, Some(AuthError::DENIED));
        // The flag overrides the variable.
        assert_verdict(&kv_with_variable(&cluster, &app, &format!("--user {root} {words}"))?, None);
    }
    let (name, password) = app.split_once(':').expect("a name and a password");
    let mut get = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    get.env_clear().env("ETCDCTL_ENDPOINTS", cluster.endpoint(0)).args(["get", "app/a"]);
    get.env("ETCDCTL_USER", name).env("ETCDCTL_PASSWORD", password);
    assert_verdict(&run(get, b"")?, None);
    assert_verdict(
        &kv(&cluster, 0, "--user app:wrong-secret get app/a")?,
        Some(AuthError::WrongPassword),
    );

    kill(&mut cluster, 0)?;
    ensure!(
        cluster.lines_since(since, |line| line.contains("-secret")).is_empty(),
        "the log shows a secret"
    );
    let mut search = Command::new("grep");
    search.args(["-r", "-e", "-secret"]).arg(cluster.data(0));
    let found = run(search, b"")?;
    ensure!(found.status == 1, "{found:?}");
    Ok(())
}

/// Promise: Permissions.
#[test]
fn watch_and_lease_outlast_a_failover_and_a_new_login_but_not_a_revocation() -> Result<()> {
    let mut cluster = closed(3)?;
    let app = client_as(&cluster, APP, APP_PASSWORD)?;
    let root = client_as(&cluster, ROOT, ROOT_PASSWORD)?;
    let lease = app.lease(Duration::from_secs(4))?;
    app.put_with_lease("app/leased", "", lease.id())?;
    let mut watcher = app.watch(KeyRange::prefix("app/"), WatchOptions::default())?;
    let mut check_event = |key: &str| -> Result<()> {
        root.put(key, "")?;
        assert_eq!(watcher.next_timeout(TIMEOUT)?.context("no event")?.events[0].pair.key, key);
        Ok(())
    };
    check_event("app/first")?;
    kill(&mut cluster, 0)?;
    check_event("app/after the failover")?;

    // Another salt gives the same password another hash, which ends the token.
    let leader = cluster.status(1)?.leader.context("no leader")?.0 as usize - 1;
    let hash = hash_password(APP_PASSWORD.as_bytes(), 4, 1)?;
    change_users(&cluster, leader, UserChange::SetPassword(APP.into(), hash))?;
    check_event("app/after the new login")?;
    let deadline = lease.deadline();
    eventually("a renewal with the new token", || {
        (lease.deadline() > deadline + Duration::from_millis(100)).then_some(())
    })?;

    change_users(&cluster, leader, UserChange::DeleteRole(APP.into()))?;
    root.put("app/after the revocation", "")?;
    assert_eq!(
        watcher.next_timeout(TIMEOUT).err(),
        denial(APP, r#"read permission for the prefix "app/""#)
    );
    let permission = format!("write permission for all keys of lease {}", lease.id());
    assert_eq!(app.renew_lease(lease.id()).err(), denial(APP, &permission));
    Ok(())
}

#[test]
fn idle_client_logs_in_again_after_its_token_has_expired() -> Result<()> {
    let mut cluster = prepared_with(1, &["--auth-token-ttl", "1"])?;
    cluster.start_as(0, with_root_password(&cluster, 0, ROOT_PASSWORD)?)?;
    let client = client_as(&cluster, ROOT, ROOT_PASSWORD)?;
    let mut last = client.put("a", "1")?;
    // Each use renews the token, so the client has to idle. A put that is rejected and retried has
    // two attempts.
    eventually("a put with an expired token", || {
        std::thread::sleep(Duration::from_millis(2500));
        let next = client.put("a", "2").unwrap();
        assert_eq!(next.revision, last.revision.next());
        last = next;
        (last.attempts > 1).then_some(())
    })?;
    Ok(())
}

/// Restarts the only node of [`closed`] with TLS. Returns the certificates, among them those of
/// `root`, [`APP`] and `unknown`, which is no user.
fn closed_with_tls(names_users: bool) -> Result<(Cluster, TempDir)> {
    let mut cluster = closed(1)?;
    let files = TempDir::new()?;
    certify(files.path())?;
    issue(files.path(), APP)?;
    issue(files.path(), "unknown")?;
    kill(&mut cluster, 0)?;
    let mut options = listen_options(files.path(), "node-1");
    options.retain(|option| names_users || option != "--client-cert-auth");
    let mut command = cluster.command(0);
    command.args(options).arg("--join");
    cluster.start_as(0, command)?;
    Ok((cluster, files))
}

/// Promise: Permissions.
#[test]
fn each_command_needs_the_permission_of_the_user_in_the_certificate() -> Result<()> {
    let (cluster, files) = closed_with_tls(true)?;
    let backup = format!("backup {} --force", files.path().join("backup").display());
    // A member's certificate names a user like any other.
    let holders = ["root", APP, "unknown", "node-1"];
    // Each command, and how many of the holders may run it. Root goes first, so that there is data
    // to leak.
    for (words, allowed) in [
        ("put app/a 1", 2),
        ("status", 4),
        ("get app/a", 2),
        ("get app/a --stale", 2),
        ("scan app/", 2),
        ("cas app/a 1 1", 2),
        ("put apple 1", 1),
        ("get apple", 1),
        ("scan", 1),
        ("delete apple", 1),
        ("transfer 1", 1),
        ("session list", 1),
        ("member add 2 --address 127.0.0.1:15002", 1),
        ("member promote 2", 1),
        ("member replace 2 3 --address 127.0.0.1:15003", 1),
        ("member remove 3", 1),
        ("snapshot", 1),
        (&backup, 1),
    ] {
        for (place, holder) in holders.iter().enumerate() {
            let ended = kv_as(&cluster, files.path(), holder, words)?;
            let denial = format!("permission denied: the user {holder:?} needs");
            let is_denied = ended.stdout.is_empty() && ended.stderr.contains(&denial);
            ensure!(
                if place < allowed { ended.status == 0 } else { is_denied },
                "{holder}: {words}: {ended:?}"
            );
        }
    }
    let kv = |holder, words: &str| kv_as(&cluster, files.path(), holder, words);
    assert_verdict(&kv("unknown", &format!("--user root:{ROOT_PASSWORD} scan"))?, None);
    assert_verdict(&kv("root", "--user root:wrong scan")?, Some(AuthError::WrongPassword));
    Ok(())
}

#[test]
fn history_logs_in_although_it_needs_no_user() -> Result<()> {
    let cluster = closed(1)?;
    cluster.client()?.history()?;
    client_as(&cluster, ROOT, ROOT_PASSWORD)?.history()?;
    let wrong = client_as(&cluster, ROOT, "wrong")?;
    assert_eq!(wrong.history().err(), Some(failure(AuthError::WrongPassword)));
    wrong.status()?;
    Ok(())
}

#[test]
fn common_name_is_no_user_without_client_cert_auth() -> Result<()> {
    let (cluster, files) = closed_with_tls(false)?;
    let kv = |words: &str| kv_as(&cluster, files.path(), "root", words);
    assert_verdict(&kv("put app/a 1")?, Some(AuthError::DENIED));
    assert_verdict(&kv("history")?, None);
    assert_verdict(&kv(&format!("--user {APP}:{APP_PASSWORD} put app/a 1"))?, None);
    Ok(())
}

/// Promise: Permissions.
#[test]
fn session_and_lease_of_another_user_cannot_be_used_and_leak_nothing() -> Result<()> {
    let (cluster, files) = closed_with_tls(true)?;
    let kv = |holder, words: &str| kv_as(&cluster, files.path(), holder, words);
    kv("root", "put secret 1234 --ttl 1h")?;
    let pair = kv("root", "--json get secret")?.json();
    let lease = pair["lease"].as_str().context("no lease")?;
    let named = "--client-id job --seq 1 cas secret 0 1";
    let first = kv("root", named)?;
    ensure!(first.status == 1 && first.text().contains("1234"), "{first:?}");
    for words in [
        named,
        "--client-id job --seq 1 put app/a 1",
        &format!("lease revoke {lease}"),
        &format!("put app/a 1 --lease {lease}"),
    ] {
        let denied = kv(APP, words)?;
        assert_verdict(&denied, Some(AuthError::DENIED));
        ensure!(!denied.text().contains("1234") && !denied.stderr.contains("1234"), "{denied:?}");
    }
    assert_verdict(&kv(APP, "--client-id app/job --seq 1 put app/a 1")?, None);
    ensure!(kv("root", "get secret")?.text() == "1234\n");
    Ok(())
}

/// Promise: Permissions.
#[test]
fn connection_without_a_certificate_cannot_claim_a_name() -> Result<()> {
    let claim = Requester::user(Proof::Certificate(ROOT.into()));
    assert_eq!(
        call(&closed(1)?, 0, claim, RequestBody::ListLeases)?.without_explanation(),
        Some(ResponseBody::Error(AuthError::DENIED.into()))
    );
    Ok(())
}

#[test]
fn follower_resets_the_root_password_and_keeps_the_other_users() -> Result<()> {
    let mut cluster = closed(3)?;
    let old = client_as(&cluster, ROOT, ROOT_PASSWORD)?;
    old.put("a", "1")?;
    reset_root_password(&mut cluster, 2, "new")?;
    assert_eq!(old.get("a").err(), Some(failure(AuthError::WrongPassword)));
    client_as(&cluster, ROOT, "new")?.get("a")?;
    client_as(&cluster, APP, APP_PASSWORD)?.get("app/a")?;
    Ok(())
}

#[test]
fn node_with_a_root_password_exits_if_its_open_cluster_has_users_but_no_root() -> Result<()> {
    let mut cluster = prepared(1)?;
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    let born = Raw::client(cluster.port(0))?.1.cluster_time;
    let client = ClientId::Ephemeral { born, nonce: 1 };
    let operation = Operation::ChangeUsers(Box::new(UserChange::AddUser(APP.into(), None)));
    let write = Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
    call(&cluster, 0, Requester::default(), RequestBody::Write(write))?;
    kill(&mut cluster, 0)?;
    check_exit_for_the_root_password(&cluster)
}

#[test]
fn node_with_a_root_password_does_not_restart_once_authentication_is_turned_off() -> Result<()> {
    let mut cluster = closed(1)?;
    kill(&mut cluster, 0)?;
    cluster.start(0)?;
    client_as(&cluster, ROOT, ROOT_PASSWORD)?.disable_auth()?;
    cluster.client()?.put("a", "1")?;
    kill(&mut cluster, 0)?;
    check_exit_for_the_root_password(&cluster)?;

    cluster.start(0)?;
    cluster.wait_until_whole()?;
    cluster.client()?.get("a")?;
    reset_root_password(&mut cluster, 0, "new")?;
    client_as(&cluster, ROOT, "new")?.get("a")?;
    assert_eq!(cluster.client()?.get("a").err(), Some(failure(AuthError::NoUser)));
    Ok(())
}

/// Checks that the only node exits if it starts with a root password, and names both remedies.
fn check_exit_for_the_root_password(cluster: &Cluster) -> Result<()> {
    let ended = run(with_root_password(cluster, 0, ROOT_PASSWORD)?, b"")?;
    let names_both =
        ["--reset-root-password", "remove the root password"].map(|it| ended.stderr.contains(it));
    ensure!(ended.status == 1 && names_both == [true; 2], "{ended:?}");
    Ok(())
}

#[test]
fn unusable_root_password_stops_the_start() -> Result<()> {
    let cluster = prepared(1)?;
    let with_flags = |flags: &str| {
        let mut command = cluster.command(0);
        command.args(flags.split(' '));
        command
    };
    for (command, message) in [
        (with_root_password(&cluster, 0, "")?, "1 to 72 bytes"),
        (with_flags("--root-password-file missing"), "cannot read --root-password-file missing"),
        (with_flags("--reset-root-password"), "add --root-password-file"),
        (with_flags("--bcrypt-cost 3"), "use 4 to 31"),
    ] {
        let output = run(command, b"")?;
        ensure!(output.status != 0 && output.stderr.contains(message), "{output:?}");
    }
    Ok(())
}

/// Promise: Authentication stays on.
#[test]
fn cluster_that_is_restored_from_a_backup_or_a_directory_stays_closed() -> Result<()> {
    let mut old = closed(1)?;
    client_as(&old, APP, APP_PASSWORD)?.put("app/a", "1")?;
    let backup = old.directory().join("backup");
    assert_verdict(
        &kv(&old, 0, &format!("--user root:{ROOT_PASSWORD} backup {}", backup.display()))?,
        None,
    );
    kill(&mut old, 0)?;
    for source in [backup, old.data(0)] {
        let mut cluster = prepared(1)?;
        assert_verdict(&restore(&cluster, 0, &source)?, None);
        cluster.start(0)?;
        assert_eq!(cluster.client()?.get("app/a").err(), Some(failure(AuthError::NoUser)));
        let app = client_as(&cluster, APP, APP_PASSWORD)?;
        assert_eq!(app.get("app/a")?.value, Some("1".into()));
        assert_eq!(app.get("a").err(), denial(APP, r#"read permission for the key "a""#));
        let with_old_token = Requester::user(Proof::Token(Secret::new(ROOT_TOKEN)));
        assert_eq!(
            call(&cluster, 0, with_old_token, RequestBody::ListLeases)?,
            ResponseBody::Error(AuthError::InvalidToken.into())
        );
    }
    Ok(())
}

#[test]
fn retried_change_of_users_is_logged_once() -> Result<()> {
    let since = Instant::now();
    let mut cluster = closed(1)?;
    let client =
        ClientId::Ephemeral { born: Raw::client(cluster.port(0))?.1.cluster_time, nonce: 0 };
    for (sequence, role) in [(1, "retried"), (1, "retried"), (2, "last")] {
        let operation = Operation::ChangeUsers(Box::new(UserChange::AddRole(role.into())));
        let sequence = Sequence(sequence);
        let write =
            Write { client: client.clone(), sequence, acknowledged: Sequence(0), operation };
        let root = Requester::user(Proof::Token(Secret::new(ROOT_TOKEN)));
        call(&cluster, 0, root, RequestBody::Write(write))?;
    }
    cluster.wait_for_line(0, since, |line| line.contains(r#"role added role="last" by="root""#))?;
    for text in [r#"role added role="retried""#, "with a node's root password"] {
        assert_eq!(cluster.lines_since(since, |line| line.contains(text)).len(), 1, "{text}");
    }
    Ok(())
}

#[test]
fn user_with_a_prefix_is_completed_by_a_repeat_and_gives_no_user_more_than_that() -> Result<()> {
    let cluster = closed(1)?;
    let root = client_as(&cluster, ROOT, ROOT_PASSWORD)?;
    let add = |name: &str, password: &str, prefix: &str| {
        root.add_user_with_prefix(name, Some(password.as_bytes()), prefix, Access::ReadWrite)
    };
    // An interrupted call has added only the user.
    root.add_user("web", Some("first".as_bytes()))?;
    assert_eq!(add("web", "second", "web/").unwrap_err().code(), "invalid");
    assert!(!add("web", "first", "web/")?.value);
    let web = client_as(&cluster, "web", "first")?;
    web.put("web/a", "1")?;
    assert_eq!(
        web.put("app/a", "1").err(),
        denial("web", r#"write permission for the key "app/a""#)
    );
    assert_eq!(web.whoami()?.value.as_deref(), Some("web"));

    root.add_role("shared")?;
    root.grant_role(APP, "shared")?;
    root.delete_user("web")?;
    for (name, password, prefix) in [
        ("new", "password", ""),
        ("new", "", "new/"),
        (ROOT, "password", "new/"),
        ("shared", "password", "new/"),
        // The role of the deleted user still has its old prefix.
        ("web", "password", "new/"),
    ] {
        assert_eq!(add(name, password, prefix).unwrap_err().code(), "invalid", "{name}");
    }
    assert_eq!(root.users()?.value, [APP, ROOT]);
    assert_eq!(root.roles()?.value, [APP, ROOT, "shared", "web"]);
    assert!(root.grants_of("shared")?.value.is_empty());

    root.add_user("certified", None)?;
    assert_eq!(add("certified", "password", "new/").unwrap_err().code(), "invalid");
    assert!(root.roles_of("certified")?.value.is_empty());
    assert_eq!(root.set_password("certified", "password").unwrap_err().code(), "invalid");
    root.set_password(ROOT, "new")?;
    client_as(&cluster, ROOT, "new")?.users()?;
    Ok(())
}

#[test]
fn commands_alone_close_a_running_cluster_and_manage_its_users() -> Result<()> {
    let mut cluster = prepared_with(1, &["--bcrypt-cost", "4"])?;
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    assert_eq!(cluster.client()?.enable_auth(None).unwrap_err().code(), "invalid");
    let (root, app) = ("root:first", "app:one");
    // Each step has a user, a command, its input, its exit status, and a part of its output.
    for (user, words, input, status, expected) in [
        ("", "user add app --prefix app/ --read-only --password-stdin", "one\n", 0, "OK"),
        ("", "user add app --prefix jobs/ --password-stdin", "two\n", 2, "another password"),
        ("", "user add app --prefix jobs/ --no-password", "", 0, "if it has a password"),
        ("", "user add a\tb --prefix t/ --no-password", "", 2, "a user's name must"),
        ("", "user show a\tb", "", 2, "a user's name must"),
        ("", "user grant app a\tb", "", 2, "a role's name must"),
        ("", "user add app --prefix app/", "", 2, "role grant app app/ --prefix`"),
        ("", "user add app --prefix jobs/ --read-only", "", 2, "jobs/ --prefix --read-only`"),
        ("", "user add root --no-password", "", 0, "OK"),
        ("", "user passwd root --password-stdin", "first\n", 2, "--reset-root-password"),
        ("", "user add app --no-password --json", "", 4, r#""error":"exists""#),
        ("", "auth enable --password-stdin", "", 2, "the password is empty"),
        ("", "auth status", "", 0, "authentication is off"),
        ("", "auth enable --password-stdin", "first\n", 0, "OK"),
        ("", "auth enable --password-stdin", "second\n", 0, "no password has changed"),
        ("", "auth status", "", 0, "authentication is on"),
        (app, "whoami --json", "", 0, r#""roles":["app"]"#),
        (app, "user show app", "", 0, r#"app   read       the prefix "app/""#),
        (app, "put jobs/a 1", "", 0, "OK"),
        (app, "put app/a 1", "", 4, r#"user "app" needs write permission for the key "app/a""#),
        (app, "du jobs/ --json", "", 0, r#""lease_bytes":0"#),
        (app, "du", "", 4, "read permission for all keys"),
        (app, "user grant app root", "", 4, "needs the role root"),
        (root, "role grant app --all --read-only", "", 0, "OK"),
        (app, "du", "", 0, "jobs/"),
        (root, "role revoke app jobs/ --prefix", "", 0, "OK"),
        (app, "put jobs/a 2", "", 4, "permission denied"),
        (root, "user passwd app --password-stdin", "three", 0, "OK"),
        ("app:three", "get jobs/a", "", 0, "1"),
        (root, "user delete app", "", 0, "OK"),
        (root, "user show app", "", 1, "does not exist"),
        (root, "auth disable", "", 0, "OK"),
        ("", "role list", "", 0, "app\nroot\n"),
    ] {
        let ended = kv_with_input(&cluster, user, words, input)?;
        let output = format!("{}{}", ended.text(), ended.stderr);
        ensure!(ended.status == status && output.contains(expected), "{words}: {ended:?}");
    }
    Ok(())
}

#[test]
fn certificate_of_root_turns_authentication_on_without_any_password() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let kv = |holder, words: &str| kv_as(&cluster, files.path(), holder, words);
    assert_verdict(&kv(ROOT, "user add writer --prefix app/ --no-password")?, None);
    assert_verdict(&kv(ROOT, "auth enable")?, None);
    assert_eq!(kv(ROOT, "user list")?.text(), "root\nwriter\n");
    assert_eq!(kv("writer", "whoami")?.text(), "writer\n");
    assert_verdict(&kv("writer", "put app/a 1")?, None);
    assert_verdict(&kv("observer", "get app/a")?, Some(AuthError::DENIED));
    Ok(())
}

#[test]
fn certificate_that_names_no_user_does_not_turn_authentication_on() -> Result<()> {
    let files = TempDir::new()?;
    certify(files.path())?;
    let mut options = listen_options(files.path(), "node-1");
    options.retain(|option| option != "--client-cert-auth");
    let mut cluster = prepared_with(1, &Vec::from_iter(options.iter().map(String::as_str)))?;
    cluster.start(0)?;
    let kv = |words: &str| kv_as(&cluster, files.path(), ROOT, words);
    let refused = kv("auth enable")?;
    ensure!(refused.status == 2 && refused.stderr.contains("give a root password"), "{refused:?}");
    assert_eq!(kv("auth status")?.text(), "authentication is off\n");
    assert_eq!(kv("user list")?.text(), "");
    Ok(())
}

#[test]
fn authentication_stays_on_until_no_member_has_a_root_password() -> Result<()> {
    use kvstore_testkit::setup::{bootstrapped, eventually, kv};

    let mut cluster = bootstrapped(3)?;
    cluster.client()?.enable_auth(Some(b"secret"))?;
    let password = cluster.directory().join("password");
    std::fs::write(&password, "secret")?;
    crate::restores::kill(&mut cluster, 2)?;
    let mut command = cluster.command(2);
    command.arg("--root-password-file").arg(password);
    cluster.start_as(2, command)?;
    let as_root = |cluster: &_, words| kv(cluster, 0, &format!("--user root:secret {words}"));
    for transfer in ["transfer 3", "transfer 1"] {
        eventually("a transfer", || as_root(&cluster, transfer).ok().filter(|it| it.status == 0))?;
        let refused = as_root(&cluster, "auth disable")?;
        ensure!(refused.stderr.contains("from the settings of node 3,"), "{refused:?}");
    }
    crate::restores::kill(&mut cluster, 2)?;
    ensure!(as_root(&cluster, "auth disable")?.status != 0, "a stopped member still counts");
    cluster.start(2)?;
    eventually("the change", || {
        as_root(&cluster, "auth disable").ok().filter(|it| it.status == 0)
    })?;
    Ok(())
}

#[test]
fn prefix_of_a_new_user_needs_a_separator_and_a_useless_restriction_gets_a_note() -> Result<()> {
    use kvstore_testkit::setup::{bootstrapped, kv};

    let cluster = bootstrapped(1)?;
    for prefix in ["team1", "équipé"] {
        let refused = kv(&cluster, 0, &format!("user add team1 --no-password --prefix {prefix}"))?;
        let has_advice = refused.stderr.contains(&format!("give \"{prefix}/\""));
        ensure!(
            refused.status == 2 && has_advice && refused.stderr.contains("role grant"),
            "{refused:?}"
        );
    }
    ensure!(cluster.client()?.users()?.value.is_empty());
    ensure!(kv(&cluster, 0, "user add team1 --no-password --prefix team1/")?.status == 0);
    for (keys, has_note) in [
        ("team1/config/ --prefix", true),
        ("team1/a", true),
        ("team --prefix", false),
        ("other", false),
    ] {
        let granted = kv(&cluster, 0, &format!("role grant team1 {keys} --read-only"))?;
        let found = granted.stderr.contains("can still write");
        ensure!(granted.status == 0 && found == has_note, "{keys}: {granted:?}");
    }
    Ok(())
}
