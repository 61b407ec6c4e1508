//! What a failed connection can prove about an address.

use kvstore_core::types::{ClusterId, Revision};

/// Evidence that no node of the client's cluster runs at an address. A timeout is no such evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The machine refuses connections, or runs a node that has no data.
    Vacant,
    /// A node of another cluster responds, and its store is at this revision.
    OtherCluster(ClusterId, Revision),
}

impl Absence {
    /// Returns the cluster that responds at the address, if one does.
    #[must_use]
    pub fn other_cluster(self) -> Option<ClusterId> {
        if let Self::OtherCluster(cluster, _) = self { Some(cluster) } else { None }
    }
}
