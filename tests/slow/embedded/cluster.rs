//! Embedded nodes as members, beside each other and beside the program `kvstore`.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvstore::client::{MemberChange, NodeId};
use kvstore::{Condition, EmbeddedNode, Ending, NodeErrorKind, NodeOptions};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{PATIENT, bootstrapped, eventually, prepared, prepared_with};

use crate::{failed_start, kv};

/// Returns the options that embed `node` of `cluster`, whose first `size` nodes are the members.
pub(crate) fn options(cluster: &Cluster, node: usize, size: usize) -> NodeOptions {
    let members = (0..size).map(|member| (member as u64 + 1, cluster.endpoint(member)));
    NodeOptions::new(cluster.data(node)).with_members(node as u64 + 1, members)
}

#[test]
fn shutdown_transfers_the_leadership_to_a_standalone_node() -> Result<()> {
    let mut cluster = prepared_with(3, &PATIENT)?;
    let seconds = Duration::from_secs;
    let options = options(&cluster, 0, 3).with_timing(seconds(1), seconds(30)..seconds(60));
    let node = EmbeddedNode::start(options)?;
    (1..3).try_for_each(|other| cluster.start(other))?;
    node.wait_until_serving(TIMEOUT)?;
    let client = node.client()?;
    assert_eq!(client.put("key", "first")?.node, node.id());

    let since = std::time::Instant::now();
    node.shutdown()?;
    let elected = cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
    assert!(elected.text.contains("transfer"), "{}", elected.text);
    assert_ne!(client.put("key", "second")?.node, NodeId(1));
    Ok(())
}

#[test]
fn lone_node_needs_a_fixed_address_to_grow_and_reports_its_removal() -> Result<()> {
    let mut cluster = prepared(2)?;
    let lone = NodeOptions::new(cluster.data(0));
    let first = EmbeddedNode::start(lone.clone())?;
    first.client()?.put("key", "value")?;
    let refused = kv(&first, "member add 2")?;
    let names_both = ["`with_members`", "`with_join`"].iter().all(|it| refused.stderr.contains(it));
    ensure!(refused.status == 4 && names_both, "{refused:?}");
    let mut joiner = std::process::Command::new(kvstore_testkit::setup::program());
    joiner.args(["--id", "2", "--join", "--peers", first.address()]);
    joiner.args(["--port", &cluster.port(1).to_string(), "--data-dir"]).arg(cluster.data(1));
    let since = std::time::Instant::now();
    cluster.start_as(1, joiner)?;
    cluster.wait_for_line(1, since, |line| line.contains("restart it with a fixed address"))?;
    cluster.signal(1, rustix::process::Signal::KILL)?;
    cluster.wait_for_exit(1)?;
    drop(first);
    let first = EmbeddedNode::start(options(&cluster, 0, 2).with_join())?;
    first.wait_until_serving(TIMEOUT)?;
    ensure!(kv(&first, "member add 2")?.status == 0);
    // The invitation alone must not keep the node from starting as before.
    drop(first);
    EmbeddedNode::start(lone.clone())?.shutdown()?;

    let error = failed_start(options(&cluster, 0, 1), NodeErrorKind::InvalidOptions);
    assert!(error.to_string().contains("`with_join`"), "it lists only itself again: {error}");
    let first = EmbeddedNode::start(options(&cluster, 0, 2).with_join())?;
    let second = EmbeddedNode::start(options(&cluster, 1, 2).with_join())?;
    second.wait_until_serving(TIMEOUT)?;
    assert_eq!(second.client()?.get_text("key")?.value.as_deref(), Some("value"));
    assert_eq!(first.client()?.members()?.value.members.len(), 2);
    drop(first);
    let error = failed_start(lone, NodeErrorKind::InvalidOptions);
    assert!(error.to_string().contains("needs a fixed address"), "{error}");

    let first = EmbeddedNode::start(options(&cluster, 0, 2))?;
    let removal = kv(&first, "member remove 2 --force")?;
    ensure!(removal.status == 0, "{removal:?}");
    assert_eq!(second.wait_until_ended()?, Ending::Removed);
    failed_start(options(&cluster, 1, 2), NodeErrorKind::Removed);
    Ok(())
}

#[test]
fn replaced_node_that_lists_only_itself_rejoins_by_its_advice() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    cluster.client()?.put("key", "value")?;
    cluster.signal(2, rustix::process::Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    std::fs::remove_dir_all(cluster.data(2))?;
    let alone = NodeOptions::new(cluster.data(2)).with_members(3, [(3, cluster.endpoint(2))]);
    let node = EmbeddedNode::start(alone)?;
    let state = eventually("a dial from the cluster", || {
        let state = node.state();
        (state.condition == Condition::NeedsReplacement).then_some(state)
    })?;
    assert!(state.to_string().contains("must list another member"), "{state}");

    cluster.client_of(0)?.change_members(&MemberChange::replace(NodeId(3)))?;
    drop(node);
    let node = EmbeddedNode::start(options(&cluster, 2, 3).with_join())?;
    node.wait_until_serving(TIMEOUT)?;
    assert_eq!(node.client()?.get_text("key")?.value.as_deref(), Some("value"));
    Ok(())
}
