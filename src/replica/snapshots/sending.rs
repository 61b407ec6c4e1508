//! A leader sends its snapshot to followers that lack what its log no longer has, chunk by chunk.
//!
//! Several chunks are under way, in the same [window](crate::raft::SnapshotReceiver) as entries, so that heartbeats stay
//! in time. The follower takes them in their order and answers each; on a link nothing is lost, so the
//! next ones leave without waiting. Where something is missing all the same (the link or the follower's process was
//! another one, or had no room), an answer says so, and the leader goes back to where the follower is. If no
//! answer comes, an empty chunk asks for one: over a slow link, nothing is sent twice.
//!
//! The file stays open until its last byte was taken: a newer snapshot of the leader's disturbs nobody.

use std::collections::BTreeMap;

use crate::raft::{Raft, SnapshotReceiver};
use crate::replica::transport::Transport;
use crate::storage::{Disk, OpenSnapshot, Storage, WriteError};
use crate::time::Instant;
use crate::wire::entry::Member;
use crate::wire::peer::{InstallResult, InstallSnapshot, InstallSnapshotResponse, Message};

/// A snapshot on its way to one follower.
///
/// Invariant: `received` <= `sent` <= the size of its file.
struct OutgoingSnapshot<F> {
    snapshot: OpenSnapshot<F>,
    /// When it began.
    began: Instant,
    /// The follower has the bytes before this.
    received: u64,
    /// Those before this have left.
    sent: u64,
    /// The follower took the last chunk that it answered: more than one may be under way.
    is_flowing: bool,
    /// If it says nothing until then, it is asked.
    ask_at: Instant,
}

impl<F> OutgoingSnapshot<F> {
    fn in_flight(&self) -> usize {
        usize::try_from(self.sent - self.received).unwrap_or(usize::MAX)
    }

    /// Whether the next chunk may leave.
    fn may_send(&self, chunk_bytes: usize, window_bytes: usize) -> bool {
        let in_flight = self.in_flight();
        let has_capacity = self.is_flowing && in_flight.saturating_add(chunk_bytes) <= window_bytes;
        self.sent < self.snapshot.id().bytes && (in_flight == 0 || has_capacity)
    }

    /// The follower answers the chunk that began at `chunk`, and waits for the bytes from `offset` on.
    fn on_response(&mut self, chunk: u64, offset: u64) {
        self.is_flowing = offset >= chunk;
        if self.is_flowing {
            self.received = self.received.max(offset);
            self.sent = self.sent.max(offset);
        } else if chunk <= self.sent {
            (self.received, self.sent) = (offset, offset);
        }
        // What is refused beyond what was sent left before the last step back.
    }
}

/// The snapshots that this leader is sending, at most one per follower.
pub(super) struct Sender<F> {
    chunk_bytes: usize,
    transfers: BTreeMap<Member, OutgoingSnapshot<F>>,
}

impl<F> Sender<F> {
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { chunk_bytes, transfers: BTreeMap::new() }
    }

    /// There is another link to this member: what was under way may be lost.
    pub(super) fn on_link_up(&mut self, now: Instant, peer: Member) {
        if let Some(transfer) = self.transfers.get_mut(&peer) {
            transfer.ask_at = now;
        }
    }

    /// Who is to be sent a snapshot, with as much under way as its window and the chunks allow.
    fn receivers(&self, raft: &Raft) -> impl Iterator<Item = SnapshotReceiver> {
        let most_bytes = raft.config().window_messages.saturating_mul(self.chunk_bytes);
        raft.snapshot_receivers().map(move |receiver| SnapshotReceiver {
            window_bytes: receiver.window_bytes.min(most_bytes),
            ..receiver
        })
    }

    /// Of a snapshot that a member is sent: how many bytes it has, how many there are, and since when it is sent.
    pub(super) fn progress(&self, member: Member) -> Option<(u64, u64, Instant)> {
        let transfer = self.transfers.get(&member)?;
        Some((transfer.received, transfer.snapshot.id().bytes, transfer.began))
    }

    /// Whether the next chunk may leave for somebody.
    pub(super) fn has_chunk_to_send(&self, raft: &Raft) -> bool {
        let transfers = &self.transfers;
        let may_send = |receiver: SnapshotReceiver| {
            let transfer = transfers.get(&receiver.id).filter(|_| receiver.is_linked);
            let transfer = transfer.filter(|transfer| !transfer.snapshot.is_awaited());
            transfer.is_some_and(|transfer| transfer.may_send(self.chunk_bytes, receiver.window_bytes))
        };
        !transfers.is_empty() && self.receivers(raft).any(may_send)
    }

    /// One chunk to each follower that is sent a snapshot, as far as its window has room.
    pub(super) fn send_chunks(
        &mut self,
        now: Instant,
        raft: &mut Raft,
        storage: &mut Storage<impl Disk<File = F>>,
        transport: &mut impl Transport,
    ) -> Result<(), WriteError> {
        let receivers: Vec<SnapshotReceiver> = self.receivers(raft).collect();
        // What was sent and installed in the meantime may not reach far enough any more.
        self.transfers.retain(|id, transfer| {
            let reaches = transfer.snapshot.id().index;
            receivers.iter().any(|receiver| receiver.id == *id && receiver.at_least <= reaches)
        });
        for receiver in receivers.iter().filter(|receiver| receiver.is_linked) {
            self.send_chunk(now, receiver, raft, storage, transport)?;
        }
        if !receivers.is_empty() {
            transport.flush();
        }
        Ok(())
    }

    fn send_chunk(
        &mut self,
        now: Instant,
        receiver: &SnapshotReceiver,
        raft: &mut Raft,
        storage: &mut Storage<impl Disk<File = F>>,
        transport: &mut impl Transport,
    ) -> Result<(), WriteError> {
        let to = receiver.id;
        if !self.transfers.contains_key(&to) {
            let Some(snapshot) = storage.open_snapshot()? else { return Ok(()) };
            let (index, bytes) = (snapshot.id().index, snapshot.id().bytes);
            log::info!("sending a snapshot to id={to} index={index} bytes={bytes}");
            let transfer = OutgoingSnapshot {
                snapshot,
                began: now,
                received: 0,
                sent: 0,
                is_flowing: false,
                ask_at: now,
            };
            self.transfers.insert(to, transfer);
        }
        let transfer = self.transfers.get_mut(&to).expect("it was just put there");
        let max_bytes = match transfer.may_send(self.chunk_bytes, receiver.window_bytes) {
            true => self.chunk_bytes,
            false if now >= transfer.ask_at => 0,
            false => return Ok(()),
        };
        let offset = transfer.sent;
        let read = storage.read_snapshot(&mut transfer.snapshot, offset, max_bytes)?;
        let Some(chunk) = read else { return Ok(()) }; // the disk reads it, and wakes the loop then
        transfer.sent += chunk.len() as u64;
        transfer.ask_at = now + raft.config().election_max;
        raft.on_chunks(to, transfer.in_flight());
        let (term, snapshot) = (raft.term(), transfer.snapshot.id());
        transport.send(to, &Message::InstallSnapshot(InstallSnapshot { term, snapshot, offset, chunk }));
        Ok(())
    }

    /// A follower says how far it is. An answer to another transfer changes nothing.
    pub(super) fn on_chunk_response(
        &mut self,
        now: Instant,
        from: Member,
        response: InstallSnapshotResponse,
        raft: &mut Raft,
    ) {
        let Some(transfer) = self.transfers.get_mut(&from) else { return };
        let InstallResult::Received { chunk, offset } = response.result else { return };
        if response.snapshot == transfer.snapshot.id() && offset <= response.snapshot.bytes {
            transfer.on_response(chunk, offset);
            transfer.ask_at = now + raft.config().election_max;
            raft.on_chunks(from, transfer.in_flight());
        }
    }
}
