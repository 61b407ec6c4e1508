//! Tests where a token is valid, and what a change of its user does to open calls.

use anyhow::Result;
use kv_gateway::api::{Code, LeaseKeepAliveRequest, LockRequest, PutRequest, Status};
use kvstore_testkit::setup::{eventually, running};

use super::{ALLOWED, DENIED, INVALID_TOKEN, Protected, http, start_nodes};
use crate::certificates::words;
use crate::harness::{Gateway, kill_leader};
use crate::security::Certificates;
use crate::session::{CHEAP_HASHES, Session};

#[test]
fn token_works_in_each_header_at_any_gateway_and_after_a_failover() -> Result<()> {
    let mut store = Protected::new(running(3)?.0, &[])?;
    let user = store.user("system:node:a", &["write app/ app0"])?;
    kill_leader(&mut store.cluster)?;
    let other = Gateway::start(&store.cluster)?;
    let token = user.token.expect("the user has logged in");
    for header in ["Authorization: ", "authorization: Bearer ", "Grpc-Metadata-Token: "] {
        let put =
            |body| http(other.port(), "POST /v3/kv/put", &format!("{header}{token}\r\n"), body);
        assert!(put(r#"{"key":"YXBwL2E="}"#)?.starts_with("HTTP/1.1 200")); // app/a
        assert!(put(r#"{"key":"YQ=="}"#)?.starts_with("HTTP/1.1 403"));
    }
    for header in ["token", "authorization"] {
        other.client()?.call_with(
            &PutRequest { key: "app/a".into(), ..PutRequest::default() },
            &[(header, &token)],
        )?;
    }
    Ok(())
}

#[test]
fn wrong_password_and_forged_token_are_rejected_and_logged() -> Result<()> {
    let mut store = Protected::start()?;
    store.root.run("user add certified --no-password")?;
    let mut session = store.anonymous()?;
    for login in ["login root wrong", "login certified", "login unknown root-secret", "login"] {
        assert_eq!(session.run(login), Err(Status::AUTH_FAILED), "{login}");
    }
    store.gateway.wait_for_log("authentication failed")?;
    let token = store.root.token.clone().expect("root has logged in");
    for forged in [&token[1..], &format!("{token}0"), "root", ""] {
        session.token = Some(forged.to_owned());
        assert_eq!([session.run("get a"), session.run("put a")], [INVALID_TOKEN; 2]);
    }
    store.root.run_all("auth disable; auth enable")?;
    assert_eq!(
        store.root.run("get a"),
        INVALID_TOKEN,
        "turning authentication off ends all tokens"
    );
    Ok(())
}

/// Promise: Permissions.
#[test]
fn revocation_holds_on_every_node_and_ends_only_the_watches_that_it_forbids() -> Result<()> {
    let mut store = Protected::new(start_nodes(3, &[])?, &[])?;
    let token = store.user("user", &["read kept"])?.token;
    let gateways = (0..3)
        .map(|node| Gateway::start_for(&[store.cluster.endpoint(node)]))
        .collect::<Result<Vec<_>>>()?;
    store.root.run("role add extra")?;
    for revocation in [
        "role revoke-permission extra lost",
        "role grant-permission extra write lost",
        "user revoke-role user extra",
        "role delete extra",
    ] {
        store.root.run_all("role grant-permission extra read lost; user grant-role user extra")?;
        let mut watchers = Vec::new();
        for gateway in &gateways {
            let mut session =
                Session { token: token.clone(), ..Session::anonymous(gateway.client()?) };
            watchers.push((session.watch("lost")?, session.watch("kept")?, session));
        }
        store.root.run(revocation)?;
        for (.., session) in &mut watchers {
            assert_eq!(
                [session.run("get lost"), session.run("get kept")],
                [DENIED, ALLOWED],
                "{revocation}"
            );
        }
        store.root.run_all("put lost; put kept")?;
        for (lost, kept, session) in &mut watchers {
            let reason = session.next_events(lost).map_err(|status| status.message);
            assert_eq!(reason, Err(Status::PERMISSION_DENIED.message), "{revocation}");
            assert_eq!(session.next_events(kept), Ok(1), "{revocation}");
        }
    }
    Ok(())
}

#[test]
fn new_password_or_deletion_ends_the_tokens_and_open_calls_of_that_user() -> Result<()> {
    let mut store = Protected::start()?;
    for (name, change) in
        [("changed", "user passwd changed new"), ("removed", "user delete removed")]
    {
        let mut session = store.user(name, &["readwrite a"])?;
        let mut second = Session::log_in(store.gateway.client()?, name)?;
        let renewal = LeaseKeepAliveRequest { id: 1 };
        // A call whose request is withheld must not outlive its permission either.
        let mut withheld = session.open()?;
        let mut renewals = session.start(&renewal)?;
        let mut watch = session.watch("a")?;
        session.client.receive(&mut renewals)?;

        store.root.run_all(&format!("{change}; put a"))?;
        assert_eq!([session.run("get a"), second.run("put a")], [INVALID_TOKEN; 2]);
        let error = session.next_events(&mut watch).expect_err("the token has ended");
        assert!(
            error.code == Code::UNAVAILABLE && error.message.contains("log in again"),
            "{error}"
        );
        let client = &mut session.client;
        client.send(&mut renewals, &renewal)?;
        client.send(&mut withheld, &PutRequest { key: "a".into(), ..PutRequest::default() })?;
        assert_eq!(
            [client.receive(&mut renewals).map(drop), client.receive(&mut withheld).map(drop)],
            [INVALID_TOKEN; 2]
        );
        assert_eq!(session.run(&format!("login {name} {name}-secret")), Err(Status::AUTH_FAILED));
    }
    Ok(())
}

#[test]
fn lock_waiter_that_loses_its_permission_or_its_token_leaves_the_queue() -> Result<()> {
    let certificates = Certificates::new()?;
    let mut store = Protected::new(
        certificates.start_node_with(&CHEAP_HASHES)?,
        &words(&certificates.dialling("root")),
    )?;
    store.root.run_all("lease grant 1 600; lease grant 2 600; lock job 1")?;
    let wait_for_queue = |root: &mut Session, length: &str| {
        eventually(&format!("{length} keys of the lock"), || {
            (root.query("get job/ job0").ok()?["count"] == length).then_some(())
        })
    };
    for (name, change) in
        [("revoked", "role delete revoked"), ("changed", "user passwd changed new")]
    {
        let mut waiter = store.user(name, &["readwrite job/ job0"])?;
        let mut call = waiter.start(&LockRequest { name: "job".into(), lease: 2 })?;
        wait_for_queue(&mut store.root, "2")?;
        store.root.run(change)?;
        let error = waiter.client.receive(&mut call).expect_err("the lock is held");
        assert!(
            [Status::PERMISSION_DENIED, Status::INVALID_AUTH_TOKEN].contains(&error),
            "{change}: {error}"
        );
        wait_for_queue(&mut store.root, "1")?;
    }
    Ok(())
}

#[test]
fn turning_authentication_on_ends_the_watches_that_have_no_user() -> Result<()> {
    let cluster = start_nodes(1, &[])?;
    let gateway = Gateway::start(&cluster)?;
    let mut session = Session::anonymous(gateway.client()?);
    let mut watch = session.watch("a")?;
    Session::enable(gateway.client()?)?.run("put a")?;
    assert!(
        session
            .next_events(&mut watch)
            .is_err_and(|status| status.message.contains("log in again"))
    );
    Ok(())
}
