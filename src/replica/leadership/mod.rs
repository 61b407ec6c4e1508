//! Finds out which members are slow, and decides which voter should lead.

mod leader_choice;
mod slowness;

pub(super) use leader_choice::LeaderChoice;
pub(super) use slowness::{Slowness, describe_contact};
