//! Runs each node in its own network namespace, and drops its packets at a virtual switch.
//!
//! When a proxy cuts a link, the kernel still acknowledges TCP segments. Here nothing is
//! acknowledged, so the test covers TCP's retransmission behaviour. It is skipped if network
//! namespaces cannot be created.

use std::process::Output;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_local_cluster::{Cluster, list_of_others};
use kvstore_testkit::network_lab::{NetworkLab, address};
use kvstore_testkit::setup::{CALM, eventually, program};
use kvstore_testkit::skip;

const PORT: &str = "9000";

/// Runs `kv_client` against `node`, inside that node's namespace.
fn ask(lab: &NetworkLab, node: usize, words: &str) -> Result<Output> {
    let mut command = lab.command(node, env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--host", &address(node), "--port", PORT]).args(words.split(' '));
    Ok(command.output()?)
}

/// Starts one node per namespace with debug logging, and waits until each accepts a write.
fn bootstrapped(lab: &NetworkLab) -> Result<Cluster> {
    let mut cluster = Cluster::new(program(), lab.nodes, list_of_others)?;
    for node in 0..lab.nodes {
        let others = (0..lab.nodes).filter(|other| *other != node);
        let peers: Vec<String> = others.map(|other| format!("{}:{PORT}", address(other))).collect();
        let mut command = lab.command(node, &program().to_string_lossy());
        command
            .args(["--id", &(node + 1).to_string(), "--host", &address(node), "--port", PORT])
            .args(["--insecure", "--peers", &peers.join(",")])
            .args(CALM)
            .arg("--data-dir")
            .arg(cluster.data(node))
            .env("RUST_LOG", "debug");
        cluster.start_as(node, command)?;
    }
    for node in 0..lab.nodes {
        eventually("a put at each node", || {
            ask(lab, node, "put key before").ok().filter(|output| output.status.success())
        })?;
    }
    Ok(cluster)
}

/// TCP doubles its retransmission delay, so after a cut of seven seconds it would not retry until
/// about second twelve. Nodes therefore close a link after two seconds without an acknowledgement,
/// and redial until they reconnect.
#[test]
fn packet_loss_closes_links_and_they_reconnect_promptly() -> Result<()> {
    const CUT: Duration = Duration::from_secs(7);
    let Some(lab) = NetworkLab::build(3) else {
        skip("no network namespaces can be made here");
    };
    let mut cluster = bootstrapped(&lab)?;
    let leader = 0;
    let follower = 2;
    let began = Instant::now();
    ensure!(lab.cut(follower), "the cable cannot be cut");
    let lost =
        cluster.wait_for_line(leader, began, |line| line.contains("lost the link to node 3"))?;
    let noticed = lost.at.duration_since(began);
    ensure!((1_500..3_500).contains(&noticed.as_millis()), "the link ended after {noticed:?}");
    cluster.wait_for_line(follower, began, |line| line.contains("lost the link to node 1"))?;
    let put = ask(&lab, leader, "put key after")?;
    ensure!(put.status.success(), "the other two go on: {put:?}");
    // Keep the link cut for the full duration.
    thread::sleep(CUT.saturating_sub(began.elapsed()));
    let mended = Instant::now();
    ensure!(lab.plug_in(follower), "the cable cannot be mended");
    eventually("what was written meanwhile", || {
        ask(&lab, follower, "--timeout-ms 1000 get key --stale")
            .ok()
            .filter(|output| output.stdout == b"after\n")
    })?;
    let took = mended.elapsed();
    ensure!(took < Duration::from_secs(3), "the mended cable was found after {took:?}");
    println!("noticed after {noticed:?}, found mended after {took:?}");
    let elections = cluster.lines_since(began, |line| line.contains("election started"));
    ensure!(elections.is_empty(), "{elections:?}");
    Ok(())
}
