//! Starts nodes and runs the client.

use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_local_cluster::{Cluster, list_of_others};
use rustix::process::Signal;
use small_node::members::Members;

/// Prepares a cluster without starting it. Its election timeouts are 3 to 5 s, so that a pause of
/// the machine does not cause an election.
pub(crate) fn prepared(nodes: usize) -> Result<Cluster> {
    Cluster::new(env!("CARGO_BIN_EXE_small_node").into(), nodes, |node, ports| {
        [list_of_others(node, ports), vec!["--slow=20".to_owned()]].concat()
    })
}

/// Starts a cluster, and waits until node 1, at index 0, leads it.
pub(crate) fn running(nodes: usize) -> Result<Cluster> {
    let mut cluster = prepared(nodes)?;
    let since = Instant::now();
    (0..nodes).try_for_each(|node| cluster.start(node))?;
    cluster.wait_for_line(0, since, |line| line.contains("elected leader"))?;
    Ok(cluster)
}

/// Runs the client with the port of `node` and these arguments, and returns what it prints. The
/// timeout is long, so that a pause of the machine does not cause a retry.
pub(crate) fn client(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_small_client"))
        .args(["--timeout=100", &format!("--port={}", cluster.port(node))])
        .args(words.split(' '))
        .output()?;
    ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Kills a node, and waits until it has exited.
pub(crate) fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Returns the view that one of three nodes has, so that a test can pretend to be that node.
pub(crate) fn members(cluster: &Cluster, node: usize) -> Members {
    let peers = (0..3).filter(|other| *other != node).map(|other| cluster.port(other));
    Members::new(node + 1, cluster.port(node), &Vec::from_iter(peers)).expect("valid ports")
}
