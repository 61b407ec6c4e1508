//! Writes, the log commands that carry them, and their outcomes.
//!
//! Commands are also stored on disk, in log entries. Outcomes are not: a session keeps only a
//! summary, from which the store rebuilds the outcome for a retry.

use std::net::SocketAddr;

use bytes::Bytes;
use kvstore_core::time::Duration;
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{ClientId, ClusterTime, LeaseId, LogIndex, Revision, Sequence};
use kvstore_wire::codec::{DecodeError, DecodeResult, Reader, Writer};
use kvstore_wire::layout::{Field, UpTo, formats, layout, to_bytes};

use super::range::detach;
use super::response::{RequestError, RequestResult};
use super::store_error::StoreError;
use super::txn::{Txn, TxnResult};
use super::users::{Author, Grant, UserChange, UserCommand};
use crate::limited_fields::{Key, Value};

/// The maximum number of bytes of the current value that a failed compare-and-set returns.
pub const MAX_MISMATCH_BYTES: usize = 1 << 10;

/// The number of write results that a session keeps. A client must not send a sequence number that
/// is this far or further above one whose result it still needs.
pub const SESSION_WINDOW: usize = 256;
/// How long an ephemeral session lives after its last write, in cluster time, unless it is evicted.
pub const SESSION_LIFETIME: Duration = Duration::from_secs(600);
/// How long a new ephemeral id can open a session, and how long a session is safe from eviction
/// after its last write, in cluster time.
pub const SESSION_GRACE: Duration = Duration::from_secs(30);
/// The end of each message about a table of named sessions that is full, or nearly so.
pub const NAMED_SESSIONS_ADVICE: &str =
    "a named session never expires, so close those that no client will retry";

/// A write operation, with the client id and sequence number that ensure it is applied only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The session that this write belongs to.
    pub client: ClientId,
    /// The write's number within its session. A retry uses the same number.
    pub sequence: Sequence,
    /// The client has received the responses to all its writes below this number, so their cached
    /// results can be dropped. Zero acknowledges nothing.
    pub acknowledged: Sequence,
    /// The change to apply.
    pub operation: Operation,
}

/// A change to the replicated state. `Put`, `Delete` and `CompareAndSet` are short forms of
/// transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key's value, creating the key if needed.
    Put {
        /// The key to set, 1 byte to 4 KiB.
        key: Bytes,
        /// The new value, at most 10 MiB.
        value: Bytes,
        /// The time in milliseconds after which the key expires, or `None` for a permanent key.
        ttl_ms: Option<u64>,
    },
    /// Removes a key and its value.
    Delete {
        /// The key to remove.
        key: Bytes,
    },
    /// Sets a key only if its current value equals `expected`. From cluster version 6 on, the key
    /// keeps its lease, unless it gets a TTL.
    CompareAndSet {
        /// The key to compare and set.
        key: Bytes,
        /// The required current value, or `None` if the key must be absent.
        expected: Option<Bytes>,
        /// The value to store if the comparison succeeds.
        new: Bytes,
        /// The time in milliseconds after which the key then expires.
        ttl_ms: Option<u64>,
    },
    /// Adds to the decimal number in a key, which keeps its lease. A missing key counts as 0.
    Add {
        /// The key of the number.
        key: Bytes,
        /// What to add, which may be negative.
        amount: i64,
        /// The time in milliseconds after which the key expires, if it has no lease yet. Before
        /// cluster version 7, only a missing key gets it.
        ttl_ms: Option<u64>,
    },
    /// Puts a key's value again with another TTL. It fails if the key has a lease that the node has
    /// not made for it.
    SetTtl {
        /// The key to change.
        key: Bytes,
        /// The time in milliseconds after which the key expires, or `None` to make it permanent.
        ttl_ms: Option<u64>,
    },
    /// Closes a session, either another client's or the writer's own.
    CloseSession {
        /// The id of the session to close.
        client: ClientId,
    },
    /// Runs a transaction.
    Txn(Txn),
    /// Creates a lease.
    GrantLease {
        /// The id of the new lease, or [`LeaseId::NONE`] to let the cluster pick one.
        id: LeaseId,
        /// How long the lease lives after its grant and after each renewal, in milliseconds.
        ttl_ms: u64,
        /// If a proxy sent the write, the proxy's caller, whose share of the lease limit the lease
        /// counts against. That share lies within the proxy's own. A proxy cannot count its
        /// callers' leases itself, because they outlive it and expire without notice.
        caller: Caller,
        /// The address of the proxy's caller, which `kv_client locks` shows.
        caller_address: Option<SocketAddr>,
    },
    /// Ends a lease and deletes its keys in one revision.
    RevokeLease {
        /// The lease to end.
        id: LeaseId,
        /// The key of a lock that this releases. If the lease no longer has that key, it still ends,
        /// but the outcome is [`Outcome::NotFound`].
        held_key: Option<Bytes>,
    },
    /// Drops the history below a revision.
    Compact {
        /// The oldest revision that can still be read or watched afterwards.
        revision: Revision,
    },
    /// Sets how long a revision stays in the history after the next revision is created, unless its
    /// space is needed earlier.
    SetHistoryAge {
        /// The new limit, in milliseconds of cluster time.
        max_age_ms: u64,
    },
    /// Sets a size above which the oldest revisions are dropped from the history, even below the
    /// quota.
    SetHistoryLimit {
        /// The new limit, in bytes.
        max_bytes: u64,
    },
    /// Sets the maximum number of leases. Existing leases stay, even if there are more.
    SetLeaseLimit {
        /// The new limit.
        max_leases: u64,
    },
    /// Changes the users, the roles, or whether authentication is on.
    ChangeUsers(Box<UserChange>),
    /// Makes the history keep ten minutes for every user, and as many weeks as fit into a small
    /// size for the role `root`. `SetHistoryAge` ends that.
    SetAutomaticHistory,
    /// Drops the whole history, including the values that the newest revision has replaced.
    ForgetHistory,
}

/// The result of applying a write. Negative results are also cached and returned again for retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Done,
    /// The key to delete or to give a TTL, the key of the lock to release, or the session to close
    /// did not exist.
    NotFound,
    /// A compare-and-set found a different value than expected, and changed nothing.
    Mismatch {
        /// The current value, truncated to 1 KiB, or `None` if the key is absent.
        current: Option<Bytes>,
        /// Whether `current` is only a prefix of the value.
        truncated: bool,
    },
    /// The transaction was applied, with these results.
    Txn(TxnResult),
    /// The transaction was applied, but its key-value pairs are omitted: they exceed a response,
    /// take too long to compute, or are no longer in the history. This *outline* says which
    /// branches ran and how many keys were deleted, but has no pairs and no counts of ranges. The
    /// client reads those with [`RequestBody::ResultPage`](super::RequestBody::ResultPage).
    Outline(TxnResult),
    /// The lease was created.
    LeaseGranted {
        /// The id of the new lease.
        id: LeaseId,
        /// The lease's TTL, in milliseconds.
        ttl_ms: u64,
    },
    /// The write failed when it was applied, and changed nothing.
    Failed(StoreError),
    /// An addition has stored this sum.
    Sum(i64),
    /// An addition found a value that is not a decimal number, and changed nothing.
    NotANumber,
    /// The value or the sum of an addition does not fit into an `i64`. Nothing was changed.
    Overflow,
}

/// The buffer space reserved for an encoded write in addition to its key and values. The buffer
/// grows if a long client name does not fit.
const USUAL_OVERHEAD_BYTES: usize = 80;

/// A state machine command, carried in a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A client's write, with what the leader knows about its sender.
    Write {
        /// The account of the client's certificate or user, whose share of the limits it uses.
        account: Account,
        /// The user, whose permissions every node checks when it applies the write.
        author: Author,
        /// The write itself.
        write: Write,
        /// The leader's time of day, as in [`Attribution::unix_ms`](super::Attribution::unix_ms).
        unix_ms: u64,
    },
    /// Changes the login tokens, or the root password.
    Users(UserCommand),
    /// Removes the ephemeral sessions and the tokens that have expired as of this entry's
    /// timestamp.
    ExpireSessions,
    /// Renews these leases, and lets the leader renew them again in its memory, without further log
    /// entries, for the rest of its term.
    RenewLeases(Vec<LeaseId>),
    /// Ends a lease. Has no effect if an entry after the index `version` has renewed the lease, or
    /// has granted its id again.
    ExpireLease {
        /// The id of the lease.
        id: LeaseId,
        /// The index of the last entry that had granted or renewed the lease when the leader
        /// decided to expire it.
        version: LogIndex,
        /// The leader's time of day, as for a write.
        unix_ms: u64,
    },
    /// Ends a batch of the leases that the node has made for keys, those with the earliest deadlines
    /// first. Their keys are deleted in one revision.
    ExpireKeys {
        /// Only the leases whose deadline is before this time end.
        before: ClusterTime,
        /// The leader's time of day, as for a write.
        unix_ms: u64,
    },
    /// Changes nothing, and only records the cluster time in the log. The next leader resumes the
    /// clock from there.
    Timestamp,
    /// Sets the limits on stored data. The leader derives them from the voters' memory and disks.
    SetStorageLimits(StorageLimits),
}

/// The limits on the stored data of a cluster, in bytes. `u64::MAX` means that there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageLimits {
    /// The size up to which writes may grow the keys, values and leases. The history gets what is
    /// left.
    pub quota_bytes: u64,
    /// A further limit on the history, while voters are low on disk space or memory.
    pub history_bytes: u64,
    /// A further limit on the keys, values and leases. It applies while there is no majority
    /// without a voter that lacks the capacity for the whole quota.
    pub live_bytes: u64,
}

impl StorageLimits {
    /// The limits of a new cluster, until its first leader has set them.
    pub const NONE: Self =
        Self { quota_bytes: u64::MAX, history_bytes: u64::MAX, live_bytes: u64::MAX };
}

layout! { struct StorageLimits { quota_bytes, history_bytes, live_bytes } }
layout! { struct Write { client, sequence, acknowledged, operation } }

impl Operation {
    /// Returns the operation that creates a lease which lives for `ttl_ms` milliseconds after each
    /// renewal. If `id` is [`LeaseId::NONE`], the cluster picks the id.
    #[must_use]
    pub fn grant_lease(id: LeaseId, ttl_ms: u64) -> Self {
        Self::GrantLease { id, ttl_ms, caller: Caller::NONE, caller_address: None }
    }

    /// Returns the operation that ends a lease, whatever keys it has.
    #[must_use]
    pub fn revoke_lease(id: LeaseId) -> Self {
        Self::RevokeLease { id, held_key: None }
    }

    /// Returns the key of an operation on one key, or `None` for any other operation.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::Add { key, .. }
            | Operation::SetTtl { key, .. }
            | Operation::CompareAndSet { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Returns the TTL that this operation may start, in milliseconds. A transaction has its TTLs in
    /// its puts.
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        match *self {
            Operation::Put { ttl_ms, .. }
            | Operation::CompareAndSet { ttl_ms, .. }
            | Operation::Add { ttl_ms, .. }
            | Operation::SetTtl { ttl_ms, .. } => ttl_ms,
            Operation::GrantLease { ttl_ms, .. } => Some(ttl_ms),
            _ => None,
        }
    }

    /// Returns whether `outcome` shows that this operation changed a key, and so created a
    /// revision.
    #[must_use]
    pub fn changed_key(&self, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Done | Outcome::Sum(_) => self.key().is_some(),
            Outcome::Txn(result) | Outcome::Outline(result) => result.changed_key(),
            _ => false,
        }
    }

    /// Returns the total size of the key and values, in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Operation::Put { key, value, .. } => key.len() + value.len(),
            Operation::Delete { key }
            | Operation::Add { key, .. }
            | Operation::SetTtl { key, .. } => key.len(),
            Operation::CompareAndSet { key, expected, new, .. } => {
                key.len() + expected.as_ref().map_or(0, Bytes::len) + new.len()
            }
            Operation::Txn(txn) => txn.payload_bytes(),
            Operation::ChangeUsers(change) => to_bytes(change).len(),
            Operation::RevokeLease { held_key, .. } => held_key.as_ref().map_or(0, Bytes::len),
            Operation::CloseSession { .. }
            | Operation::GrantLease { .. }
            | Operation::Compact { .. }
            | Operation::SetHistoryLimit { .. }
            | Operation::SetHistoryAge { .. }
            | Operation::SetAutomaticHistory
            | Operation::ForgetHistory
            | Operation::SetLeaseLimit { .. } => 0,
        }
    }

    pub(super) fn detach(&mut self) {
        match self {
            Operation::Put { key, value, .. } => {
                detach(key);
                detach(value);
            }
            Operation::Delete { key }
            | Operation::Add { key, .. }
            | Operation::SetTtl { key, .. } => detach(key),
            Operation::CompareAndSet { key, expected, new, .. } => {
                detach(key);
                detach(new);
                if let Some(expected) = expected {
                    detach(expected);
                }
            }
            Operation::Txn(txn) => txn.detach(),
            Operation::ChangeUsers(change) => {
                if let UserChange::Grant(_, Grant { keys, .. }) | UserChange::Revoke(_, keys) =
                    &mut **change
                {
                    keys.detach();
                }
            }
            Operation::RevokeLease { held_key, .. } => held_key.iter_mut().for_each(detach),
            Operation::CloseSession { .. }
            | Operation::GrantLease { .. }
            | Operation::Compact { .. }
            | Operation::SetHistoryLimit { .. }
            | Operation::SetHistoryAge { .. }
            | Operation::SetAutomaticHistory
            | Operation::ForgetHistory
            | Operation::SetLeaseLimit { .. } => {}
        }
    }
}

layout! {
    enum Operation "operation" {
        1 => Put { key: Key, value: Value; #[since(7)] ttl_ms },
        2 => Delete { key: Key },
        3 => CompareAndSet { key: Key, expected: Option<Value>, new: Value; #[since(7)] ttl_ms },
        4 => CloseSession { client },
        5 => Txn(txn),
        6 => GrantLease { id, ttl_ms; caller, caller_address },
        7 => RevokeLease { id; #[since(7)] held_key: Option<Key> },
        8 => Compact { revision },
        9 => SetHistoryLimit { max_bytes },
        10 => SetLeaseLimit { max_leases },
        11 => SetHistoryAge { max_age_ms },
        13 => ChangeUsers(change),
        #[since(5)] 14 => Add { key: Key, amount; #[since(6)] ttl_ms },
        #[since(6)] 15 => SetAutomaticHistory,
        #[since(6)] 16 => ForgetHistory,
        #[since(7)] 17 => SetTtl { key: Key, ttl_ms },
    }
}
formats! { part Operation }

impl Command {
    /// The first cluster version in which a revision has a time and a cause.
    pub const ATTRIBUTION_VERSION: u32 = 6;

    /// Returns whether this command turns authentication on if it succeeds.
    pub fn enables_authentication(&self) -> bool {
        match self.as_write().map(|write| &write.operation) {
            Some(Operation::ChangeUsers(change)) => matches!(**change, UserChange::Enable),
            _ => matches!(self, Self::Users(UserCommand::SetRoot { .. })),
        }
    }

    /// Returns the command for a write from a client without a certificate or a user.
    #[must_use]
    pub fn anonymous(write: Write) -> Self {
        Self::Write { account: Account::ANONYMOUS, author: Author::Anonymous, write, unix_ms: 0 }
    }

    /// Returns the write in this command, if it is one.
    #[must_use]
    pub fn as_write(&self) -> Option<&Write> {
        match self {
            Self::Write { write, .. } => Some(write),
            Self::ExpireSessions
            | Self::Users(_)
            | Self::RenewLeases(_)
            | Self::ExpireLease { .. }
            | Self::ExpireKeys { .. }
            | Self::Timestamp
            | Self::SetStorageLimits(_) => None,
        }
    }

    /// Encodes the command as the payload of a log entry, without checking the cluster version. Use
    /// [`encode_for`](Self::encode_for) if a client has supplied its fields.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.to_writer().into_bytes()
    }

    /// Encodes the command as the payload of a log entry in a cluster at `cluster_version`.
    ///
    /// # Errors
    /// Fails with [`RequestError::Unsupported`] if the command needs a later version.
    pub fn encode_for(&self, cluster_version: u32) -> RequestResult<Bytes> {
        let out = self.to_writer();
        RequestError::check_cluster_version(out.required_cluster_version(), cluster_version)?;
        Ok(out.into_bytes())
    }

    fn to_writer(&self) -> Writer {
        let payload_bytes = self.as_write().map_or(0, |write| write.operation.payload_bytes());
        let mut out = Writer::with_capacity(USUAL_OVERHEAD_BYTES + payload_bytes);
        self.encode(&mut out);
        out
    }
}

layout! {
    enum Command "command" {
        1 => Write { account, unix_ms: TimeOfDay, author, write },
        3 => ExpireSessions,
        6 => RenewLeases(ids),
        9 => SetStorageLimits(limits),
        12 => Users(command),
        13 => ExpireLease { id, version, unix_ms: TimeOfDay },
        14 => Timestamp,
        #[since(7)] 15 => ExpireKeys { before, unix_ms },
    }
}
formats! { whole Command }

/// The codec for a command's time of day: nothing if it is 0, and otherwise a marker and the time.
/// It cannot be an optional field of a write, because the operation may end with such fields.
struct TimeOfDay;

impl TimeOfDay {
    /// No [`Author`], which follows the time in a write, starts with this byte.
    const MARKER: u8 = 0xFF;
}

impl Field<u64> for TimeOfDay {
    fn put(unix_ms: &u64, out: &mut Writer) {
        if *unix_ms != 0 {
            out.require_cluster_version(Command::ATTRIBUTION_VERSION);
            out.u8(Self::MARKER);
            out.u64(*unix_ms);
        }
    }

    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<u64> {
        if bytes.peek() != Some(Self::MARKER) {
            return Ok(0);
        }
        bytes.u8()?;
        Some(bytes.u64()?).filter(|unix_ms| *unix_ms != 0).ok_or(DecodeError::Invalid(name))
    }
}

layout! {
    enum Outcome "outcome" {
        0 => Done,
        1 => NotFound,
        2 => Mismatch { current: Option<UpTo<MAX_MISMATCH_BYTES>>, truncated },
        3 => Txn(result),
        4 => Outline(result),
        5 => LeaseGranted { id, ttl_ms },
        6 => Failed(error),
        7 => Sum(sum),
        8 => NotANumber,
        9 => Overflow,
    }
}
formats! { part Outcome }
