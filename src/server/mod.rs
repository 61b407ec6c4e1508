//! The server process: a single-threaded event loop around one poll.
//!
//! [`Server::run`] is the loop, and one iteration of it is a **turn** ([`Node::turn`]). A turn
//! reads the input that has arrived, fires timers, and then carries out the replica's effects in a
//! fixed order, with one write and one sync for all of them. Every turn follows three rules:
//!
//! * **Read sockets before firing timers.** After a local stall, such as a stopped process, the
//!   leader's heartbeats are waiting in a socket. An election timer that fired first would depose a
//!   healthy leader. After a stall, the sockets are also polled a second time.
//! * **Limit the work per turn.** Each connection has a read budget, and all clients share another.
//!   If work is left over, the next poll does not block. Turns that take longer than the heartbeat
//!   interval are counted and logged.
//! * **Block only in the poll, and briefly for the log sync.** Disk work and DNS lookups run on
//!   threads that wake the poll when they finish.
//!
//! # Map
//!
//! Each module imports only modules that are listed below it.
//!
//! | module | owns |
//! |---|---|
//! | this file | the poll, the clock, the signals, DNS lookups and measurements of memory |
//! | `startup` | the configuration, the process setup, the ports until the loop starts, and creating the node |
//! | [`node`], `turns` | one turn: the order in which replica and message bus run, and its duration |
//! | [`message_bus`] | the read budgets, and the dispatch of input to `clients`, `peers` or `http` |
//! | `clients` | client connections: requests, permissions and back-pressure |
//! | [`peers`] | the other nodes: discovery, verification, and the link to each |
//! | `inbound` | the events that the message bus delivers to the node |
//! | [`http`] | HTTP connections and the pages that they request |
//! | [`conn`] | all sockets, with their queues, timers and limits |
//! | `encryption` | the node's credential, and which connections use TLS |
//! | `handle` | the way in for other threads of the process, such as a gateway with a listener for clients |
//! | `metrics` | counters, election steps, and the Prometheus text |
//!
//! `node` and the modules below it receive readiness and the time as arguments, so the simulator
//! runs the same code.

mod clients;
pub mod conn;
mod encryption;
mod handle;
pub mod http;
mod inbound;
pub mod message_bus;
mod metrics;
pub mod node;
pub mod peers;
mod startup;
mod turns;

use std::io;
use std::sync::Arc;

use ::kvstore_net as net;
use kvstore_core::time::{Clock, Duration, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::{ConnectionId, ListenerKind, NodeSocket, PassedConnection, Resolver, Stream};
use kvstore_storage::{FileDisk, Recovered, Storage};
use log::{info, warn};
use mio::{Events, Interest, Poll, Token, Waker};
use signal_hook_mio::v1_0::Signals;

use self::config::ServerConfig;
use self::conn::Adopted;
pub use self::handle::NodeHandle;
pub use self::metrics::{NodeMetrics, PeerMetrics};
use self::node::Node;
pub use self::startup::{
    Ports, RunError, StartError, config, exit_on_second_signal, prepare_process, revision_at,
    take_ports, write_restored,
};

/// The poll token for signals. No connection or listener uses this value.
const SIGNALS: Token = Token(usize::MAX - 1);
/// The poll token with which background threads wake the event loop.
const WAKER: Token = Token(usize::MAX - 2);
/// The maximum number of events per poll. It exceeds the number of connections, so that events from
/// thousands of clients cannot crowd out a leader's event and delay its heartbeats.
const EVENTS_PER_POLL: usize = 1 << 17;
/// The minimum interval between measurements of the process's memory.
const MEMORY_PERIOD: Duration = Duration::from_millis(100);

/// A node together with its real sockets, disk, clock and signal handling.
///
/// Programs run a node only through this type. It is not generic, so the node is compiled once, in
/// this library, and not again in each program.
pub struct Server {
    clock: Clock,
    reactor: Reactor,
    node: Node<FileDisk, NodeSocket>,
    directory: String,
    has_tls: bool,
    /// When the memory is next measured.
    measure_at: Instant,
    handle: Option<NodeHandle>,
    /// When the node next reports to its handle.
    report_at: Instant,
}

/// The event loop's sources of events: the poll, signals and background threads.
struct Reactor {
    poll: Poll,
    events: Events,
    /// `None` until [`Server::stop_on_signals`] is called.
    signals: Option<Signals>,
    /// Wakes the current poll or, if none is blocked, the next one.
    wake: Wake,
    names: Resolver,
    /// Whether a shutdown has been requested.
    is_leaving: bool,
}

impl Server {
    /// Runs the event loop until the node is removed from the cluster, or has received a shutdown
    /// signal and transferred its leadership.
    ///
    /// # Errors
    /// See [`RunError`]. The process must then exit, because its state in memory may be ahead of
    /// the disk.
    pub fn run(mut self) -> Result<(), RunError> {
        loop {
            let now = self.poll()?;
            self.turn(now)?;
            if self.should_exit(now)? {
                return Ok(());
            }
        }
    }

    /// Sleeps until a socket is ready or the next timer is due, or not at all if the last turn has
    /// left work. Returns the time at which the wait ended.
    fn poll(&mut self) -> Result<Instant, RunError> {
        let now = self.clock.now();
        let report_at = self.handle.is_some().then_some(self.report_at);
        // No event announces a reload of the certificates, after which a turn must close the
        // affected connections.
        let recheck_at = self.has_tls.then_some(now + kvstore_tls::RELOAD_PERIOD);
        let wake = [self.node.end_turn(now), recheck_at, report_at].into_iter().flatten().min();
        self.reactor.poll(&mut self.node, &self.clock, wake.map(|wake| wake.since(now)))
    }

    /// Reads the input, fires the timers and carries out the effects, and then starts any
    /// background work.
    fn turn(&mut self, now: Instant) -> Result<(), RunError> {
        self.measure_memory(now);
        let Self { clock, reactor, node, .. } = self;
        let poll_again = |node: &mut _| reactor.poll(node, clock, Some(Duration::ZERO)).map(drop);
        node.turn(now, poll_again, || clock.now())?;
        self.start_look_ups(now);
        self.serve_handle(now);
        Ok(())
    }

    /// Reports the process's memory to the node, at most once per [`MEMORY_PERIOD`].
    fn measure_memory(&mut self, now: Instant) {
        if now >= self.measure_at {
            self.measure_at = now + MEMORY_PERIOD;
            if let Some(bytes) = kvstore_process::resources::anonymous_bytes() {
                self.node.on_memory_measured(bytes);
            }
        }
    }

    /// Starts the DNS lookups that the node has asked for.
    fn start_look_ups(&mut self, now: Instant) {
        let bus = self.node.bus_mut();
        for address in bus.take_look_ups() {
            let wake = Arc::clone(&self.reactor.wake);
            if let Err(error) = self.reactor.names.look_up(address.clone(), move || wake()) {
                let error = format!("cannot start a thread for the DNS lookup: {error}");
                bus.on_looked_up(now, &address, &Err(error));
            }
        }
    }

    /// Handles the requests that came through the handle, and reports to it if that is due.
    fn serve_handle(&mut self, now: Instant) {
        let Self { reactor, node, handle: Some(handle), report_at, .. } = self else { return };
        let requests = handle.take_requests();
        if requests.should_stop && !std::mem::replace(&mut reactor.is_leaving, true) {
            node.begin_leadership_transfer(now);
        }
        let registry = reactor.poll.registry();
        let token = |id: ConnectionId| Token(id.to_u64() as usize);
        // A client that connected before the node is in a cluster would have to poll for that.
        while node.replica().configuration().is_some()
            && let Some(pipe) = handle.next_connection()
        {
            node.bus_mut().adopt(Adopted::Pipe, |id| {
                Ok(Stream::connected(NodeSocket::Pipe(pipe.register(registry, token(id))?)))
            });
        }
        for (PassedConnection { stream, slot }, is_confined) in requests.passed {
            node.bus_mut().adopt(Adopted::Passed { is_confined, _slot: slot }, |id| {
                stream
                    .map_socket(|socket| socket.register(registry, token(id)).map(NodeSocket::Tcp))
            });
        }
        for observer in requests.observers {
            let bus = node.bus();
            let raft = node.replica().raft();
            _ = observer.send((bus.survey_response(raft), bus.linked_addresses(raft)));
        }
        if *report_at <= now {
            *report_at = now + handle::REPORT_PERIOD;
            handle.publish(node.report(now));
        }
    }

    fn should_exit(&mut self, now: Instant) -> Result<bool, RunError> {
        if let Some(index) = self.node.take_removal()? {
            let directory = &self.directory;
            warn!(
                "this node was removed from the cluster at log index {index}; its data remains in \
                 {directory}"
            );
            return Ok(true);
        }
        match self.node.take_unfit() {
            Some(hint) => Err(RunError::Unfit(hint)),
            None => Ok(self.reactor.is_leaving && self.node.may_exit(now)),
        }
    }

    /// Creates the node, listens on its ports and starts dialling the other nodes. `seed` must be
    /// random.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn open(
        config: &ServerConfig,
        ports: Ports,
        mut storage: Storage<FileDisk>,
        recovered: Recovered,
        seed: [u8; 32],
    ) -> Result<Self, StartError> {
        if let Some(removed) = StartError::of_removed(&recovered, &config.data_dir) {
            return Err(removed);
        }
        let clock = Clock::start();
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKER)?;
        let wake: Wake = Arc::new(move || waker.wake().expect("failed to wake the event loop"));
        storage.start_workers(&wake)?;
        let handle = config.handle.clone();
        if let Some(handle) = &handle {
            handle.set_wake(Arc::clone(&wake));
        }
        let has_tls = ports.encryption.credential().is_some();
        let node =
            startup::create_node(config, ports, storage, recovered, seed, &clock, poll.registry())?;
        let events = Events::with_capacity(EVENTS_PER_POLL);
        let reactor = Reactor {
            poll,
            events,
            signals: None,
            wake,
            names: Resolver::default(),
            is_leaving: false,
        };
        Ok(Self {
            clock,
            reactor,
            node,
            directory: config.data_dir.display().to_string(),
            has_tls,
            measure_at: Instant::ZERO,
            handle,
            report_at: Instant::ZERO,
        })
    }

    /// Makes SIGTERM and SIGINT begin a graceful shutdown, and a second one exit the process.
    ///
    /// # Errors
    /// Fails if the operating system rejects a handler.
    pub fn stop_on_signals(&mut self) -> io::Result<()> {
        let signals = self.reactor.signals.insert(startup::leave_signals()?);
        self.reactor.poll.registry().register(signals, SIGNALS, Interest::READABLE)
    }
}

impl Reactor {
    /// Waits up to `timeout` for events and records each connection's readiness, without reading
    /// yet. Returns the time at which the wait ended.
    fn poll(
        &mut self,
        node: &mut Node<FileDisk, NodeSocket>,
        clock: &Clock,
        timeout: Option<Duration>,
    ) -> Result<Instant, RunError> {
        match self.poll.poll(&mut self.events, timeout) {
            Ok(()) => {}
            // The poll was interrupted by a signal, or the process was stopped and resumed. No
            // events are reported, but input that arrived meanwhile must be read before any timer
            // fires.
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
                SIGNALS
                    if self.signals.iter_mut().flat_map(Signals::pending).count() > 0
                        && !self.is_leaving =>
                {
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

#[cfg(test)]
mod tests;
