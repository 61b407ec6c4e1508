//! One running system: calls to it, its nodes' states, and what its processes use.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use kvstore_client::Client;
use kvstore_client::unstable::Admin;
use kvstore_etcd_api::{Code, PutRequest, Rpc, Status, StatusRequest};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::exits::has_ended;
use rustix::process::{Pid, Signal, kill_process};

use super::System;
use crate::etcd::Etcd;
use crate::gateway::servers::{FIRST_GATEWAY, Kvstore, NODES, Servers, memory_mib};
use crate::hosts::Hosts;

/// The number of entries after which etcd takes a snapshot, which is the default of etcd 3.6. It
/// keeps those entries in memory, so the 100,000 of etcd 3.5 would let transactions cost it
/// gigabytes that single puts do not.
const ETCD_SNAPSHOT_ENTRIES: u64 = 10_000;
/// The most entries in etcd's log. It keeps 5,000 before its snapshot, and a snapshot can be
/// slightly late.
pub(super) const ETCD_LOG_ENTRIES: u64 = ETCD_SNAPSHOT_ENTRIES + 6_000;
/// The wait between polls. No event signals that a node has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

enum Processes {
    Kvstore(Kvstore),
    Etcd(Etcd),
}

/// Three nodes, and kvstore's gateway.
pub(super) struct Deployment {
    processes: Processes,
    /// The time at which the current step fails.
    pub(super) deadline: Instant,
    /// The leader's index and state when the nodes last settled.
    pub(super) leader: (usize, NodeState),
    /// The number of values that the system stores: the keys at the last compaction, and every put
    /// since.
    pub(super) stored_values: usize,
}

/// What a node reports about itself.
#[derive(Clone, Copy, Default)]
pub(super) struct NodeState {
    is_leader: bool,
    pub(super) term: u64,
    pub(super) applied: u64,
    /// The first entry that the node can send. etcd does not report it, so this is the least that
    /// it can be.
    pub(super) first_index: u64,
}

/// A connection that repeats calls through elections.
pub(super) struct Caller {
    pub(super) client: GrpcClient,
    deadline: Instant,
}

impl Caller {
    /// Repeats `request` while the server is unavailable. A repeated write may be applied twice.
    pub(super) fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Response, Status> {
        loop {
            if Instant::now() > self.deadline {
                return Err(Status::new(
                    Code::DEADLINE_EXCEEDED,
                    "the step exceeded --step-seconds",
                ));
            }
            match self.client.call(request) {
                Err(status) if status.code == Code::UNAVAILABLE && self.client.is_open() => {
                    println!("  repeating {:?}: {status}", R::METHOD);
                    thread::sleep(POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }
}

impl Deployment {
    pub(super) fn start(system: System, deadline: Instant) -> Result<Self> {
        let processes = match system {
            System::Kvstore => Processes::Kvstore(Kvstore::start(1)?),
            System::Etcd => Processes::Etcd(Etcd::start_on(
                Hosts::default(),
                vec![
                    format!("--quota-backend-bytes={}", 32_u64 << 30),
                    format!("--snapshot-count={ETCD_SNAPSHOT_ENTRIES}"),
                ],
            )?),
        };
        Ok(Self { processes, deadline, leader: Default::default(), stored_values: 0 })
    }

    fn servers(&self) -> &dyn Servers {
        match &self.processes {
            Processes::Kvstore(kvstore) => kvstore,
            Processes::Etcd(etcd) => etcd,
        }
    }

    /// Returns the index of a node that was not the leader when the nodes last settled.
    pub(super) fn follower(&self) -> usize {
        (self.leader.0 + 1) % NODES
    }

    /// Returns the index of the process that [`connect`](Self::connect) reaches.
    pub(super) fn endpoint(&self) -> usize {
        if let Processes::Kvstore(_) = self.processes { FIRST_GATEWAY } else { self.leader.0 }
    }

    /// Connects to the gateway, or to etcd's leader.
    pub(super) fn connect(&self) -> Result<Caller> {
        Ok(Caller { client: self.connect_to(self.leader.0)?, deadline: self.deadline })
    }

    /// Connects to the gateway, or to etcd's member `node`.
    fn connect_to(&self, node: usize) -> Result<GrpcClient> {
        let port = match &self.processes {
            Processes::Kvstore(kvstore) => kvstore.endpoints()[0],
            Processes::Etcd(etcd) => etcd.port(node),
        };
        GrpcClient::connect(&format!("http://127.0.0.1:{port}"), None)
    }

    /// Connects to kvstore's nodes without the gateway. Returns `None` for etcd.
    pub(super) fn native_client(&self) -> Result<Option<Client>> {
        match &self.processes {
            Processes::Kvstore(kvstore) => Ok(Some(kvstore.cluster.client()?)),
            Processes::Etcd(_) => Ok(None),
        }
    }

    fn state(&self, node: usize) -> Result<NodeState> {
        if let Processes::Kvstore(kvstore) = &self.processes {
            let status = kvstore.cluster.status(node)?;
            // The commit index of a new cluster or a restarted leader is 0 until its first commit.
            let is_leader = status.leader == Some(status.id) && status.commit == status.last_index;
            let term = status.term.0;
            let applied = status.applied.0;
            let first_index = status.first_index.0;
            return Ok(NodeState {
                is_leader: is_leader && applied == status.commit.0,
                term,
                applied,
                first_index,
            });
        }
        let status = self.connect_to(node)?.call(&StatusRequest {})?;
        let applied = status.raft_applied_index;
        Ok(NodeState {
            is_leader: status.header.is_some_and(|header| header.member_id == status.leader),
            term: status.raft_term,
            applied,
            first_index: applied.saturating_sub(ETCD_LOG_ENTRIES),
        })
    }

    /// Waits until all running nodes have applied the whole log of one leader, and returns the
    /// leader's state.
    pub(super) fn settle(&mut self) -> Result<NodeState> {
        loop {
            let mut states = Vec::new();
            for node in 0..NODES {
                if !self.has_exited(node)? {
                    states.push((node, self.state(node).ok()));
                }
            }
            ensure!(states.len() > NODES / 2, "most nodes have exited");
            let position = |state: NodeState| (state.term, state.applied);
            if let Some(&(node, Some(leader))) =
                states.iter().find(|(_, state)| state.is_some_and(|it| it.is_leader))
                && states.iter().all(|(_, state)| state.map(position) == Some(position(leader)))
            {
                self.leader = (node, leader);
                return Ok(leader);
            }
            ensure!(
                Instant::now() < self.deadline,
                "the nodes did not catch up within --step-seconds"
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits up to `limit` until the servers use under a quarter of a core, so that background work
    /// such as a snapshot is not measured.
    pub(super) fn wait_until_idle(&self, limit: Duration) -> Result<()> {
        let began = Instant::now();
        let interval = Duration::from_millis(250);
        while began.elapsed() < limit {
            let before = self.cpu_seconds()?;
            thread::sleep(interval);
            if self.cpu_seconds()? - before < interval.as_secs_f64() / 4.0 {
                break;
            }
        }
        Ok(())
    }

    /// Makes `node` take a snapshot. etcd has no such request, and takes them by the number of
    /// entries.
    pub(super) fn take_snapshot(&self, node: usize) -> Result<()> {
        if let Processes::Kvstore(kvstore) = &self.processes {
            let timeout = self.deadline.saturating_duration_since(Instant::now());
            kvstore.cluster.client_of(node)?.with_timeout(timeout).take_snapshot()?;
        }
        Ok(())
    }

    fn pid(&self, process: usize) -> Result<Pid> {
        Ok(self.servers().processes()?[process])
    }

    fn has_exited(&self, process: usize) -> Result<bool> {
        Ok(has_ended(self.pid(process)?, Duration::ZERO)?)
    }

    /// Kills `node`, and waits until it has exited.
    pub(super) fn kill(&self, node: usize) -> Result<()> {
        kill_process(self.pid(node)?, Signal::KILL)?;
        ensure!(
            has_ended(self.pid(node)?, TIMEOUT)?,
            "a killed node is still running after {TIMEOUT:?}"
        );
        Ok(())
    }

    /// Starts every process that has exited, and returns the time until all nodes have caught up.
    pub(super) fn revive(&mut self) -> Result<Duration> {
        let began = Instant::now();
        for process in 0..self.servers().processes()?.len() {
            match (self.has_exited(process)?, &mut self.processes) {
                (false, _) => {}
                (true, Processes::Kvstore(kvstore)) => kvstore.revive(process)?,
                (true, Processes::Etcd(etcd)) => etcd.revive(process)?,
            }
        }
        self.settle()?;
        self.ensure_running()?;
        Ok(began.elapsed())
    }

    /// Fails if a process has exited, for example because the machine ran out of memory.
    pub(super) fn ensure_running(&self) -> Result<()> {
        for process in 0..self.servers().processes()?.len() {
            ensure!(!self.has_exited(process)?, "server process {process} has exited");
        }
        Ok(())
    }

    /// Returns the CPU time of all processes, in seconds.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        self.servers().cpu_seconds()
    }

    /// Returns the largest resident memory of any node, in MiB.
    pub(super) fn node_mib(&self) -> Result<f64> {
        (0..NODES).try_fold(0.0, |most, node| Ok(memory_mib(self.pid(node)?, "VmRSS:")?.max(most)))
    }

    /// Returns the peak resident memory of a process since it started or since
    /// [`reset_peak`](Self::reset_peak), in MiB.
    pub(super) fn peak_mib(&self, process: usize) -> Result<f64> {
        memory_mib(self.pid(process)?, "VmHWM:")
    }

    pub(super) fn reset_peak(&self, process: usize) -> Result<()> {
        let path = format!("/proc/{}/clear_refs", self.pid(process)?.as_raw_nonzero());
        fs::write(&path, "5").context(path)
    }

    /// Runs `action` while a caller of `node` makes one small put after another. Returns the
    /// longest time between two successful puts, from before `action` until `margin` after it.
    pub(super) fn longest_pause(
        &self,
        node: usize,
        margin: Duration,
        action: impl FnOnce() -> Result<()>,
    ) -> Result<Duration> {
        let mut client = self.connect_to(node)?;
        let deadline = self.deadline;
        let is_over = AtomicBool::new(false);
        let put = PutRequest { key: "probe".into(), ..PutRequest::default() };
        // etcd loses a put that it has forwarded to a dead leader. Without a short timeout, the
        // pause would be its timeout of 7 s instead of its election.
        let mut write = move || loop {
            match client.call_with(&put, &[("grpc-timeout", "100m")]) {
                Ok(_) => return Ok(Instant::now()),
                Err(status) if Instant::now() > deadline || !client.is_open() => {
                    bail!("writes did not resume: {status}")
                }
                Err(_) => thread::sleep(Duration::from_millis(1)),
            }
        };
        let mut last = write()?;
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut longest = Duration::ZERO;
                loop {
                    let is_last = is_over.load(Relaxed);
                    let written = write()?;
                    longest = longest.max(written - std::mem::replace(&mut last, written));
                    if is_last {
                        return Ok(longest);
                    }
                }
            });
            let result = action();
            thread::sleep(margin);
            is_over.store(true, Relaxed);
            result.and(writer.join().expect("the writer does not panic"))
        })
    }
}

/// Returns the bytes that all programs have sent over the loopback interface, including packet
/// headers.
pub(super) fn loopback_bytes() -> Result<u64> {
    let table = fs::read_to_string("/proc/net/dev")?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    Ok(counters
        .and_then(|line| line.split_whitespace().next())
        .context("no loopback interface")?
        .parse()?)
}
