//! The rules for what this node trusts.
//!
//! | file | question |
//! |---|---|
//! | `hello_checks` | May the sender of this hello be a member of this cluster? |
//! | `moved_members` | Is this member trusted at this address? |
//! | `rejections` | Must this node act on this rejection? |
//! | `clone_check` | Does this node itself run on a clone of a data directory? |
//! | `rivals` | Does another cluster, or a later state of this one, claim this node's address? |
//! | `witnesses` | What do the members that reject this node say about their logs? |

mod clone_check;
pub(super) mod hello_checks;
mod moved_members;
pub(super) mod rejections;
mod rivals;
mod witnesses;

pub(super) use self::clone_check::CloneCheck;
pub(super) use self::moved_members::AlternateAddresses;
pub(super) use self::rivals::RivalClusters;
pub(super) use self::witnesses::{Witness, Witnesses};
