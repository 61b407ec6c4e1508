//! The blocking side of a watch. The dispatcher resumes it, and buffers its changes.

use super::Client;
use super::shared::State;
use crate::client::core::dispatcher::{WatchId, WatchStatus};
use crate::client::core::{Changes, Error, WatchOptions};
use crate::time::Duration;
use crate::types::Revision;
use crate::wire::client::KeyRange;

/// Watches.
impl Client {
    /// Starts watching `keys`, and returns once a node has created the watch.
    ///
    /// The watcher returns every revision that changes those keys: in order, whole, and exactly once. If its
    /// node dies, freezes, is cut off or is removed, it continues on another. It waits through an outage of
    /// any length, but fails with [`Error::ClusterReplaced`] if a restored cluster takes over the addresses.
    ///
    /// ```no_run
    /// # use kvstore::client::{Client, KeyRange, Options, WatchOptions};
    /// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
    /// for changes in client.watch(KeyRange::prefix("config/"), WatchOptions::default())? {
    ///     for event in changes?.events {
    ///         println!("{:?} {:?} at revision {}", event.kind, event.pair.key, event.pair.mod_revision);
    ///     }
    /// }
    /// # Ok::<(), kvstore::client::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Store`] if `options.from` has been compacted. Otherwise the same as a read.
    pub fn watch(&self, keys: KeyRange, options: WatchOptions) -> Result<Watcher, Error> {
        let id = self.shared().update(|driver, now| driver.watch(keys, options, Some(now + self.timeout)))?;
        let watcher = Watcher { client: self.clone(), id, has_failed: false };
        match watcher.wait_for_status(Duration::MAX, |status| status.is_created) {
            Some(WatchStatus { is_created: false, error: Some(error), .. }) => Err(error),
            _ => Ok(watcher),
        }
    }

    /// Starts watching the changes to `keys` after `revision`, without waiting for a node.
    pub(super) fn watch_after(&self, keys: KeyRange, revision: Revision) -> Watcher {
        let options = WatchOptions { from: revision.next(), previous: false };
        let id = self.shared().update(|driver, _| driver.dispatcher_mut().watch(keys, options, None));
        Watcher { client: self.clone(), id, has_failed: false }
    }
}

/// A blocking iterator over the changes to a range of keys, from [`Client::watch`]. Dropping it cancels the
/// watch.
///
/// The iterator ends only after an error. The usual one is
/// [`StoreError::Compacted`](crate::client::StoreError::Compacted): the watcher has fallen so far behind that
/// its next revision is no longer in the history. Read the keys again, and watch from there.
///
/// A watcher that is not read buffers about 1 MiB, plus at most one revision, and delays no other call.
#[derive(Debug)]
#[must_use = "dropping a watcher cancels the watch"]
pub struct Watcher {
    client: Client,
    id: WatchId,
    /// Whether the iterator has returned an error.
    has_failed: bool,
}

impl Watcher {
    /// Waits up to `timeout` for the next revision, and returns `None` if there was none.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Changes>, Error> {
        self.wait(timeout, |state, id| state.take_changes(id).transpose()).transpose()
    }

    /// Returns the revision up to which all changes have been returned. It rises even while the watched keys
    /// do not change, so it is the best point from which another process can continue.
    #[must_use]
    pub fn revision(&self) -> Revision {
        let status = self.client.shared().lock().driver.watch_status(self.id);
        status.revision.expect("a created watch knows where it starts")
    }

    /// Returns whether a node is serving the watch. This is false during a failover or an outage.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.client.shared().lock().driver.watch_status(self.id).is_connected
    }

    /// Asks the node how far the watch has come, and returns the updated [`revision`](Self::revision).
    /// Without this call, it is updated about every 100 ms.
    ///
    /// # Errors
    /// [`Error::TimedOut`] if no node responds within the client's timeout, or the error that ended the
    /// watch.
    pub fn progress(&mut self) -> Result<Revision, Error> {
        self.client.shared().update(|driver, _| driver.request_watch_progress(self.id));
        let status = self.wait_for_status(self.client.timeout, |status| !status.awaits_progress);
        status.ok_or(Error::TimedOut)?.error.map_or_else(|| Ok(self.revision()), Err)
    }

    /// Calls `check` whenever the watch is updated, until it returns a value or `timeout` has passed. `check`
    /// runs under the client's lock.
    fn wait<T>(
        &self,
        timeout: Duration,
        mut check: impl FnMut(&mut State, WatchId) -> Option<T>,
    ) -> Option<T> {
        self.client
            .shared()
            .wait(&[self.id.into()], self.client.now() + timeout, |state| check(state, self.id))
    }

    /// Waits until the watch's status satisfies `is_wanted`, or the watch has failed.
    fn wait_for_status(&self, timeout: Duration, is_wanted: fn(&WatchStatus) -> bool) -> Option<WatchStatus> {
        self.wait(timeout, |state, id| {
            Some(state.driver.watch_status(id)).filter(|status| is_wanted(status) || status.error.is_some())
        })
    }
}

impl Iterator for Watcher {
    type Item = Result<Changes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        self.next_timeout(Duration::MAX).inspect_err(|_| self.has_failed = true).transpose()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if !self.client.shared().is_poisoned() {
            self.client.shared().update(|driver, _| driver.cancel_watch(self.id));
        }
    }
}
