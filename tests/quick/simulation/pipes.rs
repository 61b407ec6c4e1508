//! Simulated TCP connections with edge-triggered readiness.
//!
//! A pipe is a connection: two ends and a flow of bytes in each direction. A write enters the flow
//! immediately, up to its capacity, and the world decides when the bytes arrive ([`Action`], then
//! [`Packet`]). A process gets one readiness event per change, in any order, plus some spurious
//! ones. As in the kernel, an event's flags are computed when it is polled. When a socket is
//! dropped, the other end gets a FIN after all written bytes, or a reset if input was left unread.
//!
//! This module also splits the nodes' output into frames for the checkers.

mod ends;
mod flights;
mod watch;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

use kvstore_net::{ConnectionId, Readiness};
use kvstore_testkit::sim_disk::SimDisk;

pub(crate) use self::flights::{Delivery, Piece};
use self::watch::FrameTap;
pub(crate) use self::watch::SentFrame;
use super::addresses::AddressBook;
use super::node::Connection;
use super::pipe_plan::{PipePlan, SocketFault};
use super::rng::Rng;

/// A shared handle to all simulated connections and listeners.
#[derive(Clone)]
pub struct Pipes(pub(super) Rc<RefCell<State>>);

pub struct State {
    pub(super) plan: PipePlan,
    pub(super) rng: Rng,
    pub(super) sites: Vec<Site>,
    pub(super) pipes: BTreeMap<Connection, Pipe>,
    book: AddressBook,
    made: u64,
    actions: Vec<Action>,
    woken: Vec<(Connection, usize)>,
    pub(super) faults: BTreeMap<SocketFault, u64>,
}

/// How a site responds to dials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ListenerState {
    /// No process listens. A machine that has power refuses connections.
    #[default]
    Closed,
    Open,
    /// Connections are accepted and closed immediately, as by a dying process.
    Dying,
}

/// The socket state of one machine.
#[derive(Default)]
pub(super) struct Site {
    is_node: bool,
    /// Whether the process polls for the events of its sockets. Otherwise the world handles each
    /// immediately.
    is_polled: bool,
    pub(super) is_on: bool,
    pub(super) listener: ListenerState,
    pub(super) backlog: VecDeque<Connection>,
    pub(super) is_listener_ready: bool,
    /// Whether the process has run out of file descriptors.
    is_exhausted: bool,
    /// The connection ends with pending readiness events, oldest first.
    edges: Vec<(Connection, usize)>,
    turn: Turn,
    left: Vec<SentFrame>,
}

/// The turn that a process is currently running.
#[derive(Default)]
struct Turn {
    number: u64,
    /// The process's disk, and its sync count at the start of the turn.
    disk: Option<(SimDisk, u64)>,
}

/// A simulated TCP connection. End 0 dialled and end 1 accepts.
pub(super) struct Pipe {
    pub(super) ends: [End; 2],
    /// The bytes written by each end.
    pub(super) flows: [Flow; 2],
    pub(super) dial: Dial,
    /// The address that was dialled.
    address: SocketAddr,
}

/// The state of a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dial {
    InProgress,
    Done,
    Refused,
}

pub(super) struct End {
    pub(super) site: usize,
    /// The process's id for this connection. `None` before it is accepted, and if the process does
    /// not poll.
    id: Option<ConnectionId>,
    has_edge: bool,
    pub(super) is_gone: bool,
    pub(super) is_reset: bool,
    watch: FrameTap,
}

/// One direction of a connection.
///
/// Invariant: `read <= arrived <= written`, and `bytes` holds the bytes from `read` to `written`.
#[derive(Default)]
pub(super) struct Flow {
    bytes: VecDeque<u8>,
    pub(super) written: u64,
    /// The offset up to which bytes are in flight or have arrived.
    pub(super) launched: u64,
    pub(super) arrived: u64,
    pub(super) read: u64,
    /// Whether the writer has closed its end and all its bytes have arrived.
    pub(super) has_ended: bool,
    /// Whether a write would have blocked and no window update has been sent since.
    is_starved: bool,
    /// Whether delivery is suspended by a fault.
    pub(super) is_stalled: bool,
    /// Undelivered data: its end offset, and whether it includes the FIN.
    pub(super) held: Option<(u64, bool)>,
    pub(super) last_arrival: kvstore_core::time::Instant,
}

/// A socket operation of a process, which the world turns into packets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Action {
    pub(super) pipe: Connection,
    pub(super) side: usize,
    /// The number of syncs in the turn before this action.
    pub(super) syncs: u64,
    pub(super) what: ActionKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionKind {
    Dialled,
    /// The process wrote up to this stream offset.
    Wrote(u64),
    /// The process read enough to unblock the writer at the other end.
    FreedBuffer,
    Closed {
        reset: bool,
    },
}

/// A packet in flight on a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Packet {
    /// A connection request.
    Syn,
    /// The response to a dial when a process is listening.
    SynAck,
    /// The response to a dial when no process is listening.
    ConnectionRefused,
    /// The bytes up to offset `upto` arrive at end `to`. `fin` marks the end of the stream.
    Segment { to: usize, upto: u64, fin: bool },
    /// A reset from the other end arrives at end `to`.
    Reset { to: usize },
    /// A reset from a middlebox arrives at end `to`.
    Cut { to: usize },
    /// End `to` may write again.
    WindowUpdate { to: usize },
}

impl Pipes {
    /// Creates a network without connections. The first `nodes` sites run nodes, and so does the
    /// last site, which is for clones.
    pub(crate) fn new(sites: usize, nodes: usize, plan: PipePlan, rng: Rng) -> Self {
        let site = |site| {
            let is_node = site < nodes || site == sites - 1;
            Site { is_node, is_polled: is_node, is_on: true, ..Site::default() }
        };
        Self(Rc::new(RefCell::new(State {
            plan,
            rng,
            sites: (0..sites).map(site).collect(),
            pipes: BTreeMap::new(),
            book: AddressBook::new(sites),
            made: 0,
            actions: Vec::new(),
            woken: Vec::new(),
            faults: BTreeMap::new(),
        })))
    }

    pub fn state(&self) -> RefMut<'_, State> {
        self.0.borrow_mut()
    }

    /// Returns the socket actions since the last call.
    pub(super) fn take_actions(&self) -> Vec<Action> {
        std::mem::take(&mut self.state().actions)
    }

    /// Returns the connection ends that got new events since the last call.
    pub(super) fn take_woken(&self) -> Vec<(Connection, usize)> {
        std::mem::take(&mut self.state().woken)
    }

    /// Returns the sites of a connection's ends, or `None` if both ends are closed.
    pub(crate) fn sites_of(&self, pipe: Connection) -> Option<[usize; 2]> {
        let state = self.state();
        let [one, other] = &state.pipes.get(&pipe)?.ends;
        Some([one.site, other.site])
    }

    /// Returns how often each socket fault occurred.
    pub(crate) fn faults(&self) -> BTreeMap<SocketFault, u64> {
        self.state().faults.clone()
    }

    pub(crate) fn on_fault(&self, fault: SocketFault) {
        self.state().count(fault);
    }

    /// Starts a turn. Until it ends, each action of `site` records the number of syncs of `disk`
    /// that preceded it.
    pub(crate) fn begin_turn(&self, site: usize, disk: &SimDisk) {
        let turn = &mut self.state().sites[site].turn;
        turn.number += 1;
        turn.disk = Some((disk.clone(), disk.operations().1));
    }

    /// Ends a turn and returns the frames that `site` sent during it.
    pub(crate) fn end_turn(&self, site: usize) -> Vec<SentFrame> {
        let site = &mut self.state().sites[site];
        site.turn.disk = None;
        std::mem::take(&mut site.left)
    }

    /// Polls `site`. Returns the events of its connections, and whether its listener is ready.
    pub fn take_events(&self, site: usize) -> (Vec<(ConnectionId, Readiness)>, bool) {
        let state = &mut *self.state();
        let mut edges = std::mem::take(&mut state.sites[site].edges);
        if state.rng.chance(state.plan.oddity_per_million) {
            edges = state.rng.shuffled(&edges);
        }
        let mut events = Vec::new();
        for (name, side) in edges {
            let Some(pipe) = state.pipes.get_mut(&name) else { continue };
            pipe.ends[side].has_edge = false;
            if let Some(id) = pipe.ends[side].id.filter(|_| !pipe.ends[side].is_gone) {
                events.push((id, pipe.readiness(side, state.plan.capacity)));
            }
        }
        if state.rng.chance(state.plan.oddity_per_million) {
            events.extend(state.spurious(site));
        }
        (events, std::mem::take(&mut state.sites[site].is_listener_ready))
    }

    /// Makes the events of a site that is not a node wait for [`Pipes::take_events`].
    pub fn set_polled(&self, site: usize) {
        self.state().sites[site].is_polled = true;
    }

    /// Sets whether the site's process is out of file descriptors.
    pub(crate) fn set_exhausted(&self, site: usize, is_exhausted: bool) {
        self.state().sites[site].is_exhausted = is_exhausted;
    }

    /// Suspends or resumes delivery to end `to`.
    pub(crate) fn set_stalled(&self, pipe: Connection, to: usize, is_stalled: bool) {
        if let Some(pipe) = self.state().pipes.get_mut(&pipe) {
            pipe.flows[1 - to].is_stalled = is_stalled;
        }
    }

    /// Ends all stalls, and marks the data in flight as held so that it can be delivered without
    /// further delay.
    pub(crate) fn end_stalls(&self) {
        let mut state = self.state();
        for flow in state.pipes.values_mut().flat_map(|pipe| &mut pipe.flows) {
            flow.is_stalled = false;
            flow.last_arrival = kvstore_core::time::Instant::ZERO;
            if flow.launched > flow.arrived {
                let (_, fin) = flow.held.unwrap_or_default();
                flow.held = Some((flow.launched, fin));
            }
        }
    }

    /// Sets the state of a site's listener. Unless it is open, the connections in its backlog are
    /// closed.
    pub(crate) fn set_listener(&self, site: usize, listener: ListenerState) {
        let state = &mut *self.state();
        state.sites[site].listener = listener;
        if listener != ListenerState::Open {
            for name in std::mem::take(&mut state.sites[site].backlog) {
                state.leave(name, 1);
            }
        }
    }

    /// Returns the address book.
    pub(crate) fn book(&self) -> RefMut<'_, AddressBook> {
        RefMut::map(self.state(), |state| &mut state.book)
    }

    /// Turns a machine on or off. A machine that is off sends no packets, not even resets.
    pub(crate) fn set_power(&self, site: usize, is_on: bool) {
        self.state().sites[site].is_on = is_on;
    }

    /// Returns the established connections between `site` and the sites that satisfy `is_other`.
    pub(crate) fn pipes_between(
        &self,
        site: usize,
        is_other: impl Fn(usize) -> bool,
    ) -> Vec<Connection> {
        let state = self.state();
        let between = |pipe: &Pipe| {
            let [one, other] = [pipe.ends[0].site, pipe.ends[1].site];
            one == site && is_other(other) || other == site && is_other(one)
        };
        let done = state.pipes.iter().filter(|(_, pipe)| pipe.dial == Dial::Done && between(pipe));
        done.map(|(name, _)| *name).collect()
    }
}

impl Turn {
    fn syncs(&self) -> u64 {
        self.disk.as_ref().map_or(0, |(disk, before)| disk.operations().1 - before)
    }
}

impl Pipe {
    /// Returns the current readiness of one end.
    fn readiness(&self, side: usize, capacity: usize) -> Readiness {
        let incoming = &self.flows[1 - side];
        let is_reset = self.ends[side].is_reset;
        let has_failed = is_reset || self.dial == Dial::Refused;
        let is_connected = self.dial != Dial::InProgress;
        Readiness {
            readable: incoming.arrived > incoming.read || incoming.has_ended || has_failed,
            writable: is_connected && self.flows[side].available(capacity) > 0 || has_failed,
            read_closed: incoming.has_ended || has_failed,
            write_closed: has_failed,
        }
    }
}

impl End {
    fn new(site: usize, id: Option<ConnectionId>) -> Self {
        Self { site, id, has_edge: false, is_gone: false, is_reset: false, watch: FrameTap::new() }
    }
}

impl Flow {
    fn available(&self, capacity: usize) -> usize {
        capacity.saturating_sub(self.bytes.len())
    }

    fn take(&mut self, into: &mut [u8]) {
        let count = into.len();
        let (front, back) = self.bytes.as_slices();
        let cut = front.len().min(count);
        into[..cut].copy_from_slice(&front[..cut]);
        into[cut..].copy_from_slice(&back[..count - cut]);
        self.bytes.drain(..count);
        self.read += count as u64;
    }

    /// Discards all unread bytes.
    pub(super) fn lose(&mut self) {
        self.bytes.clear();
        (self.read, self.arrived) = (self.written, self.written);
    }
}
