//! The rules for bootstrapping a cluster, and the reasons why a node may still have to wait.
//!
//! Every node dials each address in `--peers` and learns the remote node's ID, incarnation and
//! cluster, and which nodes it has met. A node bootstraps only if:
//!
//! * it has met every address in `--peers`,
//! * all IDs differ, and its ID is the lowest,
//! * no node is already in a cluster, and
//! * all nodes report the same set of nodes.
//!
//! One set of data directories therefore cannot form two clusters: all nodes agree on the set, and
//! only one ID in it is the lowest.
//!
//! An empty directory does not prove that there is no cluster: the disk may not be mounted. Each
//! node therefore starts with a [`Veto`], a reason not to bootstrap yet. While the veto applies,
//! the node also omits itself from the set of nodes that it reports. The reported sets then differ,
//! so no other node bootstraps either.
//!
//! A node without data also does not bootstrap once an incoming connection claims to come from an
//! existing cluster, although it cannot verify that claim. Ignoring a true claim would create a
//! second cluster and lose writes. Trusting a false one only delays the bootstrap until a restart.

use std::collections::BTreeSet;
use std::iter;

use kvstore_core::types::{ClusterId, NodeId, in_words, nodes_in_words};
use kvstore_wire::entry::Member;
use thiserror::Error;

use crate::server::peers::addresses::{DialError, Dialler};
use crate::server::peers::identity::old_directory_hint;

/// Why a node takes no part in a bootstrap, whatever its peers report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Veto {
    /// The node has just started, and waits in case an existing cluster dials it. Holds the
    /// remaining wait, as a number of redial pauses.
    #[error("waiting briefly in case an existing cluster dials this node")]
    Delay(u32),
    /// The given node has dialled this node as a member of the given cluster, so a cluster already
    /// exists. It is reported only while no listed peer is in a cluster. This node does not dial the
    /// sender instead, because any process could then draw it into a cluster.
    #[error(
        "this node will not bootstrap because node {0} of cluster {1} has dialled it, and cannot \
         join because its peer list names no member. Check that the data directory is mounted. If \
         its data is lost, list a member, and request a replacement unless you already have; to \
         create a new cluster, stop the existing one and restart this node"
    )]
    Dialled(NodeId, ClusterId),
    /// The node was started with `--join`.
    #[error(
        "the data directory is empty, and this node was started to join an existing cluster. Check \
         that it is mounted, and that the peer list names a member. If no cluster exists yet, start \
         all nodes once without the option to join"
    )]
    Join,
}

/// Why a node has no cluster yet. The node logs this whenever it changes.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WaitReason {
    /// These addresses in `--peers` have not responded yet.
    #[error(
        "no link yet to {at}; start the missing nodes, or correct the peer list",
        at = .0.join(", ")
    )]
    Missing(Vec<String>),
    /// A node responded, but one side rejected the other. Holds the log line.
    #[error("{0}")]
    Rejected(String),
    /// The nodes at these addresses have the same ID. One of them may be this node.
    #[error("id {0} is used twice, at {at}; give each node a different id", at = in_words(.1))]
    SameId(NodeId, Vec<String>),
    /// Several addresses in `--peers` lead to the same node.
    #[error(
        "node {0} is in the peer list more than once, as {at}; remove the duplicate, or correct it \
         if you meant another node",
        at = in_words(.1)
    )]
    SameNode(NodeId, Vec<String>),
    /// Every address in `--peers` leads back to this node.
    #[error(
        "{at} in the peer list is this node itself; correct the address if you meant another node, \
         or remove it for a single-node cluster",
        at = in_words(.0)
    )]
    Alone(Vec<String>),
    /// A node in `--peers` already has a cluster, which may invite this node.
    #[error(
        "node {0} at {1} already belongs to cluster {2}; this node joins once \
         it is added as a member. {hint}",
        hint = old_directory_hint(&.0.to_string())
    )]
    InCluster(NodeId, String, ClusterId),
    /// A node in `--peers` has not reached all the nodes that it lists yet, or has a [`Veto`]. This
    /// is a normal step of a first start.
    #[error("waiting until node {0} at {1} is ready; if this lasts, see that node's log")]
    NotReady(NodeId, String),
    /// A node in `--peers` has reached all the nodes that it lists, but they differ from those that
    /// this node has reached.
    #[error(
        "node {0} at {1} would form a cluster of {nodes}; check that each node lists all the \
         others in the peer list",
        nodes = nodes_in_words(.2)
    )]
    OtherSet(NodeId, String, Vec<NodeId>),
    /// This node has been accepted into a cluster, but has not received any log entry yet.
    #[error("this node has joined the cluster and is waiting for data from the leader")]
    Joined,
    /// This node takes no part in a bootstrap, for the given reason.
    #[error("{0}")]
    Veto(Veto),
    /// All nodes agree, and this node waits for the node with the lowest ID to bootstrap.
    #[error("waiting for node {0} to bootstrap the cluster")]
    Bootstrapper(NodeId),
}

/// Returns the members of the cluster that `local` bootstraps now, or the reason why it waits.
/// `diallers` are the addresses in `--peers`, except those that lead back to this node.
pub(super) fn decide(
    local: Member,
    local_address: &str,
    diallers: &[&Dialler],
) -> Result<BTreeSet<Member>, WaitReason> {
    let mut reports = Vec::new();
    let mut missing = Vec::new();
    for dialler in diallers {
        let address = dialler.address();
        match (&dialler.report, &dialler.last_error) {
            (Some(report), _) => reports.push((report, address)),
            (None, Some(DialError::NoAddress(error))) => {
                missing.push(format!("{address} ({error})"))
            }
            (None, _) => missing.push(address.to_owned()),
        }
    }
    // A node that is listed twice is not simply counted once: if the duplicate is a typo, the
    // cluster would start without the node that was meant.
    let members = reports.iter().map(|(report, at)| (report.member(), *at));
    if let Some((member, at)) = first_duplicate(members) {
        return Err(WaitReason::SameNode(member.id, at));
    }
    let ids = reports.iter().map(|(report, at)| (report.node, *at));
    if let Some((id, at)) = first_duplicate(iter::once((local.id, local_address)).chain(ids)) {
        return Err(WaitReason::SameId(id, at));
    }
    for &(report, at) in &reports {
        if let Some(cluster) = report.cluster {
            return Err(WaitReason::InCluster(report.node, at.to_owned(), cluster));
        }
    }
    if let Some(waiting) = diallers.iter().copied().find_map(last_error) {
        return Err(waiting);
    }
    if !missing.is_empty() {
        return Err(WaitReason::Missing(missing));
    }
    let met = met(local, diallers);
    for (report, at) in reports {
        let theirs: BTreeSet<Member> = report.met.iter().copied().collect();
        // A node omits itself from its report until it is ready.
        if !theirs.contains(&report.member()) {
            return Err(WaitReason::NotReady(report.node, at.to_owned()));
        }
        if theirs != met {
            let ids = theirs.iter().map(|member| member.id).collect();
            return Err(WaitReason::OtherSet(report.node, at.to_owned(), ids));
        }
    }
    let bootstrapper = met.iter().map(|member| member.id).min().unwrap_or(local.id);
    if bootstrapper == local.id { Ok(met) } else { Err(WaitReason::Bootstrapper(bootstrapper)) }
}

/// Returns this node and every node that has responded to a dial.
pub(crate) fn met(local: Member, diallers: &[&Dialler]) -> BTreeSet<Member> {
    let reports = diallers.iter().flat_map(|dialler| &dialler.report);
    reports.map(|report| report.member()).chain([local]).collect()
}

fn last_error(dialler: &Dialler) -> Option<WaitReason> {
    match dialler.last_error.as_ref()? {
        DialError::Rejected(line, _) => Some(WaitReason::Rejected(line.clone())),
        DialError::Twice(id, other) => {
            Some(WaitReason::SameNode(*id, vec![dialler.address().to_owned(), other.clone()]))
        }
        DialError::Other(id) => Some(WaitReason::Rejected(format!(
            "node {id} responds at {}, but the peer list gives a different id for that address; \
             correct the id or the address",
            dialler.address()
        ))),
        DialError::NoAddress(_) => None,
    }
}

/// Returns the first value that was found at more than one address, and those addresses.
fn first_duplicate<'a, T: PartialEq>(
    found: impl Iterator<Item = (T, &'a str)> + Clone,
) -> Option<(T, Vec<String>)> {
    found.clone().find_map(|(value, _)| {
        let same = found.clone().filter(|(other, _)| *other == value);
        let addresses: Vec<String> = same.map(|(_, at)| at.to_owned()).collect();
        (addresses.len() > 1).then_some((value, addresses))
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kvstore_core::types::Incarnation;
    use kvstore_protocol::hello::PeerHello;

    use super::*;
    use crate::server::peers::PeerEntry;
    use crate::server::peers::tests::{hello, member};

    fn peer_list() -> [Dialler; 2] {
        ["b:2", "c:3"].map(|at| Dialler::new(PeerEntry { node: None, address: at.to_owned() }))
    }

    fn report(id: u64, met: &[u64]) -> Option<PeerHello> {
        let met = met.iter().map(|id| member(*id)).collect();
        Some(PeerHello { cluster: None, met, ..hello(id, 1) })
    }

    /// Returns the bootstrap decision of the given node, with one `--peers` address per report.
    fn decision(local: u64, reports: &[Option<PeerHello>]) -> Result<BTreeSet<Member>, WaitReason> {
        let mut diallers = peer_list();
        for (dialler, report) in diallers.iter_mut().zip(reports) {
            dialler.report.clone_from(report);
        }
        decide(member(local), "a:1", &diallers.each_ref()[..reports.len()])
    }

    fn waiting(local: u64, reports: &[Option<PeerHello>]) -> WaitReason {
        decision(local, reports).unwrap_err()
    }

    #[test]
    fn node_without_peers_bootstraps_alone() {
        assert_eq!(decision(1, &[]), Ok([member(1)].into()));
    }

    #[test]
    fn lowest_id_bootstraps_when_all_reports_agree() {
        let all = [report(2, &[1, 2, 3]), report(3, &[3, 2, 1])];
        assert_eq!(decision(1, &all), Ok([member(1), member(2), member(3)].into()));
    }

    #[test]
    fn higher_id_waits_for_the_lowest_when_all_reports_agree() {
        let all = [report(1, &[1, 2, 3]), report(3, &[1, 2, 3])];
        assert_eq!(waiting(2, &all), WaitReason::Bootstrapper(NodeId(1)));
    }

    #[test]
    fn unreached_peer_is_named_in_the_wait_reason() {
        let waiting = waiting(1, &[report(2, &[1, 2]), None]);
        assert_eq!(waiting, WaitReason::Missing(vec!["c:3".to_owned()]));
        assert!(waiting.to_string().contains("c:3"));
    }

    #[test]
    fn peer_that_has_not_met_all_nodes_blocks_bootstrap() {
        for met in [&[1, 2][..], &[]] {
            let waiting = waiting(1, &[report(2, &[1, 2, 3]), report(3, met)]);
            assert_eq!(waiting, WaitReason::NotReady(NodeId(3), "c:3".to_owned()));
        }
    }

    #[test]
    fn peer_with_a_shorter_list_blocks_bootstrap_and_the_lists_are_blamed() {
        let waiting = waiting(1, &[report(2, &[1, 2, 3]), report(3, &[1, 3])]).to_string();
        assert!(waiting.contains("of nodes 1 and 3; check that each node lists all"), "{waiting}");
    }

    #[test]
    fn peer_with_a_longer_list_blocks_bootstrap() {
        let waiting = waiting(1, &[report(2, &[1, 2, 3, 4]), report(3, &[1, 2, 3])]);
        assert_matches!(waiting, WaitReason::OtherSet(NodeId(2), ..));
    }

    #[test]
    fn peer_that_met_another_incarnation_blocks_bootstrap() {
        let mut stale = report(2, &[1, 2, 3]).unwrap();
        stale.met[2].incarnation = Incarnation(7);
        let waiting = waiting(1, &[Some(stale), report(3, &[1, 2, 3])]);
        assert_matches!(waiting, WaitReason::OtherSet(NodeId(2), ..));
    }

    #[test]
    fn peer_in_a_cluster_is_reported_even_if_another_peer_is_missing() {
        let mut other = report(2, &[2]).unwrap();
        other.cluster = Some(ClusterId(9));
        assert_matches!(waiting(1, &[Some(other), None]), WaitReason::InCluster(NodeId(2), ..));
    }

    #[test]
    fn node_listed_twice_blocks_bootstrap_and_both_addresses_are_named() {
        let waiting = waiting(1, &[report(2, &[1, 2]), report(2, &[1, 2])]);
        assert_eq!(
            waiting,
            WaitReason::SameNode(NodeId(2), vec!["b:2".to_owned(), "c:3".to_owned()])
        );
        assert!(
            waiting
                .to_string()
                .starts_with("node 2 is in the peer list more than once, as b:2 and c:3")
        );
    }

    #[test]
    fn rejection_and_dns_failure_appear_in_the_wait_reason() {
        let rejection =
            DialError::Rejected("b:2 rejected this node: id 1 is taken".to_owned(), None);
        let no_address = DialError::NoAddress("Name or service not known".to_owned());
        let said = |errors: [Option<&DialError>; 2]| {
            let mut diallers = peer_list();
            for (dialler, error) in diallers.iter_mut().zip(errors) {
                dialler.last_error = error.cloned();
            }
            decide(member(1), "a:1", &diallers.each_ref()).unwrap_err().to_string()
        };
        assert_eq!(said([None, Some(&rejection)]), "b:2 rejected this node: id 1 is taken");
        let missing = "no link yet to b:2, c:3 (Name or service not known); start the missing \
             nodes, or correct the peer list";
        assert_eq!(said([None, Some(&no_address)]), missing);
    }

    #[test]
    fn id_used_twice_is_named_with_both_addresses() {
        let twin = report(2, &[]).map(|twin| PeerHello { incarnation: Incarnation(7), ..twin });
        let other = waiting(1, &[report(2, &[]), twin]);
        assert_eq!(other, WaitReason::SameId(NodeId(2), vec!["b:2".to_owned(), "c:3".to_owned()]));
        let local = waiting(1, &[report(1, &[]), None]);
        assert_eq!(local, WaitReason::SameId(NodeId(1), vec!["a:1".to_owned(), "b:2".to_owned()]));
    }
}
