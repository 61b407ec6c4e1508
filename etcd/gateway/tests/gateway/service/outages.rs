//! Tests what callers see when the leader fails, the majority is lost, or the cluster is replaced.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    Code, HashRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, LockRequest,
    MemberListRequest, PutRequest, RangeRequest, Status, StatusRequest,
};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::Cluster;
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::setup::{bootstrapped, eventually, kv, program, run, running, stop};

use super::{get, grant, kill, put, revision, start};
use crate::harness::{Gateway, freeze_leader, kill_leader};

/// Writes and reads `key`, and renews lease 1, until `stop` is set. Returns the revisions of its
/// writes.
fn work(mut client: GrpcClient, key: &str, stop: &AtomicBool) -> Result<Vec<i64>> {
    let mut revisions = Vec::new();
    let mut term = 0;
    let mut renewals = client.open_with(&[("hasleader", "true")])?;
    while !stop.load(Ordering::Relaxed) {
        let header =
            client.call(&PutRequest { lease: 1, ..put(key, "v") })?.header.context("no header")?;
        ensure!(header.raft_term >= term, "the term fell");
        term = header.raft_term;
        revisions.push(header.revision);
        let read =
            client.call(&RangeRequest { serializable: revisions.len() % 2 == 0, ..get(key) })?;
        ensure!(
            read.kvs.iter().all(|pair| pair.version <= revisions.len() as i64),
            "a put was applied twice"
        );
        client.send(&mut renewals, &LeaseKeepAliveRequest { id: 1 })?;
        ensure!(client.receive(&mut renewals)?.context("the stream ended")?.ttl == 600);
    }
    Ok(revisions)
}

/// Promise: A failover fails no call.
#[test]
fn no_call_fails_and_no_write_repeats_when_leaders_are_killed_and_frozen() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    client.call(&grant(1, 600))?;
    let stop = &AtomicBool::new(false);
    let mut revisions = thread::scope(|scope| -> Result<Vec<i64>> {
        let gateway = &gateway;
        let workers =
            ["a", "b", "c"].map(|key| scope.spawn(move || work(gateway.client()?, key, stop)));
        let failures = [kill_leader, freeze_leader, kill_leader, freeze_leader]
            .into_iter()
            .try_for_each(|fail| {
                let before = revision(&client.call(&get("a"))?.header);
                eventually("a write", || {
                    (revision(&client.call(&get("a")).ok()?.header) > before).then_some(())
                })?;
                fail(&mut cluster)
            });
        stop.store(true, Ordering::Relaxed);
        let revisions = workers.map(|worker| worker.join().expect("a worker does not panic"));
        let revisions = revisions.into_iter().collect::<Result<Vec<_>>>()?;
        failures.map(|()| revisions.concat())
    })?;
    revisions.sort_unstable();
    let last = revision(&client.call(&get("a"))?.header);
    assert!(revisions.into_iter().eq(2..=last), "every revision belongs to exactly one put");
    Ok(())
}

#[test]
fn no_call_fails_when_only_the_link_to_the_leader_is_cut() -> Result<()> {
    let mesh = Mesh::new(3)?;
    let mut cluster = Cluster::new(program(), 3, |node, _| mesh.options(node))?;
    mesh.connect(|node| cluster.endpoint(node))?;
    (0..3).try_for_each(|node| cluster.start(node))?;
    let proxies = (0..3).map(|node| mesh.listener(node)).collect::<Vec<_>>();
    let open = LinkConditions::default();
    let cut = LinkConditions::cut();
    let resets = LinkConditions { resets: true, ..open };

    let faults = [(cut, cut, true), (resets, resets, true), (cut, open, false), (open, cut, false)];
    for (lease, (requests, responses, from_start)) in (1..).zip(faults) {
        let leader = cluster.wait_until_whole()?;
        if from_start {
            mesh.set_for_clients(leader, requests, responses);
        }
        let gateway = Gateway::start_for(&proxies)?;
        let mut client = gateway.client()?;
        let granted = revision(&client.call(&grant(lease, 600))?.header);
        mesh.set_for_clients(leader, requests, responses);

        let written = client.call(&PutRequest { lease, ..put("k", "v") })?;
        assert_eq!(revision(&written.header), granted + 1, "the put is applied once");
        let mut renewals = client.open()?;
        client.send(&mut renewals, &LeaseKeepAliveRequest { id: lease })?;
        assert_eq!(client.receive(&mut renewals)?.context("the stream ended")?.ttl, 600);
        assert_eq!(client.call(&LeaseTimeToLiveRequest { id: lease, keys: true })?.keys, ["k"]);
        assert_eq!(client.call(&MemberListRequest { linearizable: true })?.members.len(), 3);
        mesh.set_for_clients(leader, open, open);
    }
    Ok(())
}

#[test]
fn without_a_majority_only_serializable_calls_succeed() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    client.call(&put("k", "v"))?;
    let leader = cluster.wait_until_whole()?;
    let killed = [leader, (leader + 1) % 3];
    let mut renewals = client.open_with::<LeaseKeepAliveRequest>(&[("hasleader", "true")])?;
    killed.into_iter().try_for_each(|node| kill(&mut cluster, node))?;

    let serializable = RangeRequest { serializable: true, ..get("k") };
    assert_eq!(client.call(&serializable)?.kvs[0].value, "v");
    assert_eq!(client.receive(&mut renewals), Err(Status::NO_LEADER));
    assert_eq!(client.call(&serializable)?.kvs[0].value, "v");
    assert_eq!(client.call(&MemberListRequest { linearizable: false })?.members.len(), 3);
    let status = eventually("a status without a leader", || {
        client.call(&StatusRequest {}).ok().filter(|status| status.leader == 0)
    })?;
    assert_eq!(status.errors, ["etcdserver: no leader"]);
    assert_eq!(client.call(&get("k")).unwrap_err().code, Code::UNAVAILABLE);

    cluster.start(killed[0])?;
    client.call(&put("k", "again"))?;
    Ok(())
}

#[test]
fn node_that_restarts_alone_shows_neither_old_keys_nor_an_old_revision() -> Result<()> {
    let (mut cluster, _gateway, mut client) = start(3)?;
    let written = revision(&client.call(&put("k", "v"))?.header);
    (0..3).try_for_each(|node| kill(&mut cluster, node))?;
    cluster.start(0)?;
    assert_eq!(revision(&client.call(&StatusRequest {})?.header), written);
    let new_gateway = Gateway::start_for(&[cluster.endpoint(0)])?;
    assert_eq!(revision(&new_gateway.client()?.call(&StatusRequest {})?.header), 0);
    let serializable = RangeRequest { serializable: true, ..get("k") };
    client.call_with(&serializable, &[("grpc-timeout", "1500m")]).unwrap_err();
    cluster.start(1)?;
    // The election can take longer than the 7 s for which a call waits during an outage.
    cluster.wait_until_whole()?;
    assert_eq!(client.call(&serializable)?.kvs[0].value, "v");
    Ok(())
}

#[test]
fn gateway_that_starts_before_its_cluster_reports_no_leader_and_then_serves() -> Result<()> {
    let (mut cluster, _) = running(1)?;
    kill(&mut cluster, 0)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    assert_eq!(client.call(&put("k", "v")), Err(Status::NO_LEADER));
    cluster.start(0)?;
    let header = client.call(&put("k", "v"))?.header.unwrap();
    assert!(header.revision == 2 && header.cluster_id != 0, "{header:?}");
    Ok(())
}

/// Restores the data of a stopped node, and starts the new cluster at its address.
fn restore(cluster: &mut Cluster, node: usize) -> Result<()> {
    let survivor = cluster.directory().join("survivor");
    fs::rename(cluster.data(node), &survivor)?;
    let mut restore = Command::new(program());
    restore.arg("restore").arg(survivor).args(cluster.command(node).get_args());
    let restored = run(restore, b"")?;
    ensure!(restored.status == 0, "{restored:?}");
    cluster.start(node)
}

#[test]
fn restore_ends_the_streams_and_changes_the_cluster_id() -> Result<()> {
    let (mut cluster, _gateway, mut client) = start(1)?;
    let old = client.call(&put("k", "v"))?.header.unwrap();
    let mut renewals = client.open()?;
    client.send(&mut renewals, &LeaseKeepAliveRequest { id: 1 })?;
    client.receive(&mut renewals)?;
    client.call(&put("job/holder", ""))?;
    let mut waiter = client.open()?;
    client.send(&mut waiter, &LockRequest { name: "job".into(), lease: 0 })?;
    let queue = RangeRequest { range_end: "job0".into(), ..get("job/") };
    eventually("a waiter", || client.call(&queue).ok().filter(|range| range.count == 2))?;

    kill(&mut cluster, 0)?;
    restore(&mut cluster, 0)?;

    let ended = client.receive(&mut renewals).unwrap_err();
    assert!(ended.code == Code::UNAVAILABLE && ended.message.contains("replaced"), "{ended}");
    assert_eq!(client.receive(&mut waiter), Err(ended));
    let read = client.call(&get("k"))?;
    let new = read.header.unwrap();
    assert_eq!(read.kvs[0].value, "v");
    // #16028: a cache must not mistake the restored history for the one that it has followed.
    assert!(new.cluster_id != old.cluster_id && new.revision > old.revision, "{old:?} {new:?}");
    assert_eq!(
        client.call(&RangeRequest { revision: old.revision, ..get("k") }),
        Err(Status::COMPACTED)
    );
    Ok(())
}

#[test]
fn one_restored_node_is_served_once_the_old_majority_is_known_to_be_gone() -> Result<()> {
    let (mut cluster, mut gateway, mut client) = start(3)?;
    let old = client.call(&put("k", "v"))?.header.unwrap();
    // The followers can commit the put before node 1 has stored it, but a snapshot waits for that.
    ensure!(kv(&cluster, 0, "snapshot")?.status == 0);
    stop(&cluster, 1)?;
    stop(&cluster, 2)?;
    kill(&mut cluster, 0)?;
    restore(&mut cluster, 0)?;
    gateway.wait_for_log("the old one may still be running")?;

    // One of the other machines stays unresponsive, and one comes back with an empty node.
    kill(&mut cluster, 1)?;
    fs::remove_dir_all(cluster.data(1))?;
    cluster.start(1)?;
    gateway.wait_for_log("the cluster was replaced")?;
    let started_later = Gateway::start_for(&[cluster.endpoint(1), cluster.endpoint(0)])?;
    for mut client in [client, started_later.client()?] {
        assert_eq!(client.call(&get("k"))?.kvs[0].value, "v");
        assert_ne!(client.call(&put("new", ""))?.header.unwrap().cluster_id, old.cluster_id);
    }
    Ok(())
}

#[test]
fn empty_cluster_at_the_same_address_is_rejected() -> Result<()> {
    let (mut cluster, mut gateway, mut client) = start(1)?;
    client.call(&put("k", "v"))?;
    kill(&mut cluster, 0)?;
    fs::remove_dir_all(cluster.data(0))?;
    cluster.start(0)?;
    gateway.wait_for_log("is not known to be restored from this one")?;
    gateway.wait_for_log("If it has your data, as after forcing a new cluster, restart this")?;
    let stale = RangeRequest { serializable: true, ..get("k") };
    assert_eq!(client.call(&stale).unwrap_err().code, Code::UNAVAILABLE);
    Ok(())
}

#[test]
fn restored_cluster_is_rejected_while_an_old_node_responds() -> Result<()> {
    let (mut cluster, mut gateway, mut client) = start(3)?;
    client.call(&put("k", "v"))?;
    kill(&mut cluster, 1)?;
    kill(&mut cluster, 0)?;
    restore(&mut cluster, 0)?;
    gateway.wait_for_log("a node of the old one still responds")?;

    // The old cluster recovers, so the restore was a mistake, and a later outage must not make it
    // take over.
    cluster.start(1)?;
    gateway.wait_for_log("the cluster is available")?;
    kill(&mut cluster, 1)?;
    kill(&mut cluster, 2)?;
    gateway.wait_for_log("ran while the old one still served").map(drop)
}

#[test]
fn mistaken_restore_is_rejected_even_if_it_was_stopped_before_the_old_cluster_last_served()
-> Result<()> {
    let (mut cluster, mut gateway, mut client) = start(3)?;
    client.call(&put("k", "old"))?;
    kill(&mut cluster, 2)?;
    restore(&mut cluster, 2)?;
    gateway.wait_for_log("a node of another cluster")?;
    kill(&mut cluster, 2)?;
    // During this outage, the gateway dials all addresses, and so learns that the restored node has
    // stopped.
    kill(&mut cluster, 1)?;
    client.call_with(&get("k"), &[("hasleader", "true")]).unwrap_err();
    cluster.start(1)?;
    gateway.wait_for_log("the cluster is available")?;
    client.call(&put("k", "new"))?;

    (0..2).try_for_each(|node| kill(&mut cluster, node))?;
    cluster.start(2)?;
    gateway.wait_for_log("ran while the old one still served")?;
    (0..2).try_for_each(|node| cluster.start(node))?;
    // The election takes 4 to 8 s, but a call that arrives during an outage waits only 7 s.
    gateway.wait_for_log("the cluster is available")?;
    assert_eq!(client.call(&get("k"))?.kvs[0].value, "new");
    Ok(())
}

#[test]
fn gateway_whose_endpoints_are_in_two_clusters_asks_for_its_restart() -> Result<()> {
    let clusters = [bootstrapped(1)?, bootstrapped(1)?];
    let mut gateway = Gateway::start_for(&clusters.each_ref().map(|cluster| cluster.endpoint(0)))?;
    gateway.wait_for_log("Stop one of those, and restart this gateway").map(drop)
}

#[test]
fn gateway_outlives_the_only_node_in_its_endpoints() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let removed = (leader + 1) % 3;
    let gateway = Gateway::start_for(&[cluster.endpoint(removed)])?;
    let mut client = gateway.client()?;
    client.call(&put("k", "v"))?;
    let removal = kv(&cluster, leader, &format!("member remove {} --force", removed + 1))?;
    ensure!(removal.status == 0, "{removal:?}");
    cluster.wait_for_exit(removed)?;
    client.call(&put("k", "w"))?;
    // Like a serializable read during an outage, a hash normally comes only from one of the
    // endpoints.
    assert_ne!(client.call(&HashRequest {})?.header.unwrap().member_id, removed as u64 + 1);
    Ok(())
}
