//! The fault in each row of the table, and how it is injected.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_testkit::setup::eventually;
use kvstore_testkit::slow_disks::SlowDisks;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::calls::{Call, Caller, Calls, under_load};
use crate::gateway::servers::{NODES, Servers};
use crate::hosts::Hosts;

/// The length of a stall or pause. It is above kvstore's default election timeout, and below
/// etcd's.
const STALL: Duration = Duration::from_millis(500);
/// The time from the end of one stall or pause to the start of the next.
const BETWEEN_STALLS: Duration = Duration::from_millis(1_500);
const LINK_DELAY: Duration = Duration::from_millis(30);
const ARBITER: usize = NODES - 1;
const RESTARTS: usize = 5;

pub(super) const ROWS: [Row; 14] = [
    Row::new("healthy", "None", Fault::Syncs([0, 0, 0])),
    Row::new("slow-followers", "Syncs of 400 ms on both followers", Fault::Syncs([0, 400, 400])),
    Row::new("lease", "Syncs of 600 ms on all nodes", Fault::SyncsAndLease([600; NODES])),
    Row::new(
        "mix-2s",
        "Syncs of 2 s on the leader and one follower",
        Fault::Syncs([2_000, 2_000, 0]),
    ),
    Row::new("mix-5s", "Syncs of 2 s and 5 s on the followers", Fault::Syncs([0, 2_000, 5_000])),
    Row::new("all-5s", "Syncs of 5 s on all nodes", Fault::Syncs([5_000; NODES])),
    Row::new("rare-sync", "The leader's disk stalls for 500 ms every 2 s", Fault::DiskStalls),
    Row::new("host-pauses", "All servers pause for 500 ms every 2 s", Fault::HostPauses),
    Row::new("leader-pauses", "The leader pauses for 500 ms every 2 s", Fault::LeaderPauses),
    Row::new("slow-leader", "Syncs of 100 ms on the leader", Fault::Syncs([100, 0, 0])),
    Row::new("slow-links", "30 ms between nodes, each way", Fault::SlowLinks),
    Row::new(
        "near-arbiter",
        "An arbiter, as a baseline",
        Fault::Arbiter { sync_ms: 0, link_ms: 0 },
    ),
    Row::new(
        "far-arbiter",
        "An arbiter with syncs of 200 ms, 100 ms away",
        Fault::Arbiter { sync_ms: 200, link_ms: 100 },
    ),
    Row::new("sole-voter", "A sole voter restarts five times", Fault::SoleVoterRestarts),
];

/// Starts one of the two systems.
pub(super) type Start = fn(Hosts) -> Result<Box<dyn Servers>>;

pub(super) struct Row {
    /// The argument that selects the row.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) fault: Fault,
}

impl Row {
    const fn new(name: &'static str, title: &'static str, fault: Fault) -> Self {
        Self { name, title, fault }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Adds these milliseconds to each sync of the first leader and of its followers.
    Syncs([u64; NODES]),
    /// Like `Syncs`, and also measures the life of an abandoned lease.
    SyncsAndLease([u64; NODES]),
    DiskStalls,
    HostPauses,
    LeaderPauses,
    SlowLinks,
    /// Makes one node an arbiter, and delays its syncs and each direction of its links. etcd has no
    /// arbiters.
    Arbiter {
        sync_ms: u64,
        link_ms: u64,
    },
    SoleVoterRestarts,
}

/// The results of one system under one fault.
pub(super) struct Measurement {
    pub(super) calls: Calls,
    /// The increase of the term, which includes leadership transfers.
    pub(super) elections: u64,
    pub(super) lease_life: Option<Result<Duration>>,
}

impl Fault {
    /// Starts a new cluster, and measures it under this fault. The load starts calls for `length`.
    pub(super) fn measure(self, start: Start, length: Duration) -> Result<Measurement> {
        let directory = TempDir::with_prefix("kvstore-slow-")?;
        let disks = SlowDisks::new(directory.path())?;
        let nodes = if self == Fault::SoleVoterRestarts { 1 } else { NODES };
        let (link_delay, arbiter) = match self {
            Fault::SlowLinks => (LINK_DELAY, None),
            Fault::Arbiter { link_ms, .. } => (Duration::from_millis(link_ms), Some(ARBITER)),
            _ => (Duration::ZERO, None),
        };
        let mut servers = start(Hosts { nodes, disks: Some(disks.clone()), link_delay, arbiter })?;
        let port = servers.endpoints()[0];
        Caller::connect(port)?.make(Call::Put)?;
        let (first_term, leader) = term_and_leader(&*servers, nodes)?;

        let mut slow_nodes = Vec::new();
        if let Fault::Syncs(delays) | Fault::SyncsAndLease(delays) = self {
            for (offset, delay) in delays.into_iter().enumerate().filter(|(_, delay)| *delay > 0) {
                let node = (leader + offset) % NODES;
                disks.set_delay(node, Duration::from_millis(delay))?;
                slow_nodes.push(node);
            }
        }
        if let Fault::Arbiter { sync_ms: sync_ms @ 1.., .. } = self {
            disks.set_delay(ARBITER, Duration::from_millis(sync_ms))?;
            slow_nodes.push(ARBITER);
        }
        let end = Instant::now() + length;
        let (calls, lease_life) = match self {
            Fault::Syncs(_) | Fault::SlowLinks | Fault::Arbiter { .. } => {
                under_load(port, end, || Ok(None))?
            }
            Fault::SyncsAndLease(_) => {
                under_load(port, end, || Ok(Some(Caller::connect(port)?.abandon_lease())))?
            }
            Fault::DiskStalls => {
                (repeat(port, end, || stall_leaders_disk(&*servers, &disks))?, None)
            }
            Fault::HostPauses => (repeat(port, end, || pause(&servers.processes()?))?, None),
            Fault::LeaderPauses => (repeat(port, end, || pause_leader(&*servers))?, None),
            Fault::SoleVoterRestarts => (restart_and_put(&mut *servers, port)?, None),
        };
        for node in slow_nodes {
            ensure!(disks.delayed_syncs(node) > 0, "no sync of node {} was delayed", node + 1);
            disks.set_delay(node, Duration::ZERO)?;
        }
        Ok(Measurement {
            calls,
            elections: term_and_leader(&*servers, nodes)?.0 - first_term,
            lease_life,
        })
    }
}

/// Waits for a leader, and returns its term and index. Unlike [`Servers::leader`], this works under
/// load.
fn term_and_leader(servers: &dyn Servers, nodes: usize) -> Result<(u64, usize)> {
    eventually("a leader", || {
        (0..nodes).filter_map(|node| Some((servers.term_as_leader(node)?, node))).max()
    })
}

/// Repeats `stall` under load until `end`.
fn repeat(port: u16, end: Instant, stall: impl Fn() -> Result<()>) -> Result<Calls> {
    let (calls, ()) = under_load(port, end, || {
        while Instant::now() + BETWEEN_STALLS < end {
            thread::sleep(BETWEEN_STALLS);
            stall()?;
        }
        Ok(())
    })?;
    Ok(calls)
}

fn stall_leaders_disk(servers: &dyn Servers, disks: &SlowDisks) -> Result<()> {
    let (_, leader) = term_and_leader(servers, NODES)?;
    disks.set_delay(leader, STALL)?;
    thread::sleep(STALL);
    disks.set_delay(leader, Duration::ZERO)
}

fn pause_leader(servers: &dyn Servers) -> Result<()> {
    let (_, leader) = term_and_leader(servers, NODES)?;
    pause(&[servers.processes()?[leader]])
}

fn pause(processes: &[Pid]) -> Result<()> {
    let send = |signal| processes.iter().try_for_each(|process| kill_process(*process, signal));
    send(Signal::STOP)?;
    thread::sleep(STALL);
    Ok(send(Signal::CONT)?)
}

/// Kills and restarts the only node [`RESTARTS`] times. Each time, it makes one put, whose latency
/// counts from the kill.
fn restart_and_put(servers: &mut dyn Servers, port: u16) -> Result<Calls> {
    let mut calls = Calls::default();
    for _ in 0..RESTARTS {
        let killed = Instant::now();
        kill_process(servers.processes()?[0], Signal::KILL)?;
        servers.revive(0)?;
        let mut caller = eventually("a connection", || Caller::connect(port).ok())?;
        calls.record(Call::Put, killed, caller.make(Call::Put));
    }
    Ok(calls)
}
