//! Notices that another cluster, or a later state of this one, claims this node's address.
//!
//! Both show only in handshakes with nodes that this node's log does not list, and so cannot verify.
//! They therefore neither stop this node nor change its files, and they count only while those nodes
//! keep dialling.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_protocol::hello::PeerHello;

use crate::server::peers::identity::ClusterView;

/// How long a handshake counts as evidence. A running member dials many times as often.
const MEMORY: Duration = Duration::from_secs(3);

/// The latest evidence of each kind, with the time at which it expires and its description.
#[derive(Debug, Default)]
pub(crate) struct RivalClusters {
    other_cluster: Option<(Instant, String)>,
    later_member: Option<(Instant, (NodeId, String))>,
}

impl RivalClusters {
    /// Examines the first hello on a connection, whether or not it is accepted.
    pub(crate) fn on_hello(&mut self, now: Instant, view: &ClusterView, hello: &PeerHello) {
        let (Some(ours), Some(theirs)) = (view.membership.join_record, hello.cluster) else {
            return;
        };
        if theirs != ours.cluster {
            self.on_other_cluster(now, view, &hello.advertise);
        } else if proves_later_members(view, hello) {
            renew(&mut self.later_member, now, || (hello.node, hello.advertise.clone()));
        }
    }

    /// Notes that the node at `address` is in another cluster, although one of the two clusters
    /// expects a member at an address of the other.
    pub(crate) fn on_other_cluster(&mut self, now: Instant, view: &ClusterView, address: &str) {
        renew(&mut self.other_cluster, now, || {
            let message = format!(
                "conflict: node {} and the node at {address} are in different clusters, which claim \
                 the same address. See docs/troubleshooting.md#kvstoreclusterconflict",
                view.local_label()
            );
            log::error!("{message}");
            message
        });
    }

    /// Returns the id and the address of a caller that currently proves that this node's data
    /// directory is an old copy.
    pub(crate) fn later_member(&self, now: Instant) -> Option<&(NodeId, String)> {
        current(&self.later_member, now)
    }

    /// Returns the description of a current conflict with another cluster.
    pub(crate) fn other_cluster(&self, now: Instant) -> Option<&String> {
        current(&self.other_cluster, now)
    }
}

/// Returns whether `hello`, which names this node's cluster, proves that this node is no longer the
/// only voter of the members that it knows.
///
/// Nothing is committed without an only voter, so its log lacks a committed list of members only if
/// it is an old copy. The endorsement shows that the sender has the cluster's log. A sender that is
/// an only voter itself proves nothing, because it could as well be the copy.
fn proves_later_members(view: &ClusterView, hello: &PeerHello) -> bool {
    let is_alone = hello.committed_voters.as_ref().is_some_and(|it| it.voters == [hello.member()]);
    let has_joined_later = hello.joined > view.membership.configured_at()
        && !view.membership.has(hello.member())
        && !view.membership.removed.contains_key(&hello.member());
    view.is_only_voter()
        && hello.is_endorsed
        && !is_alone
        && (has_joined_later || view.check_history(hello).is_err())
}

fn current<T>(evidence: &Option<(Instant, T)>, now: Instant) -> Option<&T> {
    evidence.as_ref().filter(|(until, _)| now < *until).map(|(_, found)| found)
}

/// Extends `evidence`, or begins it with the result of `describe`.
fn renew<T>(evidence: &mut Option<(Instant, T)>, now: Instant, describe: impl FnOnce() -> T) {
    match evidence {
        Some((until, _)) if now < *until => *until = now + MEMORY,
        _ => *evidence = Some((now + MEMORY, describe())),
    }
}
