//! How a cluster first forms.
//!
//! `decision` has the rule for which node bootstraps, and the reasons to wait. [`Discovery`] keeps
//! this node's progress, and applies that rule to what the other nodes have reported.

mod decision;
mod discovery;

pub(super) use self::decision::{Veto, WaitReason};
#[cfg(test)]
pub(super) use self::discovery::BOOTSTRAP_DELAY_PAUSES;
pub(super) use self::discovery::Discovery;
