//! The gateway's event loops, and the protocols that callers speak.
//!
//! Each loop runs on one thread, and owns its connections, their calls, and its own connections to
//! the nodes. The first loop also accepts all connections, and handles the signals and the listener
//! for probes. A call never crosses threads, so the loops share only this state:
//!
//! | state | module | purpose |
//! |---|---|---|
//! | connections per loop, and the shutdown | `loops` | a new connection goes to the loop with the fewest |
//! | each caller's use of each limit | [`shares`](crate::shares) | a caller gains nothing from reaching several loops |
//! | totals of buffers and of requests at the nodes | `pool` | one loop can use what the others leave |
//! | what responses and probes have shown | `service::knowledge` | a caller sees its writes on every connection |
//! | copies of large revisions | `service::copies` | each is read and held once |
//! | locks that are being abandoned | `service::locks` | a retry on another loop waits for the earlier call |

mod config;
mod connection;
mod connections;
mod detection;
mod event_loop;
mod grpc;
mod json;
mod json_slots;
pub mod limits;
mod listener;
mod loops;
mod meter;
mod metrics;
mod node_connections;
mod pages;
mod pieces;
mod pings;
mod probes;
pub mod protocol;
mod routes;
mod tls;

use std::ops::RangeFrom;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::{io, thread};

use anyhow::Context;
use kvstore_client::nonblocking::Network;
use kvstore_core::time::{Clock, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::{self as net, LISTENER, ListenerKind, PassedConnection};
use kvstore_process::Exposition;
use mio::{Interest, Poll, Registry, Token, Waker};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;

pub use self::config::Config;
pub use self::detection::detect_protocol;
use self::event_loop::{EventLoop, Setup, WAKER};
use self::limits::{REMOVAL_TIMEOUT, RequestLimit, SHUTDOWN_TIMEOUT};
use self::listener::Listener;
pub use self::listener::{Endpoint, ListenAddress, Security};
use self::loops::{FIRST, Loops};
pub use self::metrics::CallMetrics;
use self::node_connections::NodeConnections;
pub use self::pages::{Check, Page};
use self::probes::Probes;
use self::protocol::Shared;
use crate::service::{Service, Sibling};
use crate::shares::Limit;

/// The most event loops of one gateway.
pub const MAX_LOOPS: usize = 64;
const SIGNALS: Token = Token(usize::MAX - 1);
/// The stack size of the thread of each loop except the first, in bytes. It equals that of the main
/// thread.
const STACK_BYTES: usize = 8 << 20;
/// The file descriptors that callers may not use, so that the gateway can always reach the nodes
/// and serve `--http`. Each loop after the first reserves half as many again.
const RESERVED_DESCRIPTORS: u64 = 256;
/// The further descriptors that are left to a node in the same process, for its files and
/// unverified connections.
const NODE_DESCRIPTORS: u64 = 2_048;

/// A node that runs in the gateway's process. No method may block.
pub trait LocalNode: Send + Sync {
    /// Returns a `Network` in which every connection leads to the node, and reports its readiness
    /// through `registry`.
    fn network(&self, registry: Registry) -> Arc<dyn Network>;

    /// Returns whether the node's event loop has started.
    fn is_running(&self) -> bool;

    /// Returns whether the connections of `network` currently lead to another node instead of the
    /// local one.
    fn is_relaying(&self) -> bool;

    /// Returns the number of client connections for which the node has memory.
    fn max_clients(&self) -> usize;

    /// Lets the node serve a connection that speaks its protocol or requests the live view.
    fn adopt(&self, connection: PassedConnection);

    /// Adds the node's metrics to `out`, whose names have no prefix.
    fn write_metrics(&self, out: &mut Exposition);

    /// Returns the reason if the node is stuck, so that only a restart can help.
    fn restart_reason(&self) -> Option<&'static str>;
}

/// A gateway that is listening. The thread that owns it runs the first loop.
pub struct Server {
    first: EventLoop,
    signals: Signals,
    /// The listeners, until the shutdown begins.
    listeners: Vec<Listener>,
    /// The ids for new connections. None is reused.
    ids: RangeFrom<u64>,
    probes: Probes,
    /// The time at which the listeners or the probes are due even without an event.
    due: Instant,
    /// The results of the other loops. Each sends one when it ends.
    results: Receiver<io::Result<()>>,
    /// The number of other loops whose result has not been received.
    running: usize,
}

impl Server {
    /// Starts to listen and to connect to the cluster, and starts a thread for each loop except the
    /// first. The cluster need not be running.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, or if the endpoints are not valid.
    pub fn start(mut config: Config) -> anyhow::Result<Self> {
        let count = config.service.limits.loops();
        let descriptors = net::raise_descriptor_limit();
        let reserved = RESERVED_DESCRIPTORS / 2 * (count as u64 + 1)
            + if config.node.is_some() { NODE_DESCRIPTORS } else { 0 };
        let for_callers = descriptors - reserved.min(descriptors / 2);
        config.service.limits.lower(Limit::Connections, for_callers as usize);
        let mut setups = prepare_loops(&config).context("cannot create the event loop")?;
        let setup = setups.remove(FIRST);

        let registry = setup.poll.registry();
        let open =
            |endpoint: &Endpoint| Listener::open(registry, endpoint.clone(), config.port_options);
        let listeners = config.listen.iter().map(open).collect::<anyhow::Result<_>>()?;
        let mut signals = Signals::new([SIGTERM, SIGINT]).context("cannot handle signals")?;
        registry.register(&mut signals, SIGNALS, Interest::READABLE)?;
        config.log_exposure();
        config.log_early_certificates();

        let now = setup.clock.now();
        let service = Service::new(config.service, setup.registration()?, rand::random(), now)?;
        let (sender, results) = mpsc::channel();
        for setup in setups {
            spawn_loop(setup, service.sibling(), sender.clone())
                .context("cannot start a thread")?;
        }
        Ok(Self {
            first: EventLoop::new(setup, service),
            signals,
            listeners,
            ids: 0..,
            probes: Probes::default(),
            due: Instant::ZERO,
            results,
            running: count - 1,
        })
    }

    /// Returns the endpoints that the gateway listens on.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.listeners.iter().map(|listener| &listener.endpoint)
    }

    /// Returns a function with which another thread makes [`step`](Self::step) return.
    pub fn waker(&self) -> Wake {
        Arc::clone(self.first.loops.waker(FIRST))
    }

    /// Returns whether calls can succeed, and the member list has the local member's current name
    /// and URLs.
    pub fn is_ready(&self) -> bool {
        self.first.is_ready()
    }

    /// Returns whether a shutdown has begun.
    pub fn is_stopping(&self) -> bool {
        self.listeners.is_empty()
    }

    /// Begins a short shutdown, because the local node has been removed from the cluster and has
    /// stopped.
    pub fn on_member_removed(&mut self) {
        self.listeners.clear();
        self.first.loops.shut_down(self.first.clock.now() + REMOVAL_TIMEOUT, true);
    }

    /// Serves callers until SIGTERM or SIGINT, and then until the calls in flight have finished.
    ///
    /// # Errors
    /// See [`step`](Self::step).
    pub fn run(mut self) -> io::Result<()> {
        while self.step()? {}
        Ok(())
    }

    /// Waits for an event or a timer, and runs one turn of the first loop. Returns `false` once all
    /// loops have shut down.
    ///
    /// # Errors
    /// Fails if the operating system cannot poll the sockets, or if another loop has panicked.
    pub fn step(&mut self) -> io::Result<bool> {
        let mut has_signals = false;
        self.first.wait(self.due, |token, readiness| match token {
            LISTENER => self.listeners.iter_mut().for_each(|listener| listener.due = Instant::ZERO),
            SIGNALS => has_signals = true,
            Token(id) => self.probes.on_event(id as u64, readiness),
        })?;
        let now = self.first.clock.now();
        if has_signals {
            self.on_signals(now);
        }
        let accept_due = self.accept(now);
        self.first.turn(now);
        self.due = accept_due.min(self.probes.turn(now, |page| self.first.render(page, now)));

        // The first loop ends last, because the other loops depend on its probes of the cluster.
        let is_overdue = now >= self.first.loops.shutdown().exit_at;
        while self.running > 0
            && let Some(result) =
                if is_overdue { self.results.recv().ok() } else { self.results.try_recv().ok() }
        {
            self.running -= 1;
            result?;
        }
        Ok(self.running > 0 || !self.first.try_finish(now))
    }

    /// Accepts waiting connections, and returns the time at which to do so again even without an
    /// event.
    fn accept(&mut self, now: Instant) -> Instant {
        let EventLoop { loops, poll, shared, .. } = &self.first;
        // Check `may_accept` once for all listeners. Checking before each one would let a flood on
        // the first listener keep out the others.
        let may_accept = self.listeners.iter().any(|it| it.due <= now) && loops.may_accept();
        let mut due = Instant::MAX;
        for listener in &mut self.listeners {
            if listener.endpoint.kind == ListenerKind::Http {
                listener.accept(now, &mut self.ids, |new| self.probes.add(new, shared));
            } else if may_accept {
                listener.accept(now, &mut self.ids, |mut new| {
                    new.socket = new.socket.deregister(poll.registry())?;
                    loops.assign(new, shared.max_connections());
                    Ok(())
                });
            } else if listener.due <= now {
                // `Loops` wakes this loop once it may accept again.
                continue;
            }
            due = due.min(listener.due);
        }
        due
    }

    /// Stops listening and ends all streams. The calls in flight may still finish, unless a second
    /// signal arrives.
    fn on_signals(&mut self, now: Instant) {
        for signal in self.signals.pending() {
            if self.listeners.is_empty() {
                return self.first.loops.shut_down(now, false);
            }
            let name = if signal == SIGINT { "SIGINT" } else { "SIGTERM" };
            log::info!("received {name}, shutting down (send it again to exit immediately)");
            self.listeners.clear();
            self.first.loops.shut_down(now + SHUTDOWN_TIMEOUT, false);
        }
    }
}

/// Creates the poll of each loop, and the state that the loops share.
fn prepare_loops(config: &Config) -> io::Result<Vec<Setup>> {
    let limits = &config.service.limits;
    let polls = (0..limits.loops()).map(|_| Poll::new()).collect::<io::Result<Vec<_>>>()?;
    let waker = |poll: &Poll| -> io::Result<Wake> {
        let waker = Waker::new(poll.registry(), WAKER)?;
        // Ignore a failed wake-up: the loop finds the pending work in its next turn.
        Ok(Arc::new(move || _ = waker.wake()))
    };
    let wakers = polls.iter().map(waker).collect::<io::Result<_>>()?;
    let loops = Arc::new(Loops::new(wakers, config.node.clone()));
    let clock = Clock::start();
    let shared = Shared {
        tls: config.service.listen_tls.clone(),
        trusts_no_caller: config.listen.iter().any(|it| it.is_private && !it.address.is_local()),
        client_tls: config.service.tls.clone(),
        hosts: config.hosts.clone(),
        metrics_hosts: config.metrics_hosts.clone(),
        max_streams: config.max_streams,
        request_limit: RequestLimit(config.service.tuning.max_write_bytes),
        ping_interval: config.service.tuning.ping_interval,
        ping_timeout: config.service.tuning.ping_timeout,
        is_starting: config.node.is_some().into(),
        node_connections: (config.node.as_ref())
            .map(|node| NodeConnections::new(limits, node.max_clients())),
        limits: limits.clone(),
        ..Shared::default()
    };
    let setup = |(index, poll)| Setup {
        index,
        loops: Arc::clone(&loops),
        poll,
        clock: clock.clone(),
        shared: Shared {
            json_slots: shared.json_slots.for_loop(loops.waker(index)),
            ..shared.clone()
        },
    };
    Ok(polls.into_iter().enumerate().map(setup).collect())
}

/// Runs a loop on a new thread, and then sends its result to `results` and wakes the first loop.
fn spawn_loop(setup: Setup, sibling: Sibling, results: Sender<io::Result<()>>) -> io::Result<()> {
    let wake = Arc::clone(setup.loops.waker(FIRST));
    let builder = thread::Builder::new().name(format!("gateway-{}", setup.index));
    let run = move || {
        let service = sibling.start(setup.registration()?, rand::random(), setup.clock.now());
        EventLoop::new(setup, service.map_err(io::Error::other)?).run()
    };
    let thread = builder.stack_size(STACK_BYTES).spawn(move || {
        let result = panic::catch_unwind(AssertUnwindSafe(run));
        // Sending fails only if the process is already exiting.
        _ = results.send(result.unwrap_or_else(|_| Err(io::Error::other("a loop has panicked"))));
        wake();
    });
    thread.map(drop)
}
