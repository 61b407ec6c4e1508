//! All connections of a node as streams of bytes: who comes in, who has something to read or to write, and who keeps
//! this node waiting. The hub knows no protocol, and of whoever is behind a connection (`P`) only how soon it is served.
//!
//! Nothing that a stranger does goes through all connections, on purpose: there may be tens of thousands, and whoever can
//! make a node do that again and again can stop it.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use slab::Slab;
use thiserror::Error;

use crate::net::{self, ConnectionId, Door, Readiness, Socket, Stream};
use crate::time::{Duration, Instant};
use crate::timer_wheel::{TimerKey, TimerWheel};
use crate::tls::{Tls, TlsError};
use crate::wire::frame::FrameError;
use crate::wire::hello::Refusal;

/// How long the rest of a request may take to arrive, and output may wait without any progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after running out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Sockets that are closed at the end of one turn, at most. Each takes the system some microseconds, and tens of
/// thousands may end at once.
const CLOSES_PER_TURN: usize = 1024;
/// Read by everybody together, so that an idle connection needs no room.
const SCRATCH_BYTES: usize = 256 << 10;

/// Why a connection ended.
#[derive(Debug, Error)]
pub(crate) enum CloseCause {
    /// The system says so: closed by the other end, reset, refused, timed out.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// What arrived is not our protocol.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// This node refuses the other end, and tells it why.
    #[error("{}", .0.message)]
    Refusing(Refusal),
    /// The other end has refused this node.
    #[error("refused")]
    Refused,
    /// This node wants it so.
    #[error("{0}")]
    Own(&'static str),
}

impl From<Refusal> for CloseCause {
    fn from(refusal: Refusal) -> Self {
        Self::Refusing(refusal)
    }
}

impl CloseCause {
    /// Why TLS has failed, if that is the cause.
    pub(crate) fn tls_error(&self) -> Option<&TlsError> {
        if let Self::Io(error) = self { net::tls_error(error) } else { None }
    }
}

/// How soon a connection is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rank {
    /// Before all clients.
    First,
    /// After the nodes.
    Later,
    /// It is not read for the time being.
    Never,
}

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timer {
    /// A connection is to be looked at: its time may be over.
    Connection(ConnectionId),
    /// The pause of accepting is over.
    Accept,
    /// An entry of `--peers` is to be dialled.
    Redial(usize),
    /// One is to be asked about nodes that came in.
    Inquiry(usize),
    /// The founding is to be looked after.
    Founding,
}

/// A stream, and who is behind it.
#[derive(Debug)]
pub(crate) struct Connection<S, P> {
    id: ConnectionId,
    pub(crate) stream: Stream<S>,
    pub(crate) party: P,
    pub(crate) rank: Rank,
    /// The input may hold more than was taken in the last turn.
    pub(crate) has_more: bool,
    /// Since when the rest is awaited of what has begun to arrive, and when bytes came last.
    pub(crate) input_since: Option<Instant>,
    heard_at: Instant,
    /// Something comes again and again within this time, unless the other end has fallen silent.
    pub(crate) due_within: Option<Duration>,
    /// Since when nothing has left of the output that waits.
    output_since: Option<Instant>,
    timer: Option<(Instant, TimerKey)>,
    is_ready: bool,
    /// It stands among those with output, here or with its owner.
    pub(crate) is_dirty: bool,
}

impl<S: Socket, P> Connection<S, P> {
    /// Whether there may be something to read, or something read and not yet taken.
    pub(crate) fn has_input(&self) -> bool {
        self.stream.is_readable() || self.has_more
    }

    /// When it has kept this node waiting for too long, if it does.
    pub(crate) fn stalls_at(&self) -> Option<Instant> {
        let input = self.input_since.filter(|_| !self.has_input());
        let since = input.into_iter().chain(self.output_since).min()?;
        Some(since + PROGRESS_TIMEOUT)
    }

    /// Whether nothing has come for longer than it may take: for `patience`, if nothing is due sooner.
    pub(crate) fn is_silent(&self, now: Instant, patience: Duration) -> bool {
        now.since(self.heard_at) > self.due_within.unwrap_or(patience)
    }

    /// Whether the rest of what lies in the input may be waited for as for the message that it will be: more of it came
    /// within a heartbeat, and it does not take for ever. That bears a MiB on a link of 10 Mbit/s; a leader that is
    /// slower, or drips, is none.
    pub(crate) fn may_end_soon(&self, now: Instant, heartbeat: Duration) -> bool {
        let is_young = |since| now.since(since) < heartbeat * LONGEST_ARRIVAL;
        self.input_since.is_some_and(is_young) && now.since(self.heard_at) < heartbeat
    }
}

/// In heartbeats.
const LONGEST_ARRIVAL: u32 = 32;

/// The connections, by name.
///
/// Invariants: a name finds exactly the connection that it was given to, or nothing. A connection that may have input
/// stands in the queue of its rank, unless its owner took it out and did not want more of it; one with output stands in
/// the list of those until the next flush.
pub(crate) struct Hub<S: Socket, P> {
    driver: S::Driver,
    /// As of the last call that was told.
    pub(crate) now: Instant,
    connections: Slab<Connection<S, P>>,
    next_generation: u32,
    /// Sockets of connections that have ended.
    ended: VecDeque<S>,
    /// Connections that cannot go on, and why. Their owner closes them.
    failed: Vec<(ConnectionId, CloseCause)>,
    /// Who may have input, by rank.
    ready: [VecDeque<ConnectionId>; 2],
    /// Who has output since the last flush, by rank.
    dirty: [Vec<ConnectionId>; 2],
    pub(crate) timers: TimerWheel<Timer>,
    /// Where somebody may be waiting to be accepted.
    waiting: VecDeque<Door>,
    /// The process has run out of descriptors: nobody is accepted until some are free again.
    is_paused: bool,
    scratch: Box<[u8]>,
    /// What reading has taken since this was set to zero: see [`Hub::read`].
    pub(crate) work: usize,
}

impl<S: Socket, P> Hub<S, P> {
    /// Without connections. Somebody may have come before the listener was looked at.
    pub(crate) fn new(driver: S::Driver, now: Instant) -> Self {
        Self {
            driver,
            now,
            connections: Slab::new(),
            next_generation: 0,
            ended: VecDeque::new(),
            failed: Vec::new(),
            ready: Default::default(),
            dirty: Default::default(),
            timers: TimerWheel::new(now),
            waiting: VecDeque::from([Door::Main]),
            is_paused: false,
            scratch: vec![0; SCRATCH_BYTES].into_boxed_slice(),
            work: 0,
        }
    }

    /// The connection of this name, unless it has ended.
    pub(crate) fn get(&self, id: ConnectionId) -> Option<&Connection<S, P>> {
        self.connections.get(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// The same, to change it.
    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection<S, P>> {
        self.connections.get_mut(id.slot as usize).filter(|connection| connection.id == id)
    }

    /// The name that the next connection will have. A socket needs it before it exists, since its events are named so
    /// from its registration on.
    pub(crate) fn next_id(&self) -> ConnectionId {
        let slot = u32::try_from(self.connections.vacant_key()).expect("caps keep slots far below 2^32");
        ConnectionId { generation: self.next_generation, slot }
    }

    fn insert(&mut self, stream: Stream<S>, party: P) -> ConnectionId {
        let id = self.next_id();
        self.next_generation = self.next_generation.wrapping_add(1);
        self.connections.insert(Connection {
            id,
            stream,
            party,
            rank: Rank::First,
            has_more: false,
            input_since: None,
            heard_at: self.now,
            due_within: None,
            output_since: None,
            timer: None,
            is_ready: false,
            is_dirty: false,
        });
        id
    }

    /// Begins to dial. An event says when to ask whether that has succeeded.
    pub(crate) fn dial(&mut self, address: SocketAddr, party: P) -> io::Result<ConnectionId> {
        let id = self.next_id();
        let stream = Stream::dialled(S::dial(&mut self.driver, id, address)?);
        Ok(self.insert(stream, party))
    }

    /// Somebody waits to be accepted.
    pub(crate) fn on_listener_ready(&mut self, door: Door) {
        if !self.waiting.contains(&door) {
            self.waiting.push_back(door);
        }
    }

    /// Accepts a connection, if one waits. Where it came in.
    ///
    /// # Errors
    /// The process has run out of descriptors or memory. Those who wait cause no further event: it is tried again after a
    /// pause, or once something was closed.
    pub(crate) fn accept(&mut self, party: P) -> io::Result<Option<(ConnectionId, Door)>> {
        while let Some(door) = self.waiting.front().copied().filter(|_| !self.is_paused) {
            let id = self.next_id();
            match S::accept(&mut self.driver, door, id) {
                Ok(socket) => {
                    self.insert(Stream::connected(socket), party);
                    self.enlist(id);
                    self.waiting.rotate_left(1); // each in its turn
                    return Ok(Some((id, door)));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => drop(self.waiting.pop_front()),
                // Who waited has gone away; the next one may not have.
                Err(error)
                    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
                Err(error) => {
                    self.is_paused = true;
                    self.timers.insert(self.now + ACCEPT_PAUSE, Timer::Accept);
                    return Err(error);
                }
            }
        }
        Ok(None)
    }

    /// Accepting makes sense again after a pause.
    pub(crate) fn resume_accepting(&mut self) {
        self.is_paused = false;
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
        let connection = self.connections.get_mut(id.slot as usize).filter(|connection| connection.id == id);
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
        let connection = self.connections.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection.filter(|connection| connection.stream.has_output()) else { return };
        if !std::mem::replace(&mut connection.is_dirty, true) {
            self.dirty[(connection.rank as usize).min(1)].push(id);
        }
    }

    /// How many of a rank may have input.
    pub(crate) fn ready(&self, rank: Rank) -> usize {
        self.ready[rank as usize].len()
    }

    /// Takes the one of a rank that has waited longest to be read.
    pub(crate) fn next_ready(&mut self, rank: Rank) -> Option<ConnectionId> {
        let id = self.ready[rank as usize].pop_front()?;
        if let Some(connection) = self.get_mut(id) {
            connection.is_ready = false;
        }
        Some(id)
    }

    /// Reads once from a connection, no more than so many bytes. How much that was; with TLS, as many bytes as would take
    /// as long.
    pub(crate) fn read(&mut self, id: ConnectionId, most: usize) -> io::Result<usize> {
        let Some(connection) = self.connections.get_mut(id.slot as usize) else { return Ok(0) };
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

    /// Takes those of a rank that have output since the last flush.
    pub(crate) fn take_dirty(&mut self, rank: Rank) -> Vec<ConnectionId> {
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

    /// A connection cannot go on: its owner is to close it.
    pub(crate) fn fail(&mut self, id: ConnectionId, cause: CloseCause) {
        self.failed.push((id, cause));
    }

    /// The next that is to be closed, and why.
    pub(crate) fn next_failed(&mut self) -> Option<(ConnectionId, CloseCause)> {
        self.failed.pop()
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
        let connection = self.connections.get_mut(id.slot as usize).filter(|connection| connection.id == id);
        let Some(connection) = connection else { return };
        let timer = self.timers.insert(at, Timer::Connection(id));
        if let Some((_, old)) = connection.timer.replace((at, timer)) {
            self.timers.cancel(old);
        }
    }

    /// The timer of a connection has fired. Gives the connection, unless it has ended or has another timer by now.
    pub(crate) fn on_timer(&mut self, id: ConnectionId, key: TimerKey) -> Option<&mut Connection<S, P>> {
        let connection = self.get_mut(id)?;
        connection.timer.take_if(|(_, timer)| *timer == key).map(|_| connection)
    }

    /// Ends a connection: from now on its name finds nothing. Who was behind it.
    pub(crate) fn close(&mut self, id: ConnectionId) -> Option<P> {
        self.get(id)?;
        let Connection { stream, party, timer, .. } = self.connections.remove(id.slot as usize);
        if let Some((_, timer)) = timer {
            self.timers.cancel(timer);
        }
        self.ended.push_back(stream.into_socket());
        Some(party)
    }

    /// Closes the sockets of what has ended, as many as one turn may close.
    pub(crate) fn reap(&mut self) {
        let count = self.ended.len().min(CLOSES_PER_TURN);
        self.ended.drain(..count);
        self.is_paused &= count == 0;
    }

    /// Whether something is left to do for which no event will come, but for reading clients.
    pub(crate) fn has_work(&self) -> bool {
        let is_idle = self.ready[0].is_empty() && self.dirty.iter().all(Vec::is_empty);
        !is_idle || !self.ended.is_empty() || !self.waiting.is_empty() && !self.is_paused
    }

    /// All of them.
    pub(crate) fn connections(&self) -> impl Iterator<Item = (ConnectionId, &Connection<S, P>)> {
        self.connections.iter().map(|(_, connection)| (connection.id, connection))
    }

    /// How many there are.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::scripted::ScriptedSocket;

    const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9001);

    #[test]
    fn event_for_a_connection_that_has_ended_does_not_reach_its_successor() {
        let mut hub: Hub<ScriptedSocket, u8> = Hub::new((), Instant::ZERO);
        let first = hub.dial(ADDRESS, 1).unwrap();
        assert_eq!((hub.close(first), hub.close(first)), (Some(1), None));
        let second = hub.dial(ADDRESS, 2).unwrap();
        assert_eq!(first.slot, second.slot);
        hub.on_event(first, Readiness { readable: true, ..Readiness::default() });
        assert!(hub.get(first).is_none() && hub.ready(Rank::First) == 0);
        hub.on_event(second, Readiness { readable: true, ..Readiness::default() });
        assert_eq!(hub.next_ready(Rank::First), Some(second));
    }

    #[test]
    fn timer_that_was_set_anew_fires_once_and_at_its_last_time() {
        let mut hub: Hub<ScriptedSocket, u8> = Hub::new((), Instant::ZERO);
        let id = hub.dial(ADDRESS, 1).unwrap();
        hub.set_timer(id, Instant::from_millis(10));
        hub.set_timer(id, Instant::from_millis(20));
        let mut fired = Vec::new();
        hub.timers.advance(Instant::from_millis(15), &mut fired);
        assert!(fired.is_empty());
        hub.timers.advance(Instant::from_millis(25), &mut fired);
        let (key, _) = fired[0];
        assert!(fired.len() == 1 && hub.on_timer(id, key).is_some() && hub.on_timer(id, key).is_none());
    }

    #[test]
    fn name_of_a_connection_packed_and_unpacked_is_the_same() {
        let id = ConnectionId { generation: u32::MAX, slot: 7 };
        assert_eq!(ConnectionId::from_u64(id.to_u64()), id);
    }
}
