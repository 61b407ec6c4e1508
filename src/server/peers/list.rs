//! What `--peers` may say to a node that belongs to a cluster: where else to look, and not who the members are.

use log::warn;

use crate::types::NodeId;
use crate::wire::entry::Configuration;

/// One entry of `--peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerEntry {
    /// The id that must answer there, if the entry names one.
    pub node: Option<NodeId>,
    /// Where.
    pub address: String,
}

/// Logs where the list contradicts the log. The log is right: an old start line must not keep a member away.
pub fn warn_of_list(entries: &[PeerEntry], configuration: Option<&Configuration>) {
    let Some(configuration) = configuration else { return };
    let ids: Vec<String> = configuration.records().iter().map(|record| record.id.to_string()).collect();
    let ids = ids.join(", ");
    if configuration.records().len() == 1 && !entries.is_empty() {
        warn!(
            "--peers does not make members: this data directory holds a whole cluster, whose only member is node {ids}, \
             and it serves alone. To let another node in: kv_client member add ID"
        );
    }
    for entry in entries {
        if let Some(node) = entry.node.filter(|node| configuration.record(*node).is_none()) {
            let address = &entry.address;
            warn!(
                "--peers names node {node} at {address}, but the members of this cluster are {ids}: correct --peers"
            );
        }
    }
}
