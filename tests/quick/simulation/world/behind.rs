//! Scenario: a follower returns under write load and needs entries that the other nodes have
//! compacted.
//!
//! There are no faults, and round trips take 30 ms. A snapshot has many chunks, and the writes
//! during one transfer soon exceed what the log normally retains.

use kvstore::internals::replica::SnapshotOptions;
use kvstore_core::time::{Duration, Instant};
use kvstore_testkit::sim_disk::End;

use super::{SimEvent, World};
use crate::pipe_plan::Mode;
use crate::plan::{NodeLimits, Plan, Timing};

/// The time allowed for connecting, bootstrapping and growing the state.
const SETTLING: Duration = Duration::from_secs(5);
/// How long the follower is down. The history more than doubles meanwhile, so the leader takes a
/// snapshot.
const AWAY: Duration = Duration::from_secs(6);
/// The run fails if the follower has not caught up within this time.
const LONGEST: Duration = Duration::from_secs(60);
const ONE_WAY: Duration = Duration::from_millis(15);
const CHUNK_BYTES: usize = 1 << 10;

/// The measurements of one run.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The time from the follower's restart until it has caught up.
    pub took: Duration,
    /// The number of chunks in a snapshot of the leader's final state.
    pub chunks: u64,
    /// Snapshots that the follower installed.
    pub installed: u64,
}

/// Kills a follower, restarts it, and measures how it catches up. After the restart, each of its
/// syncs takes up to `slow_disk` longer.
pub fn run(seed: u64, mode: Mode, slow_disk: Duration) -> Outcome {
    let mut world = World::new(seed, plan(seed, mode), false);
    world.run_until(Instant::ZERO + SETTLING);
    let leader = world.leader_now().expect("a calm cluster has a leader");
    let follower = (leader + 1) % world.plan.nodes;
    world.end_process(follower, End::Kill);
    world.run_until(world.now + AWAY);
    let installed = world.checker.transfers.counts.installed;
    world.nodes[follower].slow_until = (Instant::MAX, slow_disk);
    world.queue.add(world.now, SimEvent::Start { node: follower });
    let began = world.now;
    while !world.has_caught_up(follower) {
        assert!(world.now.since(began) < LONGEST, "node {} does not catch up", follower + 1);
        world.run_until(world.now + Duration::from_millis(10));
    }
    let state =
        world.nodes[leader].process.as_ref().expect("the process is running").replica().state();
    Outcome {
        took: world.now.since(began),
        chunks: state.snapshot_bytes() / CHUNK_BYTES as u64,
        installed: world.checker.transfers.counts.installed - installed,
    }
}

/// Returns the plan of a cluster of three without faults, whose nodes do not restart by themselves.
pub(super) fn plan(seed: u64, mode: Mode) -> Plan {
    let mut plan = Plan::draw(seed, mode);
    (plan.nodes, plan.spares) = (3, 0);
    let ms = Duration::from_millis;
    plan.timing = Timing { heartbeat: ms(30), election_min: ms(150), election_max: ms(250) };
    plan.conditions.latency = (ONE_WAY, ONE_WAY);
    (plan.conditions.tail_per_million, plan.conditions.loss_per_million) = (0, 0);
    (plan.conditions.duplicate_per_million, plan.conditions.in_order) = (0, true);
    let sync = Duration::from_micros(200);
    (plan.disk.sync, plan.disk.slow_per_million) = ((sync, sync), 0);
    (plan.disk.short_counts, plan.disk.segment_bytes) = (false, 128 << 10);
    (plan.clients.count, plan.clients.asking, plan.clients.keys) = (8, 8, 200);
    plan.clients.think = ms(1);
    (plan.clients.min_timeout, plan.clients.timeout) =
        (Duration::from_secs(60), Duration::from_secs(60));
    (plan.clients.mix, plan.clients.named_per_million) = ([1, 0, 0, 0, 0, 0, 0, 0], 0);
    plan.clients.large_per_million = 1_000_000;
    plan.limits = NodeLimits::default();
    plan.snapshots =
        SnapshotOptions { floor_bytes: 20_000, slice_bytes: CHUNK_BYTES, kept_log_percent: 0 };
    plan.faults.means.clear();
    plan.clock_error_ppm = 0;
    // Only `run` restarts the killed node.
    plan.longest_fault = Duration::from_secs(1 << 20);
    (plan.pipes.capacity, plan.pipes.fragments_per_million) = (256 << 10, 0);
    (plan.pipes.oddity_per_million, plan.pipes.interrupts_per_million) = (0, 0);
    plan
}

impl World {
    fn leader_now(&self) -> Option<usize> {
        let leads = |node: &usize| {
            let machine = &self.nodes[*node];
            let process = machine.process.as_ref();
            process.is_some_and(|process| process.replica().leader() == Some(machine.member()))
        };
        (0..self.plan.nodes).find(leads)
    }

    /// Returns whether a node lags by no more than the normal number of writes in flight.
    fn has_caught_up(&self, node: usize) -> bool {
        let Some(process) = &self.nodes[node].process else { return false };
        let lag = self.checker.committed_index() - process.replica().raft().log().applied().0;
        lag <= 4 * self.plan.clients.count as u64
    }
}
