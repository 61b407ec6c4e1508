//! The simulated world: one thread, one clock, one queue of events.
//!
//! The code under test is the shipped one: replicas with their logs on simulated disks, and client
//! sessions. The world brings messages, as bytes, and time; it takes away power. After each turn
//! of a node the [`Checker`] looks at the whole cluster.

mod backups;
pub(crate) mod behind;
mod client_connections;
mod client_driver;
mod faults;
mod images;
mod impostors;
mod leaders;
mod links;
mod liveness;
mod members;
mod moves;
pub(crate) mod narrow;
mod pipes;
mod releases;
mod turns;
pub(crate) mod wide;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use kvstore::client::session::LinkId;
use kvstore::storage::JobKind;
use kvstore::time::{Duration, Instant};
use kvstore::wire::client::{Request, Response};
use kvstore::wire::hello::ServerHello;
use testkit::sim_disk::{End, SimDisk};

use super::checker::Checker;
use super::clients::{SimClient, Workload};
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

/// Everything.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) now: Instant,
    queue: Queue,
    streams: Streams,
    pub(crate) nodes: Vec<SimNode>,
    impostors: impostors::Impostors,
    network: Network,
    clients: Clients,
    pub(crate) checker: Checker,
    pub(crate) operations: Operations,
    pub(crate) stats: Stats,
    pub(crate) trace: Trace,
    phase: Phase,
    /// Every request is answered that begins later than this.
    settled_at: Instant,
}

/// The random streams that belong to nobody else.
struct Streams {
    faults: Rng,
    disks: Rng,
    starts: Rng,
    /// Numbers for processes and connections.
    next_number: u64,
}

/// The clients and their connections.
struct Clients {
    all: Vec<SimClient>,
    workload: Workload,
    /// Connections that nodes have accepted.
    ends: BTreeMap<Connection, ClientEnd>,
    /// In byte mode, their ends of connections.
    lines: BTreeMap<Connection, client_connections::ClientStream>,
    /// What an operator was answered last.
    operator_response: Option<Response>,
}

/// Where the client's end of a connection is, and the process at the other.
#[derive(Clone, Copy, Debug)]
struct ClientEnd {
    client: usize,
    life: u64,
    link: LinkId,
    node: usize,
    process: u64,
}

/// What the world is up to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Things go wrong.
    Faults,
    /// All is well, and the members become what was asked for.
    Settling,
    /// Some nodes are broken for good, a majority is well.
    Liveness { core: Vec<usize> },
    /// All is well, and clients ask no more.
    Calm,
}

/// Something that is to happen.
#[derive(Debug)]
enum SimEvent {
    /// A process takes its turn, unless that was put off.
    Turn { node: usize },
    /// The impostor at a site takes its turn.
    TurnOfImpostor { site: usize },
    /// An operator sends requests to an impostor, if it still runs.
    UseImpostor { site: usize, process: u64 },
    /// An operator notices an impostor, if it still runs.
    ImpostorNoticed { site: usize, process: u64 },
    /// Something arrives at a process, if it still runs.
    Arrive { node: usize, process: u64, input: Input, other: u64 },
    /// Two nodes try to connect.
    Dial { one: usize, other: usize },
    /// A client has something to do.
    ClientWake { client: usize },
    /// A client's dial arrives.
    ClientDial { client: usize, life: u64, link: LinkId, node: usize },
    /// Something arrives at a client, if it is still the same process.
    ToClient { client: usize, life: u64, link: LinkId, what: ToClient },
    /// A fault is due.
    Fault(Fault),
    /// A fault of an earlier run of the seed is due again.
    FixedFault(Box<DueFault>),
    /// A machine loses power.
    PowerCut { node: usize },
    /// Other programs give a machine's disk back.
    FreeDisk { node: usize },
    /// A machine gets power, if need be, and a process.
    Start { node: usize },
    /// A machine without power loses its disk, or gets its power back.
    DiskLost { node: usize },
    /// A disk that was lost had only not been mounted.
    DiskBack { node: usize },
    /// Operators look after the machines. They last saw a leader then.
    LookAfterMembers { led_at: Instant },
    /// Ways are open again.
    Unblock(Vec<(usize, usize)>),
    /// Ways are cut.
    Block(Vec<(usize, usize)>),
    /// An operator asks a node for something.
    Operator { node: usize, request: Request },
    /// Something arrives along a pipe.
    Flight { pipe: Connection, flight: Packet },
    /// Something is over again.
    Relief(pipes::FaultEnd),
    /// A process is told to leave.
    Leave { node: usize, process: u64 },
    /// A process' disk has done a job.
    JobDone { node: usize, process: u64, kind: JobKind },
    /// A node that is broken for good shows it.
    Limp { node: usize, how: liveness::Defect },
}

#[derive(Debug)]
enum ToClient {
    ServerHello(Connection, Box<ServerHello>),
    Response(Bytes),
    Lost(&'static str),
}

/// Events by time; of one moment, in the order in which they were added.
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
    /// The world of a seed, at its beginning: all machines on, no process started.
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
        let all = (0..plan.clients.count).map(|index| SimClient::new(index, &mut workload)).collect();
        let sites = plan.nodes + plan.clients.count + 1;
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
                ends: BTreeMap::new(),
                lines: BTreeMap::new(),
                operator_response: None,
            },
            checker,
            operations: Operations::default(),
            stats: Stats::default(),
            trace: Trace::new(is_printed),
            phase: Phase::Faults,
            settled_at: Instant::MAX,
            plan,
        };
        world.schedule_beginning();
        world
    }

    fn schedule_beginning(&mut self) {
        self.set_spares_aside();
        self.install_first_releases();
        for node in 0..self.plan.nodes {
            let at = self.now + self.streams.starts.duration(Duration::ZERO, Duration::from_millis(20));
            self.queue.add(at, SimEvent::Start { node });
        }
        for client in 0..self.plan.clients.count {
            let pause = self.clients.workload.pause();
            self.wake_client(client, self.now + pause);
        }
        for (fault, mean) in self.plan.faults.means.clone() {
            self.schedule_fault(fault, mean);
        }
        self.schedule_fixed_faults();
    }

    /// Lets the world go on until a moment.
    pub(crate) fn run_until(&mut self, until: Instant) {
        while let Some((at, event)) = self.queue.next_until(until) {
            self.now = at;
            self.trace.events += 1;
            self.on_event(event);
        }
        self.now = until;
    }

    fn on_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Turn { node } => self.on_turn_due(node),
            SimEvent::Arrive { node, process, input, other } => self.on_arrival(node, process, input, other),
            SimEvent::Dial { one, other } => self.on_dial(one, other),
            SimEvent::ClientWake { client } => self.on_client_wake(client),
            SimEvent::ClientDial { client, life, link, node } => {
                self.on_client_dial(client, life, link, node)
            }
            SimEvent::ToClient { client, life, link, what } => self.on_client_input(client, life, link, what),
            SimEvent::Fault(fault) => self.on_fault(fault),
            SimEvent::FixedFault(due) => self.on_fixed_fault(due),
            SimEvent::PowerCut { node } => self.end_process(node, End::PowerCut),
            SimEvent::FreeDisk { node } if self.phase == Phase::Faults => {
                self.nodes[node].disk.set_capacity(u64::MAX);
            }
            SimEvent::FreeDisk { .. } => {} // it was freed meanwhile, or is full for good
            SimEvent::Start { node } => self.start(node),
            SimEvent::DiskLost { node } => self.on_disk_lost(node),
            SimEvent::DiskBack { node } => self.on_disk_back(node),
            SimEvent::LookAfterMembers { led_at } => self.look_after_members(led_at),
            SimEvent::TurnOfImpostor { site } => self.take_turn_of_impostor(site),
            SimEvent::UseImpostor { site, process } => self.use_impostor(site, process),
            SimEvent::ImpostorNoticed { site, process } => self.on_impostor_noticed(site, process),
            SimEvent::Unblock(ways) if self.phase == Phase::Faults => self.unblock(&ways),
            SimEvent::Block(ways) if self.phase == Phase::Faults => self.block(&ways),
            SimEvent::Unblock(_) | SimEvent::Block(_) => {} // all ways were opened meanwhile
            SimEvent::Operator { node, request } => self.on_operator(node, &request),
            SimEvent::Flight { pipe, flight } => self.on_flight(pipe, flight),
            SimEvent::Relief(relief) => self.on_relief(relief),
            SimEvent::Leave { node, process } => self.on_leave(node, process),
            SimEvent::JobDone { node, process, kind } => self.on_job_done(node, process, kind),
            SimEvent::Limp { node, how } => self.limp(node, how),
        }
    }

    fn take_number(&mut self) -> u64 {
        self.streams.next_number += 1;
        self.streams.next_number
    }

    /// The process on a node, if one runs.
    fn process_number(&self, node: usize) -> Option<u64> {
        self.nodes[node].process.as_ref().map(|process| process.number)
    }

    /// Whether all founders have the first entry.
    fn is_bootstrapped(&self) -> bool {
        self.checker.bootstrapped_count() >= self.plan.nodes - self.plan.spares
    }

    fn is_bytes(&self) -> bool {
        self.plan.pipes.mode == Mode::Bytes
    }

    /// The site of a client.
    fn site_of(&self, client: usize) -> usize {
        self.plan.nodes + client
    }
}
