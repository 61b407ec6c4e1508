//! Updates one key by a function of its value.

use bytes::Bytes;
use kvstore_core::time::Duration;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    Compare, DeleteRange, KeyRange, KeyValue, Op, OpResult, Put, Range, Relation, Txn, TxnResult,
};

use super::update_queues::{Place, Version};
use super::{AsyncClient, copy};
use crate::core::{Error, Rejection, Reply, Result};
use crate::driver::system_random;

/// The longest pause of an update that keeps losing to other clients.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// What the function of [`try_update`](AsyncClient::try_update) wants done with the key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update<V> {
    /// Leaves the key alone.
    Keep,
    /// Stores this value. An existing key keeps its lease.
    Put(V),
    /// Deletes the key.
    Delete,
}

/// Updates.
impl AsyncClient {
    /// Replaces the value of `key` by the result of `change`, without losing a concurrent write.
    ///
    /// `change` gets the current value, or `None` if the key does not exist. It returns the new
    /// value, or `None` to leave the key alone. The new value is stored only if the key has not been
    /// modified since it was read. Otherwise it gets the newer value, so **`change` may run several
    /// times, and at most one of its results is stored.** The key keeps its lease.
    ///
    /// The updates of one key by a client and its clones take turns. Those that have waited for half
    /// of their timeout overtake a slow one. For a counter, [`add`](Self::add) is much faster.
    ///
    /// Returns the last result of `change`.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Error, Options};
    /// # async fn example() -> Result<(), Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let append = |old: Option<&[u8]>| Some([old.unwrap_or_default(), b"x"].concat());
    /// loop {
    ///     let is_stored = match client.update("tally", append).await {
    ///         // Repeat the very same write to learn what has become of it.
    ///         Err(Error::Unknown { identity: Some(id), update: Some(txn), .. }) => {
    ///             match client.with_write_id(id).txn(*txn).await {
    ///                 Err(Error::ResultsLost { succeeded, .. }) => succeeded,
    ///                 result => result?.value.succeeded,
    ///             }
    ///         }
    ///         result => result.map(|_| true)?,
    ///     };
    ///     // Otherwise another write came first, and it is safe to start again.
    ///     if is_stored {
    ///         break;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// After [`Error::Unknown`], the last result may have been stored, and calling `update` again
    /// could apply `change` twice. Resolve the error as the example does. After any other error,
    /// nothing was stored: [`Error::TimedOut`] also means that other writes kept coming first for the
    /// client's timeout. A client with a [write id](Self::with_write_id) gets
    /// [`Invalid`](Rejection::Invalid), because an update can take several writes.
    pub async fn update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Reply<Option<V>>> {
        let change =
            |old: Option<&[u8]>| Ok::<_, Error>(change(old).map_or(Update::Keep, Update::Put));
        let reply = self.try_update(key, change).await?;
        Ok(reply.map(|update| if let Update::Put(new) = update { Some(new) } else { None }))
    }

    /// Updates `key` like [`update`](Self::update), with a function that can also delete the key, or
    /// fail. Returns the function's last result.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Options, Update};
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let take_one = |old: Option<&[u8]>| -> Result<_, Box<dyn std::error::Error>> {
    ///     let stock: u32 = str::from_utf8(old.ok_or("sold out")?)?.parse()?;
    ///     Ok(if stock > 1 { Update::Put((stock - 1).to_string()) } else { Update::Delete })
    /// };
    /// client.try_update("stock/lamp", take_one).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the error of `change` for the key's current value, after which nothing was stored.
    /// Otherwise fails like `update`.
    pub async fn try_update<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Result<Update<V>, E>,
    ) -> Result<Reply<Update<V>>, E> {
        if self.write_id.is_some() {
            let message =
                "an update cannot have a write id: pass the transaction in its error to `txn`";
            return Err(Rejection::Invalid.error(message).into());
        }
        let (client, key) = (self.for_coordination(), copy(key));
        // Each request gets the whole timeout. With only the rest of it, the last write of a
        // contended update would needlessly end with an unknown outcome.
        let began = client.now();
        let give_up_at = began + client.timeout;
        let (mut place, inherited) =
            Place::take_turn(&client, &key, give_up_at).await.ok_or(Error::TimedOut)?;
        // `change` must see only a value that the key has had during this call, so that its error or
        // its choice not to write is final. A write that was sent earlier may have been replaced by then.
        let mut found = inherited.filter(|(sent, _)| began < *sent).map(|(_, written)| written);
        let mut failures = 0;
        loop {
            let current = match found.take() {
                Some(found) => found,
                None => client.read_version(&key).await?,
            };
            let (new, update) = match change(current.value.as_ref().map(|(value, _)| &value[..]))? {
                Update::Put(new) => (Some(copy(&new)), Update::Put(new)),
                Update::Delete if current.value.is_some() => (None, Update::Delete),
                update => return Ok(current.with_value(update)),
            };
            let sent = client.now();
            let reply = client.write_if_current(&key, &current, new.clone()).await?;
            if reply.value.succeeded {
                place.written =
                    Some((sent, reply.with_value(new.map(|new| (new, reply.revision)))));
                return Ok(reply.with_value(update));
            }
            failures += 1;
            // Retry at once every other time, because a client that always paused and read would
            // never win against one whose updates follow each other directly.
            if failures % 2 == 0 {
                let longest = (client.now().since(sent) * failures).min(MAX_BACKOFF);
                let pause = longest.mul_f64(system_random());
                client.sleep_until(give_up_at.min(client.now() + pause)).await;
            } else if let Some(OpResult::Range(range)) = reply.value.results.first() {
                found = Some(reply.with_value(range.pairs.first().map(version_of)));
            }
            if client.now() >= give_up_at {
                return Err(Error::TimedOut.into());
            }
        }
    }

    async fn read_version(&self, key: &Bytes) -> Result<Reply<Version>> {
        Ok(self.get_pair(key).await?.map(|pair| pair.as_ref().map(version_of)))
    }

    /// Stores `new` in `key`, or deletes the key without one, if `current` is still its version.
    /// Otherwise the
    /// result has the key's current pair, unless that has been lost.
    async fn write_if_current(
        &self,
        key: &Bytes,
        current: &Reply<Version>,
        new: Option<Bytes>,
    ) -> Result<Reply<TxnResult>> {
        let write: Op = match (new, &current.value) {
            (None, _) => DeleteRange::new(KeyRange::key(key.clone())).into(),
            (Some(new), Some(_)) => Put { lease: None, ..Put::new(key, new) }.into(),
            (Some(new), None) => Put::new(key, new).into(),
        };
        let modified = current.value.as_ref().map_or(Revision(0), |(_, modified)| *modified);
        let txn = Txn::default()
            .when(Compare::modified(key.clone(), Relation::Equal, modified))
            .then(write)
            .otherwise(Range::new(KeyRange::key(key.clone())));
        match self.txn(txn.clone()).await {
            Err(Error::ResultsLost { succeeded, revision }) => {
                Ok(Reply { revision, ..current.with_value(TxnResult::new(succeeded, Vec::new())) })
            }
            Err(Error::Unknown { identity, reason, .. }) => {
                Err(Error::Unknown { identity, reason, update: Some(Box::new(txn)) })
            }
            result => result,
        }
    }
}

fn version_of(pair: &KeyValue) -> (Bytes, Revision) {
    (pair.value.clone(), pair.mod_revision)
}
