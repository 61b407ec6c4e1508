//! A cluster with the default settings, and loads from `kv_client bench`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore::client::Client;
use kvstore_support::local_cluster::{Cluster, TIMEOUT, list_of_others};
use rustix::process::Signal;
use serde_json::Value;
use testkit::footprint::Footprint;

/// Running nodes, which are killed on drop.
pub(crate) struct Deployment {
    pub(crate) cluster: Cluster,
    nodes: usize,
}

impl Deployment {
    /// Starts three nodes, and waits for a leader.
    pub(crate) fn start() -> Result<Self> {
        Self::start_with(3)
    }

    /// Starts `nodes` nodes, and waits for a leader.
    pub(crate) fn start_with(nodes: usize) -> Result<Self> {
        let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_kvstore").into(), nodes, list_of_others)?;
        (0..nodes).try_for_each(|node| cluster.start(node))?;
        cluster.wait_until_whole()?;
        Ok(Self { cluster, nodes })
    }

    /// Waits until all nodes have caught up with one leader, and returns the leader's index.
    pub(crate) fn settle(&self) -> Result<usize> {
        self.cluster.wait_until_whole()
    }

    /// Returns the ports of all nodes, starting with node `first`.
    pub(crate) fn ports_from(&self, first: usize) -> Vec<u16> {
        (0..self.nodes).map(|offset| self.cluster.port((first + offset) % self.nodes)).collect()
    }

    /// Returns a client that sends its reads and watches to `node` while that node responds.
    pub(crate) fn client_of(&self, node: usize) -> Result<Client> {
        Ok(self.cluster.client_of(node)?.with_timeout(TIMEOUT))
    }

    /// Calls [`bench`] with node `first` as the first endpoint.
    pub(crate) fn bench(&self, first: usize, words: &str) -> Result<Value> {
        bench(&self.ports_from(first), words)
    }

    /// Calls [`bench`], and returns the requests per second.
    pub(crate) fn rate(&self, words: &str) -> Result<f64> {
        figure(&self.bench(0, words)?, "ops_per_s")
    }

    /// Writes the keys `bench/0000000000` and up, with values of 64 bytes.
    pub(crate) fn fill(&self, keys: u64) -> Result<()> {
        self.rate(&format!("--clients 8 --pipeline 128 --count 1 --fill --keys {keys}")).map(drop)
    }

    /// Kills `node`, and waits until it has exited.
    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        self.cluster.signal(node, Signal::KILL)?;
        self.cluster.wait_for_exit(node).map(drop)
    }

    /// Returns the resident memory of `node`, in bytes.
    pub(crate) fn resident_bytes(&self, node: usize) -> Result<f64> {
        Ok(Footprint::of(&self.cluster, node)?.resident_kib as f64 * 1024.0)
    }

    /// Returns the largest resident memory of any node, in MiB.
    pub(crate) fn largest_resident_mib(&self) -> Result<u64> {
        let nodes = Footprint::of_each(&self.cluster, self.nodes)?;
        Ok(nodes.iter().map(Footprint::resident_mib).max().unwrap_or(0))
    }
}

/// Runs `kv_client bench` against the loopback `ports` with the options in `words`, and returns its JSON
/// summary. Fails if any request fails.
pub(crate) fn bench(ports: &[u16], words: &str) -> Result<Value> {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--json", "--timeout-ms", "20000", "--port", &ports.join(","), "bench"]);
    let output = command.args(words.split_whitespace()).output().context("cannot start kv_client")?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "kv_client bench {words} failed:\n{stderr}{stdout}");
    serde_json::from_str(&stdout).with_context(|| stdout.to_string())
}

/// Returns the number `name` from a summary of `kv_client bench`.
pub(crate) fn figure(summary: &Value, name: &str) -> Result<f64> {
    summary[name].as_f64().with_context(|| format!("no {name} in {summary}"))
}
