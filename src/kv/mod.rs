//! The replicated state machine: the data, and the sessions that make writes exactly-once.
//!
//! It is a function of the log. Every node applies the same entries in the same order and comes to
//! the same state, session by session and byte by byte; so nothing here reads a clock, draws a
//! random number, or depends on the order of a hash map, and time is what the leader stamped on the
//! entries. [`StateMachine::digest`] tells two nodes at the same revision whether it holds.
//!
//! # A write
//!
//! What would come of a write is worked out; its session judges it (`sessions/mod.rs` has the table of answers)
//! and records that result; and only then is the data changed. Each step before the last may refuse, and a
//! refused write was certainly not applied.
//!
//! "Not done" is a result too: a compare-and-set that found another value, or a delete that found
//! no key, is recorded and given again, since the very same request must never come to anything
//! else later on.
//!
//! # Before the log
//!
//! A leader may answer a resent write at once if its result is recorded, for a result is committed
//! state (of a name only after a read round, since a name that was closed may be used anew). Nothing else may be answered from a look-up: an entry that is still on its way could turn
//! every "no" into a lie. [`StateMachine::recorded`] therefore knows results only, and
//! [`check_write`] looks at the request alone.
//!
//! # Point in time
//!
//! Everything lies in trees whose nodes are shared and copied on write. A clone of the state
//! machine takes a few references whatever its size, and shows no later change: a snapshot is such
//! a clone, written out beside the event loop while the original goes on ([`SnapshotWriter`]),
//! and built again of slices as they arrive ([`SnapshotReader`]).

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

/// Sets the digest of a whole state apart from the hashes that it is made of.
const STATE_DOMAIN: u64 = 5;
/// To end a session takes as long as to look at so many bytes, about.
const SESSION_WORK_BYTES: u64 = 4 << 10;

/// What an entry's command came to. It is the client's answer, where there is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The write was applied, by this entry or by an earlier one.
    Written {
        /// The revision that the write made when it was applied.
        revision: Revision,
        /// What it came to.
        outcome: Outcome,
        /// It was an earlier entry that applied it.
        cached: bool,
    },
    /// The write was not applied.
    Rejected(RequestError),
    /// Library sessions were forgotten.
    Expired {
        /// How many.
        count: usize,
    },
}

/// The state after some entry of the log.
///
/// A clone costs a few references and is a point in time.
///
/// Invariants:
/// - `revision` rises by exactly one with each entry: none is skipped, none is applied twice.
/// - `cluster_time` is the stamp of the last entry, and never falls.
#[derive(Clone)]
pub struct StateMachine {
    revision: Revision,
    cluster_time: ClusterTime,
    store: Store,
    sessions: Sessions,
    /// Sessions that were ever ended here by time.
    expired: u64,
}

impl StateMachine {
    /// The state before the first entry. All nodes of a cluster must be given the same limits.
    ///
    /// # Panics
    /// If `limits` has an empty window.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        let (revision, cluster_time) = (Revision(0), ClusterTime::ZERO);
        let sessions = Sessions::new(limits, ClusterTime::ZERO);
        Self { revision, cluster_time, store: Store::default(), sessions, expired: 0 }
    }

    // Inputs: each takes the next entry of the log.

    /// Applies the next entry, a command.
    ///
    /// # Panics
    /// If `revision` is not the next one, or if `timestamp` lies before the stamp of the last entry:
    /// then the log is not the one that this state came from.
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

    /// Passes the next entry, one that holds no command: a no-op or a configuration. Time goes on.
    ///
    /// # Panics
    /// As [`StateMachine::apply`].
    pub fn advance(&mut self, revision: Revision, timestamp: ClusterTime) {
        assert_eq!(revision.0, self.revision.0 + 1, "entries are applied one after the other");
        assert!(timestamp >= self.cluster_time, "stamp {timestamp} lies before {}", self.cluster_time);
        self.revision = revision;
        self.cluster_time = timestamp;
    }

    // Getters.

    /// The index of the last entry that was applied or passed.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The stamp of that entry.
    #[must_use]
    pub fn cluster_time(&self) -> ClusterTime {
        self.cluster_time
    }

    /// How much work all entries were that were applied to this value, in bytes that were looked at. One entry may be
    /// that of thousands: a small one removes a large value, or ends a thousand sessions.
    #[must_use]
    pub fn work_bytes(&self) -> u64 {
        self.store.changed_bytes() + self.expired * SESSION_WORK_BYTES
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.store.get_shared(key)
    }

    /// One page of the rows whose keys begin with `prefix` and lie above `after`. It has at most
    /// `limit` rows, and no more rows and bytes than [`crate::wire::client`] allows in an answer,
    /// but for a single larger row. It is empty only if nothing is left or `limit` is 0.
    #[must_use]
    pub fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> StorePage {
        self.store.scan(prefix, after, limit)
    }

    /// How many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.store.len()
    }

    /// How many bytes its keys and values have.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// About how large a snapshot of this state is, and rather more than less.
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

    /// The result of a write that was applied, if it is kept: the answer to a resend of it, which
    /// need not go through the log.
    ///
    /// `None` says nothing about the write. It may be new, or on its way in the log, or its session
    /// may refuse it; only [`StateMachine::apply`] tells.
    #[must_use]
    pub fn recorded(&self, write: &Write) -> Option<Recorded> {
        self.sessions.recorded(write).cloned()
    }

    /// The named sessions, sorted by name.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.sessions.named()
    }

    /// How many sessions there are, of both kinds.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.count()
    }

    /// How many bytes of results the sessions keep, as the caps count them.
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.sessions.kept_bytes()
    }

    /// What is used of each cap, for `status`.
    #[must_use]
    pub fn resources(&self) -> Vec<ResourceUsage> {
        self.sessions.resources()
    }

    /// When, in cluster time, the leader should propose [`Command::ExpireSessions`]: as soon as it
    /// would end a session, and in an idle cluster every quarter of a session's lifetime all the
    /// same. It may be due at once.
    ///
    /// The idle ones keep the stamps of the log, on which every node and every later leader builds,
    /// close to the time that a leader tells its clients. Otherwise an id made by the time of a
    /// leader that died would be too far ahead (see `Sessions::rejection_to_open`).
    #[must_use]
    pub fn next_expiry(&self) -> ClusterTime {
        let idle = self.cluster_time.plus(self.sessions.lifetime() / 4);
        self.sessions.next_expiry().map_or(idle, |expiry| expiry.min(idle))
    }

    /// A hash of the whole state: data, sessions, revision and time. It is kept up to date with
    /// each change, so that it costs nothing to compare nodes after every entry.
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

    /// What a write comes to in this state.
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
            // One's own is there: this very write opens it if none before did.
            Operation::CloseSession { client } if *client == write.client => Outcome::Done,
            Operation::CloseSession { client } => match self.sessions.is_open(client) {
                true => Outcome::Done,
                false => Outcome::NotFound,
            },
        }
    }

    /// Does what came to [`Outcome::Done`].
    fn perform(&mut self, operation: &Operation) {
        match operation {
            Operation::Put { key, value } | Operation::CompareAndSet { key, new: value, .. } => {
                self.store.put(key, value);
            }
            Operation::Delete { key } => {
                let existed = self.store.delete(key);
                assert!(existed, "a delete is done only if the key is there");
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

/// Whether a write makes sense by itself, whatever the state. A leader asks before it proposes one,
/// so that nonsense does not fill the log; applying asks again, since entries may be of any leader.
///
/// # Errors
/// [`RequestError::Malformed`] for a number 0, an acknowledgement above the write's own number (its
/// sender would claim to have the answer to what it asks), an empty key, or a name that ends its own
/// session (a resend would open it anew); [`RequestError::TooLarge`] for a key or value above its limit.
pub fn check_write(write: &Write) -> Result<(), RequestError> {
    let malformed = |message: &str| Err(RequestError::Malformed(message.into()));
    if write.sequence == Sequence(0) {
        return malformed("sequence 0: a client's writes are numbered from 1");
    }
    if write.acknowledged > write.sequence {
        return malformed("a write cannot acknowledge itself: lower the acknowledged number");
    }
    match write.operation.key().map(Bytes::len) {
        Some(0) => return malformed("empty key: it has 1 byte to 4 KiB"),
        Some(bytes) if bytes > MAX_KEY_BYTES => {
            let message = format!("key of {bytes} bytes, at most {MAX_KEY_BYTES} are allowed");
            return Err(RequestError::TooLarge(message));
        }
        _ => {}
    }
    let values = match &write.operation {
        Operation::CloseSession { client: local @ ClientId::Named(_) } if *local == write.client => {
            return malformed("a name cannot end its own session: end it under another client id");
        }
        Operation::Put { value, .. } => [Some(value), None],
        Operation::Delete { .. } | Operation::CloseSession { .. } => [None, None],
        Operation::CompareAndSet { expected, new, .. } => [expected.as_ref(), Some(new)],
    };
    match values.into_iter().flatten().map(Bytes::len).max() {
        Some(bytes) if bytes > MAX_VALUE_BYTES => {
            let message = format!("value of {bytes} bytes, at most {MAX_VALUE_BYTES} are allowed");
            Err(RequestError::TooLarge(message))
        }
        _ => Ok(()),
    }
}

/// The outcome that reports `current`, or the beginning of it.
fn mismatch(current: Option<&[u8]>) -> Outcome {
    let truncated = current.is_some_and(|value| value.len() > MAX_MISMATCH_BYTES);
    let cut = |value: &[u8]| Bytes::copy_from_slice(&value[..value.len().min(MAX_MISMATCH_BYTES)]);
    Outcome::Mismatch { current: current.map(cut), truncated }
}

#[cfg(test)]
mod tests;
