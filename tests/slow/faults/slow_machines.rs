//! Tests nodes that are slow but not dead: their syncs take long, or their host pauses.
//!
//! A busy test machine adds stalls, and with them elections. The tests therefore wait for a series
//! of faults without an election, and count syncs instead of seconds. `make slow` measures the
//! times.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::{CALM, PATIENT, eventually, kv, prepared_with, stop};
use rustix::process::Signal;

use crate::scenario::{Scenario, ScenarioConfig};

/// A time well above the default election timeout of 150 to 250 ms.
const STALL: Duration = Duration::from_millis(400);
/// The processes of a paused host stop and resume this far apart.
const SKEW: Duration = Duration::from_millis(20);
/// The number of consecutive faults that one leader must outlast.
const SERIES: usize = 4;

/// Runs `script` on three nodes whose syncs can be delayed, and then makes their disks fast again.
fn play(config: ScenarioConfig, script: impl FnOnce(&mut Scenario) -> Result<()>) -> Result<()> {
    ScenarioConfig { slow_disks: true, ..config }.play(|scenario| {
        script(scenario)?;
        delay_syncs(scenario, &[0, 1, 2], Duration::ZERO)?;
        // The checks of the history need more calls than slow disks complete.
        scenario.load.wait_for(200)
    })
}

/// Adds `delay` to each sync of `nodes`. Unless it is zero, waits until a sync has been delayed.
fn delay_syncs(scenario: &mut Scenario, nodes: &[usize], delay: Duration) -> Result<()> {
    let delayed = || nodes.iter().map(|node| scenario.disks().delayed_syncs(*node)).sum::<u64>();
    let before = delayed();
    for node in nodes {
        scenario.note(&format!("syncs of node {} take {delay:?} longer", node + 1));
        scenario.disks().set_delay(*node, delay)?;
    }
    if !delay.is_zero() {
        eventually("a slow sync", || (delayed() > before).then_some(()))?;
        scenario.prove();
    }
    Ok(())
}

fn followers_of(leader: usize) -> [usize; 2] {
    [(leader + 1) % 3, (leader + 2) % 3]
}

/// Calls `fault` with the leader's index and then makes a put, until [`SERIES`] consecutive rounds
/// have had no election.
fn wait_for_stable_leader(
    scenario: &mut Scenario,
    mut fault: impl FnMut(&mut Scenario, usize) -> Result<()>,
) -> Result<()> {
    let client = scenario.cluster.client()?;
    let began = Instant::now();
    let mut terms = Vec::new();
    loop {
        let leader = scenario.leader()?;
        terms.push(scenario.term(leader)?);
        if terms.iter().nth_back(SERIES) == terms.last() {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "the elections do not stop; the terms were {terms:?}");
        fault(scenario, leader)?;
        client.put("probe", "value")?;
    }
}

/// Waits until the log and `kv_client status` of `node` both say that `slow` is slow, and mention
/// `reason`.
fn wait_until_reported(
    scenario: &mut Scenario,
    node: usize,
    slow: usize,
    reason: &str,
    since: Instant,
) -> Result<()> {
    let names_it =
        |line: &str| line.contains(&format!("node {} is slow", slow + 1)) && line.contains(reason);
    scenario.cluster.wait_for_line(node, since, names_it)?;
    eventually("a status that names the slow member", || {
        kv(&scenario.cluster, node, "status").ok()?.text().lines().any(names_it).then_some(())
    })
}

/// Promise: Slow machines.
#[test]
fn cluster_with_two_slow_followers_serves_and_names_them() -> Result<()> {
    play(ScenarioConfig::new("followers-slow"), |scenario| {
        let since = Instant::now();
        let followers = followers_of(scenario.leader()?);
        delay_syncs(scenario, &followers, STALL)?;
        wait_for_stable_leader(scenario, |_, _| Ok(()))?;
        for slow in followers {
            wait_until_reported(scenario, slow, slow, "syncing its log", since)?;
            let leader = scenario.leader()?;
            if leader != slow {
                wait_until_reported(scenario, leader, slow, "acknowledging entries", since)?;
            }
        }
        Ok(())
    })
}

/// Promise: Slow machines.
#[test]
fn abandoned_lease_ends_within_its_ttl_and_a_few_slow_syncs() -> Result<()> {
    const SYNC: Duration = Duration::from_millis(600);
    const TTL_SYNCS: u32 = 5;
    /// The expiry and the read that finds it can each wait for a sync in flight, and then for the
    /// leader and a follower.
    const EXTRA_SYNCS: u32 = 6;
    play(ScenarioConfig::new("lease-slow"), |scenario| {
        delay_syncs(scenario, &[0, 1, 2], SYNC)?;
        let client = scenario.cluster.client()?;
        let began = Instant::now();
        loop {
            let leader = scenario.leader()?;
            let requested = Instant::now();
            let term = scenario.term(leader)?;
            let lease = client.grant_lease(SYNC * TTL_SYNCS)?.value;
            let before = scenario.disks().delayed_syncs(leader);
            eventually("the end of the lease", || {
                client.lease_info(lease, false).ok()?.value.is_none().then_some(())
            })?;
            let life = requested.elapsed();
            let syncs = scenario.disks().delayed_syncs(leader) - before;
            ensure!(life >= SYNC * TTL_SYNCS, "the lease ended early, after {life:?}");
            if syncs <= u64::from(TTL_SYNCS + EXTRA_SYNCS) {
                return Ok(());
            }
            // Only an election may extend a lease.
            let may_repeat = scenario.term(leader)? != term && began.elapsed() < TIMEOUT;
            ensure!(may_repeat, "the lease lasted for {syncs} syncs, or {life:?}");
        }
    })
}

#[test]
fn rare_slow_syncs_do_not_keep_causing_elections() -> Result<()> {
    play(ScenarioConfig::new("sync-rarely-slow"), |scenario| {
        wait_for_stable_leader(scenario, |scenario, leader| {
            delay_syncs(scenario, &[leader], STALL)?;
            thread::sleep(STALL);
            delay_syncs(scenario, &[leader], Duration::ZERO)?;
            scenario.load.wait_for(200)
        })
    })
}

/// Stops `nodes` for [`STALL`], and resumes them in the reverse order.
fn pause(scenario: &mut Scenario, nodes: &[usize]) -> Result<()> {
    for node in nodes {
        scenario.note(&format!("SIGSTOP to node {}", node + 1));
        stop(&scenario.cluster, *node)?;
        thread::sleep(SKEW);
    }
    scenario.prove();
    thread::sleep(STALL);
    for node in nodes.iter().rev() {
        scenario.cluster.signal(*node, Signal::CONT)?;
        thread::sleep(SKEW);
    }
    scenario.load.wait_for(20)
}

/// The leader stops first and resumes last, so the followers wake up to an expired timer and no
/// waiting heartbeat.
#[test]
fn pauses_of_the_whole_host_do_not_keep_causing_elections() -> Result<()> {
    play(ScenarioConfig::new("host-paused"), |scenario| {
        wait_for_stable_leader(scenario, |scenario, leader| {
            let [first, second] = followers_of(leader);
            pause(scenario, &[leader, first, second])
        })
    })
}

/// The leader keeps running, so it loses its quorum in each pause until its timeout has grown.
#[test]
fn recurring_pauses_of_both_followers_raise_the_timeouts() -> Result<()> {
    play(ScenarioConfig::new("followers-paused"), |scenario| {
        let since = Instant::now();
        wait_for_stable_leader(scenario, |scenario, leader| {
            pause(scenario, &followers_of(leader))
        })?;
        scenario
            .cluster
            .wait_for(since, |line| line.text.contains("has raised its election timeout"))
            .map(drop)
    })
}

/// Promise: Slow machines.
#[test]
fn slow_leader_steps_aside_and_says_why() -> Result<()> {
    // With these timeouts, only a transfer can change the leader.
    play(ScenarioConfig { options: &CALM, ..ScenarioConfig::new("leader-slow") }, |scenario| {
        let since = Instant::now();
        let slow = scenario.leader()?;
        // The delay exceeds the followers' syncs many times over, even if other tests share their
        // disk.
        delay_syncs(scenario, &[slow], STALL)?;
        scenario.leader_other_than(slow)?;
        wait_until_reported(scenario, slow, slow, "transfers leadership", since)?;
        scenario.load.wait_for(400)?;
        ensure!(scenario.leader()? != slow, "the slow node leads again");
        Ok(())
    })
}

/// The election timeout is longer than the client's, so a node that waits for it fails the put.
#[test]
fn sole_voter_serves_after_a_restart_without_an_election_timeout() -> Result<()> {
    let mut cluster = prepared_with(1, &PATIENT)?;
    for _ in 0..2 {
        cluster.start(0)?;
        let put = kv(&cluster, 0, "put key value")?;
        ensure!(put.status == 0, "{put:?}");
        cluster.signal(0, Signal::KILL)?;
        cluster.wait_for_exit(0)?;
    }
    Ok(())
}
