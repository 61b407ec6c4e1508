//! One client's calls in flight, its watches, and a lease that it renews by hand.

use std::collections::BTreeMap;

use kvstore::client::Error;
use kvstore::client::unstable::dispatcher::{CallId, Completion, LinkId};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Operation, Outcome, RequestBody, ResponseBody, StoreError};

use super::{Counter, Counts, Guarantees, Locker, Model, Requests, Watcher};
use crate::operations::Asked;

/// A client's part in the coordination workload. It is lost when the client restarts.
#[derive(Default)]
pub(crate) struct Coordinator {
    /// The operation number of each call in flight, and when it began.
    pub(crate) calls: BTreeMap<CallId, (usize, Instant)>,
    pub(crate) watchers: Vec<Watcher>,
    /// The link and request id of each watch stream whose credit is withheld.
    pub(crate) slow_streams: Vec<(LinkId, u64)>,
    lease: Option<LeaseId>,
    pub(crate) locker: Locker,
}

impl Coordinator {
    /// Draws the next request, or returns `None` after abandoning the lease.
    pub(crate) fn draw(&mut self, requests: &mut Requests, model: &Model) -> Option<Asked> {
        Some(match (requests.rng.weighted(&[24, 8, 2, 1]), self.lease) {
            (1, None) => Asked::Write(requests.grant()),
            (1, Some(id)) => Asked::Other(RequestBody::RenewLease { id }),
            (2, Some(_)) => Asked::Write(Operation::revoke_lease(self.lease.take()?)),
            (3, Some(_)) => {
                self.lease = None;
                return None;
            }
            _ => requests.draw(model),
        })
    }

    /// Handles the result of a call that began at `began`.
    pub(crate) fn on_result(
        &mut self,
        began: Instant,
        asked: &Asked,
        result: &Result<Completion, Error>,
        guarantees: &mut Guarantees,
        counts: &mut Counts,
    ) {
        match (asked, result.as_ref().map(|completion| &completion.value)) {
            (Asked::Write(operation), Ok(ResponseBody::Written { outcome, .. })) => match outcome {
                Outcome::LeaseGranted { id, ttl_ms } => {
                    guarantees.on_promise(*id, began, Duration::from_millis(*ttl_ms));
                    if !self.locker.awaits(operation) {
                        self.lease.get_or_insert(*id);
                    }
                }
                Outcome::Txn(result) => {
                    counts.count(if result.succeeded {
                        Counter::ThenBranches
                    } else {
                        Counter::ElseBranches
                    });
                }
                Outcome::Done if matches!(operation, Operation::ChangeUsers(_)) => {
                    counts.count(Counter::UserChanges)
                }
                Outcome::Done if matches!(operation, Operation::RevokeLease { .. }) => {
                    counts.count(Counter::RevokedLeases);
                }
                _ => {}
            },
            (
                Asked::Other(RequestBody::RenewLease { id }),
                Ok(ResponseBody::LeaseRenewed { ttl_ms }),
            ) => {
                guarantees.on_promise(*id, began, Duration::from_millis(*ttl_ms));
                counts.count(Counter::Renewals);
            }
            (Asked::Other(RequestBody::Read { .. }), Ok(_)) => {
                counts.count(Counter::ReadOnlyTransactions)
            }
            (Asked::Other(RequestBody::Range { range, .. }), Ok(_)) if range.revision.0 > 0 => {
                counts.count(Counter::PastRanges);
            }
            (_, Err(Error::Store(StoreError::Compacted { .. }))) => {
                counts.count(Counter::CompactedRanges)
            }
            (_, Err(Error::Store(StoreError::LeaseNotFound(id)))) if self.lease == Some(*id) => {
                self.lease = None;
            }
            _ => {}
        }
    }
}
