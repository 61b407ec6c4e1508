//! Runs a cluster of etcd, or of `kv_etcd` with the same flags.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use kvstore_etcd_api::{PutRequest, StatusRequest, StatusResponse};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::{Port, free_ports};
use kvstore_testkit::mesh::Mesh;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::hosts::Hosts;

/// The limit for each wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The options with which etcd replaces a leader as soon as it can on a quiet local network.
const TUNED: [&str; 4] = ["--heartbeat-interval", "5", "--election-timeout", "25"];

/// A program that takes etcd's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Program {
    KvEtcd,
    Etcd,
}

impl Program {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Program::Etcd => "etcd",
            Program::KvEtcd => "kv_etcd",
        }
    }

    fn path(self) -> PathBuf {
        match self {
            Program::Etcd => self.name().into(),
            Program::KvEtcd => kvstore_testkit::binary(self.name()),
        }
    }
}

/// Returns etcd's version, or prints the reason and returns `None` if
/// [`kvstore_testkit::ETCD_VERSION`] is not installed.
pub(crate) fn version() -> Option<String> {
    kvstore_testkit::check_etcd().inspect_err(|reason| println!("{reason}")).ok()?;
    Some(format!("etcd {}", kvstore_testkit::ETCD_VERSION))
}

/// The processes of a cluster, which are killed on drop.
pub(crate) struct Etcd {
    pub(crate) program: Program,
    /// The file that each node runs.
    pub(crate) path: PathBuf,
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
    pub(crate) fn start(program: Program) -> Result<Self> {
        Self::new(program, Hosts::default(), Vec::new())?.started()
    }

    /// Starts etcd on `hosts`, with the additional `options`.
    pub(crate) fn start_on(hosts: Hosts, options: Vec<String>) -> Result<Self> {
        Self::new(Program::Etcd, hosts, options)?.started()
    }

    /// Starts etcd with short timeouts.
    pub(crate) fn start_tuned() -> Result<Self> {
        Self::start_on(Hosts::default(), TUNED.map(str::to_owned).to_vec())
    }

    pub(crate) fn is_tuned(&self) -> bool {
        self.options == TUNED
    }

    /// Reserves the ports and the directory, but starts no process.
    pub(crate) fn new(program: Program, hosts: Hosts, options: Vec<String>) -> Result<Self> {
        let nodes = hosts.nodes;
        let mesh = hosts.mesh()?;
        let ports = free_ports(2 * nodes)?;
        let directory = TempDir::with_prefix("kvstore-compare-etcd-")?;
        if let Some(mesh) = &mesh {
            mesh.connect(|node| format!("127.0.0.1:{}", ports[nodes + node].number()))?;
            // The proxies recognise only kvstore's nodes, and treat etcd's as clients.
            for node in 0..nodes {
                mesh.set_for_clients(node, hosts.link(), hosts.link());
            }
        }
        Ok(Self {
            program,
            path: program.path(),
            processes: Vec::new(),
            ports,
            leader: 0,
            directory,
            options,
            hosts,
            mesh,
        })
    }

    /// Starts all nodes, and waits until they serve.
    pub(crate) fn started(mut self) -> Result<Self> {
        self.spawn_all()?;
        self.settle()?;
        Ok(self)
    }

    /// Starts all nodes without waiting for them. None of them may be running.
    pub(crate) fn spawn_all(&mut self) -> Result<()> {
        for node in 0..self.hosts.nodes {
            self.processes.push(self.spawn(node)?);
        }
        Ok(())
    }

    /// Kills all nodes, and keeps their data.
    pub(crate) fn kill_all(&mut self) {
        for mut process in self.processes.drain(..) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Stops all nodes with SIGTERM. The leader is last, because it would wait for a stopping node
    /// to take over.
    pub(crate) fn terminate_all(&mut self) -> Result<()> {
        self.processes.swap(0, self.leader);
        let (leader, followers) = self.processes.split_at_mut(1);
        for group in [followers, leader] {
            for process in group.iter() {
                kill_process(Pid::from_child(process), Signal::TERM)?;
            }
            for process in group.iter_mut() {
                process.wait()?;
            }
        }
        self.processes.clear();
        Ok(())
    }

    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        self.directory.path().join(node.to_string())
    }

    /// Waits until `node` has acknowledged a put.
    ///
    /// This does not use the Go client, whose pause of one second after a refused connection would
    /// hide the result.
    pub(crate) fn wait_for_put(&self, node: usize) -> Result<()> {
        let put = PutRequest { key: "started".into(), ..PutRequest::default() };
        self.poll("acknowledged put", Duration::from_millis(1), || {
            self.connect(node)?.call(&put).ok().map(drop)
        })
    }

    /// Returns the status of `node`, or `None` if it does not respond.
    pub(crate) fn status(&self, node: usize) -> Option<StatusResponse> {
        self.connect(node)?.call(&StatusRequest {}).ok()
    }

    /// Waits until all nodes agree on a leader and on the commit index. Returns the leader's index.
    pub(crate) fn settle(&mut self) -> Result<usize> {
        self.leader =
            self.poll("leader that all nodes know", Duration::from_millis(100), || {
                self.find_leader()
            })?;
        Ok(self.leader)
    }

    /// Waits until `node`, which has received a signal, exits. Then starts it again with its data.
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
        (0..self.hosts.nodes)
            .map(|offset| self.port((self.leader + offset) % self.hosts.nodes))
            .collect()
    }

    fn spawn(&self, node: usize) -> Result<Child> {
        let url = |place: usize| format!("http://127.0.0.1:{}", self.ports[place].number());
        let nodes = self.hosts.nodes;
        let advertised = |node| match &self.mesh {
            Some(mesh) => format!("http://{}", mesh.listener(node)),
            None => url(nodes + node),
        };
        let cluster = (0..nodes)
            .map(|node| format!("n{node}={}", advertised(node)))
            .collect::<Vec<_>>()
            .join(",");
        let client = url(node);
        let peer = url(nodes + node);
        let mut command = Command::new(&self.path);
        command.args(["--name", &format!("n{node}"), "--log-level", "error"]);
        command.arg("--data-dir").arg(self.data_dir(node));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &advertised(node),
        ]);
        command
            .args(["--initial-cluster", &cluster, "--initial-cluster-state", "new"])
            .args(&self.options);
        let process =
            self.hosts.command(node, command).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        process.with_context(|| format!("cannot start {}", self.path.display()))
    }

    /// Opens a connection to `node`, or returns `None` if that fails.
    pub(crate) fn connect(&self, node: usize) -> Option<GrpcClient> {
        GrpcClient::connect(&format!("http://127.0.0.1:{}", self.port(node)), None).ok()
    }

    /// Calls `look` at each `interval` until it returns a value, which `what` describes.
    fn poll<T>(&self, what: &str, interval: Duration, look: impl Fn() -> Option<T>) -> Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(value) = look() {
                return Ok(value);
            }
            ensure!(
                Instant::now() < deadline,
                "{} has no {what} after {TIMEOUT:?}",
                self.program.name()
            );
            std::thread::sleep(interval);
        }
    }

    fn find_leader(&self) -> Option<usize> {
        let views =
            (0..self.hosts.nodes).map(|node| self.status(node)).collect::<Option<Vec<_>>>()?;
        let leader = views[0].leader;
        let index = views[0].raft_index;
        if views.iter().any(|view| (view.leader, view.raft_index) != (leader, index)) {
            return None;
        }
        views
            .into_iter()
            .position(|view| view.header.is_some_and(|header| header.member_id == leader))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill_all();
    }
}
