//! Collects the members' names, and finds the member that an argument refers to.

use kvstore_client::Client;
use kvstore_client::unstable::{Admin, NodeView};
use kvstore_core::types::{NodeId, in_words};
use kvstore_protocol::client::MemberNames;

use crate::Failure;

/// Returns the names of the members, as the nodes that have responded know them.
pub(crate) fn of(nodes: &[NodeView]) -> MemberNames {
    let mut names = MemberNames::default();
    nodes.iter().flat_map(|node| &node.status).for_each(|status| names.extend(&status.names));
    names
}

/// Returns the id of the member that `argument` refers to. An argument that is a valid id is never
/// taken as a name.
pub(crate) fn resolve(client: &Client, argument: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = argument.parse() {
        return Ok(id);
    }
    let usage = |problem: &str| Failure::Usage(format!("{argument:?} {problem}"));
    let names = client.status()?.value.names;
    match &Vec::from_iter(names.ids_of(argument))[..] {
        [id] => Ok(*id),
        [] => Err(usage("is neither a node id nor the name of a member")),
        ids => Err(usage(&format!("is the name of {}: give one of these ids", in_words(ids)))),
    }
}
