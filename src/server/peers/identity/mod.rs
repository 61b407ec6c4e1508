//! The identities of this node and of the other members.
//!
//! `membership` has the members according to the log. [`ClusterView`] adds this node's identity and
//! what other members have reported. `proof` shows which key is at the other end of a connection.

mod cluster_view;
mod membership;
mod proof;

pub(crate) use self::cluster_view::addresses_except;
pub(super) use self::cluster_view::{ClusterView, old_directory_hint};
pub use self::cluster_view::{LocalIdentity, ReplacementAdvice};
pub use self::membership::MembershipView;
pub use self::proof::{NodeKey, SurveySigner};
pub(super) use self::proof::{check_guest_response, check_response, is_endorsed};
