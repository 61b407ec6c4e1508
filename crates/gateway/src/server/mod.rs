//! The gateway's event loop, and the protocols that callers speak.
//!
//! One iteration of the loop is a *turn*. It reads once from each connection that has input, passes
//! the requests to the [`Service`], lets the service exchange messages with the cluster, and then
//! writes to each connection that has output. Requests and responses that are ready in the same
//! turn therefore share their system calls.

mod connection;
mod connections;
mod grpc;
mod json;
pub mod limits;
mod listener;
mod metrics;
mod node_connections;
mod pages;
mod pieces;
mod probes;
pub mod protocol;
mod routes;
mod tls;

use std::cell::OnceCell;
use std::io;
use std::ops::RangeFrom;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use kvstore_client::nonblocking::{Network, Registration};
use kvstore_core::time::{Clock, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::{self as net, LISTENER, ListenerKind, PassedConnection, Stream};
use kvstore_process::Exposition;
use kvstore_tls::{Credential, generation};
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;

use self::connections::{Connections, TurnOutput};
use self::limits::{REMOVAL_TIMEOUT, RequestLimit, SHUTDOWN_TIMEOUT};
use self::listener::Listener;
pub use self::listener::{Endpoint, ListenAddress, Security};
pub use self::metrics::CallMetrics;
use self::node_connections::NodeConnections;
pub use self::pages::Page;
use self::probes::Probes;
use self::protocol::{Event, Shared};
use crate::call::{CallKey, Input, Output};
use crate::config::Config;
use crate::service::Service;
use crate::shares::Limit;

/// The first of the service's tokens. The tokens below it are connection ids, except for [`WAKER`].
const SERVICE_TOKENS: Token = Token(1 << 62);
const SIGNALS: Token = Token(usize::MAX - 1);
/// The token with which worker threads cause a turn.
const WAKER: Token = Token(SERVICE_TOKENS.0 - 1);
/// The file descriptors that callers may not use, so that the gateway can always reach the nodes
/// and serve `--http`.
const RESERVED_DESCRIPTORS: u64 = 256;
/// The further descriptors that are left to a node in the same process, for its files and
/// unverified connections.
const NODE_DESCRIPTORS: u64 = 2_048;

/// A node that runs in the gateway's process. No method may block.
pub trait LocalNode {
    /// Returns a network in which every connection leads to the node, and has its events in
    /// `registry`.
    fn network(&self, registry: Registry) -> Arc<dyn Network>;

    /// Returns whether the node's event loop has started.
    fn is_running(&self) -> bool;

    /// Returns whether the network's connections currently lead to another member instead.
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

/// A gateway that is listening.
pub struct Server {
    poll: Poll,
    clock: Clock,
    signals: Signals,
    events: Events,
    wake: Wake,
    /// The time at which the next turn is due even without an event.
    next_turn: Instant,
    /// The listeners, until the shutdown begins.
    listeners: Vec<Listener>,
    /// The ids for new connections. None is reused.
    ids: RangeFrom<u64>,
    node: Option<Box<dyn LocalNode>>,
    /// The [`generation`] at which the certificates of the open connections were last checked.
    tls_generation: u64,
    /// The credential for the nodes.
    credential: Option<Credential>,
    shared: Rc<Shared>,
    connections: Connections,
    probes: Probes,
    /// The `/metrics` page of this turn. Callers need no login for it, so their requests share the
    /// work.
    metrics_page: OnceCell<Bytes>,
    service: Service,
    /// The time at which a shutdown stops waiting for calls.
    exit_at: Instant,
}

impl Server {
    /// Starts to listen and to connect to the cluster. The cluster need not be running.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, or if the endpoints are not valid.
    pub fn start(mut config: Config) -> anyhow::Result<Self> {
        let descriptors = net::raise_descriptor_limit();
        let reserved =
            RESERVED_DESCRIPTORS + if config.node.is_some() { NODE_DESCRIPTORS } else { 0 };
        let for_callers = descriptors - reserved.min(descriptors / 2);
        let poll = Poll::new().context("cannot create the event loop")?;
        let clock = Clock::start();
        let waker = Waker::new(poll.registry(), WAKER)?;
        // If the wake-up fails, the next turn collects the result.
        let wake: Wake = Arc::new(move || _ = waker.wake());

        let open = |endpoint: &Endpoint| Listener::open(poll.registry(), endpoint.clone());
        let listeners = config.listen.iter().map(open).collect::<anyhow::Result<_>>()?;
        let mut signals = Signals::new([SIGTERM, SIGINT]).context("cannot handle signals")?;
        poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
        config.log_exposure();

        config.service.limits.lower(Limit::Connections, for_callers as usize);
        let quota = config.service.limits.quota(Limit::Connections);
        let shared = Rc::new(Shared {
            tls: config.listen_tls,
            hosts: config.hosts,
            max_streams: config.max_streams,
            request_limit: RequestLimit(config.service.tuning.max_write_bytes),
            is_starting: config.node.is_some().into(),
            node_connections: config
                .node
                .as_ref()
                .map(|node| NodeConnections::new(&config.service.limits, node.max_clients())),
            limits: config.service.limits.clone(),
            ..Shared::default()
        });
        let registry = match &config.node {
            Some(node) => node.network(poll.registry().try_clone()?),
            None => Arc::new(poll.registry().try_clone()?),
        };
        let registration = Registration { registry, first_token: SERVICE_TOKENS };
        Ok(Self {
            tls_generation: generation(),
            credential: config.service.tls.clone(),
            service: Service::new(config.service, registration, rand::random(), clock.now())?,
            connections: Connections::new(clock.now(), Rc::clone(&shared), quota),
            poll,
            clock,
            signals,
            events: Events::with_capacity(1024),
            wake,
            next_turn: Instant::ZERO,
            listeners,
            ids: 0..,
            node: config.node,
            probes: Probes::default(),
            metrics_page: OnceCell::new(),
            shared,
            exit_at: Instant::MAX,
        })
    }

    /// Returns the endpoints that the gateway listens on.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.listeners.iter().map(|listener| &listener.endpoint)
    }

    /// Returns a function with which another thread makes [`step`](Self::step) return.
    pub fn waker(&self) -> Wake {
        Arc::clone(&self.wake)
    }

    /// Returns whether calls can succeed, and the member list has the local member's current name
    /// and URLs.
    pub fn is_ready(&self) -> bool {
        !self.shared.is_starting.get()
            && self.service.is_ready(self.clock.now())
            && self.service.is_published()
    }

    /// Returns whether a shutdown has begun.
    pub fn is_stopping(&self) -> bool {
        self.shared.is_stopping.get()
    }

    /// Begins a short shutdown, because the local node has been removed from the cluster and has
    /// stopped.
    pub fn on_member_removed(&mut self) {
        let now = self.clock.now();
        self.service
            .on_member_removed(now, &mut TurnOutput { connections: &mut self.connections, now });
        self.shut_down(now, now + REMOVAL_TIMEOUT);
    }

    /// Serves callers until SIGTERM or SIGINT, and then until the calls in flight have finished.
    ///
    /// # Errors
    /// Fails if the operating system cannot poll the sockets.
    pub fn run(mut self) -> io::Result<()> {
        while self.step()? {}
        Ok(())
    }

    /// Waits for an event or a timer, and runs one turn. Returns `false` once the shutdown is
    /// complete.
    ///
    /// # Errors
    /// Fails if the operating system cannot poll the sockets.
    pub fn step(&mut self) -> io::Result<bool> {
        let timeout =
            (self.next_turn < Instant::MAX).then(|| self.next_turn.since(self.clock.now()));
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(true),
            result => result?,
        }
        let mut has_signals = false;
        for event in &self.events {
            match event.token() {
                LISTENER => {
                    for listener in &mut self.listeners {
                        listener.due = Instant::ZERO;
                    }
                }
                WAKER => {}
                SIGNALS => has_signals = true,
                token if token >= SERVICE_TOKENS => {
                    self.service.on_event(token, net::readiness(event))
                }
                Token(id) => {
                    self.connections.on_event(id as u64, net::readiness(event));
                    self.probes.on_event(id as u64, net::readiness(event));
                }
            }
        }
        let now = self.clock.now();
        if has_signals {
            self.on_signals(now);
        }
        self.next_turn = self.turn(now);
        let is_drained =
            self.listeners.is_empty() && self.connections.is_empty() && self.service.is_idle();
        if is_drained || now >= self.exit_at {
            self.service.close(now);
            return Ok(false);
        }
        Ok(true)
    }

    /// Runs one turn, and returns the time at which the next one is due.
    fn turn(&mut self, now: Instant) -> Instant {
        self.shared.metrics.begin_turn(now);
        self.metrics_page.take();
        if let (Some(node), Some(node_connections)) = (&self.node, &self.shared.node_connections) {
            node_connections.is_node_running.update(|was_running| was_running || node.is_running());
            self.service.set_relaying(node.is_relaying());
        }
        self.advance_tls(now);
        let accept_due = self.accept(now);
        for id in self.connections.begin_turn(now) {
            self.connections.read(now, id);
            self.deliver(now, id);
            self.pass_to_node(now, id);
        }
        let out = &mut TurnOutput { connections: &mut self.connections, now };
        while let Some((call, input)) = out.connections.next_input() {
            pass_input(call, input, &mut self.service, out);
        }
        let service_due = self.service.turn(now, out);
        for (connection, caller) in self.service.take_authenticated() {
            // A connection beyond its user's share stays unprotected, and its next call is
            // rejected.
            _ = self.connections.mark_busy(connection, caller);
        }
        self.connections.end_turn(now);
        if self.shared.is_starting.get() && self.service.has_started(now) {
            self.shared.is_starting.set(false);
            self.connections.schedule_all();
        }
        let probes_due = self.serve_probes(now);
        service_due
            .min(self.connections.next_turn())
            .min(probes_due)
            .min(accept_due)
            .min(self.exit_at)
    }

    /// Applies changes to the listener's certificates, and continues handshakes.
    fn advance_tls(&mut self, now: Instant) {
        let generation = generation();
        if std::mem::replace(&mut self.tls_generation, generation) != generation {
            self.connections.close_untrusted(now);
        }
        self.connections.continue_handshakes(now);
    }

    /// Accepts waiting connections, and returns the time at which to do so again even without an
    /// event.
    fn accept(&mut self, now: Instant) -> Instant {
        for listener in &mut self.listeners {
            let Endpoint { kind, security, .. } = listener.endpoint;
            if kind == ListenerKind::Main && !self.connections.may_accept() {
                continue;
            }
            listener.accept(now, &mut self.ids, |id, socket| {
                let mut stream = Stream::connected(socket);
                if security == Security::Tls {
                    let tls =
                        self.shared.tls.as_ref().expect("an endpoint with TLS has a certificate");
                    // The probes' listener speaks only HTTP/1.1, which needs no ALPN.
                    let protocols: &[&str] =
                        if kind == ListenerKind::Main { &tls::PROTOCOLS } else { &[] };
                    stream
                        .secure(tls.accept_offering(protocols))
                        .expect("no input has been read that could be invalid");
                }
                match kind {
                    ListenerKind::Main => self.connections.add(now, id, stream, security),
                    ListenerKind::Http => self.probes.add(now, id, stream, &self.shared.limits),
                }
            });
        }
        self.listeners.iter().map(|listener| listener.due).min().unwrap_or(Instant::MAX)
    }

    /// Handles everything that a connection has received.
    fn deliver(&mut self, now: Instant, connection: u64) {
        while let Some(Some(event)) =
            self.connections.with_protocol(connection, |protocol| protocol.next_event(now))
        {
            match event {
                Event::Call(number, input) => {
                    let out = &mut TurnOutput { connections: &mut self.connections, now };
                    pass_input(CallKey { connection, number }, input, &mut self.service, out);
                }
                Event::Page(page) => {
                    let reply = self.render(page, now);
                    TurnOutput { connections: &mut self.connections, now }
                        .send_page(connection, reply);
                }
            }
        }
    }

    /// Gives a connection to the node, if that must serve it.
    fn pass_to_node(&mut self, now: Instant, id: u64) {
        let (Some(node), Some(node_connections)) = (&self.node, &self.shared.node_connections)
        else {
            return;
        };
        let Some(connection) = self.connections.take_for_node(now, id) else { return };
        let slot = Box::new(node_connections.take_slot(connection.account()));
        match connection.into_stream().map_socket(|socket| socket.deregister(self.poll.registry()))
        {
            Ok(stream) => node.adopt(PassedConnection { stream, slot }),
            Err(error) => log::debug!("cannot pass connection {id} to the node: {error}"),
        }
    }

    /// Serves the `--http` listener, and returns when that is due again.
    fn serve_probes(&mut self, now: Instant) -> Instant {
        let mut probes = std::mem::take(&mut self.probes);
        let due = probes.turn(now, |page| self.render(page, now));
        self.probes = probes;
        due
    }

    fn render(&self, page: Page, now: Instant) -> kvstore_http::Response {
        if let Some(node) = &self.node
            && let Some(reason) = node.restart_reason()
            && page.is_probe()
        {
            return pages::unhealthy(reason);
        }
        if page == Page::Health && self.service.is_corrupt(now) {
            return pages::unhealthy("ALARM CORRUPT");
        }
        // A member that relays has no vote, so a rollout must not go on to the next one.
        let is_relaying = self.node.as_ref().is_some_and(|node| node.is_relaying());
        page.render(self.is_ready() && !is_relaying, || {
            self.metrics_page.get_or_init(|| self.metrics(now).into()).clone()
        })
    }

    /// Returns the `/metrics` page.
    fn metrics(&self, now: Instant) -> String {
        let expiry =
            |credential: &Option<Credential>| Some(credential.as_ref()?.first_to_expire()?.expires);
        let certificates = [
            ("client", expiry(&self.credential)),
            ("listener", expiry(&self.shared.tls)),
            ("ca", self.shared.tls.iter().flat_map(Credential::cas).map(|ca| ca.expires).min()),
        ];
        let mut page = Exposition::new("");
        page.family("gauge", "kv_gateway_build_info", "The version of the gateway.");
        page.sample_of("version", env!("CARGO_PKG_VERSION"), 1);
        let help = "When the first certificate of each kind expires, in seconds since 1970.";
        page.family("gauge", "kv_gateway_certificate_expiry_timestamp_seconds", help);
        for (kind, expiry) in certificates {
            page.sample_of(
                "certificate",
                kind,
                expiry.map_or("+Inf".to_owned(), |at| at.to_string()),
            );
        }
        self.connections.write_metrics(&mut page);
        self.service.write_metrics(now, &mut page);
        self.shared.metrics.write(&mut page);
        if let Some(node) = &self.node {
            node.write_metrics(&mut page);
        }
        page.finish()
    }

    fn on_signals(&mut self, now: Instant) {
        for signal in self.signals.pending() {
            if self.shared.is_stopping.get() {
                self.exit_at = now;
                return;
            }
            let name = if signal == SIGINT { "SIGINT" } else { "SIGTERM" };
            log::info!("received {name}, shutting down (send it again to exit immediately)");
            self.shut_down(now, now + SHUTDOWN_TIMEOUT);
        }
    }

    /// Stops listening and ends all streams. The calls in flight may finish until `exit_at`.
    fn shut_down(&mut self, now: Instant, exit_at: Instant) {
        self.next_turn = now;
        self.exit_at = self.exit_at.min(exit_at);
        if self.shared.is_stopping.replace(true) {
            return;
        }
        self.listeners.clear();
        // GOAWAY goes first, so that a client does not reopen its streams on the same connection.
        self.connections.shut_down(now);
        let out = &mut TurnOutput { connections: &mut self.connections, now };
        self.service.shut_down(now, out);
    }
}

/// Passes one input of a call to the service. Only the call of an authenticated caller protects its
/// connection from being closed for a new one.
fn pass_input(call: CallKey, mut input: Input, service: &mut Service, out: &mut TurnOutput) {
    if let Input::Opened(head) = &mut input {
        head.address = out.connection(call).and_then(|connection| connection.peer);
        if !service.identify(out.now, call, head) {
            out.connections.with_protocol(call.connection, |protocol| protocol.exempt(call.number));
        } else if let Err(status) = out.connections.mark_busy(call.connection, head.caller) {
            return out.finish(call, Err(status));
        }
    }
    service.on_input(out.now, call, input, out);
}
