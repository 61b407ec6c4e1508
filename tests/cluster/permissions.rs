//! Who may do what, by their certificate: each command of `kv_client` with each right.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use kvstore::client::{Client, Error, Options};
use kvstore::local_cluster::{Cluster, TIMEOUT, free_ports, list_of_others};
use kvstore::tls::Credential;
use kvstore::types::{ClientId, ClusterTime};
use kvstore::wire::MAX_CLIENT_FRAME_BYTES;
use kvstore::wire::client::RequestBody;
use kvstore::wire::frame::{self, FrameKind};
use rustix::process::Signal;
use tempfile::TempDir;
use testkit::is_installed;
use testkit::setup::{CALM, ChildGuard, ProcessOutput, eventually, program, run};

use crate::certs::made;
use crate::http::{exchange, page};
use crate::raw;

/// Who may send a command: these, from the least to the most.
const USERS: [(&str, &str); 4] = [
    ("observer", ""),
    ("reader", " --can read:app/"),
    ("writer", " --can write:app/"),
    ("boss", " --can admin"),
];

/// So many nodes that take nobody without a certificate, and the directory with all of them.
pub(crate) fn secured(nodes: usize) -> Result<(Cluster, TempDir)> {
    let files = TempDir::new()?;
    made(files.path(), &format!("init prod{}", " 127.0.0.1".repeat(nodes)))?;
    for (name, permissions) in USERS {
        made(files.path(), &format!("user {name}{permissions}"))?;
    }
    let mut cluster = Cluster::new(program(), nodes, |node, ports| {
        let own = files.path().join(format!("certs/node-{}.pem", node + 1)).display().to_string();
        let own = ["--tls", &own].into_iter().chain(CALM).map(str::to_owned);
        list_of_others(node, ports).into_iter().chain(own).collect()
    })?;
    let since = Instant::now();
    (0..nodes).try_for_each(|node| cluster.start(node))?;
    cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
    Ok((cluster, files))
}

/// `kv_client view` as somebody who may only observe, and the port at which it lets browsers in.
pub(crate) fn view_proxy(cluster: &Cluster, files: &Path) -> Result<(ChildGuard, u16)> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command
        .args(["view", "--port", &cluster.port(0).to_string(), "--tls"])
        .arg(files.join("certs/observer.pem"));
    let mut view = ChildGuard(command.stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(view.0.stdout.take().context("no stdout")?).read_line(&mut line)?;
    let port = line.trim_end().strip_suffix("/?door").and_then(|line| line.rsplit_once(':'));
    let (_, port) = port.with_context(|| format!("no address: {line:?}"))?;
    Ok((view, port.parse()?))
}

/// `kv_client` with somebody's certificate.
pub(crate) fn kv_as(cluster: &Cluster, files: &Path, user: &str, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &cluster.port(0).to_string(), "--timeout-ms", "20000"]);
    command.env("KVSTORE_TLS", files.join(format!("certs/{user}.pem"))).args(words.split(' '));
    run(command, b"")
}

#[test]
fn each_command_is_done_for_those_who_have_the_right_and_forbidden_to_all_others() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let (reader, writer, boss) = (1, 2, 3);
    let backup = format!("backup {} --force", files.path().join("backup").display());
    // Who may, with what status it ends then, and what right the others lack.
    let commands = [
        ("status", 0, 0, ""),
        ("member list", 0, 0, ""),
        ("put app/a 1", writer, 0, "write:app/a"),
        ("get app/a", reader, 0, "read:app/a"),
        ("get app/a --stale", reader, 0, "read:app/a"),
        ("scan app/", reader, 0, "read:app/"),
        ("cas app/a 1 1", writer, 0, "write:app/a"),
        ("delete app/none", writer, 1, "write:app/none"),
        ("put apple 1", boss, 0, "write:apple"),
        ("get apple", boss, 0, "read:apple"),
        ("scan app", boss, 0, "read:app"),
        ("scan", boss, 0, "read"),
        ("delete apple", boss, 0, "write:apple"),
        ("transfer 1", boss, 0, "admin"),
        ("session list", boss, 0, "admin"),
        ("session close nobody", boss, 0, "admin"),
        ("member add 2", boss, 0, "admin"),
        ("member promote 2", boss, 0, "admin"),
        ("member move 2 127.0.0.1:1", boss, 0, "admin"),
        ("member replace 2 3", boss, 0, "admin"),
        ("member remove 3", boss, 0, "admin"),
        ("snapshot", boss, 0, "admin"),
        (&backup, boss, 0, "admin"),
        ("bench --clients 1 --seconds 1", boss, 0, "write:bench/"),
    ];
    // From the most to the least, so that there is something to read or to give away.
    for (words, least, status, lacking) in commands {
        for (place, (user, _)) in USERS.iter().enumerate().rev() {
            let ended = kv_as(&cluster, files.path(), user, words)?;
            if place >= least {
                // What the boss has deleted is not there for the next.
                ensure!(ended.status == status, "{user}: {words}: {ended:?}");
                continue;
            }
            let reported = format!("needs the right {lacking}, and ");
            let is_rejected =
                ended.status == 4 && ended.stdout.is_empty() && ended.stderr.contains(&reported);
            ensure!(is_rejected, "{user}: {words}: {ended:?}");
        }
    }
    Ok(())
}

#[test]
fn write_under_somebody_elses_name_is_forbidden_and_does_not_tell_what_was_recorded_there() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let kv = |user, words| kv_as(&cluster, files.path(), user, words);
    ensure!(kv("boss", "put secret 1234")?.status == 0);
    let named = "--client-id job --seq 1 cas secret 0 1";
    let first = kv("boss", named)?;
    ensure!(first.status == 1 && first.text().contains("1234"), "{first:?}");
    // The second one writes a key that it may write: with the right value it could pass for the first.
    for write in [named, "--client-id job --seq 1 put app/a 1"] {
        let copy = kv("writer", write)?;
        let all = format!("{}{}", copy.text(), copy.stderr);
        ensure!(copy.status == 4 && all.contains("forbidden") && !all.contains("1234"), "{copy:?}");
    }
    let own = kv("writer", "--client-id app/job --seq 1 put app/a 1")?;
    ensure!(own.status == 0, "{own:?}");
    Ok(())
}

#[test]
fn who_was_revoked_is_refused_and_a_renewed_node_goes_on_without_a_restart() -> Result<()> {
    let (mut cluster, files) = secured(1)?;
    ensure!(kv_as(&cluster, files.path(), "writer", "put app/a 1")?.status == 0);
    let kept = fs::read(files.path().join("certs/writer.pem"))?;
    let since = Instant::now();
    made(files.path(), "renew node-1")?;
    made(files.path(), "revoke writer")?;
    cluster.wait_for_line(0, since, |line| line.contains("was replaced, and is used from now on"))?;
    fs::write(files.path().join("certs/writer.pem"), kept)?;
    // The node may have read its own file before the list was written.
    eventually("a refusal", || {
        kv_as(&cluster, files.path(), "writer", "get app/a").ok().filter(|get| get.status != 0)
    })?;
    for words in ["put app/a 2", "view"] {
        let rejected = kv_as(&cluster, files.path(), "writer", words)?;
        ensure!(rejected.status == 4 && rejected.stderr.contains("of writer was revoked"), "{rejected:?}");
    }
    let get = kv_as(&cluster, files.path(), "boss", "get app/a")?;
    ensure!(get.text() == "1\n", "{get:?}");
    Ok(())
}

#[test]
fn list_of_revoked_ones_that_a_node_cannot_read_is_told_by_status_until_it_is_mended() -> Result<()> {
    let (cluster, files) = secured(1)?;
    // Where no list is beside it.
    let own = TempDir::new()?;
    fs::create_dir(own.path().join("certs"))?;
    fs::copy(files.path().join("certs/observer.pem"), own.path().join("certs/observer.pem"))?;
    let warning = "WARNING: node 1: nobody else is revoked until this is mended: ";
    let status = |warns: bool| {
        eventually("a status", || {
            let status = kv_as(&cluster, own.path(), "observer", "status").ok()?;
            (status.text().contains(warning) == warns).then_some(())
        })
    };
    status(false)?;
    let list = files.path().join("certs/revoked");
    fs::create_dir(&list)?;
    status(true)?;
    fs::remove_dir(&list)?;
    status(false)
}

#[test]
fn client_whose_certificate_ends_goes_on_with_another_one() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let file = files.path().join("certs/writer.pem");
    let options = Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT);
    let mut client = Client::connect(options.with_tls(Credential::read(&file)?))?;
    client.put("app/a", "1")?;
    made(files.path(), "revoke writer")?;
    // By reads: the outcome of a write that is under way when the node closes the connection is unknown.
    eventually("a refusal", || client.get("app/a").err())?;
    let rejected = client.put("app/a", "2");
    ensure!(matches!(rejected, Err(Error::Unauthenticated(_))), "{rejected:?}");
    made(files.path(), "user writer --can write:app/")?;
    client.set_tls(Credential::read(&file)?);
    client.put("app/a", "3")?;
    Ok(())
}

#[test]
fn browser_without_a_certificate_sees_the_cluster_through_a_door_of_kv_client() -> Result<()> {
    let (cluster, files) = secured(1)?;
    let (_view, port) = view_proxy(&cluster, files.path())?;
    let ask = |path: &str| exchange(port, &format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n"));
    let text = ask("/?door")?;
    ensure!(text.starts_with("HTTP/1.1 200 ") && text.contains("/events?of="), "{text}");
    ensure!(ask("/metrics")?.starts_with("HTTP/1.1 404 "), "only what the view needs is let through");

    let text = ask(&format!("/events?of={}", cluster.endpoint(0)))?;
    let place = text.lines().find_map(|line| line.strip_prefix("Location: http://")?.strip_suffix("/events"));
    let place = place.with_context(|| format!("no place of news: {text}"))?;
    let mut browser = TcpStream::connect(place)?;
    browser.set_read_timeout(Some(TIMEOUT))?;
    write!(browser, "GET /events HTTP/1.1\r\nHost: {place}\r\n\r\n")?;
    let mut lines = BufReader::new(browser).lines();
    let reader = format!("Access-Control-Allow-Origin: http://127.0.0.1:{port}");
    ensure!(lines.any(|line| line.is_ok_and(|line| line == reader)), "others could read it");
    let state = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains("\"role\":\"leader\"")));
    ensure!(state.is_some(), "no state came");
    let mut responses = (1..100).flat_map(|other| ask(&format!("/events?of=127.0.0.1:{other}")));
    ensure!(responses.any(|text| text.starts_with("HTTP/1.1 503 ")), "it opens ports without end");
    Ok(())
}

#[test]
fn second_door_of_a_node_that_speaks_tls_shows_figures_to_collectors_without_a_certificate() -> Result<()> {
    let (mut cluster, _files) = secured(1)?;
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let mut command = cluster.command(0);
    command.args(["--http", &format!("127.0.0.1:{port}")]);
    cluster.start_as(0, command)?;
    let statuses = ["/livez", "/metrics", "/status", "/"].map(|path| page(port, path).map(|page| page.0));
    ensure!(matches!(statuses, [Ok(200), Ok(200), Ok(404), Ok(404)]), "{statuses:?}");
    let (status, reported) = page(cluster.port(0), "/metrics")?;
    ensure!(status == 400 && reported.contains("https"), "{status} {reported}");
    Ok(())
}

/// What a node sends to somebody who speaks TLS and has no certificate.
fn anonymous(port: u16, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-quiet", "-connect", &format!("127.0.0.1:{port}")]);
    Ok(run(command, bytes)?.stdout)
}

#[test]
fn without_a_certificate_nothing_is_reached_but_one_word_for_probes() -> Result<()> {
    if !is_installed("openssl") {
        return Ok(());
    }
    let (cluster, files) = secured(1)?;
    ensure!(kv_as(&cluster, files.path(), "boss", "put secret 1234")?.status == 0);
    let port = cluster.port(0);
    let (_, table) = include_str!("../../docs/operations.md")
        .split_once("### Without a certificate")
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
    let all = RequestBody::Scan { prefix: Bytes::new(), after: None, limit: 9, stale: true };
    for asked in
        [raw::request(1, all), raw::put(1, unused, "secret", b"stolen"), raw::request(1, RequestBody::Status)]
    {
        let response = anonymous(port, &[raw::client_hello(), asked].concat())?;
        let mut response = BytesMut::from(&response[..]);
        let frame = frame::cut(&mut response, MAX_CLIENT_FRAME_BYTES)?.context("an answer")?;
        ensure!(frame.kind == FrameKind::Reject && response.is_empty(), "{frame:?}, {response:?}");
        ensure!(frame.payload.windows(21).any(|words| words == b"certificate is needed"), "{frame:?}");
    }
    let get = kv_as(&cluster, files.path(), "boss", "get secret")?;
    ensure!(get.text() == "1234\n", "{get:?}");
    Ok(())
}
