//! A follower takes over its leader's snapshot, chunk by chunk.
//!
//! The disk gets the chunks beside the loop, and the state is built of them as they come. When all of both is
//! done, the snapshot takes the place of log and state.

use std::fmt::Display;

use bytes::Bytes;

use crate::kv::SnapshotReader;
use crate::replica::Replica;
use crate::replica::snapshots::{Sizes, Work};
use crate::storage::{Disk, SnapshotFileError, WriteError};
use crate::time::{Duration, Instant};
use crate::wire::entry::{Member, SnapshotId};
use crate::wire::peer::{InstallResult, InstallSnapshot};

/// How long a snapshot that cannot be taken over is not received again: the leader goes on offering it,
/// and as a rule nothing changes but that it takes another one, or that a newer program is started here.
const PAUSE: Duration = Duration::from_secs(30);
/// How long the room is kept in mind that a snapshot of the leader needs. It is offered again sooner than that.
const OFFER_LIVES: Duration = Duration::from_secs(10);

impl<D: Disk> Replica<D> {
    /// Takes the next chunk of the leader's snapshot, if that is what it is.
    pub(crate) fn on_chunk(&mut self, now: Instant, from: Member, message: InstallSnapshot) {
        let InstallSnapshot { snapshot: id, offset, chunk, .. } = message;
        if !self.raft.needs_snapshot(&id) {
            return; // the leader learns it when it asks again
        }
        if matches!(&self.snapshots.work, Work::Received { id: own, .. } if *own == id) {
            // That it is installed is said once the disk has all of it.
            let received = InstallResult::Received { chunk: offset, offset: id.bytes };
            return self.raft.answer_chunk(from, id, received);
        }
        if !self.is_receiving(&id) && self.is_unwelcome(now, &id) {
            return; // nothing is kept for who is not answered
        }
        if offset == 0 && !self.is_receiving(&id) && !self.begin_receiving(now, id) {
            return;
        }
        let expected = match &self.snapshots.work {
            Work::Receiving { id: expected, offset, .. } if *expected == id => *offset,
            _ => 0,
        };
        if offset == expected && self.is_receiving(&id) && !chunk.is_empty() {
            self.receive(now, from, id, chunk);
        } else {
            self.raft.answer_chunk(from, id, InstallResult::Received { chunk: offset, offset: expected });
        }
    }

    /// Whether this snapshot would not be received now: it was refused, or there is no room for any.
    fn is_unwelcome(&self, now: Instant, id: &SnapshotId) -> bool {
        let is_refused = self.snapshots.refused.is_some_and(|(refused, until)| refused == *id && now < until);
        is_refused || self.snapshots.sizes.is_waiting_for_room(now)
    }

    fn is_receiving(&self, id: &SnapshotId) -> bool {
        matches!(&self.snapshots.work, Work::Receiving { id: own, .. } if own == id)
    }

    /// Begins to receive; false if there is no room for it. Another snapshot that was being received is
    /// given up for it: the leader knows what is needed. So is one of this node's own, but not for one that
    /// does not fit: it may make room.
    fn begin_receiving(&mut self, now: Instant, id: SnapshotId) -> bool {
        if let Work::Receiving { .. } | Work::Received { .. } = self.snapshots.work {
            self.stop_snapshot();
        }
        if !self.storage.has_room_for(id.bytes) {
            self.snapshots.sizes.offered = Some((id.bytes, now + OFFER_LIVES));
            self.on_no_room(now, "of the leader");
            return false;
        }
        self.snapshots.sizes.offered = None;
        self.stop_snapshot();
        self.storage.begin_copy(id);
        let reader = SnapshotReader::new(self.snapshots.limits);
        self.snapshots.work = Work::Receiving { id, offset: 0, reader };
        log::info!("receiving a snapshot index={} bytes={}", id.index, id.bytes);
        true
    }

    fn receive(&mut self, now: Instant, from: Member, id: SnapshotId, chunk: Bytes) {
        let Work::Receiving { offset, reader, .. } = &mut self.snapshots.work else { return };
        let start = *offset;
        *offset += chunk.len() as u64;
        let offset = *offset;
        let payloads = match self.storage.write_copy(chunk) {
            Ok(payloads) => payloads,
            // Who has it so on his disk finds that out by sending it from its beginning.
            Err(error @ (SnapshotFileError::Damaged { .. } | SnapshotFileError::NotASnapshot)) => {
                return self.give_up_copy(from, &error);
            }
            Err(error) => return self.refuse_snapshot(now, from, id, &error),
        };
        if let Err(error) = payloads.iter().try_for_each(|payload| reader.feed(payload)) {
            return self.refuse_snapshot(now, from, id, &error);
        }
        let received = InstallResult::Received { chunk: start, offset };
        if offset < id.bytes {
            return self.raft.answer_chunk(from, id, received);
        }
        let Work::Receiving { reader, .. } = std::mem::replace(&mut self.snapshots.work, Work::None) else {
            unreachable!("its last chunk was just received");
        };
        match reader.finish() {
            Ok(state) if state.revision() == id.index.into() => {
                self.snapshots.work = Work::Received { id, from, state };
                self.raft.answer_chunk(from, id, received);
            }
            _ => self.refuse_snapshot(now, from, id, &"its state has another revision than its header"),
        }
    }

    /// Gives up the snapshot that is received.
    fn give_up_copy(&mut self, from: Member, why: &dyn Display) {
        log::error!("node {from} sent a snapshot that cannot be used: {why}");
        self.stop_snapshot();
    }

    /// The same for one that is intact, and would be refused again.
    fn refuse_snapshot(&mut self, now: Instant, from: Member, id: SnapshotId, why: &dyn Display) {
        self.snapshots.refused = Some((id, now + PAUSE));
        self.give_up_copy(from, why);
    }

    /// All of it is on the disk: makes the snapshot this node's log and state, unless the log got there by
    /// itself meanwhile.
    pub(crate) fn install(&mut self) -> Result<(), WriteError> {
        let work = std::mem::replace(&mut self.snapshots.work, Work::None);
        let Work::Received { id, from, state } = work else {
            unreachable!("only what was received is whole")
        };
        if !self.raft.needs_snapshot(&id) {
            self.storage.drop_aside(state);
            self.storage.abandon_snapshot();
            return Ok(());
        }
        self.store_admission()?;
        let (_, snapshot) = self.storage.install_snapshot()?;
        self.raft.on_snapshot_installed(snapshot);
        let replaced = std::mem::replace(&mut self.state, state);
        self.storage.drop_aside(replaced);
        let Sizes { last_bytes, log_bytes, no_room_until, .. } = &mut self.snapshots.sizes;
        (*last_bytes, *log_bytes, *no_room_until) = (id.bytes, 0, None);
        self.raft.answer_chunk(from, id, InstallResult::Installed);
        log::info!("snapshot installed index={} term={} bytes={}", id.index, id.term, id.bytes);
        Ok(())
    }
}
