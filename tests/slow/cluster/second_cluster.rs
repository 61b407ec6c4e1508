//! Members that restart with empty directories must not become a second cluster that takes writes.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::client::Consistency;
use kvstore_local_cluster::{Cluster, list_of_others};
use kvstore_protocol::client::WarningKind;
use kvstore_testkit::setup::{
    CALM, ProcessOutput, eventually, kv, program, run, stop, with_options,
};
use rustix::process::Signal;

use crate::verdicts::check_serves;

/// Bootstraps a cluster of the first `initial` nodes, writes `key`, and grows it to `nodes`. The
/// first nodes list only each other in `--peers`, and their later starts lack `--join`.
fn grown(initial: usize, nodes: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new(program(), nodes, |node, ports| {
        let join = if node < initial { &[][..] } else { &["--join"] };
        with_options(list_of_others(node, &ports[..initial]), &[&CALM, join].concat())
    })?;
    for node in 0..nodes {
        cluster.start(node)?;
    }
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    if initial == 1 {
        restart_with_join(&mut cluster, 0)?;
    }
    for id in initial + 1..=nodes {
        let added = kv(&cluster, 0, &format!("member add {id} --wait"))?;
        ensure!(added.status == 0, "{added:?}");
    }
    ensure!(kv(&cluster, 0, &format!("transfer {nodes}"))?.status == 0);
    cluster.wait_until_whole()?;
    Ok(cluster)
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    Ok(())
}

/// Starts a node with `--join`, which a cluster's only node needs before the cluster can grow.
pub(crate) fn start_with_join(cluster: &mut Cluster, node: usize) -> Result<()> {
    let mut command = cluster.command(node);
    command.arg("--join");
    cluster.start_as(node, command)
}

pub(crate) fn restart_with_join(cluster: &mut Cluster, node: usize) -> Result<()> {
    kill(cluster, node)?;
    start_with_join(cluster, node)
}

/// Kills a node and moves its directory aside, as if its disk were not mounted.
fn unmount(cluster: &mut Cluster, node: usize) -> Result<()> {
    kill(cluster, node)?;
    Ok(fs::rename(cluster.data(node), cluster.data(node).with_extension("aside"))?)
}

/// Checks that a node logs this reason to wait instead of bootstrapping. That line comes long after
/// the bootstrap delay.
fn check_waits(cluster: &mut Cluster, node: usize, since: Instant, reason: &str) -> Result<()> {
    let is_outcome = |line: &str| line.contains("no cluster yet") || line.contains("cluster=");
    let line = cluster.wait_for_line(node, since, is_outcome)?;
    ensure!(line.text.contains(reason), "{}", line.text);
    ensure!(cluster.status(node)?.cluster.is_err());
    Ok(())
}

#[test]
fn lone_node_grows_only_with_join_and_then_forms_no_second_cluster() -> Result<()> {
    const ADVICE: &str = "empty data directory. Restart it with --join";
    let mut cluster = Cluster::new(program(), 2, |node, ports| {
        with_options(list_of_others(node, &ports[..1]), &CALM)
    })?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    let refused = kv(&cluster, 0, "member add 2")?;
    ensure!(refused.status == 4 && refused.stderr.contains(ADVICE), "{refused:?}");

    restart_with_join(&mut cluster, 0)?;
    start_with_join(&mut cluster, 1)?;
    ensure!(kv(&cluster, 0, "member add 2 --wait")?.status == 0);

    // The node's service still has its first flags.
    kill(&mut cluster, 0)?;
    let refused = kvstore_testkit::setup::run(cluster.command(0), b"")?;
    ensure!(refused.status != 0 && refused.stderr.contains(ADVICE), "{refused:?}");
    start_with_join(&mut cluster, 0)?;
    cluster.wait_until_whole()?;

    // The first node boots first, without its disk.
    kill(&mut cluster, 1)?;
    unmount(&mut cluster, 0)?;
    let since = Instant::now();
    start_with_join(&mut cluster, 0)?;
    check_waits(&mut cluster, 0, since, "was started to join an existing cluster")?;
    kill(&mut cluster, 0)?;
    fs::remove_dir_all(cluster.data(0))?;
    fs::rename(cluster.data(0).with_extension("aside"), cluster.data(0))?;
    start_with_join(&mut cluster, 0)?;
    cluster.start(1)?;
    cluster.wait_until_whole()?;
    ensure!(kv(&cluster, 1, "get key")?.text() == "value\n");
    Ok(())
}

/// Promise: A single history.
#[test]
fn first_node_of_a_grown_cluster_does_not_bootstrap_while_its_disk_is_missing() -> Result<()> {
    let mut cluster = grown(1, 3)?;
    unmount(&mut cluster, 0)?;
    let since = Instant::now();
    cluster.start(0)?;
    check_waits(&mut cluster, 0, since, "has dialled it")?;
    let client = cluster.client()?;
    ensure!(client.get("key")?.value == Some("value".into()));
    client.put("key", "new")?;

    kill(&mut cluster, 0)?;
    fs::remove_dir_all(cluster.data(0))?;
    fs::rename(cluster.data(0).with_extension("aside"), cluster.data(0))?;
    start_with_join(&mut cluster, 0)?;
    cluster.wait_until_whole()?;
    ensure!(
        cluster.client_of(0)?.with_consistency(Consistency::Stale).get("key")?.value
            == Some("new".into())
    );
    Ok(())
}

#[test]
fn replaced_node_without_peers_rejoins_by_its_advice() -> Result<()> {
    let mut cluster = grown(1, 3)?;
    unmount(&mut cluster, 0)?;
    ensure!(kv(&cluster, 2, "member replace 1")?.status == 0);
    let since = Instant::now();
    cluster.start(0)?;
    check_waits(&mut cluster, 0, since, "with --join and those endpoints in --peers")?;
    let status = kv(&cluster, 2, "status")?;
    ensure!(status.text().contains("start it with --peers"), "{status:?}");

    kill(&mut cluster, 0)?;
    let mut advised = cluster.command(0);
    advised.args(["--join", "--peers", &cluster.endpoint(2)]);
    cluster.start_as(0, advised)?;
    cluster.wait_until_whole()?;
    ensure!(kv(&cluster, 0, "get key")?.text() == "value\n");
    Ok(())
}

/// Promise: A single history.
#[test]
fn two_emptied_nodes_that_list_only_each_other_do_not_bootstrap_beside_their_cluster() -> Result<()>
{
    let mut cluster = grown(2, 5)?;
    for node in 0..2 {
        unmount(&mut cluster, node)?;
    }
    let since = Instant::now();
    for node in 0..2 {
        cluster.start(node)?;
    }
    for node in 0..2 {
        cluster.wait_for_line(node, since, |line| line.contains("has dialled it"))?;
        ensure!(cluster.status(node)?.cluster.is_err());
    }
    ensure!(cluster.client()?.get("key")?.value == Some("value".into()));
    Ok(())
}

/// Promise: A single history.
#[test]
fn node_with_join_does_not_bootstrap_although_no_cluster_dials_it() -> Result<()> {
    let mut cluster = Cluster::new(program(), 1, |_, _| vec!["--join".to_owned()])?;
    let since = Instant::now();
    cluster.start(0)?;
    check_waits(&mut cluster, 0, since, "was started to join an existing cluster")
}

/// Runs `kv_client` with all three nodes as its endpoints, node 1 first.
fn kv_with_all_endpoints(cluster: &Cluster, words: &str) -> Result<ProcessOutput> {
    let endpoints = [0, 1, 2].map(|node| cluster.endpoint(node)).join(",");
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--endpoints", &endpoints, "--timeout-ms", "20000"]).args(words.split(' '));
    run(command, b"")
}

#[test]
fn client_names_both_clusters_after_a_node_has_bootstrapped_during_a_partition() -> Result<()> {
    let mut cluster = grown(1, 3)?;
    unmount(&mut cluster, 0)?;
    for node in 1..3 {
        stop(&cluster, node)?;
    }
    cluster.start(0)?;
    // The stopped nodes accept connections and never respond, which must not use up the timeout.
    let put = kv_with_all_endpoints(&cluster, "put key second")?;
    ensure!(put.status == 0, "{put:?}");
    for node in 1..3 {
        cluster.signal(node, Signal::CONT)?;
    }

    let id_at =
        |node| anyhow::Ok(cluster.status(node)?.cluster.map_err(anyhow::Error::msg)?.to_string());
    let ids = [id_at(0)?, id_at(1)?];
    let names_both = |ended: &ProcessOutput| ids.iter().all(|id| ended.stderr.contains(id));
    let commands = [
        "put key lost",
        "get key",
        "get key --stale",
        "member list",
        "snapshot",
        "bench --seconds 1",
    ];
    for words in commands {
        let ended = kv_with_all_endpoints(&cluster, words)?;
        ensure!(
            ended.status == 4 && ended.stdout.is_empty() && names_both(&ended),
            "{words}: {ended:?}"
        );
    }
    let status = kv_with_all_endpoints(&cluster, "status")?;
    ensure!(status.status == 1 && names_both(&status), "{status:?}");
    for node in 0..3 {
        eventually("the conflict in the status", || {
            let warnings = cluster.status(node).ok()?.warnings;
            warnings.iter().any(|warning| warning.kind == WarningKind::Conflict).then_some(())
        })?;
        let (_, metrics) = crate::http::page(cluster.port(node), "/metrics")?;
        ensure!(metrics.contains("\nkvstore_cluster_conflict 1\n"));
    }
    ensure!(kv(&cluster, 0, "get key")?.text() == "second\n");
    ensure!(kv(&cluster, 1, "get key")?.text() == "value\n");

    // The warning points to `docs/troubleshooting.md#kvstoreclusterconflict`, which says to
    // replace the members whose nodes are in the other cluster.
    kill(&mut cluster, 0)?;
    fs::rename(cluster.data(0), cluster.directory().join("second"))?;
    let replaced = kv(&cluster, 2, "member replace 1")?;
    ensure!(replaced.status == 0, "{replaced:?}");
    let mut advised = cluster.command(0);
    advised.args(["--join", "--peers", &cluster.endpoint(2)]);
    cluster.start_as(0, advised)?;
    check_serves(&cluster, "value")
}

/// After containers have swapped IP addresses, a stale DNS record for another node can lead to the
/// local one. Here `localhost` plays that record.
#[test]
fn node_does_not_bootstrap_without_a_listed_node_whose_name_leads_back_to_it() -> Result<()> {
    let mut cluster = Cluster::new(program(), 2, |node, ports| {
        let peers = format!("1={},2={},3=localhost:{}", ports[0], ports[1], ports[node]);
        vec!["--peers".to_owned(), peers]
    })?;
    let since = Instant::now();
    for node in 0..2 {
        cluster.start(node)?;
    }
    let is_outcome =
        |line: &str| line.contains("no cluster yet: rejected") || line.contains("cluster=");
    let line = cluster.wait_for_line(0, since, is_outcome)?;
    ensure!(line.text.contains("but node 1 responds at that address"), "{}", line.text);
    ensure!(cluster.status(0)?.cluster.is_err());
    Ok(())
}
