//! Nodes inside this process, under the faults of the test cluster.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, ensure};
use kvstore_test_cluster::TestCluster;
use kvstore_testkit::stalls::StallWatch;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::load::{Load, REST, read_for_the_record};
use crate::record::Recorder;
use crate::verdict;

/// How often each kind of fault strikes.
const ROUNDS: usize = 4;
/// How many calls must succeed during each fault, and again after it.
const CALLS_PER_STEP: u64 = 40;

/// Promise: A single history.
#[test]
fn embedded_nodes_are_linearizable_under_faults() -> Result<()> {
    run_and_judge()
}

/// The gigabyte is four times each node's budget.
#[test]
fn embedded_nodes_are_linearizable_in_a_host_that_takes_a_gigabyte_and_every_core() -> Result<()> {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let ballast = black_box(vec![1_u8; 1 << 30]);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        for _ in 0..thread::available_parallelism()?.get() {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    black_box(&ballast);
                }
            });
        }
        run_and_judge()
    })
}

fn run_and_judge() -> Result<()> {
    let seed = std::env::var("FAULT_SEED").map_or(Ok(1), |text| text.parse())?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut directory = TempDir::with_prefix("kvstore-fault-embedded-")?;
    let history = directory.path().join("history.jsonl");
    let cluster = TestCluster::start(3);
    let (steady, unlucky) = (cluster.client(), cluster.client());
    let stalls = StallWatch::start();
    let mut load = Load::new(Recorder::create(&history)?, steady.options().endpoints, seed);
    let mut unlucky_load = Load::beside(&load);
    unlucky_load.endpoints = unlucky.options().endpoints;
    load.add_clients(3, REST);
    unlucky_load.add_clients(3, REST);

    let ids = cluster.node_ids();
    for _ in 0..ROUNDS {
        let any_node = ids[rng.random_range(0..ids.len())];
        let strike = |name: &str, begin: &dyn Fn(), end: &dyn Fn()| {
            load.shared.recorder.fault(name);
            begin();
            load.wait_for(CALLS_PER_STEP)?;
            end();
            load.wait_for(CALLS_PER_STEP)
        };
        let leader = cluster.leader();
        strike("kill the leader", &|| cluster.kill(leader), &|| cluster.restart(leader))?;
        let leader = cluster.leader();
        strike("silence the leader", &|| cluster.silence(leader), &|| cluster.heal(leader))?;
        strike("kill any node", &|| cluster.kill(any_node), &|| cluster.restart(any_node))?;
        let lose_response = || {
            unlucky.lose_next_write_response();
            unlucky.wait_until_cut_off();
        };
        strike("lose a response", &lose_response, &|| unlucky.heal())?;
    }
    load.stop();
    unlucky_load.stop();

    load.shared.recorder.flush()?;
    let keys = BTreeSet::from_iter(verdict::read(&history)?.into_iter().map(|it| it.key));
    let keys = Vec::from_iter(keys);
    (0..ids.len()).try_for_each(|node| read_for_the_record(&load, node, &keys))?;
    load.shared.recorder.flush()?;
    let attempts = verdict::read(&history)?;
    let summary = verdict::judge(&attempts, stalls.stop());
    directory.disable_cleanup(summary.is_err());
    println!("{}", summary.map_err(|error| error.context(history.display().to_string()))?);
    // No write may have been rejected for lack of memory.
    let text = std::fs::read_to_string(&history)?;
    ensure!(!text.contains("memory"), "{:?}", text.lines().find(|line| line.contains("memory")));
    Ok(())
}
