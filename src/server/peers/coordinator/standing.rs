//! What keeps this node from its cluster, as far as the other nodes show it.

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::hello::{Reject, RejectReason};

use super::Peers;
use crate::server::peers::bootstrap::{Veto, WaitReason};
use crate::server::peers::trust::{CloneCheck, hello_checks, rejections};

/// How long a rejection counts. A rejected node dials many times as often.
const MEMORY: Duration = Duration::from_secs(1);

/// How the other nodes regard this one. It is only reported, so it needs no proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// No node is known to be missing, or to reject this one.
    Accepted,
    /// This node has no leader, and no link to the members at these addresses.
    Missing(Vec<String>),
    /// No cluster has invited this node, and it may not form one.
    NotInvited,
    /// The cluster knows this member by another data directory, or by a later state of this one.
    WrongDirectory,
}

impl Peers {
    /// Remembers what `rejection` says about this node, if it says anything.
    pub(super) fn note_standing(&mut self, now: Instant, rejection: &Reject) {
        let standing = if rejections::is_about_stale_directory(rejection)
            || hello_checks::is_about_taken_id(rejection)
        {
            Standing::WrongDirectory
        } else if rejection.reason == RejectReason::Removed && !self.is_member() {
            Standing::NotInvited
        } else if rejection.reason == RejectReason::Early && !self.is_member() {
            Standing::Accepted
        } else {
            return;
        };
        self.reported_standing = Some((now + MEMORY, standing));
    }

    /// Returns how the other nodes regard this one.
    pub fn standing(&self, now: Instant) -> Standing {
        if self.clone_check == CloneCheck::Confirmed || self.is_outdated(now) {
            return Standing::WrongDirectory;
        }
        if self.view.has_leader {
            return Standing::Accepted;
        }
        if let Some((_, standing)) =
            self.reported_standing.as_ref().filter(|(until, _)| now < *until)
        {
            return standing.clone();
        }
        let missing = self.missing_addresses();
        match self.waiting() {
            Some(WaitReason::Veto(Veto::Dialled(..))) => Standing::WrongDirectory,
            Some(WaitReason::InCluster(..)) => Standing::Accepted,
            _ if !missing.is_empty() => Standing::Missing(missing),
            Some(WaitReason::Veto(Veto::Join)) => Standing::NotInvited,
            _ => Standing::Accepted,
        }
    }

    /// Returns the addresses of the voters without a link or, before this node has a cluster, of the
    /// listed peers that have not responded.
    fn missing_addresses(&self) -> Vec<String> {
        let Some(latest) = self.view.membership.configurations.last() else {
            let listed = self.book.iter().filter(|dialler| dialler.is_listed);
            let missing = listed.filter(|dialler| dialler.report.is_none());
            return missing.map(|dialler| dialler.address().to_owned()).collect();
        };
        let others = latest.voters().filter(|voter| *voter != self.view.local_member());
        let missing = others.filter(|voter| self.link(*voter).is_none());
        missing.filter_map(|voter| Some(latest.record(voter.id)?.address.clone())).collect()
    }
}
