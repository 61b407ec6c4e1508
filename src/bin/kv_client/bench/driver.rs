//! Runs many benchmark clients on one thread, with a poll loop around the same [`Session`] that every client
//! uses.
//!
//! The benchmark may share a machine with the nodes it measures, so requests must be cheap. In each turn of
//! the loop, a connection's responses are read together, and its requests are written together. [`Session`]
//! handles redirects, timeouts and lost connections, so the benchmark sees a failover as real users do.
//!
//! A *lane* is a session with at most one request in flight. A client is a group of lanes that share
//! connections. A request that was queued on a broken connection counts as sent.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use kvstore::client::connection::ServerFrame;
use kvstore::client::session::LastError;
use kvstore::client::{Action, Completion, Error, LinkId, Options, Session};
use kvstore::time::{Clock, Duration, Instant};
use kvstore::types::{ClusterId, NodeId};
use kvstore::wire::client::{Request, Response};
use kvstore::wire::hello::ServerHello;

use super::connection::{BenchConnection, Numbering};
use super::measurements::{Interval, Measurements};
use super::pace::Pace;
use super::sockets::{ConnectionPool, SocketPoll};
use super::workload::{Task, TaskKind, Workload};

/// The placeholder client index of the idle connections that `--idle` opens, which belong to no client.
const NO_CLIENT: usize = usize::MAX;
/// The maximum number of concurrent dials for idle connections, because a listener's accept queue is short.
const MAX_CONCURRENT_DIALS: usize = 256;
/// The pause before retrying a dial that could not be started.
const DIAL_PAUSE: Duration = Duration::from_millis(10);
/// How long to wait for the nodes to close the benchmark's sessions.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A session that has at most one request in flight.
#[derive(Debug)]
struct Lane {
    session: Session,
    client: usize,
    /// Maps each link id (the session's name for a connection) to that connection's slot in the pool.
    links: Vec<(LinkId, usize)>,
    /// The request in flight, or `None` if the lane is free.
    task: Option<InFlightRequest>,
}

/// A request in flight.
#[derive(Debug)]
struct InFlightRequest {
    task: Task,
    /// When the request was scheduled to be sent. Its latency is measured from this time.
    intended: Instant,
}

/// The source of one run's requests, and the destination of its results.
pub(super) struct Load<'a> {
    pub(super) workload: &'a mut Workload,
    /// Generates the next request.
    pub(super) next: &'a mut dyn FnMut(&mut Workload) -> Task,
    pub(super) pace: &'a mut Pace,
    pub(super) measurements: &'a mut Measurements,
    /// Set to `true` to stop sending new requests.
    pub(super) is_over: &'a AtomicBool,
    pub(super) interval: Duration,
    /// Called after each progress interval, with its measurements and the current leader if known.
    pub(super) on_interval: &'a mut dyn FnMut(&Interval, Option<NodeId>),
}

/// The number of clients, and the number of requests in flight per client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Concurrency {
    pub(super) clients: usize,
    pub(super) pipeline: usize,
}

/// The event loop that drives all benchmark clients. A lane is a session with at most one request in flight.
///
/// Invariants: lane `l` of client `c` has index `c * pipeline + l`. A lane is in `free` exactly when it has
/// no request in flight. `due[lane]` is when its session must be polled for actions again, and `next_due` is
/// no later than any element of `due`.
pub(super) struct Driver {
    socket_poll: SocketPoll,
    clock: Clock,
    lanes: Vec<Lane>,
    numbering: Numbering,
    free: VecDeque<usize>,
    due: Vec<Instant>,
    next_due: Instant,
    connections: ConnectionPool,
    /// The total number of responses received.
    responses: usize,
    /// The requests that finished in this turn of the loop.
    finished: Vec<(InFlightRequest, Result<Completion, Error>)>,
    timeout: Duration,
    /// The most recently reported leader.
    leader: Option<NodeId>,
    /// The cluster id in the first server hello that had one. Connections to any other cluster are closed, so
    /// that clients that start at different nodes all measure the same cluster.
    cluster: Option<ClusterId>,
}

impl Driver {
    /// Creates the clients. Each starts at a different endpoint, which spreads reads over all of the given
    /// nodes.
    pub(super) fn new(options: &Options, size: Concurrency, seed: u64) -> io::Result<Self> {
        let Options { endpoints, timeout, tls } = options;
        let lane = |number: usize| {
            let client = number / size.pipeline;
            let mut endpoints = endpoints.to_vec();
            let first = client % endpoints.len();
            endpoints.rotate_left(first);
            let session = Session::new(&endpoints, seed.wrapping_add(number as u64));
            Lane { session, client, links: Vec::new(), task: None }
        };
        let mut connections = ConnectionPool::new(tls.clone());
        connections.look_up(endpoints);
        let lanes: Vec<Lane> = (0..size.clients * size.pipeline).map(lane).collect();
        Ok(Self {
            socket_poll: SocketPoll::new()?,
            clock: Clock::start(),
            free: (0..lanes.len()).collect(),
            due: vec![Instant::MAX; lanes.len()],
            next_due: Instant::MAX,
            lanes,
            numbering: Numbering { lanes: size.pipeline as u64 },
            connections,
            responses: 0,
            finished: Vec::new(),
            timeout: *timeout,
            leader: None,
            cluster: None,
        })
    }

    pub(super) fn now(&mut self) -> Instant {
        self.clock.now()
    }

    /// Runs `load` until its last request has finished.
    pub(super) fn run(&mut self, load: &mut Load<'_>) -> io::Result<()> {
        let mut next_interval = self.clock.now() + load.interval;
        loop {
            let now = self.clock.now();
            self.wake_lanes(now);
            self.report_finished(now, load);
            let next_request = self.send_what_is_due(now, load);
            self.flush(now);
            // Extend the final interval a little, so that it includes the responses to the last requests.
            let grace = if next_request.is_none() { load.interval / 10 } else { Duration::ZERO };
            if next_interval + grace <= now {
                (load.on_interval)(load.measurements.end_interval(now), self.leader);
                next_interval += load.interval;
            }
            let all_are_free = self.free.len() == self.lanes.len();
            if next_request.is_none() && all_are_free && self.finished.is_empty() {
                load.measurements.on_end(now);
                if load.measurements.interval_has_responses() {
                    (load.on_interval)(load.measurements.end_interval(now), self.leader);
                }
                return Ok(());
            }
            let next_request = next_request.filter(|_| !self.free.is_empty());
            self.turn(next_interval + grace, next_request)?;
        }
    }

    /// Opens `count` idle connections, spread over `endpoints`, and returns how many the nodes accepted.
    pub(super) fn open_idle(&mut self, endpoints: &[String], count: usize) -> io::Result<usize> {
        let until = self.clock.now() + self.timeout;
        let mut dialled = 0;
        loop {
            let now = self.clock.now();
            while dialled < count && self.connections.unwelcome < MAX_CONCURRENT_DIALS {
                // Idle connections belong to no client, so responses on them are ignored.
                let address = &endpoints[dialled % endpoints.len()];
                if self.connections.dial(self.socket_poll.registry(), address, NO_CLIENT, now).is_err() {
                    // The host name is still being resolved, or the process is out of file descriptors.
                    break;
                }
                dialled += 1;
            }
            if until <= now || dialled == count && self.connections.unwelcome == 0 {
                return Ok(self.idle());
            }
            self.turn(until.min(now + DIAL_PAUSE), None)?;
        }
    }

    /// Returns the number of open idle connections.
    pub(super) fn idle(&self) -> usize {
        let is_idle = |connection: &BenchConnection| {
            connection.client == NO_CLIENT && connection.server_hello.is_some()
        };
        self.connections.slots.iter().filter(|(_, connection)| is_idle(connection)).count()
    }

    /// Closes every session that is safe to close, and waits up to one second for the responses. Otherwise
    /// the cluster would keep the benchmark's sessions for ten minutes.
    pub(super) fn close_sessions(&mut self) -> io::Result<()> {
        let now = self.clock.now();
        let mut said = 0;
        for lane in 0..self.lanes.len() {
            if let Some((link, request)) = self.lanes[lane].session.close_request() {
                self.send(lane, link, request);
                said += 1;
            }
        }
        let until = now + CLOSE_TIMEOUT;
        let expected = self.responses + said;
        while self.responses < expected && self.clock.now() < until {
            let now = self.clock.now();
            self.flush(now);
            self.turn(until, None)?;
        }
        Ok(())
    }

    /// Runs one turn of the loop: waits for socket events or a timer, and handles the events.
    fn turn(&mut self, until: Instant, next_request: Option<Instant>) -> io::Result<()> {
        let now = self.clock.now();
        let until = until.min(self.next_due);
        let exactly = next_request.map(|due| due.since(now));
        self.socket_poll.wait(until.since(now), exactly, &mut self.connections.slots)?;
        let now = self.clock.now();
        let mut ready = std::mem::take(&mut self.socket_poll.ready);
        ready.drain(..).for_each(|slot| self.on_event(slot, now));
        self.socket_poll.ready = ready;
        Ok(())
    }

    /// Starts the requests that are due, one on each free lane (idle session). Returns when the next request
    /// is due, or `None` if the run has no more requests.
    fn send_what_is_due(&mut self, now: Instant, load: &mut Load<'_>) -> Option<Instant> {
        if load.is_over.load(Ordering::Relaxed) {
            load.pace.stop(now);
        }
        loop {
            let due = load.pace.due(now)?;
            if now < due || self.free.is_empty() {
                return Some(due);
            }
            let lane = self.free.pop_front().expect("a lane is free");
            load.pace.take();
            let task = (load.next)(load.workload);
            let session = &mut self.lanes[lane].session;
            let deadline = now + self.timeout;
            match &task.call {
                TaskKind::Write(operation) => session.begin_write(now, deadline, operation.clone(), None),
                TaskKind::Read(body) => session.begin(now, deadline, body.clone()),
            }
            self.lanes[lane].task = Some(InFlightRequest { task, intended: due });
            self.drive(lane, now);
        }
    }

    fn report_finished(&mut self, now: Instant, load: &mut Load<'_>) {
        for (InFlightRequest { task, intended }, result) in self.finished.drain(..) {
            match result {
                Ok(response) => {
                    if matches!(task.call, TaskKind::Write(_)) {
                        self.leader = Some(response.node);
                    }
                    let outcome = load.workload.on_response(task, response.value);
                    load.measurements.on_response(now, now.since(intended), outcome, response.attempts);
                }
                Err(error) => load.measurements.on_error(error),
            }
        }
    }

    /// Performs the actions (dial, send, close) that the session of `lane` asks for, until the session has to
    /// wait.
    fn drive(&mut self, lane: usize, now: Instant) {
        loop {
            match self.lanes[lane].session.pull(now) {
                Action::Dial { link, address } => self.dial(lane, link, &address, now),
                Action::Send { link, request } => self.send(lane, link, request),
                Action::Close { link } => {
                    if let Some(slot) = self.lanes[lane].slot(link) {
                        self.lose(slot, now, &"closed by the client".into());
                    }
                }
                Action::Finished(result) => {
                    let begun = self.lanes[lane].task.take().expect("a lane that finishes has a task");
                    self.finished.push((begun, result));
                    self.free.push_back(lane);
                }
                Action::Wait { until } => return self.wake_at(lane, until),
            }
        }
    }

    /// Handles a session's request to dial `address`. Reuses the connection that another session of the same
    /// client has to that address, or else opens a new one.
    fn dial(&mut self, lane: usize, link: LinkId, address: &str, now: Instant) {
        let client = self.lanes[lane].client;
        let pipeline = self.numbering.lanes as usize;
        let siblings = &self.lanes[client * pipeline..(client + 1) * pipeline];
        let mut slots = siblings.iter().flat_map(|lane| &lane.links).map(|(_, slot)| *slot);
        let shared = slots.find(|slot| self.connections.slots[*slot].address == address);
        let dialled = shared
            .map_or_else(|| self.connections.dial(self.socket_poll.registry(), address, client, now), Ok);
        let slot = match dialled {
            Ok(slot) => slot,
            Err(error) => return self.lanes[lane].session.on_lost(now, link, &error),
        };
        let connection = &mut self.connections.slots[slot];
        connection.links.push((lane, link));
        self.lanes[lane].links.push((link, slot));
        if let Some(server_hello) = &connection.server_hello {
            self.lanes[lane].session.on_connected(now, link, server_hello);
        }
    }

    fn send(&mut self, lane: usize, link: LinkId, mut request: Request) {
        let Some(slot) = self.lanes[lane].slot(link) else { return };
        let place = lane % self.numbering.lanes as usize;
        request.id = self.numbering.join(place, request.id);
        if self.connections.slots[slot].queue(&request) {
            self.connections.unsent.push(slot);
        }
    }

    fn flush(&mut self, now: Instant) {
        while let Some(slot) = self.connections.unsent.pop() {
            if let Err(error) = self.connections.slots[slot].flush(now) {
                self.lose(slot, now, &(&error).into());
            }
        }
    }

    /// Removes a connection, and reports the loss to every session that used it.
    fn lose(&mut self, slot: usize, now: Instant, why: &LastError) {
        for (lane, link) in self.connections.remove(slot).links {
            self.lanes[lane].links.retain(|(own, _)| *own != link);
            self.lanes[lane].session.on_lost(now, link, why.clone());
            self.wake_at(lane, now);
        }
    }

    fn wake_at(&mut self, lane: usize, at: Instant) {
        self.due[lane] = at;
        self.next_due = self.next_due.min(at);
    }

    /// Drives the sessions whose timers have expired.
    fn wake_lanes(&mut self, now: Instant) {
        if now < self.next_due {
            return;
        }
        for lane in 0..self.lanes.len() {
            if now < self.due[lane] {
                continue;
            }
            let Lane { session, links, .. } = &mut self.lanes[lane];
            for (link, slot) in links.iter() {
                session.on_progress(self.connections.slots[*slot].moved, *link);
            }
            self.drive(lane, now);
        }
        self.next_due = self.due.iter().copied().min().unwrap_or(Instant::MAX);
    }

    fn on_event(&mut self, slot: usize, now: Instant) {
        let Some(connection) = self.connections.slots.get_mut(slot) else { return };
        let mut arrivals = std::mem::take(&mut self.connections.arrivals);
        let outcome = connection
            .flush(now)
            .and_then(|()| connection.read(&mut self.connections.buffer, now, &mut arrivals));
        for arrival in arrivals.drain(..) {
            match arrival {
                ServerFrame::ServerHello(server_hello) => self.on_server_hello(slot, now, server_hello),
                ServerFrame::Response(response) => self.on_response(slot, now, response),
            }
        }
        self.connections.arrivals = arrivals;
        if let Err(error) = outcome
            && self.connections.slots.contains(slot)
        {
            self.lose(slot, now, &(&error).into());
        }
    }

    fn on_server_hello(&mut self, slot: usize, now: Instant, server_hello: ServerHello) {
        let Some(connection) = self.connections.slots.get_mut(slot) else { return };
        if server_hello.cluster.is_some_and(|cluster| cluster != *self.cluster.get_or_insert(cluster)) {
            return self.lose(slot, now, &"belongs to another cluster".into());
        }
        self.leader = server_hello.leader.or(self.leader);
        for (lane, link) in &connection.links {
            self.lanes[*lane].session.on_connected(now, *link, &server_hello);
        }
        let waiting: Vec<usize> = connection.links.iter().map(|(lane, _)| *lane).collect();
        self.connections.unwelcome -= usize::from(connection.server_hello.replace(server_hello).is_none());
        waiting.into_iter().for_each(|lane| self.drive(lane, now));
    }

    fn on_response(&mut self, slot: usize, now: Instant, mut response: Response) {
        let Some(connection) = self.connections.slots.get(slot) else { return };
        if connection.client == NO_CLIENT {
            return;
        }
        let (place, id) = self.numbering.split(response.id);
        response.id = id;
        let lane = connection.client * self.numbering.lanes as usize + place;
        let Lane { session, links, .. } = &mut self.lanes[lane];
        let Some((link, _)) = links.iter().find(|(_, own)| *own == slot) else { return };
        session.on_response(now, *link, response);
        self.responses += 1;
        self.drive(lane, now);
    }
}

impl Lane {
    fn slot(&self, link: LinkId) -> Option<usize> {
        self.links.iter().find(|(own, _)| *own == link).map(|(_, slot)| *slot)
    }
}
