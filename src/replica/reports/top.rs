//! What the server needs from the replica to count the load for `kv_client top`: the user of each
//! request, the open watches, and the `Top` requests that have passed the check of their user.

use kvstore_core::time::Instant;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{Request, RequestResult, Response, ResponseBody};

use super::transport::Waiter;
use super::watches::WatchId;
use super::{ClientConnection, Replica};

/// A permitted `Top` request, to which the server must respond.
pub(crate) struct TopRequest {
    pub(crate) client: ClientConnection,
    pub(crate) id: u64,
    /// The number of the last report that the client has.
    pub(crate) after: Option<u64>,
}

/// The user and the start of the keys of a watch.
#[derive(Clone, Copy)]
pub(crate) struct OpenWatch<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) first_key: &'a [u8],
}

impl Replica {
    /// Works like [`on_request`](Self::on_request), but first passes the request and its
    /// author to `observe`.
    pub(crate) fn on_observed_request(
        &mut self,
        now: Instant,
        client: ClientConnection,
        request: Request,
        observe: impl FnOnce(&Self, &Request, &Author),
    ) {
        let mut pending = self.requests.accept(now, client, request);
        self.identify(&mut pending);
        observe(self, &pending.request, &pending.author);
        self.serve(now, pending);
    }

    /// Returns the name of `author`, if authentication is on and this node can verify it.
    pub(crate) fn user_name<'a>(&'a self, author: &'a Author) -> Option<&'a str> {
        self.state.users().name_of(author).ok().flatten()
    }

    /// Returns a watch, unless it has ended.
    pub(crate) fn watch(&self, id: WatchId) -> Option<OpenWatch<'_>> {
        self.watches.get(id).map(|watch| self.describe_watch(watch))
    }

    /// Returns the watches after `last` in the order of their ids, or all if it is `None`.
    pub(crate) fn watches_after(
        &self,
        last: Option<WatchId>,
    ) -> impl Iterator<Item = (WatchId, OpenWatch<'_>)> {
        self.watches.after(last).map(|(id, watch)| (id, self.describe_watch(watch)))
    }

    fn describe_watch<'a>(&'a self, (author, first_key): (&'a Author, &'a [u8])) -> OpenWatch<'a> {
        OpenWatch { user: self.user_name(author), first_key }
    }

    /// Leaves a permitted `Top` request for the server, which has the reports.
    pub(super) fn on_top(&mut self, waiter: Waiter, after: Option<u64>) -> RequestResult {
        self.top_requests.push(TopRequest { client: waiter.client, id: waiter.request, after });
        Ok(())
    }

    /// Takes the `Top` requests that have been permitted since the last call.
    pub(crate) fn take_top_requests(&mut self) -> Vec<TopRequest> {
        std::mem::take(&mut self.top_requests)
    }

    /// Returns a response to the request `id`, whose header reflects this node's current state.
    pub(crate) fn response(&self, id: u64, body: ResponseBody) -> Response {
        self.header().response(id, body)
    }
}
