//! Read-only access to a node, for the metrics and the HTTP pages.

use kvstore_core::time::Instant;
use kvstore_core::types::NodeId;
use kvstore_protocol::client::NodeStatus;
use kvstore_wire::entry::Member;
use litemap::LiteMap;

use super::turns::Turns;
use super::{ElectionSteps, HandshakeCounts, LoopState, PeerTraffic, RequestCounts, TurnTrace};
use crate::replica::{Replica, Transport};

/// The queries that the message bus responds to. The bus depends on this module, so using it
/// through a trait avoids an import cycle.
pub(crate) trait NetworkMetrics: Transport {
    /// Returns whether this node has an established connection to `member` and has heard from it
    /// recently.
    fn hears(&self, member: Member) -> bool;
    /// Returns the members that dial this node but do not respond at their addresses, each with
    /// that address.
    fn unreachable_members(&self) -> Vec<(NodeId, &str)>;
    /// Returns the certificates of recent clients that expire soon, each after its time of expiry.
    fn expiring_clients(&self) -> Vec<(i64, String)>;
    /// Returns a sample of the sockets and their timers.
    fn loop_state(&self) -> LoopState;
}

/// Borrows the parts of a node that the metrics and HTTP pages report on.
pub(crate) struct NodeRef<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) network: &'a dyn NetworkMetrics,
    /// The message bus's latest clock reading. After a sync, it is later than the turn's start.
    pub(crate) now: Instant,
    pub(crate) requests: &'a RequestCounts,
    pub(crate) handshakes: &'a HandshakeCounts,
    pub(crate) reached_limits: &'a LiteMap<String, u64>,
    pub(crate) traffic: &'a PeerTraffic,
    pub(crate) steps: &'a ElectionSteps,
    pub(crate) trace: &'a TurnTrace,
    pub(crate) turns: &'a Turns,
}

impl NodeRef<'_> {
    /// Returns the node's status as shown by `kv_client status`.
    pub(crate) fn status(&self) -> NodeStatus {
        let mut status = self.replica.reports().status(self.now);
        status.resources.extend(self.network.resources());
        status.security = self.network.security();
        status.revocation_file = self.network.revocation_file();
        status.warnings.extend(self.network.warnings());
        if let Err(waiting_for) = &mut status.cluster {
            *waiting_for = self.network.waiting_for();
        }
        status
    }
}
