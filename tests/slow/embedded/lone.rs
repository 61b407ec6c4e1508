//! One embedded node: its address, its directory, its limits and its waits.

use std::assert_matches;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::Command;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use anyhow::Result;
use kvstore::client::{AuthError, Client, Error, Options, StoreError};
use kvstore::{
    CertificateRequest, Condition, EmbeddedNode, Ending, NodeErrorKind, NodeOptions, NodeTls,
};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_testkit::certificates::certify;
use kvstore_testkit::setup::{eventually, prepared, run};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{failed_start, kv};

fn start(directory: &TempDir) -> Result<EmbeddedNode> {
    Ok(EmbeddedNode::start(NodeOptions::new(directory.path()))?)
}

#[test]
fn another_unix_account_is_served_only_by_an_insecure_node() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        kvstore_testkit::skip("only root can run programs under other accounts");
    }
    // The other account may be unable to enter the build directory.
    let public = TempDir::new()?;
    fs::set_permissions(&public, Permissions::from_mode(0o755))?;
    let program = public.path().join("kv_client");
    let mut copy = Command::new("cp");
    copy.arg(kvstore_testkit::binary("kv_client")).arg(&program);
    run(copy, b"")?;
    let put_at = |options| {
        let node = EmbeddedNode::start(options)?;
        node.wait_until_serving(TIMEOUT)?;
        let mut put = Command::new(&program);
        put.uid(61_002).args(["--endpoints", node.address(), "put", "colour", "blue"]);
        run(put, b"")
    };
    let options = |name| NodeOptions::new(public.path().join(name));
    let rejected = put_at(options("private"))?;
    assert!(rejected.status != 0 && rejected.stderr.contains("with_insecure"), "{rejected:?}");
    assert_eq!(put_at(options("open").with_insecure())?.status, 0);
    Ok(())
}

#[test]
fn locks_that_are_dropped_just_before_their_node_are_released() -> Result<()> {
    let directory = TempDir::new()?;
    for round in 0..4 {
        let node = start(&directory)?;
        let client =
            if round % 2 == 0 { node.client()? } else { Client::connect(node.client_options()?)? };
        assert_eq!(client.leases()?.value, []);
        let take = |number| client.try_lock(format!("job{number}"), Duration::from_secs(3_600));
        let locks = (0..20).map(take).collect::<Result<Vec<_>, _>>()?;
        drop((locks, client));
        if round == 2 {
            node.begin_shutdown();
            node.wait_until_ended()?;
        }
    }
    Ok(())
}

#[test]
fn client_reaches_its_node_although_the_advertised_name_does_not_resolve() -> Result<()> {
    let (directory, ports) = (TempDir::new()?, free_ports(1)?);
    let file = |name: &str| directory.path().join("certs").join(name);
    let issue = |host| CertificateRequest::new(file(""), "node").with_hosts([host]).issue();
    let options = NodeOptions::new(directory.path().join("data"))
        .with_members(1, [(1, format!("node.invalid:{}", ports[0].number()))])
        .with_listen_address(ports[0].address())
        .with_tls(NodeTls::new(file("ca.crt"), file("node.crt"), file("node.key")));
    let put = || anyhow::Ok(EmbeddedNode::start(options.clone())?.client()?.put("key", "value"));
    issue("node.invalid")?;
    put()??;
    issue("127.0.0.1")?;
    assert_matches!(put()?, Err(Error::Unauthenticated(_)));
    Ok(())
}

#[test]
fn healthy_node_serves_without_a_wait_and_errors_have_a_source() -> Result<()> {
    let directory = TempDir::new()?;
    let node = start(&directory)?;
    node.wait_until_serving(TIMEOUT)?;
    node.wait_until_serving(Duration::ZERO)?;
    assert!(node.metrics().contains("\nkvstore_has_leader 1\n"));
    let error = failed_start(NodeOptions::new(directory.path()), NodeErrorKind::DirectoryInUse);
    assert!(std::error::Error::source(&error).is_some() && !error.to_string().contains("--"));
    Ok(())
}

#[test]
fn node_restarts_on_another_port_with_its_data() -> Result<()> {
    let directory = TempDir::new()?;
    let mut taken = Vec::new();
    for (round, is_graceful) in [true, false, true].into_iter().enumerate() {
        let node = start(&directory)?;
        let (client, address) = (node.client()?, node.address().to_owned());
        assert_eq!(client.get_text("round")?.value, round.checked_sub(1).map(|it| it.to_string()));
        client.put("round", round.to_string())?;
        assert_eq!(kv(&node, "get round")?.text().trim(), round.to_string());
        if is_graceful {
            assert_eq!(node.shutdown()?, Ending::Stopped);
        } else {
            drop(node);
        }
        // This shows that the port is free, and makes the next start take another.
        taken.push(TcpListener::bind(address)?);
    }
    Ok(())
}

#[test]
fn node_restarts_although_an_unrelated_node_has_its_old_port() -> Result<()> {
    let (directory, other) = (TempDir::new()?, TempDir::new()?);
    let node = start(&directory)?;
    node.client()?.put("key", "mine")?;
    let same_port = NodeOptions::new(other.path()).with_listen_address(node.address());
    drop(node);
    let unrelated = EmbeddedNode::start(same_port)?;
    unrelated.client()?.put("key", "other")?;
    let node = start(&directory)?;
    assert_eq!(node.client()?.get_text("key")?.value.as_deref(), Some("mine"));
    unrelated.client()?.put("key", "still serving")?;
    Ok(())
}

#[test]
fn copy_of_a_running_node_stops_as_a_clone() -> Result<()> {
    let (directory, copy) = (TempDir::new()?, TempDir::new()?);
    let original = start(&directory)?;
    original.client()?.put("key", "value")?;
    let address = original.address().to_owned();
    original.shutdown()?;
    for file in std::fs::read_dir(&directory)?.flatten() {
        std::fs::copy(file.path(), copy.path().join(file.file_name()))?;
    }
    let original =
        EmbeddedNode::start(NodeOptions::new(directory.path()).with_listen_address(address))?;
    original.wait_until_serving(TIMEOUT)?;
    let error = start(&copy)?.wait_until_serving(TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::Unfit, "{error}");
    Ok(())
}

#[test]
fn node_does_not_start_empty_in_a_directory_of_etcd() -> Result<()> {
    let directory = TempDir::new()?;
    std::fs::create_dir(directory.path().join("member"))?;
    let error = failed_start(NodeOptions::new(directory.path()), NodeErrorKind::InvalidOptions);
    assert!(error.to_string().ends_with("choose another directory"), "{error}");
    Ok(())
}

#[test]
fn directory_in_use_and_port_in_use_are_reported() -> Result<()> {
    let (directory, other) = (TempDir::new()?, TempDir::new()?);
    let node = start(&directory)?;
    let error = failed_start(NodeOptions::new(directory.path()), NodeErrorKind::DirectoryInUse);
    assert_eq!(format!("{error:?}"), error.to_string());
    let same_port = NodeOptions::new(other.path()).with_listen_address(node.address());
    failed_start(same_port, NodeErrorKind::Address);
    // The failed starts have not unlocked the directory, or disturbed its node.
    failed_start(NodeOptions::new(directory.path()), NodeErrorKind::DirectoryInUse);
    node.client()?.put("key", "value")?;
    Ok(())
}

#[test]
fn directory_moves_to_the_program_and_back_under_a_smaller_quota() -> Result<()> {
    let mut cluster = prepared(1)?;
    let options = NodeOptions::new(cluster.data(0)).with_memory_budget(16 << 20);
    let node = EmbeddedNode::start(options.clone())?;
    node.client()?.put("first", "embedded")?;
    node.shutdown()?;

    cluster.start(0)?;
    let client = cluster.client()?;
    assert_eq!(client.get_text("first")?.value.as_deref(), Some("embedded"));
    // The quota of the small budget stays in force until the larger node has announced its own.
    for key in 0..12 {
        eventually("a larger quota", || client.put(format!("{key}"), vec![7; 1 << 20]).ok())?;
    }
    cluster.signal(0, Signal::TERM)?;
    cluster.wait_for_exit(0)?;

    let node = EmbeddedNode::start(options)?;
    let client = node.client()?;
    assert_eq!(client.get("11")?.value.map(|value| value.len()), Some(1 << 20));
    let error = eventually("the smaller quota", || client.put("more", vec![7; 1 << 20]).err())?;
    assert_matches!(error, Error::Store(StoreError::QuotaExceeded { .. }), "{error}");
    let wait_for = |condition: Condition| {
        eventually(&format!("{condition:?}"), || {
            (node.state().condition == condition).then_some(())
        })
    };
    wait_for(Condition::OutOfSpace)?;
    assert!(node.state().to_string().contains("delete keys"), "{}", node.state());
    (0..12).try_for_each(|key| client.delete(format!("{key}")).map(drop))?;
    client.put("more", "fits")?;
    wait_for(Condition::Serving)
}

#[test]
fn clients_beyond_the_limit_are_rejected() -> Result<()> {
    let directory = TempDir::new()?;
    let node = EmbeddedNode::start(NodeOptions::new(directory.path()).with_max_connections(1))?;
    let first = node.client()?;
    first.put("key", "value")?;
    let error = node.client()?.with_timeout(Duration::from_secs(1)).get("key").unwrap_err();
    assert!(error.is_transient(), "{error}");
    first.get("key")?;
    drop(first);
    node.client()?.get("key")?;
    Ok(())
}

#[test]
fn own_client_has_only_the_ordinary_permissions() -> Result<()> {
    let directory = TempDir::new()?;
    let password = tempfile::NamedTempFile::new()?;
    std::fs::write(&password, "secret\n")?;
    let options = NodeOptions::new(directory.path()).with_root_password_file(password.path());
    let node = EmbeddedNode::start(options)?;
    node.wait_until_serving(TIMEOUT)?;
    let error = node.client()?.put("key", "value").unwrap_err();
    assert_matches!(error, Error::Store(StoreError::Auth(AuthError::NoUser)), "{error}");
    Client::connect(node.client_options()?.with_user("root", "secret"))?.put("key", "value")?;
    Ok(())
}

#[test]
fn node_with_tls_serves_its_own_client_and_rejects_plain_text() -> Result<()> {
    let (directory, certificates) = (TempDir::new()?, TempDir::new()?);
    certify(certificates.path())?;
    let file = |name| certificates.path().join(name);
    let options = |key| {
        let tls = NodeTls::new(file("ca.crt"), file("node-1.crt"), file(key));
        NodeOptions::new(directory.path()).with_tls(tls)
    };
    failed_start(options("missing.key"), NodeErrorKind::InvalidOptions);
    let node = EmbeddedNode::start(options("node-1.key"))?;
    node.client()?.put("key", "value")?;
    let error = Client::connect(Options::new([node.address()]))?.get("key").unwrap_err();
    assert_matches!(error, Error::Unauthenticated(_), "{error}");
    node.shutdown()?;
    Ok(())
}

#[test]
fn node_serves_the_live_view_and_points_a_post_to_the_gateway() -> Result<()> {
    let directory = TempDir::new()?;
    let node = start(&directory)?;
    for (request, expected) in [("GET /", "<html"), ("POST /v3/kv/put", "gateway")] {
        let mut stream = TcpStream::connect(node.address())?;
        write!(stream, "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        assert!(response.contains(expected), "{response}");
    }
    Ok(())
}

#[test]
fn waits_end_with_the_node_even_if_it_never_serves() -> Result<()> {
    let (directory, ports) = (TempDir::new()?, free_ports(2)?);
    let members = (1..).zip(ports.iter().map(|port| port.address()));
    let node = EmbeddedNode::start(NodeOptions::new(directory.path()).with_members(1, members))?;
    let error = node.wait_until_serving(Duration::from_millis(50)).unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::TimedOut);
    let reason = || node.wait_until_serving(Duration::ZERO).unwrap_err().to_string();
    eventually("the reason", || {
        reason().contains(&format!("waits for the members at {}", ports[1].address())).then_some(())
    })?;

    let context = &mut Context::from_waker(Waker::noop());
    let (mut serving, mut ended) = (pin!(node.serving()), pin!(node.ended()));
    let _: &dyn Send = &(&mut serving, &mut ended);
    assert!(serving.as_mut().poll(context).is_pending());
    assert!(ended.as_mut().poll(context).is_pending());
    node.begin_shutdown();
    assert_eq!(node.wait_until_serving(TIMEOUT).unwrap_err().kind(), NodeErrorKind::Stopped);
    assert_matches!(serving.poll(context), Poll::Ready(Err(_)));
    assert_matches!(ended.poll(context), Poll::Ready(Ok(Ending::Stopped)));
    Ok(())
}
