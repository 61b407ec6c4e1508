//! Tests the calls of the Auth service, and which callers may use each method.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_gateway::api::{AuthUserAddRequest, AuthenticateRequest, Code, Method, Status};
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::{ALLOWED, DENIED, INVALID_TOKEN, NO_USER, Protected, http, start_nodes};
use crate::certificates::{Files, words};
use crate::harness::Gateway;
use crate::security::Certificates;
use crate::session::{CHEAP_HASHES, Call, Session, create_watch};

#[test]
fn all_calls_of_the_auth_service_work_over_grpc_and_json() -> Result<()> {
    let done = || Ok(json!({}));
    let steps = [
        ("auth status", Ok(json!({"authRevision": "1"}))),
        ("login root first", Err(Status::AUTH_NOT_ENABLED)),
        ("auth enable", Err(Status::NO_ROOT_USER)),
        ("user add", Err(Status::USER_EMPTY)),
        ("user add root first", done()),
        ("user add root other", Err(Status::USER_EXISTS)),
        ("auth enable", Err(Status::NO_ROOT_ROLE)),
        ("user grant-role root root", done()),
        ("auth enable", done()),
        ("login root first", done()),
        ("auth status", Ok(json!({"enabled": true, "authRevision": "3"}))),
        ("user delete root", Err(Status::INVALID_AUTH_MANAGEMENT)),
        ("user revoke-role root root", Err(Status::INVALID_AUTH_MANAGEMENT)),
        ("role delete root", Err(Status::INVALID_AUTH_MANAGEMENT)),
        ("user add app --no-password", done()),
        ("user list", Ok(json!({"users": ["app", "root"]}))),
        ("user grant-role app editor", Err(Status::ROLE_NOT_FOUND)),
        ("role add", Err(Status::ROLE_EMPTY)),
        ("role add editor", done()),
        ("role add editor", Err(Status::ROLE_EXISTS)),
        ("role list", Ok(json!({"roles": ["editor"]}))),
        ("role grant-permission editor read b", done()),
        ("role grant-permission editor read a c", done()),
        ("role grant-permission editor write a c", done()),
        (
            "role get editor",
            Ok(json!({"perm": [
                {"permType": "WRITE", "key": "YQ==", "range_end": "Yw=="},
                {"key": "Yg=="},
            ]})),
        ),
        ("role revoke-permission editor a", Err(Status::PERMISSION_NOT_GRANTED)),
        ("role revoke-permission editor a c", done()),
        ("role get editor", Ok(json!({"perm": [{"key": "Yg=="}]}))),
        ("user grant-role app editor", done()),
        ("user get app", Ok(json!({"roles": ["editor"]}))),
        ("user revoke-role app editor", done()),
        ("user revoke-role app editor", Err(Status::ROLE_NOT_GRANTED)),
        ("user grant-role app editor", done()),
        ("role delete editor", done()),
        ("user get app", done()),
        ("user delete app", done()),
        ("user get app", Err(Status::USER_NOT_FOUND)),
        ("user passwd root second", done()),
        ("auth disable", Err(Status::INVALID_AUTH_TOKEN)),
        ("login root second", done()),
        ("login root first", Err(Status::AUTH_FAILED)),
        ("auth disable", done()),
        ("user delete root", done()),
    ];
    let methods = BTreeSet::from_iter(steps.iter().map(|(command, _)| Call::parse(command).0));
    assert!(
        methods.len() == 17
            && methods.iter().eq(Method::ALL.iter().filter(|method| method.is_auth()))
    );
    for is_json in [false, true] {
        let cluster = start_nodes(1, &[])?;
        let gateway = Gateway::start(&cluster)?;
        let mut session = Session::anonymous(gateway.client()?);
        session.json_port = is_json.then_some(gateway.port());
        for (command, expected) in &steps {
            assert_eq!(session.query(command), *expected, "{command} (JSON: {is_json})");
        }
    }
    Ok(())
}

/// Returns a valid call of `method` that concerns the keys under `a`, lease 1, or the user and the
/// role `root`.
fn sample(method: Method) -> Call {
    let name = if method.is_auth() { "root" } else { "YQ==" };
    // Each method ignores the fields of the others.
    let mut body = json!({
        "key": "YQ==", "name": name, "user": "root", "role": "root", "password": "root-secret",
        "ID": 1, "lease": 1, "keys": true, "revision": 2, "targetID": 1,
        "perm": {"key": "YQ=="},
        "compare": [{"key": "YQ=="}],
        "create_request": {"key": "YQ=="},
        "leader": {"name": "YQ==", "key": "YS8x", "rev": 2, "lease": 1},
    });
    if method == Method::LeaseGrant {
        body = json!({"TTL": 600});
    }
    Call(method, body)
}

/// Calls every method with the token of `session`, and returns those that succeed. The others must
/// fail with `error`.
fn allowed_methods(session: &mut Session, error: &Status) -> Vec<Method> {
    let token = session.token.clone();
    let is_json = session.json_port.is_some();
    let mut allowed = Vec::new();
    for &method in Method::ALL.iter().filter(|method| !is_json || !method.json_paths().is_empty()) {
        match session.send(&sample(method)) {
            Ok(_) => allowed.push(method),
            // Only `kv_etcd` serves these.
            Err(status) if method.changes_members() => assert_eq!(status.code, Code::UNIMPLEMENTED),
            // Patroni retries a renewal only after `Unavailable`, and only if the text is not
            // etcd's.
            Err(status)
                if is_json
                    && method == Method::LeaseKeepAlive
                    && *error != Status::PERMISSION_DENIED =>
            {
                assert!(
                    status.code == Code::UNAVAILABLE && !status.message.contains("etcdserver"),
                    "{status}"
                );
            }
            Err(status) => assert_eq!(status, *error, "{method:?} (JSON: {is_json})"),
        }
        session.token.clone_from(&token);
    }
    allowed
}

/// In etcd, several methods had no check (CVE-2026-33413). This test and the next cover the whole
/// method table, so a new method cannot be left open by mistake.
#[test]
fn caller_without_a_valid_token_can_use_only_the_public_methods_and_pages() -> Result<()> {
    let store = Protected::start()?;
    for (token, error) in
        [(None, Status::USER_EMPTY), (Some("forged".to_owned()), Status::INVALID_AUTH_TOKEN)]
    {
        let mut session = Session { token, ..store.anonymous()? };
        assert_eq!(
            allowed_methods(&mut session, &error),
            [Method::HealthCheck, Method::Authenticate, Method::HealthWatch]
        );
        session.json_port = Some(store.gateway.port());
        assert_eq!(
            allowed_methods(&mut session, &error),
            [Method::Authenticate, Method::MemberList]
        );
    }
    for request in ["GET /version", "GET /metrics", "GET /health", "GET /readyz"] {
        assert!(
            http(store.gateway.port(), request, "", "")?.starts_with("HTTP/1.1 200"),
            "{request}"
        );
    }
    Ok(())
}

/// Promise: Permissions.
#[test]
fn limited_user_can_use_no_method_on_the_data_of_others() -> Result<()> {
    let mut store = Protected::start()?;
    let mut user = store.user("limited", &["readwrite b c"])?;
    store.root.run_all("lease grant 1 600; lock a 1")?;
    let state = |root: &mut Session| {
        ["get \0 \0", "auth status"].map(|command| root.query(command).unwrap())
    };
    let before = state(&mut store.root);
    for json_port in [None, Some(store.gateway.port())] {
        user.json_port = json_port;
        let mut allowed = allowed_methods(&mut user, &Status::PERMISSION_DENIED);
        allowed.retain(|method| !method.is_probe());
        assert_eq!(
            allowed,
            [
                Method::LeaseGrant,
                Method::Authenticate,
                Method::MemberList,
                Method::Status,
                Method::Alarm
            ]
        );
        assert_eq!([user.run("alarm disarm"), user.run("user passwd limited new")], [DENIED; 2]);
        user.run_all("put b; get b c; watch b c; del b c; user get limited; role get limited")?;
    }
    assert_eq!(state(&mut store.root), before);
    for method in [
        Method::Snapshot,
        Method::Defragment,
        Method::Hash,
        Method::HashKv,
        Method::MoveLeader,
        Method::Compact,
    ] {
        store.root.send(&sample(method)).with_context(|| format!("{method:?} as root"))?;
    }
    Ok(())
}

#[test]
fn limited_user_cannot_find_or_renew_the_lease_of_a_foreign_lock() -> Result<()> {
    let mut store = Protected::start()?;
    let mut holder = store.user("a", &["readwrite /a/ /a0"])?;
    let mut other = store.user("b", &["readwrite /b/ /b0"])?;
    holder.run_all("lease grant 1 600; lock /a/lock 1")?;
    for command in ["lease list", "lease keep-alive 1", "lease revoke 1"] {
        assert_eq!([other.run(command), holder.run(command)], [DENIED, ALLOWED], "{command}");
    }
    Ok(())
}

/// Go's client logs in again only after such a response, and deadlocks if the stream ends instead.
#[test]
fn watch_without_a_valid_token_is_rejected_but_its_stream_stays_open() -> Result<()> {
    let store = Protected::start()?;
    let mut client = store.gateway.client()?;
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
    kill_process(store.gateway.pid(), Signal::TERM)?;
    assert_eq!(client.receive(&mut streams[0]), Err(Status::STOPPED));
    Ok(())
}

#[test]
fn common_name_is_the_user_only_without_a_token_and_through_a_gateway_that_may_state_it()
-> Result<()> {
    let files = Files::new();
    let certificates = Certificates::new()?;
    certificates.issue("bob")?;
    let cluster = certificates.start_node_with(&CHEAP_HASHES)?;
    let start = |user: &str, more: &str| {
        let listener = "--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @trusted.crt";
        let tls = certificates.dialling(user).join(" ");
        Gateway::start_with(&cluster, &words(&files.options(&format!("{listener} {tls} {more}"))))
    };
    let of_root = start("root", "--client-cert-auth")?;
    let of_bob = start("bob", "--client-cert-auth")?;
    let without_names = start("root", "")?;
    let mut root = Session::enable(files.client(&of_root, Some("alice"))?)?;
    root.add_user("alice", &["write a"])?;
    root.add_user("bob", &["write b"])?;
    let cases = [
        (&of_root, "alice", [ALLOWED, DENIED]),
        (&of_root, "rsa", [DENIED; 2]),
        (&of_root, "nameless", [NO_USER; 2]),
        (&without_names, "alice", [NO_USER; 2]),
        (&of_bob, "bob", [DENIED, ALLOWED]),
        (&of_bob, "alice", [DENIED; 2]),
    ];
    for (index, (gateway, name, expected)) in cases.into_iter().enumerate() {
        let mut session = Session::anonymous(files.client(gateway, Some(name))?);
        assert_eq!([session.run("put a"), session.run("put b")], expected, "case {index}");
        session.run("login bob bob-secret")?;
        assert_eq!([session.run("put a"), session.run("put b")], [DENIED, ALLOWED], "case {index}");
        for length in [0, 4_000] {
            session.token = Some("x".repeat(length));
            assert_eq!(session.run("put a"), INVALID_TOKEN, "case {index}");
        }
    }
    Ok(())
}

/// Pigsty makes these calls with etcdctl, and repeats them at each run while Patroni is logged in.
#[test]
fn calls_of_pigsty_work_and_can_be_repeated() -> Result<()> {
    let cluster = start_nodes(1, &[])?;
    let gateway = Gateway::start(&cluster)?;
    let mut root = Session::anonymous(gateway.client()?);
    assert!(root.query("auth status")?["enabled"].is_null());
    root.run("user add root root-secret")?;
    // After exactly this error, etcdctl creates the role.
    assert_eq!(root.run("auth enable"), Err(Status::NO_ROOT_ROLE));
    root.run_all("role add root; user grant-role root root; auth enable; login root root-secret")?;
    let grant = "role grant-permission meta readwrite /pg/meta/ /pg/meta0";
    root.run_all(&format!("role add meta; {grant}"))?;
    assert_eq!(root.run("user get meta"), Err(Status::USER_NOT_FOUND));
    root.run_all("user add meta meta-secret; user grant-role meta meta")?;
    let mut patroni = Session::log_in(gateway.client()?, "meta")?;
    let mut watch = patroni.watch("/pg/meta/leader")?;

    assert_eq!(root.query("auth status")?["enabled"], true);
    assert_eq!(root.run("role add meta"), Err(Status::ROLE_EXISTS));
    root.run_all(&format!(
        "{grant}; user get meta; user passwd meta meta-secret; user grant-role meta meta"
    ))?;
    assert_eq!(
        [patroni.run("put /pg/meta/leader"), patroni.run("put /pg/other/leader")],
        [ALLOWED, DENIED]
    );
    assert_eq!(patroni.next_events(&mut watch), Ok(1));
    Ok(())
}

/// Kamaji identifies itself and its tenants by their certificates, and removes tenants while others
/// run.
#[test]
fn calls_of_kamaji_add_and_remove_tenants() -> Result<()> {
    let files = Files::new();
    let certificates = Certificates::new()?;
    let cluster = certificates.start_node()?;
    let listener = "--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @trusted.crt \
         --client-cert-auth";
    let options = files.options(&format!("{listener} {}", certificates.dialling("root").join(" ")));
    let gateway = Gateway::start_with(&cluster, &words(&options))?;
    let connect = |name| files.client(&gateway, Some(name)).map(Session::anonymous);
    let mut root = connect("root")?;
    let mut alice = connect("alice")?;
    let mut bob = connect("bob")?;
    root.run_all(
        "user add root --no-password; role add root; user grant-role root root; auth enable; auth \
         status",
    )?;
    for name in ["alice", "bob"] {
        assert_eq!(root.run(&format!("user get {name}")), Err(Status::USER_NOT_FOUND));
        assert_eq!(root.run(&format!("role get {name}")), Err(Status::ROLE_NOT_FOUND));
        root.run_all(&format!(
            "user add {name} --no-password; role add {name}; role grant-permission {name} \
             readwrite /{name}/ /{name}0; user grant-role {name} {name}; role get {name}"
        ))?;
        assert_eq!(root.query(&format!("user get {name}"))?["roles"], json!([name]));
    }
    alice.run_all(
        "endpoint status; lease grant 1 600; put /alice/event --lease 1; watch /alice/ /alice0",
    )?;
    assert_eq!(bob.run("get /alice/event"), DENIED);
    let mut watch = bob.watch("/bob/pod")?;

    root.run_all("role delete alice; del /alice/ /alice0; user delete alice; auth status")?;
    assert_eq!([alice.run("put /alice/pod"), bob.run("put /bob/pod")], [DENIED, ALLOWED]);
    assert_eq!(bob.next_events(&mut watch), Ok(1));
    Ok(())
}

#[test]
fn user_that_is_added_with_a_hash_has_that_password_and_not_the_empty_one() -> Result<()> {
    let mut store = Protected::start()?;
    // The bcrypt hash of the password "kept", with cost 4.
    let hashed_password =
        BASE64_STANDARD.encode("$2a$04$abcdefghijklmnopqrstuuGzgBxXRI25TdVfKDIvNPwWAItXvRTIu");
    store.root.call(&AuthUserAddRequest {
        name: "old".into(),
        hashed_password,
        ..Default::default()
    })?;
    for (password, expected) in [("kept", Ok(())), ("", Err(Status::AUTH_FAILED))] {
        let login = AuthenticateRequest { name: "old".into(), password: password.into() };
        assert_eq!(store.root.call(&login).map(drop), expected);
    }
    Ok(())
}
