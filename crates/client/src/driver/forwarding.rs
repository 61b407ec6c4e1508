//! Calls and watches that a proxy starts on behalf of its own clients.

use kvstore_core::time::Instant;
use kvstore_core::wire::client::users::Requester;
use kvstore_core::wire::client::{KeyRange, Operation, RequestBody};

use super::Driver;
use crate::core::dispatcher::{CallId, WatchId};
use crate::core::{Error, WatchOptions, WriteId};

/// Starts one call or watch on behalf of a caller. See [`Driver::on_behalf_of`].
#[derive(Debug)]
#[must_use]
pub struct Forwarder<'a> {
    driver: &'a mut Driver,
    caller: Requester,
}

impl Driver {
    /// Returns a handle that starts a call or watch as the user of `caller`.
    ///
    /// The nodes check that user's roles, for every retry and every resumed watch. They accept the name in a caller's
    /// certificate only from a driver whose own certificate is for the user `root`.
    pub fn on_behalf_of(&mut self, caller: Requester) -> Forwarder<'_> {
        Forwarder { driver: self, caller }
    }
}

impl Forwarder<'_> {
    /// Starts a write, like [`Driver::write`].
    ///
    /// # Errors
    /// See [`Driver::write`].
    pub fn write(
        self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) -> Result<CallId, Error> {
        let call = self.driver.write(now, deadline, operation, identity)?;
        self.driver.dispatcher.forward(call, self.caller);
        Ok(call)
    }

    /// Starts any request other than a write or a watch, like [`Driver::request`].
    ///
    /// # Errors
    /// See [`Driver::request`].
    pub fn request(self, now: Instant, deadline: Instant, body: RequestBody) -> Result<CallId, Error> {
        let call = self.driver.request(now, deadline, body)?;
        self.driver.dispatcher.forward(call, self.caller);
        Ok(call)
    }

    /// Opens a watch, like [`Driver::watch`].
    ///
    /// # Errors
    /// See [`Driver::watch`].
    pub fn watch(
        self,
        keys: KeyRange,
        options: WatchOptions,
        create_by: Option<Instant>,
    ) -> Result<WatchId, Error> {
        let watch = self.driver.watch(keys, options, create_by)?;
        self.driver.dispatcher.forward_watch(watch, self.caller);
        Ok(watch)
    }
}
