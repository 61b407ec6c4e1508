//! Keys that expire.

use std::time::Duration;

use bytes::Bytes;
use kvstore_core::types::{LeaseId, fnv1a};
use kvstore_protocol::client::{Operation, Outcome, RequestBody, ResponseBody, StoreError, ttl_ms};

use super::{AsyncClient, Comparison, copy};
use crate::core::{Error, Rejection, Reply, Result, WriteId};

/// Keys that expire.
///
/// Such a key has a lease that the node has made for it, and that ends with it. Only the quota limits
/// their number. A TTL is at least 500 ms. It does not run during an outage, and no election restarts
/// it.
impl AsyncClient {
    /// Sets `key` to `value`, and has it deleted after `ttl`. A later [`put`](Self::put) makes the key
    /// permanent, while [`update`](Self::update) and the other writes keep its TTL.
    ///
    /// # Errors
    /// [`StoreError::TtlOutOfRange`], and those of [`put`](Self::put).
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Reply<()>> {
        let (key, value, ttl_ms) = (copy(key), copy(value), ttl_ms(ttl));
        let put = Operation::Put { key: key.clone(), value: value.clone(), ttl_ms: Some(ttl_ms) };
        let error = match self.write(put).await {
            Ok(reply) => return Ok(reply.map(drop)),
            Err(error) => error,
        };
        let Error::Rejected { reason: Rejection::Unsupported, .. } = error.clone().into_cause()
        else {
            return Err(error);
        };
        // If an attempt is in doubt, its id keeps the put from being applied twice.
        let write_id = match error {
            Error::Unknown { identity, .. } => identity,
            _ => self.write_id.clone(),
        };
        Self { write_id, ..self.clone() }.put_with_granted_lease(key, value, ttl_ms).await
    }

    /// Puts a key with a TTL in two writes, for a cluster whose rolling upgrade to version 7 is not
    /// complete.
    async fn put_with_granted_lease(
        &self,
        key: Bytes,
        value: Bytes,
        ttl_ms: u64,
    ) -> Result<Reply<()>> {
        let granted = self.for_coordination().grant_for(self.write_id.as_ref(), &key, ttl_ms).await;
        let lease = granted.map_err(|error| match &self.write_id {
            // An earlier call under the same id may have written the key.
            Some(id) if error.is_transient() => Error::in_doubt(id.clone(), error),
            _ => error.into_cause(),
        })?;
        match self.put_with_lease(key, value, lease).await {
            // All calls under one id share the lease, so another may have attached the key to it.
            result if self.write_id.is_some() => result,
            // A repetition under that id would get another lease, and so be another write.
            Err(Error::Unknown { reason, .. }) => {
                Err(Error::Unknown { identity: None, reason, update: None })
            }
            Err(error) if error.is_definite() && !error.is_transient() => {
                _ = self.for_coordination().revoke_lease(lease).await;
                Err(error)
            }
            result => result,
        }
    }

    /// Grants a lease that has its whole TTL left, and that is the same for each repetition of `write`.
    async fn grant_for(&self, write: Option<&WriteId>, key: &[u8], ttl_ms: u64) -> Result<LeaseId> {
        let Some(WriteId { client, sequence }) = write else {
            return Ok(self.grant_lease(Duration::from_millis(ttl_ms)).await?.value);
        };
        let hash = fnv1a(&[format!("{client} {sequence} {ttl_ms} ").as_bytes(), key].concat());
        let id = LeaseId((hash >> 1).max(1).cast_signed());
        loop {
            match self.write(Operation::grant_lease(id, ttl_ms)).await {
                Err(Error::Store(StoreError::LeaseExists(_))) => {}
                granted => return granted.map(|_| id),
            }
            match self.renew_lease(id).await {
                Err(Error::Store(StoreError::LeaseNotFound(_))) => {}
                renewed => return renewed.map(|_| id),
            }
        }
    }

    /// Does the same as [`compare_and_set`](Self::compare_and_set), but a key that it sets is deleted
    /// after `ttl`. This needs cluster version 0.7.
    pub async fn compare_and_set_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Reply<Comparison>> {
        self.set_if(copy(key), expected, copy(new), Some(ttl_ms(ttl))).await
    }

    /// Does the same as [`add`](Self::add), but a key that is missing or permanent is deleted after
    /// `ttl`. Later additions do not extend the time, so the sum counts the calls in one window of a
    /// rate limiter. Before cluster version 0.7, a permanent key stays permanent.
    pub async fn add_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        amount: i64,
        ttl: Duration,
    ) -> Result<Reply<i64>> {
        self.add_to(copy(key), amount, Some(ttl_ms(ttl))).await
    }

    /// Returns the time until `key` expires, which is `Duration::MAX` for a permanent key, or `None`
    /// if the key does not exist. The read always needs a leader.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<Duration>>> {
        let body = RequestBody::LeaseOf { key: copy(key) };
        let reply = self.call(body, part!(ResponseBody::Lease(lease) => lease)).await?;
        Ok(reply.map(|lease| {
            lease.map(|lease| match lease.id {
                LeaseId::NONE => Duration::MAX,
                _ => Duration::from_millis(lease.remaining_ms),
            })
        }))
    }

    /// Makes `key` expire after `ttl` from now, or makes it permanent if that is `None`. Returns
    /// whether the key exists. Watches see this as a put of the same value. It needs cluster version
    /// 0.7.
    ///
    /// # Errors
    /// [`StoreError::KeyHasLease`] if the key was attached to a lease instead of getting a TTL.
    /// Otherwise the same as [`put_with_ttl`](Self::put_with_ttl).
    pub async fn set_ttl(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Option<Duration>,
    ) -> Result<Reply<bool>> {
        let reply =
            self.write(Operation::SetTtl { key: copy(key), ttl_ms: ttl.map(ttl_ms) }).await?;
        Ok(reply.map(|outcome| outcome == Outcome::Done))
    }
}
