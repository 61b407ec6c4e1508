//! Keeping the log bounded: taking snapshots, [sending](sending) them to followers that lack what
//! the log no longer has, and [taking them over](receiving).
//!
//! A snapshot is a clone of the state at one applied entry, which is written beside the loop: the clone is
//! handed to the disk, and dropped there. So is what is not wanted any more, a state that was replaced or a
//! snapshot that was given up, as dropping it would stop the loop. What is released because of a snapshot, on
//! disk and in memory, is released when it is durable and recorded, and not before.
//!
//! What is sent and received goes in chunks of a bounded size, at the end of a turn: for each follower one, of
//! which the next leaves when it is answered for. So requests, heartbeats and other followers never wait long.

mod backups;
mod receiving;
mod sending;

use std::collections::VecDeque;

use super::space::{Space, timeout};
use super::transport::{ClientConnection, Responder, Transport, Waiter};
use crate::kv::{SessionLimits, SnapshotReader, SnapshotWriter, StateMachine};
use crate::raft::{LogLimits, Raft, SnapshotInput};
use crate::storage::{Disk, Storage, WriteError};
use crate::time::{Duration, Instant};
use crate::types::{LogIndex, NodeId};
use crate::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use crate::wire::client::RequestError;
use crate::wire::entry::{Entry, Member, SnapshotId};
use crate::wire::peer::InstallSnapshot;
use backups::Backups;
use receiving::ReceivedSnapshot;
use sending::Sender;

/// Entries that one turn removes from the log in memory.
const COMPACT_ENTRIES: usize = 4096;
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
    pub log_limits: LogLimits,
}

impl SnapshotOptions {
    /// A snapshot once the log has `floor_bytes`. Of the log before it, an eighth of that is kept in memory,
    /// 8 MiB at most, and twice that while a follower wants it, 128 MiB at most.
    #[must_use]
    pub fn for_log(floor_bytes: u64) -> Self {
        let at_most = |bytes: u64, most: usize| usize::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let trailing_bytes = at_most(floor_bytes / 8, 8 << 20);
        let max_bytes = at_most(floor_bytes.saturating_mul(2), 128 << 20);
        let log_limits = LogLimits { trailing_bytes, max_bytes };
        Self { floor_bytes, slice_bytes: MAX_SNAPSHOT_CHUNK_BYTES, log_limits }
    }
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        Self::for_log(64 << 20)
    }
}

/// What is under way with snapshots on this node.
pub(super) struct Snapshots<D: Disk> {
    options: SnapshotOptions,
    /// Those of the sessions in a snapshot that is read.
    limits: SessionLimits,
    work: SnapshotWork,
    /// Chunks from the leader that wait for the disk.
    waiting: VecDeque<(Member, InstallSnapshot)>,
    /// One that was sent and could not be taken over, and until when it is not received again.
    rejected: Option<(SnapshotId, Instant)>,
    /// The log after the last snapshot, about as it lies on disk.
    log_bytes: u64,
    /// There was no room for a snapshot, and none was saved since: no other is begun before this.
    no_space_until: Option<Instant>,
    /// What the leader's snapshot takes, for which there was no room, and until when that counts: it is offered again
    /// and again.
    offered: Option<(u64, Instant)>,
    /// The last snapshot.
    last_bytes: u64,
    /// Since when this turn is held up by work for snapshots or for compaction, if it does any.
    busy_since: Option<Instant>,
    /// How long such work held up a turn at most, since people were told.
    longest_turn: Duration,
    sender: Sender<D::File>,
    backups: Backups<D::File>,
}

/// The one snapshot that is written to this node's disk.
enum SnapshotWork {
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
    Received(ReceivedSnapshot),
}

// Taking snapshots, and the work of each turn.
impl<D: Disk> Snapshots<D> {
    /// Starts with `last`, the snapshot that storage has recovered.
    pub(super) fn new(options: SnapshotOptions, limits: SessionLimits, last: Option<SnapshotId>) -> Self {
        let slice_bytes = options.slice_bytes;
        assert!((1..=MAX_SNAPSHOT_CHUNK_BYTES).contains(&slice_bytes), "a slice of {slice_bytes} bytes");
        Self {
            options,
            limits,
            work: SnapshotWork::None,
            waiting: VecDeque::new(),
            rejected: None,
            log_bytes: 0,
            no_space_until: None,
            offered: None,
            last_bytes: last.map_or(0, |last| last.bytes),
            busy_since: None,
            longest_turn: Duration::ZERO,
            sender: Sender::new(slice_bytes),
            backups: Backups::new(slice_bytes),
        }
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    pub(super) fn last_bytes(&self) -> u64 {
        self.last_bytes
    }

    pub(super) fn on_applied(&mut self, entry: &Entry) {
        self.log_bytes += entry.encoded().len() as u64 + RECORD_OVERHEAD_BYTES;
    }

    /// The index of this node's own snapshot that is being written.
    pub(super) fn being_written(&self) -> Option<LogIndex> {
        match &self.work {
            SnapshotWork::Writing { index, .. } => Some(*index),
            SnapshotWork::None | SnapshotWork::Receiving { .. } | SnapshotWork::Received(_) => None,
        }
    }

    /// Whether there is something to do that waits for nothing.
    pub(super) fn has_work(
        &self,
        now: Instant,
        raft: &Raft,
        storage: &Storage<D>,
        state: &StateMachine,
        space: &Space,
    ) -> bool {
        (storage.can_receive() && !self.waiting.is_empty())
            || storage.has_news()
            || self.sender.has_chunk_to_send(raft)
            || raft.has_compactable(now, self.log_limits())
            || self.backups.has_work(storage.snapshot_id())
            || self.is_due(now, raft, storage, state, space)
    }

    /// When to look again whether the disk has room for a snapshot.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.no_space_until.filter(|until| now < *until)
    }

    /// A part of all that is under way, so that the turn stays short.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mut clock: impl FnMut() -> Instant,
        raft: &mut Raft,
        storage: &mut Storage<D>,
        transport: &mut impl Transport,
        responder: &mut Responder<'_>,
    ) -> Result<(), WriteError> {
        for input in raft.take_snapshot_inputs() {
            self.mark_busy(&mut clock);
            match input {
                SnapshotInput::Chunk(from, chunk) => self.push_waiting(from, chunk),
                SnapshotInput::Response(from, response) => {
                    self.sender.on_chunk_response(now, from, response, raft)
                }
            }
        }
        if let SnapshotWork::Receiving { id, .. } = &self.work
            && !raft.needs_snapshot(id)
        {
            self.stop(storage); // the log got there by itself
        }
        self.sender.send_chunks(now, raft, storage, transport)?;
        raft.compact(now, COMPACT_ENTRIES, self.log_limits());
        self.backups.serve(now, storage, responder)?;
        if self.is_waiting_for_space(now) {
            self.reject_waiting(responder);
        }
        if storage.can_receive()
            && let Some((from, chunk)) = self.waiting.pop_front()
        {
            self.on_chunk(now, from, chunk, raft, storage, responder);
        }
        Ok(())
    }

    /// How much of the log stays in memory for a follower that is behind: up to twice the size of the last snapshot.
    /// Half of that size is written before the next one is due. And whoever can take entries as fast as they are
    /// written has taken a snapshot before as much again is written: so it finds the entries that follow.
    fn log_limits(&self) -> LogLimits {
        let LogLimits { trailing_bytes, max_bytes } = self.options.log_limits;
        let wanted_bytes = usize::try_from(2 * self.last_bytes).unwrap_or(usize::MAX);
        LogLimits { trailing_bytes, max_bytes: max_bytes.max(wanted_bytes) }
    }

    /// The size of the log at which a snapshot is due on this node. Nodes differ in it, so that
    /// those on one disk do not all take theirs at once.
    fn threshold(&self, id: NodeId) -> u64 {
        let common = self.options.floor_bytes.max(self.last_bytes / 2);
        common.saturating_add(common / 8 * (id.0 % 4))
    }

    pub(super) fn is_due(
        &self,
        now: Instant,
        raft: &Raft,
        storage: &Storage<D>,
        state: &StateMachine,
        space: &Space,
    ) -> bool {
        let log_bytes = self.log_bytes;
        let is_wanted = log_bytes >= self.threshold(raft.member().id)
            || space.would_free_space(log_bytes, storage, state)
            || self.backups.wants_beyond(storage.snapshot_id());
        matches!(self.work, SnapshotWork::None)
            && is_wanted
            && !self.is_waiting_for_space(now)
            && raft.next_snapshot().is_some()
    }

    /// Starts writing a snapshot of `state` in the background.
    pub(super) fn begin(&mut self, raft: &Raft, storage: &mut Storage<D>, state: &StateMachine) {
        let Some(snapshot) = raft.next_snapshot() else { return };
        assert_eq!(state.revision(), snapshot.index.into(), "the state is that of the applied index");
        let (state, log_bytes) = (state.clone(), std::mem::take(&mut self.log_bytes));
        self.work = SnapshotWork::Writing { index: snapshot.index, log_bytes };
        let (expected_bytes, slice_bytes) = (state.snapshot_bytes(), self.options.slice_bytes);
        let mut writer = SnapshotWriter::new(state);
        let slices = std::iter::from_fn(move || writer.next_slice(slice_bytes));
        storage.write_snapshot(snapshot, expected_bytes, slices);
    }

    /// This node's own snapshot is durable: from its record on the log begins after it.
    pub(super) fn save(&mut self, raft: &mut Raft, storage: &mut Storage<D>) -> Result<(), WriteError> {
        let (id, snapshot) = storage.save_snapshot()?;
        let longest_ms = std::mem::take(&mut self.longest_turn).as_secs_f64() * 1e3;
        log::info!(
            "snapshot saved index={} term={} bytes={} longest_turn_ms={longest_ms:.1}",
            id.index,
            id.term,
            id.bytes
        );
        raft.on_snapshot_saved(snapshot);
        self.work = SnapshotWork::None;
        self.last_bytes = id.bytes;
        self.no_space_until = None;
        Ok(())
    }

    /// Gives up the snapshot that is being written or received.
    pub(super) fn stop(&mut self, storage: &mut Storage<D>) {
        let work = std::mem::replace(&mut self.work, SnapshotWork::None);
        if let SnapshotWork::Writing { log_bytes, .. } = work {
            self.log_bytes += log_bytes;
        }
        storage.drop_aside(work);
        storage.abandon_snapshot();
    }

    /// Resets the timing of snapshot work for a new turn.
    pub(super) fn begin_turn(&mut self) {
        self.busy_since = None;
    }

    /// Starts timing this turn's snapshot work now, unless it is being timed already.
    pub(super) fn mark_busy(&mut self, clock: impl FnOnce() -> Instant) {
        self.busy_since.get_or_insert_with(clock);
    }

    /// Stops timing, and keeps the longest duration for the next `snapshot saved` log line.
    pub(super) fn end_turn(&mut self, now: Instant) {
        if let Some(since) = self.busy_since.take() {
            self.longest_turn = self.longest_turn.max(now.since(since));
        }
    }
}

// A full disk.
impl<D: Disk> Snapshots<D> {
    /// Cancels the snapshot that is being written or received, because the disk filled up.
    pub(super) fn on_disk_full(
        &mut self,
        now: Instant,
        raft: &Raft,
        storage: &mut Storage<D>,
        responder: &mut Responder<'_>,
    ) {
        let whose = if self.being_written().is_some() { "of this node" } else { "of the leader" };
        self.stop(storage);
        self.on_no_space(now, whose, raft, responder);
    }

    /// Allows the next snapshot immediately, because the disk became low on space or recovered.
    pub(super) fn on_space_changed(&mut self) {
        self.no_space_until = None;
    }

    /// There is no room for a snapshot, or for the rest of one: none is begun for a while.
    fn on_no_space(&mut self, now: Instant, whose: &str, raft: &Raft, responder: &mut Responder<'_>) {
        let before = self.no_space_until.replace(now + timeout(raft.member().id));
        if before.is_none() {
            log::warn!("no room for a snapshot {whose}: until there is, the log grows; free some space");
        }
        self.reject_waiting(responder);
    }

    /// Whether a snapshot found no room so shortly ago that none is begun.
    fn is_waiting_for_space(&self, now: Instant) -> bool {
        self.no_space_until.is_some_and(|until| now < until)
    }

    /// There is no room for a snapshot: nobody shall wait for one, unless it is being written.
    fn reject_waiting(&mut self, responder: &mut Responder<'_>) {
        if self.being_written().is_none() {
            self.backups.reject_waiting(responder);
        }
    }
}

// Followers and clients that want a snapshot.
impl<D: Disk> Snapshots<D> {
    pub(super) fn on_link_up(&mut self, now: Instant, peer: Member) {
        self.sender.on_link_up(now, peer);
    }

    /// Returns the bytes received, total bytes and start time of the snapshot that is being sent to `member`.
    pub(super) fn progress(&self, member: Member) -> Option<(u64, u64, Instant)> {
        self.sender.progress(member)
    }

    /// A client asks for a snapshot. One that is being written will do.
    pub(super) fn request_snapshot(&mut self, waiter: Waiter, applied: LogIndex) -> Result<(), RequestError> {
        self.backups.wait_for_snapshot(waiter, self.being_written().unwrap_or(applied))
    }

    /// Starts a backup that contains all entries up to `applied`.
    pub(super) fn begin_backup(&mut self, waiter: Waiter, applied: LogIndex) -> Result<(), RequestError> {
        self.backups.begin(waiter, applied)
    }

    /// Returns whether `client` can still read `snapshot`.
    pub(super) fn can_resume_backup(
        &self,
        client: ClientConnection,
        snapshot: SnapshotId,
        storage: &Storage<D>,
    ) -> bool {
        self.backups.has(client, snapshot, storage.snapshot_id())
    }

    /// Queues a request for the chunk of `snapshot` that starts at `offset`.
    pub(super) fn resume_backup(
        &mut self,
        now: Instant,
        waiter: Waiter,
        snapshot: SnapshotId,
        offset: u64,
    ) -> Result<(), RequestError> {
        self.backups.request_chunk(now, waiter, snapshot, offset)
    }

    /// Returns the name, current use and maximum of the limit on backups.
    pub(super) fn backup_limit(&self) -> (&'static str, usize, usize) {
        ("backups", self.backups.len(), Backups::<D::File>::MAX_BACKUPS)
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.backups.on_client_gone(client);
    }
}
