//! The id by which all parts of the client refer to a call.

/// Identifies one call of a client. No two calls that a caller starts have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);
