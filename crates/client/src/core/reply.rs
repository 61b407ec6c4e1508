//! The result of a successful call.

use kvstore_core::types::{LogIndex, NodeId, Revision, Term};

use super::error::{Error, Result};

/// The result of a successful call, with details of how it was served.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply<T> {
    /// The call's result, such as the value read or the outcome of a write.
    pub value: T,
    /// The store revision when the node responded. For a write, the revision immediately after it
    /// was applied, which is the revision of its changes if it made any.
    pub revision: Revision,
    /// The index of the last log entry that the node had applied when it responded.
    pub index: LogIndex,
    /// The node's term when it responded.
    pub term: Term,
    /// The node that sent the response.
    pub node: NodeId,
    /// How many times the request was sent. It is 1 if there were no retries.
    pub attempts: u32,
    /// Whether this write had already been applied, under the same id, before the call started.
    /// Always `false` for reads.
    pub cached: bool,
}

impl<T> Reply<T> {
    /// Creates the reply to a call that took one attempt, and whose result was not cached.
    pub fn new(value: T, revision: Revision, index: LogIndex, term: Term, node: NodeId) -> Self {
        Self { value, revision, index, term, node, attempts: 1, cached: false }
    }

    /// Transforms `value` with `to`, and keeps the other fields.
    pub fn map<U>(self, to: impl FnOnce(T) -> U) -> Reply<U> {
        self.header().with_value(to(self.value))
    }

    /// Returns a reply with the same metadata and another value.
    pub(crate) fn with_value<U>(&self, value: U) -> Reply<U> {
        let Self { revision, index, term, node, attempts, cached, .. } = *self;
        Reply { value, revision, index, term, node, attempts, cached }
    }

    /// Returns all fields except the value.
    pub(crate) fn header(&self) -> Reply<()> {
        self.with_value(())
    }

    /// Transforms `value` like [`map`](Self::map), but fails if `to` returns `None`. Use it for a
    /// value that comes from a node and may not have the expected shape.
    pub(crate) fn try_map<U>(self, to: impl FnOnce(T) -> Option<U>) -> Result<Reply<U>> {
        let header = self.header();
        let value = to(self.value).ok_or_else(Error::unexpected_result)?;
        Ok(header.with_value(value))
    }
}
