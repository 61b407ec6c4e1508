//! The quota: how stored data is measured, and which writes it rejects.
//!
//! **Live** data is the current keys, values and leases. It may grow up to the quota, and the
//! history gets what is left. The quota is replicated state, so every node rejects the same writes.
//! A write that does not grow the live data is never rejected, even if the quota has been lowered
//! below that data.

use std::collections::BTreeSet;

use kvstore_protocol::client::{StorageLimits, StoreError, StoreResult, quota};
use kvstore_wire::USUAL_FRAME_BYTES;

use super::StateMachine;
use super::store::Pair;
use super::txn::{Plan, Step};

/// The bytes that a lease counts towards the quota, for its record, its deadline, and the counters
/// of its payer's shares.
pub(super) const LEASE_BYTES: u64 = 192;
/// The history may always use the quota divided by this number. Without any history, a full store
/// would end its watches.
const MIN_HISTORY_DIVISOR: u64 = 32;
/// The store counts as full only if the free space is below the quota divided by this number.
const FULL_DIVISOR: u64 = 8;

impl StateMachine {
    /// Returns the limits that a leader last set.
    pub fn storage_limits(&self) -> StorageLimits {
        self.storage_limits
    }

    /// Returns the cluster's limit on live data in bytes, or `u64::MAX` until a leader has set one.
    pub fn quota_bytes(&self) -> u64 {
        self.storage_limits.quota_bytes
    }

    /// Returns the size in bytes up to which writes may grow the live data now. It is the quota, or
    /// less while a majority is only possible with a voter that cannot hold that much.
    pub fn max_live_bytes(&self) -> u64 {
        self.quota_bytes().min(self.storage_limits.live_bytes)
    }

    /// Returns what the current keys, values and leases count towards the quota, in bytes. It is
    /// close to the memory that they use.
    pub fn live_bytes(&self) -> u64 {
        let pairs = self.keyspace.store.stored_bytes();
        pairs + LEASE_BYTES * self.leases.len() as u64 + self.leases.attached_bytes()
    }

    /// Returns the part of [`StateMachine::live_bytes`] that the keys and values count.
    pub fn key_bytes(&self) -> u64 {
        self.keyspace.store.stored_bytes()
    }

    /// Returns the live data plus the history, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.live_bytes() + self.changes().bytes()
    }

    /// Returns whether the quota has no space for the largest usual write. Smaller writes may still
    /// fit.
    pub fn is_full(&self) -> bool {
        self.free_bytes() < (USUAL_FRAME_BYTES as u64).min(self.max_live_bytes() / FULL_DIVISOR)
    }

    fn free_bytes(&self) -> u64 {
        self.max_live_bytes().saturating_sub(self.live_bytes())
    }

    /// Returns the size to which the quota and the nodes' free space limit the history, in bytes.
    pub(super) fn history_capacity_bytes(&self) -> u64 {
        // Use the quota, not `max_live_bytes`. The latter can fall while a large voter restarts,
        // which would drop history.
        let left_bytes = self.quota_bytes().saturating_sub(self.live_bytes());
        left_bytes
            .max(self.quota_bytes() / MIN_HISTORY_DIVISOR)
            .min(self.storage_limits.history_bytes)
    }

    /// Returns the number of granted leases that fit in half of the quota. With more leases, even deleting
    /// every key might not make space for writes.
    pub(super) fn max_leases_in_quota(&self) -> u64 {
        self.quota_bytes() / 2 / LEASE_BYTES
    }

    /// Rejects `plan` if it grows the live data, and the result exceeds its limit.
    pub(super) fn check_quota(&self, plan: &Plan) -> StoreResult {
        let added = plan.steps.iter().map(|step| match step {
            Step::Put { key, value, lease } => quota::pair_bytes(key, value, *lease),
            Step::GrantLease(_) => LEASE_BYTES,
            _ => 0,
        });
        let mut missing_bytes = added.sum::<u64>().saturating_sub(self.free_bytes());
        if missing_bytes == 0 {
            return Ok(());
        }
        // Check whether the plan frees enough by replacing or deleting keys. The search stops once
        // it has found enough, so its cost depends on the puts and not on the size of a delete.
        let kept_leases = BTreeSet::from_iter(plan.steps.iter().filter_map(|step| match step {
            Step::Put { lease, .. } => Some(*lease),
            _ => None,
        }));
        let mut suffices = |freed: Pair<'_>| {
            let ends_lease = self.leases.is_key_lease(freed.lease)
                && self.leases.key_count(freed.lease) == 1
                && !kept_leases.contains(&freed.lease);
            let lease_bytes = if ends_lease { LEASE_BYTES } else { 0 };
            let pair_bytes = quota::pair_bytes(freed.key, freed.value, freed.lease);
            missing_bytes = missing_bytes.saturating_sub(pair_bytes + lease_bytes);
            missing_bytes == 0
        };
        let store = &self.keyspace.store;
        let fits = plan.steps.iter().any(|step| match step {
            Step::Put { key, .. } => store.pair(key).is_some_and(&mut suffices),
            Step::DeleteAll(span) => store.within(span).any(&mut suffices),
            _ => false,
        });
        if fits {
            Ok(())
        } else {
            Err(StoreError::QuotaExceeded { quota_bytes: self.max_live_bytes() })
        }
    }
}
