//! Converts between a node's memory and the data that it can hold.

/// The memory that a node needs whatever it stores.
const BASE_MEMORY_BYTES: u64 = 64 << 20;
/// The default quota, as a percentage of the memory above `BASE_MEMORY_BYTES`. The allocator's
/// rounding can add a quarter to the data, and snapshots and exports can keep as much again in old
/// versions. Buffers and queues need a fifth of the memory.
const DEFAULT_DATA_PERCENT: u64 = 30;
/// The smallest default quota.
const MIN_DEFAULT_DATA_BYTES: u64 = 8 << 20;

/// Returns the default of `--max-data-bytes` for a node that may use `memory_bytes`. It is a whole
/// number of MiB.
pub fn default_max_data_bytes(memory_bytes: u64) -> u64 {
    let mebibytes =
        (memory_bytes.saturating_sub(BASE_MEMORY_BYTES) >> 20) * DEFAULT_DATA_PERCENT / 100;
    MIN_DEFAULT_DATA_BYTES.max(mebibytes << 20)
}

/// Returns the memory in bytes with which [`default_max_data_bytes`] reaches `quota_bytes`. It is a
/// whole number of MiB.
pub fn memory_for_quota(quota_bytes: u64) -> u64 {
    let mebibytes = (quota_bytes.div_ceil(1 << 20) * 100).div_ceil(DEFAULT_DATA_PERCENT);
    mebibytes.saturating_mul(1 << 20).saturating_add(BASE_MEMORY_BYTES)
}
