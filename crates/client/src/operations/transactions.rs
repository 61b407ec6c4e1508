//! Transactions.

use kvstore_core::wire::client::{Operation, Outcome, ResponseBody, Txn, TxnResult};

use super::AsyncClient;
use crate::core::{Error, Pager, Rejection, Reply, WriteId};

/// Transactions.
impl AsyncClient {
    /// Runs `txn` atomically: its `then` operations if all of its compares hold, and its `otherwise`
    /// operations if not. Like every write, it is applied at most once, however often it is retried. A
    /// transaction without writes is a linearizable read, and does not go through the log.
    ///
    /// The results may have any size. Above 3 MiB they take several requests, and the timeout applies to each.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Compare, KeyRange, Options, Put, Range, Relation, Txn};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let claim = Txn::default()
    ///     .when(Compare::version("owner", Relation::Equal, 0)) // The key does not exist.
    ///     .then(Put::new("owner", "alice"))
    ///     .otherwise(Range::new(KeyRange::key("owner")));
    /// let result = client.txn(claim).await?.value;
    /// if !result.succeeded {
    ///     println!("already owned by {:?}", result.results[0].pairs()[0].value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// After [`Error::Unknown`] the transaction may have been applied; retry it with [`AsyncClient::txn_as`].
    /// After [`Error::ResultsLost`] it was applied. After any other error no part of it was.
    pub async fn txn(&self, txn: Txn) -> Result<Reply<TxnResult>, Error> {
        if !txn.is_read_only() {
            return self.write(Operation::Txn(txn)).await?.try_map(part!(Outcome::Txn(result) => result));
        }
        self.read_all(Pager::read_only(txn), false).await?.try_map(part!(ResponseBody::Txn(result) => result))
    }

    /// Runs the read-only `txn` on the local state of the first reachable endpoint, which needs no leader. The
    /// results may be out of date: [`Reply::revision`] says how recent they are.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if either branch has a write.
    pub async fn txn_stale(&self, txn: Txn) -> Result<Reply<TxnResult>, Error> {
        if !txn.is_read_only() {
            return Err(Rejection::Invalid.error("a stale transaction cannot write: use `txn`"));
        }
        self.read_all(Pager::read_only(txn), true).await?.try_map(part!(ResponseBody::Txn(result) => result))
    }

    /// Runs `txn` under a client id and sequence number that the caller chooses. If it was already applied,
    /// even by another process, returns the original results without applying it again.
    ///
    /// # Errors
    /// [`Error::ResultsLost`] if it was already applied and its revision has been compacted. Otherwise the
    /// same as [`AsyncClient::write_as`].
    pub async fn txn_as(&self, identity: WriteId, txn: Txn) -> Result<Reply<TxnResult>, Error> {
        self.write_as(identity, Operation::Txn(txn)).await?.try_map(part!(Outcome::Txn(result) => result))
    }
}
