//! The limits on transactions, leases and watches.

use kvstore_core::time::Duration;
use kvstore_core::types::LeaseId;
use kvstore_wire::MAX_RESPONSE_BYTES;

/// The maximum number of levels of transactions, including the outermost.
pub const MAX_TXN_DEPTH: usize = 16;
/// The maximum total number of compares and operations in a transaction, at all levels and in all
/// branches. It allows 4,096 compares and 4,096 operations in each of the two branches.
pub const MAX_TXN_ITEMS: usize = 3 * 4096;
/// The space for the keys that delimit watched ranges, in bytes per watch that a node or a gateway
/// allows.
pub const KEY_BYTES_PER_WATCH: usize = 256;
/// The shortest TTL of a lease, in milliseconds.
pub const MIN_LEASE_TTL_MS: u64 = 500;
/// The longest TTL of a lease, in milliseconds. It equals etcd's limit of 9,000,000,000 seconds.
pub const MAX_LEASE_TTL_MS: u64 = 9_000_000_000_000;
/// The maximum number of leases in a new cluster. The leader raises the limit to
/// [`MAX_LISTED_LEASES`] once half this many leases exist.
pub const DEFAULT_MAX_LEASES: u64 = 1 << 18;
/// The most leases whose ids fit in one response.
pub const MAX_LISTED_LEASES: u64 = (MAX_RESPONSE_BYTES / size_of::<LeaseId>()) as u64;

/// Returns `ttl` in milliseconds. It rounds up, so that nothing ends earlier than its caller expects.
#[must_use]
pub fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
