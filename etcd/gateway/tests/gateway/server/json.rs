//! JSON calls and pages, through a real gateway and node.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::{self, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::Gateway;

/// An HTTP/1.1 connection.
pub(super) struct Http(BufReader<TcpStream>);

impl Http {
    pub(super) fn connect(gateway: &Gateway) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Sends a request. `start` is its method and path.
    pub(super) fn send(&mut self, start: &str, host: &str, body: &str) -> Result<()> {
        let request = format!(
            "{start} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        Ok(self.0.get_mut().write_all(request.as_bytes())?)
    }

    /// Returns a response's status, and its body unless that is chunked.
    pub(super) fn receive(&mut self) -> Result<(u16, String)> {
        let status = self.line()?.split(' ').nth(1).context("no status")?.parse()?;
        let mut length = 0;
        loop {
            match self.line()?.split_once(": ") {
                Some(("Content-Length", value)) => length = value.parse()?,
                Some(_) => {}
                None => return Ok((status, self.text(length)?)),
            }
        }
    }

    pub(super) fn request(&mut self, start: &str, body: &str) -> Result<(u16, String)> {
        self.send(start, "localhost", body)?;
        self.receive()
    }

    /// Returns the message in the next chunk, or `Null` after the last.
    pub(super) fn message(&mut self) -> Result<Value> {
        let length = usize::from_str_radix(&self.line()?, 16)?;
        let chunk = self.text(length + 2)?;
        Ok(if length == 0 { Value::Null } else { serde_json::from_str(&chunk)? })
    }

    /// Waits until the metrics page has a line for which `wanted` holds.
    pub(super) fn await_metric(&mut self, name: &str, wanted: impl Fn(u64) -> bool) -> Result<()> {
        eventually(name, || {
            let (_, page) = self.request("GET /metrics", "").ok()?;
            let value = page
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
            value.filter(|value| wanted(*value)).map(drop)
        })
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.0.read_line(&mut line)? > 0, "the connection was closed");
        Ok(line.trim_end().to_owned())
    }

    fn text(&mut self, length: usize) -> Result<String> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes)?;
        Ok(String::from_utf8(bytes)?)
    }
}

#[test]
fn calls_and_streams_work_under_every_prefix() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut http = Http::connect(&gateway)?;
    let mut watch = Http::connect(&gateway)?;
    assert_eq!(watch.request("POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#)?.0, 200);
    assert_eq!(watch.message()?["result"]["created"], true);

    for (version, prefix) in (1..).zip(["v3", "v3beta", "v3alpha"]) {
        assert_eq!(
            http.request(&format!("POST /{prefix}/kv/put"), r#"{"key":"YQ==","value":"Yg=="}"#)?.0,
            200
        );
        let (_, body) = http.request(&format!("POST /{prefix}/kv/range"), r#"{"key":"YQ=="}"#)?;
        let pair = &serde_json::from_str::<Value>(&body)?["kvs"][0];
        assert_eq!(
            (&pair["value"], &pair["version"]),
            (&json!("Yg=="), &json!(version.to_string()))
        );
        assert_eq!(&watch.message()?["result"]["events"][0]["kv"], pair);
    }

    assert_eq!(http.request("POST /v3/lease/keepalive", r#"{"ID":7}"#)?.0, 200);
    let renewal = http.message()?;
    assert_eq!((&renewal["result"]["ID"], renewal["result"].get("TTL")), (&json!("7"), None));
    assert_eq!(http.message()?, Value::Null);

    let mut observer = Http::connect(&gateway)?;
    observer.send("POST /v3/election/observe", "localhost", r#"{"name":"ZQ=="}"#)?;
    assert_eq!(
        http.request("POST /v3/election/campaign", r#"{"name":"ZQ==","value":"Yg=="}"#)?.0,
        200
    );
    assert_eq!(observer.receive()?.0, 200);
    assert_eq!(observer.message()?["result"]["kv"]["value"], "Yg==");
    drop(observer);

    assert_eq!(http.request("POST /v3/kv/put", "")?.0, 400);
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for (code, expected) in [("OK", 3), ("InvalidArgument", 1), ("Unavailable", 0)] {
        let series = format!(r#"grpc_server_handled_total{{grpc_code="{code}",{put}}}"#);
        http.await_metric(&series, |count| count == expected)?;
    }
    http.await_metric(&format!("grpc_server_handling_seconds_count{{{put}}}"), |count| count == 4)?;
    http.await_metric("kv_gateway_watches", |count| count == 1)?;
    drop(watch);
    let watch = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    http.await_metric(
        &format!(r#"grpc_server_handled_total{{grpc_code="Canceled",{watch}}}"#),
        |count| count == 1,
    )?;
    http.await_metric("kv_gateway_watches", |count| count == 0)
}

#[test]
fn only_loopback_and_advertised_hosts_are_served() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start_with(&cluster, &["--advertise", "http://etcd.test:2379"])?;
    let mut http = Http::connect(&gateway)?;
    for (host, status) in [
        ("127.0.0.1:1", 200),
        ("[::1]:1", 200),
        ("ETCD.test", 200),
        ("evil.test", 403),
        ("localhost.evil.test", 403),
    ] {
        http.send("POST /v3/kv/put", host, r#"{"key":"YQ=="}"#)?;
        assert_eq!(http.receive()?.0, status, "{host}");
    }
    Ok(())
}

#[test]
fn an_oversized_request_gets_its_error_although_it_is_not_read() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start(&cluster)?;
    let (status, body) =
        Http::connect(&gateway)?.request("POST /v3/kv/put", &" ".repeat(8 << 20))?;
    assert!(
        status == 429 && body.contains("grpc: received message larger than max"),
        "{status} {body}"
    );
    Ok(())
}

#[test]
fn probes_and_calls_report_a_cluster_that_is_down() -> Result<()> {
    let (cluster, node) = setup::running(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut http = Http::connect(&gateway)?;
    let version = r#"{"etcdserver":"3.6.4","etcdcluster":"3.6.0"}"#;
    assert_eq!(http.request("GET /version", "")?, (200, version.to_owned()));
    let mut await_page = |start: &str, status: u16, body: &str| {
        eventually(start, || {
            (http.request(start, "").ok()? == (status, body.to_owned())).then_some(())
        })
    };
    await_page("GET /health", 200, r#"{"health":"true","reason":""}"#)?;
    await_page("GET /readyz", 200, "ok\n")?;

    cluster.signal(node, Signal::KILL)?;
    await_page("GET /health", 503, r#"{"health":"false","reason":"RAFT NO LEADER"}"#)?;
    assert_eq!((http.request("GET /readyz", "")?.0, http.request("GET /livez", "")?.0), (503, 200));
    let (status, body) = http.request("POST /v3/kv/range", r#"{"key":"YQ=="}"#)?;
    assert!(status == 503 && body.contains("etcdserver: no leader"), "{status} {body}");
    Ok(())
}

#[test]
fn snapshot_is_a_stream_that_ends_with_its_checksum() -> Result<()> {
    let cluster = setup::bootstrapped(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut http = Http::connect(&gateway)?;
    for body in ["{}", ""] {
        assert_eq!(http.request("POST /v3/maintenance/snapshot", body)?.0, 200);
        let mut blob_length =
            || anyhow::Ok(http.message()?["result"]["blob"].as_str().map(str::len));
        // In base64, these are 15 pages and 32 bytes.
        assert_eq!(
            [blob_length()?, blob_length()?, blob_length()?],
            [Some(81_920), Some(44), None]
        );
    }
    Ok(())
}
