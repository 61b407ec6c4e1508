//! The operations of a simulated socket: dial, accept, read, write and close.

use std::io::ErrorKind;
use std::net::SocketAddr;

use kvstore_net::{ConnectionId, Readiness};

use super::{Action, ActionKind, Dial, End, Pipe, State};
use crate::node::Connection;
use crate::pipe_plan::SocketFault;
use crate::sockets::{EAGAIN, ECONNABORTED, EMFILE};

impl State {
    pub(crate) fn count(&mut self, fault: SocketFault) {
        *self.faults.entry(fault).or_insert(0) += 1;
    }

    /// Creates a connection and queues its SYN.
    pub fn dial(
        &mut self,
        from: usize,
        address: SocketAddr,
        id: Option<ConnectionId>,
    ) -> Connection {
        self.made += 1;
        let name = Connection(self.made);
        let mut ends = [End::new(from, id), End::new(self.book.holder(address), None)];
        ends[1].is_gone = true; // until the dial arrives
        self.pipes.insert(
            name,
            Pipe { ends, flows: Default::default(), dial: Dial::InProgress, address },
        );
        self.act(name, 0, ActionKind::Dialled);
        name
    }

    /// Accepts the next connection in a site's backlog, or returns an `errno` value.
    pub(crate) fn accept(&mut self, site: usize, id: ConnectionId) -> Result<Connection, i32> {
        if self.is_exhausted(site) {
            return Err(EMFILE);
        }
        let Some(name) = self.sites[site].backlog.pop_front() else {
            return Err(EAGAIN);
        };
        let end =
            &mut self.pipes.get_mut(&name).expect("a connection in the backlog exists").ends[1];
        if end.is_reset && self.rng.chance(500_000) {
            self.leave(name, 1);
            self.count(SocketFault::AbortedAccept);
            return Err(ECONNABORTED);
        }
        end.id = Some(id);
        self.edge(name, 1);
        Ok(name)
    }

    pub(crate) fn is_exhausted(&mut self, site: usize) -> bool {
        let is_exhausted = self.sites[site].is_exhausted;
        if is_exhausted {
            self.count(SocketFault::OutOfDescriptors);
        }
        is_exhausted
    }

    pub(crate) fn act(&mut self, pipe: Connection, side: usize, what: ActionKind) {
        let site = self.pipes[&pipe].ends[side].site;
        let syncs = self.sites[site].turn.syncs();
        self.actions.push(Action { pipe, side, syncs, what });
    }

    /// Queues a readiness event for an end.
    pub(crate) fn edge(&mut self, name: Connection, side: usize) {
        let Some(pipe) = self.pipes.get_mut(&name) else { return };
        let end = &mut pipe.ends[side];
        let site = &mut self.sites[end.site];
        if end.is_gone || site.is_polled && end.id.is_none() {
            return; // closed, or not accepted yet
        }
        if !std::mem::replace(&mut end.has_edge, site.is_polled) {
            if site.is_polled {
                site.edges.push((name, side));
            }
            self.woken.push((name, side));
        }
    }

    /// Adds a connection to the backlog of the site that was dialled.
    pub(crate) fn enqueue_connection(&mut self, name: Connection) {
        let end = &mut self.pipes.get_mut(&name).expect("its dial has just arrived").ends[1];
        end.is_gone = false;
        let site = &mut self.sites[end.site];
        site.backlog.push_back(name);
        site.is_listener_ready = true;
        self.woken.push((name, 1));
    }

    /// Closes an end. This sends a FIN, or a reset if input was left unread.
    pub fn leave(&mut self, name: Connection, side: usize) {
        let Some(pipe) = self.pipes.get_mut(&name) else { return };
        let end = &mut pipe.ends[side];
        if std::mem::replace(&mut end.is_gone, true) {
            return;
        }
        let site = end.site;
        let other = 1 - side;
        let incoming = &pipe.flows[other];
        let reset = pipe.dial != Dial::Done || incoming.arrived > incoming.read;
        let is_over = end.is_reset || pipe.ends[other].is_gone;
        if self.sites[site].is_on && !is_over {
            self.act(name, side, ActionKind::Closed { reset });
        }
        if self.pipes[&name].ends.iter().all(|end| end.is_gone) {
            self.pipes.remove(&name);
        }
    }

    /// Returns whether a dial has succeeded, or why it has failed.
    pub fn finish_connect(&self, name: Connection) -> Result<bool, ErrorKind> {
        let pipe = &self.pipes[&name];
        match pipe.dial {
            Dial::InProgress if pipe.ends[0].is_reset => Err(ErrorKind::ConnectionReset),
            Dial::InProgress => Ok(false),
            Dial::Done => Ok(true),
            Dial::Refused => Err(ErrorKind::ConnectionRefused),
        }
    }

    /// Reads the bytes that have arrived at an end.
    pub fn read(
        &mut self,
        name: Connection,
        side: usize,
        buffer: &mut [u8],
    ) -> Result<usize, ErrorKind> {
        if self.rng.chance(self.plan.interrupts_per_million) {
            self.count(SocketFault::Interrupted);
            return Err(ErrorKind::Interrupted);
        }
        let capacity = self.plan.capacity;
        let pipe = self.pipes.get_mut(&name).expect("an open socket has its pipe");
        let is_reset = pipe.ends[side].is_reset;
        let flow = &mut pipe.flows[1 - side];
        let there = (flow.arrived - flow.read) as usize;
        if there == 0 {
            return match (is_reset, flow.has_ended) {
                (true, _) => Err(ErrorKind::ConnectionReset),
                (false, true) => Ok(0),
                (false, false) => Err(ErrorKind::WouldBlock),
            };
        }
        let count = there.min(buffer.len());
        flow.take(&mut buffer[..count]);
        if flow.is_starved && flow.available(capacity) >= capacity.div_ceil(3) {
            flow.is_starved = false;
            self.act(name, side, ActionKind::FreedBuffer);
        }
        Ok(count)
    }

    /// Writes as many bytes as fit into the end's buffer.
    pub fn write(
        &mut self,
        name: Connection,
        side: usize,
        bytes: &[u8],
    ) -> Result<usize, ErrorKind> {
        if self.rng.chance(self.plan.interrupts_per_million) {
            self.count(SocketFault::Interrupted);
            return Err(ErrorKind::Interrupted);
        }
        let pipe = self.pipes.get_mut(&name).expect("an open socket has its pipe");
        let end = &mut pipe.ends[side];
        let flow = &mut pipe.flows[side];
        let turn = &self.sites[end.site].turn;
        if end.is_reset {
            return Err(ErrorKind::BrokenPipe);
        }
        let available = flow.available(self.plan.capacity);
        if available == 0 {
            flow.is_starved = true;
            end.watch.blocked_in = Some(turn.number);
            self.count(SocketFault::FullBuffer);
            return Err(ErrorKind::WouldBlock);
        }
        let is_short = self.rng.chance(self.plan.oddity_per_million);
        let limit =
            if is_short { self.rng.between(1, available as u64) as usize } else { available };
        let part = &bytes[..bytes.len().min(limit)];
        flow.bytes.extend(part);
        if self.sites[end.site].is_node {
            end.watch.push(part, turn.number);
        }
        flow.written += part.len() as u64;
        let written = flow.written;
        if part.len() < bytes.len() {
            self.count(SocketFault::ShortWrite);
        }
        self.note_frames(name, side);
        self.act(name, side, ActionKind::Wrote(written));
        Ok(part.len())
    }

    /// Returns a spurious event for a random connection of `site`.
    pub(crate) fn spurious(&mut self, site: usize) -> Option<(ConnectionId, Readiness)> {
        let ends = self.pipes.values().flat_map(|pipe| &pipe.ends);
        let local = ends.filter(|end| end.site == site && !end.is_gone).filter_map(|end| end.id);
        let local: Vec<ConnectionId> = local.collect();
        if local.is_empty() {
            return None;
        }
        self.count(SocketFault::SpuriousEvent);
        let readable = self.rng.chance(700_000);
        let writable = self.rng.chance(700_000);
        Some((self.rng.pick(&local), Readiness { readable, writable, ..Readiness::default() }))
    }
}
