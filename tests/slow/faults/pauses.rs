//! Pauses nodes with SIGSTOP, which leaves their connections open.

use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_testkit::setup::{CALM, stop};
use rustix::process::Signal;

use crate::scenario::{Scenario, ScenarioConfig};

/// From a tenth of the default maximum election timeout to five times that timeout.
const PAUSES_MS: std::ops::Range<u64> = 25..1250;
/// Long enough for new followers to measure their leader, which they must do before they replace it
/// early.
pub(crate) const MEASURING_MS: std::ops::Range<u64> = 1000..1100;

/// While the leader is paused, a new leader may accept writes. Clients that prefer the old leader
/// then check that it serves no stale reads after it resumes.
///
/// Promise: Linearizable reads.
#[test]
fn paused_leader_serves_no_stale_reads() -> Result<()> {
    ScenarioConfig::new("leader-stopped").play(|scenario| {
        while scenario.goes_on() {
            let leader = scenario.leader()?;
            pause(scenario, leader)?;
            scenario.load.wait_for(10)?;
        }
        Ok(())
    })
}

/// Promise: Linearizable reads.
#[test]
fn paused_follower_serves_no_stale_reads() -> Result<()> {
    ScenarioConfig { nodes: 5, ..ScenarioConfig::new("follower-stopped") }.play(|scenario| {
        while scenario.goes_on() {
            let follower = scenario.follower()?;
            pause(scenario, follower)?;
            scenario.load.wait_for(10)?;
        }
        Ok(())
    })
}

/// The election timeout is several seconds here, so a shorter pause of a follower must not cause an
/// election.
#[test]
fn follower_stopped_for_less_than_a_timeout_causes_no_election() -> Result<()> {
    ScenarioConfig { options: &CALM, ..ScenarioConfig::new("follower-stopped-calm") }.play(
        |scenario| {
            let began = Instant::now();
            while scenario.goes_on() {
                let follower = scenario.follower()?;
                pause(scenario, follower)?;
                scenario.load.wait_for(10)?;
            }
            let elections =
                scenario.cluster.lines_since(began, |line| line.contains("election started"));
            ensure!(elections.is_empty(), "{elections:?}");
            Ok(())
        },
    )
}

/// With the default timeouts, the followers would replace this leader while the clients wait. A
/// raised election timeout turns that off.
#[test]
fn leader_stopped_for_less_than_a_raised_timeout_is_not_replaced() -> Result<()> {
    ScenarioConfig { options: &CALM, ..ScenarioConfig::new("leader-stopped-calm") }.play(
        |scenario| {
            let leader = scenario.leader()?;
            let term = scenario.term(leader)?;
            scenario.pause(MEASURING_MS);
            scenario.note(&format!("SIGSTOP to node {} for 500 ms", leader + 1));
            stop(&scenario.cluster, leader)?;
            scenario.prove();
            scenario.pause(500..501);
            scenario.cluster.signal(leader, Signal::CONT)?;
            let written = scenario.cluster.client()?.put("after", "the pause")?;
            ensure!(written.term.0 == term, "term {term} has ended: {written:?}");
            Ok(())
        },
    )
}

fn pause(scenario: &mut Scenario, node: usize) -> Result<()> {
    scenario.note(&format!("SIGSTOP to node {}", node + 1));
    stop(&scenario.cluster, node)?;
    scenario.prove();
    scenario.pause(PAUSES_MS);
    scenario.note(&format!("SIGCONT to node {}", node + 1));
    scenario.cluster.signal(node, Signal::CONT)
}
