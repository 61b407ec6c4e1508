//! One client's use of the library's lock, and of the lease that the library renews for it.

use kvstore::client::unstable::dispatcher::{
    CallId, Completion, Contender, Dispatcher, LockRequest, Standing,
};
use kvstore::client::{Bytes, Error, LockMode};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Operation, Outcome, ResponseBody, StoreError};

use super::{Counter, Counts, Guarantees, Requests};

/// A client's attempts to get the lock, one at a time. Each has its own lease.
#[derive(Debug, Default)]
pub(crate) struct Locker {
    /// The grant and the transaction that joins the queue, while they are in flight. As in the
    /// library, they are sent together.
    writes: Vec<Operation>,
    /// The result of that transaction, until the grant has finished too.
    joined: Option<Result<Completion, Error>>,
    /// Whether that transaction has been sent a second time.
    has_repeated: bool,
    lease: Option<KeptLease>,
    contender: Option<Contender>,
    /// The result of the contender's read, until the next `advance`.
    read: Option<Result<Completion, Error>>,
    has_acquired: bool,
    mode: LockMode,
}

#[derive(Clone, Copy, Debug)]
struct KeptLease {
    id: LeaseId,
    renewal: CallId,
    ttl: Duration,
}

impl Locker {
    pub(crate) fn is_idle(&self) -> bool {
        self.writes.is_empty() && self.lease.is_none()
    }

    pub(crate) fn awaits(&self, operation: &Operation) -> bool {
        self.writes.contains(operation)
    }

    /// Sometimes starts an attempt, or ends one by revoking or abandoning its lease. Returns the
    /// writes to send.
    pub(crate) fn draw(
        &mut self,
        dispatcher: &mut Dispatcher,
        requests: &mut Requests,
        is_calm: bool,
        guarantees: &mut Guarantees,
    ) -> Vec<Operation> {
        if self.is_idle() && !is_calm && requests.rng.chance(300_000) {
            let grant = requests.grant_with_id();
            let Operation::GrantLease { id, .. } = grant else { unreachable!() };
            self.mode = requests.lock_mode();
            self.writes = vec![grant, join(id, self.mode)];
            return self.writes.clone();
        }
        Vec::from_iter(self.draw_end(dispatcher, requests, is_calm, guarantees))
    }

    fn draw_end(
        &mut self,
        dispatcher: &mut Dispatcher,
        requests: &mut Requests,
        is_calm: bool,
        guarantees: &mut Guarantees,
    ) -> Option<Operation> {
        let ends = match self.contender.as_ref()?.standing() {
            Standing::Joining | Standing::Queued | Standing::AwaitingRenewal => {
                !is_calm && requests.rng.chance(10_000)
            }
            Standing::Holding => is_calm || requests.rng.chance(200_000),
            Standing::Lost(_) => true,
        };
        let id = ends.then(|| self.abandon(dispatcher))??;
        // An abandoned lock counts as held for as long as its lease is valid.
        (is_calm || requests.rng.chance(800_000)).then(|| {
            guarantees.on_released(id);
            Operation::revoke_lease(id)
        })
    }

    /// Handles the result of `write`, which is awaited and began at `began`. Returns the next write
    /// to send.
    pub(crate) fn on_written(
        &mut self,
        dispatcher: &mut Dispatcher,
        (write, began): (&Operation, Instant),
        result: &Result<Completion, Error>,
        counts: &mut Counts,
    ) -> Option<Operation> {
        self.writes.retain(|awaited| awaited != write);
        match (write, result.as_ref().map(|reply| &reply.value)) {
            (Operation::Txn(_), _) => self.joined = Some(result.clone()),
            (
                _,
                Ok(&ResponseBody::Written {
                    outcome: Outcome::LeaseGranted { id, ttl_ms }, ..
                }),
            ) => {
                let ttl = Duration::from_millis(ttl_ms);
                self.lease =
                    Some(KeptLease { id, renewal: dispatcher.keep_lease(id, ttl, began), ttl });
            }
            _ => _ = self.abandon(dispatcher),
        }
        let lease = self.lease?;
        match self.joined.take()? {
            Ok(reply) => {
                let reply = reply.map(|body| match body {
                    ResponseBody::Written { outcome: Outcome::Txn(result), .. } => Some(result),
                    _ => None,
                });
                let Some(result) = reply.value.clone() else {
                    self.abandon(dispatcher);
                    return None;
                };
                let kept = (lease.renewal, lease.ttl);
                let contender = request(lease.id, self.mode).into_contender(
                    dispatcher,
                    kept,
                    &reply.map(|_| result),
                );
                let contender = self.contender.insert(contender.expect("the lease is new"));
                if *contender.standing() == Standing::Queued {
                    counts.count(Counter::LockWaits);
                }
            }
            // The transaction has overtaken the grant.
            Err(Error::Store(StoreError::LeaseNotFound(_))) if !self.has_repeated => {
                self.has_repeated = true;
                self.writes.push(join(lease.id, self.mode));
            }
            Err(_) => _ = self.abandon(dispatcher),
        }
        self.writes.first().cloned()
    }

    /// Keeps `result` if `call` is the contender's read, and returns whether it is.
    pub(crate) fn on_read(&mut self, call: CallId, result: &Result<Completion, Error>) -> bool {
        let is_read = self.contender.as_ref().is_some_and(|contender| contender.read_id() == call);
        if is_read {
            self.read = Some(result.clone());
        }
        is_read
    }

    /// Advances the contender, and checks what the library claims. Returns whether the dispatcher
    /// may have new actions.
    pub(crate) fn advance(
        &mut self,
        dispatcher: &mut Dispatcher,
        now: Instant,
        guarantees: &mut Guarantees,
        counts: &mut Counts,
    ) -> bool {
        let (Some(contender), Some(lease)) = (&mut self.contender, self.lease) else {
            return false;
        };
        let has_acted = contender.follow(dispatcher, now, self.read.take());
        contender.advance(dispatcher, now);
        // The library promises 95% of the TTL from when it sent the last successful renewal.
        let deadline = dispatcher.leases.status(lease.renewal).deadline;
        let sent = Instant::ZERO + (deadline.since(Instant::ZERO) - (lease.ttl - lease.ttl / 20));
        guarantees.on_promise(lease.id, sent, lease.ttl);
        // A node's clock may jump or drift by more than the library's margin.
        if *contender.standing() == Standing::Holding
            && !self.has_acquired
            && guarantees.is_valid(now, lease.id)
        {
            self.has_acquired = true;
            if guarantees.on_acquired_as(self.mode, now, lease.id, contender.token()) {
                counts.count(Counter::SharedLocks);
            }
            counts.count(Counter::LocksAcquired);
        }
        has_acted
    }

    /// Stops the attempt and its renewals, and returns its lease.
    fn abandon(&mut self, dispatcher: &mut Dispatcher) -> Option<LeaseId> {
        let Self { contender, lease, .. } = std::mem::take(self);
        contender.inspect(|contender| contender.stop(dispatcher));
        dispatcher.forget_lease(lease?.renewal);
        Some(lease?.id)
    }
}

fn request(lease: LeaseId, mode: LockMode) -> LockRequest {
    LockRequest::new(Bytes::from("lock/"), lease, mode)
}

fn join(lease: LeaseId, mode: LockMode) -> Operation {
    Operation::Txn(request(lease, mode).txn(Bytes::new()))
}
