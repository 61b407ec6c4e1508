//! Runs the configuration examples in the operations reference with the real tools. Only
//! addresses and paths are replaced.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, Port, TIMEOUT, free_ports};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually};

use crate::http::page;
use crate::permissions::secured;

const GUIDE: &str = include_str!("../../../docs/reference/operations.md");

/// Returns the guide's first code block that contains `marker`.
fn example(marker: &str) -> Result<&'static str> {
    let block = GUIDE.split("```").skip(1).step_by(2).find(|block| block.contains(marker));
    let (_language, text) =
        block.and_then(|block| block.split_once('\n')).context("no such example")?;
    Ok(text)
}

/// Returns an example with the addresses of `cluster` and the certificates in `files`.
fn adapted(marker: &str, cluster: &Cluster, files: &Path) -> Result<String> {
    let text = example(marker)?
        .replace(
            "/etc/kvstore/alerts.yml",
            concat!(env!("CARGO_MANIFEST_DIR"), "/docs/monitoring/alerts.yml"),
        )
        .replace("/etc/kvstore", &files.display().to_string());
    Ok((0..3).fold(text, |text, node| {
        text.replace(&format!("10.0.0.{}:9001", node + 1), &cluster.endpoint(node))
    }))
}

/// Writes `config` to a file in `directory`, and starts `tool` there with that file as its last
/// argument.
fn start(tool: &str, arguments: &[&str], directory: &Path, config: &str) -> Result<ChildGuard> {
    let file = directory.join(format!("{tool}.conf"));
    fs::write(&file, config)?;
    let mut command = Command::new(tool);
    command.args(arguments).arg(file).current_dir(directory).stdout(Stdio::null());
    Ok(ChildGuard(command.spawn()?))
}

fn claim_port() -> Result<Port> {
    free_ports(1)?.pop().context("no free port")
}

/// Starts nginx with the documented configuration. Skips the test if nginx is not installed.
pub(crate) fn start_nginx(cluster: &Cluster, files: &Path) -> Result<(ChildGuard, Port)> {
    require_program("nginx");
    let port = claim_port()?;
    let listen = format!("listen 127.0.0.1:{};", port.number());
    let server = adapted("proxy_pass", cluster, files)?.replace("listen 8080;", &listen);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"));
    // The default buffer of 4 KiB fills within seconds, which would hide buffering from a test.
    let buffers = "proxy_buffer_size 1m; proxy_buffers 4 1m;";
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; \
         {buffers} {} {server} }}",
        temporary.concat()
    );
    let nginx = start("nginx", &["-e", "stderr", "-p", ".", "-c"], files, &config)?;
    eventually("nginx serves the view", || {
        (page(port.number(), "/kvstore/").ok()?.0 == 200).then_some(())
    })?;
    Ok((nginx, port))
}

#[test]
fn nginx_passes_on_the_events_of_each_node_without_buffering_them() -> Result<()> {
    let (cluster, files) = secured(3)?;
    let (_nginx, port) = start_nginx(&cluster, files.path())?;
    for node in 0..3 {
        let mut stream = TcpStream::connect(("127.0.0.1", port.number()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        write!(stream, "GET /kvstore/node/{}/events HTTP/1.0\r\n\r\n", node + 1)?;
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let state = lines.find(|line| line.contains("\"state\":")).context("no state event")?;
        ensure!(state.contains(&format!("\"node\":{}", node + 1)), "{state}");
    }
    Ok(())
}

/// Starts HAProxy with `proxy`, and waits until its health checks pass on node 1 and get 503 from
/// the other nodes.
fn check_haproxy_finds_the_leader(proxy: &str, directory: &Path) -> Result<()> {
    let port = claim_port()?;
    let socket = directory.join("stats");
    let proxy = proxy.replace("bind :9000", &format!("bind 127.0.0.1:{}", port.number()));
    let config = format!("global\n    maxconn 16\n    stats socket {}\n{proxy}", socket.display());
    let _haproxy = start("haproxy", &["-db", "-q", "-f"], directory, &config)?;
    let mut stats = String::new();
    eventually("only the leader is up", || {
        let mut stream = UnixStream::connect(&socket).ok()?;
        stream.write_all(b"show stat\n").ok()?;
        stats.clear();
        stream.read_to_string(&mut stats).ok()?;
        let servers = stats.lines().filter(|line| line.starts_with("kvstore,node"));
        let results =
            servers.map(|line| (line.contains(",L7OK,200,"), line.contains(",L7STS,503,")));
        results.eq([(true, false), (false, true), (false, true)]).then_some(())
    })
    .context(stats)
}

#[test]
fn haproxy_finds_the_leader_with_and_without_tls() -> Result<()> {
    require_program("haproxy");
    let (cluster, files) = secured(3)?;
    check_haproxy_finds_the_leader(&adapted("httpchk", &cluster, files.path())?, files.path())?;
    let cluster = bootstrapped(3)?;
    let proxy = adapted("httpchk", &cluster, files.path())?;
    let plain: String =
        proxy.split_inclusive('\n').filter(|line| !line.contains("check-ssl")).collect();
    check_haproxy_finds_the_leader(&plain, cluster.directory())
}

#[test]
fn prometheus_scrapes_every_node_and_loads_the_alerts() -> Result<()> {
    require_program("prometheus");
    let (cluster, files) = secured(3)?;
    let port = claim_port()?;
    let config = format!(
        "global: {{ scrape_interval: 2s }}\n{}",
        adapted("scrape_configs", &cluster, files.path())?
    );
    let listen = format!("--web.listen-address=127.0.0.1:{}", port.number());
    let arguments = [&listen, "--storage.tsdb.path=tsdb", "--log.level=error", "--config.file"];
    let _prometheus = start("prometheus", &arguments, files.path(), &config)?;
    eventually("samples from three nodes", || {
        let (_, body) = page(port.number(), "/api/v1/query?query=count(kvstore_voters)").ok()?;
        let response: serde_json::Value = serde_json::from_str(&body).ok()?;
        (response["data"]["result"][0]["value"][1] == "3").then_some(())
    })?;
    ensure!(page(port.number(), "/api/v1/rules")?.1.contains("KvstoreClusterDown"));
    Ok(())
}
