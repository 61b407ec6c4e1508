//! Tells the operator how to start the node that a `member` command has invited.

use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Member};
use kvstore_core::types::NodeId;
use kvstore_protocol::client::MemberChange;

use crate::Failure;

/// The maximum number of addresses in the `--peers` option suggested for a new node. One live peer
/// is enough.
const NAMED_PEERS: usize = 3;

/// The node that a change may invite.
pub(crate) struct Newcomer {
    id: NodeId,
    /// Whether the members run `kv_etcd`, which is the only program that stores metadata in their
    /// records.
    runs_kv_etcd: bool,
}

impl Newcomer {
    /// Returns the node that `change` may invite, if any.
    ///
    /// # Errors
    /// Fails if the members run `kv_etcd` and a new member has no address. `kv_etcd` has no option
    /// for its id and finds its invitation by address, so that node could never join. Also fails if
    /// etcdctl would display the new id differently.
    pub(crate) fn of(change: &MemberChange, client: &Client) -> Result<Option<Self>, Failure> {
        let (id, address) = match change {
            MemberChange::Add { id, address, .. } => (*id, address),
            MemberChange::Replace { old, new, address } => (new.unwrap_or(*old), address),
            _ => return Ok(None),
        };
        // Unlike the roster, the list waits for a cluster that is still forming.
        client.members()?;
        let configuration = client.roster()?.value.configuration;
        let runs_kv_etcd = configuration.records().iter().any(|record| !record.metadata.is_empty());
        let is_new_to_kv_etcd = runs_kv_etcd && configuration.record(id).is_none();
        // Reject an id that etcdctl displays differently. Copied between `kv_client` and etcdctl,
        // it could name another member.
        if is_new_to_kv_etcd && id > NodeId(9) && id.is_decimal() {
            return Err(Failure::Usage(format!(
                "etcdctl would show the id {id} as {:x}: choose one digit, or 11 to 16 hexadecimal \
                 digits",
                id.0
            )));
        }
        let is_invited = !matches!(change, MemberChange::Replace { new: None, .. });
        if is_new_to_kv_etcd && is_invited && address.is_none() {
            return Err(Failure::Usage(
                "the members run kv_etcd, so a new one must be invited at the host and port of its \
                 peer URL. Repeat the command with --address HOST:PORT"
                    .to_owned(),
            ));
        }
        Ok(Some(Self { id, runs_kv_etcd }))
    }

    /// Describes how to start the new node. Returns `None` unless its entry in `members` is still
    /// waiting for a node to join.
    pub(crate) fn advice(&self, members: &[Member]) -> Option<String> {
        let id = self.id;
        let address =
            &members.iter().find(|member| member.id == id && member.is_awaited())?.address;
        let place = if address.is_empty() { String::new() } else { format!(" at {address}") };
        let general = format!(
            "It joins as soon as its service or container runs{place} with an empty data directory."
        );
        if self.runs_kv_etcd {
            return Some(format!(
                "{general}\nGive kv_etcd --initial-cluster-state=existing, and an \
                 --initial-cluster with its own peer URL and those of the other members"
            ));
        }
        let port = address.rsplit_once(':').map_or("PORT", |(_, port)| port);
        let others = members.iter().filter(|member| member.id != id);
        let peers = peers(others.map(|member| (&*member.address, member.lag.is_some())));
        Some(format!(
            "{general}\nIf you start nodes by hand, run this on its machine. Add an empty \
             --data-dir, and --host, --advertise and the certificates as needed:\n    kvstore --id {id} --port {port} \
             --peers {peers} --join"
        ))
    }
}

/// Returns the value of `--peers`, given each member's address and whether that member responds.
fn peers<'a>(members: impl Iterator<Item = (&'a str, bool)>) -> String {
    let mut members = Vec::from_iter(members.filter(|(address, _)| !address.is_empty()));
    members.sort_by_key(|(_, responds)| !responds);
    Vec::from_iter(members.iter().take(NAMED_PEERS).map(|(address, _)| *address)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_command_lists_three_peers_and_prefers_responsive_ones() {
        let members =
            [("a", true), ("b", false), ("", true), ("c", false), ("d", true), ("e", true)];
        assert_eq!(peers(members.into_iter()), "a,d,e");
    }
}
