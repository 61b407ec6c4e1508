//! Replaces a follower's state with a received snapshot, without holding both states in memory.
//!
//! 1. The file is durable and its checksums match, but the log does not refer to it yet.
//! 2. The node gives up its state and every clone of it, and waits until background threads have
//!    freed them.
//! 3. A background thread decodes the file.
//! 4. The node records the snapshot in its log, and acknowledges it.
//!
//! Until step 4, the old snapshot and the log stay on disk. A restart therefore returns to the old
//! state. If the file cannot be decoded, the node also rebuilds the old state from its directory.
//!
//! While it has no state, the node answers heartbeats and votes. Reads and watches wait. It ignores
//! entries, so that its log cannot overtake the snapshot. It cannot be elected, because its log
//! lacks the snapshot's last entry, which is committed. A quarantined node is an exception: its log
//! may have that entry, and it has no old state to return to.

use std::sync::mpsc::{self, Receiver, TryRecvError};

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::MemberNames;
use kvstore_raft::{InstallResult, Raft};
use kvstore_storage::{Storage, WriteResult};
use kvstore_store::{SnapshotReader, StateMachine};
use kvstore_wire::entry::{Member, SnapshotId};

use super::recovered::whole_state;
use super::{SnapshotWork, Snapshots, Verification};

/// A snapshot from the leader that has arrived completely.
#[derive(Clone, Copy)]
pub(crate) struct ReceivedSnapshot {
    pub(super) id: SnapshotId,
    pub(super) from: Member,
}

/// A received snapshot that is becoming the node's state.
pub(super) struct Loading {
    pub(super) received: ReceivedSnapshot,
    /// The index of the state that the node has given up, unless that state was quarantined.
    pub(super) applied: Option<LogIndex>,
    stage: Stage,
}

enum Stage {
    /// Background jobs may still hold the clones of cancelled downloads.
    EndingDownloads,
    /// A background thread is freeing the old state. The channel's sender is queued for freeing
    /// behind it, so the channel disconnects once the state is gone.
    Freeing(Receiver<()>),
    Decoding(Receiver<Result<StateMachine, String>>),
}

impl Snapshots {
    /// Returns `false` while the node's state machine is only an empty stand-in.
    pub(crate) fn has_state(&self) -> bool {
        !matches!(self.work, SnapshotWork::Loading(_) | SnapshotWork::Restoring(_))
    }

    /// Frees the data of `state`, and starts to load `received`. The caller must have released its
    /// clones of `state`.
    pub(crate) fn begin_loading(
        &mut self,
        received: ReceivedSnapshot,
        raft: &Raft,
        storage: &mut Storage,
        state: &mut StateMachine,
    ) {
        log::info!("loading a snapshot index={} bytes={}", received.id.index, received.id.bytes);
        self.downloads.end_all();
        storage.drop_in_background(state.take_data(self.limits));
        self.verification = Verification::default();
        let applied = (!raft.status().is_quarantined()).then(|| state.index());
        let stage = Stage::EndingDownloads;
        self.work = SnapshotWork::Loading(Loading { received, applied, stage });
    }

    /// Advances the loading or restoring of a state. `before_install` runs just before the log
    /// records a snapshot. Returns the sender of a snapshot that would erase committed entries.
    pub(crate) fn continue_loading(
        &mut self,
        now: Instant,
        raft: &mut Raft,
        storage: &mut Storage,
        state: &mut StateMachine,
        names: &MemberNames,
        before_install: impl FnOnce(&mut Storage) -> WriteResult,
    ) -> WriteResult<Option<Member>> {
        if let SnapshotWork::Restoring(job) = &self.work
            && let Ok(restored) = job.try_recv()
        {
            log::info!(
                "returned to the state before the unusable snapshot index={}",
                restored.index()
            );
            *state = restored;
            self.work = SnapshotWork::None;
        }
        if raft.status().is_quarantined() && raft.is_leader() {
            return Ok(None); // This node is about to resign.
        }
        let Some((ReceivedSnapshot { id, from }, decoded)) = self.poll_decoded(storage) else {
            return Ok(None);
        };
        let diverges =
            storage.received_snapshot().is_some_and(|it| raft.log().has_diverged_from(it));
        match decoded {
            Err(why) => self.reject_snapshot(now, from, id, &why, storage, names),
            // Only a rollback or a faulty peer can cause this.
            Ok(loaded) if diverges || raft.is_leader() || !raft.status().needs_snapshot(&id) => {
                storage.drop_in_background(loaded);
                let why = "it contradicts the committed log";
                self.reject_snapshot(now, from, id, &why, storage, names);
            }
            Ok(loaded) => {
                before_install(storage)?;
                let (_, snapshot) = if raft.log().term_at(id.index) == Some(id.term) {
                    storage.install_snapshot_keeping_log()?
                } else {
                    storage.install_snapshot()?
                };
                if raft.status().is_quarantined() {
                    log::warn!(
                        "this node is repaired with a snapshot from node {}",
                        names.label(from.id)
                    );
                }
                raft.snapshot_transfers().on_installed(snapshot);
                *state = loaded;
                self.work = SnapshotWork::None;
                (self.last_bytes, self.last_estimate) = (id.bytes, None);
                self.log_bytes = 0;
                self.work_bytes = 0;
                self.no_space_until = None;
                raft.snapshot_transfers().respond_to_chunk(from, id, InstallResult::Installed);
                log::info!(
                    "snapshot installed index={} term={} bytes={}",
                    id.index,
                    id.term,
                    id.bytes
                );
            }
        }
        Ok(diverges.then_some(from))
    }

    /// Moves through the stages of loading as far as possible, and returns the result of the last
    /// one.
    fn poll_decoded(
        &mut self,
        storage: &mut Storage,
    ) -> Option<(ReceivedSnapshot, Result<StateMachine, String>)> {
        let SnapshotWork::Loading(Loading { received, stage, .. }) = &mut self.work else {
            return None;
        };
        loop {
            *stage = match stage {
                Stage::EndingDownloads if self.downloads.is_empty() => {
                    let (marker, freed) = mpsc::channel();
                    storage.drop_in_background(marker);
                    Stage::Freeing(freed)
                }
                Stage::Freeing(freed) if freed.try_recv() == Err(TryRecvError::Disconnected) => {
                    let limits = self.limits;
                    let index = received.id.index;
                    Stage::Decoding(storage.decode_received(move |slices| {
                        let mut reader = SnapshotReader::new(limits);
                        for slice in slices {
                            reader.feed(&slice?).map_err(|error| error.to_string())?;
                        }
                        reader.finish_at(index).map_err(|error| error.to_string())
                    }))
                }
                Stage::Decoding(job) => {
                    return job.try_recv().ok().map(|decoded| (*received, decoded));
                }
                Stage::EndingDownloads | Stage::Freeing(_) => return None,
            };
        }
    }

    /// Starts to rebuild the state at `applied` from the snapshot and the log on disk.
    pub(super) fn begin_restoring(&mut self, applied: LogIndex, storage: &mut Storage) {
        let limits = self.limits;
        self.work = SnapshotWork::Restoring(storage.reread(move |snapshot, mut entries| {
            entries.retain(|entry| entry.index <= applied);
            let whole =
                whole_state(snapshot, entries, limits).map_err(|error| error.to_string())?;
            let state = whole.map_or_else(|| StateMachine::new(limits), |(_, state)| state);
            if state.index() == applied {
                Ok(state)
            } else {
                Err(format!("the log ends before entry {applied}"))
            }
        }));
    }
}
