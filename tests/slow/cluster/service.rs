//! Tests what a service manager and a log collector need from a node.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{prepared, run};
use rustix::process::Signal;
use serde_json::Value;

/// Starts the first node as the Debian package does, and waits until it misses the other nodes.
fn start_as_service(cluster: &mut Cluster) -> Result<()> {
    let since = Instant::now();
    let mut command = cluster.command(0);
    command.arg("--ready-when-serving").env("NOTIFY_SOCKET", cluster.directory().join("notify"));
    cluster.start_as(0, command)?;
    cluster.wait_for_line(0, since, |line| line.contains("no cluster yet"))?;
    Ok(())
}

/// The package permits a bootstrap until the node is ready.
#[test]
fn service_is_ready_only_once_its_cluster_has_formed_and_can_stop_before() -> Result<()> {
    let mut cluster = prepared(2)?;
    let systemd = UnixDatagram::bind(cluster.directory().join("notify"))?;
    let mut message = [0; 64];
    start_as_service(&mut cluster)?;
    cluster.signal(0, Signal::TERM)?;
    ensure!(cluster.wait_for_exit(0)?.success());
    systemd.set_nonblocking(true)?;
    ensure!(systemd.recv(&mut message).is_err_and(|error| error.kind() == ErrorKind::WouldBlock));

    start_as_service(&mut cluster)?;
    cluster.start(1)?;
    systemd.set_nonblocking(false)?;
    systemd.set_read_timeout(Some(TIMEOUT))?;
    let length = systemd.recv(&mut message)?;
    ensure!(&message[..length] == b"READY=1\n");
    ensure!(cluster.status(0)?.cluster.is_ok());
    Ok(())
}

#[test]
fn json_log_has_no_plain_line_even_if_the_start_fails() -> Result<()> {
    let mut cluster = prepared(1)?;
    let [mut first, mut second] = [cluster.command(0), cluster.command(0)];
    first.args(["--log-format", "json"]);
    let since = Instant::now();
    cluster.start_as(0, first)?;
    cluster.wait_for_line(0, since, |line| line.contains("elected leader"))?;
    for line in cluster.lines_since(since, |_| true) {
        let object: Value = serde_json::from_str(&line.text)?;
        let has_fields = ["level", "ts", "caller", "msg"].iter().all(|it| object[*it].is_string());
        ensure!(has_fields, "{object}");
    }

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    fs::create_dir(cluster.data(0).join("member"))?;
    second.env("KVSTORE_NODE_LOG_FORMAT", "json");
    let failed = run(second, b"")?;
    ensure!(failed.status == 1 && failed.stdout.is_empty(), "{failed:?}");
    let lines = failed.stderr.lines().map(serde_json::from_str::<Value>);
    let objects = lines.collect::<Result<Vec<_>, _>>()?;
    let is_reason = |object: &Value| {
        object["level"] == "error" && object["msg"].to_string().contains("directory of kv_etcd")
    };
    ensure!(objects.last().is_some_and(is_reason), "{failed:?}");
    Ok(())
}

#[test]
fn json_log_reports_an_unusable_setting() -> Result<()> {
    let cluster = prepared(1)?;
    let mut command = cluster.command(0);
    command.args(["--log-format", "json", "--root-password-file", "missing"]);
    let failed = run(command, b"")?;
    let object: Value = serde_json::from_str(&failed.stderr)?;
    ensure!(failed.status == 2 && object["msg"].to_string().contains("missing"), "{failed:?}");
    Ok(())
}
