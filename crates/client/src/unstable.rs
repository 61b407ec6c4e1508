//! **Not stable.** The parts of the client that serve this project's programs and its simulator.
//!
//! Any release may change them.

pub use crate::blocking::Admin;
pub use crate::core::dispatcher;
pub use crate::core::leases::{MIN_RENEWAL_INTERVAL, RENEWALS_PER_TTL};
pub use crate::driver::{connection, system_random};
pub use crate::operations::{DELETE_ALL_ADVICE, GRANT_ADVICE, NodeView};
pub use crate::shared::LocalNode;
pub use crate::shared::clock::{SUSPEND_CHECK_INTERVAL, since_boot};
use crate::{AsyncClient, AsyncMirror, Error};

/// Returns `options` for a client of `node`, which runs in this process.
#[must_use]
pub fn with_local_node(options: crate::Options, node: LocalNode) -> crate::Options {
    crate::Options { local_node: Some(node), ..options }
}

/// Returns the client that replaces `inherited` in the child of a fork. It has the same options, user
/// and cluster, and its own connections and sessions, which the replacements of all clones share. The
/// child must never use or drop `inherited`.
///
/// # Errors
/// The same as [`AsyncClient::connect`].
pub fn client_in_child(inherited: &AsyncClient) -> Result<AsyncClient, Error> {
    inherited.in_child()
}

/// Returns the mirror that replaces `inherited` in the child of a fork, like [`client_in_child`]. It
/// shows the last contents of `inherited` until it has read its keys again.
///
/// # Errors
/// The same as [`AsyncClient::connect`].
pub fn mirror_in_child(inherited: &AsyncMirror) -> Result<AsyncMirror, Error> {
    inherited.in_child()
}
