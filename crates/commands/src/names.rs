//! Fetches the members' names, and finds the member that an argument refers to.

use std::time::Duration;

use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Error, Rejection};
use kvstore_core::types::{NodeId, in_words};
use kvstore_protocol::client::MemberNames;

use crate::Failure;

/// The longest wait for names that only decorate a result.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the names of the members, or none if the request fails. `ids` are the members to show,
/// and `timeout` is that of the whole command.
pub(crate) fn fetch(
    client: &Client,
    mut ids: impl Iterator<Item = NodeId>,
    timeout: Duration,
) -> MemberNames {
    // Only `kv_etcd` has names, and its ids are hexadecimal.
    if ids.all(NodeId::is_decimal) {
        return MemberNames::default();
    }
    let client = client.with_timeout(OPTIONAL_TIMEOUT.min(timeout / 2));
    client.member_names().map(|reply| reply.value).unwrap_or_default()
}

/// Returns the id of the member that `argument` refers to. An argument that is a valid id is never
/// taken as a name.
pub(crate) fn resolve(client: &Client, argument: &str) -> Result<NodeId, Failure> {
    if let Ok(id) = argument.parse() {
        return Ok(id);
    }
    let usage = |problem: &str| Failure::Usage(format!("{argument:?} {problem}"));
    let names = client.member_names().map_err(|error| match error {
        Error::Rejected { reason: Rejection::Malformed, .. } => {
            usage("is not a node id, and a name needs release 0.3 on the node")
        }
        error => error.into(),
    })?;
    match &Vec::from_iter(names.value.ids_of(argument))[..] {
        [id] => Ok(*id),
        [] => Err(usage("is neither a node id nor the name of a member")),
        ids => Err(usage(&format!("is the name of {}: give one of these ids", in_words(ids)))),
    }
}
