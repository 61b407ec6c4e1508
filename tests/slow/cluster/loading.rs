//! A node that is loading its data directory, as probes, clients and other nodes see it.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, TIMEOUT, free_ports};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{ChildGuard, bootstrapped, client_of, eventually, kv, run, stop};
use rustix::process::{Pid, Signal, kill_process};

use crate::http::page;
use crate::permissions::secured;

/// A node that `strace` holds in the system call that locks its data directory.
struct LoadingNode(ChildGuard);

impl LoadingNode {
    /// Restarts a node that has exited, with further `options`, and waits until it listens.
    fn start(cluster: &Cluster, node: usize, options: &[&str]) -> Result<Self> {
        let plain = cluster.command(node);
        let mut command = Command::new("strace");
        // With -D the node, not strace, is the child process.
        command.args([
            "-D",
            "-f",
            "-e",
            "trace=flock",
            "-e",
            "inject=flock:delay_enter=600s:when=1",
        ]);
        command.arg(plain.get_program()).args(plain.get_args()).args(options);
        let this = Self(ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?));
        eventually("a response from the loading node", || page(cluster.port(node), "/livez").ok())?;
        Ok(this)
    }

    /// Lets the node finish loading, by killing its tracer.
    fn resume(&self) -> Result<()> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.0.id()))?;
        let tracer =
            status.lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok());
        Ok(kill_process(
            tracer.and_then(Pid::from_raw).context("the node has no tracer")?,
            Signal::KILL,
        )?)
    }
}

impl Drop for LoadingNode {
    fn drop(&mut self) {
        // A traced process cannot be reaped while its tracer holds it.
        _ = self.resume();
    }
}

/// Kills the leader, node 1, and restarts it as a loading node. The followers are paused meanwhile,
/// so that their redials reach the new process. Returns once they have elected a leader on that
/// evidence.
fn replace_leader_with_loading_node(
    cluster: &mut Cluster,
    options: &[&str],
) -> Result<LoadingNode> {
    for node in 1..3 {
        stop(cluster, node)?;
    }
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let loading = LoadingNode::start(cluster, 0, options)?;
    let since = Instant::now();
    for node in 1..3 {
        cluster.signal(node, Signal::CONT)?;
    }
    let elected = cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
    ensure!(elected.text.contains("lost connection"), "{}", elected.text);
    Ok(loading)
}

/// Returns the body and the status code of `url`, as curl without a certificate gets them.
fn curl(url: &str) -> Result<String> {
    let mut command = Command::new("curl");
    command.args(["--silent", "--insecure", "--noproxy", "*", "--write-out", "%{http_code}", url]);
    Ok(run(command, b"")?.text().to_owned())
}

#[test]
fn loading_node_is_alive_but_not_ready_and_delays_neither_clients_nor_failover() -> Result<()> {
    require_program("strace");
    let mut cluster = bootstrapped(3)?;
    cluster.wait_until_whole()?;
    let loading = replace_leader_with_loading_node(&mut cluster, &[])?;
    let port = cluster.port(0);
    ensure!(page(port, "/livez")? == (200, "ok".to_owned()));
    for path in ["/readyz", "/readyz?leader", "/metrics"] {
        ensure!(page(port, path)? == (503, "loading".to_owned()), "{path}");
    }
    let status = kv(&cluster, 0, "--timeout-ms 3600000 status")?;
    let output = format!("{}{}", status.text(), status.stderr);
    ensure!(status.status != 0 && output.contains("loading its data directory"), "{status:?}");

    client_of(&cluster, &[0, 1], TIMEOUT)?.put("key", "value")?;
    loading.resume()?;
    eventually("the node is ready", || (page(port, "/readyz").ok()?.0 == 200).then_some(()))
}

#[test]
fn loading_node_with_tls_responds_to_probes_on_both_ports() -> Result<()> {
    require_program("strace");
    require_program("curl");
    let (mut cluster, _files) = secured(3)?;
    let main = [0, 1, 2].map(|node| format!("https://{}", cluster.endpoint(node)));
    let wait_until_ready = |base: &String| {
        eventually("a ready node", || {
            (curl(&format!("{base}/readyz")).ok()? == "ok\n200").then_some(())
        })
    };
    main.iter().try_for_each(wait_until_ready)?;
    let ports = free_ports(1)?;
    let side = format!("127.0.0.1:{}", ports[0].number());
    let loading = replace_leader_with_loading_node(&mut cluster, &["--http", &side])?;
    let bases = [main[0].clone(), format!("http://{side}"), format!("https://{side}")];
    for base in &bases {
        ensure!(curl(&format!("{base}/livez"))? == "ok\n200", "{base}");
        ensure!(curl(&format!("{base}/readyz"))? == "loading\n503", "{base}");
    }
    ensure!(page(cluster.port(0), "/livez")?.0 == 400, "plain text is accepted on the TLS port");
    loading.resume()?;
    bases.iter().try_for_each(wait_until_ready)
}
