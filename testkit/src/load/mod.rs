//! Runs a kvstore cluster under load from `kv_client bench`, and describes the machine, for the benches.

mod recovery;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::local_cluster::{Cluster, Port, free_ports, list_of_others};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::binary;

/// A running cluster.
pub struct Nodes {
    cluster: Cluster,
    count: usize,
    /// The index of the initial leader.
    leader: usize,
}

/// A running `kv_client bench` process.
pub struct Load {
    process: Child,
    began: Instant,
    /// The thread that collects the lines of its stderr.
    progress: JoinHandle<Vec<String>>,
}

impl Nodes {
    /// Starts `count` nodes with empty directories and waits until they agree on a leader.
    pub fn start(count: usize) -> Result<Self> {
        Self::start_as(binary("kvstore"), count)
    }

    /// Like `start`, but runs `program`, which must accept the options of `kvstore`.
    pub fn start_as(program: PathBuf, count: usize) -> Result<Self> {
        let mut cluster = Cluster::new(program, count, list_of_others)?;
        (0..count).try_for_each(|node| cluster.start(node))?;
        let leader = cluster.wait_until_whole()?;
        Ok(Self { cluster, count, leader })
    }

    /// Starts three nodes and fills them with all keys of a benchmark with the options in `words`.
    pub fn filled(words: &str) -> Result<Self> {
        let nodes = Self::start(3)?;
        nodes.bench(&format!("--clients 64 --pipeline 16 --count 1000 --fill {words}"))?;
        Ok(nodes)
    }

    /// Runs `kv_client bench` against all nodes with the options in `words`, and returns its JSON summary.
    pub fn bench(&self, words: &str) -> Result<Value> {
        self.begin_bench(words)?.finish()
    }

    /// Starts `kv_client bench` and returns once its measurement begins.
    pub fn begin_bench(&self, words: &str) -> Result<Load> {
        let ports: Vec<u16> = (0..self.count).map(|node| self.cluster.port(node)).collect();
        Load::begin(&binary("kv_client"), &ports, words)
    }

    /// Kills the initial leader.
    pub fn kill_leader(&mut self) -> Result<()> {
        self.cluster.signal(self.leader, Signal::KILL)?;
        self.cluster.wait_for_exit(self.leader)?;
        Ok(())
    }

    /// Returns the node id and the time since `began` of each saved snapshot.
    pub fn snapshots_since(&mut self, began: Instant) -> Vec<(usize, Duration)> {
        let lines = self.cluster.lines_since(began, |line| line.contains("snapshot saved"));
        lines.into_iter().map(|line| (line.node + 1, line.at - began)).collect()
    }

    /// Returns the nodes' ports, with the initial leader first.
    pub fn ports(&self) -> Vec<u16> {
        let others = (0..self.count).filter(|node| *node != self.leader);
        [self.leader].into_iter().chain(others).map(|node| self.cluster.port(node)).collect()
    }

    /// Returns the nodes' process ids, with the initial leader first.
    pub fn processes(&self) -> Result<Vec<i32>> {
        let others = (0..self.count).filter(|node| *node != self.leader);
        let nodes = [self.leader].into_iter().chain(others);
        nodes.map(|node| Ok(self.cluster.pid(node)?.as_raw_nonzero().get())).collect()
    }

    /// Stops all nodes with SIGTERM, the initial leader last. Returns the line containing `word` that each
    /// logs while stopping, with the leader's first.
    pub fn end(mut self, word: &str) -> Result<Vec<String>> {
        let others = (0..self.count).filter(|node| *node != self.leader);
        let mut words = Vec::new();
        for node in others.chain([self.leader]).collect::<Vec<_>>() {
            let since = Instant::now();
            self.cluster.signal(node, Signal::TERM)?;
            words.insert(0, self.cluster.wait_for_line(node, since, |line| line.contains(word))?.text);
            self.cluster.wait_for_exit(node)?;
        }
        Ok(words)
    }

    /// Returns the largest resident memory of any node, in MiB.
    pub fn resident_mib(&self) -> Result<u64> {
        self.memory_mib("VmRSS:")
    }

    fn memory_mib(&self, name: &str) -> Result<u64> {
        let mut largest = 0;
        for node in 0..self.count {
            let status = format!("/proc/{}/status", self.cluster.pid(node)?.as_raw_nonzero());
            let status = fs::read_to_string(status)?;
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let kib = line
                .and_then(|line| line.split_whitespace().next())
                .context("missing memory field in /proc status")?;
            largest = largest.max(kib.parse::<u64>()? / 1024);
        }
        Ok(largest)
    }
}

impl Load {
    /// Starts `kv_client bench` against `ports` with the options in `words`, and returns once its measurement
    /// begins.
    pub fn begin(kv_client: &Path, ports: &[u16], words: &str) -> Result<Self> {
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
        let mut command = Command::new(kv_client);
        command.args(["--json", "--timeout-ms", "20000", "--port", &ports.join(","), "bench"]);
        command.args(words.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().context("cannot start kv_client")?;
        let mut lines = BufReader::new(process.stderr.take().context("no stderr")?).lines();
        // The client prints a description of the load just before the measurement begins.
        let said = lines.by_ref().map_while(Result::ok).take_while(|line| !line.contains("in flight each"));
        let said: Vec<String> = said.collect();
        let began = Instant::now();
        let progress = thread::spawn(move || said.into_iter().chain(lines.map_while(Result::ok)).collect());
        Ok(Self { process, began, progress })
    }

    /// Ends the benchmark as soon as its requests in flight have completed, and returns its JSON summary.
    pub fn interrupt(self) -> Result<Value> {
        kill_process(Pid::from_child(&self.process), Signal::INT)?;
        self.finish()
    }

    /// Returns the time at which the measurement began.
    pub fn began(&self) -> Instant {
        self.began
    }

    /// Waits for the benchmark to finish and returns its JSON summary.
    pub fn finish(self) -> Result<Value> {
        let output = self.process.wait_with_output()?;
        let progress = self.progress.join().expect("reading does not panic");
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(!stdout.is_empty(), "kv_client bench: {}", progress.join("\n"));
        serde_json::from_str(&stdout).with_context(|| stdout.into_owned())
    }
}

/// Returns the number `name` from a benchmark summary.
pub fn figure(summary: &Value, name: &str) -> Result<f64> {
    summary[name].as_f64().with_context(|| format!("no {name} in {summary}"))
}

/// Ports that stay reserved until this value is dropped.
pub struct Ports(Vec<Port>);

impl Ports {
    pub fn claim(count: usize) -> Result<Self> {
        Ok(Self(free_ports(count)?))
    }

    pub fn number(&self, place: usize) -> u16 {
        self.0[place].number()
    }
}

/// Describes the machine in one line, because results from different machines are not comparable.
pub fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpus = read("/proc/cpuinfo");
    let models: Vec<&str> = cpus.lines().filter(|line| line.starts_with("model name")).collect();
    let model = models.first().and_then(|line| line.split_once(": ")).map_or("unknown", |(_, model)| model);
    let kernel = read("/proc/sys/kernel/osrelease");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or("unknown");
    let directory = std::env::temp_dir();
    format!(
        "{} cores ({model}), Linux {}, data on {} ({}), load average before: {load}",
        std::thread::available_parallelism().map_or(0, usize::from),
        kernel.trim(),
        directory.display(),
        file_system(&directory),
    )
}

/// Returns the type of the file system that contains `directory`.
fn file_system(directory: &Path) -> String {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let below = fields.filter(|fields| fields.len() > 2 && directory.starts_with(fields[1]));
    let nearest = below.max_by_key(|fields| fields[1].len());
    nearest.map_or("unknown".into(), |fields| fields[2].to_owned())
}
