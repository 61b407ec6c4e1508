//! The caller's side of locks and elections. [`Contender`](crate::core::dispatcher::Contender)
//! implements the algorithm.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvstore_core::time;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{Compare, TxnResult};

use super::leases::{AsyncLease, rising_lease_id};
use super::{AsyncClient, Deadline, copy};
use crate::core::dispatcher::{CallId, LockLoss, LockMode, LockRequest, PAUSE_MAX, Standing};
use crate::core::{Error, Rejection, Reply, Result};
use crate::shared::State;

/// How much longer than joining the queue a waiter may take to leave it, so that an outage delays
/// its error only briefly.
const LEAVING_MARGIN: Duration = Duration::from_secs(1);

/// Locks and elections.
impl AsyncClient {
    /// Waits for the lock `name` until `deadline`. Waiters get the lock in the order in which they
    /// asked. If this process dies, the lock is released after about `ttl`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use kvstore_client::{AsyncClient, Deadline, Options, Put, Txn};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let lock = client.lock("report", Duration::from_secs(10), &Deadline::never()).await?;
    /// println!("holding the lock with fencing token {}", lock.token());
    /// let put = Put::new("latest-report", "done");
    /// let publish = Txn::default().when(lock.held_condition()).then(put);
    /// assert!(client.txn(publish).await?.value.succeeded, "the lock was lost");
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The contenders are the keys under `name/` that have a lease and no further slash. So `jobs`
    /// and `jobs/daily` are separate locks, but a service that registers as `jobs/1` blocks `jobs`.
    ///
    /// The call always makes one whole attempt, which can outlast `deadline`, so it gets a lock that
    /// is free. Once it is in the queue, it waits through outages, and joins again if its lease ends.
    ///
    /// # Errors
    /// [`Error::LockTimedOut`] if another contender is still ahead at `deadline`, and the error of
    /// the outage if the cluster cannot confirm that. [`Error::Cancelled`] if `deadline` is cancelled
    /// or the client is [closed](Self::close). Otherwise, the error of a write, whose outcome is never
    /// unknown. After any error, and if the future is dropped, the client leaves the queue.
    pub async fn lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        self.lock_with(name, LockMode::Exclusive, ttl, deadline).await
    }

    /// Waits for a lock that several callers can hold, and otherwise works like [`lock`](Self::lock).
    /// This needs cluster version 0.7.
    ///
    /// All modes share one queue. An exclusive contender waits for all earlier ones, and all later
    /// ones wait for it. Holders that share the lock have different [tokens](AsyncLock::token), so a
    /// resource can use those only to reject the holders from before an exclusive one.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for 0 slots, or if earlier contenders have another number of slots, or
    /// one side has slots and the other is shared. Otherwise the same as [`lock`](Self::lock).
    pub async fn lock_with(
        &self,
        name: impl AsRef<[u8]>,
        mode: LockMode,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        if mode == LockMode::Slots(0) {
            return Err(Rejection::Invalid.error("a lock needs at least 1 slot"));
        }
        self.acquire(prefix_of(name.as_ref())?, (mode, b""), ttl, deadline).await
    }

    /// Takes the lock `name` if it is free, and returns `None` if it is held. This is
    /// [`lock`](Self::lock) with a deadline that has passed.
    pub async fn try_lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Option<AsyncLock>> {
        match self.lock(name, ttl, &Deadline::after(Duration::ZERO)).await {
            Err(Error::LockTimedOut) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Waits to be elected leader of `name`. This is [`AsyncClient::lock`], except that it also
    /// publishes `value`, such as this process's address, to [observers](AsyncClient::observe).
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        let entry = (LockMode::Exclusive, value.as_ref());
        self.acquire(prefix_of(name.as_ref())?, entry, ttl, deadline).await
    }

    /// Waits in the queue `prefix` with a mode and a value, and joins it again if its lease ends.
    async fn acquire(
        &self,
        prefix: Bytes,
        entry: (LockMode, &[u8]),
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        let until = deadline.on_clock_of(self);
        let mut has_queued = false;
        loop {
            let is_last = until <= self.now();
            let join = AsyncLock::join_with_new_lease(self, ttl, prefix.clone(), entry);
            match self.contend(join, deadline).await {
                // The cluster is so slow that the lease ends within one attempt.
                Err(Error::LockLost) if is_last => return Err(Error::TimedOut),
                Err(Error::LockLost) => {
                    log::warn!("the lease ended while waiting; joining the queue again");
                    has_queued = true;
                }
                Err(error) if has_queued && error.is_transient() && self.now() < until => {
                    self.sleep_until(self.now() + PAUSE_MAX).await;
                }
                result => return result,
            }
        }
    }

    /// Does the same as [`AsyncClient::campaign`] with an existing lease, which ends when the lock
    /// is released. Other keys of that lease therefore exist only until then.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if `lease` is not from this client or a clone of it.
    /// [`Error::LockLost`] if the lease ends during the wait. Otherwise the same as
    /// [`AsyncClient::lock`].
    pub async fn campaign_with(
        &self,
        lease: AsyncLease,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        let prefix = prefix_of(name.as_ref())?;
        self.contend(AsyncLock::join(self, lease, prefix, value.as_ref()), deadline).await
    }

    /// Joins a queue with `join`, and waits there for the lock. Leaves the queue before it fails, so
    /// that the caller can exit or try again without leaving a key in the way.
    async fn contend(
        &self,
        join: impl Future<Output = Result<AsyncLock>>,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        let (began, until) = (self.now(), deadline.on_clock_of(self));
        let lock = deadline.while_wanted(self, join).await.map_err(|error| {
            let mut error = error.into_cause();
            // The denied key has a random end, so a grant for it would not help.
            if let Error::Rejected { reason: Rejection::Denied, message, .. } = &mut error {
                *message += ". A lock or an election needs to read and write the prefix NAME/";
            }
            error
        })?;
        let joined = self.now();
        let turn = lock.queued.wait_for_turn(until, until.max(began + self.timeout));
        let Err(error) = deadline.while_wanted(self, turn).await else { return Ok(lock) };
        drop(lock.queued);
        let timeout = self.timeout.min(LEAVING_MARGIN + 2 * joined.since(began));
        match (error, lock.lease.end_within(timeout).await) {
            // The contender ahead was seen before the outage, and may have left since.
            (Error::LockTimedOut, Err(outage)) if outage.is_transient() && joined < until => {
                Err(outage.into_cause())
            }
            (error, _) => Err(error),
        }
    }
}

pub(super) fn prefix_of(name: &[u8]) -> Result<Bytes> {
    if name.is_empty() {
        return Err(Rejection::Invalid.error("the name of the lock or election is empty"));
    }
    Ok([name, b"/"].concat().into())
}

/// A contender that is stopped when it is dropped.
#[derive(Debug)]
struct Queued {
    client: AsyncClient,
    id: CallId,
    /// Identifies the contender's lease to the dispatcher.
    renewal: CallId,
}

impl Queued {
    /// Waits until the lock is held. It waits for another contender until `until`, and for the
    /// cluster until `attempt_ends`.
    async fn wait_for_turn(&self, until: time::Instant, attempt_ends: time::Instant) -> Result<()> {
        let has_joined = |standing: &Standing| *standing != Standing::Joining;
        self.wait(attempt_ends, has_joined).await.ok_or(Error::TimedOut)?;
        let is_first = |standing: &Standing| *standing != Standing::Queued;
        self.wait(until, is_first).await.ok_or(Error::LockTimedOut)?;
        let has_ended =
            |standing: &Standing| matches!(standing, Standing::Holding | Standing::Lost(_));
        match self.wait(attempt_ends.max(until + LEAVING_MARGIN), has_ended).await {
            Some(Standing::Lost(loss)) => Err(loss.into()),
            Some(_) => Ok(()),
            None => Err(Error::TimedOut),
        }
    }

    /// Waits until the contender's standing satisfies `is_wanted`, or returns `None` at `until`.
    /// Logs each custom contender that it finds ahead meanwhile.
    async fn wait(
        &self,
        until: time::Instant,
        is_wanted: fn(&Standing) -> bool,
    ) -> Option<Standing> {
        loop {
            let check = |state: &mut State| {
                let contender = state.contender(self.id);
                let custom_key = contender.take_new_custom_key();
                let standing = contender.standing();
                (custom_key.is_some() || is_wanted(standing))
                    .then(|| (standing.clone(), custom_key))
            };
            let (standing, custom_key) =
                self.client.shared().wait(&[self.id, self.renewal], until, check).await?;
            if let Some(key) = custom_key {
                log::warn!(
                    "the key \"{}\" is ahead in the queue, because it has a lease. If it is not meant \
                     to contend, choose another name for the lock or election",
                    key.escape_ascii()
                );
            }
            if is_wanted(&standing) {
                return Some(standing);
            }
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.client.shared().clean_up(|state| state.remove_contender(self.id));
    }
}

/// A lock that this client holds, or an election that it has won. Dropping it releases the lock
/// without waiting, like an [`AsyncLease`].
///
/// The lock is lost if its key is deleted or put without a lease, or if its lease cannot be renewed
/// in time. Checking [`is_lost`](AsyncLock::is_lost) before an action cannot make that action safe,
/// because the process may be paused between the two for longer than the TTL. So pass
/// [`token`](AsyncLock::token) to the protected resource, or guard writes to this store with
/// [`held_condition`](AsyncLock::held_condition).
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct AsyncLock {
    /// Declared before `lease`, so that on drop its watch is cancelled before the revocation
    /// deletes the key.
    queued: Queued,
    pub(crate) lease: AsyncLease,
    key: Bytes,
    token: Revision,
    held_condition: Compare,
}

impl AsyncLock {
    /// Creates a key at the end of the lock's queue. The returned lock is not held until its
    /// [turn](Queued::wait_for_turn).
    async fn join(
        client: &AsyncClient,
        lease: AsyncLease,
        prefix: Bytes,
        value: &[u8],
    ) -> Result<Self> {
        if !lease.is_renewed_by(client) {
            return Err(Rejection::Invalid
                .error("the lease belongs to another client: use that client, or a clone of it"));
        }
        let request = LockRequest::new(prefix, lease.id(), LockMode::Exclusive);
        let reply = client.for_coordination().txn(request.txn(copy(value))).await?;
        Self::of_reply(client, lease, request, &reply)
    }

    /// Grants a lease, and joins the queue with it.
    async fn join_with_new_lease(
        client: &AsyncClient,
        ttl: Duration,
        prefix: Bytes,
        (mode, value): (LockMode, &[u8]),
    ) -> Result<Self> {
        // The client picks the id, so that it need not wait for the grant to name the key.
        let id = rising_lease_id();
        let request = LockRequest::new(prefix, id, mode);
        let (lease, reply) = client.lease_with_txn(id, ttl, request.txn(copy(value))).await?;
        match reply {
            // The key may exist, and the caller's next attempt must not find it in the queue.
            Err(error) if !error.is_definite() => {
                _ = lease.end_within(client.timeout.min(LEAVING_MARGIN)).await;
                Err(error)
            }
            reply => Self::of_reply(client, lease, request, &reply?),
        }
    }

    fn of_reply(
        client: &AsyncClient,
        lease: AsyncLease,
        request: LockRequest,
        reply: &Reply<TxnResult>,
    ) -> Result<Self> {
        let renewal = lease.renewal;
        let (key, held_condition, id) = client.shared().update(|state| {
            let dispatcher = &mut state.driver.dispatcher;
            let contender = request.into_contender(dispatcher, (renewal, lease.ttl), reply)?;
            let (key, held_condition) = (contender.key().clone(), contender.is_queued());
            Ok::<_, Error>((key, held_condition, state.add_contender(contender)))
        })?;
        let queued = Queued { client: client.clone(), id, renewal };
        Ok(Self { queued, lease, key, token: reply.revision, held_condition })
    }

    /// Returns the fencing token, which is higher than that of every earlier holder. A resource
    /// that rejects tokens below the highest it has seen is safe from a holder that has lost the
    /// lock without noticing. For several holders, see [`AsyncClient::lock_with`].
    #[must_use]
    pub fn token(&self) -> Revision {
        self.token
    }

    /// Returns the key that represents this holder: `NAME/<lease id in hex>`.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the id of the lease that the holder's key is attached to.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease.id()
    }

    /// Returns a transaction condition that is true until the cluster releases this lock. That can be
    /// after [`is_lost`](Self::is_lost) returns `true`, but never after another caller has the lock.
    #[must_use]
    pub fn held_condition(&self) -> Compare {
        self.held_condition.clone()
    }

    /// Returns the time at which the lock counts as lost unless another renewal succeeds. The lease
    /// cannot expire before then; see [`AsyncLease::deadline`].
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.lease.deadline()
    }

    /// Returns whether the lock is lost, for any [reason](LockLoss). Once this returns `true` it
    /// always does, and the lease is no longer renewed.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.loss().is_some()
    }

    /// Checks the lock like [`is_lost`](Self::is_lost), and returns why it is lost.
    #[must_use]
    pub fn loss(&self) -> Option<LockLoss> {
        let Queued { client, id, .. } = &self.queued;
        client.shared().update(|state| match state.contender(*id).standing() {
            Standing::Lost(loss) => Some(loss.clone()),
            _ => None,
        })
    }

    /// Returns the error of the latest renewal, unless it is [transient](Error::is_transient). The
    /// lock is still held until its deadline, and is then lost with this error unless a later
    /// renewal succeeds.
    #[must_use]
    pub fn renewal_error(&self) -> Option<Error> {
        let Queued { client, renewal, .. } = &self.queued;
        client.shared().lock().driver.dispatcher.leases.status(*renewal).rejection()
    }

    /// Waits up to `timeout` for the lock to be lost, and returns whether it is. `Duration::MAX`
    /// waits forever.
    pub async fn wait_lost(&self, timeout: Duration) -> bool {
        let client = &self.queued.client;
        let renewal = self.lease.renewal;
        let until = client.now() + timeout;
        loop {
            let deadline = client.shared().lock().driver.dispatcher.leases.status(renewal).deadline;
            let is_lost = |standing: &Standing| *standing != Standing::Holding;
            if self.queued.wait(until.min(deadline), is_lost).await.is_some() {
                return true;
            }
            if until < deadline {
                return false;
            }
        }
    }

    /// Releases the lock. Unlike dropping it, this waits for the result.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lock was not held until now, even if only the cluster has noticed.
    /// After any other error the lock is released when its lease expires.
    pub async fn release(self) -> Result<()> {
        let is_lost = self.is_lost();
        drop(self.queued);
        if is_lost {
            // The cluster may well be unreachable, and the lease is about to expire.
            let timeout = self.lease.client.timeout.min(LEAVING_MARGIN).min(self.lease.ttl / 8);
            _ = self.lease.end_within(timeout).await;
        } else if self.lease.end(Some(self.key)).await? {
            return Ok(());
        }
        Err(Error::LockLost)
    }
}
