//! The lease deadlines that are kept only in the leader's memory, and not in the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterTime, LeaseId};
use kvstore_store::LeaseRecord;

/// The deadlines of the leases whose renewal this leader has applied in its current term.
///
/// Invariants:
/// - `by_lease` has exactly the leases that the applied state marks as having their deadline on the
///   leader. It is empty if this node's cluster clock is stopped.
/// - `unexpired` has the leases of `by_lease` for which no expiry has been proposed, or whose
///   proposed expiry a later renewal has cancelled.
/// - A deadline never moves back.
#[derive(Default)]
pub(crate) struct LocalDeadlines {
    by_lease: BTreeMap<LeaseId, ClusterTime>,
    unexpired: BTreeSet<(ClusterTime, LeaseId)>,
}

impl LocalDeadlines {
    pub(crate) fn len(&self) -> usize {
        self.by_lease.len()
    }

    /// Returns the deadline of the lease `id`, which is the last cluster time at which it cannot
    /// expire. Returns `None` if this leader does not keep that lease's deadline.
    pub(crate) fn get(&self, id: LeaseId) -> Option<ClusterTime> {
        self.by_lease.get(&id).copied()
    }

    /// Returns whether the lease `id` can be renewed without a log entry.
    pub(super) fn is_renewable(&self, id: LeaseId) -> bool {
        self.get(id).is_some_and(|deadline| self.unexpired.contains(&(deadline, id)))
    }

    /// Returns whether `lease` lives for its whole TTL after `time`, and its expiry has not been
    /// proposed.
    pub(super) fn has_ttl_after(&self, lease: &LeaseRecord, time: ClusterTime) -> bool {
        self.is_renewable(lease.id) && self.get(lease.id) >= Some(ttl_after(lease, time))
    }

    /// Returns the earliest deadline for which no expiry has been proposed.
    pub(super) fn earliest(&self) -> Option<ClusterTime> {
        self.unexpired.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the leases whose deadline is before `time`, unless their expiry has been proposed.
    pub(super) fn expired(&self, time: ClusterTime) -> impl Iterator<Item = LeaseId> {
        self.unexpired.iter().take_while(move |(deadline, _)| *deadline < time).map(|(_, id)| *id)
    }

    /// Lets `lease` live for at least its TTL after `time`. The lease must either be renewable
    /// without a log entry, or just have been renewed by an entry, which cancels any expiry that is
    /// in the log.
    pub(crate) fn extend(&mut self, lease: &LeaseRecord, time: ClusterTime) {
        let deadline = self.by_lease.entry(lease.id).or_insert(time);
        self.unexpired.remove(&(*deadline, lease.id));
        *deadline = ttl_after(lease, time).max(*deadline);
        self.unexpired.insert((*deadline, lease.id));
    }

    /// Records that the expiry of the lease `id` has been proposed. Further renewals then need a
    /// log entry, which orders them after that expiry.
    pub(super) fn on_expiry_proposed(&mut self, id: LeaseId) {
        if let Some(deadline) = self.get(id) {
            self.unexpired.remove(&(deadline, id));
        }
    }

    /// Forgets a lease that has been revoked or has expired.
    pub(crate) fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.by_lease.remove(&id) {
            self.unexpired.remove(&(deadline, id));
        }
    }
}

fn ttl_after(lease: &LeaseRecord, time: ClusterTime) -> ClusterTime {
    time.plus(Duration::from_millis(lease.ttl_ms))
}
