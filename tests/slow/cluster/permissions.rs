//! Tests what a client may do without a certificate, or with a revoked one. `users.rs` tests the
//! user that it names.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use kvstore::client::{Client, Error, Options};
use kvstore_core::types::{ClientId, ClusterTime};
use kvstore_local_cluster::{Cluster, TIMEOUT, free_ports, list_of_others};
use kvstore_protocol::client::{KeyRange, Range, RequestBody};
use kvstore_testkit::certificates::{
    REVOCATION_LIST, certify, credential, dial_options, issue, listen_options, revoke,
};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{CALM, ChildGuard, ProcessOutput, eventually, program, run};
use kvstore_wire::MAX_CLIENT_FRAME_BYTES;
use kvstore_wire::frame::{self, FrameKind};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::http::{exchange, page};
use crate::raw;

/// Starts `nodes` nodes with TLS. Returns the cluster and the directory that holds all
/// certificates, among them those of the clients `root`, `observer` and `writer`.
pub(crate) fn secured(nodes: usize) -> Result<(Cluster, TempDir)> {
    let files = TempDir::new()?;
    certify(files.path())?;
    issue(files.path(), "observer")?;
    issue(files.path(), "writer")?;
    let mut cluster = Cluster::new(program(), nodes, |node, ports| {
        let tls = listen_options(files.path(), &format!("node-{}", node + 1));
        [list_of_others(node, ports), tls, CALM.map(str::to_owned).to_vec()].concat()
    })?;
    let since = Instant::now();
    for node in 0..nodes {
        cluster.start(node)?;
    }
    cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
    Ok((cluster, files))
}

/// Starts `kv_client view` with the observer's certificate. Returns the process and the port for
/// browsers.
pub(crate) fn view_proxy(cluster: &Cluster, files: &Path) -> Result<(ChildGuard, u16)> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command
        .args(["view", "--port", &cluster.port(0).to_string()])
        .args(dial_options(files, "observer"));
    let mut view = ChildGuard(command.stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(view.0.stdout.take().context("no stdout")?).read_line(&mut line)?;
    let port = line.trim_end().strip_suffix("/?proxy").and_then(|line| line.rsplit_once(':'));
    let (_, port) = port.with_context(|| format!("no address: {line:?}"))?;
    Ok((view, port.parse()?))
}

/// Runs `kv_client` with the certificate of `user`.
pub(crate) fn kv_as(
    cluster: &Cluster,
    files: &Path,
    user: &str,
    words: &str,
) -> Result<ProcessOutput> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &cluster.port(0).to_string(), "--timeout-ms", "20000"]);
    command.args(dial_options(files, user)).args(words.split(' '));
    run(command, b"")
}

#[test]
fn revocation_and_renewal_take_effect_without_a_restart() -> Result<()> {
    let (mut cluster, files) = secured(1)?;
    ensure!(kv_as(&cluster, files.path(), "writer", "put app/a 1")?.status == 0);
    let since = Instant::now();
    issue(files.path(), "node-1 127.0.0.1")?;
    revoke(files.path(), &["writer"])?;
    cluster.wait_for_line(0, since, |line| {
        line.contains("reloaded ") && line.ends_with("node-1.key")
    })?;
    // The node may have reloaded its certificate before the revocation list was written, so retry.
    eventually("a rejection", || {
        kv_as(&cluster, files.path(), "writer", "get app/a").ok().filter(|get| get.status != 0)
    })?;
    for words in ["put app/a 2", "view"] {
        let rejected = kv_as(&cluster, files.path(), "writer", words)?;
        ensure!(
            rejected.status == 4 && rejected.stderr.contains("this certificate was revoked"),
            "{rejected:?}"
        );
    }
    let get = kv_as(&cluster, files.path(), "root", "get app/a")?;
    ensure!(get.text() == "1\n", "{get:?}");
    Ok(())
}

#[test]
fn status_warns_while_the_revocation_list_is_unreadable() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let warning = "WARNING: node 1: cannot reload ";
    let status = |warns: bool| {
        eventually("a status", || {
            let status = kv_as(&cluster, files.path(), "observer", "status").ok()?;
            (status.text().contains(warning) == warns).then_some(())
        })
    };
    status(false)?;
    fs::remove_file(files.path().join(REVOCATION_LIST))?;
    status(true)?;
    revoke(files.path(), &[])?;
    status(false)
}

#[test]
fn client_with_a_revoked_certificate_continues_with_a_new_one() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let options = Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT);
    let client = Client::connect(options.with_tls(credential(files.path(), "writer")?))?;
    client.put("app/a", "1")?;
    revoke(files.path(), &["writer"])?;
    // Poll with reads, because a write that is in flight when the node closes the connection has an
    // unknown outcome.
    eventually("a rejection", || client.get("app/a").err())?;
    let rejected = client.put("app/a", "2");
    ensure!(matches!(rejected, Err(Error::Unauthenticated(_))), "{rejected:?}");
    issue(files.path(), "writer")?;
    client.set_tls(credential(files.path(), "writer")?);
    client.put("app/a", "3")?;
    Ok(())
}

#[test]
fn view_proxy_serves_a_browser_without_a_certificate() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let (_view, port) = view_proxy(&cluster, files.path())?;
    let ask = |path: &str| {
        exchange(port, &format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n"))
    };
    let text = ask("/?proxy")?;
    ensure!(text.starts_with("HTTP/1.1 200 ") && text.contains("/events?of="), "{text}");
    ensure!(
        ask("/metrics")?.starts_with("HTTP/1.1 404 "),
        "only what the view needs is let through"
    );

    let text = ask(&format!("/events?of={}", cluster.endpoint(0)))?;
    let place = text.lines().find_map(|line| line.strip_circumfix("Location: http://", "/events"));
    let place = place.with_context(|| format!("no redirect to the event stream: {text}"))?;
    let mut browser = TcpStream::connect(place)?;
    browser.set_read_timeout(Some(TIMEOUT))?;
    write!(browser, "GET /events HTTP/1.1\r\nHost: {place}\r\n\r\n")?;
    let mut lines = BufReader::new(browser).lines();
    let reader = format!("Access-Control-Allow-Origin: http://127.0.0.1:{port}");
    ensure!(
        lines.any(|line| line.is_ok_and(|line| line == reader)),
        "the event stream is not restricted to the view's origin"
    );
    let state =
        lines.find(|line| line.as_ref().is_ok_and(|line| line.contains("\"role\":\"leader\"")));
    ensure!(state.is_some(), "no state came");
    let mut responses = (1..100).flat_map(|other| ask(&format!("/events?of=127.0.0.1:{other}")));
    ensure!(
        responses.any(|text| text.starts_with("HTTP/1.1 503 ")),
        "the proxy opens an unlimited number of ports"
    );
    Ok(())
}

#[test]
fn http_port_of_a_tls_node_serves_metrics_without_a_certificate() -> Result<()> {
    let (mut cluster, _files) = secured(1)?;
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let mut command = cluster.command(0);
    command.args(["--http", &format!("127.0.0.1:{port}")]);
    cluster.start_as(0, command)?;
    let statuses =
        ["/livez", "/metrics", "/status", "/"].map(|path| page(port, path).map(|page| page.0));
    ensure!(matches!(statuses, [Ok(200), Ok(200), Ok(404), Ok(404)]), "{statuses:?}");
    let (status, reported) = page(cluster.port(0), "/metrics")?;
    ensure!(status == 400 && reported.contains("https"), "{status} {reported}");
    Ok(())
}

/// Sends `bytes` over TLS without a client certificate, and returns the node's response.
fn anonymous(port: u16, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-quiet", "-connect", &format!("127.0.0.1:{port}")]);
    Ok(run(command, bytes)?.stdout)
}

/// Promise: Certificates.
#[test]
fn only_probes_work_without_a_certificate() -> Result<()> {
    require_program("openssl");
    let (cluster, files) = secured(1)?;
    ensure!(kv_as(&cluster, files.path(), "root", "put secret 1234")?.status == 0);
    let port = cluster.port(0);
    let (_, table) = include_str!("../../../docs/reference/operations.md")
        .split_once("## Without a certificate")
        .context("no table")?;
    for path in ["/livez", "/readyz", "/", "/metrics", "/status", "/events"] {
        let row = table.lines().find(|row| row.contains(&format!("`{path}`"))).context(path)?;
        let status = row.rsplit('`').nth(1).context(path)?;
        let response = anonymous(port, format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let response = String::from_utf8(response)?;
        let (head, body) =
            response.split_once("\r\n\r\n").with_context(|| format!("{path}: {response:?}"))?;
        ensure!(head.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
        ensure!(body.lines().count() == 1, "{path}: {response}");
    }
    let unused = ClientId::Ephemeral { born: ClusterTime(0), nonce: 1 };
    let all = RequestBody::Range { range: Range::new(KeyRange::prefix(Bytes::new())), stale: true };
    for asked in [
        raw::request(1, all),
        raw::put(1, unused, "secret", b"stolen"),
        raw::request(1, RequestBody::Status),
    ] {
        let response = anonymous(port, &[raw::client_hello(), asked].concat())?;
        let mut response = BytesMut::from(&response[..]);
        let frame = frame::cut(&mut response, MAX_CLIENT_FRAME_BYTES)?.context("an answer")?;
        ensure!(frame.kind == FrameKind::Reject && response.is_empty(), "{frame:?}, {response:?}");
        ensure!(
            frame.payload.windows(23).any(|words| words == b"certificate is required"),
            "{frame:?}"
        );
    }
    let get = kv_as(&cluster, files.path(), "root", "get secret")?;
    ensure!(get.text() == "1234\n", "{get:?}");
    Ok(())
}
