//! The driver's calls and watches.
//!
//! Arguments are checked here, before they reach the dispatcher. A node closes the connection if a frame is
//! too large, which would disturb every other call on it.

use kvstore_core::time::Instant;
use kvstore_core::types::Revision;
use kvstore_core::wire::client::{KeyRange, Operation, Outcome, RequestBody, ResponseBody};

use super::Driver;
use super::check::{check_keys, check_operation, check_request};
#[cfg(doc)]
use crate::core::dispatcher::Dispatcher;
use crate::core::dispatcher::{CallId, Completion, WatchId, WatchStatus};
use crate::core::{Changes, Error, WatchOptions, WriteId};

/// Calls. They may take effect in any order, and each finishes by its deadline.
impl Driver {
    /// Starts a write, which is applied at most once however often it is retried. It uses `identity` if given,
    /// like [`Client::with_write_id`](crate::Client::with_write_id), and otherwise an ephemeral session. Its
    /// response is [`ResponseBody::Written`].
    ///
    /// # Errors
    /// Fails if `operation` has an empty key or exceeds a limit. Nothing is sent then.
    pub fn write(
        &mut self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) -> Result<CallId, Error> {
        check_operation(&operation)?;
        Ok(self.dispatcher.begin_write(now, deadline, operation, identity))
    }

    /// Starts any request other than a write or a watch. Its response has the variant that belongs to `body`.
    ///
    /// # Errors
    /// Fails if `body` has an empty key, exceeds a limit, or is a write or part of a watch. Nothing is sent
    /// then.
    pub fn request(&mut self, now: Instant, deadline: Instant, body: RequestBody) -> Result<CallId, Error> {
        check_request(&body)?;
        Ok(self.dispatcher.begin(now, deadline, body))
    }

    /// Abandons a call, so that it is not retried and reports no result. Attempts that have not been sent are
    /// discarded, but a write may still be applied. Does nothing if the call has finished, in which case
    /// [`next_finished`](Self::next_finished) still reports it.
    pub fn cancel(&mut self, call: CallId) {
        self.dispatcher.cancel(call);
    }

    /// Returns whether a node may still be receiving or serving an attempt of `call`, which has failed or was
    /// cancelled. An owner that limits its calls should count such a call until this is false. A turn makes it
    /// false when the responses arrive or their connections time out.
    #[must_use]
    pub fn has_abandoned_attempts(&self, call: CallId) -> bool {
        self.dispatcher.has_abandoned_attempts(call)
    }

    /// Returns whether `call` has an attempt in flight. A call that pauses before a retry may have none.
    #[must_use]
    pub fn awaits_response(&self, call: CallId) -> bool {
        self.dispatcher.awaits_response(call)
    }

    /// Lets the cluster discard the results of writes that fail with [`Error::Unknown`]. Call this if such
    /// writes are never retried under their ids. By default, each one leaves its session behind for ten minutes
    /// to keep the result, and later writes open a new one.
    pub fn discard_unknown_writes(&mut self) {
        self.dispatcher.discard_unknown_writes();
    }

    /// Returns the next call that has finished, with its result. A write that the store rejected is reported
    /// as [`Error::Store`].
    pub fn next_finished(&mut self) -> Option<(CallId, Result<Completion, Error>)> {
        self.finished.pop_front().map(|(call, result)| (call, result.and_then(check_outcome)))
    }

    /// Returns the error that is delaying `call`, such as [`Error::NoLeader`]. Returns `None` if the cause is
    /// unknown or the call has finished.
    #[must_use]
    pub fn blocking_error(&self, call: CallId) -> Option<Error> {
        self.dispatcher.blocking_error(call)
    }
}

/// Watches. The methods that take a [`WatchId`] panic if that watch has been cancelled.
impl Driver {
    /// Opens a watch, which lasts until [`cancel_watch`](Self::cancel_watch), even if it fails. It fails if no
    /// node has created it by `create_by`. After that, or without that limit, it resumes through any outage.
    ///
    /// # Errors
    /// [`TooLarge`](crate::Rejection::TooLarge) if an end of `keys` is too long.
    pub fn watch(
        &mut self,
        keys: KeyRange,
        options: WatchOptions,
        create_by: Option<Instant>,
    ) -> Result<WatchId, Error> {
        check_keys(&keys)?;
        Ok(self.dispatcher.watch(keys, options, create_by))
    }

    /// Declares that a new watch continues a cancelled one. See [`Dispatcher::mark_watch_reopened`].
    pub fn mark_watch_reopened(&mut self, watch: WatchId) {
        self.dispatcher.mark_watch_reopened(watch);
    }

    /// Returns a watch that has something new. See [`Dispatcher::next_updated_watch`].
    pub fn next_updated_watch(&mut self) -> Option<WatchId> {
        self.dispatcher.next_updated_watch()
    }

    /// Takes the watch's next revision, if one has arrived whole. A watch whose changes are not taken buffers
    /// about 1 MiB, plus at most one revision. It delays no events, but other watches may report progress 500 ms late.
    ///
    /// # Errors
    /// Returns the error that ended the watch, once all earlier revisions have been taken.
    pub fn take_changes(&mut self, watch: WatchId) -> Result<Option<Changes>, Error> {
        self.dispatcher.take_changes(watch)
    }

    /// Returns the watches that are in the middle of a revision. See [`Dispatcher::partial_revisions`].
    pub fn partial_revisions(&self) -> impl Iterator<Item = (WatchId, Revision, u64)> {
        self.dispatcher.partial_revisions()
    }

    /// Returns whether a watch has a request to send, so that a [`turn`](Self::turn) is due immediately.
    /// Taking changes can cause this, because it lets the node send more.
    #[must_use]
    pub fn has_watch_requests(&self) -> bool {
        self.dispatcher.has_watch_requests()
    }

    /// Returns the position and state of a watch. The position of an idle watch rises about every 100 ms,
    /// without the watch being reported as updated.
    #[must_use]
    pub fn watch_status(&self, watch: WatchId) -> WatchStatus {
        self.dispatcher.watch_status(watch)
    }

    /// Returns the revision before which the history has been dropped or lies in the older half of its size limit, or
    /// 0 before the first progress notice. Nodes report it only while a watch is open. A consumer that keeps a watch's
    /// position outside this process should store it again once it is below this revision.
    #[must_use]
    pub fn watch_horizon(&self) -> Revision {
        self.dispatcher.watch_horizon()
    }

    /// Asks the watch's node up to which revision it has sent all events. The watch is reported as updated
    /// when the response arrives.
    pub fn request_watch_progress(&mut self, watch: WatchId) {
        self.dispatcher.request_watch_progress(watch);
    }

    /// Ends a watch, and discards the changes that have not been taken.
    pub fn cancel_watch(&mut self, watch: WatchId) {
        self.dispatcher.cancel_watch(watch);
    }
}

/// Converts the outcome of a failed write to an error.
fn check_outcome(reply: Completion) -> Result<Completion, Error> {
    match reply.value {
        ResponseBody::Written { outcome: Outcome::Failed(error), .. } => Err(Error::Store(error)),
        _ => Ok(reply),
    }
}
