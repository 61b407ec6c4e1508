//! Brings embedded nodes into each [`Condition`] that needs an operator, and follows its advice.

use std::path::Path;
use std::time::Duration;
use std::{fs, process};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Consistency, MemberChange, NodeId};
use kvstore::{Condition, EmbeddedNode, NodeErrorKind, NodeOptions, NodeState, Restore};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::bit_flips::flip_in_process;
use kvstore_testkit::setup::{bootstrapped, client_of, eventually, prepared, running};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cluster::options;
use crate::host::in_child;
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

    // A node ends after three election timeouts, so long ones keep the conflict open.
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
fn old_copy_needs_a_replacement_and_then_serves() -> Result<()> {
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
    put_back(&old, &cluster.data(2))?;

    let node = EmbeddedNode::start(options(&cluster, 2, 3))?;
    let state = wait_for_state(&node, false, "To replace node 3, stop it", "cluster_conflict")?;
    assert_eq!(state.condition, Condition::NeedsReplacement);
    assert!(!state.to_string().contains("--"), "an embedded node has no flags: {state}");
    drop(node);
    check_serves(&replace(&cluster, 2, 0)?, "value")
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
