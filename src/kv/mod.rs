//! The replicated state machine: the key-value data, and the sessions that make writes exactly-once.
//!
//! The state is a function of the log. Every node applies the same entries in the same order and reaches the
//! same state, so nothing here reads a clock, draws a random number, or depends on the order of a hash map.
//! Time comes from the timestamps that the leader puts in the entries. [`StateMachine::digest`] checks that
//! two nodes at the same revision agree.
//!
//! # Applying a write
//!
//! The state machine first computes the write's outcome. The client's session then checks for a duplicate and
//! records the outcome (see the table in `sessions/mod.rs`). Only then is the data changed, so a rejected
//! write has no effect on it.
//!
//! A compare-and-set mismatch and a delete of a missing key are recorded too. A retry must get the same
//! result even if the data has changed since.
//!
//! # Responding without a log entry
//!
//! A leader may respond to a retry immediately if its result is recorded, because a recorded result is
//! committed. (A named session needs a linearizable read first, since a closed name can be reused.) The
//! leader must not reject a write based on the current state, because an entry that is still in flight could
//! change that state. So [`StateMachine::recorded`] returns only results, and [`check_write`] inspects only
//! the request.
//!
//! # Snapshots
//!
//! All state is stored in copy-on-write trees. Cloning the state machine takes constant time, and the clone
//! does not see later changes. [`SnapshotWriter`] serializes such a clone on another thread while the event
//! loop keeps applying entries. [`SnapshotReader`] rebuilds the state incrementally as the bytes arrive.

mod sessions;
mod snapshot;
mod store;

use std::fmt;

use bytes::Bytes;

pub use sessions::{Quota, Recorded, SessionLimits};
pub use snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
pub use store::StorePage;

use crate::types::account::Account;
use crate::types::{ClientId, ClusterTime, Revision, Sequence};
use crate::wire::client::{
    Command, MAX_MISMATCH_BYTES, Operation, Outcome, RequestError, ResourceUsage, SessionInfo, Write,
};
use crate::wire::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use sessions::{SessionCheck, Sessions};
use store::{Hash64, Store};

/// The seed for the digest of the whole state. Each kind of hashed object has a different seed (domain).
const STATE_DOMAIN: u64 = 5;
/// The approximate cost of expiring one session, in the unit of `work_bytes`: bytes of data processed.
const SESSION_WORK_BYTES: u64 = 4 << 10;

/// The result of applying a command. For a write, it becomes the response to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The write was applied, either by this log entry or by an earlier attempt's entry.
    Written {
        /// The revision at which the write was first applied.
        revision: Revision,
        /// Whether the write changed the data, and if not, why.
        outcome: Outcome,
        /// Whether this is a retry that received the result of an earlier entry.
        cached: bool,
    },
    /// The write was not applied.
    Rejected(RequestError),
    /// Ephemeral sessions that had been idle for longer than their lifetime were removed.
    Expired {
        /// The number of open sessions, plus remembered ids of closed sessions, that were removed.
        count: usize,
    },
}

/// The data and sessions after applying a prefix of the log.
///
/// Cloning takes constant time, and the clone does not see later changes.
///
/// Invariants:
/// - `revision` increases by exactly one per entry: no entry is skipped or applied twice.
/// - `cluster_time` is the timestamp of the last entry, and never decreases.
#[derive(Clone)]
pub struct StateMachine {
    revision: Revision,
    cluster_time: ClusterTime,
    store: Store,
    sessions: Sessions,
    /// The number of sessions that this state machine has expired. It is used only by `work_bytes`.
    expired: u64,
}

impl StateMachine {
    /// Creates an empty state machine. All nodes of a cluster must use the same `limits`.
    ///
    /// # Panics
    /// If the window in `limits` is 0, or its grace period is longer than its lifetime.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        let (revision, cluster_time) = (Revision(0), ClusterTime::ZERO);
        let sessions = Sessions::new(limits, ClusterTime::ZERO);
        Self { revision, cluster_time, store: Store::default(), sessions, expired: 0 }
    }

    // Methods that change the state. Each consumes the next log entry.

    /// Applies the command in the next log entry.
    ///
    /// # Panics
    /// If `revision` is not the next revision, or the timestamp is earlier than that of the last entry.
    /// Either means that this state was built from a different log.
    pub fn apply(&mut self, revision: Revision, timestamp: ClusterTime, command: Command) -> Applied {
        self.advance(revision, timestamp);
        match command {
            Command::Write(write) => self.apply_write(Account::ANONYMOUS, &write),
            Command::AuthenticatedWrite(account, write) => self.apply_write(account, &write),
            Command::ExpireSessions => {
                let count = self.sessions.expire(timestamp);
                self.expired += count as u64;
                Applied::Expired { count }
            }
        }
    }

    /// Advances the revision and the cluster time past an entry without a command (a no-op or a
    /// configuration).
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::apply`].
    pub fn advance(&mut self, revision: Revision, timestamp: ClusterTime) {
        assert_eq!(revision.0, self.revision.0 + 1, "entries must be applied in order");
        assert!(
            timestamp >= self.cluster_time,
            "timestamp {timestamp} is earlier than the cluster time {}",
            self.cluster_time
        );
        self.revision = revision;
        self.cluster_time = timestamp;
    }

    // Getters.

    /// Returns the index of the last applied log entry.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the timestamp of the last applied log entry.
    #[must_use]
    pub fn cluster_time(&self) -> ClusterTime {
        self.cluster_time
    }

    /// Returns the total work done by applying entries, measured in bytes processed.
    ///
    /// Entry size is a poor measure of work: a small entry can delete a large value or expire a thousand
    /// sessions.
    #[must_use]
    pub fn work_bytes(&self) -> u64 {
        self.store.changed_bytes() + self.expired * SESSION_WORK_BYTES
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.store.get_shared(key)
    }

    /// Returns one page of the key-value pairs whose keys start with `prefix` and sort after `after`.
    ///
    /// The page has at most `limit` pairs and stays within the response limits of [`crate::wire::client`],
    /// unless a single pair exceeds them. It is empty only if no pairs are left or `limit` is 0.
    #[must_use]
    pub fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> StorePage {
        self.store.scan(prefix, after, limit)
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.store.len()
    }

    /// Returns the total size of all keys and values, in bytes.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// Returns a close upper estimate of the size of a snapshot of this state, in bytes.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        const PAIR_OVERHEAD_BYTES: u64 = 7;
        const SESSION_OVERHEAD_BYTES: u64 = 169;
        const CLOSED_ID_BYTES: u64 = 30;
        const FILE_OVERHEAD_BYTES: u64 = 8 << 10;
        let pairs = self.store.bytes() + PAIR_OVERHEAD_BYTES * self.store.len() as u64;
        let sessions = self.sessions.kept_bytes() + SESSION_OVERHEAD_BYTES * self.sessions.count() as u64;
        let closed = CLOSED_ID_BYTES * self.sessions.ended().len() as u64;
        FILE_OVERHEAD_BYTES + pairs + sessions + closed
    }

    /// Returns the recorded result of `write`, so that a retry can get its response without a new log entry.
    ///
    /// `None` proves nothing: the write may be new, in flight, or one that its session will reject. Only
    /// [`StateMachine::apply`] can decide.
    #[must_use]
    pub fn recorded(&self, write: &Write) -> Option<Recorded> {
        self.sessions.recorded(write).cloned()
    }

    /// Returns the named sessions, sorted by name.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.sessions.named()
    }

    /// Returns the number of open sessions, ephemeral and named.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.count()
    }

    /// Returns the total size of the write results that sessions keep for retries, in bytes.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.sessions.kept_bytes()
    }

    /// Returns the current usage of each session limit, for `status`.
    #[must_use]
    pub fn resources(&self) -> Vec<ResourceUsage> {
        self.sessions.resources()
    }

    /// Returns the cluster time at which the leader should next propose [`Command::ExpireSessions`]. That
    /// time may be in the past.
    ///
    /// A proposal is due as soon as a session has outlived its lifetime. One is also due after a quarter of
    /// the session lifetime without any entry, to keep the log's timestamps close to the leader's clock.
    /// Clients create their ids from that clock, but a new leader resumes from the log's last timestamp. If
    /// the two were far apart, the new leader would reject those ids as too far in the future.
    #[must_use]
    pub fn next_expiry(&self) -> ClusterTime {
        let idle = self.cluster_time.plus(self.sessions.lifetime() / 4);
        self.sessions.next_expiry().map_or(idle, |expiry| expiry.min(idle))
    }

    /// Returns a hash of the data, sessions, revision and cluster time. It is maintained incrementally, so
    /// comparing nodes after every entry is cheap.
    #[must_use]
    pub fn digest(&self) -> u64 {
        Hash64::new(STATE_DOMAIN)
            .number(self.revision.0)
            .number(self.cluster_time.0)
            .number(self.store.digest())
            .number(self.sessions.digest())
            .finish()
    }

    // Applying a write.

    fn apply_write(&mut self, account: Account, write: &Write) -> Applied {
        if let Err(error) = check_write(write) {
            return Applied::Rejected(error);
        }
        let recorded = Recorded { revision: self.revision, outcome: self.outcome(write) };
        match self.sessions.record(account, write, &recorded, self.cluster_time) {
            SessionCheck::Recorded(Recorded { revision, outcome }) => {
                Applied::Written { revision, outcome, cached: true }
            }
            SessionCheck::Rejected(error) => Applied::Rejected(error),
            SessionCheck::New => {
                if recorded.outcome == Outcome::Done {
                    self.perform(&write.operation);
                }
                Applied::Written { revision: recorded.revision, outcome: recorded.outcome, cached: false }
            }
        }
    }

    /// Returns the outcome that `write` would have, without changing the state.
    fn outcome(&self, write: &Write) -> Outcome {
        match &write.operation {
            Operation::Put { .. } => Outcome::Done,
            Operation::Delete { key } => match self.store.get(key) {
                Some(_) => Outcome::Done,
                None => Outcome::NotFound,
            },
            Operation::CompareAndSet { key, expected, .. } => {
                let current = self.store.get(key);
                if current == expected.as_deref() { Outcome::Done } else { mismatch(current) }
            }
            // Closing the writer's session always succeeds, because this write first opens that session if it
            // does not exist.
            Operation::CloseSession { client } if *client == write.client => Outcome::Done,
            Operation::CloseSession { client } => match self.sessions.is_open(client) {
                true => Outcome::Done,
                false => Outcome::NotFound,
            },
        }
    }

    /// Executes an operation whose outcome is [`Outcome::Done`].
    fn perform(&mut self, operation: &Operation) {
        match operation {
            Operation::Put { key, value } | Operation::CompareAndSet { key, new: value, .. } => {
                self.store.put(key, value);
            }
            Operation::Delete { key } => {
                let existed = self.store.delete(key);
                assert!(existed, "a successful delete requires an existing key");
            }
            Operation::CloseSession { client } => self.sessions.close(client, self.cluster_time),
        }
    }
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine")
            .field("revision", &self.revision)
            .field("cluster_time", &self.cluster_time)
            .field("key_count", &self.key_count())
            .field("session_count", &self.session_count())
            .field("digest", &self.digest())
            .finish()
    }
}

/// Validates a write without looking at the state.
///
/// The leader calls this before proposing, to keep invalid writes out of the log. Applying calls it again,
/// because the entry may come from any leader.
///
/// # Errors
/// [`RequestError::TooLarge`] if a key or value exceeds its limit. [`RequestError::Malformed`] if:
/// - the sequence number is 0 or the key is empty,
/// - the write acknowledges its own response, which the client cannot have received, or
/// - a named session closes itself (a retry would reopen it).
pub fn check_write(write: &Write) -> Result<(), RequestError> {
    let malformed = |message: &str| Err(RequestError::Malformed(message.into()));
    if write.sequence == Sequence(0) {
        return malformed("invalid sequence number 0: number writes from 1");
    }
    if write.acknowledged > write.sequence {
        return malformed(
            "the acknowledged number exceeds the write's sequence number: a write cannot acknowledge itself",
        );
    }
    match write.operation.key().map(Bytes::len) {
        Some(0) => return malformed("the key is empty: use a key of 1 byte to 4 KiB"),
        Some(bytes) if bytes > MAX_KEY_BYTES => {
            let message = format!("the key has {bytes} bytes, but the limit is {MAX_KEY_BYTES}");
            return Err(RequestError::TooLarge(message));
        }
        _ => {}
    }
    let values = match &write.operation {
        Operation::CloseSession { client: local @ ClientId::Named(_) } if *local == write.client => {
            return malformed("a named session cannot close itself: close it using a different client id");
        }
        Operation::Put { value, .. } => [Some(value), None],
        Operation::Delete { .. } | Operation::CloseSession { .. } => [None, None],
        Operation::CompareAndSet { expected, new, .. } => [expected.as_ref(), Some(new)],
    };
    match values.into_iter().flatten().map(Bytes::len).max() {
        Some(bytes) if bytes > MAX_VALUE_BYTES => {
            let message = format!("the value has {bytes} bytes, but the limit is {MAX_VALUE_BYTES}");
            Err(RequestError::TooLarge(message))
        }
        _ => Ok(()),
    }
}

/// Returns the outcome of a failed compare-and-set. It carries the key's `current` value, truncated to
/// `MAX_MISMATCH_BYTES`.
fn mismatch(current: Option<&[u8]>) -> Outcome {
    let truncated = current.is_some_and(|value| value.len() > MAX_MISMATCH_BYTES);
    let cut = |value: &[u8]| Bytes::copy_from_slice(&value[..value.len().min(MAX_MISMATCH_BYTES)]);
    Outcome::Mismatch { current: current.map(cut), truncated }
}

#[cfg(test)]
mod tests;
