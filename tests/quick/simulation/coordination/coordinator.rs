//! One client's calls in flight, its watches, and a lease that it renews by hand.

use std::collections::BTreeMap;

use kvstore::client::Error;
use kvstore::client::unstable::dispatcher::{CallId, Completion, LinkId};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Op, Operation, Outcome, RequestBody, ResponseBody, StoreError};

use super::{Counter, Counts, Guarantees, Locker, Model, Registrar, Requests, Watcher};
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
    pub(crate) registrar: Registrar,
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
        (model, guarantees): (&Model, &mut Guarantees),
        counts: &mut Counts,
    ) {
        if let (Asked::Write(operation), Ok(reply)) = (asked, result)
            && let ResponseBody::Written { outcome, .. } = &reply.value
        {
            for (key, ttl_ms) in started_ttls(operation, outcome) {
                let lease = model.lease_at(key, reply.revision).expect("the write has put the key");
                guarantees.on_promise(lease, began, Duration::from_millis(ttl_ms));
                counts.count(Counter::KeysWithTtls);
            }
        }
        match (asked, result.as_ref().map(|completion| &completion.value)) {
            (Asked::Write(operation), Ok(ResponseBody::Written { outcome, .. })) => match outcome {
                Outcome::LeaseGranted { id, ttl_ms } => {
                    guarantees.on_promise(*id, began, Duration::from_millis(*ttl_ms));
                    if !self.locker.awaits(operation) && !self.registrar.awaits(operation) {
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

/// Returns the keys that `operation` has given a TTL, each with that TTL in milliseconds.
fn started_ttls<'a>(operation: &'a Operation, outcome: &Outcome) -> Vec<(&'a [u8], u64)> {
    match (operation, outcome) {
        (Operation::SetTtl { key, ttl_ms: Some(ttl_ms) }, Outcome::Done) => vec![(key, *ttl_ms)],
        (Operation::Txn(txn), Outcome::Txn(result)) => {
            let ttls = txn.branch(result.succeeded).iter().filter_map(|op| match op {
                Op::Put(put) => Some((&put.key[..], put.ttl_ms?)),
                _ => None,
            });
            ttls.collect()
        }
        _ => Vec::new(),
    }
}
