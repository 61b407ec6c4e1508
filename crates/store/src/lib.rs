//! The replicated state machine: the key-value data, its history, and the sessions that make writes
//! exactly-once.
//!
//! The state is a function of the log. Every node applies the same entries in the same order and
//! reaches the same state, so nothing here reads a clock, draws a random number, or depends on the
//! order of a hash map. Time comes from the timestamps that the leader puts in the entries.
//! [`StateMachine::digest`] checks that two nodes at the same log index agree.
//!
//! # Applying a write
//!
//! The state machine first plans the write (see `txn/mod.rs`). The client's session then checks for
//! a duplicate and records a summary of the outcome (see the table in `sessions/mod.rs`). Only then
//! is the data changed, so a rejected write has no effect on it.
//!
//! A compare-and-set mismatch and a delete of a missing key are recorded too. A retry must get the
//! same result even if the data has changed since.
//!
//! # Bounded work
//!
//! An entry that changes many keys is applied over several calls, and nothing reads the keys until
//! it is complete. A request examines at most [`MAX_EXAMINED`] keys and changes. `estimate.rs`
//! predicts the work of a request, so that the replica can keep expensive ones from delaying the
//! others.
//!
//! # Responding without a log entry
//!
//! A leader may respond to a retry immediately if its result is recorded, because a recorded result
//! is committed. (A named session needs a linearizable read first, since a closed name can be
//! reused.) The leader must not reject a write based on the current state of its session, because
//! an entry that is still in flight could change that state. So [`StateMachine::recorded`] returns
//! only results, and [`check_write`] inspects only the request.
//!
//! # Snapshots
//!
//! All state is stored in copy-on-write trees and chunks. Cloning the state machine copies only
//! pointers, and the clone does not see later changes. [`SnapshotWriter`] serializes such a clone
//! on another thread while the event loop keeps applying entries. [`SnapshotReader`] rebuilds the
//! state incrementally as the bytes arrive.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod apply;
mod builder;
mod change_log;
mod check;
mod estimate;
mod etcd_snapshot;
mod inspection;
mod keyspace;
mod lease;
mod number;
mod operations;
mod quota;
mod sessions;
mod snapshot;
mod store;
mod txn;
mod users;
mod write_plan;

use std::fmt;

pub use apply::MAX_EXPIRED_KEYS;
use apply::Unfinished;
pub use builder::{BuildError, StateBuilder};
use bytes::Bytes;
pub use check::{check_not_empty, check_txn, check_write};
pub use etcd_snapshot::{
    ETCD_MAGIC_END, EtcdSnapshot, EtcdSnapshotError, EtcdSnapshotWriter, is_etcd_snapshot,
};
use keyspace::{ARCHIVE_VERSION, Budget, Keyspace};
pub use keyspace::{Candidate, Change, DEFAULT_HISTORY_AGE_MS, History, MAX_EXAMINED};
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClusterId, ClusterTime, LeaseId, LogIndex, Revision};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{
    HistoryInfo, Operation, Outcome, Range, RangeResult, RequestError, RequestResult,
    ResourceUsage, ResponseBody, SessionInfo, StorageLimits, StoreResult, Txn, Write,
};
use kvstore_wire::entry::Configuration;
pub use lease::{Extension, LeaseRecord, Leases};
pub use operations::OperationCounts;
pub use sessions::{Quota, SessionLimits};
use sessions::{Sessions, Summary};
pub use snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};
use store::Hash64;
pub use store::{End, Pair, Span};
use txn::Plan;
pub use txn::oldest_read;
pub use users::{MAX_TOKENS, Need, Permissions, Users};

/// The seed for the digest of the whole state. Each kind of hashed object has a different seed
/// (domain).
const STATE_DOMAIN: u64 = 5;
/// The first cluster version that changes how an existing kind of entry is applied.
const FIRST_RULES_VERSION: u32 = 6;
/// The first cluster version in which forgetting the history extends to cached results and files.
const FORGET_VERSION: u32 = 7;
/// The first cluster version in which the node makes leases for the TTLs of keys.
const KEY_LEASE_VERSION: u32 = 7;

/// The result of applying a command. For a write, it becomes the response to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The write was applied, either by this log entry or by an earlier attempt's entry.
    Written {
        /// The store's revision just after the write was first applied.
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
    /// A `RenewLeases` entry has renewed these leases. The other leases that it named do not exist.
    Renewed(Vec<LeaseId>),
    /// An `ExpireLease` entry has ended this lease. `None` if the lease no longer existed, or had
    /// been renewed or granted again since the proposal.
    LeaseExpired(Option<LeaseId>),
    /// A `SetStorageLimits`, `ExpireKeys` or `Timestamp` entry was applied.
    Done,
    /// The entry changes too many keys for one call. [`StateMachine::resume`] continues it.
    InProgress,
}

/// The result of a write that was applied earlier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// The store's revision just after the write.
    pub revision: Revision,
    /// Whether the write changed the data, and if not, why.
    pub outcome: Outcome,
}

/// The data, history, leases, sessions and users after applying a prefix of the log.
///
/// Cloning copies only pointers, and the clone does not see later changes.
///
/// Invariants:
/// - `index` increases by exactly one per entry: no entry is skipped or applied twice.
/// - `cluster_time` is the timestamp of the last entry, and never decreases.
#[derive(Clone)]
pub struct StateMachine {
    /// The cluster's id, or 0 before the first configuration. It makes lease ids differ between
    /// clusters.
    cluster: ClusterId,
    /// The index of the last entry that has made the cluster forget its history, or 0. It is set
    /// from [`FORGET_VERSION`] on.
    forgotten_at: LogIndex,
    /// The cluster version whose rules apply to the next entry. It is 0 below
    /// [`FIRST_RULES_VERSION`], so that the snapshots and the digest are those of older releases.
    rules_version: u32,
    index: LogIndex,
    cluster_time: ClusterTime,
    keyspace: Keyspace,
    leases: Leases,
    sessions: Sessions,
    users: Users,
    storage_limits: StorageLimits,
    // The remaining fields are local: they are in neither snapshots nor the digest.
    /// The part of `work_bytes` that `Store` does not count itself, such as the work on sessions
    /// and leases.
    other_work_bytes: u64,
    unfinished: Option<Box<Unfinished>>,
    /// See [`StateMachine::take_revision_of_results`].
    revision_of_results: Option<Revision>,
    /// See [`StateMachine::take_ended_leases`].
    ended_leases: Vec<LeaseId>,
    /// See [`StateMachine::take_operations`].
    operations: OperationCounts,
}

impl StateMachine {
    /// Creates an empty state machine. All nodes of a cluster must use the same `limits`.
    ///
    /// # Panics
    /// If the window in `limits` is 0, or its grace period is longer than its lifetime.
    pub fn new(limits: SessionLimits) -> Self {
        Self {
            cluster: ClusterId(0),
            forgotten_at: LogIndex(0),
            rules_version: 0,
            index: LogIndex(0),
            cluster_time: ClusterTime::ZERO,
            keyspace: Keyspace::default(),
            leases: Leases::default(),
            sessions: Sessions::new(limits, ClusterTime::ZERO),
            users: Users::default(),
            storage_limits: StorageLimits::NONE,
            other_work_bytes: 0,
            unfinished: None,
            revision_of_results: None,
            ended_leases: Vec::new(),
            operations: OperationCounts::default(),
        }
    }

    /// Returns the id of the cluster that this state comes from, or 0 if it was imported or is
    /// empty.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the state with which the cluster of `configuration` starts when it is restored from
    /// this one. It has no history and no login tokens, and is at `revision`. Every lease has its whole
    /// TTL, because the old cluster may have acknowledged renewals that this state lacks.
    ///
    /// # Panics
    /// If `revision` is below the current one.
    #[must_use]
    pub fn into_restored(mut self, configuration: &Configuration, revision: Revision) -> Self {
        assert!(revision >= self.revision(), "a restore must not lower the revision");
        self.keyspace.restart_history(revision);
        self.users.tokens = Default::default();
        self.adopt(configuration);
        self.leases.restart(self.cluster_time, self.rules_version >= KEY_LEASE_VERSION);
        self.forgotten_at = LogIndex(0);
        self.users.entitle_all((self.rules_version >= ARCHIVE_VERSION).then_some(revision));
        // The snapshots of an older cluster version cannot hold this setting.
        self.keyspace.history.limits.is_automatic &= self.rules_version != 0;
        self
    }

    /// Takes the cluster's id and version from `configuration`.
    fn adopt(&mut self, configuration: &Configuration) {
        let version = configuration.cluster_version;
        self.cluster = configuration.cluster;
        self.rules_version = if version >= FIRST_RULES_VERSION { version } else { 0 };
    }

    /// Returns a clone without the history, so that the clone does not keep the history's memory
    /// allocated.
    pub fn without_history(&self) -> Self {
        let mut clone = self.clone();
        clone.keyspace.restart_history(self.revision());
        clone
    }

    /// Returns the whole state, and leaves an empty one with the same cluster, index, revision,
    /// time, quota and users.
    pub fn take_data(&mut self, limits: SessionLimits) -> Self {
        let mut empty = Self {
            cluster: self.cluster,
            rules_version: self.rules_version,
            index: self.index(),
            cluster_time: self.cluster_time,
            storage_limits: self.storage_limits,
            users: self.users.clone(),
            ..Self::new(limits)
        };
        empty.keyspace.restart_history(self.revision());
        std::mem::replace(self, empty)
    }

    /// Returns the index of the last applied log entry.
    #[inline]
    pub fn index(&self) -> LogIndex {
        LogIndex(self.index.0 - u64::from(self.is_busy()))
    }

    /// Returns the store's revision. It starts at 1, and each entry that changes a key adds one.
    #[inline]
    pub fn revision(&self) -> Revision {
        self.keyspace.revision()
    }

    /// Returns the timestamp of the last applied log entry.
    #[inline]
    pub fn cluster_time(&self) -> ClusterTime {
        self.cluster_time
    }

    /// Returns the total work done by applying entries, measured in bytes processed.
    ///
    /// Entry size is a poor measure of work: a small entry can delete a large value or expire a
    /// thousand sessions.
    pub fn work_bytes(&self) -> u64 {
        self.keyspace.store.work_bytes() + self.other_work_bytes
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        Some(self.readable().store.pair(key)?.owned_value())
    }

    /// Returns the lease of `key`, which is [`LeaseId::NONE`] for a permanent key, or `None` if the
    /// key does not exist.
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        Some(self.readable().store.pair(key)?.lease)
    }

    /// Returns the first page of `range`, with the exact number of keys in the whole range.
    ///
    /// The page stays within the response limits of [`kvstore_protocol::client`], unless a single
    /// pair exceeds them. It is empty only if no pair matches, or only the count was requested.
    ///
    /// # Errors
    /// If the key is empty, the revision is compacted or in the future, or the read would examine
    /// more than [`MAX_EXAMINED`] keys and changes.
    pub fn range(&self, range: &Range) -> StoreResult<RangeResult> {
        self.range_counted(range, usize::MAX, &mut 0)
    }

    /// Does the same as [`StateMachine::range`], and adds the work that it takes to `work_bytes`.
    /// Fails if the page exceeds `max_bytes`.
    pub fn range_counted(
        &self,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> StoreResult<RangeResult> {
        self.readable().range(range, self.oldest_revision(), max_bytes, work_bytes)
    }

    /// Does the same as [`StateMachine::range_counted`], but also reads a compacted revision if the
    /// history retains it.
    pub fn retained_range(
        &self,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> StoreResult<RangeResult> {
        self.readable().range(range, self.changes().oldest_retained(), max_bytes, work_bytes)
    }

    /// Returns the revision below which the history counts as compacted for `author`, or 0 if that
    /// user may read all of it. Without the role `root`, a user may read the older part only from its
    /// last new password, role or grant on.
    pub fn hidden_before(&self, author: &Author) -> Revision {
        let recent = self.changes().recent;
        if recent == Revision(0) || self.require_root(author).is_ok() {
            Revision(0)
        } else {
            self.users.entitled_at(author).map_or(recent, |since| since.min(recent))
        }
    }

    /// Returns the revision below which `author` may not see changes. Those of the oldest visible
    /// revision show what it has replaced, and in a quiet store, that can be arbitrarily long ago.
    pub fn first_visible_change(&self, author: &Author) -> Revision {
        if self.require_root(author).is_ok() {
            return Revision(0);
        }
        let history = self.changes();
        let compacted = history.compacted();
        let is_overdue = history.first_timestamp_from(compacted).is_some_and(|(revision, time)| {
            revision == compacted
                && self.cluster_time.0.saturating_sub(time.0) > history.limits.max_age_ms
                && self.users.entitled_at(author).is_none_or(|since| since >= revision)
                && self.keyspace.archive.is_none()
        });
        match self.hidden_before(author).max(if is_overdue { compacted } else { Revision(0) }) {
            Revision(0) => Revision(0),
            oldest => oldest.next(),
        }
    }

    /// Checks that `revision`, where 0 means now, is not hidden from `author`. Call this before
    /// reading a range for a user.
    ///
    /// # Errors
    /// If the revision is in the future, or is hidden, which looks like a compaction.
    pub fn check_visible(&self, author: &Author, revision: Revision) -> StoreResult {
        self.keyspace.view(revision, self.hidden_before(author)).map(drop)
    }

    /// Returns the keys and their history.
    ///
    /// # Panics
    /// If an entry is in progress.
    fn readable(&self) -> &Keyspace {
        assert!(!self.is_busy(), "the keys must not be read while an entry is in progress");
        &self.keyspace
    }

    /// Runs a read-only transaction. Returns [`ResponseBody::Txn`] if the results of all ranges fit
    /// in one response. Otherwise returns [`ResponseBody::Outline`], which omits the key-value
    /// pairs so that the client reads them in pages.
    ///
    /// # Errors
    /// The errors of [`check_txn`]. [`RequestError::Store`] if a revision is unavailable or the
    /// compares examine too many keys, and [`RequestError::Malformed`] if the transaction can
    /// write.
    pub fn read(&self, txn: &Txn) -> RequestResult<ResponseBody> {
        self.read_counted(&Author::Anonymous, txn, usize::MAX, &mut 0)
    }

    /// Does the same as [`StateMachine::read`] for `author`, and adds its work to `work_bytes`. If
    /// the key-value pairs exceed `max_bytes`, returns `ResponseBody::Outline`, which omits them.
    pub fn read_counted(
        &self,
        author: &Author,
        txn: &Txn,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> RequestResult<ResponseBody> {
        *work_bytes += txn::fixed_work_bytes(txn);
        check_txn(txn)?;
        if !txn.is_read_only() {
            return Err(RequestError::Malformed(
                "the read contains a put or delete: send it as a write".into(),
            ));
        }
        let (plan, summary) = Plan::txn(self, Account::ANONYMOUS, txn, self.hidden_before(author));
        *work_bytes += plan.budget.work_bytes();
        let trace = match summary {
            Summary::Txn { trace, .. } => trace,
            Summary::Failed(error) => return Err(RequestError::Store(error)),
            other => unreachable!("a transaction cannot end with {other:?}"),
        };
        let mut budget = plan.budget.rest().limited_to(max_bytes);
        let results =
            txn::results(&self.keyspace, txn, self.revision(), false, &trace, &mut budget);
        *work_bytes += budget.work_bytes();
        Ok(results.map_or_else(ResponseBody::Outline, ResponseBody::Txn))
    }

    /// Returns the recent changes to the keys.
    #[inline]
    pub fn changes(&self) -> &History {
        &self.keyspace.history
    }

    /// Returns the size, limit and age of the history.
    pub fn history(&self) -> HistoryInfo {
        self.changes().info(self.cluster_time, self.history_capacity_bytes(), Revision(0))
    }

    /// Works like [`StateMachine::history`], with the oldest revision that `author` may read.
    pub fn history_for(&self, author: &Author) -> HistoryInfo {
        let oldest = self.hidden_before(author);
        self.changes().info(self.cluster_time, self.history_capacity_bytes(), oldest)
    }

    /// Returns the oldest revision that can be read.
    pub fn oldest_revision(&self) -> Revision {
        self.changes().oldest()
    }

    /// Returns the index up to which log entries and snapshots may have values that the cluster was
    /// told to forget, or 0.
    pub fn forgotten_at(&self) -> LogIndex {
        self.forgotten_at
    }

    /// Returns the leases and the keys that are attached to them.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the users, their roles and their tokens.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Returns the number of keys.
    pub fn key_count(&self) -> usize {
        self.keyspace.store.len()
    }

    /// Returns the total size of all keys and values, in bytes.
    pub fn data_bytes(&self) -> u64 {
        self.keyspace.store.bytes()
    }

    /// Returns a close upper estimate of the size of a snapshot of this state, in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        const SESSION_OVERHEAD_BYTES: u64 = 170;
        const CLOSED_ID_BYTES: u64 = 31;
        const FILE_OVERHEAD_BYTES: u64 = 8 << 10;
        let pairs = self.keyspace.store.stored_bytes();
        let sessions =
            self.sessions.kept_bytes() + SESSION_OVERHEAD_BYTES * self.sessions.count() as u64;
        let closed = CLOSED_ID_BYTES * self.sessions.ended.len() as u64;
        // The sizes in memory are an upper limit here, because key-value pairs and changes take
        // fewer bytes in a snapshot.
        FILE_OVERHEAD_BYTES
            + pairs
            + (self.users.table.bytes + self.users.tokens.bytes()) as u64
            + self.changes().bytes()
            + self.keyspace.archived().map_or(0, History::bytes)
            + self.leases.snapshot_bytes()
            + sessions
            + closed
    }

    /// Returns whether `write` has a recorded result, without computing that result. A large write
    /// that is applied in several steps counts as recorded from the first step on.
    pub fn is_recorded(&self, write: &Write) -> bool {
        self.sessions.recorded(write).is_some()
    }

    /// Returns the recorded result of `write`, so that a retry can get its response without a new
    /// log entry. A transaction's results are recomputed from the history. If the history has been
    /// compacted or is hidden from `author`, the outcome is an [`Outcome::Outline`], which has no
    /// key-value pairs. Adds the work that this takes to `work_bytes`.
    ///
    /// `None` proves nothing: the write may be new, in flight, or one that its session will reject.
    /// Only [`StateMachine::apply`] can decide.
    pub fn recorded(
        &self,
        author: &Author,
        write: &Write,
        work_bytes: &mut u64,
    ) -> Option<Recorded> {
        // The session has already recorded the result of a partly applied entry, but the keys
        // cannot be read until that entry is complete.
        if self.is_busy() {
            return None;
        }
        let receipt = self.sessions.recorded(write)?.clone();
        let revision = receipt.revision;
        if let Operation::Txn(txn) = &write.operation {
            *work_bytes += txn::fixed_work_bytes(txn);
        }
        let mut budget = Budget::starting_at(self.hidden_before(author));
        let outcome = txn::outcome(&self.keyspace, &write.operation, receipt, &mut budget);
        *work_bytes += budget.work_bytes();
        Some(Recorded { revision, outcome })
    }

    /// Returns the named sessions, sorted by name.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.sessions.named()
    }

    /// Returns the number of open sessions, ephemeral and named.
    pub fn session_count(&self) -> usize {
        self.sessions.count()
    }

    /// Returns the current usage of the limits on sessions and leases, for `status`.
    pub fn resources(&self) -> Vec<ResourceUsage> {
        let mut resources = self.sessions.resources(self.quota_bytes());
        resources.push(self.leases.resource());
        resources
    }

    /// Returns a hash of all pairs as they were at `revision`, where 0 means now. Adds the work to
    /// `work_bytes`.
    ///
    /// # Errors
    /// If the revision is compacted or in the future.
    pub fn hash_at(&self, revision: Revision, work_bytes: &mut u64) -> StoreResult<u64> {
        Ok(Hash64::new(STATE_DOMAIN)
            .number(self.keyspace.digest_at(revision, work_bytes)?)
            .finish())
    }

    /// Returns the cluster time at which the leader should next propose an `ExpireSessions` entry.
    /// That time may be in the past.
    ///
    /// A proposal is due as soon as a session or token has outlived its lifetime. One is also due
    /// after a quarter of the session lifetime without any entry, to keep the log's timestamps
    /// close to the leader's clock. Clients create their ids from that clock, but a new leader
    /// resumes from the log's last timestamp. If the two were far apart, the new leader would
    /// reject those ids as too far in the future.
    pub fn next_expiry(&self) -> ClusterTime {
        let idle = self.cluster_time.plus(self.sessions.limits.lifetime / 4);
        self.sessions
            .next_expiry()
            .into_iter()
            .chain(self.users.tokens.next_expiry())
            .fold(idle, ClusterTime::min)
    }

    /// Returns a hash of the whole replicated state. It is maintained incrementally, so
    /// comparing nodes after every entry is cheap.
    pub fn digest(&self) -> u64 {
        if let Some(entry) = &self.unfinished {
            return entry.digest;
        }
        let archive = self.keyspace.archived().map_or(0, History::digest);
        let since_version_7 = archive.wrapping_add(self.forgotten_at.0);
        Hash64::new(STATE_DOMAIN)
            .bytes(&self.cluster.0.to_le_bytes())
            .number(self.index.0)
            .number(self.cluster_time.0)
            .number(self.keyspace.store.digest())
            .number(self.changes().digest().wrapping_add(since_version_7))
            .number(self.leases.digest().wrapping_add(self.rules_version.into()))
            .number(self.sessions.digest().wrapping_add(self.users.digest()))
            .number(self.storage_limits.quota_bytes)
            .number(self.storage_limits.history_bytes)
            .number(self.storage_limits.live_bytes)
            .finish()
    }
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine")
            .field("index", &self.index)
            .field("revision", &self.revision())
            .field("cluster_time", &self.cluster_time)
            .field("key_count", &self.key_count())
            .field("session_count", &self.session_count())
            .field("digest", &self.digest())
            .finish()
    }
}

#[cfg(test)]
mod tests;
