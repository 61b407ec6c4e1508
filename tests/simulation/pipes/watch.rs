//! What leaves nodes' sockets, cut into frames again for the checkers.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use kvstore::net::ConnectionId;
use kvstore::types::{BootNumber, Term};
use kvstore::wire::Reader;
use kvstore::wire::entry::Member;
use kvstore::wire::frame::{self, Frame, FrameKind};
use kvstore::wire::hello::PeerHello;
use kvstore::wire::peer::Message;

use super::{Pipe, Pipes, State};
use crate::node::Connection;
use crate::open_tls;

/// Cuts what an end writes into frames.
pub(super) struct FrameTap {
    /// What was written and is in no frame yet; with TLS, in no record.
    written: BytesMut,
    /// With TLS: what records said and is in no frame yet, and where the last of them ended.
    opened: (BytesMut, u64),
    /// In which turn a write blocked, if what was left then has not been written since.
    pub(super) blocked_in: Option<u64>,
    /// What is written in this turn may have been queued in an earlier one.
    pub(super) late_in: u64,
    /// Its introduction: where it ends, and which boot of whom it names.
    pub(super) hello: Option<(u64, (Member, BootNumber))>,
    /// It has sent a message.
    is_link: bool,
    /// What it said as a leader: where that ends, and in which term it was.
    pub(super) as_leader: VecDeque<(u64, Term)>,
}

/// A frame that left a node's socket.
pub(crate) struct SentFrame {
    pub(crate) pipe: Connection,
    /// The node at the other end, if it has introduced itself.
    pub(crate) to: Option<Member>,
    pub(crate) frame: Frame,
    /// After how many of the turn's syncs.
    pub(crate) syncs: u64,
    /// The socket was full before: the frame may be of an earlier turn.
    pub(crate) is_late: bool,
    /// The other end is of an older boot than one that this process has shaken hands with.
    pub(crate) is_outlived: bool,
}

impl Pipes {
    /// The terms in which a leader speaks in what this site's process could read now of its link to
    /// it: whole messages. What waits in a connection that the process has given up for another is
    /// nobody's any more.
    pub(crate) fn unread_of_leader(&self, site: usize, link: ConnectionId) -> Vec<Term> {
        let mut state = self.state();
        let is_link = |pipe: &Pipe, side: usize| {
            let end = &pipe.ends[side];
            end.site == site && end.id == Some(link) && !end.is_gone
        };
        let mut ends = state.pipes.values_mut().flat_map(|pipe| {
            let side = (0..2).find(|side| is_link(pipe, *side));
            side.map(|side| (pipe, side))
        });
        let Some((pipe, side)) = ends.next() else { return Vec::new() };
        let flow = &pipe.flows[1 - side];
        let said = &mut pipe.ends[1 - side].watch.as_leader;
        said.retain(|(end, _)| *end > flow.read);
        said.iter().filter(|(end, _)| *end <= flow.arrived).map(|(_, term)| *term).collect()
    }
}

impl State {
    /// Notes the frames that are complete with what an end has just written.
    pub(super) fn note_frames(&mut self, name: Connection, side: usize) {
        let pipe = self.pipes.get_mut(&name).expect("it has just been written to");
        let (site, to) = (pipe.ends[side].site, pipe.ends[1 - side].site);
        if !self.sites[site].is_node {
            return;
        }
        let (turn, written) = (&self.sites[site].turn, pipe.flows[side].written);
        let (number, syncs) = (turn.number, turn.syncs());
        let mut frames = Vec::new();
        let watch = &mut pipe.ends[side].watch;
        while let Some((frame, end)) = watch.next_frame(written, self.plan.is_secured) {
            match frame.kind {
                FrameKind::PeerHello if watch.hello.is_none() => {
                    let hello = PeerHello::decode(&mut Reader::new(frame.payload.clone()));
                    let hello = hello.expect("a node's introduction can be read");
                    watch.hello = Some((end, (hello.member(), hello.boot)));
                }
                FrameKind::Message => {
                    watch.is_link = true;
                    watch.as_leader.extend(leader_term(&frame.payload).map(|term| (end, term)))
                }
                _ => {}
            }
            frames.push(frame);
        }
        let is_late = watch.late_in == number;
        let is_outlived = frames.iter().any(|frame| frame.kind == FrameKind::Message)
            && self.is_outlived(site, to, name, side);
        let to = self.pipes[&name].ends[1 - side].watch.hello.map(|(_, (member, _))| member);
        for frame in frames {
            let left = SentFrame { pipe: name, to, frame, syncs, is_late, is_outlived };
            self.sites[site].left.push(left);
        }
    }

    /// Whether a process talks to an older boot of another site than one that it believes: it has read
    /// that one's introduction, and has answered it or, if it has dialled, sent a message.
    fn is_outlived(&self, site: usize, to: usize, name: Connection, side: usize) -> bool {
        let boot_behind = |pipe: &Pipe, side: usize| {
            let (end, boot) = pipe.ends[1 - side].watch.hello?;
            (end <= pipe.flows[1 - side].read).then_some(boot)
        };
        let Some((member, here)) = boot_behind(&self.pipes[&name], side) else { return false };
        self.pipes.values().any(|pipe| {
            let mine = (0..2).find(|end| pipe.ends[*end].site == site && pipe.ends[1 - *end].site == to);
            mine.is_some_and(|end| {
                let watch = &pipe.ends[end].watch;
                let is_trusted = if end == 0 { watch.is_link } else { watch.hello.is_some() };
                let is_later =
                    boot_behind(pipe, end).is_some_and(|(other, boot)| other == member && here < boot);
                !pipe.ends[end].is_gone && is_trusted && is_later
            })
        })
    }
}

/// The term of a message that only a leader sends, and that is heard as such.
fn leader_term(payload: &Bytes) -> Option<Term> {
    match Message::decode(payload.clone()) {
        Ok(Message::Heartbeat(heartbeat)) => Some(heartbeat.term),
        Ok(Message::AppendEntries(append)) => Some(append.term),
        _ => None,
    }
}

impl FrameTap {
    pub(super) fn new() -> Self {
        let (blocked_in, late_in, hello, as_leader) = (None, 0, None, VecDeque::new());
        Self {
            written: BytesMut::new(),
            opened: Default::default(),
            blocked_in,
            late_in,
            hello,
            is_link: false,
            as_leader,
        }
    }

    /// The next whole frame, and how much must have arrived for it to be read; so much was `written` in all.
    fn next_frame(&mut self, written: u64, is_secured: bool) -> Option<(Frame, u64)> {
        let cut = |bytes: &mut BytesMut| frame::cut(bytes, u32::MAX).expect("a node writes frames");
        if !is_secured {
            let frame = cut(&mut self.written)?;
            return Some((frame, written - self.written.len() as u64));
        }
        loop {
            let (opened, end) = &mut self.opened;
            if let Some(frame) = cut(opened) {
                return Some((frame, *end));
            }
            opened.unsplit(open_tls::cut_record(&mut self.written)?);
            *end = written - self.written.len() as u64;
        }
    }

    pub(super) fn push(&mut self, bytes: &[u8], turn: u64) {
        if self.blocked_in.is_some_and(|blocked_in| blocked_in < turn) {
            self.blocked_in = None;
            self.late_in = turn;
        }
        self.written.extend_from_slice(bytes);
    }
}
