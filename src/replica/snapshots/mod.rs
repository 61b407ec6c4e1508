//! Keeping the log bounded: taking snapshots, [sending](self::sending) them to followers that lack what
//! the log no longer has, and [taking them over](self::receiving).
//!
//! A snapshot is a clone of the state at one applied entry, which is written beside the loop: the clone is
//! handed to the disk, and dropped there. So is what is not wanted any more, a state that was replaced or a
//! snapshot that was given up, as dropping it would stop the loop. What is released because of a snapshot, on
//! disk and in memory, is released when it is durable and recorded, and not before.
//!
//! What is sent and received goes in chunks of a bounded size, at the end of a turn: for each follower one, of
//! which the next leaves when it is answered for. So requests, heartbeats and other followers never wait long.

pub(super) mod backups;
pub(super) mod receiving;
pub(super) mod sending;

use std::collections::{BTreeMap, VecDeque};

use self::backups::Backups;
use self::sending::Transfer;
use super::{Options, Replica, Transport};
use crate::kv::{Limits, SnapshotReader, SnapshotWriter, StateMachine};
use crate::raft::{LogBounds, SnapshotInput};
use crate::storage::{Disk, Event, WriteError};
use crate::time::{Duration, Instant};
use crate::types::{LogIndex, NodeId};
use crate::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use crate::wire::entry::{Entry, Member, SnapshotId};
use crate::wire::peer::InstallSnapshot;

/// Entries that one turn removes from the log in memory.
const COMPACT_ENTRIES: usize = 4096;
/// Chunks that wait here at most: as many as a leader has under way. More are dropped, and sent again.
const MAX_WAITING: usize = 64;
/// What an entry takes of the log on disk besides its own bytes, in a record of its own.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// When snapshots are taken, and how much is done at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// No snapshot is taken while the log after the last one is smaller than this, nor while it is
    /// smaller than half of that snapshot.
    pub floor_bytes: u64,
    /// The bytes of the state in one piece of a snapshot, 1 to [`MAX_SNAPSHOT_CHUNK_BYTES`]; also those of a
    /// chunk that is sent.
    pub slice_bytes: usize,
    /// How much of the log stays in memory for followers that are behind.
    pub log_bounds: LogBounds,
}

impl SnapshotOptions {
    /// A snapshot once the log has `floor_bytes`. Of the log before it, an eighth of that is kept in memory,
    /// 8 MiB at most, and twice that while a follower wants it, 128 MiB at most.
    #[must_use]
    pub fn for_log(floor_bytes: u64) -> Self {
        let at_most = |bytes: u64, most: usize| usize::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let trailing_bytes = at_most(floor_bytes / 8, 8 << 20);
        let max_bytes = at_most(floor_bytes.saturating_mul(2), 128 << 20);
        let log_bounds = LogBounds { trailing_bytes, max_bytes };
        Self { floor_bytes, slice_bytes: MAX_SNAPSHOT_CHUNK_BYTES, log_bounds }
    }
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        Self::for_log(64 << 20)
    }
}

/// What is under way with snapshots on this node.
pub(super) struct Snapshots<F> {
    options: SnapshotOptions,
    /// Those of the sessions in a snapshot that is read.
    pub(super) limits: Limits,
    pub(super) sizes: Sizes,
    pub(super) work: Work,
    waiting: VecDeque<(Member, InstallSnapshot)>,
    /// One that was sent and could not be taken over, and until when it is not received again.
    pub(super) refused: Option<(SnapshotId, Instant)>,
    pub(super) transfers: BTreeMap<Member, Transfer<F>>,
    pub(super) backups: Backups<F>,
}

/// What decides whether a snapshot is due, and what snapshots cost.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    /// The log after the last snapshot, about as it lies on disk.
    pub(super) log_bytes: u64,
    /// There was no room for a snapshot, and none was saved since: no other is begun before this.
    pub(super) no_room_until: Option<Instant>,
    /// What the leader's snapshot takes, for which there was no room, and until when that counts: it is offered again
    /// and again.
    pub(super) offered: Option<(u64, Instant)>,
    /// The last snapshot.
    pub(super) last_bytes: u64,
    /// Since when this turn is held up by work for snapshots or for compaction, if it does any.
    pub(super) busy_since: Option<Instant>,
    /// How long such work held up a turn at most, since people were told.
    pub(super) longest_turn: Duration,
}

impl Sizes {
    /// Whether a snapshot found no room so shortly ago that none is begun.
    pub(super) fn is_waiting_for_room(&self, now: Instant) -> bool {
        self.no_room_until.is_some_and(|until| now < until)
    }
}

/// The one snapshot that is written to this node's disk.
pub(super) enum Work {
    None,
    /// The disk writes this node's own.
    Writing {
        index: LogIndex,
        /// The log before it, which counts again if it is given up.
        log_bytes: u64,
    },
    Receiving {
        id: SnapshotId,
        offset: u64,
        reader: SnapshotReader,
    },
    /// All of it has come, and not all is on the disk.
    Received {
        id: SnapshotId,
        from: Member,
        state: StateMachine,
    },
}

impl<F> Snapshots<F> {
    pub(super) fn new(options: &Options, last: Option<SnapshotId>) -> Self {
        let SnapshotOptions { slice_bytes, .. } = options.snapshots;
        assert!((1..=MAX_SNAPSHOT_CHUNK_BYTES).contains(&slice_bytes), "a slice of {slice_bytes} bytes");
        Self {
            options: options.snapshots,
            limits: options.sessions,
            sizes: Sizes { last_bytes: last.map_or(0, |last| last.bytes), ..Sizes::default() },
            work: Work::None,
            waiting: VecDeque::new(),
            refused: None,
            transfers: BTreeMap::new(),
            backups: Backups::default(),
        }
    }

    pub(super) fn on_applied(&mut self, entry: &Entry) {
        self.sizes.log_bytes += entry.encoded().len() as u64 + RECORD_OVERHEAD_BYTES;
    }

    /// The size of the log at which a snapshot is due on this node. Nodes differ in it, so that
    /// those on one disk do not all take theirs at once.
    fn threshold(&self, id: NodeId) -> u64 {
        let common = self.options.floor_bytes.max(self.sizes.last_bytes / 2);
        common.saturating_add(common / 8 * (id.0 % 4))
    }

    /// The index of this node's own snapshot that is being written.
    pub(super) fn being_written(&self) -> Option<LogIndex> {
        match &self.work {
            Work::Writing { index, .. } => Some(*index),
            Work::None | Work::Receiving { .. } | Work::Received { .. } => None,
        }
    }

    /// The bytes of a slice, and of a chunk.
    pub(super) fn slice_bytes(&self) -> usize {
        self.options.slice_bytes
    }

    /// A chunk waits to be taken; what is too much is dropped, and sent again.
    pub(super) fn push_waiting(&mut self, from: Member, chunk: InstallSnapshot) {
        if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back((from, chunk));
        }
    }
}

impl<D: Disk> Replica<D> {
    /// Whether there is something to do that waits for nothing.
    pub(super) fn has_snapshot_work(&self, now: Instant) -> bool {
        let snapshots = &self.snapshots;
        (self.storage.takes_copy() && !snapshots.waiting.is_empty())
            || self.storage.has_news()
            || self.has_chunk_to_send()
            || self.raft.has_compactable(now, self.log_bounds())
            || snapshots.backups.has_work(self.storage.snapshot_id())
            || self.is_snapshot_due(now)
    }

    /// When to look again whether the disk has room for a snapshot.
    pub(super) fn snapshot_wake(&self, now: Instant) -> Option<Instant> {
        self.snapshots.sizes.no_room_until.filter(|until| now < *until)
    }

    /// A part of all that is under way, so that the turn stays short.
    pub(super) fn work_on_snapshots(
        &mut self,
        now: Instant,
        mut clock: impl FnMut() -> Instant,
        transport: &mut impl Transport,
    ) -> Result<(), WriteError> {
        self.snapshots.sizes.busy_since = self.has_snapshot_work(now).then(&mut clock);
        while let Some(event) = self.storage.next_event()? {
            self.snapshots.sizes.busy_since.get_or_insert_with(&mut clock);
            self.on_storage_event(now, event)?;
        }
        for input in self.raft.take_snapshot_inputs() {
            self.snapshots.sizes.busy_since.get_or_insert_with(&mut clock);
            match input {
                SnapshotInput::Chunk(from, chunk) => self.snapshots.push_waiting(from, chunk),
                SnapshotInput::Answer(from, answer) => self.on_chunk_answered(now, from, answer),
            }
        }
        if let Work::Receiving { id, .. } = &self.snapshots.work
            && !self.raft.needs_snapshot(id)
        {
            self.stop_snapshot(); // the log got there by itself
        }
        self.send_chunks(now, transport)?;
        self.raft.compact(now, COMPACT_ENTRIES, self.log_bounds());
        self.serve_backups(now)?;
        if self.snapshots.sizes.is_waiting_for_room(now) {
            self.refuse_snapshots();
        }
        if self.storage.takes_copy()
            && let Some((from, chunk)) = self.snapshots.waiting.pop_front()
        {
            self.on_chunk(now, from, chunk);
        }
        if self.is_snapshot_due(now) {
            self.begin_snapshot();
        }
        Ok(())
    }

    /// How much of the log stays in memory for a follower that is behind: up to twice the size of the last snapshot.
    /// Half of that size is written before the next one is due. And whoever can take entries as fast as they are
    /// written has taken a snapshot before as much again is written: so it finds the entries that follow.
    fn log_bounds(&self) -> LogBounds {
        let LogBounds { trailing_bytes, max_bytes } = self.snapshots.options.log_bounds;
        let wanted_bytes = usize::try_from(2 * self.snapshots.sizes.last_bytes).unwrap_or(usize::MAX);
        LogBounds { trailing_bytes, max_bytes: max_bytes.max(wanted_bytes) }
    }

    /// The turn has ended by `now`; the server knows the clock.
    pub fn on_turn_end(&mut self, now: Instant) {
        let sizes = &mut self.snapshots.sizes;
        if let Some(since) = sizes.busy_since.take() {
            sizes.longest_turn = sizes.longest_turn.max(now.since(since));
        }
    }

    fn is_snapshot_due(&self, now: Instant) -> bool {
        let log_bytes = self.snapshots.sizes.log_bytes;
        let is_wanted = log_bytes >= self.snapshots.threshold(self.own.member.id)
            || self.would_free_space(log_bytes)
            || self.snapshots.backups.wants_beyond(self.storage.snapshot_id());
        matches!(self.snapshots.work, Work::None)
            && is_wanted
            && !self.snapshots.sizes.is_waiting_for_room(now)
            && self.raft.next_snapshot().is_some()
    }

    fn begin_snapshot(&mut self) {
        let Some(snapshot) = self.raft.next_snapshot() else { return };
        assert_eq!(self.state.revision(), snapshot.index.into(), "the state is that of the applied index");
        let (state, log_bytes) = (self.state.clone(), std::mem::take(&mut self.snapshots.sizes.log_bytes));
        self.snapshots.work = Work::Writing { index: snapshot.index, log_bytes };
        let (expected_bytes, slice_bytes) = (state.snapshot_bytes(), self.snapshots.options.slice_bytes);
        let mut writer = SnapshotWriter::new(state);
        let slices = std::iter::from_fn(move || writer.next_slice(slice_bytes));
        self.storage.write_snapshot(snapshot, expected_bytes, slices);
    }

    fn on_storage_event(&mut self, now: Instant, event: Event) -> Result<(), WriteError> {
        match (event, &self.snapshots.work) {
            (Event::SnapshotWritten, Work::Writing { .. }) => self.save_snapshot(),
            (Event::SnapshotWritten, _) => self.install(),
            (Event::NoRoomForSegment, _) => {
                self.on_no_room_for_segment(now);
                Ok(())
            }
            (Event::NoRoomForSnapshot, work) => {
                let whose =
                    if matches!(work, Work::Writing { .. }) { "of this node" } else { "of the leader" };
                self.stop_snapshot();
                self.on_no_room(now, whose);
                Ok(())
            }
        }
    }

    /// This node's own snapshot is durable: from its record on the log begins after it.
    fn save_snapshot(&mut self) -> Result<(), WriteError> {
        let (id, snapshot) = self.storage.save_snapshot()?;
        let longest_ms = std::mem::take(&mut self.snapshots.sizes.longest_turn).as_secs_f64() * 1e3;
        log::info!(
            "snapshot saved index={} term={} bytes={} longest_turn_ms={longest_ms:.1}",
            id.index,
            id.term,
            id.bytes
        );
        self.raft.on_snapshot_saved(snapshot);
        self.snapshots.work = Work::None;
        self.snapshots.sizes.last_bytes = id.bytes;
        self.snapshots.sizes.no_room_until = None;
        Ok(())
    }

    /// Gives up the snapshot that is being written or received.
    pub(super) fn stop_snapshot(&mut self) {
        let work = std::mem::replace(&mut self.snapshots.work, Work::None);
        if let Work::Writing { log_bytes, .. } = work {
            self.snapshots.sizes.log_bytes += log_bytes;
        }
        self.storage.drop_aside(work);
        self.storage.abandon_snapshot();
    }
}
