//! Decides when to renew the leases that a dispatcher keeps alive, without any I/O.
//!
//! A lease is identified by a call id, which is also the id of each call that renews only that
//! lease. Leases that are due together share a call with a new id. Each lease is in one call at a
//! time.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    LeaseBatch, LeaseGroup, RenewalResult, RequestBody, ResponseBody, StoreError,
};
use litemap::LiteMap;

use super::call_id::CallId;
use super::error::{Error, Result};

/// A lease is renewed this many times per TTL, so that one renewal can fail or be late without
/// harm.
pub const RENEWALS_PER_TTL: u32 = 3;
/// A lease's local deadline is moved earlier by the TTL divided by this number, in case the local
/// clock runs slower than the leader's.
const CLOCK_MARGIN_DIVISOR: u32 = 20;
/// The minimum time between two renewals of one lease, so that an immediate error causes no busy
/// loop.
pub const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of renewal requests that a client has in progress. Further renewals wait, and
/// then share a batch. A node reads only a limited number of requests ahead on one connection, so
/// this leaves capacity for other calls. It also limits the number of calls that retry during an
/// outage.
pub const MAX_RENEWAL_REQUESTS: usize = 256;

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

impl LeaseStatus {
    /// Returns the error of the latest renewal, unless it is transient.
    pub(crate) fn rejection(&self) -> Option<Error> {
        self.error.clone().filter(|error| !error.is_transient())
    }
}

#[derive(Debug)]
struct KeptLease {
    id: LeaseId,
    ttl: Duration,
    next_renewal: Instant,
    /// Whether the lease must be renewed in a request of its own, because the node skipped it in a
    /// batch since its last successful renewal.
    renews_alone: bool,
    status: LeaseStatus,
}

/// The leases that a dispatcher keeps alive.
///
/// Invariant: a lease that is not stopped is in either `due` or `renewing`. A stopped lease is
/// never in `due`, but may still be part of a batch in `renewing`.
#[derive(Debug, Default)]
pub struct Leases {
    all: BTreeMap<CallId, KeptLease>,
    due: BTreeSet<(Instant, CallId)>,
    /// The calls in progress, each with its leases.
    renewing: LiteMap<CallId, Vec<CallId>>,
    /// The leases whose status has changed.
    updated: BTreeSet<CallId>,
}

impl Leases {
    /// Starts renewing a lease whose grant was first sent at `sent`.
    pub(super) fn insert(&mut self, call: CallId, id: LeaseId, ttl: Duration, sent: Instant) {
        let status = LeaseStatus { deadline: deadline(sent, ttl), is_stopped: false, error: None };
        let next_renewal = sent + ttl / RENEWALS_PER_TTL;
        self.all.insert(call, KeptLease { id, ttl, next_renewal, renews_alone: false, status });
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

    /// Returns a lease whose status has changed.
    pub fn next_updated(&mut self) -> Option<CallId> {
        self.updated.pop_first()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn is_renewal(&self, call: CallId) -> bool {
        self.renewing.contains_key(&call)
    }

    pub(super) fn is_renewing(&self) -> bool {
        !self.renewing.is_empty()
    }

    /// Returns when [`next_call`](Self::next_call) will next have a lease to renew. The end of a
    /// renewal can make that time earlier.
    pub(super) fn next_due(&self) -> Instant {
        match self.due.first() {
            Some(&(at, _)) if self.renewing.len() < MAX_RENEWAL_REQUESTS => at,
            _ => Instant::MAX,
        }
    }

    /// Returns the id and the request of a call that renews leases which are due, and the longest
    /// of their TTLs. `new_id` provides the id for a batch.
    pub(super) fn next_call(
        &mut self,
        now: Instant,
        new_id: impl FnOnce() -> CallId,
    ) -> Option<(CallId, RequestBody, Duration)> {
        if now < self.next_due() {
            return None;
        }
        let (_, first) = self.due.pop_first()?;
        let mut leases = vec![first];
        while leases.len() < LeaseBatch::MAX_LEASES
            && let Some(&(at, next)) = self.due.first()
            && at <= now
            && !(self.all[&first].renews_alone || self.all[&next].renews_alone)
        {
            self.due.pop_first();
            leases.push(next);
        }
        let kept = || leases.iter().map(|lease| &self.all[lease]);
        let ttl = kept().map(|lease| lease.ttl).max()?;
        let (call, body) = if leases.len() == 1 {
            (first, RequestBody::RenewLease { id: self.all[&first].id })
        } else {
            let group = LeaseGroup { proof: None, ids: kept().map(|lease| lease.id).collect() };
            (new_id(), RequestBody::RenewLeases(LeaseBatch { groups: vec![group] }))
        };
        self.renewing.insert(call, leases);
        Some((call, body, ttl))
    }

    /// Records the result of a call with renewals that began at `began`.
    pub(super) fn on_finished(
        &mut self,
        call: CallId,
        began: Instant,
        result: Result<ResponseBody>,
    ) {
        let leases = self.renewing.remove(&call).expect("the call renews leases");
        let results = renewal_results(result, leases.len());
        for (at, lease) in leases.into_iter().enumerate() {
            // Skip a lease that was stopped or removed while its batch was in flight.
            if self.all.get(&lease).is_some_and(|lease| !lease.status.is_stopped) {
                self.on_result(lease, began, results.as_ref().map(|results| results[at]));
            }
        }
    }

    fn on_result(&mut self, call: CallId, began: Instant, result: Result<RenewalResult, &Error>) {
        let lease = self.all.get_mut(&call).expect("the lease is kept");
        let interval = match result {
            Ok(RenewalResult::Renewed { ttl_ms }) => {
                let ttl = Duration::from_millis(ttl_ms);
                lease.status.deadline = deadline(began, ttl);
                lease.status.error = None;
                lease.renews_alone = false;
                ttl / RENEWALS_PER_TTL
            }
            Ok(RenewalResult::NotFound) => return self.stop(call),
            Ok(RenewalResult::Skipped) => {
                lease.renews_alone = true;
                Duration::ZERO
            }
            Err(error) => {
                lease.status.error = Some(error.clone());
                if matches!(error, Error::ClusterReplaced { .. }) {
                    return self.stop(call);
                }
                Duration::ZERO
            }
        };
        lease.next_renewal = began + interval.max(MIN_RENEWAL_INTERVAL);
        self.due.insert((lease.next_renewal, call));
        self.updated.insert(call);
    }
}

/// Returns the result for each lease of a call that has renewed `count` leases: one with
/// [`RequestBody::RenewLease`], or several with [`RequestBody::RenewLeases`].
///
/// # Errors
/// Returns the call's error if that applies to all its leases.
pub fn renewal_results(result: Result<ResponseBody>, count: usize) -> Result<Vec<RenewalResult>> {
    match result {
        Ok(ResponseBody::LeaseRenewed { ttl_ms }) => Ok(vec![RenewalResult::Renewed { ttl_ms }]),
        Ok(ResponseBody::LeasesRenewed(results)) => Ok(results),
        Ok(_) => Err(Error::unexpected_result()),
        Err(Error::Store(StoreError::LeaseNotFound(_))) => Ok(vec![RenewalResult::NotFound; count]),
        Err(error) => Err(error),
    }
}

/// Returns a lease's deadline after a grant or renewal that was first sent at `sent`. Counting from
/// the response would be unsafe, because the cluster starts counting at some point between the
/// request and the response.
fn deadline(sent: Instant, ttl: Duration) -> Instant {
    sent + (ttl - ttl / CLOCK_MARGIN_DIVISOR)
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::ClusterId;

    use super::*;

    const CALL: CallId = CallId(1);
    const BATCH: CallId = CallId(u64::MAX);
    const LEASE: LeaseId = LeaseId(7);
    const TTL: Duration = Duration::from_secs(3);
    const RENEWED: ResponseBody = ResponseBody::LeaseRenewed { ttl_ms: 3_000 };

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    /// Returns the id of the next call, and the number of its leases.
    fn next_call(leases: &mut Leases, millis: u64) -> Option<(CallId, usize)> {
        leases.next_call(at(millis), || BATCH).map(|(call, body, _)| match body {
            RequestBody::RenewLease { id: LEASE } => (call, 1),
            RequestBody::RenewLeases(batch) => (call, batch.ids().count()),
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn only_a_successful_renewal_moves_the_deadline_and_a_missing_lease_stops_renewals() {
        let mut leases = Leases::default();
        leases.insert(CALL, LEASE, TTL, at(0));
        assert_eq!(
            (next_call(&mut leases, 999), next_call(&mut leases, 1_000)),
            (None, Some((CALL, 1)))
        );
        assert!(leases.is_renewing() && leases.is_renewal(CALL));
        leases.on_finished(CALL, at(1_000), Err(Error::NoLeader));
        assert_eq!(leases.next_updated(), Some(CALL));
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(2_850), at(1_050)));
        next_call(&mut leases, 1_050).unwrap();
        leases.on_finished(CALL, at(1_050), Ok(RENEWED));
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(3_900), at(2_050)));
        next_call(&mut leases, 2_050).unwrap();
        leases.on_finished(CALL, at(2_050), Err(Error::Store(StoreError::LeaseNotFound(LEASE))));
        assert!(leases.status(CALL).is_stopped && !leases.is_renewing());
        assert_eq!((leases.status(CALL).deadline, leases.next_due()), (at(3_900), Instant::MAX));
    }

    #[test]
    fn replaced_cluster_stops_renewals() {
        let mut leases = Leases::default();
        leases.insert(CALL, LEASE, TTL, at(0));
        next_call(&mut leases, 1_000).unwrap();
        let replaced =
            Error::ClusterReplaced { old: ClusterId(1), new: ClusterId(2), address: String::new() };
        leases.on_finished(CALL, at(1_000), Err(replaced));
        assert_eq!((leases.status(CALL).is_stopped, leases.next_due()), (true, Instant::MAX));
    }

    #[test]
    fn renewals_beyond_the_limit_wait_for_an_earlier_one_and_then_share_a_batch() {
        let mut leases = Leases::default();
        (0..1_000).for_each(|number| leases.insert(CallId(number), LEASE, TTL, at(number)));
        let started = (1_000..2_000).filter_map(|millis| next_call(&mut leases, millis));
        assert_eq!(started.count(), MAX_RENEWAL_REQUESTS);
        assert_eq!(leases.next_due(), Instant::MAX);
        leases.on_finished(CallId(0), at(1_000), Ok(RENEWED));
        assert_eq!(next_call(&mut leases, 1_999), Some((BATCH, 1_000 - MAX_RENEWAL_REQUESTS)));
    }

    #[test]
    fn each_lease_of_a_batch_gets_its_result_and_a_skipped_one_is_renewed_alone() {
        use RenewalResult::{NotFound, Renewed, Skipped};
        let mut leases = Leases::default();
        (0..5).for_each(|number| leases.insert(CallId(number), LEASE, TTL, at(0)));
        assert_eq!(next_call(&mut leases, 1_000), Some((BATCH, 5)));
        leases.remove(CallId(0));
        let results = vec![Skipped, Renewed { ttl_ms: 3_000 }, NotFound, Skipped, Skipped];
        leases.on_finished(BATCH, at(1_000), Ok(ResponseBody::LeasesRenewed(results)));
        let deadlines = [1, 3].map(|number| leases.status(CallId(number)).deadline);
        assert_eq!(deadlines, [at(3_850), at(2_850)]);
        assert!(leases.status(CallId(2)).is_stopped);
        let calls: Vec<_> = std::iter::from_fn(|| next_call(&mut leases, 1_050)).collect();
        assert_eq!(calls, [(CallId(3), 1), (CallId(4), 1)]);
    }
}
