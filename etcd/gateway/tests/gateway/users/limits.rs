//! Tests oversized input and floods, and that users share the gateway's limits.

use std::time::Duration;

use anyhow::{Context, Result};
use kv_gateway::api::{AuthenticateRequest, Code, HealthCheckRequest, HealthWatchRequest, Status};
use kvstore_protocol::client::users::MAX_USER_TABLE_BYTES;
use kvstore_testkit::setup::{CALM, bootstrapped_with};

use super::{Protected, start_nodes};
use crate::session::{Session, create_watch};

#[test]
fn invalid_name_or_password_gets_an_error_that_states_the_limit() -> Result<()> {
    let mut store = Protected::start()?;
    let name = "n".repeat(256);
    let password = "p".repeat(72);
    for (command, code, text) in [
        (format!("user add {name}n secret"), Code::INVALID_ARGUMENT, "256 bytes"),
        (format!("role add {name}n"), Code::INVALID_ARGUMENT, "256 bytes"),
        (
            "user add two\nlines --no-password".to_owned(),
            Code::INVALID_ARGUMENT,
            "control characters",
        ),
        (format!("user add user {password}p"), Code::INVALID_ARGUMENT, "72 bytes"),
        (format!("user passwd root {password}p"), Code::INVALID_ARGUMENT, "72 bytes"),
        (format!("login root {}", "p".repeat(20_000)), Code::RESOURCE_EXHAUSTED, "16384"),
    ] {
        let error = store.root.run(&command).expect_err(&command);
        assert!(error.code == code && error.message.contains(text), "{command:.30}: {error}");
    }
    store
        .root
        .run_all(&format!("role add {name}; user add {name} {password}; login {name} {password}"))
}

#[test]
fn full_table_rejects_additions_until_something_is_deleted() -> Result<()> {
    const KEY_BYTES: usize = 4_000;
    let mut store = Protected::new(start_nodes(1, &["--unsafe-no-fsync"])?, &[])?;
    let range = |number: usize| format!("{number:<03}{0} {number:<03}{0}z", "k".repeat(KEY_BYTES));
    let grant = |number| format!("role grant-permission large read {}", range(number));
    store.root.run("role add large")?;
    let too_many = MAX_USER_TABLE_BYTES / (2 * KEY_BYTES);
    let rejection =
        (0..=too_many).find_map(|number| Some((number, store.root.run(&grant(number)).err()?)));
    let (count, error) = rejection.context("the table has no limit")?;
    assert!(
        error.code == Code::RESOURCE_EXHAUSTED && error.message.contains("2097152 bytes"),
        "{error}"
    );
    assert_eq!(store.root.query("role get large")?["perm"].as_array().map(Vec::len), Some(count));
    store.root.run_all("user passwd root new; login root new; put a")?;
    store.root.run_all(&format!("role revoke-permission large {}; {}", range(0), grant(count)))
}

#[test]
fn flood_of_logins_causes_no_election_and_callers_with_tokens_overtake_it() -> Result<()> {
    // At the default cost, these 800 checks would block an event loop for many election timeouts.
    let mut store = Protected::new(bootstrapped_with(3, &CALM)?, &[])?;
    let term = store.cluster.status(0)?.term;
    let mut flood = Vec::new();
    for connection in 0..100 {
        let mut client = store.gateway.client()?;
        let mut logins = Vec::new();
        for number in 0..8 {
            let password = format!("guess-{connection}-{number}");
            let guess = AuthenticateRequest { name: "root".into(), password };
            let mut login = client.open_with(&[("grpc-timeout", "1H")])?;
            client.send(&mut login, &guess)?;
            logins.push(login);
        }
        flood.push((client, logins));
    }
    let mut watch = store.root.watch("a")?;
    let (client, logins) = &mut flood[0];
    assert_eq!(client.receive(&mut logins[0]), Err(Status::AUTH_FAILED));
    store.root.run_all("lease grant 1 600; user add new new-secret")?;
    for _ in 0..20 {
        store.root.run_all("put a; get a; lease keep-alive 1")?;
        assert_eq!(store.root.next_events(&mut watch), Ok(1));
    }
    let (client, logins) = &mut flood[99];
    assert!(
        !client.wait_for(&mut logins[7], Duration::from_millis(10))?,
        "the flood should still be waiting"
    );
    for node in 0..3 {
        assert_eq!(store.cluster.status(node)?.term, term);
    }
    Ok(())
}

#[test]
fn login_overtakes_the_guesses_for_another_user_on_its_connection() -> Result<()> {
    let mut store = Protected::start()?;
    store.root.run("user add app secret")?;
    let mut proxy = store.gateway.client()?;
    let mut guesses = Vec::new();
    // These take 50 s in all.
    for number in 0..200 {
        let guess =
            AuthenticateRequest { name: "root".into(), password: format!("guess-{number}") };
        let mut login = proxy.open_with(&[("grpc-timeout", "1H")])?;
        proxy.send(&mut login, &guess)?;
        guesses.push(login);
    }
    proxy.call(&AuthenticateRequest { name: "app".into(), password: "secret".into() })?;
    assert!(!proxy.wait_for(&mut guesses[100], Duration::from_millis(10))?);
    Ok(())
}

#[test]
fn streams_without_a_user_do_not_keep_their_connections() -> Result<()> {
    let Protected { mut root, gateway, cluster: _cluster } =
        Protected::new(start_nodes(1, &[])?, &["--limit", "connections=4"])?;
    let mut watch = root.watch("a")?;
    let mut unauthenticated = Vec::new();
    for _ in 0..6 {
        let mut client = gateway.client()?;
        let mut rejected = client.open()?;
        let mut health = client.open()?;
        client.send(&mut rejected, &create_watch("a"))?;
        client.send(&mut health, &HealthWatchRequest::default())?;
        assert!(client.receive(&mut rejected)?.is_some() && client.receive(&mut health)?.is_some());
        unauthenticated.push((client, rejected, health));
    }
    let mut second = Session::log_in(gateway.client()?, "root")?;
    // The last two are still connected. Their activity does not make the newer connection the next
    // to close.
    for (client, ..) in &mut unauthenticated[4..] {
        client.call(&HealthCheckRequest::default())?;
    }
    Session::log_in(gateway.client()?, "root")?;
    second.run("put a")?;
    assert_eq!(root.next_events(&mut watch), Ok(1));
    Ok(())
}

#[test]
fn user_has_its_own_share_of_a_limit() -> Result<()> {
    let mut store = Protected::new(start_nodes(1, &[])?, &["--limit", "watches=32"])?;
    store.root.add_user("greedy", &["read a"])?;
    let mut held = Vec::new();
    for _ in 0..5 {
        let mut greedy = Session::log_in(store.gateway.client()?, "greedy")?;
        let mut stream = greedy.start(&create_watch("a"))?;
        while !greedy.client.receive(&mut stream)?.context("no response")?.canceled {
            greedy.client.send(&mut stream, &create_watch("a"))?;
        }
        held.push((greedy, stream));
    }
    store.gateway.wait_for_log("its share of the limit watches=32")?;
    store.user("modest", &["read a"])?.watch("a").map(drop)
}
