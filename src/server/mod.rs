//! The server process: a single-threaded event loop around one poll.
//!
//! [`Server::run`] is the loop, and one iteration of it is a **turn** ([`Node::turn`]). A turn reads the
//! input that has arrived, fires timers, and then carries out the replica's effects in a fixed order, with
//! one write and one sync for all of them. Every turn follows three rules:
//!
//! * **Read sockets before firing timers.** After a local stall, such as a slow disk or a stopped process,
//!   the leader's heartbeats are waiting in a socket. An election timer that fired first would depose a
//!   healthy leader. After a stall, the sockets are also polled a second time.
//! * **Limit the work per turn.** Each connection has a read budget, and all clients share another. If work
//!   is left over, the next poll does not block. Turns that take longer than the heartbeat interval are
//!   counted and logged.
//! * **Block only in the poll and in the log sync.** Other disk work and DNS lookups run on threads that wake
//!   the poll when they finish.
//!
//! # Map
//!
//! Each module imports only modules that are listed below it.
//!
//! | module | owns |
//! |---|---|
//! | this file | the poll, the clock and the signals |
//! | `startup` | the configuration, the process setup, and the ports until the loop starts |
//! | [`node`], `turns` | one turn: the order in which replica and message bus run, and its duration |
//! | [`message_bus`] | the read budgets, and the dispatch of input to `clients`, `peers` or `http` |
//! | `clients` | client connections: requests, permissions and back-pressure |
//! | [`peers`] | the other nodes: discovery, verification, and the link to each |
//! | `inbound` | the events that the message bus delivers to the node |
//! | [`http`] | HTTP connections and the pages that they request |
//! | [`conn`] | all sockets, with their queues, timers and limits |
//! | `tls` | the node's credential, and which certificates are accepted |
//! | `metrics` | counters, election steps, and the Prometheus text |
//!
//! `node` and the modules below it receive readiness and the time as arguments, so the simulator runs the
//! same code.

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
pub use self::conn::RateLimitedLog;
use self::message_bus::MessageBus;
use self::metrics::ElectionSteps;
pub use self::metrics::Exposition;
use self::node::Node;
use self::peers::{LocalIdentity, Peers};
pub use self::startup::{Ports, RunError, StartError, config, prepare_process, take_ports};
pub use self::tls::{REMINDER_PERIOD, Reloader, Renewal};
use crate::net::{self, ConnectionId, ListenerKind, Resolver, TcpDriver, TcpSocket};
use crate::raft;
use crate::replica::{self, Budget, Replica};
use crate::storage::{Disk, Recovered, Storage};
use crate::time::{Clock, Duration, Instant};
use crate::wire::cluster_version::VersionRange;
use crate::worker::Wake;

/// The poll token for signals. No connection or listener uses this value.
const SIGNALS: Token = Token(usize::MAX - 1);
/// The poll token with which background threads wake the event loop.
const WAKER: Token = Token(usize::MAX - 2);
/// The maximum number of events per poll. It exceeds the number of connections, so that events from thousands
/// of clients cannot crowd out a leader's event and delay its heartbeats.
const EVENTS_PER_POLL: usize = 1 << 17;
/// The minimum interval between measurements of the process's memory.
const MEMORY_PERIOD: Duration = Duration::from_millis(100);

/// A node together with its real sockets, clock and signal handling.
pub struct Server<D: Disk> {
    clock: Clock,
    reactor: Reactor,
    directory: String,
    node: Node<D, TcpSocket>,
}

/// The event loop's sources of events: the poll, signals and background threads.
struct Reactor {
    poll: Poll,
    events: Events,
    signals: Signals,
    /// Wakes the current poll or, if none is blocked, the next one.
    wake: Wake,
    names: Resolver,
    /// Reloads the credential files. `None` without TLS.
    renewal: Option<Renewal>,
    /// Whether a shutdown signal has been received.
    is_leaving: bool,
}

impl<D: Disk> Server<D> {
    /// Creates the node, listens on its ports and starts dialling the other nodes. `seed` must be random.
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
        // Raise the limit on open files before listening, because the listener needs a higher file descriptor
        // than any connection.
        let descriptors = net::raise_descriptor_limit();
        let mut reactor = Reactor::new()?;
        let renewal = ports.files.map(|files| Renewal::start(files, &reactor.wake, now));
        reactor.renewal = renewal.transpose()?;
        storage.start_workers(&reactor.wake)?;
        let replica =
            Replica::new(replica_options(config, random.random()), storage, recovered, || clock.now())?;
        drop(ports.responder);
        let now = clock.now();
        peers::warn_of_list(&config.peers, replica.configuration());
        if config.max_data_bytes > config::default_max_data_bytes(config.memory_bytes) {
            warn!(
                "--max-data-bytes {} exceeds the default for this node's {} bytes of memory: puts may be rejected \
                 below the quota, for example during a backup",
                config.max_data_bytes, config.memory_bytes
            );
        }
        if !metrics::has_huge_pages() {
            info!(
                "transparent huge pages are off, which slows failover with much data; see docs/failover.md"
            );
        }
        let entries = config.peers.clone();
        let registry = reactor.poll.registry().try_clone()?;
        let mut driver = TcpDriver::listen(registry, ports.main)?;
        if let Some(side) = ports.side {
            driver.listen_for_http(side)?;
        }
        let limits = Limits::for_descriptors(descriptors, entries.len())
            .within(Budget::for_memory(config.memory_bytes), config.tls.is_some());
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
        Ok(Self { clock, reactor, directory: config.data_dir.display().to_string(), node })
    }

    /// Runs the event loop until the node is removed from the cluster, or has received a shutdown signal and
    /// transferred its leadership.
    ///
    /// # Errors
    /// See [`RunError`]. The process must then exit, because its state in memory may be ahead of the disk.
    pub fn run(self) -> Result<(), RunError> {
        let Self { clock, mut reactor, directory, mut node } = self;
        let mut measure_at = Instant::ZERO;
        loop {
            let now = clock.now();
            for address in node.bus_mut().take_look_ups() {
                let wake = Arc::clone(&reactor.wake);
                if let Err(error) = reactor.names.look_up(address.clone(), move || wake()) {
                    node.bus_mut().on_looked_up(
                        now,
                        &address,
                        &Err(format!("cannot start a thread for the DNS lookup: {error}")),
                    );
                }
            }
            let renewal = reactor.renewal.as_mut().zip(node.bus().credential());
            let renewal = renewal.map(|(renewal, credential)| renewal.on_time(now, credential));
            let wake = node.end_turn(now).into_iter().chain(renewal).min();
            let now = reactor.poll(&mut node, &clock, wake.map(|wake| wake.since(now)))?;
            if now >= measure_at {
                measure_at = now + MEMORY_PERIOD;
                metrics::anonymous_bytes().into_iter().for_each(|bytes| node.on_memory_measured(bytes));
            }
            let poll_again = |node: &mut _| reactor.poll(node, &clock, Some(Duration::ZERO)).map(drop);
            node.turn(now, poll_again, || clock.now())?;
            if let Some(index) = node.take_removal()? {
                warn!(
                    "this node was removed from the cluster at log index {index}; its data remains in \
                     {directory}"
                );
                return Ok(());
            }
            if let Some(hint) = node.take_unfit() {
                return Err(RunError::Unfit(hint));
            }
            if reactor.is_leaving && node.may_exit(now) {
                return Ok(());
            }
        }
    }
}

impl Reactor {
    fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let mut signals = startup::leave_signals()?;
        poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
        let events = Events::with_capacity(EVENTS_PER_POLL);
        let waker = Waker::new(poll.registry(), WAKER)?;
        let wake: Wake = Arc::new(move || waker.wake().expect("failed to wake the event loop"));
        Ok(Self { poll, events, signals, wake, names: Resolver::default(), renewal: None, is_leaving: false })
    }

    /// Waits up to `timeout` for events and records each connection's readiness, without reading yet. Returns
    /// the time at which the wait ended.
    fn poll<D: Disk>(
        &mut self,
        node: &mut Node<D, TcpSocket>,
        clock: &Clock,
        timeout: Option<Duration>,
    ) -> Result<Instant, RunError> {
        match self.poll.poll(&mut self.events, timeout) {
            Ok(()) => {}
            // The poll was interrupted by a signal, or the process was stopped and resumed. No events are
            // reported, but input that arrived meanwhile must be read before any timer fires.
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
                    info!("received a signal, shutting down (send it again to exit immediately)");
                    self.is_leaving = true;
                    node.begin_leadership_transfer(now);
                }
                SIGNALS => {}
                // Finished disk work needs no handling here, because every turn checks for it.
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
        max_watches: config.max_watches,
        memory_bytes: config.memory_bytes,
        max_data_bytes: config.max_data_bytes,
        fsync: config.fsync,
    }
}

#[cfg(test)]
mod tests;
