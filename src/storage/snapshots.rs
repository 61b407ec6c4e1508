//! Saving a snapshot, taking over one that was sent, and releasing the log before it.
//!
//! The order is the whole point. (1) The file is written and synced under a temporary name, part by
//! part. (2) It gets its name, and the directory is synced. (3) A record in the log says that this
//! very file, by size and checksum, stands for the log up to its index. (4) Only then are the
//! segments before it, and the snapshot before it, released. A crash between any two leaves a file
//! that no record names, which the next start removes, or segments that nobody needs, which it
//! releases.
//!
//! The loop waits for the record alone. The first two steps are jobs of the disk ([`super::jobs`]), and
//! [`StorageEvent::SnapshotWritten`] tells of their end.

use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::disk::Disk;
use super::draft::Draft;
use super::jobs::JobWork;
use super::segment::RecordKind;
use super::snapshot_file::{self, SnapshotCheck, SnapshotFileError, snapshot_name};
use super::wal::Obsolete;
use super::{Storage, StorageEvent, WriteError};
use crate::types::LogIndex;
use crate::wire::entry::{Snapshot, SnapshotId};
use crate::wire::layout::to_bytes;

/// So much of a snapshot that is received may wait for the disk, and one piece more.
const MAX_WAITING_BYTES: usize = 4 << 20;

/// The snapshot that is being written or received.
///
/// Invariant: the draft is missing exactly while the disk is at it.
#[derive(Debug)]
pub(super) struct SnapshotInProgress<F> {
    content: Content,
    /// How large the file will be, at least about.
    expected_bytes: u64,
    /// What it has taken of the disk, or will have in a moment.
    taken_bytes: u64,
    /// What was received and the disk has not been given yet.
    waiting: Vec<Bytes>,
    draft: Option<Draft<F>>,
}

#[derive(Debug)]
enum Content {
    /// This node's own state.
    Local(Snapshot),
    /// The bytes of another node's file, which are checked as they come.
    Partial(SnapshotId, SnapshotCheck),
    /// All of them have come.
    Whole(SnapshotId, Snapshot),
}

impl<F> SnapshotInProgress<F> {
    fn new(content: Content, expected_bytes: u64, draft: Draft<F>) -> Self {
        Self { content, expected_bytes, taken_bytes: 0, waiting: Vec::new(), draft: Some(draft) }
    }

    /// Takes in the next bytes of another node's file, if they can be that. Gives the payloads that they complete.
    fn receive(&mut self, bytes: Bytes) -> Result<Vec<Bytes>, SnapshotFileError> {
        let Content::Partial(id, check) = &mut self.content else { panic!("more of a copy is expected") };
        let payloads = check.feed(&bytes)?;
        if check.fed_bytes() >= id.bytes {
            let (snapshot, id) = std::mem::take(check).finish()?;
            self.content = Content::Whole(id, snapshot);
        }
        self.waiting.push(bytes);
        Ok(payloads)
    }

    /// Gives the draft what has come since it was given the last. Takes it, if it has something to write.
    fn take_draft(&mut self) -> Option<Draft<F>> {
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

impl<D: Disk> Storage<D> {
    /// The snapshot after which the log begins, if there is one.
    #[must_use]
    pub fn snapshot_id(&self) -> Option<SnapshotId> {
        self.summary.state.snapshot
    }

    /// Begins to write a snapshot of this node's own, of entries that are all durable here. `state` gives
    /// its slices, and is dropped, where the disk does its jobs; together they have about `expected_bytes`.
    /// An [`StorageEvent`] tells how it ends. What was begun before and not recorded is given up.
    pub fn write_snapshot(
        &mut self,
        snapshot: Snapshot,
        expected_bytes: u64,
        state: impl Iterator<Item = Bytes> + Send + 'static,
    ) {
        self.abandon_snapshot();
        let mut draft = Draft::new();
        let name = snapshot_name(snapshot.index);
        draft.give(Box::new(snapshot_file::encode(&snapshot, state)), Some(name));
        self.writing = Some(SnapshotInProgress::new(Content::Local(snapshot), expected_bytes, draft));
        self.go_on_writing();
    }

    /// Begins to receive another node's snapshot. What was begun before and not recorded is given up.
    pub fn begin_receive(&mut self, id: SnapshotId) {
        self.abandon_snapshot();
        let content = Content::Partial(id, SnapshotCheck::begin(Some(id)));
        self.writing = Some(SnapshotInProgress::new(content, id.bytes, Draft::new()));
    }

    /// Whether more bytes of a copy may be handed over: not while too many wait for the disk.
    #[must_use]
    pub fn can_receive(&self) -> bool {
        let waiting = self.writing.iter().flat_map(|writing| &writing.waiting);
        waiting.map(Bytes::len).sum::<usize>() < MAX_WAITING_BYTES
    }

    /// Hands over the next bytes of a copy, and waits for nothing. Gives the parts of the state that they
    /// complete, each found intact. An [`StorageEvent`] tells when the last bytes are durable, or that there is no room.
    ///
    /// # Errors
    /// If these bytes can be no part of the snapshot that was announced: then it is given up.
    ///
    /// # Panics
    /// If no copy was begun, or if all of it was handed over.
    pub fn write_received(&mut self, bytes: Bytes) -> Result<Vec<Bytes>, SnapshotFileError> {
        let received = self.writing.as_mut().expect("a copy was begun").receive(bytes);
        match received {
            Ok(_) => self.go_on_writing(),
            Err(_) => self.abandon_snapshot(),
        }
        received
    }

    /// What the copy says of itself, once its header page was handed over.
    #[must_use]
    pub fn received_snapshot(&self) -> Option<&Snapshot> {
        match &self.writing.as_ref()?.content {
            Content::Local(_) => None,
            Content::Partial(_, check) => check.snapshot(),
            Content::Whole(_, snapshot) => Some(snapshot),
        }
    }

    /// Records the snapshot of this node's own that was written: from now on the log begins after it.
    ///
    /// # Errors
    /// As [`Storage::persist`].
    ///
    /// # Panics
    /// If no [`StorageEvent::SnapshotWritten`] told of it, or if it is not of this log.
    pub fn save_snapshot(&mut self) -> Result<(SnapshotId, Snapshot), WriteError> {
        let (id, snapshot) = self.take_written();
        self.record_snapshot(id, false)?;
        Ok((id, snapshot))
    }

    /// Records the snapshot that was written and takes it for the whole log: nothing of the log before is left,
    /// and the next entry is the one after the snapshot.
    ///
    /// # Errors
    /// As [`Storage::persist`].
    ///
    /// # Panics
    /// If no [`StorageEvent::SnapshotWritten`] told of it, if it lies before the snapshot that is recorded, or if its
    /// term is above the hard state's.
    pub fn install_snapshot(&mut self) -> Result<(SnapshotId, Snapshot), WriteError> {
        let (id, snapshot) = self.take_written();
        self.record_snapshot(id, true)?;
        Ok((id, snapshot))
    }

    fn take_written(&mut self) -> (SnapshotId, Snapshot) {
        let Some(SnapshotInProgress { content, draft: Some(draft), .. }) = self.writing.take() else {
            panic!("a snapshot was begun");
        };
        assert!(draft.is_named(), "a snapshot was written");
        match content {
            Content::Local(snapshot) => (draft.id(&snapshot), snapshot),
            Content::Whole(id, snapshot) => (id, snapshot),
            Content::Partial(..) => unreachable!("only what is whole has a name"),
        }
    }

    /// Gives up what was begun and not recorded, if anything was.
    pub fn abandon_snapshot(&mut self) {
        // What the disk is at is discarded when it comes back.
        if let Some(draft) = self.writing.take().and_then(|writing| writing.draft) {
            self.discard(draft);
        }
    }

    fn discard(&mut self, draft: Draft<D::File>) {
        if let Some(file) = draft.file() {
            self.note_freeing(file);
        }
        self.begin(JobWork::Discard(draft));
    }

    /// Has the disk write what there is, unless it is at a part.
    fn go_on_writing(&mut self) {
        let Some(writing) = self.writing.as_mut().filter(|_| !self.is_disk_writing) else { return };
        let Some(draft) = writing.take_draft() else { return };
        let expected_bytes = writing.expected_bytes;
        let needed_bytes = self.reserve_bytes(expected_bytes, 1);
        if let Some(writing) = &mut self.writing {
            writing.taken_bytes += self.wal.options().part_bytes();
        }
        self.is_disk_writing = true;
        self.begin(JobWork::Write { draft, needed_bytes });
    }

    /// The disk has written a part, or has no room for it.
    pub(super) fn on_part_written(&mut self, draft: Option<Draft<D::File>>) -> Option<StorageEvent> {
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
            // It was given up meanwhile.
            (None, Some(draft)) => {
                self.discard(draft);
                None
            }
            (None, None) => None,
        };
        self.go_on_writing();
        event
    }

    /// Drops something large where the disk does its jobs.
    pub fn drop_aside(&mut self, unwanted: impl Send + 'static) {
        self.begin(JobWork::Drop(Box::new(unwanted)));
    }

    /// Whether a snapshot of about so many bytes fits on the disk, and one more segment of the log. A
    /// disk that does not say is believed to have room.
    pub fn has_space_for(&mut self, bytes: u64) -> bool {
        let needed_bytes = self.reserve_bytes(bytes, 1);
        self.free_bytes().is_none_or(|free| free >= needed_bytes)
    }

    /// Bytes that can still be stored on the disk, if it says so.
    pub fn free_bytes(&mut self) -> Option<u64> {
        self.disk.free_space().ok()
    }

    /// Returns how many more bytes the log can hold, in its existing files and in `free_bytes` of free space.
    #[must_use]
    pub fn log_capacity_bytes(&self, free_bytes: u64) -> u64 {
        self.wal.capacity_bytes(free_bytes)
    }

    /// Bytes that will be free in a moment: what is left of snapshots that were replaced or given up, and that nobody reads.
    pub fn freeing_bytes(&mut self) -> u64 {
        let files = self.freeing.iter().filter_map(Weak::upgrade);
        files.filter_map(|file| self.disk.size(&file).ok()).sum()
    }

    /// Counts a file in [`Storage::freeing_bytes`] until it is closed.
    pub(super) fn note_freeing(&mut self, file: &Arc<D::File>) {
        let file = Arc::downgrade(file);
        self.freeing.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&file));
        self.freeing.push(file);
    }

    /// What a snapshot of so many bytes and so many more segments will take: what was made of spares and of the
    /// snapshot takes nothing any more, nor does what is being made.
    #[must_use]
    pub fn reserve_bytes(&self, snapshot_bytes: u64, segments: u64) -> u64 {
        let missing_bytes = (segments * self.wal.segment_bytes()).saturating_sub(self.wal.spare_bytes());
        let taken_bytes = self.writing.as_ref().map_or(0, |writing| writing.taken_bytes);
        snapshot_bytes.saturating_sub(taken_bytes).saturating_add(missing_bytes)
    }

    /// Its file is durable under its name: records it, and removes what it replaces.
    fn record_snapshot(&mut self, id: SnapshotId, resets_log: bool) -> Result<(), WriteError> {
        let contradiction = self.summary.snapshot_contradiction(&id, resets_log);
        assert!(
            contradiction.is_none(),
            "this must never be recorded: {}",
            contradiction.unwrap_or_default()
        );
        let payload = to_bytes(&(id, resets_log));
        self.write(|wal, disk, summary| wal.append(disk, summary, (RecordKind::Snapshot, &payload)))?;
        if let Some(before) = self.summary.apply_snapshot(id, resets_log) {
            let name = snapshot_name(before.index);
            let work = match self.snapshot_file(before.index) {
                Ok(file) => {
                    let has_readers = Arc::strong_count(&file) > 2; // besides this one and that of `opened`
                    if !has_readers {
                        self.note_freeing(&file);
                    }
                    JobWork::Unlink(name, file)
                }
                Err(_) => JobWork::Clear(vec![Obsolete::File(name)]), // then it is freed all at once
            };
            self.begin(work);
        }
        self.release_log();
        Ok(())
    }

    /// Releases the segments before the recorded snapshot: some become spares, the others are removed.
    pub(super) fn release_log(&mut self) {
        let Some(SnapshotId { index, .. }) = self.summary.state.snapshot else { return };
        let released = self.wal.release(index);
        if !released.is_empty() {
            self.begin(JobWork::Clear(released));
        }
    }
}

/// The entries that a snapshot at `index` leaves of a log.
pub(super) fn is_replaced(entry: LogIndex, snapshot: Option<SnapshotId>) -> bool {
    snapshot.is_some_and(|snapshot| entry <= snapshot.index)
}
