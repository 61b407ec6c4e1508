//! The parameters that a seed determines: the cluster, its network and disks, its clients, and its
//! faults.
//!
//! All parameters are drawn once, at the start. The fault rate varies widely between seeds. Some
//! seeds disable a whole class of faults, so that states which those faults would interrupt can
//! last.

use std::collections::BTreeMap;

use kvstore::internals::replica::SnapshotOptions;
use kvstore_core::time::{Duration, Instant};
use kvstore_raft::Config;
use kvstore_store::{Quota, SessionLimits};
use kvstore_wire::entry::Member;

use super::pipe_plan::{Mode, PipePlan, for_streams};
use super::rng::Rng;
use super::slowness::Slowness;

/// A kind of fault. Each enabled kind recurs at random times during a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses power.
    PowerCut,
    /// All processes are killed simultaneously.
    KillAll,
    /// All machines lose power simultaneously.
    PowerCutAll,
    /// A machine loses power in the middle of one of its next disk operations.
    PowerCutInWrite,
    /// A machine loses power while it writes or receives a snapshot.
    PowerCutInSnapshot,
    /// A write or sync fails, which makes the process exit.
    DiskError,
    /// A bit flips on a copy of a disk, and the copy is checked. The node keeps its intact disk.
    Damage,
    /// The next syncs of a disk are slow.
    DiskStall,
    /// Other programs fill a disk partly or completely, and later free the space.
    FullDisk,
    /// A process does not run for a while.
    Pause,
    /// A monotonic clock jumps ahead.
    ClockJump,
    /// A node is cut off from all others.
    Isolate,
    /// The nodes are partitioned into two groups.
    Split,
    /// The nodes are partitioned into two groups, and one node can reach both.
    Bridge,
    /// Each node can reach only its two neighbours.
    Ring,
    /// Messages get through in one direction only.
    OneWay,
    /// The leader is partitioned with most clients and a minority of nodes whose messages are
    /// delayed. Later an operator transfers leadership back to it.
    LeaderCut,
    /// Messages from one node to another are delayed.
    Lag,
    /// The links of some nodes are cut one by one and come back in another order.
    Swizzle,
    /// A connection between two nodes is reset.
    Reset,
    /// The connections of clients to a node are reset.
    ResetClients,
    /// A node shuts down gracefully. A leader transfers leadership first.
    Leave,
    /// A client's process exits and is restarted.
    ClientExit,
    /// Byte mode: one direction of a connection stalls.
    StreamStall,
    /// Byte mode: a process has no descriptors left.
    NoDescriptors,
    /// Byte mode: a node's listener accepts connections and closes them immediately.
    FaultyListener,
    /// An operator requests a membership change.
    MemberCommand,
    /// A machine loses its disk permanently, if the cluster can survive that.
    LostDisk,
    /// Byte mode: nodes come back under other names and addresses.
    Move,
    /// Byte mode: a name fails to resolve, or resolves to the wrong address.
    WrongName,
    /// Byte mode: a clone of a running node's directory, or of an older image of it, is started
    /// elsewhere.
    Clone,
    /// Byte mode: a node is upgraded or downgraded.
    Install,
    /// Byte mode: a node restarts from an older image of its directory.
    Rollback,
    /// Byte mode: the nodes that bootstrapped the cluster restart with empty directories.
    EmptyDirectories,
    /// Each disk gets a new speed, from healthy to 5 s per sync.
    SlowDisks,
    /// A disk completes no sync for a while.
    HungDisk,
    /// One process, or all at the same time, are paused repeatedly.
    HostPauses,
}

/// The stream faults, which exist only in byte mode.
const OF_STREAMS: &[Fault] = &[Fault::StreamStall, Fault::NoDescriptors, Fault::FaultyListener];

/// Faults that are switched off together.
const CLASSES: [&[Fault]; 5] = [
    &[
        Fault::Kill,
        Fault::PowerCut,
        Fault::KillAll,
        Fault::PowerCutAll,
        Fault::PowerCutInWrite,
        Fault::PowerCutInSnapshot,
    ],
    &[Fault::DiskError, Fault::Damage, Fault::DiskStall, Fault::FullDisk],
    &[Fault::Pause, Fault::ClockJump],
    &[
        Fault::Isolate,
        Fault::Split,
        Fault::Bridge,
        Fault::Ring,
        Fault::OneWay,
        Fault::LeaderCut,
        Fault::Lag,
        Fault::Swizzle,
    ],
    &[Fault::Reset, Fault::ResetClients, Fault::Leave, Fault::ClientExit],
];

/// The relative rarity of each fault. The mean interval between two faults of a kind is the run's
/// base interval times this factor.
const RARITY: [(Fault, u32); 27] = [
    (Fault::Kill, 3),
    (Fault::PowerCut, 4),
    (Fault::KillAll, 12),
    (Fault::PowerCutAll, 8),
    (Fault::PowerCutInWrite, 4),
    (Fault::PowerCutInSnapshot, 4),
    (Fault::DiskError, 8),
    (Fault::Damage, 4),
    (Fault::DiskStall, 4),
    (Fault::FullDisk, 6),
    (Fault::Pause, 3),
    (Fault::ClockJump, 8),
    (Fault::Isolate, 3),
    (Fault::Split, 5),
    (Fault::Bridge, 8),
    (Fault::Ring, 8),
    (Fault::OneWay, 4),
    (Fault::LeaderCut, 4),
    (Fault::Lag, 6),
    (Fault::Swizzle, 10),
    (Fault::Reset, 2),
    (Fault::ResetClients, 4),
    (Fault::Leave, 5),
    (Fault::ClientExit, 4),
    (Fault::StreamStall, 3),
    (Fault::NoDescriptors, 8),
    (Fault::FaultyListener, 8),
];

/// How the network treats a message.
#[derive(Clone, Debug)]
pub(crate) struct NetworkConditions {
    /// The range of the normal one-way latency.
    pub(crate) latency: (Duration, Duration),
    /// The probability that a message gets an extra delay of up to `tail`.
    pub(crate) tail_per_million: u64,
    pub(crate) tail: Duration,
    /// The probability that a message is lost.
    pub(crate) loss_per_million: u64,
    pub(crate) duplicate_per_million: u64,
    /// The probability that an `AppendEntries` is preceded by a version with fewer entries.
    pub(crate) trimmed_per_million: u64,
    /// Whether the messages of a connection arrive in order, as with TCP.
    pub(crate) in_order: bool,
}

/// The sync latency, short I/O and segment size of the disks.
#[derive(Clone, Debug)]
pub(crate) struct DiskPlan {
    pub(crate) sync: (Duration, Duration),
    pub(crate) slow_per_million: u64,
    pub(crate) slow: Duration,
    pub(crate) short_counts: bool,
    pub(crate) segment_bytes: u64,
}

/// The client workload.
#[derive(Clone, Debug)]
pub struct ClientPlan {
    pub(crate) count: usize,
    /// The number of clients that send requests. It is less than `count` in a shrunk run.
    pub(crate) asking: usize,
    pub(crate) keys: usize,
    /// The mean time between a response and the client's next request.
    pub(crate) think: Duration,
    /// The shortest request timeout. `timeout` is the longest.
    pub(crate) min_timeout: Duration,
    pub(crate) timeout: Duration,
    /// Weights of put, delete, compare-and-set, get, stale get, scan, stale scan, and others.
    pub(crate) mix: [u64; 8],
    /// The probability that a value is large (up to 3 KB).
    pub(crate) large_per_million: u64,
    /// The probability that a client uses a named session.
    pub(crate) named_per_million: u64,
    /// Whether the clients also use transactions, leases, locks and watches.
    pub(crate) coordinates: bool,
    /// Whether each client uses only one node, which relays its requests without being asked.
    pub embeds_node: bool,
    /// Whether the clients log in, and change each other's [permissions](super::users).
    pub has_users: bool,
}

/// The schedule of faults.
#[derive(Clone, Debug)]
pub(crate) struct FaultPlan {
    /// The mean interval of each enabled kind of fault.
    pub(crate) means: BTreeMap<Fault, Duration>,
    /// If set, these faults from an earlier run of the seed are replayed instead of drawing new
    /// ones.
    pub(crate) fixed: Option<Vec<DueFault>>,
}

/// A fault that occurred in a run, with everything needed to replay it.
#[derive(Clone, Debug)]
pub struct DueFault {
    /// The position of the fault in its run, starting at 1.
    pub number: u64,
    pub(crate) at: Instant,
    pub(crate) fault: Fault,
    /// The state of the random stream from which the fault's details are drawn.
    pub(crate) draws: Rng,
}

/// A node's heartbeat interval and election timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

/// A node's limits: either the production values, or small ones that a run can reach.
#[derive(Clone, Copy, Debug)]
pub struct NodeLimits {
    pub sessions: SessionLimits,
    pub(crate) raft: Config,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self { sessions: SessionLimits::STANDARD, raft: Config::new(Member::default(), 0) }
    }
}

/// All parameters that a seed determines at the start of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of machines: the initial members first, then the spares.
    pub nodes: usize,
    /// The number of machines that wait to be added. If it is 0, the membership never changes.
    pub(crate) spares: usize,
    /// The number of gateways, which is 0 except in gateway mode.
    pub gateways: usize,
    /// The duration of the fault phase.
    pub(crate) turmoil: Duration,
    pub(crate) timing: Timing,
    pub(crate) conditions: NetworkConditions,
    pub(crate) disk: DiskPlan,
    pub clients: ClientPlan,
    pub limits: NodeLimits,
    /// The smallest `--max-data-bytes` with which a process starts, or `None` if the run has no
    /// quota.
    pub(crate) quota_bytes: Option<u64>,
    /// How long a token stays valid without being used.
    pub(crate) token_ttl: Duration,
    /// Whether bits flip in the memory of one node.
    pub flips_bits: bool,
    /// Whether an operator changes the members' priorities during the faults.
    pub changes_priorities: bool,
    /// How the run uses slow machines, if it does.
    pub slowness: Option<Slowness>,
    pub(crate) snapshots: SnapshotOptions,
    pub(crate) faults: FaultPlan,
    /// The longest downtime, pause and partition.
    pub longest_fault: Duration,
    /// The largest clock drift, in parts per million.
    pub(crate) clock_error_ppm: u64,
    pub(crate) pipes: PipePlan,
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Plan {
    /// Draws the plan for a seed.
    pub(crate) fn draw(seed: u64, mode: Mode) -> Self {
        let rng = &mut Rng::new(seed, 1);
        let timing = draw_timing(rng);
        // The base interval between faults, which `RARITY` multiplies.
        let temper = rng.pick(&[ms(600), ms(1_500), ms(3_000), ms(8_000)]);
        let mut plan = Self {
            nodes: [1, 3, 5][rng.weighted(&[10, 60, 30])],
            spares: 0,
            gateways: 0,
            turmoil: Duration::from_secs(rng.between(10, 30)),
            timing,
            conditions: draw_weather(rng),
            disk: draw_disk(rng),
            clients: draw_clients(rng),
            limits: draw_node_limits(rng),
            quota_bytes: None,
            token_ttl: Duration::from_secs(300),
            flips_bits: false,
            changes_priorities: false,
            slowness: None,
            snapshots: draw_snapshots(rng),
            faults: draw_faults(rng, temper),
            longest_fault: rng.pick(&[ms(300), ms(2_000), ms(6_000)]).max(timing.election_max),
            clock_error_ppm: rng.pick(&[0, 1_000, 100_000]),
            pipes: PipePlan::draw(seed, mode),
        };
        if mode == Mode::Gateway {
            return plan.for_gateways(&mut Rng::new(seed, 13));
        }
        if mode == Mode::Bytes {
            plan.conditions = for_streams(plan.conditions);
        }
        if mode == Mode::Messages || plan.pipes.is_calm {
            plan.faults.means.retain(|fault, _| !OF_STREAMS.contains(fault));
        }
        plan.draw_changes(&mut Rng::new(seed, 10));
        let rng = &mut Rng::new(seed, 37);
        plan.quota_bytes = rng.chance(150_000).then(|| rng.pick(&[1 << 10, 3 << 10, 8 << 10]));
        plan
    }

    /// Turns this into a healthy cluster with the real limits, whose only clients are gateways.
    /// Their run injects its own faults.
    fn for_gateways(mut self, rng: &mut Rng) -> Self {
        (self.nodes, self.gateways) = (rng.pick(&[3, 3, 3, 5]), rng.pick(&[1, 1, 2]));
        (self.clients.count, self.clients.asking) = (0, 0);
        self.faults.means.clear();
        // Heartbeats are most of the work in a quiet period, so most runs have fewer than the
        // default.
        let [heartbeat, election_min, election_max] =
            if rng.chance(125_000) { [30, 150, 250] } else { [200, 600, 900] }.map(ms);
        self.timing = Timing { heartbeat, election_min, election_max };
        self.conditions =
            NetworkConditions { tail: ms(50), loss_per_million: 0, ..for_streams(self.conditions) };
        self.conditions.latency.1 = self.conditions.latency.1.min(ms(2));
        (self.disk.slow, self.disk.short_counts, self.disk.segment_bytes) =
            (ms(30), false, 4 << 20);
        (self.limits, self.snapshots) = (NodeLimits::default(), SnapshotOptions::default());
        self.clock_error_ppm = self.clock_error_ppm.min(1_000);
        self.pipes.capacity = 256 << 10;
        self
    }

    /// Adds slow disks, host pauses and network delay.
    pub(crate) fn with_slowness(mut self, rng: &mut Rng) -> Self {
        self.slowness = Some(Slowness::AmongFaults);
        if self.pipes.mode == Mode::Gateway {
            return self;
        }
        if rng.chance(300_000) {
            return Self { slowness: Some(Slowness::Episodes), ..self.healthy() };
        }
        for fault in [Fault::SlowDisks, Fault::HungDisk, Fault::HostPauses] {
            self.faults.means.insert(fault, rng.pick(&[ms(2_000), ms(8_000)]));
        }
        let ((low, high), delay) = (self.conditions.latency, ms(rng.pick(&[0, 0, 15, 30])));
        self.conditions.latency = (low + delay, high + delay);
        self
    }

    /// Turns this into a cluster without faults, with the default timeouts and the real limits. Its
    /// clients put and get, and wait for as long as it takes. A stopped node stays down.
    pub(crate) fn healthy(mut self) -> Self {
        let us = Duration::from_micros;
        (self.nodes, self.spares) = (self.nodes - self.spares, 0);
        (self.limits, self.quota_bytes) = (NodeLimits::default(), None);
        let Config { heartbeat, election_min, election_max, .. } = self.limits.raft;
        self.timing = Timing { heartbeat, election_min, election_max };
        self.conditions = NetworkConditions {
            latency: (us(50), us(500)),
            tail_per_million: 0,
            loss_per_million: 0,
            trimmed_per_million: 0,
            ..for_streams(self.conditions)
        };
        (self.disk.sync, self.disk.slow_per_million) = ((us(200), us(2_000)), 0);
        // Snapshots and new segments are still frequent enough to meet slow disks.
        self.disk.segment_bytes = 128 << 10;
        self.snapshots = SnapshotOptions { floor_bytes: 128 << 10, ..SnapshotOptions::default() };
        self.clients = ClientPlan {
            count: 3,
            asking: 3,
            think: ms(100),
            min_timeout: ms(120_000),
            timeout: ms(120_000),
            mix: [1, 0, 0, 1, 0, 0, 0, 0],
            large_per_million: 20_000,
            coordinates: false,
            ..self.clients
        };
        self.faults.means.clear();
        self.longest_fault = Duration::from_secs(1 << 30);
        self.clock_error_ppm = self.clock_error_ppm.min(1_000);
        (self.pipes.capacity, self.pipes.clients, self.pipes.unknown) = (256 << 10, 256, 256);
        self
    }

    /// Enables membership changes for half of the seeds.
    fn draw_changes(&mut self, rng: &mut Rng) {
        if rng.chance(500_000) {
            self.spares = rng.between(1, 3) as usize;
            self.nodes += self.spares;
            let mean = rng.pick(&[ms(150), ms(500), ms(2_000)]);
            self.faults.means.insert(Fault::MemberCommand, mean);
            if rng.chance(800_000) {
                self.faults.means.insert(Fault::LostDisk, rng.pick(&[ms(2_000), ms(6_000)]));
            }
            if self.pipes.mode == Mode::Bytes {
                // Never both: a clone is detected by dialling an address that must lead to the
                // original.
                let of_places: &[Fault] =
                    rng.pick(&[&[Fault::Move, Fault::WrongName][..], &[Fault::Clone]]);
                // A client may be connected to one node under several of its names.
                self.pipes.clients *= 4;
                for fault in of_places {
                    self.faults.means.insert(*fault, rng.pick(&[ms(1_500), ms(6_000)]));
                }
                if rng.chance(500_000) {
                    self.faults.means.insert(Fault::Install, rng.pick(&[ms(300), ms(1_000)]));
                }
                if self.has(Fault::Clone) {
                    self.draw_impostors(rng);
                }
            }
        }
    }

    /// Adds rollbacks and empty directories to a run with clones.
    fn draw_impostors(&mut self, rng: &mut Rng) {
        if rng.chance(800_000) {
            self.faults.means.insert(Fault::Rollback, rng.pick(&[ms(2_000), ms(5_000)]));
        }
        if rng.chance(500_000) {
            self.faults.means.insert(Fault::EmptyDirectories, ms(8_000));
        }
        // Both are most dangerous in a cluster that grew from one node: that node needs no other to
        // lead.
        if rng.chance(500_000) {
            (self.nodes, self.spares) = (4, 3);
        }
    }

    /// Returns whether this kind of fault is enabled.
    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.faults.means.contains_key(&fault)
    }
}

fn draw_timing(rng: &mut Rng) -> Timing {
    let heartbeat = rng.pick(&[ms(10), ms(30), ms(50)]);
    let election_min = heartbeat * rng.pick(&[4, 5, 10]);
    let election_max = election_min * rng.pick(&[3, 4]) / 2;
    Timing { heartbeat, election_min, election_max }
}

fn draw_weather(rng: &mut Rng) -> NetworkConditions {
    let us = Duration::from_micros;
    let (low, high) = rng.pick(&[(us(50), us(300)), (us(100), us(2_000)), (us(500), us(8_000))]);
    let in_order = rng.chance(500_000);
    NetworkConditions {
        latency: (low, high),
        tail_per_million: rng.pick(&[0, 1_000, 20_000, 200_000]),
        tail: rng.pick(&[ms(50), ms(400), ms(2_000)]),
        // An ordered connection loses no messages. Unordered runs model reconnects, which do.
        loss_per_million: if in_order { 0 } else { rng.pick(&[0, 1_000, 20_000, 150_000]) },
        duplicate_per_million: if in_order { 0 } else { rng.pick(&[0, 10_000, 200_000]) },
        trimmed_per_million: rng.pick(&[0, 50_000, 500_000]),
        in_order,
    }
}

fn draw_disk(rng: &mut Rng) -> DiskPlan {
    let us = Duration::from_micros;
    DiskPlan {
        sync: rng.pick(&[(us(20), us(100)), (us(200), us(2_000)), (us(1_000), us(8_000))]),
        slow_per_million: rng.pick(&[0, 2_000, 20_000]),
        slow: rng.pick(&[ms(30), ms(300)]),
        short_counts: rng.chance(200_000),
        segment_bytes: rng.pick(&[16 << 10, 32 << 10, 128 << 10]),
    }
}

fn draw_clients(rng: &mut Rng) -> ClientPlan {
    let count = rng.pick(&[2, 3, 5, 8]);
    ClientPlan {
        count,
        asking: count,
        keys: rng.between(1, 6) as usize,
        think: rng.pick(&[ms(10), ms(40), ms(100)]),
        min_timeout: ms(50),
        timeout: rng.pick(&[ms(500), ms(2_000), ms(5_000)]),
        mix: [25, 8, 20, 25, 6, 8, 3, rng.pick(&[0, 1, 3])],
        large_per_million: rng.pick(&[20_000, 20_000, 400_000]),
        named_per_million: rng.pick(&[0, 300_000, 600_000]),
        coordinates: false,
        embeds_node: false,
        has_users: false,
    }
}

fn draw_limits(rng: &mut Rng) -> SessionLimits {
    let quota = |rng: &mut Rng| Quota {
        sessions: rng.pick(&[64, 256, 1 << 14]),
        kept_bytes: rng.pick(&[16 << 10, 1 << 20, 16 << 20]),
    };
    let lifetime = Duration::from_secs(rng.pick(&[5, 20, 600]));
    SessionLimits {
        lifetime,
        grace: lifetime / 4,
        window: rng.pick(&[2, 8, 256]),
        ephemeral: quota(rng),
        named: quota(rng),
    }
}

fn draw_node_limits(rng: &mut Rng) -> NodeLimits {
    NodeLimits {
        sessions: draw_limits(rng),
        raft: Config {
            max_append_bytes: rng.pick(&[1, 300, 4 << 10, 1 << 20]),
            window_messages: rng.pick(&[1, 4, 64]),
            max_uncommitted_bytes: rng.pick(&[2 << 10, 64 << 10, 16 << 20]),
            cached_bytes: rng.pick(&[0, 2 << 10, 4 << 20]),
            ..NodeLimits::default().raft
        },
    }
}

/// Draws options for a snapshot every 5 to 500 entries of about 200 bytes. Some runs keep so little
/// log that any lagging follower needs a snapshot.
fn draw_snapshots(rng: &mut Rng) -> SnapshotOptions {
    SnapshotOptions {
        floor_bytes: 200 * rng.pick(&[5, 20, 100, 500]),
        slice_bytes: rng.pick(&[200, 1 << 10, 8 << 10, 256 << 10]),
        kept_log_percent: rng.pick(&[0, 0, 50, 400]),
    }
}

fn draw_faults(rng: &mut Rng, temper: Duration) -> FaultPlan {
    let mut means: BTreeMap<Fault, Duration> =
        RARITY.into_iter().map(|(fault, rarity)| (fault, temper * rarity)).collect();
    for class in CLASSES {
        if rng.chance(200_000) {
            means.retain(|fault, _| !class.contains(fault));
        }
    }
    FaultPlan { means, fixed: None }
}

/// Returns the kinds of faults in `RARITY` that apply to `mode`.
pub(crate) fn all_faults(mode: Mode) -> Vec<Fault> {
    let faults = RARITY.into_iter().map(|(fault, _)| fault);
    faults.filter(|fault| mode == Mode::Bytes || !OF_STREAMS.contains(fault)).collect()
}
