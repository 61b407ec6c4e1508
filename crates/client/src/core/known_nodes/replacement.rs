//! Decides when another cluster has replaced the client's cluster.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::ClusterId;
use litemap::LiteMap;

use super::{KnownNode, KnownNodes};
use crate::core::error::Error;

/// How long another cluster must hold the addresses of the dispatcher's cluster before the
/// dispatcher fails with [`Error::ClusterReplaced`]. The delay lets the dispatcher survive a
/// restart of its cluster while an unrelated node runs at one of its addresses.
pub const REPLACEMENT_DELAY: Duration = Duration::from_secs(5);

impl KnownNodes {
    /// Fails the client with [`Error::ClusterReplaced`] if another cluster has held its cluster's
    /// addresses for [`REPLACEMENT_DELAY`], and a dial to every known address has failed after
    /// that. Time alone proves nothing, because an idle client may not have dialled the other
    /// members.
    pub(super) fn check_for_replacement(&mut self, now: Instant) {
        if self.is_proxy {
            return;
        }
        let Some(error) = self.displacement() else {
            self.displaced_since = None;
            return;
        };
        let due = *self.displaced_since.get_or_insert(now) + REPLACEMENT_DELAY;
        if self.nodes.iter().all(|node| node.has_failed_dial_since(due)) {
            self.conflict.get_or_insert(error);
        }
    }

    /// Returns the error that describes the other cluster, if the client's cluster is *displaced*:
    /// none of its nodes is connected, and another cluster responds at all of the caller's
    /// endpoints or at the addresses of a majority of the members.
    fn displacement(&self) -> Option<Error> {
        let (ours, _) = self.cluster.as_ref()?;
        let (address, theirs) =
            self.nodes.iter().find_map(|node| Some((&node.address, node.other_cluster()?)))?;
        let is_connected = self.nodes.iter().any(KnownNode::is_up);
        let is_taken = |node: &KnownNode| node.other_cluster().is_some();
        let has_all_endpoints = self.nodes.iter().filter(|node| node.given).all(is_taken);
        // Count ids, because one member may have several addresses.
        let mut members = LiteMap::new_vec();
        for node in &self.nodes {
            if let Some(id) = node.id {
                *members.entry(id).or_insert(false) |= is_taken(node);
            }
        }
        let taken = members.values().filter(|is_taken| **is_taken).count();
        (!is_connected && (has_all_endpoints || members.len() < 2 * taken))
            .then(|| Error::ClusterReplaced { old: *ours, new: theirs, address: address.clone() })
    }
}

impl KnownNode {
    /// Returns the cluster that responded to the latest dial, if it was not the client's cluster.
    fn other_cluster(&self) -> Option<ClusterId> {
        self.last_error.as_ref()?.absence?.other_cluster()
    }

    pub(in crate::core) fn has_failed_dial_since(&self, since: Instant) -> bool {
        self.failed_dial.is_some_and(|(_, at)| since <= at)
    }
}
