//! A follower takes over its leader's snapshot, chunk by chunk.
//!
//! The disk gets the chunks beside the loop, and the state is built of them as they come. When all of both is
//! done, the snapshot takes the place of log and state.
//!
//! These are methods of [`Snapshots`] because a node writes one snapshot at a time: receiving one cancels its own.

use std::fmt::Display;

use bytes::Bytes;

use super::{SnapshotWork, Snapshots};
use crate::kv::{SnapshotReader, StateMachine};
use crate::raft::Raft;
use crate::replica::transport::Responder;
use crate::storage::{Disk, SnapshotFileError, Storage, WriteError};
use crate::time::{Duration, Instant};
use crate::wire::entry::{Member, SnapshotId};
use crate::wire::peer::{InstallResult, InstallSnapshot};

/// How long a snapshot that cannot be taken over is not received again: the leader goes on offering it,
/// and as a rule nothing changes but that it takes another one, or that a newer program is started here.
const PAUSE: Duration = Duration::from_secs(30);
/// How long the room is kept in mind that a snapshot of the leader needs. It is offered again sooner than that.
const OFFER_TTL: Duration = Duration::from_secs(10);

/// Chunks that wait here at most: as many as a leader has under way. More are dropped, and sent again.
const MAX_WAITING: usize = 64;

/// A snapshot from the leader that has arrived completely.
pub(crate) struct ReceivedSnapshot {
    id: SnapshotId,
    from: Member,
    state: StateMachine,
}

impl<D: Disk> Snapshots<D> {
    /// Returns the size of a snapshot that the leader recently offered and that did not fit, or 0.
    pub(crate) fn offered_bytes(&self, now: Instant) -> u64 {
        self.offered.filter(|(_, until)| now < *until).map_or(0, |(bytes, _)| bytes)
    }

    /// A chunk waits to be taken; what is too much is dropped, and sent again.
    pub(super) fn push_waiting(&mut self, from: Member, chunk: InstallSnapshot) {
        if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back((from, chunk));
        }
    }

    /// Takes the next chunk of the leader's snapshot, if that is what it is.
    pub(super) fn on_chunk(
        &mut self,
        now: Instant,
        from: Member,
        message: InstallSnapshot,
        raft: &mut Raft,
        storage: &mut Storage<D>,
        responder: &mut Responder<'_>,
    ) {
        let InstallSnapshot { snapshot: id, offset, chunk, .. } = message;
        if !raft.needs_snapshot(&id) {
            return; // the leader learns it when it asks again
        }
        if matches!(&self.work, SnapshotWork::Received(received) if received.id == id) {
            // That it is installed is said once the disk has all of it.
            let received = InstallResult::Received { chunk: offset, offset: id.bytes };
            return raft.respond_to_chunk(from, id, received);
        }
        if !self.is_receiving(&id) && self.would_reject(now, &id) {
            return; // nothing is kept for who is not answered
        }
        if offset == 0 && !self.is_receiving(&id) && !self.begin_receiving(now, id, raft, storage, responder)
        {
            return;
        }
        let expected = match &self.work {
            SnapshotWork::Receiving { id: expected, offset, .. } if *expected == id => *offset,
            _ => 0,
        };
        if offset == expected && self.is_receiving(&id) && !chunk.is_empty() {
            self.receive(now, from, id, chunk, raft, storage);
        } else {
            raft.respond_to_chunk(from, id, InstallResult::Received { chunk: offset, offset: expected });
        }
    }

    /// Whether this snapshot would not be received now: it was refused, or there is no room for any.
    fn would_reject(&self, now: Instant, id: &SnapshotId) -> bool {
        let is_rejected = self.rejected.is_some_and(|(rejected, until)| rejected == *id && now < until);
        is_rejected || self.is_waiting_for_space(now)
    }

    fn is_receiving(&self, id: &SnapshotId) -> bool {
        matches!(&self.work, SnapshotWork::Receiving { id: local, .. } if local == id)
    }

    /// Begins to receive; false if there is no room for it. Another snapshot that was being received is
    /// given up for it: the leader knows what is needed. So is one of this node's own, but not for one that
    /// does not fit: it may make room.
    fn begin_receiving(
        &mut self,
        now: Instant,
        id: SnapshotId,
        raft: &Raft,
        storage: &mut Storage<D>,
        responder: &mut Responder<'_>,
    ) -> bool {
        if let SnapshotWork::Receiving { .. } | SnapshotWork::Received(_) = self.work {
            self.stop(storage);
        }
        if !storage.has_space_for(id.bytes) {
            self.offered = Some((id.bytes, now + OFFER_TTL));
            self.on_no_space(now, "of the leader", raft, responder);
            return false;
        }
        self.offered = None;
        self.stop(storage);
        storage.begin_receive(id);
        let reader = SnapshotReader::new(self.limits);
        self.work = SnapshotWork::Receiving { id, offset: 0, reader };
        log::info!("receiving a snapshot index={} bytes={}", id.index, id.bytes);
        true
    }

    fn receive(
        &mut self,
        now: Instant,
        from: Member,
        id: SnapshotId,
        chunk: Bytes,
        raft: &mut Raft,
        storage: &mut Storage<D>,
    ) {
        let SnapshotWork::Receiving { offset, reader, .. } = &mut self.work else { return };
        let start = *offset;
        *offset += chunk.len() as u64;
        let offset = *offset;
        let payloads = match storage.write_received(chunk) {
            Ok(payloads) => payloads,
            // Who has it so on his disk finds that out by sending it from its beginning.
            Err(error @ (SnapshotFileError::Damaged { .. } | SnapshotFileError::NotASnapshot)) => {
                return self.abandon_received(from, &error, storage);
            }
            Err(error) => return self.reject_snapshot(now, from, id, &error, storage),
        };
        if let Err(error) = payloads.iter().try_for_each(|payload| reader.feed(payload)) {
            return self.reject_snapshot(now, from, id, &error, storage);
        }
        let received = InstallResult::Received { chunk: start, offset };
        if offset < id.bytes {
            return raft.respond_to_chunk(from, id, received);
        }
        let SnapshotWork::Receiving { reader, .. } = std::mem::replace(&mut self.work, SnapshotWork::None)
        else {
            unreachable!("its last chunk was just received");
        };
        match reader.finish() {
            Ok(state) if state.revision() == id.index.into() => {
                self.work = SnapshotWork::Received(ReceivedSnapshot { id, from, state });
                raft.respond_to_chunk(from, id, received);
            }
            _ => self.reject_snapshot(
                now,
                from,
                id,
                &"its state has another revision than its header",
                storage,
            ),
        }
    }

    /// Gives up the snapshot that is received.
    fn abandon_received(&mut self, from: Member, why: &dyn Display, storage: &mut Storage<D>) {
        log::error!("node {from} sent a snapshot that cannot be used: {why}");
        self.stop(storage);
    }

    /// The same for one that is intact, and would be refused again.
    fn reject_snapshot(
        &mut self,
        now: Instant,
        from: Member,
        id: SnapshotId,
        why: &dyn Display,
        storage: &mut Storage<D>,
    ) {
        self.rejected = Some((id, now + PAUSE));
        self.abandon_received(from, why, storage);
    }

    /// Takes the received snapshot once all of it is on disk. Discards it if the log has caught up in the meantime.
    pub(crate) fn take_received(
        &mut self,
        raft: &Raft,
        storage: &mut Storage<D>,
    ) -> Option<ReceivedSnapshot> {
        let SnapshotWork::Received(received) = std::mem::replace(&mut self.work, SnapshotWork::None) else {
            unreachable!("only what was received is whole")
        };
        if !raft.needs_snapshot(&received.id) {
            storage.drop_aside(received.state);
            storage.abandon_snapshot();
            return None;
        }
        Some(received)
    }

    /// Replaces this node's log and `state` with a received snapshot.
    pub(crate) fn install(
        &mut self,
        received: ReceivedSnapshot,
        raft: &mut Raft,
        storage: &mut Storage<D>,
        state: &mut StateMachine,
    ) -> Result<(), WriteError> {
        let ReceivedSnapshot { id, from, state: received_state } = received;
        let (_, snapshot) = storage.install_snapshot()?;
        raft.on_snapshot_installed(snapshot);
        storage.drop_aside(std::mem::replace(state, received_state));
        (self.last_bytes, self.log_bytes, self.no_space_until) = (id.bytes, 0, None);
        raft.respond_to_chunk(from, id, InstallResult::Installed);
        log::info!("snapshot installed index={} term={} bytes={}", id.index, id.term, id.bytes);
        Ok(())
    }
}
