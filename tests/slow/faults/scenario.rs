//! The harness for fault scenarios: it starts the cluster and its clients, and runs the final
//! checks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Error, Result, anyhow, ensure};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others, place_of};
use kvstore_protocol::client::{KeyRange, Range, RoleName};
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::setup::{client_of, eventually, program, with_options};
use kvstore_testkit::skip;
use kvstore_testkit::slow_disks::SlowDisks;
use kvstore_testkit::stalls::StallWatch;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use crate::load::{Load, REST, read_for_the_record};
use crate::record::Recorder;
use crate::verdict;

const HISTORY: &str = "history.jsonl";

/// The cluster and load that a scenario runs with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScenarioConfig {
    /// The scenario's name, which also names the directory kept after a failure.
    pub(crate) name: &'static str,
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    /// Whether nodes connect through proxies that can inject network faults.
    pub(crate) links: bool,
    /// Whether nodes run under a launcher that can delay their syncs.
    pub(crate) slow_disks: bool,
    /// Whether every call must succeed, except those of clients with a short timeout.
    pub(crate) all_respond: bool,
    /// Returns the program with which the nodes start, unless the script chooses another.
    pub(crate) program: fn() -> PathBuf,
    /// Extra command-line options for all nodes.
    pub(crate) options: &'static [&'static str],
}

impl ScenarioConfig {
    /// Returns a configuration with three directly connected nodes and six clients.
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            nodes: 3,
            clients: 6,
            links: false,
            slow_disks: false,
            all_respond: false,
            program,
            options: &[],
        }
    }

    /// Runs `script`, and then checks the history and the nodes.
    pub(crate) fn play(self, script: impl FnOnce(&mut Scenario) -> Result<()>) -> Result<()> {
        let mut scenario = Scenario::new(self)?;
        let outcome = script(&mut scenario).and_then(|()| scenario.end());
        outcome.map_err(|error| scenario.keep(error))
    }
}

/// A running cluster under load, into which a test injects faults.
pub(crate) struct Scenario {
    pub(crate) cluster: Cluster,
    pub(crate) load: Load,
    pub(crate) rng: StdRng,
    config: ScenarioConfig,
    mesh: Option<Mesh>,
    disks: Option<SlowDisks>,
    began: Instant,
    until: Instant,
    stalls: Option<StallWatch>,
    proven: usize,
}

fn number_from(variable: &str, otherwise: u64) -> Result<u64> {
    let Ok(text) = env::var(variable) else { return Ok(otherwise) };
    text.parse().with_context(|| format!("{variable}={text} is no number"))
}

impl Scenario {
    fn new(config: ScenarioConfig) -> Result<Self> {
        let seed = number_from("FAULT_SEED", 1)?;
        let seconds = number_from("FAULT_SECONDS", 3)?;
        let began = Instant::now();
        let (mut cluster, mesh) = cluster_of(config)?;
        let disks = config.slow_disks.then(|| SlowDisks::new(cluster.directory())).transpose();
        let disks = disks.unwrap_or_else(|error| skip(&format!("{error:#}")));
        for node in 0..config.nodes {
            cluster.start_as(node, on_disk(disks.as_ref(), node, cluster.command(node)))?;
        }
        cluster.wait_until_whole()?;
        // Wait for the bootstrap election's log line, so that a scenario cannot mistake it for a
        // later election.
        cluster.wait_for(began, |line| line.text.contains("elected leader"))?;
        let recorder = Recorder::create(&cluster.directory().join(HISTORY))?;
        let endpoints = (0..config.nodes).map(|node| cluster.endpoint(node)).collect();
        let mut load = Load::new(recorder, endpoints, seed);
        // Watch from the first call on, because the deadline of every call is checked.
        let stalls = Some(StallWatch::start());
        load.add_clients(config.clients, REST);
        load.wait_for(20)?;
        let until = Instant::now() + Duration::from_secs(seconds);
        let rng = StdRng::seed_from_u64(seed);
        Ok(Self { cluster, load, rng, config, mesh, disks, began, until, stalls, proven: 0 })
    }

    pub(crate) fn nodes(&self) -> usize {
        self.config.nodes
    }

    /// Returns whether the scenario has time left.
    pub(crate) fn goes_on(&self) -> bool {
        Instant::now() < self.until
    }

    /// Sleeps for a random time in the range `milliseconds`.
    pub(crate) fn pause(&mut self, milliseconds: std::ops::Range<u64>) {
        thread::sleep(Duration::from_millis(self.rng.random_range(milliseconds)));
    }

    /// Records a fault in the history.
    pub(crate) fn note(&self, fault: &str) {
        self.load.shared.recorder.fault(fault);
    }

    /// Counts a fault that had a visible effect. A run without any fails.
    pub(crate) fn prove(&mut self) {
        self.proven += 1;
    }

    /// Waits for a leader, and returns the index of the one with the highest term.
    pub(crate) fn leader(&self) -> Result<usize> {
        eventually("a leader", || self.leader_now())
    }

    /// Waits until a node other than `old` is the leader, and returns its index.
    pub(crate) fn leader_other_than(&self, old: usize) -> Result<usize> {
        eventually("another leader", || self.leader_now().filter(|leader| *leader != old))
    }

    /// Waits until `node` follows the current leader, or is the leader.
    pub(crate) fn wait_until_follows(&self, node: usize) -> Result<()> {
        eventually("a node that follows", || {
            let leader = self.leader_now()?;
            let followed = place_of(self.cluster.status(node).ok()?.leader?).ok()?;
            (followed == leader).then_some(())
        })
    }

    fn leader_now(&self) -> Option<usize> {
        // Skip dead nodes, because a status request to one would wait for its full timeout.
        let running = (0..self.nodes()).filter(|node| self.cluster.pid(*node).is_ok());
        let views = running.filter_map(|node| Some((node, self.cluster.status(node).ok()?)));
        let leaders = views.filter(|(_, view)| view.role == RoleName::Leader);
        leaders.max_by_key(|(_, view)| view.term).map(|(node, _)| node)
    }

    /// Returns the longest machine stall between `since` and `until`.
    pub(crate) fn longest_stall(&mut self, since: Instant, until: Instant) -> Duration {
        self.stalls.as_mut().map_or(Duration::ZERO, |stalls| stalls.longest(since, until))
    }

    /// Returns the index of a random node other than the leader.
    pub(crate) fn follower(&mut self) -> Result<usize> {
        let leader = self.leader()?;
        Ok((leader + self.rng.random_range(1..self.nodes())) % self.nodes())
    }

    /// Returns all node indexes in random order.
    pub(crate) fn shuffled(&mut self) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.nodes()).collect();
        nodes.shuffle(&mut self.rng);
        nodes
    }

    /// Returns the current term of `node`.
    pub(crate) fn term(&self, node: usize) -> Result<u64> {
        Ok(self.cluster.status(node)?.term.0)
    }

    /// Returns the proxies between the nodes. Panics unless the scenario has `links` set.
    pub(crate) fn mesh(&self) -> &Mesh {
        self.mesh.as_ref().expect("the scenario must set `links`")
    }

    /// Returns the nodes' disks. Panics unless the scenario has `slow_disks` set.
    pub(crate) fn disks(&self) -> &SlowDisks {
        self.disks.as_ref().expect("the scenario must set `slow_disks`")
    }

    /// Removes all network faults.
    pub(crate) fn mend(&self) {
        for node in 0..self.nodes() {
            self.mesh().set_around(node, LinkConditions::default());
        }
    }

    /// Kills a node and waits for it to exit.
    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        self.note(&format!("SIGKILL to node {}", node + 1));
        self.cluster.signal(node, Signal::KILL)?;
        self.cluster.wait_for_exit(node)?;
        Ok(())
    }

    /// Restarts a node.
    pub(crate) fn start(&mut self, node: usize) -> Result<()> {
        self.note(&format!("start of node {}", node + 1));
        self.cluster.start_as(node, on_disk(self.disks.as_ref(), node, self.cluster.command(node)))
    }

    /// Removes all faults, stops the load and runs the final checks.
    fn end(&mut self) -> Result<()> {
        if self.mesh.is_some() {
            self.mend();
        }
        for node in 0..self.nodes() {
            match self.cluster.pid(node) {
                Ok(_) => self.cluster.signal(node, Signal::CONT)?,
                Err(_) => self.start(node)?,
            }
        }
        self.load.wait_for(20)?;
        // A short script ends before the verdict has enough calls. About half of them are reads.
        self.load.wait_for_total(4 * verdict::MIN_RESPONSES as u64)?;
        self.load.stop();
        self.cluster.wait_until_whole()?;
        let path = self.cluster.directory().join(HISTORY);
        self.load.shared.recorder.flush()?;
        let keys: BTreeSet<String> =
            verdict::read(&path)?.into_iter().map(|attempt| attempt.key).collect();
        self.check_all_nodes_alike(&keys.into_iter().collect::<Vec<_>>())?;
        self.load.shared.recorder.flush()?;
        let stalled = self.stalls.take().map_or(Duration::ZERO, StallWatch::stop);
        let attempts = verdict::read(&path)?;
        let summary = verdict::judge(&attempts, stalled)?;
        let unanswered = verdict::unanswered(&attempts).filter(|_| self.config.all_respond);
        ensure!(unanswered.is_none(), "not answered: {unanswered:?}");
        self.check_logs()?;
        ensure!(self.proven > 0, "no fault had a visible effect");
        println!(
            "{}: {} faults seen; {summary}; the machine stood still for {stalled:?}",
            self.config.name, self.proven
        );
        Ok(())
    }

    /// Checks that all nodes have the same data. Also records a read of each key on each node, so
    /// that the checker detects any lost write.
    fn check_all_nodes_alike(&self, keys: &[String]) -> Result<()> {
        let mut all = Vec::new();
        for node in 0..self.nodes() {
            read_for_the_record(&self.load, node, keys)?;
            let client = client_of(&self.cluster, &[node], TIMEOUT)?;
            all.push(client.range(Range::new(KeyRange::prefix("")))?.value.pairs);
        }
        ensure!(all.windows(2).all(|pair| pair[0] == pair[1]), "nodes hold different rows");
        Ok(())
    }

    fn check_logs(&mut self) -> Result<()> {
        let panics = self.cluster.lines_since(self.began, |line| line.contains("panicked at"));
        ensure!(panics.is_empty(), "a node panicked: {panics:?}");
        Ok(())
    }

    /// Keeps the directory and logs of a failed run, and adds their path to `error`.
    fn keep(&mut self, error: Error) -> Error {
        match self.keep_directory() {
            Ok(kept) => error.context(format!(
                "scenario {}; all of it is kept in {}",
                self.config.name,
                kept.display()
            )),
            Err(why) => error
                .context(format!("scenario {}; nothing could be kept: {why}", self.config.name)),
        }
    }

    fn keep_directory(&mut self) -> Result<PathBuf> {
        self.load.stop();
        self.load.shared.recorder.flush()?;
        for line in self.cluster.lines_since(self.began, |_| true) {
            let log = self.cluster.directory().join(format!("node-{}.log", line.node + 1));
            let mut file = fs::OpenOptions::new().create(true).append(true).open(log)?;
            let at = line.at.duration_since(self.began).as_secs_f64();
            std::io::Write::write_fmt(&mut file, format_args!("{at:.6} {}\n", line.text))?;
        }
        for node in 0..self.nodes() {
            // Ignore the error if the node has already exited.
            let _ = self.cluster.signal(node, Signal::KILL);
        }
        let directory = self.cluster.directory();
        let parent = directory.parent().ok_or_else(|| anyhow!("no directory above"))?;
        let kept =
            parent.join(format!("kvstore-fault-{}-{}", self.config.name, std::process::id()));
        fs::rename(directory, &kept)?;
        Ok(kept)
    }
}

/// Returns `command`, under the launcher of `disks` if there is one.
fn on_disk(disks: Option<&SlowDisks>, node: usize, command: Command) -> Command {
    disks.map(|disks| disks.wrap(node, &command)).unwrap_or(command)
}

fn cluster_of(config: ScenarioConfig) -> Result<(Cluster, Option<Mesh>)> {
    // Parallel tests can exceed the 256 open files that macOS allows by default.
    kvstore_net::raise_descriptor_limit();
    let mesh = config.links.then(|| Mesh::new(config.nodes)).transpose()?;
    let cluster = Cluster::new((config.program)(), config.nodes, |node, ports| {
        let peers = match &mesh {
            Some(mesh) => mesh.options(node),
            None => list_of_others(node, ports),
        };
        with_options(peers, config.options)
    })?;
    if let Some(mesh) = &mesh {
        mesh.connect(|node| cluster.endpoint(node))?;
    }
    Ok((cluster, mesh))
}
