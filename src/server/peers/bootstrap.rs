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
//! node therefore has a [`Veto`], a reason not to bootstrap yet. While the veto applies, the node
//! also omits itself from the set of nodes that it reports. The reported sets then differ, so no
//! other node bootstraps either.

use std::collections::BTreeSet;

use kvstore_core::types::{ClusterId, NodeId, in_words};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{Member, PublicKey};
use thiserror::Error;

use super::dialler::DialError;

/// The bootstrap state that a node in `--peers` reported when this node dialled it. The report is
/// discarded when the connection to that node is lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerReport {
    /// The node that responded.
    pub member: Member,
    /// The `HOST:PORT` that the node advertises.
    pub address: String,
    /// The node's cluster, if it has one.
    pub cluster: Option<ClusterId>,
    /// The nodes that the reporting node has reached. It includes itself only once it agrees to a
    /// bootstrap.
    pub met: Vec<Member>,
    /// The cluster versions that the node supports.
    pub versions: VersionRange,
    /// The key that the node has proven, if any.
    pub key: Option<PublicKey>,
}

/// The local node, as input to the bootstrap decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct BootstrapNode<'a> {
    /// This node's ID and incarnation.
    pub member: Member,
    /// The `HOST:PORT` that this node advertises.
    pub address: &'a str,
}

/// One address in `--peers`, as input to the bootstrap decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerListEntry<'a> {
    /// The `HOST:PORT` as written in `--peers`.
    pub address: &'a str,
    /// The bootstrap state reported by the node at this address, or `None` while that node is not
    /// connected.
    pub report: Option<&'a PeerReport>,
    /// Why connecting to this address failed, such as a rejection or a DNS error. `None` if no
    /// specific cause is known.
    pub last_error: Option<&'a DialError>,
}

impl PeerListEntry<'_> {
    fn name(&self) -> String {
        match self.last_error {
            Some(DialError::NoAddress(error)) => format!("{} ({error})", self.address),
            _ => self.address.to_owned(),
        }
    }
}

/// Whether this node bootstraps a cluster now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// This node bootstraps a cluster with these members.
    Bootstrap(Vec<Member>),
    /// This node waits, for the given reason.
    Wait(WaitReason),
}

/// Why a node takes no part in a bootstrap, whatever its peers report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Veto {
    /// The node has just started, and waits in case an existing cluster dials it. Holds the
    /// remaining wait, as a number of redial pauses.
    #[error("waiting briefly in case an existing cluster dials this node")]
    Delay(u32),
    /// The given node has dialled this node as a member of the given cluster, so a cluster already
    /// exists.
    #[error(
        "this node will not bootstrap because node {0} of cluster {1} has dialled it. Check that \
         --data-dir is mounted, or replace the member if its data is lost; to create a new \
         cluster, stop the existing one and restart this node"
    )]
    Dialled(NodeId, ClusterId),
    /// The node was started with `--join`.
    #[error(
        "the data directory is empty, and this node was started to join an existing cluster. Check \
         that --data-dir is mounted, and that the peer list names a member"
    )]
    Join,
}

/// Why a node has no cluster yet. The node logs this once per second.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WaitReason {
    /// These addresses in `--peers` have not responded yet.
    #[error("no link yet to {at}; start the missing nodes, or correct the peer list", at = .0.join(", "))]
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
         it is added as a member"
    )]
    InCluster(NodeId, String, ClusterId),
    /// A node in `--peers` has reached a different set of nodes than this node has. Either it has
    /// not reached all of them yet, or its `--peers` differs.
    #[error(
        "node {0} at {1} has reached {met} so far; check that each node lists all \
         the others in the peer list, then check that node's log",
        met = list_nodes(.2)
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

fn list_nodes(ids: &[NodeId]) -> String {
    let names: Vec<String> = ids.iter().map(|id| format!("node {id}")).collect();
    if names.is_empty() { "no nodes".to_owned() } else { names.join(", ") }
}

/// Decides whether this node bootstraps a cluster, given the state of each address in `--peers`.
pub(super) fn decide(local: BootstrapNode<'_>, entries: &[PeerListEntry<'_>]) -> Decision {
    let BootstrapNode { member, address } = local;
    let contradiction = same_node(entries).or_else(|| same_id(member, address, entries));
    if let Some(waiting) = contradiction.or_else(|| in_cluster(entries)) {
        return Decision::Wait(waiting);
    }
    if let Some(waiting) = entries.iter().find_map(last_error) {
        return Decision::Wait(waiting);
    }
    let missing = entries.iter().filter(|entry| entry.report.is_none());
    let missing: Vec<String> = missing.map(|entry| entry.name()).collect();
    if !missing.is_empty() {
        return Decision::Wait(WaitReason::Missing(missing));
    }
    let met = met(member, entries);
    if let Some(waiting) = other_set(&met, entries) {
        return Decision::Wait(waiting);
    }
    let bootstrapper = met.iter().map(|member| member.id).min().unwrap_or(member.id);
    if bootstrapper == member.id {
        Decision::Bootstrap(met.into_iter().collect())
    } else {
        Decision::Wait(WaitReason::Bootstrapper(bootstrapper))
    }
}

/// Returns this node and every node that has responded to a dial.
pub(super) fn met(local: Member, entries: &[PeerListEntry<'_>]) -> BTreeSet<Member> {
    let reports = entries.iter().filter_map(|entry| entry.report);
    reports.map(|report| report.member).chain([local]).collect()
}

fn last_error(entry: &PeerListEntry<'_>) -> Option<WaitReason> {
    match entry.last_error? {
        DialError::Rejected(line, _) => Some(WaitReason::Rejected(line.clone())),
        DialError::Twice(id, other) => {
            Some(WaitReason::SameNode(*id, vec![entry.address.to_owned(), other.clone()]))
        }
        DialError::Other(id) => Some(WaitReason::Rejected(format!(
            "node {id} responds at {}, but the peer list gives a different id for that address; \
             correct the id or the address",
            entry.address
        ))),
        DialError::NoAddress(_) => None,
    }
}

/// Detects a node that is listed twice in `--peers`. The duplicate is not simply ignored: if it is
/// a typo, the cluster would start without the node that was meant.
fn same_node(entries: &[PeerListEntry<'_>]) -> Option<WaitReason> {
    let member = |entry: &PeerListEntry<'_>| entry.report.map(|report| report.member);
    entries.iter().filter_map(member).find_map(|one| {
        let at = entries.iter().filter(|entry| member(entry) == Some(one));
        let at: Vec<String> = at.map(|entry| entry.address.to_owned()).collect();
        (at.len() > 1).then_some(WaitReason::SameNode(one.id, at))
    })
}

fn same_id(
    local: Member,
    local_address: &str,
    entries: &[PeerListEntry<'_>],
) -> Option<WaitReason> {
    let known = entries.iter().filter_map(|entry| Some((entry.report?.member.id, entry.address)));
    let known: Vec<(NodeId, &str)> = [(local.id, local_address)].into_iter().chain(known).collect();
    known.iter().find_map(|(id, _)| {
        let at: Vec<String> = known
            .iter()
            .filter(|(other, _)| other == id)
            .map(|(_, address)| (*address).to_owned())
            .collect();
        (at.len() > 1).then_some(WaitReason::SameId(*id, at))
    })
}

fn in_cluster(entries: &[PeerListEntry<'_>]) -> Option<WaitReason> {
    entries.iter().find_map(|entry| {
        let report = entry.report?;
        Some(WaitReason::InCluster(report.member.id, entry.address.to_owned(), report.cluster?))
    })
}

fn other_set(met: &BTreeSet<Member>, entries: &[PeerListEntry<'_>]) -> Option<WaitReason> {
    entries.iter().find_map(|entry| {
        let report = entry.report?;
        let theirs: BTreeSet<Member> = report.met.iter().copied().collect();
        let ids = || theirs.iter().map(|member| member.id).collect();
        (theirs != *met)
            .then(|| WaitReason::OtherSet(report.member.id, entry.address.to_owned(), ids()))
    })
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::Incarnation;

    use super::*;

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id * 100) }
    }

    fn report(id: u64, met: &[u64]) -> Option<PeerReport> {
        let met = met.iter().map(|id| member(*id)).collect();
        Some(PeerReport {
            member: member(id),
            address: String::new(),
            key: None,
            cluster: None,
            met,
            versions: VersionRange::SUPPORTED,
        })
    }

    /// Returns the bootstrap decision of the given node, with one `--peers` address per report.
    fn decision(local: u64, reports: &[Option<PeerReport>]) -> Decision {
        let addresses = ["b:2", "c:3"];
        let entries: Vec<PeerListEntry<'_>> = reports
            .iter()
            .zip(addresses)
            .map(|(report, address)| PeerListEntry {
                address,
                report: report.as_ref(),
                last_error: None,
            })
            .collect();
        decide(BootstrapNode { member: member(local), address: "a:1" }, &entries)
    }

    fn waiting(local: u64, reports: &[Option<PeerReport>]) -> WaitReason {
        match decision(local, reports) {
            Decision::Wait(waiting) => waiting,
            found => panic!("{found:?}"),
        }
    }

    #[test]
    fn node_without_peers_bootstraps_alone() {
        assert_eq!(decision(1, &[]), Decision::Bootstrap(vec![member(1)]));
    }

    #[test]
    fn lowest_id_bootstraps_when_all_reports_agree() {
        let all = [report(2, &[1, 2, 3]), report(3, &[3, 2, 1])];
        assert_eq!(decision(1, &all), Decision::Bootstrap(vec![member(1), member(2), member(3)]));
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
        for (met, said) in [
            (&[1, 2][..], "has reached node 1, node 2 so far"),
            (&[], "has reached no nodes so far"),
        ] {
            let waiting = waiting(1, &[report(2, &[1, 2, 3]), report(3, met)]);
            assert!(matches!(waiting, WaitReason::OtherSet(NodeId(3), ..)));
            assert!(waiting.to_string().contains(said), "{waiting}");
        }
    }

    #[test]
    fn peer_with_a_longer_list_blocks_bootstrap() {
        let waiting = waiting(1, &[report(2, &[1, 2, 3, 4]), report(3, &[1, 2, 3])]);
        assert!(matches!(waiting, WaitReason::OtherSet(NodeId(2), ..)));
    }

    #[test]
    fn peer_that_met_another_incarnation_blocks_bootstrap() {
        let mut stale = report(2, &[1, 2, 3]).unwrap();
        stale.met[2].incarnation = Incarnation(7);
        let waiting = waiting(1, &[Some(stale), report(3, &[1, 2, 3])]);
        assert!(matches!(waiting, WaitReason::OtherSet(NodeId(2), ..)));
    }

    #[test]
    fn peer_in_a_cluster_is_reported_even_if_another_peer_is_missing() {
        let mut other = report(2, &[2]).unwrap();
        other.cluster = Some(ClusterId(9));
        assert!(matches!(waiting(1, &[Some(other), None]), WaitReason::InCluster(NodeId(2), ..)));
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
            let entry = |(address, last_error)| PeerListEntry { address, report: None, last_error };
            let entries = ["b:2", "c:3"].into_iter().zip(errors).map(entry).collect::<Vec<_>>();
            match decide(BootstrapNode { member: member(1), address: "a:1" }, &entries) {
                Decision::Wait(waiting) => waiting.to_string(),
                found => panic!("{found:?}"),
            }
        };
        assert_eq!(said([None, Some(&rejection)]), "b:2 rejected this node: id 1 is taken");
        let missing = "no link yet to b:2, c:3 (Name or service not known); start the missing \
             nodes, or correct the peer list";
        assert_eq!(said([None, Some(&no_address)]), missing);
    }

    #[test]
    fn id_used_twice_is_named_with_both_addresses() {
        let twin = report(2, &[]).map(|twin| PeerReport {
            member: Member { incarnation: Incarnation(7), ..twin.member },
            ..twin
        });
        let other = waiting(1, &[report(2, &[]), twin]);
        assert_eq!(other, WaitReason::SameId(NodeId(2), vec!["b:2".to_owned(), "c:3".to_owned()]));
        let local = waiting(1, &[report(1, &[]), None]);
        assert_eq!(local, WaitReason::SameId(NodeId(1), vec!["a:1".to_owned(), "b:2".to_owned()]));
    }
}
