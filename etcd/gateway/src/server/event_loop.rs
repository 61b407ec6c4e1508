//! One event loop, with its connections and its service.
//!
//! One iteration of the loop is a *turn*. It reads once from each connection that has input, passes
//! the requests to the [`Service`], lets the service exchange messages with the cluster, and then
//! writes to each connection that has output. Requests and responses that are ready in the same
//! turn therefore share their system calls.

use std::cell::OnceCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_client::nonblocking::Registration;
use kvstore_core::time::{Clock, Instant};
use kvstore_net::{self as net, PassedConnection, Readiness, Socket};
use kvstore_process::Exposition;
use kvstore_tls::{Credential, generation};
use mio::{Events, Poll, Token};

use super::connections::Connections;
use super::loops::Loops;
use super::meter::Meter;
use super::protocol::{Event, Shared};
use super::{Check, Page, pages};
use crate::call::{CallKey, Input, Output};
use crate::service::{Service, ServiceConditions};

/// The first of the service's tokens. The tokens below it are connection ids, except for [`WAKER`].
const SERVICE_TOKENS: Token = Token(1 << 62);
/// The token with which other threads cause a turn.
pub(super) const WAKER: Token = Token(SERVICE_TOKENS.0 - 1);

/// What a thread needs to create its [`EventLoop`].
pub(super) struct Setup {
    /// The loop's index in `loops`.
    pub(super) index: usize,
    pub(super) loops: Arc<Loops>,
    pub(super) poll: Poll,
    /// The clock, which has the same origin in all loops.
    pub(super) clock: Clock,
    pub(super) shared: Shared,
}

impl Setup {
    /// Returns where the loop's service registers its connections to the nodes.
    pub(super) fn registration(&self) -> io::Result<Registration> {
        let registry = self.poll.registry().try_clone()?;
        let registry = match &self.loops.node {
            Some(node) => node.network(registry),
            None => Arc::new(registry),
        };
        Ok(Registration { registry, first_token: SERVICE_TOKENS })
    }
}

/// The conditions on which every loop must act, although only one may notice that they change.
#[derive(Clone, Copy, Default, PartialEq)]
struct Conditions {
    service: ServiceConditions,
    tls_generation: u64,
    is_over_budget: bool,
}

/// Serves the connections that have been assigned to it.
pub(super) struct EventLoop {
    index: usize,
    pub(super) loops: Arc<Loops>,
    pub(super) poll: Poll,
    pub(super) clock: Clock,
    events: Events,
    /// The time at which the next turn is due even without an event.
    next_turn: Instant,
    /// The conditions on which this loop has last acted.
    conditions: Conditions,
    pub(super) shared: Rc<Shared>,
    connections: Connections,
    /// The `/metrics` page of this turn. Callers need no login for it, so their requests share the
    /// work.
    metrics_page: OnceCell<Bytes>,
    service: Service,
    /// The time at which a shutdown stops waiting for calls.
    exit_at: Instant,
    is_removed: bool,
}

impl EventLoop {
    pub(super) fn new(setup: Setup, mut service: Service) -> Self {
        let Setup { index, loops, poll, clock, shared } = setup;
        let shared = Rc::new(shared);
        let meter = Meter::new(index, Arc::clone(&loops.readings));
        service.declare_gateway();
        Self {
            index,
            loops,
            poll,
            events: Events::with_capacity(1024),
            next_turn: Instant::ZERO,
            conditions: Conditions { tls_generation: generation(), ..Conditions::default() },
            connections: Connections::new(clock.now(), index, Rc::clone(&shared), meter),
            clock,
            shared,
            metrics_page: OnceCell::new(),
            service,
            exit_at: Instant::MAX,
            is_removed: false,
        }
    }

    /// Returns whether calls can succeed, and the member list has the local member's current name
    /// and URLs.
    pub(super) fn is_ready(&self) -> bool {
        !self.shared.is_starting.get()
            && self.service.is_ready(self.clock.now())
            && self.service.is_published()
    }

    /// Runs turns until the shutdown is complete.
    pub(super) fn run(mut self) -> io::Result<()> {
        loop {
            self.wait(Instant::MAX, |_, _| {})?;
            let now = self.clock.now();
            self.turn(now);
            if self.try_finish(now) {
                return Ok(());
            }
        }
    }

    /// Waits for events, but only until the next turn is due or until `latest`. Records them for
    /// the next turn, and also passes them to `observe`.
    pub(super) fn wait(
        &mut self,
        latest: Instant,
        mut observe: impl FnMut(Token, Readiness),
    ) -> io::Result<()> {
        let until = self.next_turn.min(latest);
        let timeout = (until < Instant::MAX).then(|| until.since(self.clock.now()));
        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                // Poll again without waiting. Input may have arrived while the process was
                // suspended, and must be handled before any timeout.
                return self.wait(Instant::ZERO, observe);
            }
            result => result?,
        }
        for event in &self.events {
            let (token, readiness) = (event.token(), net::readiness(event));
            observe(token, readiness);
            // The service and the connections ignore the tokens that they do not know.
            if token >= SERVICE_TOKENS {
                self.service.on_event(token, readiness);
            } else {
                self.connections.on_event(token.0 as u64, readiness);
            }
        }
        Ok(())
    }

    /// Closes the sessions of the service if a shutdown has ended all calls and connections, or has
    /// run out of time. Returns whether it has done so. No turn may follow then.
    pub(super) fn try_finish(&mut self, now: Instant) -> bool {
        let is_finished = now >= self.exit_at
            || self.shared.is_stopping.get()
                && self.connections.is_empty()
                && self.service.is_idle();
        if is_finished {
            self.service.close(now);
        }
        is_finished
    }

    /// Runs one turn.
    pub(super) fn turn(&mut self, now: Instant) {
        self.connections.now = now;
        self.shared.metrics.begin_turn(now);
        self.metrics_page.take();
        if let (Some(node), Some(passed)) = (&self.loops.node, &self.shared.node_connections) {
            passed.is_node_running.update(|was_running| was_running || node.is_running());
            self.service.set_relaying(node.is_relaying());
        }
        self.take_orders(now);
        let tls_generation = generation();
        if self.conditions.tls_generation != tls_generation {
            self.connections.close_untrusted();
        }
        self.connections.continue_handshakes();
        for id in self.connections.begin_turn() {
            self.connections.read(id);
            self.deliver(now, id);
            self.pass_to_node(id);
        }
        while let Some((call, input)) = self.connections.next_input() {
            self.pass_input(now, call, input);
        }
        let service_due = self.service.turn(now, &mut self.connections);
        for (connection, caller) in self.service.take_authenticated() {
            // Ignore the error for a connection beyond its user's share. The connection can then
            // still be closed to make space for a new one, and its next call is rejected.
            _ = self.connections.mark_busy(connection, caller);
        }
        self.connections.end_turn();
        let service = self.service.conditions(now);
        if self.shared.is_starting.get() && service.has_started {
            self.shared.is_starting.set(false);
            self.connections.schedule_all();
        }
        self.loops.report(self.index, self.connections.occupancy());
        let is_over_budget = self.connections.is_over_budget();
        let conditions = Conditions { service, tls_generation, is_over_budget };
        if std::mem::replace(&mut self.conditions, conditions) != conditions {
            self.loops.wake_others(self.index);
        }
        self.next_turn = service_due.min(self.connections.next_turn()).min(self.exit_at);
        self.measure_load(now);
    }

    /// Counts the calls of this turn for `kv_client top`, and reports the load if a node has asked.
    fn measure_load(&mut self, now: Instant) {
        let meter = &mut self.connections.meter;
        let has_reported = meter.report(now, &mut self.service);
        if has_reported {
            self.loops.wake_others(self.index);
        }
        if meter.end_turn(now, &self.service) || has_reported {
            self.next_turn = now;
        }
    }

    /// Adds the connections that have been assigned to this loop, and starts this loop's shutdown
    /// if the gateway is shutting down.
    fn take_orders(&mut self, now: Instant) {
        // Read the shutdown state before taking the assigned connections. No connection is assigned
        // after a shutdown has begun, so this order misses none.
        let shutdown = self.loops.shutdown();
        let assigned = self.loops.take_assigned(self.index);
        let has_new = !assigned.is_empty();
        for connection in assigned {
            if let Err(error) = self.connections.add(connection, self.poll.registry()) {
                log::debug!("cannot register a connection: {error}");
            }
        }
        // Report the occupancy now. Adding these connections may have closed idle ones, and the
        // next new connection must not be assigned here to replace one that is already closed.
        if has_new {
            self.loops.report(self.index, self.connections.occupancy());
        }
        self.exit_at = shutdown.exit_at;
        if shutdown.is_removed && !std::mem::replace(&mut self.is_removed, true) {
            self.service.on_member_removed(now, &mut self.connections);
        }
        if self.exit_at < Instant::MAX && !self.shared.is_stopping.replace(true) {
            // GOAWAY goes first, so that a client does not reopen its streams on the same
            // connection.
            self.connections.shut_down();
            self.service.shut_down(now, &mut self.connections);
        }
    }

    /// Handles everything that a connection has received.
    fn deliver(&mut self, now: Instant, connection: u64) {
        while let Some(Some(event)) =
            self.connections.with_protocol(connection, |protocol| protocol.next_event(now))
        {
            match event {
                Event::Call(number, input) => {
                    self.pass_input(now, CallKey { connection, number }, input);
                }
                Event::Page(page) => self.connections.send_page(connection, self.render(page, now)),
            }
        }
    }

    /// Passes one input of a call to the service. Only the call of an authenticated caller protects
    /// its connection from being closed for a new one.
    fn pass_input(&mut self, now: Instant, call: CallKey, mut input: Input) {
        let Self { service, connections, shared, .. } = self;
        if let Input::Opened(head) = &mut input {
            head.address = connections.get(call.connection).and_then(|connection| connection.peer);
            if !service.identify(now, call, head) {
                connections.with_protocol(call.connection, |protocol| protocol.exempt(call.number));
            } else if let Err(status) = connections.mark_busy(call.connection, head.caller) {
                return connections.finish(call, Err(status));
            }
        }
        connections.meter.on_input(call, &input, service);
        match input {
            // A health check reveals nothing, and a login fails while authentication is off.
            Input::Opened(head)
                if !head.method.is_public()
                    && let Some(connection) = connections.get(call.connection)
                    && let owner = connection.stream.socket().untrusted_owner()
                    && (owner.is_some() || shared.trusts_no_caller) =>
            {
                service.on_untrusted_call(now, call, head, owner, connections);
            }
            input => service.on_input(now, call, input, connections),
        }
    }

    /// Passes a connection to the node in this process, if it is one that the node must serve.
    fn pass_to_node(&mut self, id: u64) {
        let Some(node) = &self.loops.node else { return };
        let Some(node_connections) = &self.shared.node_connections else { return };
        let Some(connection) = self.connections.take_for_node(id) else { return };
        let slot = Box::new(node_connections.take_slot(connection.account()));
        match connection.stream.map_socket(|socket| socket.deregister(self.poll.registry())) {
            Ok(stream) => node.adopt(PassedConnection { stream, slot }),
            Err(error) => log::debug!("cannot pass connection {id} to the node: {error}"),
        }
    }

    /// Returns the response to a request for `page`.
    pub(super) fn render(&self, page: Page, now: Instant) -> kvstore_http::Response {
        if let Some(node) = &self.loops.node
            && let Some(reason) = node.restart_reason()
            && page.is_probe()
        {
            return pages::unhealthy(reason);
        }
        page.render(
            |check| self.passes(check, now),
            || self.metrics_page.get_or_init(|| self.metrics(now).into()).clone(),
        )
    }

    fn passes(&self, check: Check, now: Instant) -> bool {
        match check {
            Check::Running => true,
            Check::SerializableRead => self.is_ready() || self.service.serves_local_reads(),
            // Report "not ready" while the node only relays calls to another node. It has no vote
            // then, so a rolling restart must not go on to the next node.
            Check::LinearizableRead => {
                self.is_ready() && !self.loops.node.as_ref().is_some_and(|node| node.is_relaying())
            }
            Check::DataCorruption => !self.service.is_corrupt(now),
            Check::NonLearner => self.service.is_learner() == Some(false),
        }
    }

    /// Returns the `/metrics` page.
    fn metrics(&self, now: Instant) -> String {
        let expiry =
            |credential: &Option<Credential>| Some(credential.as_ref()?.first_to_expire()?.expires);
        let certificates = [
            ("client", expiry(&self.shared.client_tls)),
            ("listener", expiry(&self.shared.tls)),
            ("ca", self.shared.tls.iter().flat_map(Credential::cas).map(|ca| ca.expires).min()),
        ];
        let mut page = Exposition::new("");
        page.family("gauge", "kv_gateway_build_info", "The version of the gateway.");
        page.sample_of("version", env!("CARGO_PKG_VERSION"), 1);
        let help = "When the first certificate of each kind expires, in seconds since 1970.";
        page.family("gauge", "kv_gateway_certificate_expiry_timestamp_seconds", help);
        for (kind, expiry) in certificates {
            let expiry = expiry.map_or("+Inf".to_owned(), |at| at.to_string());
            page.sample_of("certificate", kind, expiry);
        }
        self.connections.write_metrics(&mut page);
        self.service.write_metrics(now, &mut page);
        self.shared.metrics.write(&mut page);
        if let Some(node) = &self.loops.node {
            node.write_metrics(&mut page);
        }
        page.finish()
    }
}
