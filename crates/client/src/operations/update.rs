//! Updates one key by a function of its value.

use kvstore_core::types::Revision;
use kvstore_protocol::client::{Compare, DeleteRange, KeyRange, Op, Put, Relation, Txn};

use super::{AsyncClient, copy};
use crate::core::{Error, Rejection, Reply, Result};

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
    /// modified since it was read. Otherwise the key is read again, so **`change` may run several
    /// times, and at most one of its results is stored.** The key keeps its lease.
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
    ///             client.with_write_id(id).txn(*txn).await?.value.succeeded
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
    /// Returns the first error of `change`, after which nothing was stored. Otherwise fails like
    /// `update`.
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
        let give_up_at = client.now() + client.timeout;
        loop {
            let read = client.get_pair(&key).await?;
            let update = change(read.value.as_ref().map(|pair| &pair.value[..]))?;
            let write: Op = match (&update, &read.value) {
                (Update::Keep, _) | (Update::Delete, None) => return Ok(read.map(|_| update)),
                (Update::Delete, Some(_)) => DeleteRange::new(KeyRange::key(key.clone())).into(),
                (Update::Put(new), Some(_)) => {
                    Put { lease: None, ..Put::new(&key, copy(new)) }.into()
                }
                (Update::Put(new), None) => Put::new(&key, copy(new)).into(),
            };
            let modified = read.value.as_ref().map_or(Revision(0), |pair| pair.mod_revision);
            let is_unmodified = Compare::modified(key.clone(), Relation::Equal, modified);
            let txn = Txn::default().when(is_unmodified).then(write);
            let is_stored = match client.txn(txn.clone()).await {
                Ok(reply) => reply.map(|result| result.succeeded),
                Err(Error::ResultsLost { succeeded, revision }) => {
                    Reply { revision, ..read.with_value(succeeded) }
                }
                Err(Error::Unknown { identity, reason, .. }) => {
                    let update = Some(Box::new(txn));
                    return Err(Error::Unknown { identity, reason, update }.into());
                }
                Err(error) => return Err(error.into()),
            };
            if is_stored.value {
                return Ok(is_stored.with_value(update));
            } else if client.now() >= give_up_at {
                return Err(Error::TimedOut.into());
            }
        }
    }
}
