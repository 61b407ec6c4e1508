//! Transactions.

use kvstore_protocol::client::{KeyRange, Op, Operation, Outcome, ResponseBody, Txn, TxnResult};

use super::AsyncClient;
use crate::core::{Error, Pager, Rejection, Reply, Result};

/// The end of the rejection of a delete by an empty prefix. A program adds its own name for that call.
pub const DELETE_ALL_ADVICE: &str = "Deleting all keys is a call of its own";

/// Transactions.
impl AsyncClient {
    /// Runs `txn` atomically: its `then` operations if all of its compares hold, and its
    /// `otherwise` operations if not. Like every write, it is applied at most once, however often
    /// it is retried. A transaction without writes is a read with the client's
    /// [consistency](Self::with_consistency), and does not go through the log unless it has a write
    /// id.
    ///
    /// The results may have any size. Above 3 MiB they take several requests, and the timeout
    /// applies to each.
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
    /// After [`Error::Unknown`](crate::Error::Unknown) the transaction may have been applied; retry
    /// it with [`Self::with_write_id`]. After [`Error::ResultsLost`](crate::Error::ResultsLost) it
    /// was applied. After any other error no part of it was. A delete by an empty prefix is
    /// [`Invalid`](Rejection::Invalid).
    pub async fn txn(&self, txn: Txn) -> Result<Reply<TxnResult>> {
        txn.check_limits().map_err(Error::Store)?;
        if deletes_everything(&txn) {
            let message = format!("the prefix is empty: give one. {DELETE_ALL_ADVICE}");
            return Err(Rejection::Invalid.error(message));
        }
        self.run_txn(txn).await
    }

    /// Runs `txn`, even if it deletes every key.
    pub(super) async fn run_txn(&self, txn: Txn) -> Result<Reply<TxnResult>> {
        if !txn.is_read_only() || self.write_id.is_some() {
            let reply = self.write(Operation::Txn(txn)).await?;
            return reply.try_map(part!(Outcome::Txn(result) => result));
        }
        let reply = self.read_all(Pager::read_only(txn), self.is_stale()).await?;
        reply.try_map(part!(ResponseBody::Txn(result) => result))
    }
}

/// Returns whether any branch of `txn` deletes by an empty prefix, which an unset variable produces.
fn deletes_everything(txn: &Txn) -> bool {
    txn.ops().any(|op| match op {
        Op::Delete(delete) => delete.keys == KeyRange::prefix(""),
        Op::Txn(nested) => deletes_everything(nested),
        Op::Range(_) | Op::Put(_) => false,
    })
}
