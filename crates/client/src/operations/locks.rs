//! The caller's side of locks and elections. [`Contender`](crate::core::dispatcher::Contender)
//! implements the algorithm.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvstore_core::time;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{Compare, StoreError, TxnResult};

use super::leases::{AsyncLease, rising_lease_id};
use super::{AsyncClient, Deadline, copy};
use crate::core::dispatcher::{CallId, LockLoss, LockRequest, Standing};
use crate::core::{Error, Rejection, Reply, Result};
use crate::shared::State;

/// The time limit of a wait that only its [`Deadline`] ends.
const NEVER: time::Instant = time::Instant::MAX;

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
    /// # Errors
    /// Fails like any write if the client cannot join the queue within the timeout. After joining,
    /// the call waits through outages, and fails with [`Error::LockLost`] if its lease ends first.
    /// It fails with [`Error::LockTimedOut`] at `deadline`, or with [`Error::Cancelled`] if
    /// `deadline` is cancelled. In those two cases, and if the future is dropped, the client leaves
    /// the queue in the background.
    pub async fn lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        self.campaign(name, "", ttl, deadline).await
    }

    /// Takes the lock `name` if it is free, and returns `None` if it is held.
    ///
    /// The attempt ends within the client's timeout, even during an outage. Leaving the queue after
    /// an unsuccessful attempt is a separate write, which can take one more timeout.
    ///
    /// # Errors
    /// Any error of a write. [`Error::TimedOut`] if joining the queue took about half of `ttl` or
    /// more, and the lease could not be renewed in time.
    pub async fn try_lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Option<AsyncLock>> {
        let prefix = prefix_of(name.as_ref())?;
        let until = self.now() + self.timeout;
        let (id, joined) = AsyncLock::join_with_new_lease(self, ttl, prefix, b"").await?;
        let result = match joined {
            Ok(lock) => {
                let has_joined = |standing: &Standing| *standing != Standing::Joining;
                if lock.queued.wait(until, has_joined).await == Some(Standing::Queued) {
                    _ = lock.release().await;
                    return Ok(None);
                }
                lock.wait(until).await
            }
            Err(error) if error.is_definite() => return Err(error),
            Err(error) => Err(error),
        };
        // Await the revocation, like the release above, so that the next `try_lock` does not find
        // this attempt's key in the queue.
        if result.is_err() {
            _ = self.for_coordination().revoke_lease(id).await;
        }
        result.map(Some)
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
        let prefix = prefix_of(name.as_ref())?;
        let value = value.as_ref();
        let acquire = async {
            let (_, joined) = AsyncLock::join_with_new_lease(self, ttl, prefix, value).await?;
            joined?.wait(NEVER).await
        };
        deadline.limit(self, acquire, Error::LockTimedOut).await
    }

    /// Does the same as [`AsyncClient::campaign`] with an existing lease, which ends when the lock
    /// is released. Other keys of that lease therefore exist only until then.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if `lease` is not from this client or a clone of it. Otherwise the
    /// same as [`AsyncClient::lock`].
    pub async fn campaign_with(
        &self,
        lease: AsyncLease,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        deadline: &Deadline,
    ) -> Result<AsyncLock> {
        let prefix = prefix_of(name.as_ref())?;
        let value = value.as_ref();
        let acquire =
            async { AsyncLock::join(self, lease, prefix, value).await?.wait(NEVER).await };
        deadline.limit(self, acquire, Error::LockTimedOut).await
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
    /// Waits until the contender's standing satisfies `is_wanted`, or returns `None` at `until`.
    /// Reports each custom contender that it finds ahead meanwhile.
    async fn wait(
        &self,
        until: time::Instant,
        is_wanted: fn(&Standing) -> bool,
    ) -> Option<Standing> {
        let mut reported = None;
        loop {
            let check = |state: &mut State| {
                let contender = state.contender(self.id);
                let custom_key =
                    contender.custom_key().filter(|key| reported.as_ref() != Some(*key));
                let standing = contender.standing();
                (custom_key.is_some() || is_wanted(standing))
                    .then(|| (standing.clone(), custom_key.cloned()))
            };
            let (standing, custom_key) =
                self.client.shared().wait(&[self.id, self.renewal], until, check).await?;
            if let Some((key, report)) = custom_key.as_ref().zip(self.client.on_custom_contender) {
                report(key);
            }
            if is_wanted(&standing) {
                return Some(standing);
            }
            reported = custom_key;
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
    /// Creates a key at the end of the lock's queue. The returned lock is not held until
    /// [`wait`](Self::wait) succeeds.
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
        let request = LockRequest::new(prefix, lease.id());
        let reply = client.for_coordination().txn(request.txn(copy(value))).await?;
        Self::of_reply(client, lease, request, &reply)
    }

    /// Grants a lease, and joins the queue with it. Fails if the grant does, and otherwise returns
    /// the lease's id with the result of joining.
    async fn join_with_new_lease(
        client: &AsyncClient,
        ttl: Duration,
        prefix: Bytes,
        value: &[u8],
    ) -> Result<(LeaseId, Result<Self>)> {
        // The client picks the id, so that it need not wait for the grant to name the key.
        let id = rising_lease_id();
        let request = LockRequest::new(prefix, id);
        let (lease, reply) = client.lease_with_txn(id, ttl, request.txn(copy(value))).await?;
        Ok((id, reply.and_then(|reply| Self::of_reply(client, lease, request, &reply))))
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

    /// Waits until the lock is held, or fails with [`Error::TimedOut`] at `until`.
    async fn wait(self, until: time::Instant) -> Result<Self> {
        let has_ended =
            |standing: &Standing| matches!(standing, Standing::Holding | Standing::Lost(_));
        match self.queued.wait(until, has_ended).await {
            Some(Standing::Lost(loss)) => Err(loss.into()),
            Some(_) => Ok(self),
            None => Err(Error::TimedOut),
        }
    }

    /// Returns the fencing token, which is higher than that of every earlier holder. A resource
    /// that rejects tokens below the highest it has seen is safe from a holder that has lost the
    /// lock without noticing.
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
    /// [`Error::LockLost`] if the lease had already ended. After any other error the lock is
    /// released when its lease expires.
    pub async fn release(self) -> Result<()> {
        drop(self.queued);
        self.lease.revoke().await.map_err(|error| match error {
            Error::Store(StoreError::LeaseNotFound(_)) => Error::LockLost,
            error => error,
        })
    }
}
