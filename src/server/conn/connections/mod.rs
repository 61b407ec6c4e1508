//! The table of a node's connections, which tracks those that have input, have output, or have
//! stalled. `lifecycle` opens and closes connections, and `certificates` applies the TLS policy.
//!
//! No action of an unauthenticated peer causes a scan of all connections. There may be tens of
//! thousands, so an attacker who could trigger scans repeatedly could stall the node.

mod certificates;
mod lifecycle;

use std::collections::{BTreeMap, VecDeque};
use std::io;

use kvstore_core::time::Instant;
use kvstore_net::{ConnectionId, ListenerKind, Readiness, Socket, SocketDriver, Stream};
use kvstore_process::RateLimitedLog;
use kvstore_timer_wheel::{TimerKey, TimerWheel};
use kvstore_tls::Tls;
use kvstore_wire::Writer;
use kvstore_wire::frame::{self, FrameKind};
use litemap::LiteMap;
use slab::Slab;

#[cfg(test)]
pub(crate) use self::certificates::EVICTIONS_PER_TURN;
pub(crate) use self::lifecycle::HANDSHAKE_TIMEOUT;
use super::connection::{CloseCause, ConnectionKind, ConnectionSlot, PROGRESS_BYTES, Priority};
use super::connection_limits::{ConnectionLimits, Limits};
use super::listener::ListenerRole;
use crate::server::conn::Encryption;
use crate::server::metrics::HandshakeCounts;

/// The size of the read buffer. All connections share it, so that an idle connection needs no
/// buffer.
const SCRATCH_BYTES: usize = 256 << 10;

/// What to do when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionTimer {
    /// Check whether this connection has timed out.
    Connection(ConnectionId),
    /// Resume accepting connections.
    Accept,
    /// Check whether the clients that wait for memory can continue.
    WaitingClients,
    /// Dial this address book entry again.
    Redial(usize),
    /// Start a delayed dial-back, which asks the node at this address book entry to confirm
    /// incoming connections.
    DialBack(usize),
    /// Advance the bootstrap delay, log why there is no cluster yet, and resend the configuration
    /// to new members.
    Bootstrap,
}

impl ConnectionTimer {
    /// Returns the timer's name in the trace of a turn.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Connection(_) => "connection",
            Self::Accept => "accept",
            Self::WaitingClients => "waiting clients",
            Self::Redial(_) => "redial",
            Self::DialBack(_) => "dial-back",
            Self::Bootstrap => "bootstrap",
        }
    }
}

/// All connections of a node, indexed by ID.
///
/// Invariants:
///
/// * An ID refers to the connection that it was assigned to, or to nothing once that connection is
///   closed.
/// * A connection that may have input is in the ready queue for its priority, unless the module
///   that serves it has paused reading.
/// * A connection with new output is in a `dirty` list until the next flush.
pub(crate) struct Connections {
    driver: Box<dyn SocketDriver>,
    /// Whether the main listeners of `driver` serve peers, clients or both.
    pub(crate) port_role: ListenerRole,
    /// The current time, as last passed in by the caller.
    now: Instant,
    slots: Slab<ConnectionSlot>,
    next_generation: u32,
    /// Sockets of closed connections that have not been released yet.
    ended: VecDeque<Box<dyn Socket>>,
    /// Connections that the message bus must close, each with the cause.
    failed: Vec<(ConnectionId, CloseCause)>,
    /// Connections that may have input, by priority.
    ready: [VecDeque<ConnectionId>; 2],
    /// Connections with new output since the last flush, by priority.
    dirty: [Vec<ConnectionId>; 2],
    /// The timers, which the message bus fires. Use [`Connections::set_timer`] for the timer of a
    /// connection.
    pub(crate) timers: TimerWheel<ConnectionTimer>,
    /// Listeners that may have connections waiting to be accepted.
    waiting: VecDeque<ListenerKind>,
    /// Whether accepting is paused because the process ran out of file descriptors.
    is_paused: bool,
    scratch: Box<[u8]>,
    /// The sum of the costs of all calls to [`Connections::read`], including failed ones, in bytes.
    /// The message bus resets it before it reads a connection.
    pub(crate) work: usize,
    pub(crate) limits: ConnectionLimits,
    pub(crate) encryption: Encryption,
    /// Connections that must still be closed because their certificate or its CA is no longer
    /// accepted.
    unwanted: BTreeMap<ConnectionId, &'static str>,
    /// The [generation](kvstore_tls::generation) for which `unwanted` was collected.
    tls_generation: u64,
    /// When the certificates of all connected clients are next noted as being in use.
    next_expiry_check: Instant,
    pub(crate) handshake_counts: HandshakeCounts,
    /// How often each limit of the node has been reached, by name.
    pub(crate) reached_limits: LiteMap<String, u64>,
    log: RateLimitedLog,
}

impl Connections {
    /// Creates an empty table. The main listener starts out ready, because connections may have
    /// arrived before it was polled.
    pub(crate) fn new(
        driver: Box<dyn SocketDriver>,
        limits: Limits,
        encryption: Encryption,
        now: Instant,
    ) -> Self {
        Self {
            driver,
            port_role: ListenerRole::Both,
            now,
            slots: Slab::new(),
            next_generation: 0,
            ended: VecDeque::new(),
            failed: Vec::new(),
            ready: Default::default(),
            dirty: Default::default(),
            timers: TimerWheel::new(now),
            waiting: VecDeque::from([ListenerKind::Main]),
            is_paused: false,
            scratch: vec![0; SCRATCH_BYTES].into_boxed_slice(),
            work: 0,
            limits: ConnectionLimits::new(limits),
            encryption,
            unwanted: BTreeMap::new(),
            tls_generation: 0,
            next_expiry_check: now,
            handshake_counts: HandshakeCounts::default(),
            reached_limits: LiteMap::new(),
            log: RateLimitedLog::default(),
        }
    }

    /// Returns the current time, as last passed in by the caller. This type never reads a clock, so
    /// that it also runs under simulated time.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = now;
    }

    /// Returns the number of open connections.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the connections in the first `count` slots. Searching for occupied slots instead
    /// could scan the whole table.
    pub(crate) fn in_first_slots(&self, count: usize) -> impl Iterator<Item = ConnectionId> {
        (0..count).filter_map(|slot| Some(self.slots.get(slot)?.id))
    }

    /// Returns the connection with this ID, or `None` if it was closed.
    pub(crate) fn get(&self, id: ConnectionId) -> Option<&ConnectionSlot> {
        self.slots.get(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// Returns the connection with this ID mutably, or `None` if it was closed.
    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut ConnectionSlot> {
        self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// Returns the kind of a connection's remote end, or `None` if the connection was closed.
    pub(crate) fn kind(&self, id: ConnectionId) -> Option<ConnectionKind> {
        self.get(id).map(ConnectionSlot::kind)
    }

    /// Returns a connection's TLS state, or `None` if it is closed or uses plain text.
    pub(crate) fn tls(&self, id: ConnectionId) -> Option<&Tls> {
        self.get(id)?.stream.tls()
    }

    /// Records a readiness event for a connection. Events for closed connections are ignored.
    pub(crate) fn on_event(&mut self, id: ConnectionId, readiness: Readiness) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.stream.on_event(readiness);
        self.enlist(id);
        self.note_output(id);
    }

    /// Adds a connection to the ready queue for its priority if it may have input and is not queued
    /// yet.
    pub(crate) fn enlist(&mut self, id: ConnectionId) {
        let Some(connection) = self.get_mut(id) else { return };
        let has_input = connection.has_input() || !connection.stream.is_connected();
        let rank = connection.rank;
        if has_input && !connection.is_ready && rank != Priority::Never {
            connection.is_ready = true;
            self.ready[rank as usize].push_back(id);
        }
    }

    /// Queues a connection for the next flush if it has output.
    pub(crate) fn note_output(&mut self, id: ConnectionId) {
        let Some(connection) = self.get_mut(id) else { return };
        if connection.stream.has_output() && !connection.is_dirty {
            connection.is_dirty = true;
            let rank = connection.rank.min(Priority::Later);
            self.dirty[rank as usize].push(id);
        }
    }

    /// Returns how many connections of this priority may have input.
    pub(crate) fn ready(&self, rank: Priority) -> usize {
        self.ready[rank as usize].len()
    }

    /// Takes the connection of this priority that has waited longest to be read.
    pub(crate) fn next_ready(&mut self, rank: Priority) -> Option<ConnectionId> {
        let id = self.ready[rank as usize].pop_front()?;
        if let Some(connection) = self.get_mut(id) {
            connection.is_ready = false;
        }
        Some(id)
    }

    /// Reads at most `most` bytes from a connection with one system call. Returns the cost in
    /// bytes: the number read, or more if TLS had to decrypt many small records.
    pub(crate) fn read(&mut self, id: ConnectionId, most: usize) -> io::Result<usize> {
        let Some(connection) = self.slots.get_mut(id.slot as usize) else { return Ok(0) };
        let window = most.min(self.scratch.len());
        let work = |stream: &Stream| stream.tls().map_or(0, Tls::work);
        let before = work(&connection.stream);
        let result = connection.stream.read(&mut self.scratch[..window]);
        let work = (work(&connection.stream) - before).max(*result.as_ref().unwrap_or(&0));
        self.work += work;
        if result? > 0 {
            // If this input arrived later than expected, the remote end no longer sends regularly,
            // so stop expecting input at that interval.
            let pause = self.now.since(connection.heard_at);
            connection.due_within.take_if(|within| pause > *within);
            connection.heard_at = self.now;
        }
        Ok(work)
    }

    /// Updates a connection's queues and stall timer after a read. `has_taken` is whether a
    /// complete frame or request was consumed from its input.
    pub(crate) fn on_read(&mut self, id: ConnectionId, has_taken: bool) {
        let now = self.now;
        let Some(connection) = self.get_mut(id) else { return };
        connection.stream.compact();
        let steps = connection.stream.arriving() / PROGRESS_BYTES;
        let has_progressed =
            std::mem::replace(&mut connection.input_steps, steps) < steps || has_taken;
        let since = if has_progressed { now } else { connection.input_since.unwrap_or(now) };
        connection.input_since = (connection.stream.arriving() > 0).then_some(since);
        self.enlist(id);
        self.note_output(id); // Reading can make TLS produce output.
        self.watch(id);
    }

    /// Queues a frame on a connection, unless the connection is closed or closing. If that leaves
    /// too much unsent output, queues the connection for closing.
    pub(crate) fn queue(
        &mut self,
        id: ConnectionId,
        kind: FrameKind,
        write: impl FnOnce(&mut Writer),
    ) {
        let Some(ConnectionSlot { stream, kind: connection_kind, .. }) = self.get_mut(id) else {
            return;
        };
        if *connection_kind == ConnectionKind::Closing {
            return;
        }
        frame::encode(kind, stream.output(), write);
        if stream.unsent() > self.limits.max.peer_output_bytes {
            self.fail(id, CloseCause::Limit("peer_output_bytes"));
        } else {
            self.note_output(id);
        }
    }

    /// Takes the connections of this priority that have new output since the last flush.
    pub(crate) fn take_dirty(&mut self, rank: Priority) -> Vec<ConnectionId> {
        std::mem::take(&mut self.dirty[rank as usize])
    }

    /// Writes as much of a connection's queued output as its socket accepts. Returns the number of
    /// bytes written.
    pub(crate) fn flush(&mut self, id: ConnectionId) -> u64 {
        let now = self.now;
        let Some(connection) = self.get_mut(id) else { return 0 };
        connection.is_dirty = false;
        let result = connection.stream.flush();
        let written = *result.as_ref().unwrap_or(&0);
        let since = if written > 0 { now } else { connection.output_since.unwrap_or(now) };
        connection.output_since = (connection.stream.unsent() > 0).then_some(since);
        if let Err(error) = result {
            self.fail(id, error.into());
        }
        self.watch(id);
        written
    }

    /// Sets a connection's timer to the time at which it times out for lack of progress, unless the
    /// timer already fires sooner.
    fn watch(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        if let Some(at) = connection.stalls_at()
            && connection.timer.is_none_or(|(sooner, _)| at < sooner)
        {
            self.set_timer(id, at);
        }
    }

    /// Sets a connection's timer to fire at `at`, replacing any previous timer.
    pub(crate) fn set_timer(&mut self, id: ConnectionId, at: Instant) {
        let connection =
            self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection else { return };
        let timer = self.timers.insert(at, ConnectionTimer::Connection(id));
        if let Some((_, old)) = connection.timer.replace((at, timer)) {
            self.timers.cancel(old);
        }
    }

    /// Clears a connection's timer after it has fired. Returns `false` if the timer is obsolete,
    /// because the connection was closed or its timer was replaced.
    pub(crate) fn on_timer(&mut self, id: ConnectionId, key: TimerKey) -> bool {
        self.get_mut(id)
            .and_then(|connection| connection.timer.take_if(|(_, timer)| *timer == key))
            .is_some()
    }

    /// Returns whether work is pending that no poll event will announce. Unread client input does
    /// not count.
    pub(crate) fn has_work(&self) -> bool {
        let is_idle = self.ready(Priority::First) == 0 && self.dirty.iter().all(Vec::is_empty);
        let may_accept = !self.waiting.is_empty() && !self.is_paused;
        !is_idle || may_accept || !self.ended.is_empty() || !self.unwanted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kvstore_testkit::idle_driver::IdleDriver;

    use super::*;

    impl Connections {
        pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &ConnectionSlot)> {
            self.slots.iter().map(|(_, connection)| (connection.id, connection))
        }
    }

    const ADDRESS: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9001);

    fn connections() -> Connections {
        Connections::new(
            Box::new(IdleDriver),
            Limits::for_descriptors(1024, 2),
            Encryption::default(),
            Instant::ZERO,
        )
    }

    #[test]
    fn event_for_a_closed_connection_does_not_reach_the_next_one_in_its_slot() {
        let mut connections = connections();
        let first = connections.dial(ADDRESS, ConnectionKind::Dialled(1)).unwrap();
        let closed = [(); 2].map(|()| connections.close(first, &CloseCause::Rejected));
        assert_eq!(closed, [Some(ConnectionKind::Dialled(1)), None]);
        let second = connections.dial(ADDRESS, ConnectionKind::Dialled(2)).unwrap();
        assert_eq!(first.slot, second.slot);
        connections.on_event(first, Readiness { readable: true, ..Readiness::default() });
        assert!(connections.get(first).is_none() && connections.ready(Priority::First) == 0);
        connections.on_event(second, Readiness { readable: true, ..Readiness::default() });
        assert_eq!(connections.next_ready(Priority::First), Some(second));
    }

    #[test]
    fn replaced_timer_fires_once_at_its_new_time() {
        let mut connections = connections();
        let id = connections.dial(ADDRESS, ConnectionKind::Dialled(1)).unwrap();
        connections.set_timer(id, Instant::from_millis(10));
        connections.set_timer(id, Instant::from_millis(20));
        let mut fired = Vec::new();
        connections.timers.advance(Instant::from_millis(15), &mut fired);
        assert!(fired.is_empty());
        connections.timers.advance(Instant::from_millis(25), &mut fired);
        let (key, _) = fired[0];
        assert!(
            fired.len() == 1 && connections.on_timer(id, key) && !connections.on_timer(id, key)
        );
    }

    #[test]
    fn connection_id_round_trips_through_u64() {
        let id = ConnectionId { generation: u32::MAX, slot: 7 };
        assert_eq!(ConnectionId::from_u64(id.to_u64()), id);
    }
}
