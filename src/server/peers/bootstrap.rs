//! How a cluster begins: who may found it, and what is missing until then.
//!
//! Every node dials every entry of its list and learns who answers: id, incarnation, cluster, and
//! whom that node has met. Only the node with the **lowest id** founds, and only when it has met
//! **every** entry, **all ids differ**, **none is in a cluster**, and **all report the same set**.
//! So no two nodes can found two clusters out of one set of directories: whoever founds has been
//! told by all others that they know the same set, and in that set one id is the lowest.
//!
//! An empty directory does not prove that there is no cluster: the disk may not be mounted. So each node also has a
//! [`Veto`]. While it applies, the node does not bootstrap and leaves itself out of the set that it reports, which
//! stops the other nodes too.

use std::collections::BTreeSet;
use std::fmt;

use super::dialler::DialError;
use crate::types::{ClusterId, NodeId, in_words};
use crate::wire::cluster_version::VersionRange;
use crate::wire::entry::Member;

/// What one entry of the list has told, on a link that stands now and was dialled by us.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerReport {
    /// Who answered.
    pub member: Member,
    /// The `HOST:PORT` at which others reach it, as it says itself.
    pub address: String,
    /// Its cluster, if it is in one.
    pub cluster: Option<ClusterId>,
    /// Whom it has met; itself, too, once all of its list have answered.
    pub met: Vec<Member>,
    /// What its program supports.
    pub versions: VersionRange,
}

/// What a node knows of itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct BootstrapNode<'a> {
    /// Who it is.
    pub member: Member,
    /// Where others reach it.
    pub address: &'a str,
}

/// One entry of the list, as the rules see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerListEntry<'a> {
    /// Where.
    pub address: &'a str,
    /// What it told; none while there is no link to it.
    pub report: Option<&'a PeerReport>,
    /// Why it told nothing, if there is more to say than that nobody answers.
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

/// What follows from all that was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// This node founds a cluster of these members.
    Bootstrap(Vec<Member>),
    /// Not this node, or not yet.
    Wait(WaitReason),
}

/// Why a node takes no part in a bootstrap, whatever its peers report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Veto {
    /// The node has just started, and an existing cluster may still dial it within this many redial pauses.
    Delay(u32),
    /// This node of this cluster has dialled it.
    Dialled(NodeId, ClusterId),
    /// The node was started with `--join`.
    Join,
}

impl fmt::Display for Veto {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Veto::Delay(_) => f.write_str("waiting briefly in case an existing cluster dials this node"),
            Veto::Dialled(id, cluster) => write!(
                f,
                "node {id} of cluster {cluster} has dialled this node, so it will not bootstrap. Check that \
                 --data-dir is mounted, or name a member in --peers; for a new cluster, stop that one and restart \
                 this node"
            ),
            Veto::Join => f.write_str(
                "the data directory is empty and --join forbids a bootstrap. Check that --data-dir is mounted, or \
                 name a member in --peers; for a new cluster, start without --join",
            ),
        }
    }
}

/// Why a node does not found. Its text is what the log says once a second.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// Entries that did not answer yet.
    Missing(Vec<String>),
    /// An entry answers, but one side refuses the other: why.
    Rejected(String),
    /// Two entries, or an entry and this node, have one id.
    SameId(NodeId, Vec<String>),
    /// Several entries lead to one node.
    SameNode(NodeId, Vec<String>),
    /// No entry leads to any node but this one.
    Alone(Vec<String>),
    /// An entry is in a cluster already: that cluster's members may tell us that we belong to it.
    InCluster(NodeId, String, ClusterId),
    /// An entry has met others than we have: it has not met all yet, or its list differs.
    OtherSet(NodeId, String, Vec<NodeId>),
    /// This node is let in, and has nothing yet.
    Joined,
    /// This node takes no part in a bootstrap.
    Veto(Veto),
    /// All is well; the node with the lowest id founds.
    Bootstrapper(NodeId),
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WaitReason::Missing(addresses) => {
                write!(f, "no link yet to {}: start it, or correct --peers", addresses.join(", "))
            }
            WaitReason::Rejected(line) => f.write_str(line),
            WaitReason::Veto(veto) => veto.fmt(f),
            WaitReason::Joined => f.write_str("this node is let in, and takes the data from the leader"),
            WaitReason::SameNode(id, at) => write!(
                f,
                "node {id} is in --peers more than once, as {}: leave one of them, and correct the other if \
                 another node is meant",
                in_words(at)
            ),
            WaitReason::Alone(at) => write!(
                f,
                "{} in --peers is this node itself: correct that, or the name, if another node is meant; for a \
                 cluster of one leave it out",
                in_words(at)
            ),
            WaitReason::SameId(id, at) => {
                write!(f, "id {id} is used twice, at {}: give each node its own --id", in_words(at))
            }
            WaitReason::InCluster(id, address, cluster) => write!(
                f,
                "node {id} at {address} is in cluster {cluster} already: a member lets this node in once it is invited"
            ),
            WaitReason::OtherSet(id, address, met) => {
                let met: Vec<String> = met.iter().map(|id| format!("node {id}")).collect();
                let met = if met.is_empty() { "nobody".to_owned() } else { met.join(", ") };
                write!(
                    f,
                    "node {id} at {address} has met {met} so far: each must list all the others. If they do, see its log"
                )
            }
            WaitReason::Bootstrapper(id) => write!(f, "waiting for node {id} to found it"),
        }
    }
}

/// Applies the rules.
#[must_use]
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

/// Whom this node has met: itself, and who answered.
#[must_use]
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
            "node {id} answers at {}, and --peers has another id for that address: correct the id or the address",
            entry.address
        ))),
        DialError::NoAddress(_) => None,
    }
}

/// To count it once would be no mistake if one of the entries is too many, but if one is mistyped, the
/// cluster would begin without the node that was meant.
fn same_node(entries: &[PeerListEntry<'_>]) -> Option<WaitReason> {
    let member = |entry: &PeerListEntry<'_>| entry.report.map(|report| report.member);
    entries.iter().filter_map(member).find_map(|one| {
        let at = entries.iter().filter(|entry| member(entry) == Some(one));
        let at: Vec<String> = at.map(|entry| entry.address.to_owned()).collect();
        (at.len() > 1).then_some(WaitReason::SameNode(one.id, at))
    })
}

fn same_id(local: Member, local_address: &str, entries: &[PeerListEntry<'_>]) -> Option<WaitReason> {
    let known = entries.iter().filter_map(|entry| Some((entry.report?.member.id, entry.address)));
    let known: Vec<(NodeId, &str)> = [(local.id, local_address)].into_iter().chain(known).collect();
    known.iter().find_map(|(id, _)| {
        let at: Vec<String> =
            known.iter().filter(|(other, _)| other == id).map(|(_, address)| (*address).to_owned()).collect();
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
        (theirs != *met).then(|| WaitReason::OtherSet(report.member.id, entry.address.to_owned(), ids()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id * 100) }
    }

    fn report(id: u64, met: &[u64]) -> Option<PeerReport> {
        let met = met.iter().map(|id| member(*id)).collect();
        Some(PeerReport {
            member: member(id),
            address: String::new(),
            cluster: None,
            met,
            versions: VersionRange::SUPPORTED,
        })
    }

    /// Node `local` with one entry a report.
    fn decision(local: u64, reports: &[Option<PeerReport>]) -> Decision {
        let addresses = ["b:2", "c:3"];
        let entries: Vec<PeerListEntry<'_>> = reports
            .iter()
            .zip(addresses)
            .map(|(report, address)| PeerListEntry { address, report: report.as_ref(), last_error: None })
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
    fn lowest_id_that_met_all_and_hears_the_same_from_all_founds() {
        let all = [report(2, &[1, 2, 3]), report(3, &[3, 2, 1])];
        assert_eq!(decision(1, &all), Decision::Bootstrap(vec![member(1), member(2), member(3)]));
    }

    #[test]
    fn higher_id_that_hears_the_same_from_all_waits_for_the_lowest() {
        let all = [report(1, &[1, 2, 3]), report(3, &[1, 2, 3])];
        assert_eq!(waiting(2, &all), WaitReason::Bootstrapper(NodeId(1)));
    }

    #[test]
    fn entry_that_was_not_met_is_named() {
        let waiting = waiting(1, &[report(2, &[1, 2]), None]);
        assert_eq!(waiting, WaitReason::Missing(vec!["c:3".to_owned()]));
        assert!(waiting.to_string().contains("c:3"));
    }

    #[test]
    fn entry_that_has_not_met_all_holds_the_founding() {
        for (met, said) in [(&[1, 2][..], "has met node 1, node 2 so far"), (&[], "has met nobody so far")] {
            let waiting = waiting(1, &[report(2, &[1, 2, 3]), report(3, met)]);
            assert!(matches!(waiting, WaitReason::OtherSet(NodeId(3), ..)));
            assert!(waiting.to_string().contains(said), "{waiting}");
        }
    }

    #[test]
    fn entry_whose_list_is_longer_holds_the_founding() {
        let waiting = waiting(1, &[report(2, &[1, 2, 3, 4]), report(3, &[1, 2, 3])]);
        assert!(matches!(waiting, WaitReason::OtherSet(NodeId(2), ..)));
    }

    #[test]
    fn entry_that_met_another_incarnation_holds_the_founding() {
        let mut stale = report(2, &[1, 2, 3]).unwrap();
        stale.met[2].incarnation = Incarnation(7);
        let waiting = waiting(1, &[Some(stale), report(3, &[1, 2, 3])]);
        assert!(matches!(waiting, WaitReason::OtherSet(NodeId(2), ..)));
    }

    #[test]
    fn entry_in_a_cluster_holds_the_founding_even_if_another_is_missing() {
        let mut other = report(2, &[2]).unwrap();
        other.cluster = Some(ClusterId(9));
        assert!(matches!(waiting(1, &[Some(other), None]), WaitReason::InCluster(NodeId(2), ..)));
    }

    #[test]
    fn node_that_is_listed_twice_is_named_with_both_entries_and_founds_nothing() {
        let waiting = waiting(1, &[report(2, &[1, 2]), report(2, &[1, 2])]);
        assert_eq!(waiting, WaitReason::SameNode(NodeId(2), vec!["b:2".to_owned(), "c:3".to_owned()]));
        assert!(waiting.to_string().starts_with("node 2 is in --peers more than once, as b:2 and c:3"));
    }

    #[test]
    fn entry_that_refuses_this_node_or_has_no_address_is_named_with_the_reason() {
        let rejection = DialError::Rejected("b:2 refuses this node: id 1 is taken".to_owned(), None);
        let no_address = DialError::NoAddress("Name or service not known".to_owned());
        let said = |troubles: [Option<&DialError>; 2]| {
            let entry = |(address, last_error)| PeerListEntry { address, report: None, last_error };
            let entries = ["b:2", "c:3"].into_iter().zip(troubles).map(entry).collect::<Vec<_>>();
            match decide(BootstrapNode { member: member(1), address: "a:1" }, &entries) {
                Decision::Wait(waiting) => waiting.to_string(),
                found => panic!("{found:?}"),
            }
        };
        assert_eq!(said([None, Some(&rejection)]), "b:2 refuses this node: id 1 is taken");
        let missing = "no link yet to b:2, c:3 (Name or service not known): start it, or correct --peers";
        assert_eq!(said([None, Some(&no_address)]), missing);
    }

    #[test]
    fn id_used_twice_is_named_with_both_addresses() {
        let twin = report(2, &[])
            .map(|twin| PeerReport { member: Member { incarnation: Incarnation(7), ..twin.member }, ..twin });
        let other = waiting(1, &[report(2, &[]), twin]);
        assert_eq!(other, WaitReason::SameId(NodeId(2), vec!["b:2".to_owned(), "c:3".to_owned()]));
        let local = waiting(1, &[report(1, &[]), None]);
        assert_eq!(local, WaitReason::SameId(NodeId(1), vec!["a:1".to_owned(), "b:2".to_owned()]));
    }
}
