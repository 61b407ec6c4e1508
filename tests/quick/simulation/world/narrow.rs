//! Scenario: links so slow that one `AppendEntries` takes longer to arrive than the shortest
//! election timeout.
//!
//! The cluster runs in byte mode with fast disks and no faults. A large message takes most of a
//! second, and heartbeats queue behind it. The leader's timeout is long enough that it does not
//! step down.

use kvstore::internals::replica::SnapshotOptions;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Term;

use super::World;
use crate::operations::Ending;
use crate::pipe_plan::Mode;
use crate::plan::{NodeLimits, Plan, Timing};

/// The time allowed for connecting, bootstrapping and electing a leader.
const SETTLING: Duration = Duration::from_secs(10);
const MEASURED: Duration = Duration::from_secs(120);
/// At this rate the largest value, 3 KB, takes 750 ms.
const BYTES_PER_SECOND: u64 = 4_000;

/// The measurements of one run.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The term at the beginning and at the end.
    pub terms: [Term; 2],
    /// The number of puts that succeeded during the measurement.
    pub puts: usize,
}

/// Runs one writing client for two simulated minutes, with or without TLS.
pub fn run(seed: u64, is_secured: bool) -> Outcome {
    let mut plan = plan(seed);
    plan.pipes.is_secured = is_secured;
    let mut world = World::new(seed, plan, false);
    world.run_until(Instant::ZERO + SETTLING);
    let before = world.latest_term();
    let first = world.operations.records().len();
    world.run_until(world.now + MEASURED);
    let records = world.operations.records()[first..].iter();
    let puts = records.filter(|record| matches!(record.ending, Ending::Answered { .. })).count();
    Outcome { terms: [before, world.latest_term()], puts }
}

fn plan(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed, Mode::Bytes);
    (plan.nodes, plan.spares) = (3, 0);
    let ms = Duration::from_millis;
    plan.timing = Timing { heartbeat: ms(100), election_min: ms(300), election_max: ms(3_000) };
    plan.conditions.latency = (ms(1), ms(1));
    (plan.conditions.tail_per_million, plan.conditions.loss_per_million) = (0, 0);
    let sync = Duration::from_micros(200);
    (plan.disk.sync, plan.disk.slow_per_million) = ((sync, sync), 0);
    (plan.disk.short_counts, plan.disk.segment_bytes) = (false, 1 << 20);
    (plan.clients.count, plan.clients.keys, plan.clients.think) = (1, 1, ms(100));
    (plan.clients.min_timeout, plan.clients.timeout) =
        (Duration::from_secs(60), Duration::from_secs(60));
    (plan.clients.mix, plan.clients.named_per_million) = ([1, 0, 0, 0, 0, 0, 0, 0], 0);
    plan.clients.large_per_million = 1_000_000;
    (plan.limits, plan.snapshots) = (NodeLimits::default(), SnapshotOptions::default());
    plan.faults.means.clear();
    plan.clock_error_ppm = 0;
    (plan.pipes.capacity, plan.pipes.bytes_per_second) = (256 << 10, Some(BYTES_PER_SECOND));
    (plan.pipes.oddity_per_million, plan.pipes.interrupts_per_million) = (0, 0);
    plan
}

impl World {
    fn latest_term(&self) -> Term {
        let rafts =
            self.nodes.iter().filter_map(|node| Some(node.process.as_ref()?.replica().raft()));
        rafts.map(|raft| raft.term()).max().expect("all nodes are running")
    }
}
