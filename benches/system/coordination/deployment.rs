//! A cluster that is controlled through the `kv_client` of its own build, because an older build has a
//! different wire format.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::{Client, NodeId};
use kvstore::local_cluster::{Cluster, TIMEOUT, list_of_others, place_of};
use rustix::process::Signal;
use serde_json::Value;
use testkit::footprint::Footprint;
use testkit::load::{Load, figure};

/// Running nodes with the default settings.
pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    nodes: usize,
    kv_client: PathBuf,
}

/// Returns the directory with the binaries that cargo built for this bench.
pub(super) fn current_build() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_kvstore")).parent().expect("a file is in a directory")
}

impl Deployment {
    /// Starts three nodes of the current build, and waits for a leader.
    pub(super) fn start() -> Result<Self> {
        Self::start_build(current_build(), 3)
    }

    /// Starts `nodes` nodes with the binaries in the directory `build`, and waits for a leader.
    pub(super) fn start_build(build: &Path, nodes: usize) -> Result<Self> {
        let [kvstore, kv_client] = ["kvstore", "kv_client"].map(|name| build.join(name));
        ensure!(
            kvstore.is_file() && kv_client.is_file(),
            "{} must contain kvstore and kv_client",
            build.display()
        );
        let mut cluster = Cluster::new(kvstore, nodes, list_of_others)?;
        (0..nodes).try_for_each(|node| cluster.start(node))?;
        let deployment = Self { cluster, nodes, kv_client };
        deployment.settle()?;
        Ok(deployment)
    }

    /// Waits until all nodes agree on a leader and have applied everything that it has committed. Returns the
    /// leader's index.
    pub(super) fn settle(&self) -> Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = serde_json::from_slice(&self.output("status")?.stdout)?;
            if let Some(leader) = self.settled_leader(&status) {
                return place_of(leader);
            }
            ensure!(
                Instant::now() < deadline,
                "the nodes did not converge on one leader and one log: {status}"
            );
            // Poll, because no event signals that a follower has caught up.
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the ports of all nodes, starting with node `first`.
    pub(super) fn ports_from(&self, first: usize) -> Vec<u16> {
        (0..self.nodes).map(|offset| self.cluster.port((first + offset) % self.nodes)).collect()
    }

    /// Returns a client that sends its reads and watches to `node` while that node responds.
    pub(super) fn client_of(&self, node: usize) -> Result<Client> {
        Ok(self.cluster.client_of(node)?.with_timeout(TIMEOUT))
    }

    /// Runs `kv_client` with the arguments in `words`, and fails unless it succeeds.
    pub(super) fn run(&self, words: &str) -> Result<()> {
        let output = self.output(words)?;
        ensure!(output.status.success(), "kv_client {words}: {}", String::from_utf8_lossy(&output.stdout));
        Ok(())
    }

    /// Starts `kv_client bench` with the options in `words`, and with node `first` as its first endpoint.
    pub(super) fn begin_bench(&self, first: usize, words: &str) -> Result<Load> {
        Load::begin(&self.kv_client, &self.ports_from(first), words)
    }

    /// Runs `kv_client bench` with the options in `words`, and returns its requests per second.
    pub(super) fn rate(&self, words: &str) -> Result<f64> {
        checked_figure(&self.begin_bench(0, words)?.finish()?, "ops_per_s")
    }

    /// Writes the keys `bench/0000000000` and up, with values of 64 bytes.
    pub(super) fn fill(&self, keys: u64) -> Result<()> {
        self.rate(&format!("--clients 8 --pipeline 128 --count 1 --fill --keys {keys}")).map(drop)
    }

    /// Kills `node`, and waits until it has exited.
    pub(super) fn kill(&mut self, node: usize) -> Result<()> {
        self.cluster.signal(node, Signal::KILL)?;
        self.cluster.wait_for_exit(node).map(drop)
    }

    /// Returns the resident memory of `node`, in bytes.
    pub(super) fn resident_bytes(&self, node: usize) -> Result<f64> {
        Ok(Footprint::of(&self.cluster, node)?.resident_kib as f64 * 1024.0)
    }

    fn settled_leader(&self, status: &Value) -> Option<NodeId> {
        let (leader, nodes) = (status["leader"].as_u64()?, status["nodes"].as_array()?);
        // The commit index is 0 until the leader's first commit.
        let commit = nodes.iter().find(|node| node["id"] == leader)?["commit"]
            .as_u64()
            .filter(|commit| *commit > 0)?;
        let settled = nodes.iter().filter(|node| node["leader"] == leader && node["applied"] == commit);
        (settled.count() == self.nodes).then_some(NodeId(leader))
    }

    fn output(&self, words: &str) -> Result<Output> {
        let ports: Vec<String> = self.ports_from(0).iter().map(u16::to_string).collect();
        let mut command = Command::new(&self.kv_client);
        command.args([
            "--json",
            "--timeout-ms",
            &TIMEOUT.as_millis().to_string(),
            "--port",
            &ports.join(","),
        ]);
        command.args(words.split_whitespace()).output().context("cannot start kv_client")
    }
}

/// Returns the number `name` from a summary of `kv_client bench`. Fails if any request of that run failed.
pub(super) fn checked_figure(summary: &Value, name: &str) -> Result<f64> {
    let (errors, unknown) = (&summary["errors_by_word"], &summary["unknown"]);
    ensure!(summary["ok"] == true, "kv_client bench had errors {errors} and {unknown} unknown outcomes");
    figure(summary, name)
}
