//! What data counts towards the quota. The numbers are close to the memory that a node uses. They
//! decide whether a write is applied, so all members must agree on them, and a client can use them
//! to predict whether its data fits.

use kvstore_core::types::LeaseId;

/// The smallest value that a node shares between its store and its history, in bytes.
/// Copies of a shorter one take less memory than sharing it does.
pub const SHARED_BYTES: usize = 64;
/// What a pair counts as stored besides its key and value: its metadata, and its place in a leaf or
/// in the history.
const PAIR_OVERHEAD_BYTES: u64 = 48;
/// What a shared value counts besides its bytes: its header, and the allocator's rounding of small
/// sizes.
const SHARED_OVERHEAD_BYTES: u64 = 64;
/// The part of a key beyond this size counts twice. Few such keys fit in a leaf, so most are also
/// copied to a branch.
const LONG_KEY_BYTES: usize = 512;

/// Returns what one version of a key counts, in the store or in the history, in bytes.
#[must_use]
pub fn stored_bytes(key: &[u8], value: &[u8]) -> u64 {
    let sharing = if value.len() >= SHARED_BYTES { SHARED_OVERHEAD_BYTES } else { 0 };
    PAIR_OVERHEAD_BYTES
        + sharing
        + (key.len() + value.len() + key.len().saturating_sub(LONG_KEY_BYTES)) as u64
}

/// Returns what attaching `key` to a lease counts, in bytes: a copy of the key, and its place in a
/// tree.
#[must_use]
pub fn attachment_bytes(key: &[u8]) -> u64 {
    key.len() as u64 + 80
}

/// Returns what a live key counts, including its attachment to `lease`, in bytes.
#[must_use]
pub fn pair_bytes(key: &[u8], value: &[u8], lease: LeaseId) -> u64 {
    stored_bytes(key, value) + if lease == LeaseId::NONE { 0 } else { attachment_bytes(key) }
}
