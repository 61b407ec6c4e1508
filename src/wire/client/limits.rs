//! The limits on transactions and leases.

/// The maximum number of compares in a transaction, and of operations in each of its branches. As in etcd, a
/// nested transaction may use only what the longest list of its parent leaves.
pub const MAX_TXN_OPS: usize = 128;
/// The maximum number of levels of transactions, including the outermost.
pub const MAX_TXN_DEPTH: usize = 16;
/// The maximum total number of compares and operations in a transaction, at all levels and in all branches.
/// [`MAX_TXN_OPS`] alone would allow a number that grows exponentially with the depth.
pub const MAX_TXN_ITEMS: usize = 4096;
/// The shortest TTL of a lease, in milliseconds.
pub const MIN_LEASE_TTL_MS: u64 = 500;
/// The longest TTL of a lease, in milliseconds. It equals etcd's limit of 9,000,000,000 seconds.
pub const MAX_LEASE_TTL_MS: u64 = 9_000_000_000_000;
/// The maximum number of leases in a new cluster. It is low enough for the list of all their ids to fit in one
/// response.
pub const DEFAULT_MAX_LEASES: u64 = 1 << 18;
