//! What a node does when another node rejects it.
//!
//! **A node exits or changes durable state only if a verified current member, or its own committed
//! log, says so.** A rejection can arrive before the handshake is complete, from any process that
//! listens at the dialled address, so it is normally just logged and the dial is repeated. A node
//! acts on only two rejections: "you were removed" and "your data directory is outdated". The
//! sender must be in this node's latest configuration, must have proven its key, and must either
//! have a link to this node or have been dialled at its address in that configuration. Only the
//! report of [another history](super::witnesses) counts from a member that is known to be an old copy.
//!
//! A member whose data directory was rolled back can pass these checks, although its log may have
//! diverged. So a node sends "you were removed" only if it has applied that removal itself
//! ([`MembershipView::removed`](crate::server::peers::MembershipView::removed)). A node's absence
//! from the configuration proves nothing, because the data directory may predate that node.

use kvstore_core::types::LogIndex;
use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};

use crate::server::peers::identity::ClusterView;

/// Returns whether `rejection` must carry the sender's hello. That is the case if it reports a
/// removal or a rollback, because the receiver verifies the sender before acting on those.
pub(crate) fn needs_sender(rejection: &Reject) -> bool {
    is_about_stale_directory(rejection)
        || matches!(rejection.reason, RejectReason::SenderIsOldCopy | RejectReason::Diverged)
        || rejection.removed > Some(LogIndex::ZERO)
}

pub(crate) fn is_about_stale_directory(rejection: &Reject) -> bool {
    matches!(rejection.reason, RejectReason::OldBoot | RejectReason::StaleDirectory)
}

/// Returns the hello attached to `rejection`, if it names this node's cluster. The caller must
/// still verify the sender.
pub(crate) fn sender<'a>(view: &ClusterView, rejection: &'a Reject) -> Option<&'a PeerHello> {
    let cluster = view.membership.configurations.last()?.cluster;
    rejection.sender.as_deref().filter(|sender| sender.cluster == Some(cluster))
}

/// Returns whether `sender` is another current member with its key, and the log records it at
/// `address`. Its data directory may have been rolled back.
pub(crate) fn is_current_member_at(view: &ClusterView, address: &str, sender: &PeerHello) -> bool {
    let record = view.membership.current_record(sender.member());
    sender.node != view.local_id()
        && record.is_some_and(|record| record.addresses().any(|at| at == address))
        && view.check_key(sender).is_ok()
}

/// Returns the log index at which `rejection` says that this node was removed. Returns `None` if it
/// reports no removal, or if the local committed log contradicts it, because that log is more
/// reliable than any member's report.
pub(crate) fn removal(view: &ClusterView, rejection: &Reject) -> Option<LogIndex> {
    let membership = &view.membership;
    let is_contradicted =
        |index| index <= membership.committed && membership.has_permanently(view.local_member());
    rejection.removed.filter(|index| !is_contradicted(*index))
}
