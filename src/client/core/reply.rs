//! The result of a successful call.

use crate::types::{NodeId, Revision};

/// A result, and how it came about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The result.
    pub value: T,
    /// The revision of the state that it reflects; of a write, the one that it made.
    pub revision: Revision,
    /// The node that answered.
    pub node: NodeId,
    /// How many times the request was sent.
    pub attempts: u32,
    /// Of a write: it had been applied, under the same identity, before this call began.
    pub cached: bool,
}

impl<T> Reply<T> {
    /// The same reply with another value.
    pub fn map<U>(self, to: impl FnOnce(T) -> U) -> Reply<U> {
        let Self { value, revision, node, attempts, cached } = self;
        Reply { value: to(value), revision, node, attempts, cached }
    }
}
