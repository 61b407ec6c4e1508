//! Splits the bytes that nodes write back into frames for the checkers.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use kvstore_core::types::{BootNumber, Term};
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::PeerHello;
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::Message;
use kvstore_wire::Reader;
use kvstore_wire::entry::Member;
use kvstore_wire::frame::{self, Frame, FrameKind};

use super::{Pipe, Pipes, State};
use crate::node::Connection;
use crate::open_tls;

/// Reassembles frames from the bytes that one end writes.
pub(super) struct FrameTap {
    /// Written bytes that do not form a complete frame yet or, with TLS, a complete record.
    written: BytesMut,
    /// With TLS, the plaintext that does not form a complete frame yet, and the end offset of the
    /// last record.
    opened: (BytesMut, u64),
    /// The turn in which a write blocked, until a later turn writes again.
    pub(super) blocked_in: Option<u64>,
    /// A turn whose output may have been queued in an earlier turn.
    pub(super) late_in: u64,
    /// The `PeerHello` that this end sent: its end offset, and the member and boot number in it.
    pub(super) hello: Option<(u64, (Member, BootNumber))>,
    /// Whether this end has sent a Raft message.
    is_link: bool,
    /// The end offset and term of each message that this end sent as leader.
    pub(super) as_leader: VecDeque<(u64, Term)>,
}

/// A frame that a node wrote to a socket.
pub(crate) struct SentFrame {
    pub(crate) pipe: Connection,
    /// The receiving node and its boot number, if it has sent its hello.
    pub(crate) to: Option<(Member, BootNumber)>,
    /// Whether the sender has used the connection as a link.
    pub(crate) is_link: bool,
    pub(crate) frame: Frame,
    /// The number of syncs in the turn before the frame was written.
    pub(crate) syncs: u64,
    /// Whether the socket was full before, so that the frame may come from an earlier turn.
    pub(crate) is_late: bool,
    /// Whether the sender has already completed a handshake with a newer boot of the receiver.
    pub(crate) is_outlived: bool,
}

impl Pipes {
    /// Returns the terms of the complete leader messages that `site` could read from `link` now.
    /// Messages in a connection that the process has replaced do not count.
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
    /// Records the frames that an end's latest write completed.
    pub(super) fn note_frames(&mut self, name: Connection, side: usize) {
        let pipe = self.pipes.get_mut(&name).expect("it has just been written to");
        let site = pipe.ends[side].site;
        let to = pipe.ends[1 - side].site;
        if !self.sites[site].is_node {
            return;
        }
        let turn = &self.sites[site].turn;
        let written = pipe.flows[side].written;
        let number = turn.number;
        let syncs = turn.syncs();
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
        let (is_late, is_link) = (watch.late_in == number, watch.is_link);
        let is_outlived = frames.iter().any(|frame| frame.kind == FrameKind::Message)
            && self.is_outlived(site, to, name, side);
        let to = self.pipes[&name].ends[1 - side].watch.hello.map(|(_, process)| process);
        for frame in frames {
            let left = SentFrame { pipe: name, to, is_link, frame, syncs, is_late, is_outlived };
            self.sites[site].left.push(left);
        }
    }

    /// Returns whether a process is sending to an older boot of a peer although it has accepted a
    /// newer one. A boot is accepted once the process has read its hello and replied to it or, as
    /// the dialler, sent a message.
    fn is_outlived(&self, site: usize, to: usize, name: Connection, side: usize) -> bool {
        let boot_behind = |pipe: &Pipe, side: usize| {
            let (end, boot) = pipe.ends[1 - side].watch.hello?;
            (end <= pipe.flows[1 - side].read).then_some(boot)
        };
        let Some((member, here)) = boot_behind(&self.pipes[&name], side) else { return false };
        self.pipes.values().any(|pipe| {
            let mine =
                (0..2).find(|end| pipe.ends[*end].site == site && pipe.ends[1 - *end].site == to);
            mine.is_some_and(|end| {
                let watch = &pipe.ends[end].watch;
                let is_trusted = if end == 0 { watch.is_link } else { watch.hello.is_some() };
                let is_later = boot_behind(pipe, end)
                    .is_some_and(|(other, boot)| other == member && here < boot);
                !pipe.ends[end].is_gone && is_trusted && is_later
            })
        })
    }
}

/// Returns the term of a heartbeat or `AppendEntries`, and `None` for other messages.
fn leader_term(payload: &Bytes) -> Option<Term> {
    match PeerMessage::decode(payload.clone()) {
        Ok(PeerMessage::Raft(Message::Heartbeat(heartbeat))) => Some(heartbeat.term),
        Ok(PeerMessage::Raft(Message::AppendEntries(append))) => Some(append.term),
        _ => None,
    }
}

impl FrameTap {
    pub(super) fn new() -> Self {
        let blocked_in = None;
        let late_in = 0;
        let hello = None;
        let as_leader = VecDeque::new();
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

    /// Returns the next complete frame, and the stream offset up to which bytes must arrive before
    /// it can be read. `written` is the total number of bytes written.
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
