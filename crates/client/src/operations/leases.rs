//! Leases: the single requests, and an [`AsyncLease`] that renews itself.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use kvstore_core::time;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    LeaseInfo, Operation, Outcome, Put, RequestBody, ResponseBody, StoreError, Txn, TxnResult,
    ttl_ms,
};

use super::{AsyncClient, copy};
use crate::core::dispatcher::CallId;
use crate::core::leases::LeaseStatus;
use crate::core::{Error, Pager, Rejection, Reply, Result};
use crate::driver::check::check_operation;
use crate::driver::system_random;
use crate::shared::State;

/// Leases.
impl AsyncClient {
    /// Grants a lease that expires, and has its keys deleted, unless it is renewed within every
    /// `ttl`. See [`AsyncClient::lease`] for one that renews itself.
    ///
    /// # Errors
    /// [`Error::Store`](crate::Error::Store) if `ttl` is below 500 ms or too large, or if this
    /// client has used its share of the leases.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<Reply<LeaseId>> {
        let reply = self.write(grant(LeaseId::NONE, ttl)).await?;
        reply.try_map(part!(Outcome::LeaseGranted { id, .. } => id))
    }

    /// Sets `key` to `value`, and has the key deleted when `lease` ends.
    ///
    /// # Errors
    /// [`Error::Store`](crate::Error::Store) if the lease does not exist. Otherwise the same as
    /// [`AsyncClient::put`].
    pub async fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: LeaseId,
    ) -> Result<Reply<()>> {
        let put = Put::new(key, copy(value)).with_lease(lease);
        Ok(self.txn(Txn::default().then(put)).await?.map(|_| ()))
    }

    /// Renews a lease once, and returns its TTL. The lease then lives for at least that long,
    /// counted from the start of this call.
    ///
    /// # Errors
    /// [`LeaseNotFound`](crate::StoreError::LeaseNotFound) if the lease has expired or was revoked.
    pub async fn renew_lease(&self, id: LeaseId) -> Result<Reply<Duration>> {
        let take = part!(ResponseBody::LeaseRenewed { ttl_ms } => Duration::from_millis(ttl_ms));
        self.call(RequestBody::RenewLease { id }, take).await
    }

    /// Ends a lease, and deletes its keys at one revision.
    ///
    /// # Errors
    /// [`LeaseNotFound`](crate::StoreError::LeaseNotFound) if the lease has already expired or was
    /// revoked.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<Reply<()>> {
        Ok(self.write(Operation::revoke_lease(id)).await?.map(|_| ()))
    }

    /// Returns the TTL and remaining time of a lease, or `None` if it does not exist. With `keys`,
    /// also lists its keys, which requires permission to read them.
    ///
    /// More than 3 MiB of keys take several requests. A key that is attached or detached meanwhile
    /// may or may not be listed.
    pub async fn lease_info(&self, id: LeaseId, keys: bool) -> Result<Reply<Option<LeaseInfo>>> {
        let reply = self.read_all(Pager::lease(id, keys), false).await?;
        reply.try_map(part!(ResponseBody::Lease(info) => info))
    }

    /// Lists the ids of all leases, except those that the nodes have made for the TTLs of keys.
    pub async fn leases(&self) -> Result<Reply<Vec<LeaseId>>> {
        self.call(RequestBody::ListLeases, part!(ResponseBody::Leases(ids) => ids)).await
    }

    /// Grants a lease, and renews it in the background until the returned value is dropped.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use kvstore_client::{AsyncClient, Options};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client.put_with_lease("uploads/17/part-1", "received", lease.id()).await?;
    /// // The key exists until `lease` is dropped, or for about 10 seconds after this process dies.
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The same as [`AsyncClient::grant_lease`]. The outcome is never unknown, because a lease that
    /// the caller has not received is not renewed.
    pub async fn lease(&self, ttl: Duration) -> Result<AsyncLease> {
        self.lease_with_id(rising_lease_id(), ttl).await
    }

    pub(super) async fn lease_with_id(&self, id: LeaseId, ttl: Duration) -> Result<AsyncLease> {
        let client = self.for_coordination();
        let grant = grant(id, ttl);
        let mut granting = client
            .begin(|driver, now, deadline| driver.write(now, deadline, grant.clone(), None))?;
        granting.outlives_future = true;
        let sent = granting.began;
        let reply = client.finish_write(granting, &grant).await.map_err(Error::into_cause)?;
        let id = reply.try_map(part!(Outcome::LeaseGranted { id, .. } => id))?.value;
        Ok(client.keep_lease(id, ttl, sent))
    }

    /// Grants the lease `id` like [`lease`](Self::lease), and runs `txn`, which uses that lease. The
    /// two requests are sent together, so they usually need only one commit.
    pub(super) async fn lease_with_txn(
        &self,
        id: LeaseId,
        ttl: Duration,
        txn: Txn,
    ) -> Result<(AsyncLease, Result<Reply<TxnResult>>)> {
        let client = self.for_coordination();
        let (grant, write) = (grant(id, ttl), Operation::Txn(txn.clone()));
        let [mut granting, writing] = client.begin_together(|driver, now, deadline| {
            // Neither call may begin if the other is invalid.
            check_operation(&write)?;
            let granting = driver.write(now, deadline, grant.clone(), None)?;
            Ok([granting, driver.write(now, deadline, write.clone(), None)?])
        })?;
        granting.outlives_future = true;
        let sent = granting.began;
        let mut unconfirmed = Unconfirmed { client: &client, id: Some(id) };
        let granted = client.finish_write(granting, &grant).await;
        unconfirmed.id.take_if(|_| granted.as_ref().err().is_none_or(Error::is_definite));
        granted?;
        let lease = client.keep_lease(id, ttl, sent);
        let result = match client.finish_write(writing, &write).await {
            // Requests have no guaranteed order, so the transaction can overtake the grant.
            Err(Error::Store(StoreError::LeaseNotFound(_))) => {
                client.until(sent + client.timeout).txn(txn).await
            }
            result => result.and_then(|reply| reply.try_map(part!(Outcome::Txn(result) => result))),
        };
        Ok((lease, result))
    }

    /// Starts renewing the lease `id`, whose grant was first sent at `sent`.
    fn keep_lease(&self, id: LeaseId, ttl: Duration, sent: time::Instant) -> AsyncLease {
        let renewal =
            self.shared().update(|state| state.driver.dispatcher.keep_lease(id, ttl, sent));
        AsyncLease { client: self.clone(), id, ttl, renewal, is_ended: false }
    }
}

/// Revokes a lease whose grant was abandoned or has an unknown outcome, because it may have a key
/// already. This does not wait for the grant's response, since the process may be about to exit.
struct Unconfirmed<'a> {
    client: &'a AsyncClient,
    id: Option<LeaseId>,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.client.shared().clean_up(|state| state.revoke_detached(id, self.client.timeout));
        }
    }
}

/// Returns a lease id that is unique among all clients, and usually higher than those of earlier
/// calls. The keys of a lock's queue are then in the order of their arrival, which is the cheapest
/// for the nodes.
///
/// The upper 35 bits count microseconds, and wrap every 9 hours. Only the cost depends on the clock.
#[expect(clippy::disallowed_methods, reason = "the id must be unique among all clients")]
pub(super) fn rising_lease_id() -> LeaseId {
    const RANDOM_BITS: u32 = 28;
    let micros = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as i64;
    let random = (system_random::<u32>() >> (u32::BITS - RANDOM_BITS)).max(1);
    LeaseId((micros << RANDOM_BITS) & i64::MAX | i64::from(random))
}

fn grant(id: LeaseId, ttl: Duration) -> Operation {
    Operation::grant_lease(id, ttl_ms(ttl))
}

/// A lease that renews itself, from [`AsyncClient::lease`]. Dropping it revokes the lease, without
/// waiting.
///
/// The destructor writes the request to the leader's connection if that is open, so it normally
/// arrives even if the process exits next. Retries continue in the background for the client's
/// timeout. If none succeeds, the lease expires. Call [`revoke`](Self::revoke) to be certain.
///
/// One background thread renews all leases of a client, three times per TTL. Renewals continue
/// through an outage of any length, because the cluster's clock stands still while it has no leader
/// and the lease may well survive.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct AsyncLease {
    pub(crate) client: AsyncClient,
    id: LeaseId,
    pub(super) ttl: Duration,
    /// Identifies the lease to the dispatcher, until `is_ended`.
    pub(super) renewal: CallId,
    is_ended: bool,
}

impl AsyncLease {
    /// Returns the id with which keys are attached to this lease.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns the time before which the lease cannot expire. Each successful renewal moves it to
    /// 95% of the TTL after that renewal was sent. Any client with permission can still revoke the
    /// lease earlier.
    ///
    /// An `Instant` does not count a suspend of the machine, so a suspend makes the deadline
    /// earlier. Call this again instead of keeping the result.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let state = self.client.shared().lock();
        state.clock.to_system(state.driver.dispatcher.leases.status(self.renewal).deadline)
    }

    /// Waits up to `timeout` for the lease to end, and returns whether it has. A lease counts as
    /// ended once a renewal finds that it has expired or was revoked, or that its cluster was
    /// [replaced](crate::Error::ClusterReplaced). A client that cannot reach the cluster never
    /// finds out, so use [`wait_lost`](Self::wait_lost) to learn when not to rely on the lease.
    pub async fn wait_ended(&self, timeout: Duration) -> bool {
        let check = |state: &mut State| {
            state.driver.dispatcher.leases.status(self.renewal).is_stopped.then_some(())
        };
        let until = self.client.now() + timeout;
        self.client.shared().wait(&[self.renewal], until, check).await.is_some()
    }

    /// Waits up to `timeout` until the lease can no longer be relied on, and returns whether that is
    /// so: it has [ended](Self::wait_ended), or its [deadline](Self::deadline) has passed.
    /// `Duration::MAX` waits forever. Unlike those of a lock, the renewals continue afterwards, and
    /// one may still show that the lease has survived.
    pub async fn wait_lost(&self, timeout: Duration) -> bool {
        let until = self.client.now() + timeout;
        loop {
            let LeaseStatus { deadline, is_stopped, .. } =
                *self.client.shared().lock().driver.dispatcher.leases.status(self.renewal);
            let now = self.client.now();
            let is_lost = is_stopped || deadline <= now;
            if is_lost || until <= now {
                return is_lost;
            }
            self.wait_ended(until.min(deadline).since(now)).await;
        }
    }

    /// Revokes the lease, which deletes its keys. Unlike dropping it, this waits for the result. It
    /// also succeeds if the lease has already ended.
    ///
    /// # Errors
    /// Any error of a write. The lease is no longer renewed, so it expires in any case.
    pub async fn revoke(self) -> Result<()> {
        self.end(None).await.map(drop)
    }

    /// Revokes the lease. Returns whether it had lasted until then, and still had `held_key`.
    pub(super) async fn end(mut self, held_key: Option<Bytes>) -> Result<bool> {
        self.disarm();
        let mut result = self.client.write(Operation::RevokeLease { id: self.id, held_key }).await;
        // Before cluster version 7, a revocation cannot ask for a key.
        if let Err(error) = &result
            && let Error::Rejected { reason: Rejection::Unsupported, .. } =
                error.clone().into_cause()
        {
            result = self.client.write(Operation::revoke_lease(self.id)).await;
        }
        match result {
            Ok(reply) => Ok(reply.value == Outcome::Done),
            Err(Error::Store(StoreError::LeaseNotFound(_)) | Error::ClusterReplaced { .. }) => {
                Ok(false)
            }
            // The lease is consumed, so there is no call to repeat under the write's id.
            Err(Error::Unknown { reason, .. }) => {
                Err(Error::Unknown { identity: None, reason, update: None })
            }
            Err(error) => Err(error),
        }
    }

    /// Revokes the lease, and waits at most `timeout` for the cluster. After a failure, the
    /// revocation continues in the background.
    pub(super) async fn end_within(mut self, timeout: Duration) -> Result<()> {
        match self.client.with_timeout(timeout).revoke_lease(self.id).await {
            Ok(_) | Err(Error::Store(StoreError::LeaseNotFound(_))) => self.disarm(),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Stops the renewals, and keeps the destructor from revoking the lease.
    fn disarm(&mut self) {
        self.is_ended = true;
        self.client.shared().update(|state| state.driver.dispatcher.forget_lease(self.renewal));
    }

    pub(super) fn is_renewed_by(&self, client: &AsyncClient) -> bool {
        Arc::ptr_eq(self.client.shared(), client.shared())
    }
}

impl Drop for AsyncLease {
    fn drop(&mut self) {
        if !self.is_ended {
            self.client.shared().clean_up(|state| {
                state.driver.dispatcher.forget_lease(self.renewal);
                state.revoke_detached(self.id, self.client.timeout);
            });
        }
    }
}
