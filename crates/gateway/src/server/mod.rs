//! The gateway's event loop, and the protocols that callers speak.
//!
//! One iteration of the loop is a *turn*. It reads once from each connection that has input, passes the requests
//! to the [`Service`], lets the service exchange messages with the cluster, and then writes to each connection
//! that has output. Requests and responses that are ready in the same turn therefore share their system calls.

mod access;
mod connection;
mod connections;
mod grpc;
mod json;
pub mod limits;
mod listener;
mod metrics;
mod pages;
mod pieces;
mod probes;
pub mod protocol;
mod routes;
mod tls;

use std::cell::OnceCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use kvstore_client::nonblocking::Registration;
use kvstore_core::time::{Clock, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::tls::Credential;
use kvstore_net::{self as net, HTTP_LISTENER, LISTENER, ListenerKind};
use kvstore_support::http1;
use mio::{Events, Interest, Poll, Token, Waker};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;

pub use self::access::AccessConfig;
use self::access::Gate;
use self::connections::{Connections, TurnOutput};
use self::limits::SHUTDOWN_TIMEOUT;
use self::listener::Listener;
pub use self::metrics::CallMetrics;
pub use self::pages::Page;
use self::probes::Probes;
use self::protocol::{Event, Shared};
pub use self::tls::{
    Authentication, Certified, ClusterTls, EtcdTls, EtcdTlsFlags, Expiries, ListenerTls, TrustChange,
};
use crate::call::CallKey;
use crate::config::Config;
use crate::moving::standby;
use crate::service::Service;
use crate::shares::Limit;

/// The first of the service's tokens. The tokens below it are connection ids, except for [`WAKER`].
const SERVICE_TOKENS: Token = Token(1 << 62);
const SIGNALS: Token = Token(usize::MAX - 1);
/// The token with which worker threads cause a turn.
const WAKER: Token = Token(SERVICE_TOKENS.0 - 1);
/// The file descriptors that callers may not use, so that the gateway can always reach the nodes and
/// serve `--http`.
const RESERVED_DESCRIPTORS: u64 = 256;

/// A gateway that is listening.
pub struct Server {
    poll: Poll,
    clock: Clock,
    signals: Signals,
    address: SocketAddr,
    /// The listener, until the shutdown begins.
    listener: Option<Listener>,
    /// The listener's certificate, or `None` if it serves plain text.
    tls: Option<Box<dyn ListenerTls>>,
    /// The credential for the nodes. Its clones in the service keep it up to date.
    credential: Option<Credential>,
    shared: Rc<Shared>,
    connections: Connections,
    probes: Probes,
    /// The `/metrics` page of this turn. Callers need no login for it, so their requests share the work.
    metrics_page: OnceCell<Bytes>,
    gate: Gate,
    service: Service,
    /// The time at which a shutdown stops waiting for calls.
    exit_at: Instant,
}

impl Server {
    /// Starts to listen and to connect to the cluster. The cluster need not be running. A standby gateway first
    /// waits for the switch.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, or if the endpoints or the access file are not valid.
    pub fn start(mut config: Config) -> anyhow::Result<Self> {
        let descriptors = net::raise_descriptor_limit();
        let for_callers = descriptors - RESERVED_DESCRIPTORS.min(descriptors / 2);
        let (poll, clock) = (Poll::new().context("cannot create the event loop")?, Clock::start());
        let waker = Waker::new(poll.registry(), WAKER)?;
        // If the wake-up fails, the next turn collects the result.
        let wake: Wake = Arc::new(move || _ = waker.wake());
        let access_file = config.access.as_ref().map(|access| access.path.clone());
        let mut gate = Gate::start(config.access.clone(), config.service.tls.as_ref(), &wake)?;

        let address = config.listen;
        if config.standby {
            standby::wait_for_switch(&mut config, &clock, |now| gate.reload_while_idle(now))?;
        }
        let listener = Listener::open(poll.registry().try_clone()?, address, config.http, config.standby)?;
        // Until here, a signal ends the process immediately.
        let mut signals = Signals::new([SIGTERM, SIGINT]).context("cannot handle signals")?;
        poll.registry().register(&mut signals, SIGNALS, Interest::READABLE)?;
        if let Some(http) = config.http.filter(|http| !http.ip().to_canonical().is_loopback()) {
            log::warn!(
                "--http: any client that can reach {http} may read this gateway's /metrics, in plain text"
            );
        }

        if let Some(tls) = &config.listen_tls {
            tls.log_trust();
            if !tls.requires_certificate() && access_file.is_none() {
                log::warn!(
                    "any client that can reach {address} has all of this gateway's permissions: add \
                     --trusted-ca-file or --access"
                );
            }
        }

        if access_file.is_some() && config.service.tls.is_none() {
            log::warn!(
                "--access does not protect the nodes: they use plain text, so any client that can reach one has \
                 every permission. Give them certificates, and add --tls"
            );
        }

        let shared = Rc::new(Shared {
            hosts: config.hosts,
            access_file,
            no_unrequested_progress: config.no_unrequested_progress,
            ..Shared::default()
        });
        let max_connections = config.service.limits.get(Limit::Connections).min(for_callers as usize);
        let budget_bytes = config.service.limits.get(Limit::BufferBytes);
        let registry = Arc::new(poll.registry().try_clone()?);
        let registration = Registration { registry, first_token: SERVICE_TOKENS };
        Ok(Self {
            tls: config.listen_tls,
            credential: config.service.tls.clone(),
            service: Service::new(config.service, registration, rand::random(), clock.now())?,
            connections: Connections::new(clock.now(), Rc::clone(&shared), max_connections, budget_bytes),
            gate,
            poll,
            clock,
            signals,
            address,
            listener: Some(listener),
            probes: Probes::default(),
            metrics_page: OnceCell::new(),
            shared,
            exit_at: Instant::MAX,
        })
    }

    /// Returns the address that the gateway listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves callers until SIGTERM or SIGINT, and then until the calls in flight have finished.
    ///
    /// # Errors
    /// Fails if the operating system cannot poll the sockets.
    pub fn run(mut self) -> io::Result<()> {
        let mut events = Events::with_capacity(1024);
        loop {
            let due = self.turn(self.clock.now());
            let is_drained = self.listener.is_none() && self.connections.is_empty() && self.service.is_idle();
            let now = self.clock.now();
            if is_drained || now >= self.exit_at {
                self.service.close(now);
                return Ok(());
            }
            match self.poll.poll(&mut events, (due < Instant::MAX).then(|| due.since(now))) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            }
            for event in &events {
                match event.token() {
                    LISTENER => self.on_listener_event(ListenerKind::Main),
                    HTTP_LISTENER => self.on_listener_event(ListenerKind::Http),
                    WAKER => {}
                    SIGNALS => self.on_signals(self.clock.now()),
                    token if token >= SERVICE_TOKENS => self.service.on_event(token, net::readiness(event)),
                    Token(id) => {
                        self.connections.on_event(id as u64, net::readiness(event));
                        self.probes.on_event(id as u64, net::readiness(event));
                    }
                }
            }
        }
    }

    /// Runs one turn, and returns the time at which the next one is due.
    fn turn(&mut self, now: Instant) -> Instant {
        self.shared.metrics.begin_turn(now);
        self.metrics_page.take();
        self.advance_tls(now);
        let accept_due = self.accept(now);
        for id in self.connections.begin_turn(now) {
            self.connections.read(now, id, self.tls.as_deref());
            self.deliver(now, id);
        }
        let out = &mut TurnOutput { connections: &mut self.connections, now };
        while let Some((call, input)) = out.connections.next_input() {
            self.gate.on_input(call, input, &mut self.service, out);
        }
        let gate_due = self.gate.turn(&mut self.service, out);
        let service_due = self.service.turn(now, out);
        self.connections.end_turn(now);
        let probes_due = self.serve_probes(now);
        service_due
            .min(self.connections.next_turn())
            .min(gate_due)
            .min(probes_due)
            .min(accept_due)
            .min(self.exit_at)
    }

    /// Applies changes to the listener's certificates, and continues handshakes.
    fn advance_tls(&mut self, now: Instant) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        if let Some(change) = tls.advance(now) {
            self.connections.close_untrusted(now, change, tls);
        }
        self.connections.continue_handshakes(now, tls);
    }

    fn on_listener_event(&mut self, kind: ListenerKind) {
        if let Some(listener) = &mut self.listener {
            listener.on_event(kind);
        }
    }

    /// Accepts waiting connections, and returns the time at which to do so again even without an event.
    fn accept(&mut self, now: Instant) -> Instant {
        let Some(listener) = &mut self.listener else { return Instant::MAX };
        if self.connections.may_accept() {
            let tls = self.tls.as_deref();
            listener.accept(now, ListenerKind::Main, |id, socket| self.connections.add(now, id, socket, tls));
        }
        listener.accept(now, ListenerKind::Http, |id, socket| self.probes.add(now, id, socket));
        listener.next_turn()
    }

    /// Handles everything that a connection has received.
    fn deliver(&mut self, now: Instant, connection: u64) {
        while let Some(Some(event)) =
            self.connections.with_protocol(connection, |protocol| protocol.next_event(now))
        {
            match event {
                Event::Call(number, input) => {
                    let out = &mut TurnOutput { connections: &mut self.connections, now };
                    self.gate.on_input(CallKey { connection, number }, input, &mut self.service, out);
                }
                Event::Page(page) => {
                    let reply = self.render(page, now);
                    self.connections.with_protocol(connection, |protocol| protocol.send_page(reply));
                }
            }
        }
    }

    /// Serves the `--http` listener, and returns when that is due again.
    fn serve_probes(&mut self, now: Instant) -> Instant {
        let mut probes = std::mem::take(&mut self.probes);
        let due = probes.turn(now, |page| self.render(page, now));
        self.probes = probes;
        due
    }

    fn render(&self, page: Page, now: Instant) -> http1::Response {
        if page == Page::Health && self.service.is_corrupt(now) {
            return http1::Response::json(503, r#"{"health":"false","reason":"ALARM CORRUPT"}"#);
        }
        page.render(self.service.is_ready(now), || {
            self.metrics_page.get_or_init(|| self.metrics(now).into()).clone()
        })
    }

    /// Returns the `/metrics` page.
    fn metrics(&self, now: Instant) -> String {
        let listener = self.tls.as_deref().map(ListenerTls::expiries);
        let certificates = [
            ("client", self.credential.as_ref().map(|credential| credential.latest().expiry().at)),
            ("listener", listener.as_ref().map(|listener| listener.serving)),
            ("ca", listener.iter().flat_map(|listener| &listener.cas).map(|(_, at)| *at).min()),
        ];
        metrics::render(
            &self.shared.metrics,
            self.connections.metrics(),
            &self.service.metrics(now),
            &certificates,
        )
    }

    fn on_signals(&mut self, now: Instant) {
        for signal in self.signals.pending() {
            if self.listener.take().is_none() {
                self.exit_at = now;
                return;
            }
            let name = if signal == SIGINT { "SIGINT" } else { "SIGTERM" };
            log::info!("received {name}, shutting down (send it again to exit immediately)");
            self.exit_at = now + SHUTDOWN_TIMEOUT;
            self.shared.is_stopping.set(true);
            // GOAWAY goes first, so that a client does not reopen its streams on the same connection.
            self.connections.shut_down(now);
            let out = &mut TurnOutput { connections: &mut self.connections, now };
            self.gate.shut_down(out);
            self.service.shut_down(now, out);
        }
    }
}
