//! Byte mode: schedules the packets between sites and injects socket faults.

use std::collections::BTreeMap;

use kvstore_core::time::{Duration, Instant};

use super::{SimEvent, World, gateway};
use crate::node::Connection;
use crate::pipe_plan::SocketFault;
use crate::pipes::{Action, ActionKind, Delivery, ListenerState, Packet, Piece};
use crate::plan::Fault;

/// The delay before a lost segment is retransmitted.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The end of a temporary fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultEnd {
    /// Delivery to this end of a connection resumes.
    Flow(Connection, usize),
    /// A process has descriptors again.
    Descriptors(usize),
    /// A faulty listener becomes open if its process is running, and closed otherwise.
    Listener(usize),
    /// All names resolve correctly again.
    Names,
}

impl World {
    /// Returns how often each socket fault has occurred.
    pub(crate) fn socket_faults(&self) -> BTreeMap<SocketFault, u64> {
        self.network.pipes.faults()
    }

    /// Schedules the packets for all pending socket actions. `departures[n]` is the departure time
    /// of an action that followed n syncs of the turn.
    pub fn launch(&mut self, departures: &[Instant]) {
        for action in self.network.pipes.take_actions() {
            self.launch_one(action, departures[action.syncs as usize]);
        }
        self.wake_ends();
    }

    fn launch_one(&mut self, Action { pipe, side, what, .. }: Action, depart: Instant) {
        let to = 1 - side;
        match what {
            ActionKind::Dialled => self.fly(pipe, side, depart, Packet::Syn),
            ActionKind::Wrote(upto) => {
                let depart = self.network.transmit(pipe, side, upto, depart);
                for Piece { upto, takes } in self.network.pipes.pieces(pipe, side, upto) {
                    self.fly_for(
                        pipe,
                        side,
                        depart,
                        takes,
                        Packet::Segment { to, upto, fin: false },
                    );
                }
            }
            ActionKind::FreedBuffer => self.fly(pipe, side, depart, Packet::WindowUpdate { to }),
            ActionKind::Closed { reset: true } => {
                self.fly(pipe, side, depart, Packet::Reset { to })
            }
            ActionKind::Closed { reset: false } => {
                let upto = self.network.pipes.written(pipe, side);
                self.fly(pipe, side, depart, Packet::Segment { to, upto, fin: true });
            }
        }
    }

    /// Sends a packet from one end. Packets from the same end arrive in order.
    fn fly(&mut self, pipe: Connection, from: usize, depart: Instant, flight: Packet) {
        self.fly_for(pipe, from, depart, Duration::ZERO, flight);
    }

    /// Sends a packet that occupies the link for `takes`.
    fn fly_for(
        &mut self,
        pipe: Connection,
        from: usize,
        depart: Instant,
        takes: Duration,
        flight: Packet,
    ) {
        let mut at = depart + self.network.latency();
        if self.network.is_lost() {
            at += RETRANSMISSION;
        }
        if let Some(at) = self.network.pipes.in_order(pipe, from, at, takes) {
            self.queue.add(at, SimEvent::Flight { pipe, flight });
        }
    }

    pub(super) fn on_flight(&mut self, pipe: Connection, flight: Packet) {
        let Some(sites) = self.network.pipes.sites_of(pipe) else { return };
        let is_open = |from: usize, to: usize| self.network.is_open(sites[from], sites[to]);
        match flight {
            Packet::Syn
                if is_open(0, 1) && self.impostors.hide(sites[1]) && self.is_for_cluster(pipe) =>
            {
                self.fly(pipe, 1, self.now, Packet::ConnectionRefused);
            }
            Packet::Syn if is_open(0, 1) => self.on_syn(pipe),
            Packet::SynAck if is_open(1, 0) => {
                if !self.network.pipes.on_connected(pipe) {
                    self.fly(pipe, 0, self.now, Packet::Reset { to: 1 });
                }
            }
            Packet::ConnectionRefused if is_open(1, 0) => self.network.pipes.on_refused(pipe),
            Packet::Syn | Packet::SynAck | Packet::ConnectionRefused => {
                self.network.pipes.on_fault(SocketFault::Silence)
            }
            Packet::Segment { to, upto, fin } => {
                let arrives = is_open(1 - to, to);
                if self.network.pipes.on_segment(pipe, to, upto, fin, arrives) == Delivery::Unknown
                {
                    self.fly(pipe, to, self.now, Packet::Reset { to: 1 - to });
                }
            }
            Packet::Reset { to } if is_open(1 - to, to) => self.network.pipes.on_reset(pipe, to),
            Packet::Reset { .. } => {}
            Packet::Cut { to } => self.network.pipes.on_reset(pipe, to),
            Packet::WindowUpdate { to } => self.network.pipes.on_window_update(pipe, to),
        }
        self.wake_ends();
    }

    fn on_syn(&mut self, pipe: Connection) {
        match self.network.pipes.on_syn(pipe) {
            Some(ListenerState::Open) => self.fly(pipe, 1, self.now, Packet::SynAck),
            Some(ListenerState::Dying) => {
                self.fly(pipe, 1, self.now, Packet::SynAck);
                let reset = self.streams.faults.chance(500_000);
                let thrown_out = if reset {
                    Packet::Reset { to: 0 }
                } else {
                    Packet::Segment { to: 0, upto: 0, fin: true }
                };
                self.fly(pipe, 1, self.now, thrown_out);
            }
            Some(ListenerState::Closed) => self.fly(pipe, 1, self.now, Packet::ConnectionRefused),
            None => self.network.pipes.on_fault(SocketFault::Silence),
        }
    }

    /// Wakes the owners of sockets with new events: nodes in their next turn, clients immediately.
    fn wake_ends(&mut self) {
        for (pipe, side) in self.network.pipes.take_woken() {
            let Some(sites) = self.network.pipes.sites_of(pipe) else { continue };
            match sites[side] {
                site if self.impostors.occupy(site) => {
                    self.queue.add(self.now, SimEvent::TurnOfImpostor { site })
                }
                node if node < self.plan.nodes => self.schedule_turn_when_free(node),
                site if self.plan.gateways > 0 => self.queue.add(
                    self.now,
                    SimEvent::Gateway(gateway::Wakeup::Ready(site - self.plan.nodes)),
                ),
                _ => self.on_line_ready(pipe),
            }
        }
    }

    /// Resets all connections between `node` and the sites that satisfy `is_other`, as a middlebox
    /// would.
    pub(super) fn cut_pipes(&mut self, node: usize, is_other: impl Fn(usize) -> bool) {
        for pipe in self.network.pipes.pipes_between(node, is_other) {
            for to in 0..2 {
                let at = self.now + self.network.latency();
                self.queue.add(at, SimEvent::Flight { pipe, flight: Packet::Cut { to } });
            }
        }
    }

    /// Delivers the held segments that are no longer blocked: immediately if `at_once`, and
    /// otherwise after a retransmission delay.
    pub(super) fn release_held(&mut self, at_once: bool) {
        let network = &self.network;
        for (pipe, to, upto, fin) in
            self.network.pipes.take_held(|from, to| network.is_open(from, to))
        {
            let timeout = if at_once { Duration::ZERO } else { RETRANSMISSION };
            let pause =
                self.streams.faults.duration(Duration::ZERO, timeout) + self.network.latency();
            let flight = Packet::Segment { to, upto, fin };
            self.queue.add(self.now + pause, SimEvent::Flight { pipe, flight });
        }
    }

    /// Injects a socket fault.
    pub(super) fn on_socket_fault(&mut self, fault: Fault, node: usize) {
        match fault {
            Fault::StreamStall => self.stall_flow(node),
            Fault::NoDescriptors => self.exhaust(node),
            Fault::FaultyListener => self.make_listener_faulty(node),
            other => unreachable!("{other:?} is no fault of sockets"),
        }
    }

    /// Stalls one direction of a random connection between `node` and another node.
    fn stall_flow(&mut self, node: usize) {
        let nodes = self.plan.nodes;
        let pipes = self.network.pipes.pipes_between(node, |other| other < nodes);
        if pipes.is_empty() {
            return;
        }
        let pipe = self.streams.faults.pick(&pipes);
        let to = self.streams.faults.index(2);
        self.network.pipes.set_stalled(pipe, to, true);
        let until = self.now + self.how_long();
        self.queue.add(until, SimEvent::Relief(FaultEnd::Flow(pipe, to)));
    }

    fn exhaust(&mut self, node: usize) {
        self.network.pipes.set_exhausted(node, true);
        let until = self.now + self.how_long();
        self.queue.add(until, SimEvent::Relief(FaultEnd::Descriptors(node)));
    }

    /// Makes a healthy node's listener accept and immediately close connections for a while, as a
    /// broken proxy would. Existing connections may be reset too.
    fn make_listener_faulty(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            if self.streams.faults.chance(700_000) {
                self.cut_pipes(node, |_| true);
            }
            self.network.pipes.set_listener(node, ListenerState::Dying);
            let until = self.now + self.how_long();
            self.queue.add(until, SimEvent::Relief(FaultEnd::Listener(node)));
            self.launch(&[self.now]);
        }
    }

    pub(super) fn on_relief(&mut self, relief: FaultEnd) {
        match relief {
            FaultEnd::Flow(pipe, to) => {
                self.network.pipes.set_stalled(pipe, to, false);
                self.release_held(false);
            }
            FaultEnd::Descriptors(node) => self.network.pipes.set_exhausted(node, false),
            FaultEnd::Names => self.network.pipes.book().correct(),
            FaultEnd::Listener(node) => self.settle_listener(node),
        }
    }

    fn settle_listener(&mut self, node: usize) {
        let lives = self.nodes[node].process.is_some() || self.impostors.occupy(node);
        self.network
            .pipes
            .set_listener(node, if lives { ListenerState::Open } else { ListenerState::Closed });
        self.launch(&[self.now]);
    }

    /// Opens the listener of a starting process.
    pub(super) fn open_listener(&mut self, node: usize) {
        self.network.pipes.set_power(node, true);
        self.network.pipes.set_exhausted(node, false);
        self.draw_relocation(node);
        self.network.pipes.set_listener(node, ListenerState::Open);
        self.launch(&[self.now]);
        self.release_held(false);
    }

    /// Closes the listener of a process that has exited. It may keep accepting for up to 5 ms.
    pub(super) fn close_listener(&mut self, node: usize, with_power: bool) {
        let lingers = with_power && self.streams.faults.chance(750_000);
        self.network
            .pipes
            .set_listener(node, if lingers { ListenerState::Dying } else { ListenerState::Closed });
        if lingers {
            let pause = self.streams.faults.duration(Duration::ZERO, Duration::from_millis(5));
            self.queue.add(self.now + pause, SimEvent::Relief(FaultEnd::Listener(node)));
        }
        self.launch(&[self.now]);
    }

    /// Ends all socket faults and delivers the held segments.
    pub(super) fn heal_pipes(&mut self) {
        for node in 0..self.plan.nodes {
            self.network.pipes.set_exhausted(node, false);
            self.settle_listener(node);
        }
        self.end_impostors();
        self.network.pipes.book().correct();
        self.network.pipes.end_stalls();
        self.forget_operators();
        self.release_held(true);
    }
}
