//! Members that are lost and replaced, that leave and come back.

use std::fs;

use anyhow::{Result, ensure};
use testkit::setup::{eventually, kv, voters};

use crate::scenario::{Scenario, ScenarioConfig};

/// A change of members that must succeed, whoever leads meanwhile.
fn change(stage: &Scenario, asked: usize, words: &str) -> Result<()> {
    stage.note(&format!("member {words}"));
    // A voter that has just started, or waits for its disk, is silent: a removal is rightly refused then.
    let rejections = ["add --force", "the cluster would stop"];
    let done = eventually("a leader that hears all who stay", || {
        let done = kv(&stage.cluster, asked, &format!("member {words}"));
        let is_early = done.as_ref().is_ok_and(|done| rejections.iter().any(|why| done.stderr.contains(why)));
        (!is_early).then_some(done)
    })??;
    ensure!(done.status == 0, "member {words}: {done:?}");
    Ok(())
}

/// Starts a node whose disk is new.
fn start_empty(stage: &mut Scenario, node: usize) -> Result<()> {
    fs::remove_dir_all(stage.cluster.data(node))?;
    stage.start(node)
}

/// Kills a node at some moment of a change, and starts it again.
fn kill_and_start(stage: &mut Scenario, node: usize) -> Result<()> {
    stage.pause(0..100);
    stage.kill(node)?;
    stage.start(node)
}

fn wait_for_voters(stage: &Scenario, expected: &[usize]) -> Result<()> {
    let mut expected: Vec<u64> = expected.iter().map(|node| *node as u64 + 1).collect();
    expected.sort_unstable();
    eventually(&format!("the voters {expected:?}"), || {
        let at = usize::try_from(expected[0]).ok()? - 1;
        (voters(&stage.cluster, at).ok()? == expected).then_some(())
    })
}

#[test]
fn lost_directories_replaced_under_load_and_kills_lose_and_repeat_nothing() -> Result<()> {
    ScenarioConfig::new("members-replaced").play(|stage| {
        loop {
            let lost = stage.shuffled()[0];
            stage.kill(lost)?;
            let leader = stage.leader_other_than(lost)?;
            change(stage, leader, &format!("replace {}", lost + 1))?;
            start_empty(stage, lost)?;
            let leader = stage.leader()?;
            kill_and_start(stage, leader)?;
            wait_for_voters(stage, &[0, 1, 2])?;
            stage.prove();
            stage.load.wait_for(20)?;
            if !stage.goes_on() {
                return Ok(());
            }
        }
    })
}

#[test]
fn members_that_leave_and_come_back_under_load_and_kills_lose_and_repeat_nothing() -> Result<()> {
    ScenarioConfig { nodes: 5, ..ScenarioConfig::new("members-come-and-go") }.play(|stage| {
        loop {
            let order = stage.shuffled();
            let (leaving, staying) = order.split_at(2);
            let ids = leaving.iter().map(|node| (node + 1).to_string()).collect::<Vec<_>>().join(" ");
            change(stage, staying[0], &format!("remove {ids}"))?;
            kill_and_start(stage, staying[1])?;
            for node in leaving {
                let status = stage.cluster.wait_for_exit(*node)?;
                ensure!(status.success(), "node {} was removed and ended with {status}", node + 1);
            }
            wait_for_voters(stage, staying)?;
            stage.prove();
            stage.load.wait_for(20)?;
            for node in leaving {
                change(stage, staying[0], &format!("add {}", node + 1))?;
                start_empty(stage, *node)?;
            }
            let leader = stage.leader()?;
            kill_and_start(stage, leader)?;
            wait_for_voters(stage, &order)?;
            stage.prove();
            stage.load.wait_for(20)?;
            if !stage.goes_on() {
                return Ok(());
            }
        }
    })
}
