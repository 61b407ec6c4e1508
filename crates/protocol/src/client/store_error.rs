//! The errors that the key-value store returns for a well-formed request.

use kvstore_core::types::{LeaseId, Revision};
use kvstore_wire::layout::layout;
use thiserror::Error;

use super::limits::{MAX_LEASE_TTL_MS, MAX_TXN_DEPTH, MAX_TXN_ITEMS, MIN_LEASE_TTL_MS};
use super::users::AuthError;

/// The result of an operation that the store may reject.
pub type StoreResult<T = ()> = Result<T, StoreError>;

/// The reason why the store rejected a request. The request changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum StoreError {
    /// The requested revision is no longer in the history.
    #[error("the revision has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The oldest revision that can still be read or watched.
        oldest: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("the revision is in the future; the current revision is {current}")]
    FutureRevision {
        /// The store's current revision.
        current: Revision,
    },
    /// The lease was never granted, has expired, or was revoked.
    #[error("lease {0} does not exist; it may have expired or been revoked")]
    LeaseNotFound(LeaseId),
    /// A lease with the requested id already exists.
    #[error("lease {0} already exists; choose another id")]
    LeaseExists(LeaseId),
    /// A put that keeps the current value or lease names an absent key.
    #[error("the key does not exist, so the put cannot keep its value or lease")]
    KeyNotFound,
    /// A put, or a range of a single key, has an empty key.
    #[error("the key is empty; a key must have 1 byte to 4 KiB")]
    EmptyKey,
    /// A branch puts a key twice, or puts a key that it also deletes.
    #[error(
        "the transaction writes a key twice; a branch may not put a key that it also puts or \
         deletes"
    )]
    DuplicateKey,
    /// The transaction exceeds [`MAX_TXN_ITEMS`].
    #[error(
        "the transaction has too many operations; the limit is {MAX_TXN_ITEMS}, including compares"
    )]
    TooManyOperations,
    /// The transaction exceeds [`MAX_TXN_DEPTH`].
    #[error("the transaction is nested too deeply; the limit is {MAX_TXN_DEPTH} levels")]
    TooDeep,
    /// The TTL is below [`MIN_LEASE_TTL_MS`] or above [`MAX_LEASE_TTL_MS`].
    #[error(
        "the TTL is out of range; it must be between {MIN_LEASE_TTL_MS} ms and {} s",
        MAX_LEASE_TTL_MS / 1000
    )]
    TtlOutOfRange,
    /// The request would examine too many keys and changes, and so delay all other requests.
    #[error(
        "the request would examine too many keys or changes; use a smaller range or a more recent \
         revision"
    )]
    TooExpensive,
    /// The lease table is full, or the client has used its share of it.
    #[error(
        "this client has used its share of the cluster's {limit} leases; revoke some, or raise the \
         limit"
    )]
    TooManyLeases {
        /// The cluster's maximum number of leases.
        limit: u64,
    },
    /// The node has too many watches or watched keys, or the client has used its share of them.
    #[error(
        "this client has used its share of the node's {limit} watches or of their keys; cancel \
         some, or raise the limit"
    )]
    TooManyWatches {
        /// The node's maximum number of watches.
        limit: u64,
    },
    /// The result exceeds the request's [`max_result_bytes`](super::RequestOptions::max_result_bytes).
    #[error(
        "the result exceeds the size that the request allows; repeat the read without that limit"
    )]
    ResultTooLarge,
    /// The write would grow the keys, values and leases beyond the cluster's quota.
    #[error("the write would exceed the cluster's quota of {quota_bytes} bytes; delete keys")]
    QuotaExceeded {
        /// The cluster's quota in bytes. If there is no majority without a voter that can hold
        /// less, it is that voter's lower limit.
        quota_bytes: u64,
    },
    /// The user may not make the request, or a change of the users is invalid.
    #[error("{0}")]
    Auth(AuthError),
    /// A condition on a [number](super::Compare::number) has found another kind of value.
    #[error("a condition compares a value that is not a decimal number of at most 64 bits")]
    NotANumber,
    /// The TTL of a key cannot be changed, because the node has not made the key's lease for it.
    #[error("the key ends with lease {0}, so it has no TTL of its own to change")]
    KeyHasLease(LeaseId),
}

layout! {
    enum StoreError "store error" {
        1 => Compacted { oldest },
        2 => FutureRevision { current },
        3 => LeaseNotFound(id),
        4 => LeaseExists(id),
        5 => KeyNotFound,
        6 => EmptyKey,
        7 => DuplicateKey,
        8 => TooManyOperations,
        9 => TooDeep,
        10 => TtlOutOfRange,
        12 => TooExpensive,
        13 => TooManyLeases { limit },
        14 => TooManyWatches { limit },
        15 => ResultTooLarge,
        16 => QuotaExceeded { quota_bytes },
        19 => Auth(error),
        #[since(6)] 20 => NotANumber,
        #[since(7)] 21 => KeyHasLease(id),
    }
}
