//! The course of a run whose only fault is slowness.
//!
//! An *episode* slows a healthy cluster down in one way, and checks the [rules](super::rules)
//! meanwhile. The next episode follows almost immediately, so it finds the nodes still adapted to
//! the previous one.

use kvstore_core::time::{Duration, Instant};
use kvstore_testkit::sim_disk::End;

use super::rules::{ELECTION_STEPS, SLACK, STEP_ASIDE};
use super::{Stalled, Stalls};
use crate::rng::Rng;
use crate::slowness::{SLOWEST_SYNC, draw_sync_delays};
use crate::world::World;

const EPISODES: usize = 3;
/// The time allowed for connecting, bootstrapping and electing a leader.
const STARTUP: Duration = Duration::from_secs(3);
/// How long a disk hangs, and how long stalls recur.
const FAULT_LENGTH: Duration = Duration::from_secs(20);
/// The shortest TTL of the lease that a client renews throughout an episode.
const RENEWED_TTL: Duration = Duration::from_secs(3);
/// The number of elections that the nodes may need to adapt to a fault.
const ADAPTING_ELECTIONS: usize = 2;

/// One way in which a cluster is slow. Nodes are counted from the leader.
#[derive(Clone, Debug)]
pub enum Episode {
    /// Each node's syncs take this much longer, and each packet takes `latency` longer.
    Slow { syncs: Vec<Duration>, latency: Duration, crash: Crash },
    /// The disks of this minority complete no sync.
    Hung { nodes: Vec<usize> },
    /// These nodes stall repeatedly.
    Stalling { nodes: Vec<usize>, stalls: Stalls },
}

/// The processes that are stopped while the cluster is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    None,
    /// The leader stops before any node has seen a slow sync.
    LeaderFirst(End),
    /// The leader stops after the nodes have adapted.
    LeaderLast(End),
    /// All nodes restart, and so forget what they have observed.
    All(End),
}

impl Episode {
    fn draw(rng: &mut Rng, count: usize) -> Self {
        let ms = Duration::from_millis;
        let all = Vec::from_iter(0..count);
        match rng.weighted(&[6, u64::from(count > 1), 3]) {
            0 => {
                let how = rng.pick(&[End::Kill, End::PowerCut]);
                let crashes =
                    [Crash::None, Crash::All(how), Crash::LeaderFirst(how), Crash::LeaderLast(how)];
                Self::Slow {
                    syncs: draw_sync_delays(rng, count, SLOWEST_SYNC),
                    latency: ms(rng.pick(&[0, 0, 0, 15, 30, 75])),
                    crash: rng.pick(if count > 1 { &crashes } else { &crashes[..2] }),
                }
            }
            1 => Self::Hung { nodes: rng.shuffled(&all)[..count / 2].to_vec() },
            _ => {
                let part = rng.pick(&[Stalled::Disk, Stalled::Host]);
                let length = ms(rng.between(200, 1_000));
                let is_staggered = rng.chance(300_000);
                let period = length * if is_staggered { count as u32 } else { 1 }
                    + ms(rng.between(700, 3_000));
                let stalls = Stalls { part, length, period, is_staggered };
                let stalling = rng.pick(&[1, count / 2 + 1, count, count]);
                Self::Stalling { nodes: rng.shuffled(&all)[..stalling].to_vec(), stalls }
            }
        }
    }
}

impl World {
    /// Plays the episodes of `seed` in a new world, whose plan must be that of a healthy cluster.
    pub(crate) fn play_slow_episodes(&mut self, seed: u64) {
        let rng = &mut Rng::new(seed, 46);
        self.start_serving();
        for _ in 0..EPISODES {
            self.play_episode(&Episode::draw(rng, self.plan.nodes));
        }
        if self.plan.nodes > 1 {
            self.check_failover_is_fast_again(rng.pick(&[End::Kill, End::PowerCut]));
        }
        self.check_rest();
        self.stats.in_slow_episodes = self.now.since(Instant::ZERO);
    }

    /// Runs a new world until its cluster serves.
    pub(super) fn start_serving(&mut self) {
        self.serve(Duration::from_secs(1), STARTUP);
    }

    pub fn play_episode(&mut self, episode: &Episode) {
        let leader = self.await_leader(SLACK);
        let count = self.plan.nodes;
        self.trace
            .line(self.now, || format!("episode, counted from node {}: {episode:?}", leader + 1));
        let from_leader =
            |nodes: &[usize]| Vec::from_iter(nodes.iter().map(|node| (leader + node) % count));
        match episode {
            Episode::Slow { syncs, latency, crash } => {
                self.play_slow(&from_leader(&Vec::from_iter(0..count)), syncs, *latency, *crash);
            }
            Episode::Hung { nodes } => self.play_hung(&from_leader(nodes)),
            Episode::Stalling { nodes, stalls } => self.play_stalling(&from_leader(nodes), *stalls),
        }
    }

    fn play_slow(&mut self, nodes: &[usize], syncs: &[Duration], latency: Duration, crash: Crash) {
        let slowest_step = *syncs.iter().max().expect("there is a node") + latency * 2;
        let election = slowest_step * ELECTION_STEPS + SLACK;
        let lease = self.keep_lease(RENEWED_TTL + slowest_step * 6);
        let healthy = self.network.conditions.latency;
        self.network.conditions.latency = (healthy.0 + latency, healthy.1 + latency);
        self.slow_down_disks(nodes, syncs, Instant::MAX);
        match crash {
            Crash::LeaderFirst(how) => self.serve_without_leader(how, election),
            Crash::All(how) => {
                for node in nodes.iter() {
                    self.end_process(*node, how);
                }
                for node in nodes.iter() {
                    self.start(*node);
                }
                self.serve(Duration::ZERO, election + STARTUP);
            }
            Crash::None | Crash::LeaderLast(_) => {}
        }
        self.check_adapts(election);
        if let Crash::LeaderLast(how) = crash {
            self.serve_without_leader(how, election);
        }
        self.network.conditions.latency = healthy;
        self.slow_down_disks(nodes, &vec![Duration::ZERO; nodes.len()], self.now);
        // The syncs and jobs in flight are still slow.
        self.serve(slowest_step * 3, election);
        self.check_kept(lease);
    }

    fn play_hung(&mut self, nodes: &[usize]) {
        let lease = self.keep_lease(RENEWED_TTL);
        let until = self.now + FAULT_LENGTH;
        for node in nodes.iter() {
            self.stall(*node, Stalled::Disk, until);
        }
        self.check_adapts(STEP_ASIDE);
        self.serve(until.since(self.now) + SLACK, SLACK);
        self.check_kept(lease);
    }

    fn play_stalling(&mut self, nodes: &[usize], stalls: Stalls) {
        let lease = self.keep_lease(RENEWED_TTL);
        let leaders = self.checker.leader_count();
        self.schedule_stalls(nodes, stalls, self.now + FAULT_LENGTH);
        self.serve(FAULT_LENGTH, self.longest_timeout() + stalls.length * 2 + SLACK);
        // A leader that alone is paused cannot be told from a frozen one, so it is replaced each
        // time.
        if stalls.part == Stalled::Disk || !stalls.is_staggered {
            // Each node adapts for itself, and one that keeps running notices a pause of the
            // majority only as the leader.
            self.check_elections(leaders, ADAPTING_ELECTIONS * (self.plan.nodes / 2));
        }
        self.check_kept(lease);
    }

    /// Checks that the cluster settles on a suitable leader, and then works at the speed of its
    /// majority. Until then, a call may take `longest_call`.
    fn check_adapts(&mut self, longest_call: Duration) {
        let leaders = self.checker.leader_count();
        self.serve(STEP_ASIDE + self.majority_step() * ELECTION_STEPS, longest_call);
        self.check_elections(leaders, ADAPTING_ELECTIONS);
        self.check_leader_is_not_slow();
        let leaders = self.checker.leader_count();
        self.check_abandoned_lease_ends();
        self.check_elections(leaders, 0);
    }

    /// Returns the longest election timeout of any node, which an earlier episode may have
    /// extended.
    fn longest_timeout(&self) -> Duration {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        processes
            .map(|process| process.replica().raft().status().election_max())
            .max()
            .expect("a node is running")
    }

    /// Stops the leader, waits until the other nodes serve, and starts it again.
    fn serve_without_leader(&mut self, how: End, longest_call: Duration) {
        let leader = self.await_leader(SLACK);
        self.end_process(leader, how);
        let detection = if how == End::Kill { Duration::ZERO } else { self.longest_timeout() };
        self.serve(Duration::ZERO, detection + longest_call);
        self.start(leader);
    }
}
