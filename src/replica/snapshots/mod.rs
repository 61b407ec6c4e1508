//! Limits the size of the log by taking snapshots. Also [sends](sending) snapshots to followers
//! that need compacted entries, [receives](receiving) them from the leader, and serves [downloads]
//! of the state.
//!
//! A snapshot is a clone of the state machine at one applied entry, written by a background thread.
//! That thread also drops clones, replaced states and cancelled snapshots, because freeing them
//! would block the event loop. Log entries are released from disk only after the snapshot is
//! durable and recorded.
//!
//! Transfers advance at the end of each turn, by at most one chunk per follower, so they never
//! delay requests or heartbeats for long.

mod downloads;
mod encoder;
mod loading;
mod receiving;
mod recovered;
mod sending;
mod verification;

use std::collections::VecDeque;
use std::sync::mpsc::Receiver;

use downloads::Downloads;
pub(super) use downloads::StartedDownload;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::client::{RequestError, RequestResult, ResponseBody};
use kvstore_raft::{InstallSnapshot, Raft, SnapshotInput};
use kvstore_storage::{Storage, WriteResult};
use kvstore_wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore_wire::entry::{Entry, Member, Snapshot, SnapshotId};
use loading::Loading;
use loading::ReceivedSnapshot;
pub(super) use receiving::Turn;
use sending::Sender;
pub(super) use verification::{Parts, Verification};

pub(super) use self::recovered::state_and_snapshot;
pub use self::recovered::{StateError, check_commands, state_of, whole_state};
use super::space::{Space, timeout};
use super::transport::{ClientConnection, Responder, Transport, Waiter, at_limit, busy};
use kvstore_store::{SessionLimits, StateMachine};

/// The maximum number of clients that can wait for a snapshot. Further requests are rejected as
/// busy.
const MAX_WAITERS: usize = 64;
/// The estimated bytes of framing that a log entry needs on disk, assuming that it is not batched
/// with other entries.
const RECORD_OVERHEAD_BYTES: u64 = 64;
/// This many bytes of work on entries count as one byte of log towards the next snapshot, because a
/// restart repeats the work. The default threshold of 64 MiB then corresponds to one or two seconds
/// of work. A log of plain puts reaches the threshold by its size first.
const WORK_PER_LOG_BYTE: u64 = 32;

/// Settings for when snapshots are taken, their chunk size, and how much of the log outlives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The minimum log size that triggers a snapshot. The log must also reach at least half the size
    /// of the last snapshot. A log that is expensive to apply counts as a 32nd of its
    /// [work](StateMachine::work_bytes), if that is more than its size.
    pub floor_bytes: u64,
    /// The size of the slices in which a snapshot is written and sent, from 1 to
    /// [`MAX_SNAPSHOT_CHUNK_BYTES`].
    pub slice_bytes: usize,
    /// The log is compacted only while it is larger than this percentage of the last snapshot's
    /// size, or of a quarter of `floor_bytes` if that is more. A follower that missed less is sent
    /// entries instead of the snapshot.
    pub kept_log_percent: u64,
}

impl SnapshotOptions {
    /// Returns options that take a snapshot once the log reaches `floor_bytes`.
    ///
    /// The log that outlives a snapshot is half the snapshot's size. The log grows that much
    /// between two snapshots anyway, so keeping it takes no more disk space at the peak.
    pub fn for_log(floor_bytes: u64) -> Self {
        Self { floor_bytes, slice_bytes: MAX_SNAPSHOT_CHUNK_BYTES, kept_log_percent: 50 }
    }
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        Self::for_log(64 << 20)
    }
}

/// The snapshots that this node is writing, receiving, sending, or serving as backups.
pub(super) struct Snapshots {
    options: SnapshotOptions,
    /// The session limits for a state machine built from a received snapshot.
    limits: SessionLimits,
    /// The node's memory limit, which a received snapshot must fit.
    memory_bytes: u64,
    work: SnapshotWork,
    /// The local snapshot whose log record is being written.
    recording: Option<(SnapshotId, Snapshot)>,
    /// Chunks from the leader that are waiting to be written to disk.
    waiting: VecDeque<(Member, InstallSnapshot)>,
    /// A snapshot from the leader that was unusable, and the time until which it is ignored.
    rejected: Option<(SnapshotId, Instant)>,
    /// The approximate on-disk size of the entries applied since the last snapshot.
    pub(super) log_bytes: u64,
    /// The work of applying the entries since the last snapshot, in bytes.
    work_bytes: u64,
    /// The earliest time to retry after a snapshot did not fit on disk. Cleared when a snapshot
    /// succeeds.
    no_space_until: Option<Instant>,
    /// The size of a snapshot from the leader that did not fit on disk, and when to forget that
    /// size. The time is extended whenever the leader offers the snapshot again.
    offered: Option<(u64, Instant)>,
    /// The size of the last snapshot.
    pub(super) last_bytes: u64,
    /// The state's estimate of that size, if this process has written that snapshot.
    last_estimate: Option<u64>,
    /// When snapshot or compaction work started in this turn of the event loop, or `None` if there
    /// was none.
    busy_since: Option<Instant>,
    /// The longest time that snapshot work has delayed a turn of the event loop since the last
    /// `snapshot saved` log line.
    longest_turn: Duration,
    /// The index up to which the log must be released, because it has values that were forgotten.
    purge_through: Option<LogIndex>,
    pub(super) sender: Sender,
    /// The clients that have requested a snapshot, each with the log index that it must cover.
    waiters: Vec<(Waiter, LogIndex)>,
    pub(super) downloads: Downloads,
    pub(super) verification: Verification,
}

/// The snapshot that is being written to disk or loaded. There is at most one at a time.
enum SnapshotWork {
    None,
    /// A snapshot of the local state is being written.
    Writing {
        index: LogIndex,
        /// The size and the work of the log that this snapshot covers. If the snapshot is
        /// cancelled, they count towards triggering the next one.
        log_bytes: u64,
        work_bytes: u64,
        /// Whether the file is durable, so that the snapshot only waits to be recorded in the log.
        is_written: bool,
    },
    Receiving {
        id: SnapshotId,
        offset: u64,
        is_format_checked: bool,
    },
    /// All chunks of the leader's snapshot have arrived, but they are not all on disk yet.
    Received(ReceivedSnapshot),
    Loading(Loading),
    /// Loading has failed, and a background job is rebuilding the previous state.
    Restoring(Receiver<StateMachine>),
}

// Taking snapshots, and the snapshot work done in each turn of the event loop.
impl Snapshots {
    /// Creates the snapshot state. `last` is the snapshot that storage recovered at startup, if
    /// any.
    pub(super) fn new(
        options: SnapshotOptions,
        limits: SessionLimits,
        memory_bytes: u64,
        last: Option<SnapshotId>,
    ) -> Self {
        let slice_bytes = options.slice_bytes;
        assert!(
            (1..=MAX_SNAPSHOT_CHUNK_BYTES).contains(&slice_bytes),
            "invalid snapshot slice size: {slice_bytes} bytes"
        );
        Self {
            options,
            limits,
            memory_bytes,
            work: SnapshotWork::None,
            recording: None,
            waiting: VecDeque::new(),
            rejected: None,
            log_bytes: 0,
            work_bytes: 0,
            no_space_until: None,
            offered: None,
            last_bytes: last.map_or(0, |last| last.bytes),
            last_estimate: None,
            busy_since: None,
            longest_turn: Duration::ZERO,
            purge_through: None,
            sender: Sender::new(slice_bytes),
            waiters: Vec::new(),
            downloads: Downloads::new(slice_bytes),
            verification: Verification::default(),
        }
    }

    pub(super) fn on_applied(&mut self, entry: &Entry) {
        self.log_bytes += entry.encoded().len() as u64 + RECORD_OVERHEAD_BYTES;
    }

    /// Records work that was done on entries.
    pub(super) fn on_work(&mut self, work_bytes: u64) {
        self.work_bytes += work_bytes;
    }

    /// Returns the index of the local snapshot that is being written, if any.
    pub(super) fn being_written(&self) -> Option<LogIndex> {
        if let SnapshotWork::Writing { index, .. } = self.work { Some(index) } else { None }
    }

    /// Returns whether a background job is encoding a local snapshot.
    pub(super) fn is_encoding(&self) -> bool {
        matches!(self.work, SnapshotWork::Writing { is_written: false, .. })
    }

    /// Returns the highest index of a local snapshot or a download that is in progress.
    pub(super) fn newest_unreleased(&self) -> Option<LogIndex> {
        self.being_written().max(self.downloads.newest_index())
    }

    /// Returns whether any snapshot work can be done immediately.
    pub(super) fn has_work(
        &self,
        now: Instant,
        raft: &Raft,
        storage: &Storage,
        state: &StateMachine,
        space: &Space,
    ) -> bool {
        (storage.can_receive() && !self.waiting.is_empty())
            || storage.has_news()
            || self.sender.has_chunk_to_send(raft)
            || self.waiters.iter().any(|(_, index)| covers(storage.snapshot_id(), *index))
            || self.downloads.has_work(&self.verification)
            || self.is_due(now, raft, storage, state, space)
    }

    /// Returns when to retry a snapshot that did not fit on disk.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.no_space_until.filter(|until| now < *until)
    }

    /// Does a limited amount of snapshot sending, snapshot receiving and backup work, so that
    /// this turn of the event loop stays short.
    pub(super) fn step(
        &mut self,
        clock: &mut dyn FnMut() -> Instant,
        transport: &mut dyn Transport,
        turn: Turn<'_, '_>,
    ) -> WriteResult {
        let Turn { now, raft, storage, responder, names } = turn;
        for input in raft.snapshot_transfers().take_inputs() {
            self.mark_busy(clock);
            match input {
                SnapshotInput::Chunk(from, chunk) => self.push_waiting(from, chunk),
                SnapshotInput::Response(from, response) => {
                    self.sender.on_chunk_response(now, from, response, raft)
                }
            }
        }
        if let SnapshotWork::Receiving { id, .. } = &self.work
            && !raft.status().needs_snapshot(id)
        {
            self.stop(storage); // The log has caught up without the snapshot.
        }
        self.sender.send_chunks(now, raft, storage, transport, names)?;
        if let Some(saved) = storage.snapshot_id() {
            for (waiter, _) in self.waiters.extract_if(.., |(_, index)| *index <= saved.index) {
                responder.respond(waiter, ResponseBody::SnapshotSaved(saved));
            }
        }
        self.downloads.serve(now, &self.verification, storage, responder);
        if self.is_waiting_for_space(now) {
            self.reject_waiting(responder);
        }
        if storage.can_receive()
            && let Some((from, chunk)) = self.waiting.pop_front()
        {
            self.on_chunk(from, chunk, &mut Turn { now, raft, storage, responder, names });
        }
        Ok(())
    }

    /// Releases the entries that the snapshot covers, except for two kinds:
    ///
    /// - Every node keeps the [latest entries](SnapshotOptions::kept_log_percent), because it may
    ///   become the leader of a follower that was briefly away. They are released well before the
    ///   disk is low on space.
    /// - A leader keeps the entries that responsive followers need, up to twice the snapshot's
    ///   size, unless its disk is nearly low on space. That is enough for a follower to receive the
    ///   snapshot and then continue with entries. Before the transfer starts, the log has grown by
    ///   about half the snapshot's size at most, or a new snapshot would be due. During the
    ///   transfer, it grows by less than the snapshot's size if the follower can keep up. A state
    ///   that grows fast has a higher [threshold](Self::threshold), and may need a second transfer.
    ///
    /// The entries up to `forgotten_at` are never kept, because `history --forget` has dropped their values.
    pub(super) fn compact_log(
        &mut self,
        now: Instant,
        forgotten_at: LogIndex,
        raft: &mut Raft,
        storage: &mut Storage,
        space: &Space,
    ) {
        let SnapshotOptions { floor_bytes, kept_log_percent, .. } = self.options;
        let disk = space.disk_space;
        let latest_bytes = if disk.free_bytes / 2 >= disk.reserve_bytes {
            self.last_bytes.max(floor_bytes / 4).saturating_mul(kept_log_percent) / 100
        } else {
            0
        };
        let needed_bytes = if disk.free_bytes / 5 * 4 >= disk.reserve_bytes {
            self.last_bytes.max(floor_bytes).saturating_mul(2)
        } else {
            0
        };
        let needed_after =
            raft.status().wanted_after(now).max(storage.index_before_last(needed_bytes));
        let unneeded = needed_after.min(storage.index_before_last(latest_bytes));
        self.purge_through = storage.purge(forgotten_at);
        raft.log_mut().compact(unneeded.max(self.purge_through.unwrap_or(LogIndex::ZERO)));
        storage.release_log(raft.log().base().index);
    }

    /// Returns the log size that triggers a snapshot. It varies by node id, so that nodes that
    /// share a disk do not take snapshots at the same time.
    ///
    /// A snapshot of a growing state costs more than the last one, and frees little space. So that
    /// growth counts too, up to a limit that keeps a restart short.
    fn threshold(&self, id: NodeId, state: &StateMachine) -> u64 {
        let growth =
            self.last_estimate.map_or(0, |last| state.snapshot_bytes().saturating_sub(last));
        let expected_bytes = self.last_bytes + growth.min(self.last_bytes * 2);
        let common = self.options.floor_bytes.max(expected_bytes / 2);
        common.saturating_add(common / 8 * (id.0 % 4))
    }

    /// Returns whether a new snapshot would be less than half as large as the last, and smaller by
    /// more than a quarter of `floor_bytes`. Taking one then frees disk space and shortens a
    /// restart, which would otherwise load deleted data.
    fn has_shrunk(&self, state: &StateMachine) -> bool {
        let bytes = state.snapshot_bytes();
        self.last_bytes.saturating_sub(bytes) > bytes.max(self.options.floor_bytes / 4)
    }

    pub(super) fn is_due(
        &self,
        now: Instant,
        raft: &Raft,
        storage: &Storage,
        state: &StateMachine,
        space: &Space,
    ) -> bool {
        let log_bytes = self.log_bytes;
        let needs_repair = |applied: &LogIndex| {
            *applied < state.index() && !covers(storage.snapshot_id(), applied.next())
        };
        let is_wanted = log_bytes.max(self.work_bytes / WORK_PER_LOG_BYTE)
            >= self.threshold(raft.member().id, state)
            || self.has_shrunk(state)
            || self.purge_through.is_some_and(|index| {
                index <= state.index() && !covers(storage.snapshot_id(), index)
            })
            || raft.is_leader() && raft.status().quarantined().values().any(needs_repair)
            || space.would_free_space(log_bytes, storage, state)
            || self.waiters.iter().any(|(_, index)| !covers(storage.snapshot_id(), *index));
        matches!(self.work, SnapshotWork::None)
            && self.recording.is_none()
            && is_wanted
            && !raft.status().is_quarantined()
            && !state.is_busy()
            && !self.is_waiting_for_space(now)
            && raft.log().next_snapshot().is_some()
    }

    /// Starts writing a snapshot of `state` in the background.
    pub(super) fn begin(&mut self, raft: &Raft, storage: &mut Storage, state: &StateMachine) {
        let Some(snapshot) = raft.log().next_snapshot() else { return };
        assert_eq!(
            state.index(),
            snapshot.index,
            "the state machine must be at the snapshot's index"
        );
        let state = state.clone();
        let log_bytes = std::mem::take(&mut self.log_bytes);
        let work_bytes = std::mem::take(&mut self.work_bytes);
        self.work = SnapshotWork::Writing {
            index: snapshot.index,
            log_bytes,
            work_bytes,
            is_written: false,
        };
        let expected_bytes = state.snapshot_bytes();
        self.last_estimate = Some(expected_bytes);
        storage.write_snapshot(
            snapshot,
            expected_bytes,
            self.verification.slices(state, self.options.slice_bytes),
        );
    }

    /// Notes that the file of the local snapshot is durable.
    pub(super) fn on_written(&mut self) {
        if let SnapshotWork::Writing { is_written, .. } = &mut self.work {
            *is_written = true;
        }
    }

    /// Records a written snapshot in the log, once the log has the entries that it covers. When
    /// that record is durable, those entries may be discarded. Call this in every turn in which no
    /// log write is in flight.
    ///
    /// The snapshot also waits until a majority has confirmed the digest of its state, unless
    /// `may_be_unconfirmed` is set.
    pub(super) fn save(
        &mut self,
        may_be_unconfirmed: bool,
        raft: &mut Raft,
        storage: &mut Storage,
    ) -> WriteResult {
        if let SnapshotWork::Writing { index, is_written: true, .. } = self.work
            && index <= raft.log().stable()
            && (index <= self.verification.confirmed || may_be_unconfirmed)
            && !self.verification.has_found_corruption()
        {
            self.recording = Some(storage.save_snapshot()?);
            self.work = SnapshotWork::None;
        }
        if storage.is_writing() {
            return Ok(());
        }
        let Some((id, snapshot)) = self.recording.take() else {
            return Ok(());
        };
        let longest_ms = std::mem::take(&mut self.longest_turn).as_secs_f64() * 1e3;
        log::info!(
            "snapshot saved index={} term={} bytes={} longest_turn_ms={longest_ms:.1}",
            id.index,
            id.term,
            id.bytes
        );
        raft.log_mut().on_snapshot_saved(snapshot);
        self.last_bytes = id.bytes;
        self.no_space_until = None;
        Ok(())
    }

    /// Cancels the snapshot that is being written, received or loaded.
    pub(super) fn stop(&mut self, storage: &mut Storage) {
        storage.abandon_snapshot();
        match std::mem::replace(&mut self.work, SnapshotWork::None) {
            SnapshotWork::Writing { log_bytes, work_bytes, .. } => {
                self.work_bytes += work_bytes;
                self.log_bytes += log_bytes;
            }
            SnapshotWork::Loading(loading) => {
                if let Some(applied) = loading.applied {
                    self.begin_restoring(applied, storage);
                }
                storage.drop_in_background(loading);
            }
            restoring @ SnapshotWork::Restoring(_) => self.work = restoring,
            SnapshotWork::None | SnapshotWork::Receiving { .. } | SnapshotWork::Received(_) => {}
        }
    }

    /// Cancels all snapshots and downloads, and rejects the clients that wait for a snapshot.
    pub(super) fn on_quarantined(&mut self, storage: &mut Storage, responder: &mut Responder<'_>) {
        self.stop(storage);
        self.downloads.end_all();
        for (waiter, _) in self.waiters.drain(..) {
            responder.reject(waiter, busy("this node has corrupt data: use another node"));
        }
    }

    /// Resets the timing of snapshot work at the start of an event loop turn.
    pub(super) fn begin_turn(&mut self) {
        self.busy_since = None;
    }

    /// Starts timing the snapshot work in this turn of the event loop, unless timing has already
    /// started.
    pub(super) fn mark_busy(&mut self, clock: &mut dyn FnMut() -> Instant) {
        self.busy_since.get_or_insert_with(clock);
    }

    /// Stops timing this turn's snapshot work, and keeps the longest duration for the next
    /// `snapshot saved` log line.
    pub(super) fn end_turn(&mut self, now: Instant) {
        if let Some(since) = self.busy_since.take() {
            self.longest_turn = self.longest_turn.max(now.since(since));
        }
    }
}

// Handling a full disk.
impl Snapshots {
    /// Cancels the snapshot that is being written or received, because the disk filled up.
    pub(super) fn on_disk_full(
        &mut self,
        now: Instant,
        raft: &Raft,
        storage: &mut Storage,
        responder: &mut Responder<'_>,
    ) {
        let subject =
            if self.being_written().is_some() { "a snapshot" } else { "the leader's snapshot" };
        self.stop(storage);
        self.on_no_space(now, subject, raft, responder);
    }

    /// Ends the pause after a snapshot that did not fit on disk. Called when the disk becomes low
    /// on space or recovers, since a retry may then be needed or succeed.
    pub(super) fn on_space_changed(&mut self) {
        self.no_space_until = None;
    }

    /// Pauses snapshots after one did not fit on disk, and rejects the clients that wait for one.
    fn on_no_space(
        &mut self,
        now: Instant,
        subject: &str,
        raft: &Raft,
        responder: &mut Responder<'_>,
    ) {
        let before = self.no_space_until.replace(now + timeout(raft.member().id));
        if before.is_none() {
            log::warn!(
                "not enough disk space for {subject}: free some space, or the log will keep \
                 growing"
            );
        }
        self.reject_waiting(responder);
    }

    /// Returns whether snapshots are paused because one recently did not fit on disk.
    fn is_waiting_for_space(&self, now: Instant) -> bool {
        self.deadline(now).is_some()
    }

    /// Rejects the clients that wait for a snapshot, unless one is currently being written.
    fn reject_waiting(&mut self, responder: &mut Responder<'_>) {
        if self.being_written().is_none() {
            for (waiter, _) in std::mem::take(&mut self.waiters) {
                let why =
                    "the node does not have enough disk space for a snapshot: free some space";
                responder.reject(waiter, RequestError::NoSpace(why.to_owned()));
            }
        }
    }
}

// Clients that want a snapshot.
impl Snapshots {
    /// Makes `waiter` wait for a snapshot of the current state, or for the snapshot that is already
    /// being written.
    pub(super) fn request_snapshot(&mut self, waiter: Waiter, applied: LogIndex) -> RequestResult {
        if !waiter
            .account
            .may_join(self.waiters.iter().map(|(waiter, _)| waiter.account), MAX_WAITERS)
        {
            return Err(at_limit(
                "waiting_snapshots",
                "too many requests are waiting for a snapshot",
            ));
        }
        self.waiters.push((waiter, self.being_written().unwrap_or(applied)));
        Ok(())
    }

    /// Drops a closed connection's requests for a snapshot.
    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.waiters.retain(|(waiter, _)| waiter.client != client);
    }
}

/// Returns whether `snapshot` exists and contains the entry at `index`.
fn covers(snapshot: Option<SnapshotId>, index: LogIndex) -> bool {
    snapshot.is_some_and(|snapshot| index <= snapshot.index)
}
