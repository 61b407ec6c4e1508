//! What the server needs from the replica to count the load for `kv_client top`: the user and the
//! work of each request, the open watches, and the `Top` requests that have passed the permission
//! check.

use kvstore_protocol::client::RequestBody;
use kvstore_protocol::client::users::Author;

use super::Reports;
use crate::replica::transport::ClientConnection;
use crate::replica::watches::WatchId;

/// A `Top` request that has passed the permission check, and to which the server must respond.
pub(crate) struct TopRequest {
    pub(crate) client: ClientConnection,
    pub(crate) id: u64,
    /// The number of the last report that the client has.
    pub(crate) after: Option<u64>,
}

/// The user of a watch, and the first key of its range.
#[derive(Clone, Copy)]
pub(crate) struct OpenWatch<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) first_key: &'a [u8],
}

impl<'a> Reports<'a> {
    /// Returns the name of `author`, if authentication is on and this node can verify it.
    pub(crate) fn user_name(self, author: &'a Author) -> Option<&'a str> {
        self.state.users().name_of(author).ok().flatten()
    }

    /// Returns the estimate of work by which this node would schedule `request`, in bytes.
    pub(crate) fn estimate(self, request: &RequestBody) -> u64 {
        match request {
            RequestBody::Write(write) => self.state.estimate_write(&write.operation, 0),
            read => self.state.estimate_read(read),
        }
    }

    /// Returns a watch, unless it has ended.
    pub(crate) fn watch(self, id: WatchId) -> Option<OpenWatch<'a>> {
        self.watches.get(id).map(|watch| self.describe_watch(watch))
    }

    /// Returns the watches after `last` in the order of their ids, or all if it is `None`.
    pub(crate) fn watches_after(
        self,
        last: Option<WatchId>,
    ) -> impl Iterator<Item = (WatchId, OpenWatch<'a>)> {
        self.watches.after(last).map(move |(id, watch)| (id, self.describe_watch(watch)))
    }

    fn describe_watch(self, (author, first_key): (&'a Author, &'a [u8])) -> OpenWatch<'a> {
        OpenWatch { user: self.user_name(author), first_key }
    }
}
