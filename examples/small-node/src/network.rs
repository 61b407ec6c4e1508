//! All sockets of a node, and the poll that waits for them.
//!
//! A *link* is a connection on which two nodes have exchanged hellos. A node dials each peer to
//! which it has no connection. If two nodes dial each other at the same moment, they get two links,
//! which does no harm: they read from both, and send on one.
//!
//! A client that does not read gets back-pressure: the node stops reading its requests. A link is
//! always read, and is closed if its output piles up, because Raft sends lost messages again.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::mem;

use kvstore_core::raft::{LinkEvent, Message, NodeId};
use kvstore_core::time::{Clock, Duration, Instant};
use kvstore_core::timer_wheel::{TimerKey, TimerWheel};
use kvstore_core::wire::frame::{Frame, FrameKind};
use kvstore_core::wire::layout::take_whole;
use log::warn;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

use crate::connection::Connection;
use crate::members::{Members, address};
use crate::protocol::{Request, Response};

const LISTENER: Token = Token(0);
/// The pause before a peer is dialled again.
const REDIAL_DELAY: Duration = Duration::from_millis(50);
/// How long the node keeps the connection of a client that makes no progress.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after an error of `accept`, such as a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The most frames that one turn takes from a connection, and the most connections that it accepts.
/// The rest waits for the next turn, so that one busy socket cannot starve the others.
pub const TURN_LIMIT: usize = 16;
/// The limit on connections. It keeps the node within the usual limits on open files.
pub const MAX_CONNECTIONS: usize = 200;

// ANCHOR: event
/// Something that has happened on the network.
#[derive(Debug)]
pub enum Event {
    /// The link to a peer is up or down, or the peer has refused a connection.
    Link(NodeId, LinkEvent),
    /// A peer has sent one of Raft's messages.
    Message(NodeId, Message),
    /// A client has sent a request on the connection with this token. Its next request is not
    /// reported until this one has had its response.
    Request(Token, Request),
}
// ANCHOR_END: event

/// What this node knows about the other end of a connection.
#[derive(Clone, Copy, PartialEq)]
enum Remote {
    /// It has connected to this node, and has not sent a frame yet.
    Unknown,
    /// It is a client, and its last request has had its response.
    Client,
    /// It is a client, and waits for a response.
    WaitingClient,
    /// This node has dialled this peer, and waits for its hello.
    Dialled(NodeId),
    /// It is this peer, and has sent its hello.
    Linked(NodeId),
}

/// An open connection, and what is known about its other end.
struct Slot {
    connection: Connection,
    remote: Remote,
    /// When the connection was opened, or when its latest frame was taken.
    active_at: Instant,
    /// The timer that closes the connection once it is idle.
    idle_timer: TimerKey,
}

impl Slot {
    // ANCHOR: has_work
    /// Returns whether this connection may have a frame, and the node is ready to take it.
    fn has_work(&self) -> bool {
        let is_paused = match self.remote {
            Remote::WaitingClient => true,
            Remote::Client => !self.connection.is_flushed(),
            Remote::Unknown | Remote::Dialled(_) | Remote::Linked(_) => false,
        };
        self.connection.is_readable() && !is_paused
    }
    // ANCHOR_END: has_work
}

enum Timer {
    /// Dials a peer, unless there is a connection to it.
    Dial(NodeId),
    /// Closes an idle connection, unless it is a link. Two followers have nothing to send to each
    /// other, and Raft's own timers notice an unresponsive leader.
    Expire(Token),
}

/// The listener, the connections and their timers.
///
/// Invariants:
/// 1. A token is never reused, so a late timer or response cannot reach the wrong connection.
/// 2. Each peer has a connection or a `Dial` timer, so a broken link is always re-established.
/// 3. A client is read only while the node owes it nothing. So its responses are in order, at most
///    one of them is in memory, and the end of its input is noticed only after the last of them.
pub struct Network {
    members: Members,
    clock: Clock,
    poll: Poll,
    listener: TcpListener,
    /// When to call `accept` next. The poll does not report a waiting connection twice, so this is
    /// `Instant::MAX` only once `accept` has failed with `WouldBlock`.
    accept_at: Instant,
    idle_timeout: Duration,
    slots: BTreeMap<Token, Slot>,
    last_token: Token,
    timers: TimerWheel<Timer>,
    /// The events that the next call of `wait` returns.
    events: Vec<Event>,
}

impl Network {
    /// Opens this node's port. The first call of [`Network::wait`] dials its peers. A connection
    /// other than a link is closed once it has made no progress for `idle_timeout`.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub fn listen(members: Members, idle_timeout: Duration) -> io::Result<Self> {
        let mut listener = TcpListener::bind(address(members.port()))?;
        let poll = Poll::new()?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let clock = Clock::start();
        let mut timers = TimerWheel::new(clock.now());
        for peer in members.peers() {
            timers.insert(clock.now(), Timer::Dial(peer));
        }
        Ok(Self {
            members,
            clock,
            poll,
            listener,
            accept_at: Instant::MAX,
            idle_timeout,
            slots: BTreeMap::new(),
            last_token: LISTENER,
            timers,
            events: Vec::new(),
        })
    }

    /// Returns the current time.
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns the nodes of the cluster.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns whether this node has a link to every peer.
    pub fn is_linked_to_all(&self) -> bool {
        self.members.peers().all(|peer| self.has_connection(Remote::Linked(peer)))
    }

    /// Queues a message for a peer. Without a link, it drops the message: Raft sends it again.
    pub fn send(&mut self, to: NodeId, message: &Message) {
        if let Some(slot) = self.slots.values_mut().find(|slot| slot.remote == Remote::Linked(to)) {
            slot.connection.send(FrameKind::Message, message);
        }
    }

    /// Queues the response to a request, unless its connection has been closed.
    pub fn respond(&mut self, client: Token, response: &Response) {
        if let Some(slot) = self.slots.get_mut(&client) {
            slot.connection.send(FrameKind::Response, response);
            slot.remote = Remote::Client;
        }
    }

    /// Writes the queued output of all connections, as far as the kernel accepts it.
    pub fn flush(&mut self) {
        self.for_each_connection(|network, token| network.connection(token).flush());
    }

    // ANCHOR: wait
    /// Writes the queued output, sleeps until `deadline` at the latest, and returns what has
    /// happened since the last call.
    ///
    /// # Errors
    /// Fails only if the poll itself fails. An error on a connection closes that connection.
    pub fn wait(&mut self, deadline: Instant) -> io::Result<Vec<Event>> {
        self.flush();
        for ready in &self.sleep(deadline)? {
            if ready.token() == LISTENER && self.accept_at == Instant::MAX {
                self.accept_at = self.now();
            } else if let Some(slot) = self.slots.get_mut(&ready.token()) {
                slot.connection.mark_ready();
            }
        }
        let now = self.now();
        self.for_each_connection(Self::receive);
        if self.accept_at <= now {
            self.accept();
        }
        self.fire_timers(now);
        Ok(mem::take(&mut self.events))
    }
    // ANCHOR_END: wait

    /// Sleeps until a socket is ready, a timer is due or `deadline` has come, and returns the ready
    /// sockets. Does not sleep if work is left that the poll would not report.
    fn sleep(&mut self, deadline: Instant) -> io::Result<Events> {
        let has_work = !self.events.is_empty() || self.slots.values().any(Slot::has_work);
        let next_timer = self.timers.next_wake().unwrap_or(Instant::MAX).min(self.accept_at);
        let wake = if has_work { self.now() } else { deadline.min(next_timer) };
        let mut ready = Events::with_capacity(MAX_CONNECTIONS + 1);
        loop {
            match self.poll.poll(&mut ready, Some(wake.since(self.now()))) {
                // The process was stopped and continued. Poll again for what arrived meanwhile.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => return result.map(|()| ready),
            }
        }
    }

    fn fire_timers(&mut self, now: Instant) {
        let mut fired = Vec::new();
        self.timers.advance(now, &mut fired);
        for (_, timer) in fired {
            match timer {
                Timer::Dial(peer) => self.dial(peer),
                Timer::Expire(token) if !self.is_expendable(token) => {}
                Timer::Expire(token) if self.connection(token).is_draining() => {
                    let slot = self.slots.get_mut(&token).expect("it is open");
                    slot.idle_timer = self.timers.insert(now + self.idle_timeout, timer);
                }
                Timer::Expire(token) => self.close(token, &ErrorKind::TimedOut.into()),
            }
        }
    }

    /// Accepts up to [`TURN_LIMIT`] waiting connections. One event may stand for many.
    fn accept(&mut self) {
        for _ in 0..TURN_LIMIT {
            let stream = self.listener.accept();
            if let Err(error) = stream.and_then(|(stream, _)| self.add(stream, Remote::Unknown)) {
                self.accept_at = if error.kind() == ErrorKind::WouldBlock {
                    Instant::MAX
                } else {
                    // No event will announce that a file descriptor has become free.
                    warn!("cannot accept a connection: {error}");
                    self.now() + ACCEPT_RETRY
                };
                return;
            }
        }
    }

    fn dial(&mut self, peer: NodeId) {
        if self.has_connection(Remote::Dialled(peer)) || self.has_connection(Remote::Linked(peer)) {
            return;
        }
        let port = self.members.port_of(peer).expect("every peer has a port");
        // `connect` does not wait. If the peer refuses the connection, the first read fails.
        let stream = TcpStream::connect(address(port));
        if let Err(error) = stream.and_then(|stream| self.add(stream, Remote::Dialled(peer))) {
            self.on_closed(Remote::Dialled(peer), &error);
        }
    }

    /// Adds a connection. At the limit, closes the one that has been idle longest and is not a
    /// link, so that idle connections cannot lock out a new client or a peer.
    fn add(&mut self, stream: TcpStream, remote: Remote) -> io::Result<()> {
        self.last_token.0 += 1;
        let mut connection = Connection::new(stream, self.poll.registry(), self.last_token)?;
        if remote != Remote::Unknown {
            connection.send(FrameKind::PeerHello, &self.members);
        }
        let now = self.now();
        let idle_timer =
            self.timers.insert(now + self.idle_timeout, Timer::Expire(self.last_token));
        self.slots.insert(self.last_token, Slot { connection, remote, active_at: now, idle_timer });
        if self.slots.len() > MAX_CONNECTIONS {
            let expendable = self.slots.keys().filter(|token| self.is_expendable(**token));
            let idlest = expendable.min_by_key(|token| self.slots[token].active_at);
            let idlest = *idlest.expect("the new connection is not a link yet");
            self.close(idlest, &ErrorKind::QuotaExceeded.into());
        }
        Ok(())
    }

    /// Takes up to [`TURN_LIMIT`] frames from one connection, and turns them into events.
    fn receive(&mut self, token: Token) -> io::Result<()> {
        for _ in 0..TURN_LIMIT {
            let slot = self.slots.get_mut(&token).expect("it is open");
            if !slot.has_work() {
                break;
            }
            let Some(frame) = slot.connection.receive()? else { break };
            // Only a whole frame counts, or a sender could hold a connection with a byte at a time.
            slot.active_at = self.clock.now();
            self.timers.reschedule(slot.idle_timer, slot.active_at + self.idle_timeout);
            self.on_frame(token, frame)?;
        }
        Ok(())
    }

    // ANCHOR: on_frame
    fn on_frame(&mut self, token: Token, Frame { kind, payload }: Frame) -> io::Result<()> {
        let Slot { connection, remote, .. } = self.slots.get_mut(&token).expect("it is open");
        match (*remote, kind) {
            (Remote::Unknown, FrameKind::PeerHello) => {
                let peer = self.members.check(&take_whole(payload)?)?;
                connection.send(FrameKind::PeerHello, &self.members);
                *remote = Remote::Linked(peer);
                self.events.push(Event::Link(peer, LinkEvent::Up));
            }
            (Remote::Dialled(peer), FrameKind::PeerHello) => {
                // Nodes with equal lists of ports also agree on which id has the dialled port.
                self.members.check(&take_whole(payload)?)?;
                *remote = Remote::Linked(peer);
                self.events.push(Event::Link(peer, LinkEvent::Up));
            }
            (Remote::Linked(peer), FrameKind::Message) => {
                self.events.push(Event::Message(peer, take_whole(payload)?));
            }
            (Remote::Unknown | Remote::Client, FrameKind::Request) => {
                *remote = Remote::WaitingClient;
                self.events.push(Event::Request(token, take_whole(payload)?));
            }
            _ => return Err(io::Error::new(ErrorKind::InvalidData, "unexpected frame")),
        }
        Ok(())
    }
    // ANCHOR_END: on_frame

    /// Calls `act` with the token of each connection, and closes those for which it fails.
    fn for_each_connection(&mut self, act: impl Fn(&mut Self, Token) -> io::Result<()>) {
        for token in Vec::from_iter(self.slots.keys().copied()) {
            if let Err(error) = act(self, token) {
                self.close(token, &error);
            }
        }
    }

    fn close(&mut self, token: Token, error: &io::Error) {
        if error.kind() == ErrorKind::InvalidData {
            warn!("closing a connection: {error}");
        }
        // Dropping the socket closes it, and removes it from the poll.
        if let Some(slot) = self.slots.remove(&token) {
            self.timers.cancel(slot.idle_timer);
            self.on_closed(slot.remote, error);
        }
    }

    // ANCHOR: on_closed
    /// Reports the end of a connection to a peer, and sets the timer that dials it again.
    fn on_closed(&mut self, remote: Remote, error: &io::Error) {
        let (Remote::Dialled(peer) | Remote::Linked(peer)) = remote else { return };
        if error.kind() == ErrorKind::ConnectionRefused {
            // The peer has probably exited, so Raft does not wait for the election timeout. If a
            // firewall has refused instead, the election is unnecessary, but still safe.
            self.events.push(Event::Link(peer, LinkEvent::PeerDead));
        } else if remote == Remote::Linked(peer) && !self.has_connection(remote) {
            // This was the last link to the peer.
            self.events.push(Event::Link(peer, LinkEvent::Down));
        }
        self.timers.insert(self.now() + REDIAL_DELAY, Timer::Dial(peer));
    }
    // ANCHOR_END: on_closed

    fn connection(&mut self, token: Token) -> &mut Connection {
        &mut self.slots.get_mut(&token).expect("it is open").connection
    }

    fn has_connection(&self, wanted: Remote) -> bool {
        self.slots.values().any(|slot| slot.remote == wanted)
    }

    /// Returns whether this connection is open and is not a link.
    fn is_expendable(&self, token: Token) -> bool {
        self.slots.get(&token).is_some_and(|slot| !matches!(slot.remote, Remote::Linked(_)))
    }
}
