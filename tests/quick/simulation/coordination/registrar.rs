//! One client's registrations of a key that all clients register, with the library's transactions.

use kvstore::client::Error;
use kvstore::client::unstable::dispatcher::{CallId, Claim, Completion, Dispatcher, Registrant};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{Operation, Outcome, ResponseBody, StoreError};

use super::{Counter, Counts, Model, Requests};
use crate::checker::violated;

const KEY: &str = "registry";

/// A client's registrations, one at a time. Where the library watches the key, this repeats its claim.
#[derive(Debug, Default)]
pub(crate) struct Registrar {
    registrant: Option<Registrant>,
    /// The number of leases so far, which makes their ids differ.
    grants: u16,
    lease: Option<(LeaseId, CallId)>,
    /// The write that is in flight.
    write: Option<Operation>,
}

impl Registrar {
    pub(crate) fn is_idle(&self) -> bool {
        self.registrant.is_none() && self.write.is_none()
    }

    pub(crate) fn awaits(&self, operation: &Operation) -> bool {
        self.write.as_ref() == Some(operation)
    }

    /// Sometimes begins a registration, claims its key, or closes it. Returns the write to send.
    pub(crate) fn draw(
        &mut self,
        dispatcher: &mut Dispatcher,
        requests: &mut Requests,
        is_calm: bool,
    ) -> Option<Operation> {
        if self.write.is_some() {
            return None;
        }
        if is_calm || requests.rng.chance(30_000) {
            self.registrant = None;
            let lease = self.forget_lease(dispatcher)?;
            return Some(Operation::revoke_lease(lease));
        }
        if !requests.rng.chance(250_000) {
            return None;
        }
        let registrant = self.registrant.get_or_insert_with(|| {
            let born = requests.number();
            Registrant::new(KEY.into(), born.to_string().into(), born)
        });
        self.write = Some(if let Some((lease, _)) = self.lease {
            Operation::Txn(registrant.claim(lease))
        } else {
            self.grants += 1;
            Operation::grant_lease(
                registrant.lease_id(self.grants),
                requests.rng.between(500, 2_500),
            )
        });
        self.write.clone()
    }

    /// Handles the result of the awaited write, which began at `began`.
    pub(crate) fn on_written(
        &mut self,
        dispatcher: &mut Dispatcher,
        began: Instant,
        result: &Result<Completion, Error>,
        (model, counts): (&Model, &mut Counts),
    ) {
        self.write = None;
        match result {
            Ok(Completion { value: ResponseBody::Written { outcome, .. }, revision, .. }) => {
                match outcome {
                    &Outcome::LeaseGranted { id, ttl_ms } => {
                        self.lease = Some((
                            id,
                            dispatcher.keep_lease(id, Duration::from_millis(ttl_ms), began),
                        ));
                    }
                    Outcome::Txn(result) => {
                        let (own, _) = self.lease.expect("a claim has a lease");
                        let owner = |revision| model.lease_at(KEY.as_bytes(), revision);
                        let (claim, after) = (Claim::of(result, own), owner(*revision));
                        let before = owner(Revision(revision.0 - u64::from(result.changed_key())));
                        // A lease's id rises with the start of its registration.
                        let expected =
                            if before <= Some(own) { Claim::Held } else { Claim::Superseded };
                        if claim != expected || after != before.max(Some(own)) {
                            violated!(
                                "the newest registration has the key",
                                "{own} found {before:?}, left {after:?} and reports {claim:?}"
                            );
                        }
                        counts.count(if claim == Claim::Held {
                            Counter::Registrations
                        } else {
                            Counter::SupersededRegistrations
                        });
                    }
                    _ => {}
                }
            }
            Err(Error::Store(StoreError::LeaseNotFound(_))) => _ = self.forget_lease(dispatcher),
            _ => {}
        }
    }

    fn forget_lease(&mut self, dispatcher: &mut Dispatcher) -> Option<LeaseId> {
        let (lease, renewal) = self.lease.take()?;
        dispatcher.forget_lease(renewal);
        Some(lease)
    }
}
