//! **Not stable.** The parts of the client that serve this project's programs and its simulator.
//!
//! Any release may change them.

pub use crate::blocking::Admin;
pub use crate::core::dispatcher;
pub use crate::core::leases::{MIN_RENEWAL_INTERVAL, RENEWALS_PER_TTL};
pub use crate::driver::{connection, system_random};
pub use crate::operations::NodeView;
pub use crate::shared::LocalNode;
pub use crate::shared::clock::{SUSPEND_CHECK_INTERVAL, since_boot};

/// Returns `options` for a client of `node`, which runs in this process.
#[must_use]
pub fn with_local_node(options: crate::Options, node: LocalNode) -> crate::Options {
    crate::Options { local_node: Some(node), ..options }
}

/// Returns `options` for a client that calls `report` with the key of each
/// [custom](dispatcher::lock_name) contender that it waits for.
#[must_use]
pub fn with_custom_contender_report(options: crate::Options, report: fn(&[u8])) -> crate::Options {
    crate::Options { on_custom_contender: Some(report), ..options }
}
