//! All connections of a node as streams of bytes: which of them have input, which have output, and which have stalled.
//! `lifecycle` opens and closes them, and `certificates` applies the TLS policy to them.
//!
//! Nothing that a stranger does goes through all connections, on purpose: there may be tens of thousands, and whoever can
//! make a node do that again and again can stop it.

mod certificates;
mod lifecycle;

use std::collections::VecDeque;
use std::io;

use slab::Slab;

#[cfg(test)]
pub(crate) use self::certificates::EVICTIONS_PER_TURN;
use self::certificates::Unwanted;
pub(crate) use self::lifecycle::HANDSHAKE_TIMEOUT;
use super::connection::{CloseCause, ConnectionKind, ConnectionSlot, Priority};
use super::connection_limits::{ConnectionLimits, Limits};
use super::rate_limited_log::RateLimitedLog;
use crate::net::{ConnectionId, ListenerKind, Readiness, Socket, Stream};
use crate::server::metrics::{HandshakeCounts, HandshakeEnd};
use crate::server::tls::Encryption;
use crate::time::Instant;
use crate::timer_wheel::{TimerKey, TimerWheel};
use crate::tls::Tls;
use crate::wire::Writer;
use crate::wire::frame::{self, FrameKind};

/// Read by everybody together, so that an idle connection needs no room.
const SCRATCH_BYTES: usize = 256 << 10;

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionTimer {
    /// A connection is to be looked at: its time may be over.
    Connection(ConnectionId),
    /// The pause of accepting is over.
    Accept,
    /// An entry of `--peers` is to be dialled.
    Redial(usize),
    /// One is to be asked about nodes that came in.
    DialBack(usize),
    /// The founding is to be looked after.
    Bootstrap,
}

/// The connections, by name.
///
/// Invariants: a name finds exactly the connection that it was given to, or nothing. A connection that may have input
/// stands in the queue of its rank, unless its owner took it out and did not want more of it; one with output stands in
/// the list of those until the next flush.
pub(crate) struct Connections<S: Socket> {
    driver: S::Driver,
    /// As of the last call that was told.
    now: Instant,
    slots: Slab<ConnectionSlot<S>>,
    next_generation: u32,
    /// Sockets of connections that have ended.
    ended: VecDeque<S>,
    /// Connections that cannot go on, and why. Their owner closes them.
    failed: Vec<(ConnectionId, CloseCause)>,
    /// Who may have input, by rank.
    ready: [VecDeque<ConnectionId>; 2],
    /// Who has output since the last flush, by rank.
    dirty: [Vec<ConnectionId>; 2],
    timers: TimerWheel<ConnectionTimer>,
    /// Where somebody may be waiting to be accepted.
    waiting: VecDeque<ListenerKind>,
    /// The process has run out of descriptors: nobody is accepted until some are free again.
    is_paused: bool,
    scratch: Box<[u8]>,
    /// What reading has taken since this was set to zero: see [`Connections::read`].
    work: usize,
    limits: ConnectionLimits,
    encryption: Encryption,
    /// Who is still to be put out: those whose certificate was revoked, or whose authority is believed no more.
    unwanted: Vec<(ConnectionId, Unwanted)>,
    handshake_counts: HandshakeCounts,
    log: RateLimitedLog,
}

impl<S: Socket> Connections<S> {
    /// Without connections. Somebody may have come before the listener was looked at.
    pub(crate) fn new(driver: S::Driver, limits: Limits, encryption: Encryption, now: Instant) -> Self {
        Self {
            driver,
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
            unwanted: Vec::new(),
            handshake_counts: HandshakeCounts::default(),
            log: RateLimitedLog::default(),
        }
    }

    /// Returns the latest time that was passed in. Connections never read a clock.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = now;
    }

    /// The connection of this name, unless it has ended.
    pub(crate) fn get(&self, id: ConnectionId) -> Option<&ConnectionSlot<S>> {
        self.slots.get(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// The same, to change it.
    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut ConnectionSlot<S>> {
        self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// Who is behind a connection, unless it has ended.
    pub(crate) fn kind(&self, id: ConnectionId) -> Option<ConnectionKind> {
        self.get(id).map(ConnectionSlot::kind)
    }

    /// The TLS state of a connection that has one.
    pub(crate) fn tls(&self, id: ConnectionId) -> Option<&Tls> {
        self.get(id)?.stream.tls()
    }

    /// An event names a connection. One that has ended meanwhile is not known any more.
    pub(crate) fn on_event(&mut self, id: ConnectionId, readiness: Readiness) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.stream.on_event(readiness);
        self.enlist(id);
        self.note_output(id);
    }

    /// Puts a connection that may have input into the queue of its rank, if it does not stand there.
    pub(crate) fn enlist(&mut self, id: ConnectionId) {
        let connection = self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection else { return };
        let has_input = connection.has_input() || !connection.stream.is_connected();
        if has_input
            && !connection.is_ready
            && let Some(ready) = self.ready.get_mut(connection.rank as usize)
        {
            connection.is_ready = true;
            ready.push_back(id);
        }
    }

    /// Puts a connection that has output among those who are written to by the next flush.
    pub(crate) fn note_output(&mut self, id: ConnectionId) {
        let connection = self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection.filter(|connection| connection.stream.has_output()) else { return };
        if !std::mem::replace(&mut connection.is_dirty, true) {
            self.dirty[(connection.rank as usize).min(1)].push(id);
        }
    }

    /// How many of a rank may have input.
    pub(crate) fn ready(&self, rank: Priority) -> usize {
        self.ready[rank as usize].len()
    }

    /// Takes the one of a rank that has waited longest to be read.
    pub(crate) fn next_ready(&mut self, rank: Priority) -> Option<ConnectionId> {
        let id = self.ready[rank as usize].pop_front()?;
        if let Some(connection) = self.get_mut(id) {
            connection.is_ready = false;
        }
        Some(id)
    }

    /// Reads once from a connection, no more than so many bytes. How much that was; with TLS, as many bytes as would take
    /// as long.
    pub(crate) fn read(&mut self, id: ConnectionId, most: usize) -> io::Result<usize> {
        let Some(connection) = self.slots.get_mut(id.slot as usize) else { return Ok(0) };
        let window = most.min(self.scratch.len());
        let work = |stream: &Stream<S>| stream.tls().map_or(0, Tls::work);
        let before = work(&connection.stream);
        let result = connection.stream.read(&mut self.scratch[..window]);
        let work = (work(&connection.stream) - before).max(*result.as_ref().unwrap_or(&0));
        self.work += work;
        if result? > 0 {
            // Who comes back after a silence may have nothing to say any more.
            let pause = self.now.since(connection.heard_at);
            connection.due_within = connection.due_within.filter(|within| pause <= *within);
            connection.heard_at = self.now;
        }
        Ok(work)
    }

    /// Returns the sum of what [`Connections::read`] has returned since [`Connections::reset_work`], failed reads included.
    pub(crate) fn work(&self) -> usize {
        self.work
    }

    pub(crate) fn reset_work(&mut self) {
        self.work = 0;
    }

    /// A connection was read from; whether something was taken from its input.
    pub(crate) fn on_read(&mut self, id: ConnectionId, has_taken: bool) {
        let now = self.now;
        let Some(connection) = self.get_mut(id) else { return };
        connection.stream.compact();
        let since = connection.input_since.filter(|_| !has_taken).unwrap_or(now);
        connection.input_since = (connection.stream.arriving() > 0).then_some(since);
        self.enlist(id);
        self.note_output(id); // TLS answers by itself
        self.watch(id);
    }

    /// Queues a frame on a connection, if it still exists and is not about to end.
    pub(crate) fn queue(&mut self, id: ConnectionId, kind: FrameKind, write: impl FnOnce(&mut Writer)) {
        let Some(ConnectionSlot { stream, kind: connection_kind, .. }) = self.get_mut(id) else { return };
        if matches!(connection_kind, ConnectionKind::Closing) {
            return;
        }
        frame::encode(kind, stream.output(), write);
        if stream.unsent() > self.limits().peer_output_bytes {
            self.fail(id, CloseCause::Local("it does not read what it is sent"));
        } else {
            self.note_output(id);
        }
    }

    /// Takes those of a rank that have output since the last flush.
    pub(crate) fn take_dirty(&mut self, rank: Priority) -> Vec<ConnectionId> {
        std::mem::take(&mut self.dirty[rank as usize])
    }

    /// Writes out what waits on a connection, as far as its socket takes it now. How many bytes it took.
    pub(crate) fn flush(&mut self, id: ConnectionId) -> u64 {
        let now = self.now;
        let Some(connection) = self.get_mut(id) else { return 0 };
        connection.is_dirty = false;
        let result = connection.stream.flush();
        let written = *result.as_ref().unwrap_or(&0);
        let since = connection.output_since.filter(|_| written == 0).unwrap_or(now);
        connection.output_since = (connection.stream.unsent() > 0).then_some(since);
        if let Err(error) = result {
            self.fail(id, error.into());
        }
        self.watch(id);
        written
    }

    /// Looks at a connection again once it has kept this node waiting for too long.
    fn watch(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        if let Some(at) = connection.stalls_at()
            && connection.timer.is_none_or(|(sooner, _)| at < sooner)
        {
            self.set_timer(id, at);
        }
    }

    /// Looks at a connection at this time, instead of any other that was set.
    pub(crate) fn set_timer(&mut self, id: ConnectionId, at: Instant) {
        let connection = self.slots.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection else { return };
        let timer = self.timers.insert(at, ConnectionTimer::Connection(id));
        if let Some((_, old)) = connection.timer.replace((at, timer)) {
            self.timers.cancel(old);
        }
    }

    /// Handles a fired connection timer. Returns `false` if the connection has ended or has another timer by now.
    pub(crate) fn on_timer(&mut self, id: ConnectionId, key: TimerKey) -> bool {
        self.get_mut(id).and_then(|connection| connection.timer.take_if(|(_, timer)| *timer == key)).is_some()
    }

    /// Starts a timer that [`Connections::advance_timers`] returns once `at` has passed.
    pub(crate) fn schedule(&mut self, at: Instant, timer: ConnectionTimer) -> TimerKey {
        self.timers.insert(at, timer)
    }

    pub(crate) fn cancel(&mut self, timer: TimerKey) {
        self.timers.cancel(timer);
    }

    /// Returns when [`Connections::advance_timers`] must be called at the latest.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.timers.next_wake()
    }

    /// Sets the time, and appends the timers that are due to `fired`.
    pub(crate) fn advance_timers(&mut self, now: Instant, fired: &mut Vec<(TimerKey, ConnectionTimer)>) {
        self.now = now;
        self.timers.advance(now, fired);
    }

    /// Whether something is left to do for which no event will come, but for reading clients.
    pub(crate) fn has_work(&self) -> bool {
        let is_idle = self.ready[0].is_empty() && self.dirty.iter().all(Vec::is_empty);
        let may_accept = !self.waiting.is_empty() && !self.is_paused;
        !is_idle || may_accept || !self.ended.is_empty() || !self.unwanted.is_empty()
    }

    /// All of them.
    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &ConnectionSlot<S>)> {
        self.slots.iter().map(|(_, connection)| (connection.id, connection))
    }

    pub(crate) fn limits(&self) -> &Limits {
        self.limits.limits()
    }

    /// Returns the name, the use and the value of each limit on the number of connections.
    pub(crate) fn counts(&self) -> [(&'static str, usize, usize); 5] {
        self.limits.counts()
    }

    /// Returns the HTTP connections that receive the event stream.
    pub(crate) fn viewers(&self) -> &[ConnectionId] {
        self.limits.viewers()
    }

    pub(crate) fn handshake_counts(&self) -> &HandshakeCounts {
        &self.handshake_counts
    }

    pub(crate) fn count_handshake(&mut self, end: HandshakeEnd) {
        self.handshake_counts.record(end);
    }

    /// How many there are.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::net::scripted::ScriptedSocket;

    const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9001);

    fn connections() -> Connections<ScriptedSocket> {
        Connections::new((), Limits::for_descriptors(1024, 2), Encryption::default(), Instant::ZERO)
    }

    #[test]
    fn event_for_a_connection_that_has_ended_does_not_reach_its_successor() {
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
    fn timer_that_was_set_anew_fires_once_and_at_its_last_time() {
        let mut connections = connections();
        let id = connections.dial(ADDRESS, ConnectionKind::Dialled(1)).unwrap();
        connections.set_timer(id, Instant::from_millis(10));
        connections.set_timer(id, Instant::from_millis(20));
        let mut fired = Vec::new();
        connections.advance_timers(Instant::from_millis(15), &mut fired);
        assert!(fired.is_empty());
        connections.advance_timers(Instant::from_millis(25), &mut fired);
        let (key, _) = fired[0];
        assert!(fired.len() == 1 && connections.on_timer(id, key) && !connections.on_timer(id, key));
    }

    #[test]
    fn name_of_a_connection_packed_and_unpacked_is_the_same() {
        let id = ConnectionId { generation: u32::MAX, slot: 7 };
        assert_eq!(ConnectionId::from_u64(id.to_u64()), id);
    }
}
