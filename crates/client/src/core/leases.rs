//! Decides when to renew the leases that a dispatcher keeps alive, without any I/O.
//!
//! Each renewal is an ordinary call. A lease makes one call at a time, and all of them have the
//! same id, which therefore also identifies the lease here.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{ResponseBody, StoreError};

use super::dispatcher::CallId;
use super::error::{Error, Result};

/// A lease is renewed this many times per TTL, so that one renewal can fail or be late without
/// harm.
const RENEWALS_PER_TTL: u32 = 3;
/// A lease's deadline is early by the TTL divided by this number, in case the local clock runs
/// slower than the leader's.
const CLOCK_MARGIN_DIVISOR: u32 = 20;
/// The minimum time between two renewals of one lease, so that an immediate error causes no busy
/// loop.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The most renewals in progress. A node reads at most 1,024 requests ahead on one connection, so
/// this leaves capacity for other calls. It also limits the number of calls that retry during an
/// outage.
const MAX_RENEWING: usize = 512;

/// The state of a lease that is kept alive.
#[derive(Debug)]
pub struct LeaseStatus {
    /// The time before which the lease cannot expire.
    pub deadline: Instant,
    /// Whether renewals have stopped, because the lease or its cluster is gone, or it is no longer
    /// wanted.
    pub is_stopped: bool,
    /// Why the latest renewal failed, if it did.
    pub error: Option<Error>,
}

#[derive(Debug)]
struct KeptLease {
    id: LeaseId,
    ttl: Duration,
    next_renewal: Instant,
    status: LeaseStatus,
}

/// The leases that a dispatcher keeps alive.
///
/// Invariant: a lease that is not stopped is in either `due` or `renewing`. A stopped lease is in
/// neither.
#[derive(Debug, Default)]
pub struct Leases {
    all: BTreeMap<CallId, KeptLease>,
    due: BTreeSet<(Instant, CallId)>,
    renewing: BTreeSet<CallId>,
    /// The leases whose status has changed.
    updated: BTreeSet<CallId>,
}

impl Leases {
    /// Starts renewing a lease whose grant was first sent at `sent`.
    pub(super) fn insert(&mut self, call: CallId, id: LeaseId, ttl: Duration, sent: Instant) {
        let status = LeaseStatus { deadline: deadline(sent, ttl), is_stopped: false, error: None };
        let next_renewal = sent + ttl / RENEWALS_PER_TTL;
        self.all.insert(call, KeptLease { id, ttl, next_renewal, status });
        self.due.insert((next_renewal, call));
    }

    /// Stops renewing a lease, and keeps its status.
    pub(super) fn stop(&mut self, call: CallId) {
        let lease = self.all.get_mut(&call).expect("the lease is kept");
        lease.status.is_stopped = true;
        self.due.remove(&(lease.next_renewal, call));
        self.renewing.remove(&call);
        self.updated.insert(call);
    }

    pub(super) fn remove(&mut self, call: CallId) {
        self.stop(call);
        self.updated.remove(&call);
        self.all.remove(&call);
    }

    /// Returns the deadline and the state of the renewals of a lease.
    #[must_use]
    pub fn status(&self, call: CallId) -> &LeaseStatus {
        &self.all[&call].status
    }

    pub(super) fn ttl(&self, call: CallId) -> Duration {
        self.all[&call].ttl
    }

    /// Returns a lease whose status has changed.
    pub fn next_updated(&mut self) -> Option<CallId> {
        self.updated.pop_first()
    }

    pub(super) fn is_renewal(&self, call: CallId) -> bool {
        self.renewing.contains(&call)
    }

    pub(super) fn is_renewing(&self) -> bool {
        !self.renewing.is_empty()
    }

    /// Returns when [`next_call`](Self::next_call) has a lease to return, unless a renewal ends
    /// first.
    pub(super) fn next_due(&self) -> Instant {
        match self.due.first() {
            Some(&(at, _)) if self.renewing.len() < MAX_RENEWING => at,
            _ => Instant::MAX,
        }
    }

    /// Returns a lease that must be renewed now, and the id for that call.
    pub(super) fn next_call(&mut self, now: Instant) -> Option<(CallId, LeaseId)> {
        if now < self.next_due() {
            return None;
        }
        let (_, call) = self.due.pop_first()?;
        self.renewing.insert(call);
        Some((call, self.all[&call].id))
    }

    /// Records the result of a renewal that began at `began`.
    pub(super) fn on_finished(
        &mut self,
        call: CallId,
        began: Instant,
        result: Result<ResponseBody>,
    ) {
        let lease = self.all.get_mut(&call).expect("the lease is kept");
        let interval = match result {
            Ok(ResponseBody::LeaseRenewed { ttl_ms }) => {
                let ttl = Duration::from_millis(ttl_ms);
                lease.status.deadline = deadline(began, ttl);
                lease.status.error = None;
                ttl / RENEWALS_PER_TTL
            }
            Ok(_) => unreachable!("the dispatcher accepts only responses that match the request"),
            Err(Error::Store(StoreError::LeaseNotFound(_))) => return self.stop(call),
            Err(error @ Error::ClusterReplaced { .. }) => {
                lease.status.error = Some(error);
                return self.stop(call);
            }
            Err(error) => {
                lease.status.error = Some(error);
                Duration::ZERO
            }
        };
        lease.next_renewal = began + interval.max(MIN_INTERVAL);
        self.due.insert((lease.next_renewal, call));
        self.renewing.remove(&call);
        self.updated.insert(call);
    }
}

/// Returns the deadline after a grant or renewal that was first sent at `sent`. Counting from the
/// response would be unsafe: the cluster starts counting at some point between the two.
fn deadline(sent: Instant, ttl: Duration) -> Instant {
    sent + (ttl - ttl / CLOCK_MARGIN_DIVISOR)
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::ClusterId;

    use super::*;

    const CALL: CallId = CallId(1);
    const LEASE: LeaseId = LeaseId(7);
    const TTL: Duration = Duration::from_secs(3);
    const RENEWED: ResponseBody = ResponseBody::LeaseRenewed { ttl_ms: 3_000 };

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn only_a_successful_renewal_moves_the_deadline_and_a_missing_lease_stops_renewals() {
        let mut leases = Leases::default();
        leases.insert(CALL, LEASE, TTL, at(0));
        assert_eq!(
            (leases.next_call(at(999)), leases.next_call(at(1_000))),
            (None, Some((CALL, LEASE)))
        );
        assert!(leases.is_renewing() && leases.is_renewal(CALL));
        leases.on_finished(CALL, at(1_000), Err(Error::NoLeader));
        assert_eq!(leases.next_updated(), Some(CALL));
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(2_850), at(1_050)));
        leases.next_call(at(1_050)).unwrap();
        leases.on_finished(CALL, at(1_050), Ok(RENEWED));
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(3_900), at(2_050)));
        leases.next_call(at(2_050)).unwrap();
        leases.on_finished(CALL, at(2_050), Err(Error::Store(StoreError::LeaseNotFound(LEASE))));
        assert!(leases.status(CALL).is_stopped && !leases.is_renewing());
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(3_900), Instant::MAX));
    }

    #[test]
    fn replaced_cluster_stops_renewals() {
        let mut leases = Leases::default();
        leases.insert(CALL, LEASE, TTL, at(0));
        leases.next_call(at(1_000)).unwrap();
        let replaced =
            Error::ClusterReplaced { old: ClusterId(1), new: ClusterId(2), address: String::new() };
        leases.on_finished(CALL, at(1_000), Err(replaced));
        assert_eq!((leases.status(CALL).is_stopped, leases.next_due()), (true, Instant::MAX));
    }

    #[test]
    fn renewals_beyond_the_limit_wait_for_earlier_ones() {
        let mut leases = Leases::default();
        (0..1_000).for_each(|number| leases.insert(CallId(number), LEASE, TTL, at(0)));
        assert_eq!(std::iter::from_fn(|| leases.next_call(at(1_000))).count(), MAX_RENEWING);
        assert_eq!(leases.next_due(), Instant::MAX);
        leases.on_finished(CallId(0), at(1_000), Ok(RENEWED));
        leases.remove(CallId(1));
        assert_eq!(std::iter::from_fn(|| leases.next_call(at(1_000))).count(), 2);
    }
}
