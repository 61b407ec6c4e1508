//! The result of a successful call.

use crate::types::{NodeId, Revision};

/// The result of a successful call, with details of how it was served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The call's result, such as the value read or the outcome of a write.
    pub value: T,
    /// For a read, the revision of the state that was read. For a write, the revision at which it was
    /// applied.
    pub revision: Revision,
    /// The node that sent the response.
    pub node: NodeId,
    /// How many times the request was sent. It is 1 if there were no retries.
    pub attempts: u32,
    /// Whether this write had already been applied, under the same id, before the call started. Always
    /// `false` for reads.
    pub cached: bool,
}

impl<T> Reply<T> {
    /// Transforms `value` with `to`, and keeps the other fields.
    pub fn map<U>(self, to: impl FnOnce(T) -> U) -> Reply<U> {
        let Self { value, revision, node, attempts, cached } = self;
        Reply { value: to(value), revision, node, attempts, cached }
    }
}
