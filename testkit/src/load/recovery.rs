//! Operations for the `bounded` bench: taking snapshots, killing and restarting nodes, and measuring their
//! resource usage.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, Options};
use rustix::process::Signal;

use super::{Command, Nodes};
use crate::binary;

/// The timeout for each operation in this module.
const TIMEOUT: Duration = Duration::from_secs(300);

impl Nodes {
    /// Takes a snapshot on each node in turn.
    pub fn snapshot_each(&mut self) -> Result<()> {
        for node in 0..self.count {
            let status = Command::new(binary("kv_client"))
                .args(["--port", &self.cluster.port(node).to_string(), "--timeout-ms", "120000", "snapshot"])
                .output()?;
            ensure!(
                status.status.success(),
                "kv_client snapshot: {}",
                String::from_utf8_lossy(&status.stderr)
            );
        }
        Ok(())
    }

    /// Returns the longest turn with snapshot work that any node logged after `since`.
    pub fn longest_snapshot_turn_ms(&mut self, since: Instant) -> Result<f64> {
        let reported = self.cluster.lines_since(since, |line| line.contains("longest_turn_ms="));
        let turns =
            reported.iter().filter_map(|line| line.text.rsplit_once("longest_turn_ms=")?.1.parse().ok());
        turns.reduce(f64::max).context("no node logged a snapshot")
    }

    /// Returns the log size (including spare segments) and the snapshot size of the node with the largest
    /// log.
    pub fn log_and_snapshot_bytes(&self) -> Result<(u64, u64)> {
        let mut largest = (0, 0);
        for node in 0..self.count {
            let directory = self.cluster.data(node);
            largest = largest.max((sum(&directory, ".wal")?, sum(&directory, ".snap")?));
        }
        Ok(largest)
    }

    /// Returns the highest peak resident memory of any node, in MiB.
    pub fn peak_resident_mib(&self) -> Result<u64> {
        self.memory_mib("VmHWM:")
    }

    /// Kills and restarts a follower, and returns the time until it serves a linearizable read.
    pub fn restart_follower(&mut self) -> Result<Duration> {
        let node = self.kill_follower()?;
        let endpoint = self.cluster.endpoint(node);
        let began = Instant::now();
        self.cluster.start(node)?;
        Client::connect(Options::new([endpoint]).with_timeout(TIMEOUT))?.get("bench/0000000000")?;
        Ok(began.elapsed())
    }

    /// Kills and restarts all nodes, and returns the time until they acknowledge a write.
    pub fn restart_all(mut self) -> Result<Duration> {
        (0..self.count).try_for_each(|node| self.cluster.signal(node, Signal::KILL))?;
        (0..self.count).try_for_each(|node| self.cluster.wait_for_exit(node).map(drop))?;
        let endpoints: Vec<String> = (0..self.count).map(|node| self.cluster.endpoint(node)).collect();
        let began = Instant::now();
        (0..self.count).try_for_each(|node| self.cluster.start(node))?;
        Client::connect(Options::new(endpoints).with_timeout(TIMEOUT))?.put("bench/0000000000", "")?;
        Ok(began.elapsed())
    }

    /// Kills a follower and returns its index.
    pub fn kill_follower(&mut self) -> Result<usize> {
        let node = (self.leader + 1) % self.count;
        self.cluster.signal(node, Signal::KILL)?;
        self.cluster.wait_for_exit(node)?;
        Ok(node)
    }

    /// Starts a node, and returns the time until it is within 1,000 entries of the leader's commit index.
    pub fn start_and_catch_up(&mut self, node: usize) -> Result<Duration> {
        let began = Instant::now();
        self.cluster.start(node)?;
        let there = self.cluster.client_of(node)?;
        let leader = self.cluster.client_of(self.leader)?;
        while began.elapsed() < TIMEOUT {
            let goal = leader.status()?.value.commit;
            if there.status()?.value.applied.0 + 1_000 >= goal.0 {
                return Ok(began.elapsed());
            }
            // No log line reports that the node has caught up, so poll.
            thread::sleep(Duration::from_millis(50));
        }
        anyhow::bail!("node {} has not caught up within {TIMEOUT:?}", node + 1)
    }

    /// Returns the number of elections that nodes logged after `since`.
    pub fn elections_since(&mut self, since: Instant) -> usize {
        self.cluster.lines_since(since, |line| line.contains("election started")).len()
    }
}

fn sum(directory: &Path, ending: &str) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(ending) {
            // A spare segment may be renamed concurrently.
            bytes += entry.metadata().map_or(0, |metadata| metadata.len());
        }
    }
    Ok(bytes)
}
