//! Returns memory to the system after most of the data has been deleted.
//!
//! The allocator can only return whole pages, and the remaining values are scattered over all of
//! them. So once the stored data has halved, the node copies what is left to new allocations, which
//! are adjacent. That copies at most one byte for each byte that was freed.

use kvstore_core::time::{Duration, Instant};
use kvstore_store::StateMachine;

/// Defragmentation starts only if the stored data has shrunk by more than this many bytes.
const MIN_FREED_BYTES: u64 = 32 << 20;
/// The time that background threads get to free the old data, because copying helps only
/// afterwards.
const DELAY: Duration = Duration::from_secs(10);

/// The schedule and progress of defragmentation. One *pass* copies all stored data to new
/// allocations.
#[derive(Default)]
pub(crate) struct Defragmentation {
    /// The most that was stored since the last pass was scheduled, in bytes.
    peak_bytes: u64,
    /// When the current pass continues, and at which key.
    next: Option<(Instant, Vec<u8>)>,
}

impl Defragmentation {
    /// Returns when `step` has work.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.next.as_ref().map(|(due, _)| *due)
    }

    /// Schedules a pass if one is needed, and copies one leaf of the store's tree if a pass is due.
    /// The pass waits while `is_cloned` is set, because a clone of the state keeps the old
    /// allocations alive.
    pub(crate) fn step(&mut self, now: Instant, is_cloned: bool, state: &mut StateMachine) {
        let bytes = state.stored_bytes() + state.changes().retained_bytes();
        self.peak_bytes = self.peak_bytes.max(bytes);
        if self.peak_bytes - bytes > bytes.max(MIN_FREED_BYTES) {
            self.peak_bytes = bytes;
            self.next = Some((now + DELAY, Vec::new()));
        }
        if let Some((_, key)) = self.next.take_if(|(due, _)| *due <= now) {
            self.next = if is_cloned {
                Some((now + DELAY, key))
            } else {
                state.reallocate(&key).map(|key| (now + Duration::from_millis(1), key))
            };
        }
    }
}
