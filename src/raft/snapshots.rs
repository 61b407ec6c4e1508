//! Snapshots, as far as consensus knows them: what stands for the log before its base (section 7).
//!
//! The caller saves a snapshot of what is applied and says so; then the log in memory may lose what
//! it stands for. A follower that needs an entry which is gone is sent the snapshot. Its chunks
//! pass through here only so that terms and leadership are seen to.

use super::log::Position;
use super::node::{Raft, Role};
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::entry::{Member, Snapshot, SnapshotId};
use crate::wire::peer::{InstallResult, InstallSnapshot, InstallSnapshotResponse, Message};

/// To free more at once takes longer than a turn may.
const MAX_FREED_BYTES: usize = 64 << 20;

/// What arrived about a snapshot's bytes, for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotInput {
    /// The leader sent a chunk of a snapshot that this node needs.
    Chunk(Member, InstallSnapshot),
    /// A follower says how far it is with what this leader sends.
    Response(Member, InstallSnapshotResponse),
}

/// How much of the log is held in memory although a snapshot stands for it, so that followers a
/// little behind need no snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// So many bytes of entries are held, whether anybody wants them or not.
    pub trailing_bytes: usize,
    /// Up to so many bytes, entries are held as long as a follower lacks them that takes what it is sent: above
    /// all those that follow a snapshot on its way to one. (What no snapshot stands for is held in any case.)
    pub max_bytes: usize,
}

/// A follower that lacks what the log no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotReceiver {
    /// The follower.
    pub id: Member,
    /// The index up to which its snapshot must reach.
    pub at_least: LogIndex,
    /// Whether it can be reached now.
    pub is_linked: bool,
    /// Bytes of the snapshot that may be under way, but for a single chunk that is larger.
    pub window_bytes: usize,
}

impl Raft {
    /// The last snapshot that is durable here.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.core.durable.snapshot.as_ref()
    }

    /// What a snapshot of the state as it is now would stand for; `None` if nothing was applied
    /// since the last, or if the last applied entry is not on this node's own disk yet.
    #[must_use]
    pub fn next_snapshot(&self) -> Option<Snapshot> {
        let log = &self.core.log;
        let index = log.applied();
        let known = self.core.durable.snapshot.as_ref().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        if index <= known || index > log.stable() {
            return None;
        }
        // That of this very entry: a later one may still be undone.
        let configuration = log.configuration_at(index)?.clone();
        Some(Snapshot {
            index,
            term: log.term_at(index)?,
            timestamp: log.timestamp_at(index)?,
            configuration,
        })
    }

    /// A snapshot of this node's own is durable.
    ///
    /// # Panics
    /// If it does not lie between the last one and what is applied.
    pub fn on_snapshot_saved(&mut self, snapshot: Snapshot) {
        let known = self.core.durable.snapshot.as_ref().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        assert!(known < snapshot.index && snapshot.index <= self.core.log.applied(), "a snapshot of nothing");
        assert_eq!(self.core.log.term_at(snapshot.index), Some(snapshot.term), "a snapshot of another log");
        self.core.durable.snapshot = Some(snapshot);
    }

    /// Removes from memory at most `max_entries` of those that the snapshot stands for and nobody
    /// wants. Whether any may be left to remove.
    pub fn compact(&mut self, now: Instant, max_entries: usize, limits: LogLimits) -> bool {
        let mut freed_bytes = 0;
        for _ in 0..max_entries {
            let Some(upto) = self.compactable(now, limits) else { return false };
            freed_bytes += self.core.log.compact_one(upto).unwrap_or(0);
            if freed_bytes >= MAX_FREED_BYTES {
                break;
            }
        }
        self.compactable(now, limits).is_some()
    }

    /// Whether [`Raft::compact`] would remove anything.
    #[must_use]
    pub fn has_compactable(&self, now: Instant, limits: LogLimits) -> bool {
        self.compactable(now, limits).is_some()
    }

    fn compactable(&self, now: Instant, limits: LogLimits) -> Option<LogIndex> {
        let log = &self.core.log;
        if log.has_discarded() {
            return Some(log.base().index);
        }
        let upto = self.core.durable.snapshot.as_ref()?.index;
        let wanted_after = self.leading().map_or(upto, |leader| leader.wanted_after(&self.core, now));
        let first = log.first_index();
        let is_wanted = first > wanted_after && log.held_bytes() <= limits.max_bytes;
        let is_compactable = first <= upto && log.held_bytes() > limits.trailing_bytes && !is_wanted;
        is_compactable.then_some(upto)
    }

    /// The followers to which this leader must send a snapshot.
    pub fn snapshot_receivers(&self) -> impl Iterator<Item = SnapshotReceiver> {
        self.leading().into_iter().flat_map(|leader| leader.snapshot_receivers(&self.core))
    }

    /// So many bytes of a snapshot are under way to a follower: heartbeats wait behind them.
    pub fn on_chunks(&mut self, to: Member, bytes: usize) {
        if let Role::Leader(leader) = &mut self.role {
            leader.on_chunks(to, bytes);
        }
    }

    /// What arrived about snapshots since the last call.
    pub fn take_snapshot_inputs(&mut self) -> Vec<SnapshotInput> {
        self.core.outbox.take_snapshot_inputs()
    }

    /// Whether a snapshot has what this log is not known to have.
    #[must_use]
    pub fn needs_snapshot(&self, id: &SnapshotId) -> bool {
        self.core.needs_snapshot(id)
    }

    /// A snapshot of the leader's is durable here and took the place of the whole log.
    ///
    /// # Panics
    /// If this node did not need it (see [`Raft::needs_snapshot`]), or while a batch is written.
    pub fn on_snapshot_installed(&mut self, snapshot: Snapshot) {
        assert_eq!(self.core.durable.in_flight, None, "a batch of the log before is being written");
        assert!(!matches!(self.role, Role::Leader(_)), "a leader has all that is committed");
        let Snapshot { index, term, timestamp, .. } = snapshot;
        self.core.log.reset(Position { index, term }, timestamp, snapshot.configuration.clone());
        self.core.durable.snapshot = Some(snapshot);
    }

    /// Answers a chunk. [`InstallResult::Installed`] may be said only of what is durable.
    pub fn respond_to_chunk(&mut self, to: Member, snapshot: SnapshotId, result: InstallResult) {
        let term = self.core.term();
        let response = InstallSnapshotResponse { term, snapshot, result };
        self.core.speak(to, Message::InstallSnapshotResponse(response));
    }
}
