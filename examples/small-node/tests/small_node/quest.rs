//! Runs the test with which `kvstore` checks the eight requirements of the quest.

#[path = "../../../../tests/quick/smoke/quest/requirements.rs"]
mod requirements;

use anyhow::Result;
use kvstore_local_cluster::Cluster;
use requirements::{Client, check};
use rustix::process::Signal;

use crate::setup::{client, running};

struct SmallClient;

impl Client for SmallClient {
    fn run(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
        client(cluster, node, words)
    }

    /// A node never redirects a read, so the client contacts no other node.
    fn get_from(cluster: &Cluster, node: usize, key: &str) -> Result<String> {
        Ok(client(cluster, node, &format!("get {key}"))?.trim_end().to_owned())
    }
}

/// Promise: Automatic failover.
#[test]
fn quest_passes_with_sigkill() -> Result<()> {
    check::<SmallClient>(running(3)?, Signal::KILL).map(drop)
}

#[test]
fn quest_passes_with_sigterm() -> Result<()> {
    check::<SmallClient>(running(3)?, Signal::TERM).map(drop)
}
