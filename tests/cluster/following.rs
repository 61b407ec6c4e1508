//! Tests that every view of a cluster shows that it follows another store.

use anyhow::{Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore::client::{Error, Revision, StoreError};
use kvstore_core::wire::client::{FollowStage, FollowStep, Operation};
use kvstore_support::local_cluster::TIMEOUT;
use rustix::process::Signal;
use testkit::setup::{bootstrapped, client_of, kv};

use crate::http::{page, watch};
use crate::inspect::inspect;

const SENTENCE: &str = "the cluster follows the source e7cd and rejects other writes (lag: 32 revisions";

#[test]
fn status_metrics_live_view_and_inspect_show_the_following_state_with_its_lag() -> Result<()> {
    let mut cluster = bootstrapped(1)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    let send = |step| client.write(Operation::Follow { owner: 1, step });
    let addresses = vec!["etcd:2379".to_owned()];
    send(FollowStep::Claim { source: 0xE7CD, addresses, unless_after: FollowStage::Following })?;
    let after = send(FollowStep::Restart { revision: Revision(10) })?.revision;
    ensure!(client.get("key").err() == Some(Error::Store(StoreError::Following)));
    send(FollowStep::Enter(FollowStage::Following))?;
    send(FollowStep::Apply {
        after,
        changes: Vec::new(),
        is_partial: false,
        newest: Revision(42),
        oldest: after,
    })?;
    ensure!(client.get("key")?.value.is_none());
    ensure!(kv(&cluster, 0, "--json put key value")?.json()["error"] == "following");

    let status = kv(&cluster, 0, "status")?;
    ensure!(status.text().contains(SENTENCE), "{status:?}");
    let (_, metrics) = page(cluster.port(0), "/metrics")?;
    for sample in ["kvstore_following{stage=\"following\"} 1", "kvstore_following_lag_revisions 32"] {
        ensure!(metrics.lines().any(|line| line == sample), "{metrics}");
    }
    let (_, view) = watch(&cluster, 0)?;
    ensure!(view["following"].as_str().is_some_and(|sentence| sentence.starts_with(SENTENCE)), "{view}");

    let backup = cluster.directory().join("all.backup");
    kv(&cluster, 0, &format!("backup {}", backup.display()))?;
    let mut reports = vec![kv(&cluster, 0, "--json status")?.json()["nodes"][0].take()];
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    for path in [backup, cluster.data(0)] {
        let report = inspect(&path, &[])?;
        ensure!(report.text().contains(SENTENCE), "{report:?}");
        reports.push(inspect(&path, &["--json"])?.json());
    }
    for report in reports {
        ensure!(report["following"]["stage"] == "following" && report["following"]["lag"] == 32, "{report}");
    }
    Ok(())
}
