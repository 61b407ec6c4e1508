//! A node as a process: one thread, one poll, one port.
//!
//! [`Server::run`] is the loop. Everything in it happens in **turns** ([`Node::turn`]): what has
//! arrived is read, timers are fired, and then the replica's effects leave in one order, with one
//! write and one sync for all of them. Three rules keep a turn honest:
//!
//! * **Sockets before timers.** After a pause of our own (a slow disk, a stopped process) the
//!   leader's heartbeats wait in a socket; an election timer that fired first would depose a living
//!   leader. So timers are fired only when everything that had arrived was read, and after a stall
//!   the sockets are polled once more.
//! * **A turn is bounded.** Each connection has a budget, and all clients together have one; what is
//!   left over is remembered, and the next poll does not sleep. Turns that take longer than a
//!   heartbeat are counted and logged.
//! * **Nothing else waits.** The poll sleeps, and the sync of the log blocks. All else that the disk has to do, and
//!   looking up host names, is done by threads that wake the poll when they are done.
//!
//! # Map
//!
//! Each module imports only modules that are listed below it.
//!
//! | module | owns |
//! |---|---|
//! | this file | the poll, the clock and the signals |
//! | `startup` | the configuration, the process setup, and the ports until the loop starts |
//! | [`node`], `turns` | one turn: the order in which the replica and the message bus run, and how long that takes |
//! | [`message_bus`] | the read budgets, and the dispatch of each connection to `clients`, `peers` or `http` |
//! | `clients` | client connections: requests, permissions and back-pressure |
//! | [`peers`] | the other nodes: discovery, verification, and the link to each |
//! | `inbound` | the events that the message bus delivers to the node |
//! | [`http`] | HTTP connections and the pages that they request |
//! | [`conn`] | all sockets, with their queues, timers and limits |
//! | `tls` | the node's credential, and which certificates are accepted |
//! | `metrics` | counters, election steps, and the Prometheus text |
//!
//! `node` and the modules below it receive readiness and the time as arguments, so the simulator runs the same code.

mod clients;
pub mod conn;
pub mod http;
mod inbound;
pub mod message_bus;
mod metrics;
pub mod node;
pub mod peers;
mod startup;
mod tls;
mod turns;

use std::io;
use std::sync::Arc;

use log::{info, warn};
use mio::{Events, Interest, Poll, Token, Waker};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use signal_hook_mio::v1_0::Signals;

use self::config::ServerConfig;
use self::conn::Limits;
use self::message_bus::MessageBus;
use self::metrics::ElectionSteps;
use self::node::Node;
use self::peers::{LocalIdentity, Peers};
pub use self::startup::{Ports, RunError, StartError, config, prepare_process, take_ports};
use self::tls::Renewal;
use crate::net::{self, ConnectionId, ListenerKind, Resolver, TcpDriver, TcpSocket};
use crate::raft;
use crate::replica::{self, Replica};
use crate::storage::{Disk, Recovered, Storage};
use crate::time::{Clock, Duration, Instant};
use crate::wire::cluster_version::VersionRange;
use crate::worker::Wake;

/// The token of signals; connections and the listener never have it.
const SIGNALS: Token = Token(usize::MAX - 1);
/// The token of what was done beside the loop.
const WAKER: Token = Token(usize::MAX - 2);
/// Events taken from one poll, at most. More than there can be connections: else those of thousands of
/// clients could hide those of a leader, and its heartbeats be late.
const EVENTS_PER_POLL: usize = 1 << 17;

/// A node that listens.
pub struct Server<D: Disk> {
    clock: Clock,
    world: World,
    directory: String,
    node: Node<D, TcpSocket>,
}

/// What comes from outside: events and signals.
struct World {
    poll: Poll,
    events: Events,
    signals: Signals,
    /// Ends the poll that waits, or the next one.
    wake: Wake,
    names: Resolver,
    /// With TLS.
    renewal: Option<Renewal>,
    /// The node was told to leave.
    is_leaving: bool,
}

impl<D: Disk> Server<D> {
    /// Listens on its ports, and begins to look for the other nodes. `seed` is random.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn open(
        config: &ServerConfig,
        ports: Ports,
        mut storage: Storage<D>,
        recovered: Recovered,
        seed: [u8; 32],
    ) -> Result<Self, StartError> {
        let mut random = StdRng::from_seed(seed);
        let clock = Clock::start();
        let now = clock.now();
        let high_water_mark = recovered.peers.clone();
        let (node, incarnation, boot) = (recovered.node, recovered.incarnation, recovered.boot);
        if let Some(removed) = StartError::of_removed(&recovered, &config.data_dir) {
            return Err(removed);
        }
        // Before the port is listened on: the listener wants a descriptor above all others.
        let descriptors = net::raise_descriptor_limit();
        let mut world = World::new()?;
        let renewal = ports.files.map(|files| Renewal::start(files, &world.wake, now));
        world.renewal = renewal.transpose()?;
        storage.start_workers(&world.wake)?;
        let replica =
            Replica::new(replica_options(config, random.random()), storage, recovered, || clock.now())?;
        drop(ports.responder);
        let now = clock.now();
        peers::warn_of_list(&config.peers, replica.configuration());
        let entries = config.peers.clone();
        let registry = world.poll.registry().try_clone()?;
        let mut driver = TcpDriver::listen(registry, ports.main)?;
        if let Some(side) = ports.side {
            driver.listen_for_http(side)?;
        }
        let limits = Limits::for_descriptors(descriptors, entries.len());
        let last_index = replica.durable_index();
        let advertise = config.advertise.clone();
        let identity = LocalIdentity {
            node,
            incarnation,
            boot,
            last_index,
            advertise,
            versions: VersionRange::SUPPORTED,
        };
        let mut peers = Peers::new(
            identity,
            config.timing.heartbeat,
            entries,
            node::membership(&replica),
            &high_water_mark,
            random.random(),
        );
        if config.join {
            peers.forbid_bootstrap();
        }
        let steps = ElectionSteps::new(boot, clock.unix_origin());
        let bus = MessageBus::new(driver, peers, limits, ports.encryption, now).with_steps(steps);
        let node = Node::new(bus, replica, config.timing.heartbeat, now);
        Ok(Self { clock, world, directory: config.data_dir.display().to_string(), node })
    }

    /// Runs until a signal has ended it and leadership was handed over.
    ///
    /// # Errors
    /// See [`RunError`]. The process must end: what is in memory may be ahead of the disk.
    pub fn run(self) -> Result<(), RunError> {
        let Self { clock, mut world, directory, mut node } = self;
        loop {
            let now = clock.now();
            for address in node.bus_mut().take_look_ups() {
                let wake = Arc::clone(&world.wake);
                if let Err(error) = world.names.look_up(address.clone(), move || wake()) {
                    node.bus_mut().on_looked_up(
                        now,
                        &address,
                        &Err(format!("no thread to look it up: {error}")),
                    );
                }
            }
            let renewal = world.renewal.as_mut().zip(node.bus().credential());
            let renewal = renewal
                .map(|(renewal, credential)| renewal.on_time(now, unix_seconds(&clock, now), credential));
            let wake = node.end_turn(now).into_iter().chain(renewal).min();
            let now = world.poll(&mut node, &clock, wake.map(|wake| wake.since(now)))?;
            let poll_again = |node: &mut _| world.poll(node, &clock, Some(Duration::ZERO)).map(drop);
            node.turn(now, poll_again, || clock.now())?;
            if let Some(index) = node.take_removal()? {
                warn!("removed from the cluster at revision {index}; its data stay in {directory}");
                return Ok(());
            }
            if let Some(hint) = node.take_unfit() {
                return Err(RunError::Unfit(hint));
            }
            if world.is_leaving && node.may_exit(now) {
                return Ok(());
            }
        }
    }
}

impl World {
    fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let mut signals = startup::leave_signals()?;
        poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
        let events = Events::with_capacity(EVENTS_PER_POLL);
        let waker = Waker::new(poll.registry(), WAKER)?;
        let wake: Wake = Arc::new(move || waker.wake().expect("the loop can be woken"));
        Ok(Self { poll, events, signals, wake, names: Resolver::default(), renewal: None, is_leaving: false })
    }

    /// The only call that waits. Tells connections what their events say; nothing is read yet.
    /// Gives the time at which it returned.
    fn poll<D: Disk>(
        &mut self,
        node: &mut Node<D, TcpSocket>,
        clock: &Clock,
        timeout: Option<Duration>,
    ) -> Result<Instant, RunError> {
        match self.poll.poll(&mut self.events, timeout) {
            Ok(()) => {}
            // A signal, or the process was stopped and continues. There are no events, but what
            // arrived meanwhile must be read before any timer fires.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.events.clear();
                node.on_interrupted();
            }
            Err(error) => return Err(error.into()),
        }
        let now = clock.now();
        for event in &self.events {
            match event.token() {
                net::LISTENER => node.bus_mut().on_listener_ready(ListenerKind::Main),
                net::HTTP_LISTENER => node.bus_mut().on_listener_ready(ListenerKind::Http),
                SIGNALS if self.signals.pending().count() > 0 && !self.is_leaving => {
                    info!("told to end; a second signal ends this process at once");
                    self.is_leaving = true;
                    node.begin_leadership_transfer(now);
                }
                SIGNALS => {}
                // What the disk has done is looked at in every turn.
                WAKER => {
                    for (address, found) in self.names.take_found() {
                        node.bus_mut().on_looked_up(now, &address, &found);
                    }
                    if let Some(renewal) = &mut self.renewal {
                        if let Some(credential) = renewal.take_changed(now) {
                            node.bus_mut().renew(credential);
                        }
                        node.bus_mut().set_renewal_error(renewal.last_error());
                    }
                }
                Token(bits) => {
                    let id = ConnectionId::from_u64(bits as u64);
                    node.bus_mut().on_event(id, net::readiness(event));
                }
            }
        }
        Ok(now)
    }
}

/// The time as certificates have it, in seconds since 1970.
fn unix_seconds(clock: &Clock, now: Instant) -> i64 {
    0_i64.saturating_add_unsigned((clock.unix_origin() + now.since(Instant::ZERO)).as_secs())
}

fn replica_options(config: &ServerConfig, seed: u64) -> replica::ReplicaOptions {
    replica::ReplicaOptions {
        snapshots: replica::SnapshotOptions::for_log(config.snapshot_log_bytes),
        address: config.advertise.clone(),
        raft: raft::Config {
            heartbeat: config.timing.heartbeat,
            election_min: config.timing.election_min,
            election_max: config.timing.election_max,
            ..raft::Config::new(crate::wire::entry::Member::default(), seed)
        },
        sessions: crate::kv::SessionLimits::STANDARD,
        versions: VersionRange::SUPPORTED,
        upgrade_after: config.upgrade_after,
        fsync: config.fsync,
    }
}

#[cfg(test)]
mod tests;
