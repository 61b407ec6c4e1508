//! Kills or terminates nodes under load, and restarts them.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore::client::Client;
use kvstore_testkit::mesh::LinkConditions;
use kvstore_testkit::setup::{eventually, program, run};
use rustix::process::Signal;

use crate::scenario::{Scenario, ScenarioConfig};

/// Promise: Exactly-once writes.
#[test]
fn leader_killed_again_and_again_loses_and_repeats_nothing() -> Result<()> {
    ScenarioConfig::new("leader-killed").play(|scenario| {
        while scenario.goes_on() {
            scenario.pause(100..600);
            let leader = scenario.leader()?;
            scenario.kill(leader)?;
            scenario.leader_other_than(leader)?;
            scenario.prove();
            scenario.load.wait_for(20)?;
            scenario.start(leader)?;
        }
        Ok(())
    })
}

/// Promise: Durability.
#[test]
fn minority_killed_and_then_all_at_once_loses_and_repeats_nothing() -> Result<()> {
    ScenarioConfig { nodes: 5, ..ScenarioConfig::new("minority-then-all-killed") }.play(
        |scenario| {
            while scenario.goes_on() {
                let victims = scenario.shuffled();
                for victim in &victims[..2] {
                    scenario.kill(*victim)?;
                }
                scenario.load.wait_for(20)?;
                scenario.prove();
                scenario.note("SIGKILL to all that are left");
                for victim in &victims[2..] {
                    scenario.cluster.signal(*victim, Signal::KILL)?;
                }
                for victim in &victims[2..] {
                    scenario.cluster.wait_for_exit(*victim)?;
                }
                for node in scenario.shuffled() {
                    scenario.start(node)?;
                }
                scenario.load.wait_for(20)?;
                scenario.prove();
            }
            Ok(())
        },
    )
}

#[test]
fn leader_terminated_repeatedly_drains_and_exits_cleanly() -> Result<()> {
    ScenarioConfig::new("leader-told-to-leave").play(|scenario| {
        while scenario.goes_on() {
            scenario.pause(100..500);
            let leader = scenario.leader()?;
            leave(scenario, leader)?;
            scenario.load.wait_for(10)?;
            scenario.start(leader)?;
        }
        Ok(())
    })
}

#[test]
fn rolling_restart_of_five_loses_and_repeats_nothing() -> Result<()> {
    ScenarioConfig { nodes: 5, ..ScenarioConfig::new("rolling-restart") }.play(|scenario| {
        // Always complete the first round, even if the time is up.
        for round in 0.. {
            for node in scenario.shuffled() {
                if round > 0 && !scenario.goes_on() {
                    return Ok(());
                }
                leave(scenario, node)?;
                scenario.start(node)?;
                let committed = scenario.cluster.status(scenario.leader()?)?.commit;
                eventually("a node that has caught up", || {
                    (scenario.cluster.status(node).ok()?.applied >= committed).then_some(())
                })?;
            }
        }
        Ok(())
    })
}

/// A margin for the log entries that a follower receives between the status request and its death.
const MARGIN: u64 = 200;

/// A tiny log limit causes a snapshot every few writes, so nodes die while taking, sending and
/// installing snapshots. Every data directory must remain valid.
///
/// Promise: Transparent snapshots and restarts.
#[test]
fn nodes_killed_while_they_compact_and_install_lose_and_repeat_nothing() -> Result<()> {
    ScenarioConfig { options: &["--snapshot-log-kib", "64"], ..ScenarioConfig::new("small-log") }
        .play(|scenario| {
            let client = scenario.cluster.client()?;
            // The history is part of the snapshot, and larger snapshots are taken less often.
            client.set_history_limit(256 << 10)?;
            let filler = Filler::start(client, 8, 4 << 10);
            let mut installed = 0;
            while scenario.goes_on() || installed == 0 {
                let follower = scenario.follower()?;
                let had = scenario.cluster.status(follower)?.last_index.0;
                scenario.kill(follower)?;
                // A log outlives the snapshot that covers it, and the follower would be sent
                // entries from it.
                for other in (0..scenario.nodes()).filter(|other| *other != follower) {
                    eventually("a log without the entries that the follower needs", || {
                        (scenario.cluster.status(other).ok()?.first_index.0 > had + MARGIN)
                            .then_some(())
                    })?;
                }
                let started = Instant::now();
                scenario.start(follower)?;
                scenario
                    .cluster
                    .wait_for_line(follower, started, |line| line.contains("snapshot installed"))?;
                installed += 1;
                scenario.prove();
                let victim = scenario.shuffled()[0];
                scenario.pause(0..100);
                scenario.kill(victim)?;
                scenario.load.wait_for(20)?;
                scenario.start(victim)?;
                scenario.wait_until_follows(victim)?;
            }
            filler.stop()?;
            kill_and_inspect_all(scenario)
        })
}

/// Kills all nodes, checks each directory with `kvstore inspect`, and restarts them.
fn kill_and_inspect_all(scenario: &mut Scenario) -> Result<()> {
    for node in scenario.shuffled() {
        scenario.kill(node)?;
    }
    for node in scenario.shuffled() {
        let mut command = Command::new(program());
        command.arg("inspect").arg(scenario.cluster.data(node));
        let said = run(command, b"")?;
        ensure!(said.status == 0, "{}{}", said.text(), said.stderr);
        scenario.start(node)?;
    }
    scenario.prove();
    Ok(())
}

/// A background writer that makes the log grow. Its writes are not recorded in the history.
pub(crate) struct Filler {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl Filler {
    /// Starts a thread that overwrites `keys` keys in a loop.
    pub(crate) fn start(client: Client, keys: u64, value_bytes: usize) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let is_over_there = Arc::clone(&is_over);
        let thread = thread::spawn(move || {
            for number in 0_u64.. {
                if is_over_there.load(Ordering::SeqCst) {
                    break;
                }
                client.put(format!("filler/{}", number % keys), vec![b'x'; value_bytes])?;
            }
            Ok(())
        });
        Self { is_over, thread }
    }

    pub(crate) fn stop(self) -> Result<()> {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().expect("the filler does not panic")
    }
}

pub(crate) fn leave(scenario: &mut Scenario, node: usize) -> Result<()> {
    scenario.note(&format!("SIGTERM to node {}", node + 1));
    scenario.cluster.signal(node, Signal::TERM)?;
    let status = scenario.cluster.wait_for_exit(node)?;
    ensure!(status.success(), "node {} left with {status}", node + 1);
    scenario.prove();
    Ok(())
}

/// Alternates between killing the leader and cutting its links. The printed times are not a
/// benchmark: other tests run concurrently, and the proxy hides the refused connection that would
/// reveal a dead leader. Use the `failover` bench for measurements.
#[test]
fn cluster_survives_alternating_leader_kills_and_partitions() -> Result<()> {
    ScenarioConfig { links: true, ..ScenarioConfig::new("failovers") }.play(|scenario| {
        let mut waits = [Vec::new(), Vec::new()];
        while scenario.goes_on() || waits.iter().any(Vec::is_empty) {
            let leader = scenario.leader()?;
            let is_unresponsive = waits[1].len() < waits[0].len();
            let client = scenario.cluster.client()?;
            client.put("failover", "before")?;
            let struck = Instant::now();
            if is_unresponsive {
                scenario.note(&format!("silence around node {}", leader + 1));
                scenario.mesh().set_around(leader, LinkConditions::cut());
            } else {
                scenario.kill(leader)?;
            }
            client.put("failover", "after")?;
            waits[usize::from(is_unresponsive)].push(struck.elapsed());
            scenario.leader_other_than(leader)?;
            scenario.prove();
            if is_unresponsive {
                scenario.mend();
            } else {
                scenario.start(leader)?;
            }
            scenario.wait_until_follows(leader)?;
        }
        for (how, mut waits) in ["killed", "silent"].into_iter().zip(waits) {
            waits.sort();
            let at = |place: usize| waits.get(place).copied().unwrap_or(Duration::ZERO);
            let median = at(waits.len() / 2);
            let longest = at(waits.len() - 1);
            println!(
                "leader {how} {} times: first write after {median:.1?}, at most {longest:.1?}",
                waits.len()
            );
        }
        Ok(())
    })
}
