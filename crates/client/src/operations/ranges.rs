//! Range reads, range deletes, and the history of past revisions.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use kvstore_core::time::millis;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    DeleteRange, HistoryInfo, KeyRange, KeyValue, OpResult, Operation, Range, RangeResult,
    RequestBody, ResponseBody, StoreError, Txn, TxnResult,
};

use super::steps::Steps;
use super::{AsyncClient, copy};
use crate::core::{Error, Pager, RangePager, Reply, Result};
use crate::driver::check::check_key;

/// Ranges and history.
impl AsyncClient {
    /// Returns the value of `key` with its revisions, version and lease, or `None` if the key does
    /// not exist. The read is linearizable by [default](Self::with_consistency).
    pub async fn get_pair(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<KeyValue>>> {
        check_key(key.as_ref())?;
        let range = Range::new(KeyRange::key(copy(key)));
        let body = RequestBody::Range { range, stale: self.is_stale() };
        self.call(body, part!(ResponseBody::Range(mut result) => result.pairs.pop())).await
    }

    /// Returns all pairs that `range` selects. The read is linearizable by default, and all pairs
    /// come from one revision: `range.revision`, or [`Reply::revision`] if that is 0.
    ///
    /// A large result takes several requests, and the timeout applies to each. Sorting or filtering
    /// a very large range also takes several requests, but needs memory only in proportion to the
    /// range's limit. Use [`AsyncClient::scan`] to avoid holding a whole result in memory.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, KeyRange, Options, Range};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let now = client.range(Range::new(KeyRange::prefix("config/"))).await?;
    /// client.delete_range(KeyRange::prefix("config/")).await?;
    /// let past = Range::new(KeyRange::prefix("config/")).with_revision(now.revision);
    /// let before = client.range(past).await?;
    /// assert_eq!(before.value, now.value);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Store`] if the revision has been compacted or is in the future.
    pub async fn range(&self, range: Range) -> Result<Reply<RangeResult>> {
        let reply = self.read_all(Pager::range(range), self.is_stale()).await?;
        reply.try_map(part!(ResponseBody::Range(result) => result))
    }

    /// Reads the same pairs as [`AsyncClient::range`], one page at a time. Every page has the
    /// [`Reply::revision`] and the `count` of the first. There is always a first page, which may be
    /// empty.
    ///
    /// Only a range that is sorted by key can be read in pages. Any other is returned as a single
    /// page.
    ///
    /// A [stale](crate::Consistency::Stale) scan fails with [`Error::NoLeader`] if
    /// it has to continue on a node that lags behind its first page.
    pub fn scan(&self, range: Range) -> AsyncScan {
        let pages = Pages { client: self.clone(), pager: RangePager::new(range), revision: None };
        AsyncScan { steps: pages.steps() }
    }

    /// Deletes all keys in `keys` at one revision, and returns how many there were.
    ///
    /// # Errors
    /// [`Invalid`](crate::Rejection::Invalid) for an empty prefix. After [`Error::Unknown`] the keys
    /// may have been deleted. After any other error they were not.
    pub async fn delete_range(&self, keys: KeyRange) -> Result<Reply<u64>> {
        self.txn(Txn::default().then(DeleteRange::new(keys))).await?.try_map(deleted_keys)
    }

    /// Deletes every key in the store, like [`delete_range`](Self::delete_range).
    pub async fn delete_all(&self) -> Result<Reply<u64>> {
        let txn = Txn::default().then(DeleteRange::new(KeyRange::prefix("")));
        self.run_txn(txn).await?.try_map(deleted_keys)
    }

    /// Drops the history below `revision`. Reads and watches can still start at `revision` itself.
    ///
    /// # Errors
    /// [`Error::Store`] if `revision` has already been compacted or is in the future.
    pub async fn compact(&self, revision: Revision) -> Result<Reply<()>> {
        Ok(self.write(Operation::Compact { revision }).await?.map(|_| ()))
    }

    /// Returns the oldest revision that can be read or watched, and the size and age of the
    /// history.
    pub async fn history(&self) -> Result<Reply<HistoryInfo>> {
        self.call(RequestBody::History, part!(ResponseBody::History(history, ..) => history)).await
    }

    /// Sets how long a revision stays in the history after the next revision is created. This
    /// replaces the [automatic](Self::set_automatic_history) rule.
    pub async fn set_history_age(&self, max_age: std::time::Duration) -> Result<Reply<()>> {
        Ok(self.write(Operation::SetHistoryAge { max_age_ms: millis(max_age) }).await?.map(|_| ()))
    }

    /// Selects the history's rule in a new cluster. It keeps ten minutes for every user. For the
    /// role `root`, it keeps up to 30 days while it is below 32 MiB and an eighth of the quota.
    pub async fn set_automatic_history(&self) -> Result<Reply<()>> {
        Ok(self.write(Operation::SetAutomaticHistory).await?.map(|_| ()))
    }

    /// Drops every value that has been deleted or overwritten so far. Unlike
    /// [`compact`](Self::compact), this includes the values that the newest revision has replaced,
    /// and ends the watches and scans that still need them.
    pub async fn forget_history(&self) -> Result<Reply<()>> {
        Ok(self.write(Operation::ForgetHistory).await?.map(|_| ()))
    }

    /// Limits the history to `max_bytes`, even where the quota allows more. The oldest revisions
    /// are dropped to stay within it.
    pub async fn set_history_limit(&self, max_bytes: u64) -> Result<Reply<()>> {
        Ok(self.write(Operation::SetHistoryLimit { max_bytes }).await?.map(|_| ()))
    }
}

/// Returns the result of a transaction that has only a delete.
fn deleted_keys(TxnResult { results, .. }: TxnResult) -> Option<u64> {
    if let [OpResult::Delete { deleted, .. }] = results[..] { Some(deleted) } else { None }
}

/// A stream of the pages of a range, from [`AsyncClient::scan`]. It ends after the first error.
#[derive(Debug)]
#[must_use = "a scan reads nothing until it is polled"]
pub struct AsyncScan {
    steps: Steps<Result<Reply<RangeResult>>>,
}

impl AsyncScan {
    /// Waits for the next page, and returns `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<Result<Reply<RangeResult>>> {
        poll_fn(|context| self.steps.poll_next(context)).await
    }
}

impl Stream for AsyncScan {
    type Item = Result<Reply<RangeResult>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.steps.poll_next(context)
    }
}

/// The progress of a scan.
struct Pages {
    client: AsyncClient,
    pager: RangePager,
    /// The store revision that came with the first response.
    revision: Option<Revision>,
}

impl Pages {
    fn steps(mut self) -> Steps<Result<Reply<RangeResult>>> {
        Steps::new(async move {
            let page = self.read().await;
            let rest =
                if page.is_ok() && !self.pager.is_done() { self.steps() } else { Steps::END };
            (page, rest)
        })
    }

    async fn read(&mut self) -> Result<Reply<RangeResult>> {
        let pager = &mut self.pager;
        loop {
            let result = self.client.call(pager.request(self.client.is_stale()), Some).await;
            let header = result.as_ref().ok().map(|reply| Reply {
                revision: *self.revision.get_or_insert(reply.revision),
                ..reply.header()
            });
            match pager.on_result(result) {
                // Only a lagging node, in a stale scan, lacks the revision of an earlier page.
                Err(Error::Store(StoreError::FutureRevision { .. })) if self.revision.is_some() => {
                    return Err(Error::NoLeader);
                }
                result => result?,
            }
            if let Some(header) = header
                && pager.has_output()
            {
                return Ok(header.with_value(pager.take()));
            }
        }
    }
}
