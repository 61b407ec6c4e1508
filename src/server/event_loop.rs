//! The event loop: one thread, one poll and the clock.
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

pub(super) mod housekeeping;

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, SyncSender};

use kvstore_core::time::{Clock, Duration, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::{self as net, ConnectionId, ListenerKind, Resolver};
use log::warn;
use mio::event::Event;
use mio::{Events, Poll, Token};

use self::housekeeping::Housekeeping;
use super::control::{Control, Stop};
use super::ending::{Ending, RollbackPolicy, RunError};
use super::metrics::Activity;
use super::node::Node;
use crate::verdict::{Exit, Facts, State};

/// The poll token with which background threads wake the event loop. No connection or listener uses
/// this value.
pub(super) const WAKER: Token = Token(usize::MAX - 2);

/// A node together with its real sockets, disk and clock. Dropping it closes the sockets, and makes
/// the background threads end after their current jobs.
pub struct Server {
    pub(super) clock: Clock,
    pub(super) reactor: Reactor,
    pub(super) node: Node,
    pub(super) housekeeping: Housekeeping,
    /// The path of the data directory, for messages.
    pub(super) directory: String,
    pub(super) control: Control,
    pub(super) rollback_policy: RollbackPolicy,
    /// Whether a graceful shutdown has begun.
    pub(super) is_leaving: bool,
    /// Still responds on the connections that arrived during the recovery.
    pub(super) _responder: Box<dyn Send>,
}

/// A host name, and its addresses or an error message.
type LookedUp = (String, Result<Vec<SocketAddr>, String>);

/// The event loop's sources of events: the poll and the background threads.
pub(super) struct Reactor {
    pub(super) poll: Poll,
    pub(super) events: Events,
    /// Wakes the current poll or, if none is blocked, the next one.
    pub(super) wake: Wake,
    pub(super) names: Resolver,
    /// Carries the results of `names` to the loop.
    pub(super) looked_up: (SyncSender<LookedUp>, Receiver<LookedUp>),
}

impl Server {
    /// Runs the event loop until the node is removed from the cluster, or its [`Control`] stops it.
    ///
    /// # Errors
    /// See [`RunError`]. The node's state in memory may then be ahead of the disk, so only a new
    /// recovery can continue.
    pub fn run(mut self) -> Result<Ending, RunError> {
        // ANCHOR: run
        loop {
            let now = self.poll()?;
            self.turn(now)?;
            if let Some(ending) = self.should_exit(now)? {
                return Ok(ending);
            }
        }
        // ANCHOR_END: run
    }

    /// Sleeps until a socket is ready or the next timer is due, or not at all if the last turn has
    /// left work. Returns the time at which the wait ended.
    fn poll(&mut self) -> Result<Instant, RunError> {
        let now = self.clock.now();
        // ANCHOR: timeout
        let deadlines = [self.node.end_turn(now), self.housekeeping.next_wake(now)];
        let timeout = deadlines.into_iter().flatten().min().map(|deadline| deadline.since(now));
        self.reactor.poll(&mut self.node, &self.clock, timeout)
        // ANCHOR_END: timeout
    }

    /// Reads the input, fires the timers and carries out the effects, and then starts any
    /// background work.
    fn turn(&mut self, now: Instant) -> Result<(), RunError> {
        match self.control.requested_stop() {
            Some(Stop::Gracefully) if !self.is_leaving => {
                self.is_leaving = true;
                self.node.begin_leadership_transfer(now);
            }
            Some(Stop::Gracefully) | None => {}
            Some(Stop::Immediately) => return Err(RunError::Aborted),
            Some(Stop::AfterPanic(message)) => return Err(RunError::Panic(message)),
        }
        let unix_time = Clock::unix_time();
        self.node.replica.journal().set_wall_clock(now, unix_time);
        self.measure_memory(now);
        let Self { clock, reactor, node, .. } = self;
        let poll_again = |node: &mut _| reactor.poll(node, clock, Some(Duration::ZERO)).map(drop);
        node.turn(now, poll_again, &mut || clock.now())?;
        self.check_health(now, unix_time);
        self.start_look_ups(now);
        self.serve_handle(now);
        if let Some(monitoring) = &mut self.housekeeping.monitoring {
            monitoring.report(now, &self.node);
        }
        self.housekeeping.monitoring.take_if(|monitoring| monitoring.has_ended());
        self.housekeeping.journal.step(now, &mut self.node.replica);
        Ok(())
    }

    /// Returns why the node has ended, if it has been removed or has finished shutting down, and
    /// then saves its journal. Fails if the node has found that it must not run.
    fn should_exit(&mut self, now: Instant) -> Result<Option<Ending>, RunError> {
        self.node.store_removal()?;
        let ending = match self.node.replica.verdict(now).exit() {
            Some((_, Exit::Displaced))
                if self.rollback_policy == RollbackPolicy::ProgramResolves =>
            {
                None
            }
            Some(exit) => Some(self.ending(exit)?),
            None => None,
        };
        let is_stopped = || self.is_leaving && self.node.may_exit(now);
        let Some(ending) = ending.or_else(|| is_stopped().then_some(Ending::Stopped)) else {
            return Ok(None);
        };
        self.housekeeping.journal.finish(&mut self.node.replica);
        Ok(Some(ending))
    }

    /// Returns the result of a node that must exit because of `state`.
    fn ending(&self, (state, exit): (State, Exit)) -> Result<Ending, RunError> {
        let facts = Facts { directory: self.directory.clone(), ..self.node.replica.facts() };
        let text = state.text(&facts);
        match exit {
            Exit::Removed => {
                warn!("{text}");
                Ok(Ending::Removed)
            }
            Exit::Unfit => Err(RunError::Unfit(text)),
            Exit::AuthenticationOff => Err(RunError::AuthenticationOff(text)),
            Exit::Displaced => Err(RunError::Displaced { text, directory: facts.directory }),
        }
    }

    /// If this node must stop because its cluster has lost committed entries, returns the address of
    /// a member of that cluster, and the error to report.
    pub(super) fn displacement(&self, now: Instant) -> Option<(String, RunError)> {
        let replica = &self.node.replica;
        let id = replica.displaced_by(now)?.id;
        let address = replica.raft().log().member_record(id).map(|record| record.address.clone());
        Some((address.unwrap_or_default(), self.ending((State::Displaced, Exit::Displaced)).err()?))
    }
}

impl Drop for Server {
    /// Releases the waker's file descriptor, because the control can outlive the node.
    fn drop(&mut self) {
        self.control.set_wake(None);
    }
}

impl Reactor {
    /// Waits up to `timeout` for events and records each connection's readiness, without reading
    /// yet. Returns the time at which the wait ended.
    fn poll(
        &mut self,
        node: &mut Node,
        clock: &Clock,
        timeout: Option<Duration>,
    ) -> Result<Instant, RunError> {
        let without_events = match self.poll.poll(&mut self.events, timeout) {
            Ok(()) if timeout == Some(Duration::ZERO) => "the poll did not wait",
            Ok(()) => "the timeout expired",
            // The poll was interrupted by a signal, or the process was stopped and resumed. No
            // events are reported, but input that arrived meanwhile must be read before any timer
            // fires.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.events.clear();
                node.on_interrupted();
                "the poll was interrupted"
            }
            Err(error) => return Err(error.into()),
        };
        let now = clock.now();
        if self.events.is_empty() {
            node.bus.trace.note(|| Activity::Woken(without_events));
        }
        for event in &self.events {
            node.bus.trace.note(|| Activity::Woken(describe(event)));
            match event.token() {
                net::LISTENER => node.bus.on_listener_ready(ListenerKind::Main),
                net::HTTP_LISTENER => node.bus.on_listener_ready(ListenerKind::Http),
                // Every turn checks for finished disk work, and for a request to stop.
                WAKER => {
                    for (address, found) in self.looked_up.1.try_iter() {
                        node.bus.on_looked_up(now, &address, &found);
                    }
                }
                // Every other token is the id of a connection.
                Token(bits) => {
                    let id = ConnectionId::from_u64(bits as u64);
                    node.bus.on_event(id, net::readiness(event));
                }
            }
        }
        Ok(now)
    }
}

/// Returns how the trace of a turn shows an event of the poll.
fn describe(event: &Event) -> &'static str {
    match event.token() {
        net::LISTENER | net::HTTP_LISTENER => "a connection arrived",
        WAKER => "another thread woke the loop",
        _ if event.is_readable() => "a socket became readable",
        _ => "a socket became writable",
    }
}

#[cfg(test)]
mod tests;
