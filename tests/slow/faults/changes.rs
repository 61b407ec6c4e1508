//! Replaces, removes and adds members under load, while nodes are killed.

use std::fs;

use anyhow::{Result, ensure};
use kvstore_testkit::setup::{eventually, kv, voters};

use crate::scenario::{Scenario, ScenarioConfig};

/// Runs a membership change that must succeed, even if the leader changes.
fn change(scenario: &Scenario, asked: usize, words: &str) -> Result<()> {
    scenario.note(&format!("member {words}"));
    // A voter that has just started or is waiting for its disk looks unresponsive. The leader
    // correctly rejects a removal then, so retry.
    let rejections = ["add --force", "the cluster would stop"];
    let done = eventually("a leader that hears all who stay", || {
        let done = kv(&scenario.cluster, asked, &format!("member {words}"));
        let is_early =
            done.as_ref().is_ok_and(|done| rejections.iter().any(|why| done.stderr.contains(why)));
        (!is_early).then_some(done)
    })??;
    ensure!(done.status == 0, "member {words}: {done:?}");
    Ok(())
}

/// Starts a node with an empty data directory.
fn start_empty(scenario: &mut Scenario, node: usize) -> Result<()> {
    fs::remove_dir_all(scenario.cluster.data(node))?;
    scenario.start(node)
}

/// Kills a node after a random delay of up to 100 ms, and restarts it.
fn kill_and_start(scenario: &mut Scenario, node: usize) -> Result<()> {
    scenario.pause(0..100);
    scenario.kill(node)?;
    scenario.start(node)
}

fn wait_for_voters(scenario: &Scenario, expected: &[usize]) -> Result<()> {
    let mut expected: Vec<u64> = expected.iter().map(|node| *node as u64 + 1).collect();
    expected.sort_unstable();
    eventually(&format!("the voters {expected:?}"), || {
        let at = usize::try_from(expected[0]).ok()? - 1;
        (voters(&scenario.cluster, at).ok()? == expected).then_some(())
    })
}

/// Promise: Online membership changes.
#[test]
fn lost_directories_replaced_under_load_and_kills_lose_and_repeat_nothing() -> Result<()> {
    ScenarioConfig::new("members-replaced").play(|scenario| {
        loop {
            let lost = scenario.shuffled()[0];
            scenario.kill(lost)?;
            let leader = scenario.leader_other_than(lost)?;
            change(scenario, leader, &format!("replace {}", lost + 1))?;
            start_empty(scenario, lost)?;
            let leader = scenario.leader()?;
            kill_and_start(scenario, leader)?;
            wait_for_voters(scenario, &[0, 1, 2])?;
            scenario.prove();
            scenario.load.wait_for(20)?;
            if !scenario.goes_on() {
                return Ok(());
            }
        }
    })
}

#[test]
fn members_that_leave_and_come_back_under_load_and_kills_lose_and_repeat_nothing() -> Result<()> {
    ScenarioConfig { nodes: 5, ..ScenarioConfig::new("members-come-and-go") }.play(|scenario| {
        loop {
            let order = scenario.shuffled();
            let (leaving, staying) = order.split_at(2);
            let ids =
                leaving.iter().map(|node| (node + 1).to_string()).collect::<Vec<_>>().join(" ");
            change(scenario, staying[0], &format!("remove {ids}"))?;
            kill_and_start(scenario, staying[1])?;
            for node in leaving {
                let status = scenario.cluster.wait_for_exit(*node)?;
                ensure!(status.success(), "node {} was removed and ended with {status}", node + 1);
            }
            wait_for_voters(scenario, staying)?;
            scenario.prove();
            scenario.load.wait_for(20)?;
            for node in leaving {
                change(scenario, staying[0], &format!("add {}", node + 1))?;
                start_empty(scenario, *node)?;
            }
            let leader = scenario.leader()?;
            kill_and_start(scenario, leader)?;
            wait_for_voters(scenario, &order)?;
            scenario.prove();
            scenario.load.wait_for(20)?;
            if !scenario.goes_on() {
                return Ok(());
            }
        }
    })
}
