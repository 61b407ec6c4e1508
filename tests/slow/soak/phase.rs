//! The phases of the soak test, and the disturbance in each.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::client::Client;
use kvstore_local_cluster::{Cluster, place_of};
use kvstore_testkit::footprint::Footprint;
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use rustix::process::Signal;

use super::load::{Requests, Shared, VALUE, pace};
use super::{NODES, hostile_clients};

const PROGRESS_PERIOD: Duration = Duration::from_secs(10);
/// The interval between the puts of the light client, whose latency shows the effect of each phase.
const LIGHT_PERIOD: Duration = Duration::from_millis(10);
const RESET_PERIOD: Duration = Duration::from_millis(50);
const STOP: Duration = Duration::from_secs(1);
/// How long before the end of a phase the nodes' resource use is sampled, while hostile clients are
/// still connected.
const LAST_LOOK: Duration = Duration::from_millis(200);

/// One phase of the soak test. All phases run under the same load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SoakPhase {
    /// No disturbance.
    Calm,
    /// One of the leader's links is reset every 50 ms.
    Resets,
    /// A follower is paused for one second.
    Stop,
    /// No disturbance. This is the baseline for the next phase, and has the same length.
    Before,
    /// Hostile clients attack all nodes.
    HostileClients,
    /// The hostile clients have disconnected.
    After,
}

impl SoakPhase {
    /// All phases in order, each with its length in tenths of the run.
    pub(crate) const ALL: [(Self, u32); 6] = [
        (Self::Calm, 3),
        (Self::Resets, 1),
        (Self::Stop, 1),
        (Self::Before, 2),
        (Self::HostileClients, 2),
        (Self::After, 1),
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Resets => "a link reset every 50 ms",
            Self::Stop => "a follower stopped for 1 s",
            Self::Before => "calm again",
            Self::HostileClients => "hostile clients",
            Self::After => "after the attack",
        }
    }
}

/// The measurements of one phase.
pub(crate) struct PhaseReport {
    pub(crate) phase: SoakPhase,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
    /// The number of requests that the load clients completed.
    pub(crate) done: u64,
    /// The results of the light client's puts.
    pub(crate) light: Requests,
    /// The start time of each successful put in `light`.
    pub(crate) light_began: Vec<Instant>,
    /// Each node's resource use shortly before the phase ended.
    pub(crate) nodes: Vec<Footprint>,
    /// How many times the phase's disturbance occurred.
    pub(crate) happened: u64,
}

/// The cluster and clients that the phases run on.
pub(crate) struct Soak<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) mesh: &'a Mesh,
    pub(crate) shared: &'a Shared,
    pub(crate) light: Client,
}

impl Soak<'_> {
    /// Runs one phase for `length`.
    pub(crate) fn play(&mut self, phase: SoakPhase, length: Duration) -> Result<PhaseReport> {
        println!("{}: {:.0} s", phase.as_str(), length.as_secs_f64());
        let began = Instant::now();
        let before = self.shared.done.load(Ordering::Relaxed);
        let end = began + length;
        let endpoints: Vec<String> = (0..NODES).map(|node| self.cluster.endpoint(node)).collect();
        let host = self.cluster.client()?;
        let Self { cluster, mesh, shared, light } = self;
        let mut light_began = Vec::new();
        let (light, happened, nodes) = thread::scope(|scope| {
            let put = || {
                let now = Instant::now();
                light.put("light", VALUE).inspect(|_| light_began.push(now))
            };
            let light = scope
                .spawn(move || pace(phase.as_str(), LIGHT_PERIOD, || Instant::now() < end, put));
            scope.spawn(|| show_progress(shared, end));
            let is_visited = phase == SoakPhase::HostileClients;
            let attackers =
                is_visited.then(|| scope.spawn(|| hostile_clients::visit(&endpoints, host, end)));
            let happened = disturb(phase, cluster, mesh, end);
            // Wait until just before the end of the phase, and then sample the nodes.
            thread::sleep(end.saturating_duration_since(Instant::now() + LAST_LOOK));
            let nodes = Footprint::of_each(cluster, NODES);
            let happened = attackers.map_or(happened, |attackers| {
                attackers.join().expect("hostile clients do not panic")
            });
            (light.join().expect("the light client does not panic"), happened, nodes)
        });
        let happened = happened?;
        let nodes = nodes?;
        let done = self.shared.done.load(Ordering::Relaxed) - before;
        Ok(PhaseReport {
            phase,
            began,
            ended: Instant::now(),
            done,
            light,
            light_began,
            nodes,
            happened,
        })
    }
}

/// Applies the phase's disturbance until `end` at the latest, and returns how often it occurred.
/// The caller starts the hostile clients separately.
fn disturb(phase: SoakPhase, cluster: &Cluster, mesh: &Mesh, end: Instant) -> Result<u64> {
    let leader = leader(cluster)?;
    let follower = (leader + 1) % NODES;
    match phase {
        SoakPhase::Calm | SoakPhase::Before | SoakPhase::HostileClients | SoakPhase::After => Ok(0),
        SoakPhase::Resets => reset_link(mesh, leader, follower, end),
        SoakPhase::Stop => {
            cluster.signal(follower, Signal::STOP)?;
            thread::sleep(STOP);
            cluster.signal(follower, Signal::CONT)?;
            Ok(1)
        }
    }
}

fn reset_link(mesh: &Mesh, leader: usize, follower: usize, end: Instant) -> Result<u64> {
    let before = mesh.disturbed();
    while Instant::now() < end {
        let next = Instant::now() + RESET_PERIOD;
        for resets in [true, false] {
            mesh.set(leader, follower, LinkConditions { resets, ..LinkConditions::default() });
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    let reset = mesh.disturbed() - before;
    ensure!(reset > 0, "no connection was reset");
    Ok(reset)
}

/// Returns the leader's index without waiting for the nodes to converge, which they never do under
/// load.
fn leader(cluster: &Cluster) -> Result<usize> {
    let seen = (0..NODES).find_map(|node| cluster.status(node).ok()?.leader);
    place_of(seen.context("no node knows a leader")?)
}

fn show_progress(shared: &Shared, end: Instant) {
    let mut before = shared.done.load(Ordering::Relaxed);
    while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())
    {
        let period = left.min(PROGRESS_PERIOD);
        thread::sleep(period);
        let now = shared.done.load(Ordering::Relaxed);
        let rate = (now - before) as f64 / period.as_secs_f64();
        before = now;
        println!(
            "  {rate:>8.0} requests a second, {:>4} s left",
            left.saturating_sub(period).as_secs()
        );
    }
}
