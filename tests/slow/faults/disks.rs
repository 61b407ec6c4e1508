//! Makes `fdatasync` fail or stall on running nodes.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_testkit::setup::eventually;
use rand::RngExt;

use crate::scenario::{Scenario, ScenarioConfig};
use crate::syscalls::{Injection, require_injection};

fn inject(scenario: &Scenario, node: usize, fault: &str) -> Result<Injection> {
    scenario.note(&format!("fdatasync of node {}: {fault}", node + 1));
    let report = scenario.cluster.directory().join(format!("syncs-{}", node + 1));
    Injection::attach(scenario.cluster.pid(node)?, fault, &report)?
        .context("strace cannot attach to the node")
}

/// Fails one sync, alternately on the leader and on a follower. The node must exit immediately and
/// log why, because a later successful sync would not prove that the data is on disk. After a
/// restart it must have lost nothing.
///
/// Promise: Fail-stop on disk errors.
#[test]
fn node_exits_on_a_failed_sync_and_loses_no_write() -> Result<()> {
    require_injection()?;
    ScenarioConfig::new("sync-fails").play(|scenario| {
        for turn in 0.. {
            if turn >= 2 && !scenario.goes_on() {
                break;
            }
            let victim = if turn % 2 == 0 { scenario.leader()? } else { scenario.follower()? };
            let since = Instant::now();
            // A file system returns EROFS after the kernel has remounted it read-only.
            let (error, words) =
                if turn % 2 == 0 { ("EIO", "error 5") } else { ("EROFS", "mount it for writing") };
            let injection = inject(scenario, victim, &format!("error={error}:when=1"))?;
            let status = scenario.cluster.wait_for_exit(victim)?;
            ensure!(status.code() == Some(1), "node {} ended with {status}", victim + 1);
            // The fault is injected once per thread, so the count may exceed 1.
            eventually("a sync that failed", || (injection.injected() >= 1).then_some(()))?;
            scenario.cluster.wait_for_line(victim, since, |line| {
                line.contains("cannot sync") && line.contains(words)
            })?;
            scenario.prove();
            scenario.load.wait_for(20)?;
            scenario.start(victim)?;
            scenario.load.wait_for(10)?;
        }
        Ok(())
    })
}

/// Each sync takes about as long as an election timeout, or longer. The history must stay
/// linearizable even if the leader changes.
#[test]
fn slow_syncs_on_the_leader_keep_the_history_linearizable() -> Result<()> {
    require_injection()?;
    ScenarioConfig::new("sync-slow").play(|scenario| {
        while scenario.goes_on() {
            let leader = scenario.leader()?;
            let milliseconds = scenario.rng.random_range(50..600);
            let injection =
                inject(scenario, leader, &format!("delay_exit={}", milliseconds * 1000))?;
            eventually("a slow sync", || (injection.injected() > 0).then_some(()))?;
            scenario.pause(300..1200);
            drop(injection);
            scenario.prove();
            scenario.load.wait_for(20)?;
        }
        Ok(())
    })
}
