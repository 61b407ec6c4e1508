//! The quota: how stored data is measured, and which writes it rejects.

use super::StateMachine;

/// What a key-value pair counts besides its key and value: its metadata, its place in the tree, and the header of a
/// separately allocated value.
const PAIR_OVERHEAD_BYTES: u64 = 96;

impl StateMachine {
    /// Returns the cluster's limit on stored data in bytes, or `u64::MAX` until a leader has set one.
    #[must_use]
    pub fn quota_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Returns what the current keys, values and leases count towards the quota, in bytes. It is close to the memory
    /// that they use.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.data_bytes() + PAIR_OVERHEAD_BYTES * self.key_count() as u64
    }

    /// Returns the live data plus the history, in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.live_bytes() + self.changes().bytes()
    }
}
