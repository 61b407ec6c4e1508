//! What a proxy, such as the gateway, needs in order to outlive the nodes and even the cluster that
//! it started with.

use std::collections::BTreeMap;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, LogIndex};
use kvstore_core::wire::layout::to_bytes;
use kvstore_protocol::client::RequestBody;
use kvstore_protocol::client::load::{GatewayMessage, LoadReport};
use kvstore_protocol::hello::MemberAddress;

use super::{Absence, DEFAULT_TIMEOUT, Dispatcher, LinkId};

impl Dispatcher {
    /// Changes four rules of a dispatcher that has not connected yet:
    ///
    /// - It never fails with [`ClusterReplaced`](crate::Error::ClusterReplaced). Its owner judges
    ///   the [`absences`](Self::absences) instead.
    /// - While it has calls, it dials a member that is down about every 6 seconds, without backing
    ///   off.
    /// - It does not use nodes without data, even for a status.
    /// - Once no endpoint is a member, the members serve the requests that otherwise go only to the
    ///   endpoints.
    ///
    /// If `cluster` is given, with the address of one of its nodes, the dispatcher uses only that
    /// cluster.
    pub fn become_proxy(&mut self, cluster: Option<(ClusterId, String)>) {
        if let Some((_, address)) = &cluster {
            self.known.add(address, true);
        }
        self.known.is_proxy = true;
        self.known.cluster = cluster;
    }

    /// Restricts a dispatcher that has not connected yet to its one endpoint, which must be a node
    /// that relays every request for the leader. The dispatcher then follows no redirect, and keeps
    /// its connection during an election.
    pub fn rely_on_relay(&mut self) {
        self.known.relies_on_relay = true;
    }

    /// Declares that the dispatcher's one endpoint is a node in this process, and implies
    /// [`rely_on_relay`](Self::rely_on_relay). The owner must close the connection if that node
    /// stops.
    ///
    /// Watches then keep their connection while the node sends nothing, and calls wait for
    /// [`DEFAULT_TIMEOUT`] before they close it. Creating thousands of watches again on the same
    /// node would delay every other request.
    pub fn use_local_node(&mut self) {
        self.rely_on_relay();
        self.watches.is_node_local = true;
    }

    /// Returns how long the connection to node `index` may make no progress while an attempt is
    /// overdue.
    pub(super) fn stall_timeout(&self, index: usize) -> Duration {
        if self.watches.is_node_local {
            DEFAULT_TIMEOUT
        } else {
            self.known.nodes[index].stall_timeout()
        }
    }

    /// Makes all further stale reads and new watches reflect the log up to `index`, or a higher one
    /// that was given earlier. A node that has applied it serves both without asking the leader.
    pub fn read_locally_after(&mut self, index: LogIndex) {
        self.local_after = self.local_after.max(Some(index));
    }

    /// Makes a dispatcher that has not connected yet tell each node that its owner is a gateway,
    /// which counts the load of its callers itself. If it `sends_reports`, the nodes ask it for
    /// them while `kv_client top` runs.
    pub fn declare_gateway(&mut self, sends_reports: bool) {
        self.gateway_hello = Some(GatewayMessage::Hello { sends_reports });
    }

    /// Takes the connection of the first node that has asked for a report since the last call, if
    /// it is still open.
    pub fn take_report_request(&mut self) -> Option<LinkId> {
        self.report_request.take().filter(|link| self.known.by_link(*link).is_some())
    }

    /// Queues `report` for the node that has asked over `link`. It is never retried, so that no
    /// call is counted twice.
    pub fn send_report(&mut self, link: LinkId, report: &LoadReport) {
        self.send_untracked(link, RequestBody::Gateway(GatewayMessage::Report(to_bytes(report))));
    }

    /// Updates the known addresses from a list of all members.
    pub fn learn_members(&mut self, members: &[MemberAddress]) {
        self.known.learn(members);
    }

    /// Returns the addresses at which a dial has shown, at `since` or later, that no node of the
    /// cluster runs there.
    #[must_use]
    pub fn absences(&self, since: Instant) -> BTreeMap<&str, Absence> {
        let nodes = self.known.nodes.iter().filter(|node| node.has_failed_dial_since(since));
        let mut absences = BTreeMap::new();
        absences.extend(
            nodes.filter_map(|node| {
                Some((node.address.as_str(), node.last_error.as_ref()?.absence?))
            }),
        );
        absences
    }
}
