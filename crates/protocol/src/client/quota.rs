//! How much each piece of data counts towards the quota. The numbers are close to the memory that a
//! node uses. They decide whether a write is applied, so all members must agree on them, and a
//! client can use them to predict whether its data fits.

use kvstore_core::types::LeaseId;

/// The smallest value that a node shares between its store and its history, in bytes.
/// Copies of a shorter one take less memory than sharing it does.
pub const SHARED_BYTES: usize = 64;
/// The bytes that a pair counts besides its key and value: its metadata, and its place in a leaf of
/// the store's tree or in the history.
const PAIR_OVERHEAD_BYTES: u64 = 48;
/// The extra bytes that a value of at least `SHARED_BYTES` counts: the header of its shared
/// allocation, and the allocator's rounding of small sizes.
const SHARED_OVERHEAD_BYTES: u64 = 64;
/// The part of a key beyond this many bytes counts twice towards the quota. Few such keys fit in a
/// leaf of the store's tree, so most are also copied to a branch.
const LONG_KEY_BYTES: usize = 512;

/// Returns the bytes that one version of a key counts towards the size of the store or of the
/// history.
#[must_use]
pub fn stored_bytes(key: &[u8], value: &[u8]) -> u64 {
    let sharing = if value.len() >= SHARED_BYTES { SHARED_OVERHEAD_BYTES } else { 0 };
    PAIR_OVERHEAD_BYTES
        + sharing
        + (key.len() + value.len() + key.len().saturating_sub(LONG_KEY_BYTES)) as u64
}

/// Returns the bytes that attaching `key` to a lease counts towards the quota: a copy of the key,
/// and its place in a tree.
#[must_use]
pub fn attachment_bytes(key: &[u8]) -> u64 {
    key.len() as u64 + 80
}

/// Returns the bytes that a live key counts towards the quota, including its attachment to `lease`.
#[must_use]
pub fn pair_bytes(key: &[u8], value: &[u8], lease: LeaseId) -> u64 {
    stored_bytes(key, value) + if lease == LeaseId::NONE { 0 } else { attachment_bytes(key) }
}
