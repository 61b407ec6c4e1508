//! Runs many benchmark clients on one thread. Each is a [`Driver`], like the one inside every
//! blocking client, so the benchmark sees a failover as real users do.
//!
//! The benchmark may share a machine with the nodes it measures, so requests must be cheap. In each
//! turn of the loop, a connection's responses are read together, and its requests are written
//! together.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvstore_cli::print_error;
use kvstore_client::nonblocking::{CallId, Completion, Driver, Registration, TOKENS_PER_DRIVER};
use kvstore_client::unstable::dispatcher::Dispatcher;
use kvstore_client::{Error, Options};
use kvstore_core::time::{Clock, Duration, Instant};
use kvstore_core::types::NodeId;
use mio::{Registry, Token};

use super::arguments::BenchArguments;
use super::measurements::Measurements;
use super::pace::{Pace, StopCondition};
use super::poll::SocketPoll;
use super::workload::{Task, TaskKind, Workload};
use super::{MAX_FAILED_TIMEOUTS, report};

/// The maximum number of concurrent dials for idle connections, because a listener's accept queue
/// is short.
const MAX_CONCURRENT_DIALS: usize = 256;
/// How long to wait for the nodes to close the benchmark's sessions.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// One client, with its own connections.
struct BenchClient {
    driver: Driver,
    requests: BTreeMap<CallId, InFlightRequest>,
    /// When `driver` needs its next turn.
    due: Instant,
    /// Whether the client is in `Clients::ready`.
    is_ready: bool,
}

/// A request in flight.
struct InFlightRequest {
    task: Task,
    /// When the request was scheduled to be sent. Its latency is measured from this time.
    intended: Instant,
}

/// A phase of the benchmark.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Phase {
    /// Sends the workload's requests, and prints no progress.
    WarmUp,
    /// Puts the keys in order.
    Fill,
    /// Sends the workload's requests, at the `--rate` if there is one.
    Measure,
}

/// The benchmark's clients, and the event loop that drives them.
///
/// Invariants: `free` holds the index of each client that sends requests, once for every further
/// request that the client may have in flight. `next_due` is no later than any client's `due`.
pub(super) struct Clients<'a> {
    arguments: &'a BenchArguments,
    workload: Workload,
    /// Set to `true` to stop sending new requests.
    is_over: &'a AtomicBool,
    socket_poll: SocketPoll,
    registry: Arc<Registry>,
    clock: Clock,
    options: &'a Options,
    /// The number of clients that send requests.
    working: usize,
    /// The number of requests in flight per working client.
    pipeline: usize,
    /// The working clients, followed by one client for each idle connection.
    clients: Vec<BenchClient>,
    free: VecDeque<usize>,
    /// The clients that have a poll event, an expired timer or a new request, and so need a turn.
    ready: Vec<usize>,
    next_due: Instant,
    /// The requests that finished in this turn of the loop.
    finished: Vec<(InFlightRequest, Result<Completion, Error>)>,
    /// The most recently reported leader.
    leader: Option<NodeId>,
}

impl<'a> Clients<'a> {
    /// Creates the clients. Each starts at a different endpoint, which spreads reads over all of
    /// the given nodes.
    pub(super) fn new(
        arguments: &'a BenchArguments,
        options: &'a Options,
        is_over: &'a AtomicBool,
    ) -> io::Result<Self> {
        let working = arguments.clients as usize;
        let pipeline = arguments.pipeline as usize;
        let socket_poll = SocketPoll::new()?;
        let mut this = Self {
            registry: Arc::new(socket_poll.registry().try_clone()?),
            socket_poll,
            clock: Clock::start(),
            options,
            arguments,
            workload: Workload::new(arguments.op, &arguments.data, rand::random()),
            is_over,
            working,
            pipeline,
            clients: Vec::new(),
            free: (0..working * pipeline).map(|request| request / pipeline).collect(),
            ready: Vec::new(),
            next_due: Instant::MAX,
            finished: Vec::new(),
            leader: None,
        };
        for client in 0..working {
            let mut endpoints = options.endpoints.clone();
            endpoints.rotate_left(client % options.endpoints.len());
            this.add(&endpoints);
        }
        Ok(this)
    }

    /// Adds a client, and returns its index.
    fn add(&mut self, endpoints: &[String]) -> usize {
        let index = self.clients.len();
        let first_token = Token(index * TOKENS_PER_DRIVER);
        let registration = Registration { registry: self.registry.clone(), first_token };
        let mut dispatcher = Dispatcher::new(endpoints, rand::random());
        if let Some((name, password)) = self.options.user.clone() {
            dispatcher.set_user(name, password, rand::random());
        }
        let driver = Driver::new(dispatcher, self.options.tls.clone(), registration);
        let client =
            BenchClient { driver, requests: BTreeMap::new(), due: Instant::MAX, is_ready: false };
        self.clients.push(client);
        index
    }

    /// Restricts all clients to the cluster that the first one has connected to. They start at
    /// different nodes, and could otherwise measure different clusters.
    pub(super) fn use_one_cluster(&mut self) {
        let (first, others) = self.clients.split_first_mut().expect("there is at least one client");
        for other in others {
            if let Some(cluster) = first.driver.dispatcher.cluster_and_address() {
                other.driver.dispatcher.use_cluster(&cluster);
            }
        }
    }

    /// Runs one phase until its last request has finished.
    pub(super) fn run(&mut self, phase: Phase, until: StopCondition) -> io::Result<Measurements> {
        let began = self.clock.now();
        let rate = if phase == Phase::Measure { self.arguments.rate } else { None };
        let mut pace = Pace::new(began, rate, until);
        let mut measurements = Measurements::new(began);
        let interval = Duration::from_millis(self.arguments.interval_ms);
        let mut next_interval = began + interval;
        loop {
            let now = self.clock.now();
            self.report_finished(now, &mut measurements);
            let next_request = self.send_what_is_due(now, phase, &mut pace);
            self.drive_ready(now);
            // Extend the final interval a little, so that it includes the responses to the last
            // requests.
            let grace = if next_request.is_none() { interval / 10 } else { Duration::ZERO };
            if next_interval + grace <= now {
                self.end_interval(now, phase, &mut measurements);
                next_interval += interval;
            }
            let all_are_free = self.free.len() == self.working * self.pipeline;
            if next_request.is_none() && all_are_free && self.finished.is_empty() {
                measurements.on_end(now);
                measurements.unsent = pace.unsent();
                if measurements.interval_has_responses() {
                    self.end_interval(now, phase, &mut measurements);
                }
                return Ok(measurements);
            }
            let next_request = if self.free.is_empty() { None } else { next_request };
            self.turn(next_interval + grace, next_request)?;
        }
    }

    /// Prints a progress line, and stops the benchmark if the cluster seems to be down.
    fn end_interval(&self, now: Instant, phase: Phase, measurements: &mut Measurements) {
        let interval = measurements.end_interval(now);
        if phase != Phase::WarmUp {
            report::progress(interval, self.leader);
        }
        let outage = measurements.outage;
        if outage >= self.options.timeout * MAX_FAILED_TIMEOUTS
            && !self.is_over.swap(true, Ordering::Relaxed)
        {
            print_error(format_args!(
                "no request has succeeded for {outage:.0?}: stopping the benchmark"
            ));
        }
    }

    /// Opens `count` idle connections, spread over the endpoints, and returns how many the nodes
    /// accepted.
    pub(super) fn open_idle(&mut self, count: usize) -> io::Result<usize> {
        let endpoints = &self.options.endpoints;
        let deadline = self.clock.now() + self.options.timeout;
        for first in (0..count).step_by(MAX_CONCURRENT_DIALS) {
            let begun = self.clients.len();
            let now = self.clock.now();
            for number in first..count.min(first + MAX_CONCURRENT_DIALS) {
                let index = self.add(std::slice::from_ref(&endpoints[number % endpoints.len()]));
                self.clients[index].driver.dispatcher.connect(now);
                self.clients[index].mark_ready(index, &mut self.ready);
            }
            self.drive_ready(now);
            while self.clock.now() < deadline
                && self.dispatchers(begun).any(Dispatcher::has_background_work)
            {
                self.turn(deadline, None)?;
            }
        }
        Ok(self.idle())
    }

    /// Returns the number of open idle connections.
    pub(super) fn idle(&self) -> usize {
        self.dispatchers(self.working).filter(|dispatcher| dispatcher.is_connected()).count()
    }

    /// Returns the dispatchers of the clients from index `first` on.
    fn dispatchers(&self, first: usize) -> impl Iterator<Item = &Dispatcher> {
        self.clients[first..].iter().map(|client| &client.driver.dispatcher)
    }

    /// Closes every session that is safe to close, and waits up to one second for the responses.
    pub(super) fn close_sessions(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        for client in &mut self.clients {
            client.driver.close_sessions(now);
        }
        let until = now + CLOSE_TIMEOUT;
        while self.clock.now() < until
            && self.dispatchers(0).any(Dispatcher::has_unanswered_requests)
        {
            self.turn(until, None)?;
        }
        Ok(())
    }

    /// Closes the connections, and returns the numbers of the keys that the clients wrote.
    pub(super) fn into_written_keys(self) -> Vec<u64> {
        self.workload.written.into_iter().collect()
    }

    /// Runs one turn of the loop: waits for socket events or a timer, and drives the clients that
    /// they concern.
    fn turn(&mut self, until: Instant, next_request: Option<Instant>) -> io::Result<()> {
        let now = self.clock.now();
        let until = if self.finished.is_empty() { until.min(self.next_due) } else { now };
        let exactly = next_request.map(|due| due.since(now));
        for event in self.socket_poll.wait(until.since(now), exactly)? {
            let index = event.token().0 / TOKENS_PER_DRIVER;
            self.clients[index].driver.on_event(event);
            self.clients[index].mark_ready(index, &mut self.ready);
        }
        let now = self.clock.now();
        if self.next_due <= now {
            self.next_due = Instant::MAX;
            for (index, client) in self.clients.iter_mut().enumerate() {
                if client.due <= now {
                    client.mark_ready(index, &mut self.ready);
                } else {
                    self.next_due = self.next_due.min(client.due);
                }
            }
        }
        self.drive_ready(now);
        Ok(())
    }

    /// Starts the requests that are due, as far as the clients have capacity. Returns when the next
    /// request is due, or `None` if the run has no more requests.
    fn send_what_is_due(&mut self, now: Instant, phase: Phase, pace: &mut Pace) -> Option<Instant> {
        if self.is_over.load(Ordering::Relaxed) {
            pace.stop(now);
        }
        loop {
            let due = pace.due(now)?;
            if now < due || self.free.is_empty() {
                return Some(due);
            }
            let index = self.free.pop_front().expect("a client has capacity");
            let number = pace.take();
            let task =
                if phase == Phase::Fill { self.workload.put(number) } else { self.workload.next() };
            let client = &mut self.clients[index];
            let dispatcher = &mut client.driver.dispatcher;
            let deadline = now + self.options.timeout;
            let call = match &task.call {
                TaskKind::Write(operation) => {
                    dispatcher.begin_write(now, deadline, operation.clone(), None)
                }
                TaskKind::Read(body) => dispatcher.begin(now, deadline, body.clone()),
            };
            client.requests.insert(call, InFlightRequest { task, intended: due });
            client.mark_ready(index, &mut self.ready);
        }
    }

    fn report_finished(&mut self, now: Instant, measurements: &mut Measurements) {
        for (InFlightRequest { task, intended }, result) in self.finished.drain(..) {
            match result {
                Ok(response) => {
                    let outcome = self.workload.on_response(task, response.value);
                    measurements.on_response(now, now.since(intended), outcome, response.attempts);
                }
                Err(error) => measurements.on_error(error),
            }
        }
    }

    /// Gives each ready client a turn, and collects the requests that finish.
    fn drive_ready(&mut self, now: Instant) {
        for index in self.ready.drain(..) {
            let client = &mut self.clients[index];
            client.is_ready = false;
            client.due = client.driver.turn(now);
            self.next_due = self.next_due.min(client.due);
            while let Some((call, result)) = client.driver.next_finished() {
                let request =
                    client.requests.remove(&call).expect("every call belongs to a request");
                self.leader = client.driver.dispatcher.leader().or(self.leader);
                self.finished.push((request, result));
                self.free.push_back(index);
            }
        }
    }
}

impl BenchClient {
    /// Adds this client, which has the given index, to `ready` unless it is there already.
    fn mark_ready(&mut self, index: usize, ready: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.is_ready, true) {
            ready.push(index);
        }
    }
}
