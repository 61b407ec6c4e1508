//! Brings embedded nodes into each [`Condition`] that needs an operator, and follows its advice.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, mem, process, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Consistency, MemberChange, NodeId};
use kvstore::{Condition, EmbeddedNode, NodeErrorKind, NodeOptions, NodeState, Restore};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use kvstore_testkit::bit_flips::flip_in_process;
use kvstore_testkit::setup::{
    PATIENT, bootstrapped, client_of, eventually, prepared, prepared_with, program, running, stop,
};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cluster::options;
use crate::host::{in_child, on_next_log_of};
use crate::kv;

const VALUE: &str = "0-is-the-first-byte-of-a-value-that-is-long-enough-for-a-separate-allocation";

/// Waits until `node` has a state whose text contains `text`, that serves or does not, and in which
/// the metric `gauge` is 1. Returns that state.
fn wait_for_state(
    node: &EmbeddedNode,
    is_serving: bool,
    text: &str,
    gauge: &str,
) -> Result<NodeState> {
    eventually(&format!("{text:?} and {gauge} on node {}", node.id()), || {
        let state = node.state();
        let is_raised = node.metrics().contains(&format!("\nkvstore_{gauge} 1\n"));
        (is_raised && state.is_serving == is_serving && state.to_string().contains(text))
            .then_some(state)
    })
    .with_context(|| format!("the state is {:?}", node.state()))
}

/// Checks that `node` becomes healthy, has `value` under `key`, and accepts a write.
fn check_serves(node: &EmbeddedNode, value: &str) -> Result<()> {
    eventually("a healthy node", || (node.state().condition == Condition::Serving).then_some(()))
        .with_context(|| format!("the state is {:?}", node.state()))?;
    let client = node.client()?.with_timeout(TIMEOUT);
    for client in [client.clone(), client.with_consistency(Consistency::Stale)] {
        assert_eq!(client.get_text("key")?.value.as_deref(), Some(value));
    }
    client.put("other", "value")?;
    Ok(())
}

/// Waits until the followers have the leader's whole log on their disks.
fn wait_until_durable(cluster: &Cluster) -> Result<()> {
    let client = cluster.client()?;
    eventually("the whole log on the followers' disks", || {
        let members = client.members().ok()?.value.members;
        members.iter().all(|member| member.lag == Some(0)).then_some(())
    })
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Replaces the directory `data` with its older `copy`.
fn put_back(copy: &Path, data: &Path) -> Result<()> {
    fs::remove_dir_all(data)?;
    Ok(fs::rename(copy, data)?)
}

/// Replaces the stopped member `node` through the member `other`, and starts it on an empty directory.
fn replace(cluster: &Cluster, node: usize, other: usize) -> Result<EmbeddedNode> {
    let id = NodeId(node as u64 + 1);
    client_of(cluster, &[other], TIMEOUT)?.change_members(&MemberChange::replace(id))?;
    fs::rename(cluster.data(node), cluster.directory().join("aside"))?;
    Ok(EmbeddedNode::start(options(cluster, node, 3).with_join())?)
}

/// Flips a bit of [`VALUE`] in the memory of this process, which must run only the calling test.
fn flip_value() -> Result<()> {
    // The alignment of an allocation selects the stored value.
    let flipped = flip_in_process(process::id(), &VALUE.as_bytes()[..16], 16)?;
    ensure!(flipped > 0, "the value is not in memory");
    Ok(())
}

#[test]
fn nodes_of_two_histories_report_a_conflict_and_the_lost_write_can_be_restored() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    wait_until_durable(&cluster)?;
    let old = cluster.directory().join("old");
    (1..3).try_for_each(|node| kill(&mut cluster, node))?;
    copy(&cluster.data(1), &old)?;
    cluster.start(1)?;
    // The second write stores that the first one is committed.
    for _ in 0..2 {
        client_of(&cluster, &[0], TIMEOUT)?.put("key", "lost")?;
    }
    (0..2).try_for_each(|node| kill(&mut cluster, node))?;
    put_back(&old, &cluster.data(1))?;
    let second = EmbeddedNode::start(options(&cluster, 1, 3))?;
    cluster.start(2)?;
    client_of(&cluster, &[1, 2], TIMEOUT)?.put("key", "new")?;

    // A node ends after three election timeouts, so a high timeout keeps the conflict open.
    let seconds = Duration::from_secs;
    let patient = options(&cluster, 0, 3).with_timing(seconds(1), seconds(30)..seconds(60));
    let first = EmbeddedNode::start(patient)?;
    for (node, is_serving) in [(&first, false), (&second, true)] {
        let state = wait_for_state(node, is_serving, "ignore each other", "cluster_conflict")?;
        assert_eq!(state.condition, Condition::Conflict(state.to_string()));
    }
    drop(first);
    let error = EmbeddedNode::start(options(&cluster, 0, 3))?.wait_until_ended().unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::Unfit, "{error}");
    assert!(error.to_string().contains("may have the only copy"), "{error}");

    // These are the steps of "After a rollback" that keep the running cluster.
    let separate = prepared(1)?;
    Restore::new(cluster.data(0)).run(&options(&separate, 0, 1))?;
    check_serves(&EmbeddedNode::start(options(&separate, 0, 1))?, "lost")?;
    check_serves(&replace(&cluster, 0, 1)?, "new")?;
    check_serves(&second, "new")
}

#[test]
fn nodes_of_two_clusters_report_a_conflict_and_the_writes_of_both_survive() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    cluster.client()?.put("key", "first")?;
    wait_until_durable(&cluster)?;
    (0..3).try_for_each(|node| kill(&mut cluster, node))?;
    // Node 1 lists only itself, and no member dials it, so it forms a second cluster.
    fs::remove_dir_all(cluster.data(0))?;
    let alone = EmbeddedNode::start(options(&cluster, 0, 1))?;
    alone.client()?.with_timeout(TIMEOUT).put("key", "second")?;
    let member = EmbeddedNode::start(options(&cluster, 1, 3))?;
    cluster.start(2)?;
    for (node, value) in [(&alone, "second"), (&member, "first")] {
        let state = wait_for_state(node, true, "are in different clusters", "cluster_conflict")?;
        assert_eq!(state.condition, Condition::Conflict(state.to_string()));
        assert!(state.to_string().contains("#kvstoreclusterconflict"), "{state}");
        let client = node.client()?.with_timeout(TIMEOUT);
        assert_eq!(client.get_text("key")?.value.as_deref(), Some(value));
    }

    // These are the steps of "KvstoreClusterConflict" that keep the first cluster.
    alone.shutdown()?;
    let separate = prepared(1)?;
    Restore::new(cluster.data(0)).run(&options(&separate, 0, 1))?;
    check_serves(&EmbeddedNode::start(options(&separate, 0, 1))?, "second")?;
    let replacement = replace(&cluster, 0, 1)?;
    check_serves(&replacement, "first")?;
    check_serves(&member, "first")
}

/// Returns a cluster whose node 3 is down, and has an old copy of its directory. The latest one is
/// `latest` in the cluster's directory.
fn with_old_third_node() -> Result<Cluster> {
    let mut cluster = bootstrapped(3)?;
    wait_until_durable(&cluster)?;
    let old = cluster.directory().join("old");
    kill(&mut cluster, 2)?;
    copy(&cluster.data(2), &old)?;
    // Without node 2, the leader needs node 3 for a write, and so knows how far its log has reached.
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    kill(&mut cluster, 1)?;
    client_of(&cluster, &[0], TIMEOUT)?.put("key", "value")?;
    cluster.start(1)?;
    cluster.wait_until_whole()?;
    kill(&mut cluster, 2)?;
    fs::rename(cluster.data(2), cluster.directory().join("latest"))?;
    fs::rename(old, cluster.data(2))?;
    Ok(cluster)
}

#[test]
fn old_copy_needs_a_replacement_and_then_serves() -> Result<()> {
    let cluster = with_old_third_node()?;
    let node = EmbeddedNode::start(options(&cluster, 2, 3))?;
    let state = wait_for_state(&node, false, "To replace node 3, stop it", "cluster_conflict")?;
    assert_eq!(state.condition, Condition::NeedsReplacement);
    assert!(!state.to_string().contains("--"), "an embedded node has no flags: {state}");
    drop(node);
    check_serves(&replace(&cluster, 2, 0)?, "value")
}

#[test]
fn stranded_node_serves_again_on_its_latest_directory() -> Result<()> {
    let mut cluster = with_old_third_node()?;
    kill(&mut cluster, 1)?;
    let node = EmbeddedNode::start(options(&cluster, 2, 3))?;
    let state =
        wait_for_state(&node, false, "Put the latest directories back", "cluster_conflict")?;
    assert_eq!(state.condition, Condition::Conflict(state.to_string()));
    assert!(state.to_string().contains("start node 2, which may"), "{state}");
    drop(node);
    put_back(&cluster.directory().join("latest"), &cluster.data(2))?;
    check_serves(&EmbeddedNode::start(options(&cluster, 2, 3))?, "value")
}

#[test]
fn superseded_only_voter_needs_a_replacement_and_then_serves() -> Result<()> {
    let mut cluster = Cluster::new(program(), 3, |node, ports| list_of_others(node, &ports[..1]))?;
    let old = cluster.directory().join("old");
    let node = EmbeddedNode::start(options(&cluster, 0, 1))?;
    node.client()?.with_timeout(TIMEOUT).put("key", "old")?;
    node.shutdown()?;
    copy(&cluster.data(0), &old)?;
    for node in 0..3 {
        let mut command = cluster.command(node);
        command.arg("--join");
        cluster.start_as(node, command)?;
    }
    for words in ["member add 2 --wait", "member add 3 --wait", "put key new"] {
        let ended = kvstore_testkit::setup::kv(&cluster, 0, words)?;
        ensure!(ended.status == 0, "{words}: {ended:?}");
    }
    cluster.wait_until_whole()?;
    kill(&mut cluster, 0)?;
    put_back(&old, &cluster.data(0))?;

    let node = EmbeddedNode::start(options(&cluster, 0, 1))?;
    let state = wait_for_state(&node, false, "has a later list of members", "cluster_conflict")?;
    assert_eq!(state.condition, Condition::NeedsReplacement);
    assert!(state.to_string().contains("To replace node 1, stop it"), "{state}");
    drop(node);
    check_serves(&replace(&cluster, 0, 1)?, "new")
}

#[test]
fn node_that_lost_its_directory_serves_again_once_it_is_moved_back() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    cluster.client()?.put("key", "old")?;
    wait_until_durable(&cluster)?;
    kill(&mut cluster, 2)?;
    let node = EmbeddedNode::start(options(&cluster, 2, 3))?;
    check_serves(&node, "old")?;
    let moved = cluster.directory().join("moved");
    fs::rename(cluster.data(2), &moved)?;
    let state = wait_for_state(&node, false, "Move them back", "data_directory_lost")?;
    assert_eq!(state.condition, Condition::DirectoryLost);
    client_of(&cluster, &[0, 1], TIMEOUT)?.put("key", "new")?;
    fs::rename(moved, cluster.data(2))?;
    // A stale read may return the old value until the node has applied the write.
    let stale = node.client()?.with_consistency(Consistency::Stale);
    eventually("the new value", || stale.get_text("key").ok()?.value.filter(|it| it == "new"))?;
    check_serves(&node, "new")
}

#[test]
fn node_waits_for_a_missing_member_and_serves_once_it_is_started() -> Result<()> {
    let mut cluster = prepared(2)?;
    let node = EmbeddedNode::start(options(&cluster, 0, 2))?;
    let waiting = Condition::WaitingForMembers(vec![cluster.endpoint(1)]);
    let state = eventually("the missing member", || {
        Some(node.state()).filter(|it| it.condition == waiting)
    })?;
    assert!(!state.is_serving && state.to_string().contains(&cluster.endpoint(1)), "{state}");
    cluster.start(1)?;
    node.client()?.with_timeout(TIMEOUT).put("key", "value")?;
    check_serves(&node, "value")
}

#[test]
fn node_that_is_not_invited_serves_once_it_is_added() -> Result<()> {
    let mut cluster = Cluster::new(program(), 3, |node, ports| list_of_others(node, &ports[..2]))?;
    (0..2).try_for_each(|node| cluster.start(node))?;
    client_of(&cluster, &[0, 1], TIMEOUT)?.put("key", "value")?;
    let node = EmbeddedNode::start(options(&cluster, 2, 3).with_join())?;
    let state = eventually("the cluster's rejection", || {
        Some(node.state()).filter(|it| it.condition == Condition::NotInvited)
    })?;
    assert!(!state.is_serving && state.to_string().contains("add it to the cluster"), "{state}");
    let added = kvstore_testkit::setup::kv(&cluster, 0, "member add 3 --wait")?;
    ensure!(added.status == 0, "{added:?}");
    check_serves(&node, "value")
}

#[test]
fn quarantined_node_is_repaired_once_a_majority_is_intact() -> Result<()> {
    let body = || {
        let mut cluster = bootstrapped(3)?;
        wait_until_durable(&cluster)?;
        kill(&mut cluster, 2)?;
        let (heartbeat, seconds) = (Duration::from_millis(200), Duration::from_secs);
        let calm = options(&cluster, 2, 3).with_timing(heartbeat, seconds(4)..seconds(8));
        let node = EmbeddedNode::start(calm)?;
        ensure!(kv(&node, &format!("put key {VALUE}"))?.status == 0);
        check_serves(&node, VALUE)?;
        let is_applied = || node.state().used_bytes > VALUE.len() as u64;
        eventually("the value on this node", || is_applied().then_some(()))?;
        // The repair needs a majority of intact nodes, so the quarantine lasts while node 2 is down.
        kill(&mut cluster, 1)?;
        flip_value()?;
        let state = wait_for_state(&node, false, "the node's data is wrong", "corruption_alarm")?;
        assert_eq!(state.condition, Condition::Quarantined);
        cluster.start(1)?;
        check_serves(&node, VALUE)
    };
    in_child(&[], body).map(drop)
}

/// Returns a cluster of four voters and its embedded leader, node 1. Node 4 is down, and the others
/// have agreed on their data. Only such nodes dispute each other's data.
fn agreed_without_fourth_node() -> Result<(Cluster, EmbeddedNode)> {
    // If node 1 were the smallest, it would log a lower limit at some time after node 4 has gone.
    let small = ["--max-memory-bytes", "268435456"];
    let mut cluster = prepared_with(4, &[&PATIENT[..], &small[..]].concat())?;
    let seconds = Duration::from_secs;
    let patient = options(&cluster, 0, 4).with_timing(seconds(1), seconds(30)..seconds(60));
    let node = EmbeddedNode::start(patient.with_memory_budget(1 << 30))?;
    (1..4).try_for_each(|other| cluster.start(other))?;
    node.wait_until_serving(TIMEOUT)?;
    eventually("a quota", || (node.state().quota_bytes < u64::MAX).then_some(()))?;
    node.client()?.with_timeout(TIMEOUT).put("key", "old")?;
    let commit = cluster.status(0)?.commit;
    for other in 1..4 {
        eventually("the applied write", || {
            cluster.status(other).ok().filter(|status| status.applied >= commit)
        })?;
    }
    kill(&mut cluster, 3)?;
    // A snapshot waits until the three nodes have agreed.
    for node in 0..3 {
        let ended = kvstore_testkit::setup::kv(&cluster, node, "snapshot")?;
        ensure!(ended.status == 0, "{ended:?}");
    }
    Ok((cluster, node))
}

/// A bit flips in an entry that node 2 has stored but not applied, so its wrong data matches its
/// digest. The cluster needs four voters: with three, storing the entry on node 2 would commit it.
#[test]
fn dispute_is_decided_once_the_voter_that_was_down_is_started() -> Result<()> {
    let (mut cluster, node) = agreed_without_fourth_node()?;
    // `flip_in_process` misses a copy that crosses a page boundary.
    let value = VALUE.repeat(2);
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    let (since, last_index) = (Instant::now(), cluster.status(0)?.last_index);
    stop(&cluster, 2)?;
    thread::scope(|scope| -> Result<()> {
        let put = scope.spawn(|| client.put("key", value.clone()).map(drop));
        eventually("the entry on node 2", || {
            (cluster.status(1).ok()?.last_index > last_index).then_some(())
        })?;
        stop(&cluster, 1)?;
        let pid = cluster.pid(1)?.as_raw_nonzero().get().cast_unsigned();
        ensure!(
            flip_in_process(pid, &VALUE.as_bytes()[..16], 1)? > 0,
            "the value is not in memory"
        );
        (1..3).try_for_each(|other| cluster.signal(other, Signal::CONT))?;
        Ok(put.join().expect("the put does not panic")?)
    })?;
    let advice = "start the members that are down";
    let state = wait_for_state(&node, false, advice, "corruption_alarm")?;
    assert_eq!(state.condition, Condition::Quarantined);

    cluster.start(3)?;
    cluster.wait_for_line(1, since, |line| line.contains("this node is repaired"))?;
    check_serves(&node, &value)
}

#[test]
fn node_whose_event_loop_hangs_is_stuck_until_its_process_is_restarted() -> Result<()> {
    const DIRECTORY: &str = "EMBEDDED_TEST_DIRECTORY";
    let hang = || {
        let node = EmbeddedNode::start(NodeOptions::new(env::var(DIRECTORY)?))?;
        node.client()?.put("key", "value")?;
        on_next_log_of("kv1-loop", || {
            loop {
                thread::park();
            }
        });
        let state = eventually("a stuck node", || {
            Some(node.state()).filter(|it| it.condition == Condition::Stuck)
        })?;
        assert!(!state.is_serving && state.to_string().contains("restart its process"), "{state}");
        assert!(node.wait_until_serving(Duration::ZERO).is_err());
        assert_eq!(node.metrics(), "", "the last metrics would say that the node is healthy");
        // The process ends without a shutdown, as it does when a supervisor kills it.
        mem::forget(node);
        Ok(())
    };
    // The child hangs, and this process takes its place on the same directory.
    if env::var_os(DIRECTORY).is_some() {
        return hang();
    }
    let directory = TempDir::new()?;
    in_child(&["env", &format!("{DIRECTORY}={}", directory.path().display())], hang)?;
    check_serves(&EmbeddedNode::start(NodeOptions::new(directory.path()))?, "value")
}

#[test]
fn lone_node_with_damaged_memory_is_stuck_until_it_is_restarted() -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        let node = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
        node.client()?.put("key", VALUE)?;
        flip_value()?;
        let state = wait_for_state(&node, false, "restart it", "corruption_alarm")?;
        assert_eq!(state.condition, Condition::Stuck);
        node.shutdown()?;
        check_serves(&EmbeddedNode::start(NodeOptions::new(directory.path()))?, VALUE)
    };
    in_child(&[], body).map(drop)
}
