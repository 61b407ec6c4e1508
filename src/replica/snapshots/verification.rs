//! Keeps a wrong state out of snapshots and backups.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvstore_core::types::LogIndex;
use kvstore_store::{SnapshotWriter, StateMachine};

/// The consecutive parts of a serialized state, which are encoded on demand.
pub(crate) type Parts = Box<dyn Iterator<Item = Bytes> + Send>;

/// What is known about the correctness of the local state and its clones. When the state is
/// replaced, this value must be replaced too.
///
/// Invariant: a background job reports corruption before it returns the last slice. The event loop
/// must therefore take a job's result first, and call `has_found_corruption` afterwards.
#[derive(Clone, Default)]
pub(crate) struct Verification {
    /// The index up to which a majority of the voters has confirmed the state's digest.
    pub(crate) confirmed: LogIndex,
    /// Whether a clone's contents have contradicted its digest. Clones of this value share the
    /// flag.
    is_corrupt: Arc<AtomicBool>,
}

impl Verification {
    /// Serializes `state` lazily, in slices of `slice_bytes`, and checks its contents against its
    /// digest.
    pub(crate) fn slices(&self, state: StateMachine, slice_bytes: usize) -> Parts {
        let mut writer = SnapshotWriter::new(state);
        let verification = self.clone();
        Box::new(std::iter::from_fn(move || {
            let slice = writer.next_slice(slice_bytes);
            verification.report(writer.is_corrupt());
            slice
        }))
    }

    /// Records the result of a check of a clone.
    pub(super) fn report(&self, is_corrupt: bool) {
        self.is_corrupt.fetch_or(is_corrupt, Ordering::SeqCst);
    }

    pub(crate) fn has_found_corruption(&self) -> bool {
        self.is_corrupt.load(Ordering::SeqCst)
    }

    /// Returns whether the bytes that have been encoded from the state at `index` may be used: a
    /// majority has confirmed that state, and no corruption has been found.
    pub(super) fn allows(&self, index: LogIndex) -> bool {
        index <= self.confirmed && !self.has_found_corruption()
    }
}
