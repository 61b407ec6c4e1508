//! Checks the eight requirements of the quest on `kvstore`, with SIGKILL and with SIGTERM.

mod requirements;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{answered_by, bootstrapped, kv};
use requirements::{Client, check};
use rustix::process::Signal;

struct KvClient;

impl Client for KvClient {
    fn run(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
        let ended = kv(cluster, node, words)?;
        ensure!(ended.status == 0, "{words}: {ended:?}");
        Ok(ended.text().to_owned())
    }

    fn get_from(cluster: &Cluster, node: usize, key: &str) -> Result<String> {
        let object = answered_by(cluster, node, &format!("--json get {key}"))?;
        Ok(object["value"].as_str().with_context(|| format!("{key}: {object}"))?.to_owned())
    }
}

/// Promise: Automatic failover.
#[test]
fn quest_passes_with_sigkill() -> Result<()> {
    check::<KvClient>(bootstrapped(3)?, Signal::KILL).map(drop)
}

#[test]
fn quest_passes_with_sigterm() -> Result<()> {
    let status = check::<KvClient>(bootstrapped(3)?, Signal::TERM)?;
    ensure!(status.success(), "the leader exited with {status}");
    Ok(())
}
