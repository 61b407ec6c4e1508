//! Translates rejections for members that still run 0.5, which knows fewer reasons and no history.
//! This file is needed for as long as such a member may run beside this release.

use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};

/// The first cluster version whose nodes decode every [`Reject`].
const REASONS_VERSION: u32 = 6;

/// The words by which 0.5 tells a taken id from a missing invitation.
pub(super) const TAKEN_ID: &str = "belongs to another data directory";

/// Returns `rejection` in a form that `receiver` understands.
pub(crate) fn for_receiver(receiver: &PeerHello, rejection: Reject) -> Reject {
    if receiver.versions.highest >= REASONS_VERSION {
        return rejection;
    }
    let (reason, sender) = match rejection.reason {
        RejectReason::TakenId => (RejectReason::Removed, rejection.sender),
        RejectReason::Diverged => (RejectReason::Contradiction, rejection.sender),
        RejectReason::SenderIsOldCopy => (RejectReason::Contradiction, None),
        reason => (reason, rejection.sender),
    };
    Reject { reason, sender, history: None, ..rejection }
}

/// Returns the reason that this release would have sent in place of that of `rejection`.
pub(crate) fn reason_of(rejection: &Reject) -> RejectReason {
    match rejection {
        Reject { reason: RejectReason::Removed, message, .. } if message.contains(TAKEN_ID) => {
            RejectReason::TakenId
        }
        Reject { reason: RejectReason::Contradiction, sender: Some(_), history: None, .. } => {
            RejectReason::Diverged
        }
        _ => rejection.reason,
    }
}
