//! The caller's side of a watch. The dispatcher resumes it, and buffers its changes.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_protocol::client::KeyRange;

use super::AsyncClient;
use crate::core::dispatcher::{WatchId, WatchStatus};
use crate::core::{Changes, Error, Result, WatchOptions};
use crate::shared::{State, Waiter};

/// Watches.
impl AsyncClient {
    /// Starts watching `keys`, and returns once a node has created the watch.
    ///
    /// The watcher returns every revision that changes those keys: in order, whole, and exactly
    /// once. If its node dies, freezes, is cut off or is removed, it continues on another. It waits
    /// through an outage of any length, but fails with [`Error::ClusterReplaced`] if a restored
    /// cluster takes over the addresses.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, KeyRange, Options, WatchOptions};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let mut watcher = client.watch(KeyRange::prefix("config/"), WatchOptions::default()).await?;
    /// while let Some(changes) = watcher.next().await {
    ///     for event in changes?.events {
    ///         let pair = event.pair;
    ///         println!("{:?} {:?} at revision {}", event.kind, pair.key, pair.mod_revision);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Store`] if `options.from` has been compacted. Otherwise the same as a read.
    pub async fn watch(&self, keys: KeyRange, options: WatchOptions) -> Result<AsyncWatcher> {
        let id = self.shared().update(|state| {
            let create_by = state.now() + self.timeout;
            state.driver.watch(keys, options, Some(create_by))
        })?;
        AsyncWatcher::new(self, id).created().await
    }

    /// Starts watching the changes to `keys` after a read at `revision`, without waiting for a
    /// node. The watch fails if no node has created it by `create_by`.
    pub(super) fn watch_after(
        &self,
        keys: KeyRange,
        revision: Revision,
        create_by: Option<Instant>,
    ) -> AsyncWatcher {
        let options = WatchOptions::default().with_from(revision.next());
        let id = self.shared().update(|state| {
            let id = state.driver.dispatcher.watch(keys, options, create_by);
            state.driver.dispatcher.watches.mark_start_reached(id);
            id
        });
        AsyncWatcher::new(self, id)
    }
}

/// A stream of the changes to a range of keys, from [`AsyncClient::watch`]. Dropping it cancels the
/// watch.
///
/// The stream ends only after an error. The usual one is
/// [`StoreError::Compacted`](crate::StoreError::Compacted): the watcher has fallen so far behind
/// that its next revision is no longer in the history, or the cluster was rolled back to before the
/// watcher's revision. Read the keys again, and watch from there.
///
/// A watcher that is not read buffers about 1 MiB, plus at most one revision, and delays no other
/// call.
#[derive(Debug)]
#[must_use = "dropping a watcher cancels the watch"]
pub struct AsyncWatcher {
    pub(crate) client: AsyncClient,
    pub(super) id: WatchId,
    /// Waits for the next item. It is `None` once the stream has returned an error.
    waiter: Option<Waiter>,
}

impl AsyncWatcher {
    fn new(client: &AsyncClient, id: WatchId) -> Self {
        let waiter = Waiter::new(client.shared(), &[id.into()], Instant::MAX);
        Self { client: client.clone(), id, waiter: Some(waiter) }
    }

    /// Waits until a node has created the watch.
    pub(super) async fn created(self) -> Result<Self> {
        match self.wait_for_status(Duration::MAX, |status| status.is_created).await {
            Some(WatchStatus { is_created: false, error: Some(error), .. }) => Err(error),
            _ => Ok(self),
        }
    }

    /// Waits for the next revision, and returns `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<Result<Changes>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits up to `timeout` for the next revision, and returns `None` if there was none.
    pub async fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Changes>> {
        self.wait(timeout, |state| state.take_changes(self.id).transpose()).await.transpose()
    }

    /// Waits like [`next_timeout`](Self::next_timeout), but also returns `None` once a response to a
    /// request for progress has moved the watch beyond `seen`.
    pub(super) async fn next_or_progress(
        &mut self,
        seen: Revision,
        timeout: Duration,
    ) -> Result<Option<Changes>> {
        let check = |state: &mut State| match state.take_changes(self.id) {
            Ok(None) if state.driver.dispatcher.watches.status(self.id).revision <= Some(seen) => {
                None
            }
            found => Some(found),
        };
        self.wait(timeout, check).await.unwrap_or(Ok(None))
    }

    /// Returns the revision up to which all changes have been returned. It rises even while the
    /// watched keys do not change, so it is the best point from which another process can continue.
    #[must_use]
    pub fn revision(&self) -> Revision {
        let status = self.client.shared().lock().driver.dispatcher.watches.status(self.id);
        status.revision.expect("a created watch knows where it starts")
    }

    /// Returns whether a node is serving the watch. This is false during a failover or an outage.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.client.shared().lock().driver.dispatcher.watches.status(self.id).is_connected
    }

    /// Asks the node which revision the watch has reached, and returns the updated
    /// [`revision`](Self::revision). Without this call, the revision is updated about every 100 ms.
    ///
    /// # Errors
    /// [`Error::TimedOut`] if no node responds within the client's timeout, or the error that ended
    /// the watch.
    pub async fn progress(&mut self) -> Result<Revision> {
        let client = &self.client;
        client.shared().update(|state| state.driver.dispatcher.watches.request_progress(self.id));
        let status = self.wait_for_status(client.timeout, |status| !status.awaits_progress).await;
        status.ok_or(Error::TimedOut)?.error.map_or_else(|| Ok(self.revision()), Err)
    }

    /// Calls `check` whenever the watch is updated, until it returns a value or `timeout` has
    /// passed. `check` runs under the client's lock.
    async fn wait<T>(
        &self,
        timeout: Duration,
        check: impl FnMut(&mut State) -> Option<T>,
    ) -> Option<T> {
        self.client.shared().wait(&[self.id.into()], self.client.now() + timeout, check).await
    }

    /// Waits until the watch's status satisfies `is_wanted`, or the watch has failed.
    async fn wait_for_status(
        &self,
        timeout: Duration,
        is_wanted: fn(&WatchStatus) -> bool,
    ) -> Option<WatchStatus> {
        self.wait(timeout, |state| {
            Some(state.driver.dispatcher.watches.status(self.id))
                .filter(|status| is_wanted(status) || status.error.is_some())
        })
        .await
    }
}

impl Stream for AsyncWatcher {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let id = self.id;
        let Some(waiter) = &mut self.waiter else { return Poll::Ready(None) };
        let item = waiter.poll(context, |state| state.take_changes(id).transpose());
        if matches!(item, Poll::Ready(Some(Err(_)))) {
            self.waiter = None;
        }
        item
    }
}

impl Drop for AsyncWatcher {
    fn drop(&mut self) {
        self.client.shared().clean_up(|state| state.driver.dispatcher.cancel_watch(self.id));
    }
}
