//! The TLS policy of a node.

pub(super) mod encryption;
pub(super) mod renewal;
