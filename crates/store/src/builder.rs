//! Builds a state machine from the keys and leases of another store, with their revisions
//! unchanged.

use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, Revision};
use kvstore_protocol::client::{DEFAULT_MAX_LEASES, KeyValue, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS};
use kvstore_wire::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thiserror::Error;

use super::lease::{NewLease, Payer};
use super::sessions::Sessions;
use super::store::Pair;
use super::{SessionLimits, StateMachine};

/// The reason why a key or a lease cannot be added to a [`StateBuilder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BuildError {
    /// The key has this many bytes, which is 0 or too many.
    #[error("the key has {0} bytes, but kvstore allows 1 to {MAX_KEY_BYTES}")]
    KeySize(usize),
    /// The value has this many bytes, which is too many.
    #[error("the value has {0} bytes, but kvstore allows at most {MAX_VALUE_BYTES}")]
    ValueSize(usize),
    /// The lease has this TTL in milliseconds, which is out of range.
    #[error("the TTL is {0} ms, but kvstore allows {MIN_LEASE_TTL_MS} to {MAX_LEASE_TTL_MS}")]
    Ttl(u64),
    /// The key is attached to a lease that has not been added.
    #[error("its lease {0} does not exist")]
    LeaseNotFound(LeaseId),
    /// No sequence of writes could have produced the input.
    #[error("{0}")]
    Contradiction(&'static str),
}

/// Builds a state without history. Add all leases first, and then the keys in ascending order.
///
/// The state is at log index 1, and each lease has its whole TTL left.
pub struct StateBuilder(StateMachine);

impl StateBuilder {
    /// Starts an empty state at `revision`, or at [`Revision::FIRST`] if that is higher.
    pub fn new(revision: Revision) -> Self {
        let mut state =
            StateMachine { index: LogIndex(1), ..StateMachine::new(SessionLimits::STANDARD) };
        let revision = revision.max(Revision::FIRST);
        state.keyspace.restart_history(revision);
        Self(state)
    }

    /// Starts a state like [`StateBuilder::new`] that has `sessions`, and is at their
    /// `cluster_time` instead of 0.
    pub(crate) fn with_sessions(
        revision: Revision,
        sessions: Sessions,
        cluster_time: ClusterTime,
    ) -> Self {
        Self(StateMachine { sessions, cluster_time, ..Self::new(revision).0 })
    }

    /// Adds a lease with a TTL of `ttl_ms` milliseconds.
    ///
    /// # Errors
    /// Fails if the TTL is out of range, or the id is 0 or in use.
    pub fn add_lease(&mut self, id: LeaseId, ttl_ms: u64) -> Result<(), BuildError> {
        self.add_lease_for(0, id, ttl_ms)
    }

    /// Adds a lease that a node has made for the key with `key_hash`, unless that is 0.
    pub(crate) fn add_lease_for(
        &mut self,
        key_hash: u64,
        id: LeaseId,
        ttl_ms: u64,
    ) -> Result<(), BuildError> {
        let leases = &mut self.0.leases;
        if !(MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&ttl_ms) {
            return Err(BuildError::Ttl(ttl_ms));
        }
        if id == LeaseId::NONE || leases.contains(id) {
            return Err(BuildError::Contradiction("its id is 0 or is used twice"));
        }
        let lease = NewLease { id, ttl_ms, payer: Payer::default(), key_hash };
        leases.grant(lease, LogIndex::ZERO, self.0.cluster_time);
        Ok(())
    }

    /// Adds a key with its value and metadata.
    ///
    /// # Errors
    /// Fails if the pair is too large, is out of order, has impossible metadata or has an unknown
    /// lease.
    pub fn add_pair(&mut self, pair: &KeyValue) -> Result<(), BuildError> {
        let pair = Pair::of(pair);
        let Pair { key, value, create_revision, mod_revision, version, lease, .. } = pair;
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(BuildError::KeySize(key.len()));
        }
        if value.len() > MAX_VALUE_BYTES {
            return Err(BuildError::ValueSize(value.len()));
        }
        if version == 0
            || ![Revision::FIRST, create_revision, mod_revision, self.0.revision()].is_sorted()
        {
            return Err(BuildError::Contradiction("its version or its revisions are impossible"));
        }
        if lease != LeaseId::NONE && !self.0.leases.contains(lease) {
            return Err(BuildError::LeaseNotFound(lease));
        }
        if !self.0.keyspace.store.push(pair) {
            return Err(BuildError::Contradiction("the keys are not in ascending order"));
        }
        self.0.leases.attach(lease, key);
        Ok(())
    }

    /// Returns the finished state. Its limit on leases is at least twice the number of added
    /// leases, so that clients can still create new leases.
    #[must_use]
    pub fn finish(mut self) -> StateMachine {
        self.0.leases.limit = DEFAULT_MAX_LEASES.max(2 * self.0.leases.count_granted());
        self.0
    }
}
