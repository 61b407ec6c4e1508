//! How a cluster first forms.
//!
//! `decision` has the rule for which node bootstraps, and the reasons to wait. [`Discovery`] keeps
//! this node's progress, and applies that rule to what the other nodes have reported. `dial_wait`
//! says how long a node first waits to be dialled.

mod decision;
mod dial_wait;
mod discovery;

pub(super) use self::decision::{Veto, WaitReason};
pub use self::dial_wait::dial_wait;
#[cfg(test)]
pub(super) use self::dial_wait::dial_wait_pauses;
pub use self::discovery::BootstrapOptions;
pub(super) use self::discovery::Discovery;
