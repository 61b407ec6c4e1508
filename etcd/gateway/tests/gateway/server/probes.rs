//! The `--http` listener, and gRPC's health service.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::Result;
use kv_gateway::api::{
    Code, HealthCheckRequest, HealthWatchRequest, PutRequest, RangeRequest, ServingStatus, Status,
};
use kv_gateway::server::limits::MAX_PROBE_CONNECTIONS;
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_http::MAX_HEAD_BYTES;
use kvstore_local_cluster::{Cluster, Port, TIMEOUT, free_ports};
use kvstore_testkit::setup::{self, eventually};
use rustix::process::{Signal, kill_process};

use super::json::Http;
use crate::harness::Gateway;

/// Starts a gateway, and returns it with the port of its `--http` listener.
fn start(cluster: &Cluster, open_files: Option<u32>) -> Result<(Gateway, Port)> {
    let port = free_ports(1)?.remove(0);
    let options = ["--http", &format!("127.0.0.1:{}", port.number())];
    Ok((Gateway::start_with_limit(cluster, &options, open_files)?, port))
}

fn send(port: &Port, request: &str) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(("127.0.0.1", port.number()))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(request.as_bytes())?;
    Ok(socket)
}

/// Returns everything that the listener sends before it closes the connection.
fn exchange(port: &Port, request: &str) -> Result<String> {
    let mut response = String::new();
    send(port, request)?.read_to_string(&mut response)?;
    Ok(response)
}

fn get(port: &Port, path: &str) -> Result<String> {
    exchange(port, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"))
}

fn await_status(port: &Port, path: &str, status: u16) -> Result<()> {
    eventually(path, || {
        get(port, path).ok()?.starts_with(&format!("HTTP/1.1 {status} ")).then_some(())
    })
}

#[test]
fn readiness_follows_the_cluster_and_the_shutdown_and_liveness_does_not() -> Result<()> {
    use ServingStatus::{NotServing, Serving};
    let (mut cluster, node) = setup::running(1)?;
    let (mut gateway, port) = start(&cluster, None)?;
    await_status(&port, "/readyz", 200)?;
    let mut client = gateway.client()?;
    let mut watch = client.open::<HealthWatchRequest>()?;
    client.send(&mut watch, &HealthWatchRequest::default())?;
    let mut expect = |status: ServingStatus, health: &str, leader_changes: u32| {
        assert_eq!(
            client.receive(&mut watch)?.map(|response| response.status),
            Some(status as i32)
        );
        assert_eq!(client.call(&HealthCheckRequest::default())?.status, status as i32);
        let (code, has_leader) = if status == Serving { (200, 1) } else { (503, 0) };
        for path in
            ["/readyz", "/readyz/linearizable_read", "/health", "/health?serializable=false"]
        {
            assert!(get(&port, path)?.starts_with(&format!("HTTP/1.1 {code} ")), "{path}");
        }
        assert!(get(&port, "/health")?.ends_with(health));
        // These are kubeadm's liveness probes. A restart would not bring a leader back.
        for path in ["/livez", "/health?exclude=NOSPACE&serializable=true"] {
            assert!(get(&port, path)?.starts_with("HTTP/1.1 200 "), "{path}");
        }
        // These checks need no leader.
        for path in ["/readyz/serializable_read", "/readyz?exclude=linearizable_read"] {
            assert!(get(&port, path)?.starts_with("HTTP/1.1 200 "), "{path}");
        }
        let metrics = get(&port, "/metrics")?;
        assert!(metrics.contains(&format!("\netcd_server_has_leader {has_leader}\n")));
        assert!(
            metrics
                .contains(&format!("\netcd_server_leader_changes_seen_total {leader_changes}\n"))
        );
        anyhow::Ok(())
    };
    expect(Serving, r#"{"health":"true","reason":""}"#, 1)?;
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    expect(NotServing, r#"{"health":"false","reason":"RAFT NO LEADER"}"#, 1)?;
    cluster.start(node)?;
    expect(Serving, r#"{"health":"true","reason":""}"#, 2)?;

    kill_process(gateway.pid(), Signal::TERM)?;
    assert_eq!(
        client.receive(&mut watch)?.map(|response| response.status),
        Some(NotServing as i32)
    );
    assert_eq!(client.receive(&mut watch), Err(Status::STOPPED));
    drop(client);
    assert!(gateway.wait_for_exit()?.success());
    Ok(())
}

#[test]
fn health_calls_report_unknown_services_and_many_may_share_a_connection() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let mut check = |service: String| {
        client.call(&HealthCheckRequest { service }).map_err(|status| status.code)
    };
    assert_eq!(check("etcdserverpb.KV".into()), Err(Code::NOT_FOUND));
    assert_eq!(check("x".repeat(20_000)), Err(Code::RESOURCE_EXHAUSTED));
    let mut watches = Vec::new();
    for _ in 0..100 {
        let mut watch = client.open::<HealthWatchRequest>()?;
        client.send(&mut watch, &HealthWatchRequest { service: "other".into() })?;
        let status = client.receive(&mut watch)?.map(|response| response.status);
        assert_eq!(status, Some(ServingStatus::ServiceUnknown as i32));
        watches.push(watch);
    }
    client.call(&HealthCheckRequest::default())?;
    Ok(())
}

#[test]
fn nothing_but_probes_and_metrics_is_served() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let (gateway, port) = start(&cluster, None)?;
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: \
         14\r\n\r\n{\"key\":\"YQ==\"}";
    for (request, status) in [
        (put, 404),
        (&format!("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n{put}"), 200),
        ("GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        ("POST /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", 405),
        ("GET /metrics HTTP/1.1\r\nHost: rebound.example\r\n\r\n", 403),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400),
        (&"G".repeat(MAX_HEAD_BYTES), 431),
    ] {
        let response = exchange(&port, request)?;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        assert_eq!(response.matches("HTTP/1.1").count(), 1, "{response}");
    }
    assert!(
        exchange(&port, "HEAD /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")?.ends_with("\r\n\r\n")
    );

    let grpc = GrpcClient::connect(&format!("http://127.0.0.1:{}", port.number()), None);
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    assert!(!grpc.is_ok_and(|mut client| client.call(&put).is_ok()));
    assert_eq!(
        gateway.client()?.call(&RangeRequest { key: "a".into(), ..RangeRequest::default() })?.count,
        0
    );
    Ok(())
}

#[test]
fn callers_and_probes_cannot_evict_each_other() -> Result<()> {
    // Callers may use half of so few descriptors.
    const CALLERS: usize = 64;
    let (cluster, _) = setup::running(1)?;
    let (gateway, port) = start(&cluster, Some(2 * CALLERS as u32))?;
    let mut idle = Http::connect(&gateway)?;
    let watch = || {
        let mut http = Http::connect(&gateway)?;
        http.request("POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#)?;
        http.message().map(|message| (http, message))
    };
    idle.request("GET /livez", "")?;
    let watches = (1..CALLERS).map(|_| watch()).collect::<Result<Vec<_>>>()?;
    let (accepted, rejected) = watches.split_at(CALLERS / 16 * 15);
    assert!(accepted.iter().all(|(_, message)| message["result"]["created"] == true));
    assert!(rejected.iter().all(|(_, message)| {
        message["error"].to_string().contains("its share of the limit connections=")
    }));

    // Without a limit, these would use up the descriptors. With a shared limit, they would evict
    // `idle`.
    let stalled = (0..4 * MAX_PROBE_CONNECTIONS)
        .map(|_| send(&port, "GET /li"))
        .collect::<Result<Vec<_>>>()?;
    assert!(get(&port, "/metrics")?.contains(&format!("\nkv_gateway_connections {CALLERS}\n")));
    assert_eq!(idle.request("GET /livez", "")?.0, 200);
    let mut newest = &stalled[stalled.len() - 1];
    newest.write_all(b"vez HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    assert!(std::io::read_to_string(newest)?.ends_with("ok\n"));

    // One client cannot keep all connections busy, so a new one can always replace an idle one.
    assert_eq!(Http::connect(&gateway)?.request("GET /livez", "")?.0, 200);
    assert!(get(&port, "/livez")?.ends_with("ok\n"));
    Ok(())
}

#[test]
fn a_connection_without_a_request_is_closed() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let (_gateway, port) = start(&cluster, None)?;
    assert_eq!(exchange(&port, "")?, "");
    Ok(())
}
