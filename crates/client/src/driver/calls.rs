//! The methods of `Driver` that start calls and watches.
//!
//! Arguments are checked here, before they reach the dispatcher. A node closes the connection if a
//! frame is too large, which would disturb every other call on it.

use kvstore_core::time::Instant;
use kvstore_protocol::client::{KeyRange, Operation, Outcome, RequestBody, ResponseBody};

use super::Driver;
use super::check::{check_keys, check_operation, check_request};
use crate::core::dispatcher::{CallId, CallResult, WatchId};
use crate::core::{Error, Result, WatchOptions, WriteId};

/// Calls and watches. Calls may take effect in any order, and each finishes by its deadline.
impl Driver {
    /// Starts a write, which is applied at most once however often it is retried. It uses
    /// `identity` if given, like [`Client::with_write_id`](crate::Client::with_write_id), and
    /// otherwise an ephemeral session. Its response is [`ResponseBody::Written`].
    ///
    /// # Errors
    /// Fails if `operation` has an empty key or exceeds a limit. Nothing is sent then.
    pub fn write(
        &mut self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) -> Result<CallId> {
        check_operation(&operation)?;
        Ok(self.dispatcher.begin_write(now, deadline, operation, identity))
    }

    /// Starts any request other than a write or a watch. Its response has the variant that belongs
    /// to `body`.
    ///
    /// # Errors
    /// Fails if `body` has an empty key, exceeds a limit, or is a write or part of a watch. Nothing
    /// is sent then.
    pub fn request(
        &mut self,
        now: Instant,
        deadline: Instant,
        body: RequestBody,
    ) -> Result<CallId> {
        check_request(&body)?;
        Ok(self.dispatcher.begin(now, deadline, body))
    }

    /// Returns the next call that has finished, with its result. A write that the store rejected is
    /// reported as [`Error::Store`].
    pub fn next_finished(&mut self) -> Option<(CallId, CallResult)> {
        let (call, result) = self.finished.pop_front()?;
        let result = result.and_then(|reply| match reply.value {
            ResponseBody::Written { outcome: Outcome::Failed(error), .. } => {
                Err(Error::Store(error))
            }
            _ => Ok(reply),
        });
        Some((call, result))
    }

    /// Opens a watch, which lasts until it is cancelled, even if it fails. It fails if no node has
    /// created it by `create_by`. After that, or without that limit, it resumes through any outage.
    ///
    /// # Errors
    /// [`TooLarge`](crate::Rejection::TooLarge) if an end of `keys` is too long.
    pub fn watch(
        &mut self,
        keys: KeyRange,
        options: WatchOptions,
        create_by: Option<Instant>,
    ) -> Result<WatchId> {
        check_keys(&keys)?;
        Ok(self.dispatcher.watch(keys, options, create_by))
    }
}
