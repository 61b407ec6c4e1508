//! Delivery of simulated packets, and their effect on connections.

use kvstore_core::time::{Duration, Instant};

use super::{Dial, ListenerState, Pipes};
use crate::addresses::refuses_when_vacant;
use crate::node::Connection;
use crate::pipe_plan::SocketFault;

/// The result of delivering a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The segment was delivered, or is held for later delivery.
    Taken,
    /// The receiver has closed this connection and must reply with a reset.
    Unknown,
}

/// The packet size on a link with limited bandwidth.
const PACKET_BYTES: u64 = 100;

/// A fragment of one write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    /// The stream offset at which the fragment ends.
    pub(crate) upto: u64,
    /// How long the fragment occupies the link.
    pub(crate) takes: Duration,
}

impl Pipes {
    /// Splits the bytes that an end wrote since the last call into fragments.
    pub(crate) fn pieces(&self, pipe: Connection, side: usize, upto: u64) -> Vec<Piece> {
        let state = &mut *self.state();
        let Some(pipe) = state.pipes.get_mut(&pipe) else { return Vec::new() };
        let from = std::mem::replace(&mut pipe.flows[side].launched, upto);
        let is_link = pipe.ends.iter().all(|end| state.sites[end.site].is_node);
        if let Some(bytes_per_second) = state.plan.bytes_per_second.filter(|_| is_link) {
            let begins = (from..upto).step_by(PACKET_BYTES as usize);
            let piece = |from: u64| {
                let bytes = PACKET_BYTES.min(upto - from);
                let takes = Duration::from_nanos(bytes * 1_000_000_000 / bytes_per_second);
                Piece { upto: from + bytes, takes }
            };
            return begins.map(piece).collect();
        }
        let mut pieces = vec![upto];
        if upto > from + 1 && state.rng.chance(state.plan.fragments_per_million) {
            let cuts = state.rng.between(1, 3);
            pieces.extend((0..cuts).map(|_| state.rng.between(from + 1, upto - 1)));
            pieces.sort_unstable();
            pieces.dedup();
            state.count(SocketFault::Fragment);
        }
        pieces.into_iter().map(|upto| Piece { upto, takes: Duration::ZERO }).collect()
    }

    /// Returns the total number of bytes that an end has written.
    pub(crate) fn written(&self, pipe: Connection, side: usize) -> u64 {
        self.state().pipes.get(&pipe).map_or(0, |pipe| pipe.flows[side].written)
    }

    /// Returns the arrival time of a packet from end `from`: no earlier than `at`, and at least
    /// `takes` after the previous packet. Returns `None` if the connection no longer exists.
    pub(crate) fn in_order(
        &self,
        pipe: Connection,
        from: usize,
        at: Instant,
        takes: Duration,
    ) -> Option<Instant> {
        let mut state = self.state();
        let last = &mut state.pipes.get_mut(&pipe)?.flows[from].last_arrival;
        *last = at.max(*last + takes.max(Duration::from_nanos(1)));
        Some(*last)
    }

    /// Delivers a SYN and returns the state of the listener, or `None` if there is no response.
    pub(crate) fn on_syn(&self, name: Connection) -> Option<ListenerState> {
        let state = &mut *self.state();
        let pipe = state.pipes.get_mut(&name).filter(|pipe| !pipe.ends[0].is_gone)?;
        if state.book.is_vacant(pipe.address) {
            return refuses_when_vacant(pipe.address).then_some(ListenerState::Closed);
        }
        // The address may have changed hands since the dial began.
        pipe.ends[1].site = state.book.holder(pipe.address);
        let site = &state.sites[pipe.ends[1].site];
        if !site.is_on {
            return None;
        }
        let listener = site.listener;
        match listener {
            ListenerState::Open => state.enqueue_connection(name),
            ListenerState::Closed => {}
            ListenerState::Dying => state.count(SocketFault::DyingListener),
        }
        Some(listener)
    }

    /// Completes a dial. Returns false if the dialler has closed its socket meanwhile.
    pub(crate) fn on_connected(&self, name: Connection) -> bool {
        let state = &mut *self.state();
        let Some(pipe) = state.pipes.get_mut(&name) else { return true };
        if pipe.ends[0].is_gone {
            return false;
        }
        pipe.dial = Dial::Done;
        state.edge(name, 0);
        true
    }

    /// Fails a dial with "connection refused".
    pub(crate) fn on_refused(&self, name: Connection) {
        let state = &mut *self.state();
        let Some(pipe) = state.pipes.get_mut(&name) else { return };
        pipe.dial = Dial::Refused;
        state.count(SocketFault::Refused);
        state.edge(name, 0);
    }

    /// Delivers bytes to end `to`, or holds them if the route is blocked. `fin` marks the end of
    /// the stream.
    pub(crate) fn on_segment(
        &self,
        name: Connection,
        to: usize,
        upto: u64,
        fin: bool,
        is_open: bool,
    ) -> Delivery {
        let state = &mut *self.state();
        let Some(pipe) = state.pipes.get_mut(&name) else { return Delivery::Taken };
        let end = &mut pipe.ends[to];
        let flow = &mut pipe.flows[1 - to];
        if !is_open || flow.is_stalled || !state.sites[end.site].is_on {
            let (held, is_last) = flow.held.unwrap_or((upto, fin));
            flow.held = Some((held.max(upto), is_last || fin));
            state.count(SocketFault::Held);
            return Delivery::Taken;
        }
        if end.is_gone {
            let is_news = upto > flow.arrived;
            (flow.arrived, flow.read) = (upto.max(flow.arrived), upto.max(flow.arrived));
            if is_news {
                state.count(SocketFault::HalfOpen);
            }
            return if is_news { Delivery::Unknown } else { Delivery::Taken };
        }
        if end.is_reset {
            return Delivery::Taken;
        }
        flow.arrived = flow.arrived.max(upto);
        flow.has_ended |= fin;
        if fin {
            state.count(SocketFault::Ended);
        }
        state.edge(name, to);
        Delivery::Taken
    }

    /// Delivers a reset to an end. Its unread input may be kept or lost.
    pub(crate) fn on_reset(&self, name: Connection, to: usize) {
        let state = &mut *self.state();
        let Some(pipe) = state.pipes.get_mut(&name) else { return };
        if pipe.ends[to].is_gone || pipe.ends[to].is_reset {
            return;
        }
        pipe.ends[to].is_reset = true;
        if state.rng.chance(500_000) {
            pipe.flows[1 - to].lose();
        }
        state.count(SocketFault::Reset);
        state.edge(name, to);
    }

    /// Notifies an end that it may write again.
    pub(crate) fn on_window_update(&self, name: Connection, to: usize) {
        self.state().edge(name, to);
    }

    /// Takes the held segments that can now be delivered, as (connection, receiving end, end
    /// offset, FIN).
    pub(crate) fn take_held(
        &self,
        is_open: impl Fn(usize, usize) -> bool,
    ) -> Vec<(Connection, usize, u64, bool)> {
        let state = &mut *self.state();
        let mut freed = Vec::new();
        for (name, pipe) in &mut state.pipes {
            for to in 0..2 {
                let from_site = pipe.ends[1 - to].site;
                let to_site = pipe.ends[to].site;
                let flow = &mut pipe.flows[1 - to];
                if !flow.is_stalled
                    && state.sites[to_site].is_on
                    && is_open(from_site, to_site)
                    && let Some((upto, fin)) = flow.held.take()
                {
                    freed.push((*name, to, upto, fin));
                }
            }
        }
        freed
    }
}
