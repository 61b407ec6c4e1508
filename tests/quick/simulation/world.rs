//! The simulated world: one thread, one clock and one event queue.
//!
//! It runs the production code: replicas with their logs on simulated disks, and client
//! dispatchers. The world delivers encoded messages, advances time and injects faults. After each
//! turn of a node, the [`Checker`] checks the whole cluster.

mod backups;
pub mod behind;
mod client_connections;
mod client_driver;
mod coordination;
pub(crate) mod corruption;
mod faults;
pub mod gateway;
mod images;
mod impostors;
mod leaders;
mod links;
mod liveness;
mod members;
pub mod missed_move;
mod moves;
pub mod narrow;
mod pipes;
mod priorities;
mod releases;
pub mod rollback;
pub(crate) mod slow;
mod turns;
pub mod wide;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use kvstore::client::unstable::dispatcher::LinkId;
use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::{Request, Response};
use kvstore_protocol::hello::ServerHello;
use kvstore_storage::JobKind;
use kvstore_testkit::sim_disk::{End, SimDisk};

pub(crate) use self::releases::NEW as NEW_RELEASE;
use super::checker::Checker;
use super::clients::{SimClient, Workload};
use super::coordination::{Guarantees, Requests};
use super::message_node::Input;
use super::network::Network;
use super::node::{Connection, SimNode};
use super::operations::Operations;
use super::pipe_plan::Mode;
use super::pipes::{Packet, Pipes};
use super::plan::{DueFault, Fault, Plan};
use super::reference::Reference;
use super::rng::Rng;
use super::stats::Stats;
use super::trace::Trace;

/// The complete state of one simulation run.
pub struct World {
    pub plan: Plan,
    pub now: Instant,
    queue: Queue,
    streams: Streams,
    pub(crate) nodes: Vec<SimNode>,
    impostors: impostors::Impostors,
    pub network: Network,
    clients: Clients,
    pub(crate) checker: Checker,
    pub(crate) operations: Operations,
    pub guarantees: Guarantees,
    pub(crate) stats: Stats,
    pub trace: Trace,
    phase: Phase,
    /// Requests that begin after this time must be served.
    settled_at: Instant,
}

/// The random number streams that the world itself uses.
struct Streams {
    faults: Rng,
    disks: Rng,
    starts: Rng,
    /// The last id given to a process or connection.
    next_number: u64,
}

/// The clients and their connections.
struct Clients {
    all: Vec<SimClient>,
    workload: Workload,
    requests: Requests,
    /// Connections that nodes have accepted.
    ends: BTreeMap<Connection, ClientEnd>,
    /// In byte mode, the clients' ends of their connections.
    lines: BTreeMap<Connection, client_connections::ClientStream>,
    /// The last response that an operator received.
    operator_response: Option<Response>,
}

/// The client and the node process at the two ends of a connection.
#[derive(Clone, Copy, Debug)]
struct ClientEnd {
    client: usize,
    life: u64,
    link: LinkId,
    node: usize,
    process: u64,
    /// The arrival time of the last response, once a request on the connection has relied on TCP.
    ordered_after: Option<Instant>,
}

/// The phase of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Faults are injected.
    Faults,
    /// All faults are healed, and pending member changes complete.
    Settling,
    /// A majority, `core`, is healthy. The other nodes are permanently faulty.
    Liveness { core: Vec<usize> },
    /// All faults are healed, and clients send no new requests.
    Calm,
}

/// A scheduled event.
#[derive(Debug)]
enum SimEvent {
    /// A process runs a turn, unless the turn was rescheduled.
    Turn { node: usize },
    /// The impostor at a site takes its turn.
    TurnOfImpostor { site: usize },
    /// An operator sends requests to an impostor, if it still runs.
    UseImpostor { site: usize, process: u64 },
    /// An operator notices an impostor, if it still runs.
    ImpostorNoticed { site: usize, process: u64 },
    /// An input arrives at a process, if it still runs.
    Arrive { node: usize, process: u64, input: Input, other: u64 },
    /// Two nodes try to connect.
    Dial { one: usize, other: usize },
    /// A client's timer fires.
    ClientWake { client: usize },
    /// A client starts several calls of the coordination workload.
    Burst { client: usize },
    /// A client's dial arrives.
    ClientDial { client: usize, life: u64, link: LinkId, node: usize },
    /// An input arrives at a client, unless the client has restarted.
    ToClient { client: usize, life: u64, link: LinkId, what: ToClient },
    /// A fault is due.
    Fault(Fault),
    /// A fault of an earlier run of the seed is due again.
    FixedFault(Box<DueFault>),
    /// A machine loses power.
    PowerCut { node: usize },
    /// A part of a machine stalls.
    Stall { node: usize, part: slow::Stalled, until: Instant },
    /// Other programs free the space that they used on a machine's disk.
    FreeDisk { node: usize },
    /// A machine is turned on, if necessary, and starts a process.
    Start { node: usize },
    /// A machine without power loses its disk, or gets its power back.
    DiskLost { node: usize },
    /// A disk that was considered lost comes back.
    DiskBack { node: usize },
    /// Operators check the members. `led_at` is when they last saw a leader.
    LookAfterMembers { led_at: Instant },
    /// These network routes are unblocked.
    Unblock(Vec<(usize, usize)>),
    /// These network routes are blocked.
    Block(Vec<(usize, usize)>),
    /// An operator sends a request to a node.
    Operator { node: usize, request: Request },
    /// An operator asks the leader to change the priority of a node.
    SetPriority { node: usize, priority: u8 },
    /// A packet arrives on a connection.
    Flight { pipe: Connection, flight: Packet },
    /// A temporary byte-mode fault ends.
    Relief(pipes::FaultEnd),
    /// A process is asked to shut down gracefully.
    Leave { node: usize, process: u64 },
    /// A background disk job of a process completes.
    JobDone { node: usize, process: u64, kind: JobKind },
    /// A permanently faulty node shows its defect again.
    Limp { node: usize, how: liveness::Defect },
    /// Something happens to a gateway or its callers.
    Gateway(gateway::Wakeup),
}

#[derive(Debug)]
enum ToClient {
    ServerHello(Connection, Box<ServerHello>),
    Response(Bytes),
    Lost(&'static str),
}

/// Events ordered by time. Events with the same time keep their insertion order.
#[derive(Default)]
struct Queue {
    heap: BinaryHeap<Reverse<Due>>,
    added: u64,
}

struct Due {
    at: Instant,
    number: u64,
    event: SimEvent,
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

impl Queue {
    fn add(&mut self, at: Instant, event: SimEvent) {
        self.added += 1;
        self.heap.push(Reverse(Due { at, number: self.added, event }));
    }

    fn next_until(&mut self, until: Instant) -> Option<(Instant, SimEvent)> {
        if self.heap.peek().is_none_or(|Reverse(due)| due.at > until) {
            return None;
        }
        self.heap.pop().map(|Reverse(due)| (due.at, due.event))
    }
}

impl World {
    /// Creates the world for a seed, with all machines on and no process started yet.
    pub(crate) fn new(seed: u64, plan: Plan, is_printed: bool) -> Self {
        let mut streams = Streams {
            faults: Rng::new(seed, 2),
            disks: Rng::new(seed, 3),
            starts: Rng::new(seed, 4),
            next_number: 1,
        };
        let nodes = (0..plan.nodes).map(|index| {
            let disk = SimDisk::new(streams.disks.u64());
            disk.set_short_counts(plan.disk.short_counts);
            SimNode::new(index, disk)
        });
        let nodes: Vec<SimNode> = nodes.collect();
        let mut workload = Workload::new(plan.clients.clone(), plan.nodes, Rng::new(seed, 5));
        let all =
            (0..plan.clients.count).map(|index| SimClient::new(index, &mut workload)).collect();
        let sites = plan.nodes + plan.clients.count + plan.gateways + 1;
        let pipes = Pipes::new(sites, plan.nodes, plan.pipes.clone(), Rng::new(seed, 9));
        let network = Network::new(sites, plan.conditions.clone(), pipes, Rng::new(seed, 6));
        let checker = Checker::new(Reference::new(plan.limits.sessions));
        let mut world = Self {
            now: Instant::ZERO,
            queue: Queue::default(),
            streams,
            nodes,
            impostors: impostors::Impostors::default(),
            network,
            clients: Clients {
                all,
                workload,
                requests: Requests::new(Rng::new(seed, 12)),
                ends: BTreeMap::new(),
                lines: BTreeMap::new(),
                operator_response: None,
            },
            checker,
            operations: Operations::default(),
            guarantees: Guarantees::new(plan.clock_error_ppm),
            stats: Stats::default(),
            trace: Trace::new(is_printed),
            phase: Phase::Faults,
            settled_at: Instant::MAX,
            plan,
        };
        world.schedule_beginning();
        world.schedule_priorities(seed);
        world
    }

    fn schedule_beginning(&mut self) {
        self.set_spares_aside();
        self.install_first_releases();
        for node in 0..self.plan.nodes {
            let at =
                self.now + self.streams.starts.duration(Duration::ZERO, Duration::from_millis(20));
            self.queue.add(at, SimEvent::Start { node });
        }
        for client in 0..self.plan.clients.count {
            let pause = self.clients.workload.pause();
            self.wake_client(client, self.now + pause);
            self.schedule_burst(client);
        }
        for (fault, mean) in self.plan.faults.means.clone() {
            self.schedule_fault(fault, mean);
        }
        self.schedule_fixed_faults();
    }

    /// Processes events until the time `until`.
    pub(crate) fn run_until(&mut self, until: Instant) {
        while let Some((at, event)) = self.queue.next_until(until) {
            self.now = at;
            self.trace.events += 1;
            self.on_event(event);
            self.check_expiries();
        }
        self.now = until;
    }

    fn on_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Turn { node } => self.on_turn_due(node),
            SimEvent::Arrive { node, process, input, other } => {
                self.on_arrival(node, process, input, other)
            }
            SimEvent::Dial { one, other } => self.on_dial(one, other),
            SimEvent::ClientWake { client } => self.on_client_wake(client),
            SimEvent::Burst { client } => self.on_burst(client),
            SimEvent::ClientDial { client, life, link, node } => {
                self.on_client_dial(client, life, link, node)
            }
            SimEvent::ToClient { client, life, link, what } => {
                self.on_client_input(client, life, link, what)
            }
            SimEvent::Fault(fault) => self.on_fault(fault),
            SimEvent::FixedFault(due) => self.on_fixed_fault(due),
            SimEvent::PowerCut { node } => self.end_process(node, End::PowerCut),
            SimEvent::Stall { node, part, until } => self.stall(node, part, until),
            SimEvent::FreeDisk { node } if self.phase == Phase::Faults => {
                self.nodes[node].disk.set_capacity(u64::MAX);
            }
            SimEvent::FreeDisk { .. } => {} // already freed, or permanently full
            SimEvent::Start { node } => self.start(node),
            SimEvent::DiskLost { node } => self.on_disk_lost(node),
            SimEvent::DiskBack { node } => self.on_disk_back(node),
            SimEvent::LookAfterMembers { led_at } => self.look_after_members(led_at),
            SimEvent::TurnOfImpostor { site } => self.take_turn_of_impostor(site),
            SimEvent::UseImpostor { site, process } => self.use_impostor(site, process),
            SimEvent::ImpostorNoticed { site, process } => self.on_impostor_noticed(site, process),
            SimEvent::Unblock(ways) if self.phase == Phase::Faults => self.unblock(&ways),
            SimEvent::Block(ways) if self.phase == Phase::Faults => self.block(&ways),
            SimEvent::Unblock(_) | SimEvent::Block(_) => {} // all routes have been healed since
            SimEvent::Operator { node, request } => self.on_operator(node, &request),
            SimEvent::SetPriority { node, priority } => self.set_priority(node, priority),
            SimEvent::Flight { pipe, flight } => self.on_flight(pipe, flight),
            SimEvent::Relief(relief) => self.on_relief(relief),
            SimEvent::Leave { node, process } => self.on_leave(node, process),
            SimEvent::JobDone { node, process, kind } => self.on_job_done(node, process, kind),
            SimEvent::Limp { node, how } => self.limp(node, how),
            SimEvent::Gateway(_) => {
                unreachable!("`step_until` returns the events of gateways to its caller")
            }
        }
    }

    fn take_number(&mut self) -> u64 {
        self.streams.next_number += 1;
        self.streams.next_number
    }

    /// Returns the id of the process on a node, if one is running.
    fn process_number(&self, node: usize) -> Option<u64> {
        self.nodes[node].process.as_ref().map(|process| process.number)
    }

    /// Returns whether all initial members have stored the first entry.
    fn is_bootstrapped(&self) -> bool {
        self.checker.bootstrapped_count() >= self.plan.nodes - self.plan.spares
    }

    fn is_bytes(&self) -> bool {
        self.plan.pipes.mode != Mode::Messages
    }

    /// Returns the network site of a client.
    fn site_of(&self, client: usize) -> usize {
        self.plan.nodes + client
    }
}
