//! Scenario: the latency of a put and of a failover on wide-area links.
//!
//! The cluster runs in byte mode without faults, with equal latency between all sites and one
//! writing client. Each measurement is compared with the minimum that the protocol's round trips
//! allow.

use kvstore::internals::replica::SnapshotOptions;
use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::RoleName;
use kvstore_raft::Raft;
use kvstore_testkit::sim_disk::End;

use super::World;
use crate::operations::Ending;
use crate::pipe_plan::Mode;
use crate::plan::{NodeLimits, Plan, Timing};

/// The time allowed for connecting, bootstrapping and electing a leader.
const SETTLING: Duration = Duration::from_secs(5);
/// How long puts are measured.
const MEASURED: Duration = Duration::from_secs(5);
/// The run fails if a failover takes longer than this.
const LONGEST: Duration = Duration::from_secs(60);

/// A cluster with wide-area links.
#[derive(Clone, Copy, Debug)]
pub struct Wide {
    pub nodes: usize,
    pub round_trip: Duration,
}

/// Measured latencies, or their theoretical minimums.
#[derive(Clone, Copy, Debug)]
pub struct Measurements {
    /// The median latency of a put.
    pub put: Duration,
    /// The time from killing the leader until its successor commits an entry.
    pub killed: Duration,
    /// The time from a power cut of the leader until its successor commits an entry.
    pub unresponsive: Duration,
}

impl Wide {
    /// Returns suitable timeouts: the defaults if three round trips fit into a heartbeat interval,
    /// and otherwise a heartbeat per round trip and an election timeout of 6 to 12 round trips.
    pub fn timing(&self) -> Timing {
        let usual = Duration::from_millis(30);
        if self.round_trip * 3 <= usual {
            return Timing {
                heartbeat: usual,
                election_min: usual * 5,
                election_max: usual * 25 / 3,
            };
        }
        let heartbeat = self.round_trip;
        Timing { heartbeat, election_min: heartbeat * 6, election_max: heartbeat * 12 }
    }

    /// Returns the minimum latencies that the protocol allows.
    ///
    /// A put needs a round trip from client to leader and one from leader to follower. After a
    /// kill, the reset takes half a round trip, followed by a redial, a pre-vote, a vote and the
    /// first entry. After a power cut, followers instead wait the shortest election timeout from
    /// the last heartbeat, sent up to one interval earlier.
    pub fn least(&self) -> Measurements {
        let Timing { heartbeat, election_min, .. } = self.timing();
        Measurements {
            put: self.round_trip * 2,
            killed: self.round_trip * 9 / 2,
            unresponsive: election_min + self.round_trip * 7 / 2 - heartbeat,
        }
    }

    /// Returns the median latencies over `seeds` runs.
    pub fn measure(&self, seeds: u64) -> Measurements {
        let mut puts = Vec::new();
        let mut killed = Vec::new();
        let mut unresponsive = Vec::new();
        for seed in 1..=seeds {
            for (how, times) in [(End::Kill, &mut killed), (End::PowerCut, &mut unresponsive)] {
                let mut world = World::new(seed, self.plan(seed), false);
                world.run_until(Instant::ZERO + SETTLING);
                let first = world.operations.records().len();
                world.run_until(world.now + MEASURED);
                puts.extend(world.put_times(first));
                // Vary the time of the failure between two heartbeats.
                world.run_until(world.now + self.timing().heartbeat * seed as u32 / seeds as u32);
                times.push(world.fail_over(how));
            }
        }
        Measurements {
            put: median(puts),
            killed: median(killed),
            unresponsive: median(unresponsive),
        }
    }

    fn plan(&self, seed: u64) -> Plan {
        let mut plan = Plan::draw(seed, Mode::Bytes);
        (plan.nodes, plan.spares) = (self.nodes, 0);
        plan.timing = self.timing();
        plan.conditions.latency = (self.round_trip / 2, self.round_trip / 2);
        (plan.conditions.tail_per_million, plan.conditions.loss_per_million) = (0, 0);
        let sync = Duration::from_micros(200);
        (plan.disk.sync, plan.disk.slow_per_million) = ((sync, sync), 0);
        (plan.disk.short_counts, plan.disk.segment_bytes) = (false, 1 << 20);
        (plan.clients.count, plan.clients.keys, plan.clients.think) =
            (1, 1, Duration::from_millis(1));
        (plan.clients.min_timeout, plan.clients.timeout) = (LONGEST, LONGEST);
        (plan.clients.mix, plan.clients.named_per_million) = ([1, 0, 0, 0, 0, 0, 0, 0], 0);
        (plan.limits, plan.snapshots) = (NodeLimits::default(), SnapshotOptions::default());
        plan.faults.means.clear();
        plan.clock_error_ppm = 0;
        // A stopped node stays down.
        plan.longest_fault = Duration::from_secs(1 << 20);
        // The theoretical minimum does not include a TLS handshake.
        plan.pipes.is_secured = false;
        (plan.pipes.capacity, plan.pipes.fragments_per_million) = (256 << 10, 0);
        (plan.pipes.oddity_per_million, plan.pipes.interrupts_per_million) = (0, 0);
        plan
    }
}

impl World {
    fn put_times(&self, first: usize) -> Vec<Duration> {
        let records = self.operations.records()[first..].iter();
        let answered = records.filter(|record| matches!(record.ending, Ending::Answered { .. }));
        answered.filter_map(|record| Some(record.ended?.since(record.began))).collect()
    }

    /// Stops the leader, and returns the time until a new leader has committed an entry of its
    /// term.
    pub(super) fn fail_over(&mut self, how: End) -> Duration {
        let leads = |raft: &Raft| raft.status().role() == RoleName::Leader;
        let rafts = |world: &Self| -> Vec<Option<(bool, bool)>> {
            let raft = |node: &crate::node::SimNode| {
                let raft = node.process.as_ref()?.replica().raft();
                let log = raft.log();
                Some((leads(raft), log.term_at(log.committed()) == Some(raft.term())))
            };
            world.nodes.iter().map(raft).collect()
        };
        let leader = rafts(self).iter().position(|raft| raft.is_some_and(|(leads, _)| leads));
        self.end_process(leader.expect("a calm cluster has a leader"), how);
        let began = self.now;
        while !rafts(self).contains(&Some((true, true))) {
            assert!(self.now.since(began) < LONGEST, "no node became leader");
            self.run_until(self.now + Duration::from_micros(100));
        }
        self.now.since(began)
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
