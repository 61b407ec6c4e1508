//! The server processes of the two systems.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, Port, free_ports, list_of_others};
use kvstore_testkit::setup::{eventually, kv, program};
use rustix::process::Pid;

use crate::etcd::{Etcd, Program};
use crate::hosts::Hosts;

pub(crate) const NODES: usize = 3;
/// The index of kvstore's first gateway in [`Servers::processes`], on the default [`Hosts`].
pub(crate) const FIRST_GATEWAY: usize = NODES;
/// The unit of CPU time in `/proc`, which Linux fixes at a hundredth of a second.
const SECONDS_PER_TICK: f64 = 0.01;

/// A running system. Its processes are killed on drop.
pub(crate) trait Servers {
    fn name(&self) -> &'static str;

    /// Returns the ports that serve etcd's API.
    fn endpoints(&self) -> Vec<u16>;

    /// Returns the nodes, followed by any gateways.
    fn processes(&self) -> Result<Vec<Pid>>;

    /// Waits until all nodes have caught up with one leader, and returns the leader's index.
    fn leader(&mut self) -> Result<usize>;

    /// Returns the term of `node`, or `None` if it does not respond or is not the leader.
    fn term_as_leader(&self, node: usize) -> Option<u64>;

    /// Starts the process with the index `process` again after it has been killed.
    fn revive(&mut self, process: usize) -> Result<()>;

    /// Returns the user and system time that all processes have used, in seconds.
    fn cpu_seconds(&self) -> Result<f64> {
        let mut ticks = 0;
        for process in self.processes()? {
            let stat = fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()))?;
            // `utime` and `stime` are the 12th and 13th fields after the name, which may contain
            // spaces.
            let (_, fields) = stat.rsplit_once(") ").context("no name in a process' stat")?;
            ticks += fields
                .split(' ')
                .skip(11)
                .take(2)
                .map(str::parse::<u64>)
                .sum::<Result<u64, _>>()?;
        }
        Ok(ticks as f64 * SECONDS_PER_TICK)
    }

    /// Returns the resident memory of each process, in MiB.
    fn resident_mib(&self) -> Result<Vec<f64>> {
        self.processes()?.into_iter().map(|process| memory_mib(process, "VmRSS:")).collect()
    }
}

/// Returns a `field` of a process' status, such as `VmRSS:`, in MiB.
pub(crate) fn memory_mib(process: Pid, field: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero()))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib: f64 =
        line.context("a server process has exited")?.trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}

impl Servers for Etcd {
    fn name(&self) -> &'static str {
        if self.is_tuned() { "etcd, tuned" } else { self.program.name() }
    }

    fn endpoints(&self) -> Vec<u16> {
        self.ports()
    }

    fn processes(&self) -> Result<Vec<Pid>> {
        Ok(self.pids())
    }

    fn leader(&mut self) -> Result<usize> {
        self.settle()
    }

    fn term_as_leader(&self, node: usize) -> Option<u64> {
        let status = self.status(node)?;
        (status.header?.member_id == status.leader).then_some(status.raft_term)
    }

    fn revive(&mut self, process: usize) -> Result<()> {
        self.restart(process)
    }
}

/// The nodes and their gateways.
pub(crate) struct Kvstore {
    gateways: Vec<Gateway>,
    ports: Vec<Port>,
    pub(crate) cluster: Cluster,
    hosts: Hosts,
}

impl Kvstore {
    pub(crate) fn start(gateways: usize) -> Result<Self> {
        Self::start_on(Hosts::default(), gateways)
    }

    pub(crate) fn start_on(hosts: Hosts, gateways: usize) -> Result<Self> {
        let mesh = hosts.mesh()?;
        let mut cluster = Cluster::new(program(), hosts.nodes, |node, ports| match &mesh {
            Some(mesh) => mesh.options(node),
            None => list_of_others(node, ports),
        })?;
        if let Some(mesh) = mesh {
            mesh.connect(|node| cluster.endpoint(node))?;
            for node in hosts.arbiter.map_or(0..hosts.nodes, |arbiter| arbiter..arbiter + 1) {
                mesh.set_around(node, hosts.link());
            }
        }
        for node in 0..hosts.nodes {
            cluster.start_as(node, hosts.command(node, cluster.command(node)))?;
        }
        cluster.wait_until_whole()?;
        if let Some(arbiter) = hosts.arbiter {
            let set = kv(&cluster, 0, &format!("member priority {} 0", arbiter + 1))?;
            ensure!(set.status == 0, "{set:?}");
            eventually("another leader", || {
                cluster.wait_until_whole().ok().filter(|it| *it != arbiter)
            })?;
        }
        let ports = free_ports(gateways)?;
        let gateways = ports.iter().map(|port| {
            Gateway::start((0..hosts.nodes).map(|node| cluster.port(node)), port.number())
        });
        Ok(Self { gateways: gateways.collect::<Result<_>>()?, ports, cluster, hosts })
    }
}

impl Servers for Kvstore {
    fn name(&self) -> &'static str {
        "kvstore"
    }

    fn endpoints(&self) -> Vec<u16> {
        self.ports.iter().map(Port::number).collect()
    }

    fn processes(&self) -> Result<Vec<Pid>> {
        let gateways = self.gateways.iter().map(|gateway| Ok(Pid::from_child(&gateway.0)));
        (0..self.hosts.nodes).map(|node| self.cluster.pid(node)).chain(gateways).collect()
    }

    fn leader(&mut self) -> Result<usize> {
        self.cluster.wait_until_whole()
    }

    fn term_as_leader(&self, node: usize) -> Option<u64> {
        let status = self.cluster.status(node).ok()?;
        (status.leader == Some(status.id)).then_some(status.term.0)
    }

    fn revive(&mut self, process: usize) -> Result<()> {
        if let Some(place) = process.checked_sub(self.hosts.nodes) {
            self.gateways[place].0.wait()?;
            let nodes = (0..self.hosts.nodes).map(|node| self.cluster.port(node));
            self.gateways[place] = Gateway::start(nodes, self.ports[place].number())?;
            return Ok(());
        }
        self.cluster.wait_for_exit(process)?;
        self.cluster.start_as(process, self.hosts.command(process, self.cluster.command(process)))
    }
}

/// Three members of `kv_etcd` behind a gateway on the client's loopback.
pub(crate) struct BehindGateway {
    gateway: Gateway,
    port: Port,
    members: Etcd,
}

impl BehindGateway {
    pub(crate) fn start() -> Result<Self> {
        let members = Etcd::start(Program::KvEtcd)?;
        let port = free_ports(1)?.remove(0);
        Ok(Self { gateway: Gateway::start(members.ports(), port.number())?, port, members })
    }
}

impl Servers for BehindGateway {
    fn name(&self) -> &'static str {
        "kv_etcd + gateway"
    }

    fn endpoints(&self) -> Vec<u16> {
        vec![self.port.number()]
    }

    fn processes(&self) -> Result<Vec<Pid>> {
        Ok([self.members.pids(), vec![Pid::from_child(&self.gateway.0)]].concat())
    }

    fn leader(&mut self) -> Result<usize> {
        self.members.leader()
    }

    fn term_as_leader(&self, node: usize) -> Option<u64> {
        self.members.term_as_leader(node)
    }

    fn revive(&mut self, process: usize) -> Result<()> {
        self.members.revive(process)
    }
}

/// A `kv_gateway` process, which is killed on drop.
struct Gateway(Child);

impl Gateway {
    /// Starts a gateway on `port` for the `nodes` at these ports, and waits until it listens.
    fn start(nodes: impl IntoIterator<Item = u16>, port: u16) -> Result<Self> {
        let nodes: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
        let mut command = Command::new(kvstore_testkit::binary("kv_gateway"));
        command.args(["--port", &nodes.join(","), "--listen", &format!("127.0.0.1:{port}")]);
        let mut gateway = Self(command.env("RUST_LOG", "error").stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(gateway.0.stdout.as_mut().expect("stdout is piped")).read_line(&mut line)?;
        ensure!(line.contains("listening on"), "kv_gateway did not start; it printed {line:?}");
        Ok(gateway)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
