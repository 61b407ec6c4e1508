//! One client's calls in flight, its watches, its lease and its position in the lock's queue.
//!
//! The library's lock blocks its thread, so this file has its own version of the recipe, with the same key
//! layout. It polls instead of watching its predecessor.

use std::collections::BTreeMap;

use kvstore::client::Error;
use kvstore::client::session::{CallId, Completion, LinkId};
use kvstore::time::{Duration, Instant};
use kvstore::types::{LeaseId, Revision};
use kvstore::wire::client::{
    Compare, KeyRange, OpResult, Operation, Outcome, Put, Range, Relation, RequestBody, ResponseBody,
    SortTarget, StoreError, Txn, TxnResult,
};

use super::{Counter, Counts, Guarantees, Model, Requests, Watcher};
use crate::operations::Asked;

const LOCK_PREFIX: &str = "lock/";

/// A client's part in the coordination workload. It is lost when the client restarts.
#[derive(Default)]
pub(crate) struct Coordinator {
    /// The operation number of each call in flight, and the fastest clock's time when it began.
    pub(crate) calls: BTreeMap<CallId, (usize, Instant)>,
    pub(crate) watchers: Vec<Watcher>,
    /// The link and request id of each watch stream whose credit is withheld.
    pub(crate) slow_streams: Vec<(LinkId, u64)>,
    lease: Option<LeaseId>,
    /// Whether `lease` has acquired the lock.
    has_lock: bool,
}

impl Coordinator {
    /// Draws the next request, or returns `None` after abandoning the lease.
    pub(crate) fn draw(
        &mut self,
        requests: &mut Requests,
        model: &Model,
        guarantees: &mut Guarantees,
    ) -> Option<Asked> {
        let (kind, lease) = (requests.rng.weighted(&[20, 8, 6, 2, 1]), self.lease);
        Some(match (kind, lease) {
            (1, None) => Asked::Write(requests.grant()),
            (1, Some(id)) => Asked::Other(RequestBody::RenewLease { id }),
            (2, Some(id)) if !self.has_lock => Asked::Write(Operation::Txn(lock_attempt(id))),
            (3, Some(id)) => {
                self.forget_lease();
                guarantees.on_released(id);
                Asked::Write(Operation::RevokeLease { id })
            }
            // An abandoned lock counts as held for as long as its lease is valid.
            (4, Some(_)) => {
                self.forget_lease();
                return None;
            }
            _ => requests.draw(model),
        })
    }

    /// Handles the result of a call that began at `began` on the fastest clock and ended at world time `now`.
    pub(crate) fn on_result(
        &mut self,
        (began, now): (Instant, Instant),
        asked: &Asked,
        result: &Result<Completion, Error>,
        guarantees: &mut Guarantees,
        counts: &mut Counts,
    ) {
        match (asked, result.as_ref().map(|completion| &completion.value)) {
            (Asked::Write(operation), Ok(ResponseBody::Written { outcome, .. })) => match outcome {
                Outcome::LeaseGranted { id, ttl_ms } => {
                    guarantees.on_promise(*id, began + Duration::from_millis(*ttl_ms));
                    self.lease.get_or_insert(*id);
                }
                Outcome::Txn(result) => {
                    counts.count(if result.succeeded {
                        Counter::ThenBranches
                    } else {
                        Counter::ElseBranches
                    });
                    let is_attempt = |id: &LeaseId| *operation == Operation::Txn(lock_attempt(*id));
                    if let Some(id) = self.lease.filter(is_attempt) {
                        self.on_lock_attempt(now, id, result, guarantees, counts);
                    }
                }
                Outcome::Done if matches!(operation, Operation::RevokeLease { .. }) => {
                    counts.count(Counter::RevokedLeases);
                }
                _ => {}
            },
            (Asked::Other(RequestBody::RenewLease { id }), Ok(ResponseBody::LeaseRenewed { ttl_ms })) => {
                guarantees.on_promise(*id, began + Duration::from_millis(*ttl_ms));
                counts.count(Counter::Renewals);
            }
            (Asked::Other(RequestBody::Read { .. }), Ok(_)) => counts.count(Counter::ReadOnlyTransactions),
            (Asked::Other(RequestBody::Range { range, .. }), Ok(_)) if range.revision.0 > 0 => {
                counts.count(Counter::PastRanges);
            }
            (_, Err(Error::Store(StoreError::Compacted { .. }))) => counts.count(Counter::CompactedRanges),
            (_, Err(Error::Store(StoreError::LeaseNotFound(id)))) if self.lease == Some(*id) => {
                self.forget_lease();
            }
            _ => {}
        }
    }

    fn on_lock_attempt(
        &mut self,
        now: Instant,
        lease: LeaseId,
        result: &TxnResult,
        guarantees: &mut Guarantees,
        counts: &mut Counts,
    ) {
        let Some(OpResult::Range(queue)) = result.results.last() else {
            unreachable!("the result matches the model");
        };
        let first = &queue.pairs[0];
        if first.lease != lease {
            counts.count(Counter::LockWaits);
        } else if !self.has_lock && guarantees.is_valid(now, lease) {
            self.has_lock = true;
            guarantees.on_acquired(now, lease, first.create_revision);
            counts.count(Counter::LocksAcquired);
        }
    }

    fn forget_lease(&mut self) {
        (self.lease, self.has_lock) = (None, false);
    }
}

/// Returns a transaction that joins the lock's queue if necessary, and reads the first key in it.
fn lock_attempt(lease: LeaseId) -> Txn {
    let key = format!("{LOCK_PREFIX}{:x}", lease.0);
    let first = Range { sort: SortTarget::Create, limit: 1, ..Range::new(KeyRange::prefix(LOCK_PREFIX)) };
    Txn::default()
        .when(Compare::create(key.clone(), Relation::Equal, Revision(0)))
        .then(Put::new(key, "").with_lease(lease))
        .then(first.clone())
        .otherwise(first)
}
