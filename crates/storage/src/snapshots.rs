//! Saves local snapshots, installs received ones, and releases the log that they replace.
//!
//! Crash safety depends on this order:
//!
//! 1. The file is written and synced in parts, under a temporary name.
//! 2. The file is renamed and the directory is synced.
//! 3. A log record identifies the file by size and checksum, and says that it replaces the log up
//!    to its index.
//! 4. The previous snapshot is released. The older segments are released later, when the caller no
//!    longer needs their entries.
//!
//! A crash between two steps leaves either an unreferenced file or obsolete segments, and the next
//! process cleans up both.
//!
//! The event loop blocks only for step 3 of a received snapshot. Steps 1 and 2 are background jobs
//! ([`super::jobs`]) whose completion is reported by [`StorageEvent::SnapshotWritten`].

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use bytes::Bytes;
use kvstore_core::types::LogIndex;
use kvstore_wire::entry::{Snapshot, SnapshotId};
use kvstore_wire::layout::to_bytes;

use super::draft::Draft;
use super::entry_index::EntryIndex;
use super::jobs::JobWork;
use super::segment::RecordKind;
use super::snapshot_file::{self, SnapshotCheck, SnapshotFileError, snapshot_name};
use super::wal::{LogWrite, Obsolete};
use super::{AfterWrite, JobKind, Storage, StorageEvent, WriteResult};

/// A node stops accepting snapshot chunks once this many received bytes are waiting to be written
/// to disk. The last accepted chunk may exceed the limit.
const MAX_WAITING_BYTES: usize = 4 << 20;

/// The snapshot that is being created locally or received from the leader.
///
/// Invariant: `draft` is `None` exactly while a disk job owns it.
#[derive(Debug)]
pub(super) struct SnapshotInProgress {
    content: Content,
    /// The expected file size, which is an estimate for a local snapshot.
    expected_bytes: u64,
    /// The disk space that the snapshot file uses so far, including the part that is being written.
    pub(super) taken_bytes: u64,
    /// Received bytes that have not been passed to a disk job yet.
    waiting: Vec<Bytes>,
    draft: Option<Draft>,
}

#[derive(Debug)]
enum Content {
    /// A snapshot of the local state machine.
    Local(Snapshot),
    /// A snapshot that is still being received, and is verified as it arrives.
    Partial(SnapshotId, SnapshotCheck),
    /// A snapshot that has been received completely.
    Whole(SnapshotId, Snapshot),
}

impl SnapshotInProgress {
    fn new(content: Content, expected_bytes: u64, draft: Draft) -> Self {
        Self { content, expected_bytes, taken_bytes: 0, waiting: Vec::new(), draft: Some(draft) }
    }

    /// Verifies the next received bytes and queues them for writing. Returns the chunks of
    /// serialized state that are now complete.
    fn receive(&mut self, bytes: Bytes) -> Result<Vec<Bytes>, SnapshotFileError> {
        let Content::Partial(id, check) = &mut self.content else {
            panic!("received snapshot bytes while no transfer is in progress")
        };
        let payloads = check.feed(&bytes)?;
        if check.fed_bytes() >= id.bytes {
            let (snapshot, id) = std::mem::take(check).finish()?;
            self.content = Content::Whole(id, snapshot);
        }
        self.waiting.push(bytes);
        Ok(payloads)
    }

    /// Passes the received bytes to the draft (the unfinished snapshot file). If the draft then has
    /// bytes to write, removes and returns it for a disk job.
    fn take_draft(&mut self) -> Option<Draft> {
        let draft = self.draft.as_mut()?;
        if !draft.has_more() && !draft.is_named() && !self.waiting.is_empty() {
            let name = match &self.content {
                Content::Whole(id, _) => Some(snapshot_name(id.index)),
                Content::Local(_) | Content::Partial(..) => None,
            };
            draft.give(Box::new(std::mem::take(&mut self.waiting).into_iter()), name);
        }
        self.draft.take_if(|draft| draft.has_more())
    }
}

impl Storage {
    /// Returns the id of the current snapshot, if there is one.
    pub fn snapshot_id(&self) -> Option<SnapshotId> {
        self.summary.state.snapshot
    }

    /// Starts to write a snapshot of the local state, abandoning any pending snapshot.
    /// `state` yields about `expected_bytes` in chunks, and is iterated and
    /// dropped by the disk worker. A [`StorageEvent`] reports the result.
    pub fn write_snapshot(
        &mut self,
        snapshot: Snapshot,
        expected_bytes: u64,
        state: impl Iterator<Item = Bytes> + Send + 'static,
    ) {
        self.abandon_snapshot();
        let mut draft = Draft::default();
        let name = snapshot_name(snapshot.index);
        draft.give(Box::new(snapshot_file::encode(&snapshot, state)), Some(name));
        self.writing =
            Some(SnapshotInProgress::new(Content::Local(snapshot), expected_bytes, draft));
        self.continue_writing();
    }

    /// Starts to receive the snapshot `id` from another node, abandoning any pending snapshot.
    pub fn begin_receive(&mut self, id: SnapshotId) {
        self.abandon_snapshot();
        let content = Content::Partial(id, SnapshotCheck::begin(Some(id)));
        self.writing = Some(SnapshotInProgress::new(content, id.bytes, Draft::default()));
    }

    /// Returns whether more received snapshot bytes can be queued. This applies back-pressure when
    /// the disk is slow.
    pub fn can_receive(&self) -> bool {
        let waiting = self.writing.iter().flat_map(|writing| &writing.waiting);
        waiting.map(Bytes::len).sum::<usize>() < MAX_WAITING_BYTES
    }

    /// Queues the next bytes of a received snapshot without blocking, and returns the verified
    /// chunks of serialized state that are now complete. A [`StorageEvent`] reports when the whole
    /// file is durable, or that the disk is full.
    ///
    /// # Errors
    /// Fails, and abandons the snapshot, if the bytes are damaged or do not match the announced
    /// snapshot.
    ///
    /// # Panics
    /// Panics if no snapshot is being received, or if it is already complete.
    pub fn write_received(&mut self, bytes: Bytes) -> Result<Vec<Bytes>, SnapshotFileError> {
        let received =
            self.writing.as_mut().expect("a snapshot transfer is in progress").receive(bytes);
        match received {
            Ok(_) => self.continue_writing(),
            Err(_) => self.abandon_snapshot(),
        }
        received
    }

    /// Returns the id of the snapshot that has been received completely, if there is one.
    pub(super) fn received_id(&self) -> Option<SnapshotId> {
        if let Content::Whole(id, _) = self.writing.as_ref()?.content { Some(id) } else { None }
    }

    /// Starts to record the completed local snapshot in the log. The record is durable once
    /// [`Storage::is_writing`] returns `false`. The entries that it covers stay readable until
    /// [`Storage::release_log`] releases them.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`].
    ///
    /// # Panics
    /// Panics if [`StorageEvent::SnapshotWritten`] has not been reported, if the snapshot does not
    /// match this log, or if a log write is in flight.
    pub fn save_snapshot(&mut self) -> WriteResult<(SnapshotId, Snapshot)> {
        let (id, snapshot) = self.take_written();
        let write = self.record_snapshot(id, false)?;
        self.begin_log_write(write)?;
        Ok((id, snapshot))
    }

    /// Records the completed snapshot and discards the whole log. The next entry is the one after
    /// the snapshot.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`].
    ///
    /// # Panics
    /// Panics if [`StorageEvent::SnapshotWritten`] has not been reported, if the snapshot is not
    /// newer than the current one, if its term is above the hard state's, or if a log write is in
    /// flight.
    pub fn install_snapshot(&mut self) -> WriteResult<(SnapshotId, Snapshot)> {
        let (id, snapshot) = self.take_written();
        let write = self.record_snapshot(id, true)?;
        self.write_log(write)?;
        self.index = EntryIndex::default();
        self.release_log(id.index);
        Ok((id, snapshot))
    }

    /// Records the completed snapshot like [`Storage::save_snapshot`], but blocks until the record
    /// is durable. Use this for a received snapshot whose last entry is already in the log, so that
    /// the entries after it are kept.
    ///
    /// # Errors
    /// The same as for [`Storage::persist`].
    pub fn install_snapshot_keeping_log(&mut self) -> WriteResult<(SnapshotId, Snapshot)> {
        let (id, snapshot) = self.take_written();
        let write = self.record_snapshot(id, false)?;
        self.write_log(write)?;
        Ok((id, snapshot))
    }

    /// Returns the description of the snapshot that has been received whole, if there is one.
    pub fn received_snapshot(&self) -> Option<&Snapshot> {
        let Content::Whole(_, snapshot) = &self.writing.as_ref()?.content else { return None };
        Some(snapshot)
    }

    fn take_written(&mut self) -> (SnapshotId, Snapshot) {
        let Some(SnapshotInProgress { content, draft: Some(draft), .. }) = self.writing.take()
        else {
            panic!("there is no written snapshot to record");
        };
        assert!(draft.is_named(), "the snapshot must be completely written before it is recorded");
        match content {
            Content::Local(snapshot) => (draft.id(&snapshot), snapshot),
            Content::Whole(id, snapshot) => (id, snapshot),
            Content::Partial(..) => {
                unreachable!("a partial snapshot never has its final file name")
            }
        }
    }

    /// Abandons the pending snapshot, if any, and removes its file.
    pub fn abandon_snapshot(&mut self) {
        // If a disk job is writing the file right now, `on_part_written` removes the file when that
        // job completes.
        if let Some(draft) = self.writing.take().and_then(|writing| writing.draft) {
            self.discard(draft);
        }
    }

    fn discard(&mut self, draft: Draft) {
        if let Some(file) = draft.file() {
            self.note_freeing(file);
        }
        self.begin(JobWork::Discard(draft));
    }

    /// Starts a job for the next part of the snapshot, unless one is running or there is nothing to
    /// write.
    fn continue_writing(&mut self) {
        if self.is_disk_writing {
            return;
        }
        let Some(writing) = &mut self.writing else { return };
        let Some(draft) = writing.take_draft() else { return };
        let expected_bytes = writing.expected_bytes;
        let needed_bytes = self.reserve_bytes(expected_bytes, 1);
        if let Some(writing) = &mut self.writing {
            writing.taken_bytes += self.wal.options().part_bytes();
        }
        self.is_disk_writing = true;
        self.begin(JobWork::Write { draft, needed_bytes });
    }

    /// Handles the completion of a snapshot write job. `draft` is `None` if the disk was full.
    pub(super) fn on_part_written(&mut self, draft: Option<Draft>) -> Option<StorageEvent> {
        self.is_disk_writing = false;
        let event = match (self.writing.as_mut().filter(|writing| writing.draft.is_none()), draft) {
            (Some(writing), Some(draft)) => {
                writing.taken_bytes = draft.written_bytes();
                let draft = writing.draft.insert(draft);
                draft.is_named().then_some(StorageEvent::SnapshotWritten)
            }
            (Some(_), None) => {
                self.writing = None;
                Some(StorageEvent::NoSpaceForSnapshot)
            }
            // The snapshot was abandoned while the job was running.
            (None, Some(draft)) => {
                self.discard(draft);
                None
            }
            (None, None) => None,
        };
        self.continue_writing();
        event
    }

    /// Drops a large value on a background thread, so that freeing it does not stall the event
    /// loop. If that thread has fallen far behind, the value is dropped immediately instead.
    pub fn drop_in_background(&mut self, unwanted: impl Send + 'static) {
        // If the queue is full, the job is dropped instead of run, which also drops `unwanted`.
        self.begin(JobWork::Compute(JobKind::Drops, Box::new(move || drop(unwanted))));
    }

    /// Runs `work` on a background thread, and returns the channel for its result. The event loop
    /// is woken when the result is ready. The queue of jobs is short, so the caller must limit how
    /// many it starts.
    pub fn run_in_background<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Receiver<T> {
        self.run_as(JobKind::Compute, work)
    }

    /// Does the same as [`run_in_background`](Self::run_in_background), on the thread for jobs of
    /// this `kind`.
    pub fn run_as<T: Send + 'static>(
        &mut self,
        kind: JobKind,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Receiver<T> {
        let (sender, result) = mpsc::channel();
        // Sending fails if the caller does not want the result, which is harmless.
        self.begin(JobWork::Compute(kind, Box::new(move || _ = sender.send(work()))));
        result
    }

    /// Returns the write that appends the record for a snapshot whose file is durable.
    fn record_snapshot(&mut self, id: SnapshotId, resets_log: bool) -> WriteResult<LogWrite> {
        self.usable()?;
        let contradiction = self.summary.snapshot_contradiction(&id, resets_log);
        assert!(contradiction.is_none(), "this must never be recorded: {contradiction:?}");
        let payload = to_bytes(&(id, resets_log));
        let write = self.wal.begin_append(&self.summary, RecordKind::Snapshot, &payload);
        self.after_write = Some(AfterWrite::Snapshot { id, resets_log });
        Ok(write)
    }

    /// Makes the snapshot `id` the current one now that its record is durable, and releases the
    /// previous snapshot.
    pub(super) fn on_snapshot_recorded(&mut self, id: SnapshotId, resets_log: bool) {
        let Some(before) = self.summary.apply_snapshot(id, resets_log) else { return };
        let name = snapshot_name(before.index);
        let work = match self.snapshot_file(before.index) {
            Ok(file) => {
                // `file` and `self.opened` hold one reference each. Any others belong to readers.
                let has_readers = Arc::strong_count(&file) > 2;
                if !has_readers {
                    self.note_freeing(&file);
                }
                JobWork::Unlink(name, file)
            }
            // The old snapshot cannot be opened to free it gradually, so remove it in one step.
            Err(_) => JobWork::Clear(vec![Obsolete::File(name)]),
        };
        self.begin(work);
    }

    /// Releases the log segments whose entries are all at or below `upto` and covered by the
    /// current snapshot. Some files are kept for reuse as future segments, and the rest are
    /// removed.
    ///
    /// Does nothing while many jobs that prepare or remove segment files are in flight. Also does
    /// nothing while a log write is in flight, because that write may be creating the segment that
    /// follows the released ones. Repeat the call in every turn.
    pub fn release_log(&mut self, upto: LogIndex) {
        const MAX_JOBS: usize = 16;
        if self.segment_jobs >= MAX_JOBS || self.is_writing() {
            return;
        }
        let Some(SnapshotId { index, .. }) = self.summary.state.snapshot else { return };
        let upto = upto.min(index);
        let released = self.wal.release(upto);
        if !released.is_empty() {
            self.index.release_before(self.wal.oldest_segment());
            self.summary.release_before(upto);
            self.begin(JobWork::Clear(released));
        }
    }
}
