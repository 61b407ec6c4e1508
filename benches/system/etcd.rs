//! Runs an etcd cluster.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore_support::local_cluster::proxy::Mesh;
use kvstore_support::local_cluster::{Port, free_ports};
use rustix::process::Pid;
use serde_json::Value;
use tempfile::TempDir;

use crate::hosts::Hosts;

const PROGRAM: &str = "etcd";

/// Returns etcd's version, or prints the reason and returns `None` if [`testkit::ETCD_VERSION`] is not installed.
pub(crate) fn version() -> Option<String> {
    testkit::check_etcd().inspect_err(|reason| println!("{reason}")).ok()?;
    Some(format!("etcd {}", testkit::ETCD_VERSION))
}

/// The processes of an etcd cluster, which are killed on drop.
pub(crate) struct Etcd {
    processes: Vec<Child>,
    /// The client ports, followed by the peer ports.
    ports: Vec<Port>,
    /// The index of the leader.
    leader: usize,
    directory: TempDir,
    /// The options that differ from the defaults.
    options: Vec<String>,
    hosts: Hosts,
    mesh: Option<Mesh>,
}

impl Etcd {
    pub(crate) fn start() -> Result<Self> {
        Self::start_on(Hosts::default(), Vec::new())
    }

    /// Starts a cluster on `hosts`, whose nodes have the additional `options`.
    pub(crate) fn start_on(hosts: Hosts, options: Vec<String>) -> Result<Self> {
        let (nodes, mesh) = (hosts.nodes, hosts.mesh()?);
        let (ports, directory) = (free_ports(2 * nodes)?, TempDir::with_prefix("kvstore-compare-etcd-")?);
        if let Some(mesh) = &mesh {
            mesh.connect(|node| format!("127.0.0.1:{}", ports[nodes + node].number()))?;
            // The proxies recognise only kvstore's nodes, and treat etcd's as clients.
            (0..nodes).for_each(|node| mesh.set_for_clients(node, hosts.link(), hosts.link()));
        }
        let mut etcd = Self { processes: Vec::new(), ports, leader: 0, directory, options, hosts, mesh };
        for node in 0..nodes {
            etcd.processes.push(etcd.spawn(node)?);
        }
        etcd.settle()?;
        Ok(etcd)
    }

    /// Waits until all nodes agree on a leader and on the commit index. Returns the leader's index.
    pub(crate) fn settle(&mut self) -> Result<usize> {
        self.leader = self.wait_for_leader()?;
        Ok(self.leader)
    }

    /// Waits until `node`, which has been killed, exits. Then starts it again with its data.
    pub(crate) fn restart(&mut self, node: usize) -> Result<()> {
        self.processes[node].wait()?;
        self.processes[node] = self.spawn(node)?;
        Ok(())
    }

    /// Returns the nodes' process ids, by index.
    pub(crate) fn pids(&self) -> Vec<Pid> {
        self.processes.iter().map(Pid::from_child).collect()
    }

    /// Returns the client port of `node`.
    pub(crate) fn port(&self, node: usize) -> u16 {
        self.ports[node].number()
    }

    /// Returns the nodes' client ports, with the leader first.
    pub(crate) fn ports(&self) -> Vec<u16> {
        (0..self.hosts.nodes).map(|offset| self.port((self.leader + offset) % self.hosts.nodes)).collect()
    }

    fn spawn(&self, node: usize) -> Result<Child> {
        let url = |place: usize| format!("http://127.0.0.1:{}", self.ports[place].number());
        let nodes = self.hosts.nodes;
        let advertised = |node| match &self.mesh {
            Some(mesh) => format!("http://{}", mesh.listener(node)),
            None => url(nodes + node),
        };
        let cluster =
            (0..nodes).map(|node| format!("n{node}={}", advertised(node))).collect::<Vec<_>>().join(",");
        let (client, peer) = (url(node), url(nodes + node));
        let mut command = Command::new(PROGRAM);
        command.args(["--name", &format!("n{node}"), "--log-level", "error"]);
        command.arg("--data-dir").arg(self.directory.path().join(node.to_string()));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &advertised(node)]);
        command.args(["--initial-cluster", &cluster, "--initial-cluster-state", "new"]).args(&self.options);
        self.hosts.command(node, command).stdout(Stdio::null()).stderr(Stdio::null()).spawn().context(PROGRAM)
    }

    fn wait_for_leader(&self) -> Result<usize> {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            if let Ok(Some(leader)) = self.find_leader() {
                return Ok(leader);
            }
            ensure!(Instant::now() < deadline, "{PROGRAM} has no leader that all nodes know");
            // Poll; this wait is not part of any measurement.
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn find_leader(&self) -> Result<Option<usize>> {
        let endpoints: Vec<_> =
            (0..self.hosts.nodes).map(|node| format!("127.0.0.1:{}", self.port(node))).collect();
        let mut command = Command::new("etcdctl");
        command.args(["--endpoints", &endpoints.join(",")]);
        let output = command.args(["endpoint", "status", "-w", "json"]).output().context("etcdctl")?;
        let views: Vec<Value> = serde_json::from_slice(&output.stdout)?;
        let leads = |view: &Value| view["Status"]["leader"] == view["Status"]["header"]["member_id"];
        let is_shared = |field: &str| {
            let first = &views[0]["Status"][field];
            first.is_u64() && views.iter().all(|view| view["Status"][field] == *first)
        };
        let agree = views.len() == endpoints.len() && is_shared("leader") && is_shared("raftIndex");
        let leader = views.iter().find(|view| leads(view)).filter(|_| agree);
        Ok(leader.and_then(|view| endpoints.iter().position(|endpoint| view["Endpoint"] == **endpoint)))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
