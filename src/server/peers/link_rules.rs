//! Who may be linked to at all, and why not.

use super::address_book::AddressBook;
use super::clone_check::CloneCheck;
use super::cluster_view::ClusterView;
use crate::types::LogIndex;
use crate::wire::entry::Member;
use crate::wire::hello::{PeerHello, Reject, RejectReason};

/// Whether a node may be linked to at all.
pub(super) fn may_link(
    view: &ClusterView,
    book: &AddressBook,
    clone_check: &CloneCheck,
    hello: &PeerHello,
    entry: Option<usize>,
) -> Result<(), Reject> {
    if hello.node == view.local_id() {
        let message = format!("id {} is this node's own: give each node its own --id", hello.node);
        return Err(Reject::new(RejectReason::DuplicateId, message));
    }
    if clone_check.is_confirmed() {
        return Err(rejection_as_stale(view));
    }
    belongs(view, book, hello, entry)?;
    // `--peers` may still list a removed node, which can claim to have joined recently. Only a node that has no
    // leader to update its log needs to take that risk.
    let (member, membership) = (hello.member(), view.membership());
    let is_known = membership.has(member) || membership.vouched.contains(&member);
    if view.is_member() && view.has_leader() && !is_known {
        return Err(not_known_yet(member));
    }
    view.check_memory(hello)?;
    entry.map_or(Ok(()), |entry| check_dialled(view, book, entry, member, &hello.advertise))
}

/// Whether a node belongs to this node's cluster, if that has one, and understands what it uses. `entry` is what was
/// dialled to meet it.
pub(super) fn belongs(
    view: &ClusterView,
    book: &AddressBook,
    hello: &PeerHello,
    entry: Option<usize>,
) -> Result<(), Reject> {
    if hello.cluster.is_none() {
        // It would be let in, and could not take part.
        view.understands(hello)?;
    }
    is_member_of_cluster(view, book, hello, entry)?;
    view.understands(hello)
}

fn is_member_of_cluster(
    view: &ClusterView,
    book: &AddressBook,
    hello: &PeerHello,
    entry: Option<usize>,
) -> Result<(), Reject> {
    let Some(join_record) = view.membership().join_record else { return Ok(()) };
    let (cluster, member) = (join_record.cluster, hello.member());
    if let Some(theirs) = hello.cluster.filter(|theirs| *theirs != cluster) {
        let message = format!(
            "node {member} is in cluster {theirs}, not in cluster {cluster}: correct --peers, or --data-dir"
        );
        return Err(Reject::new(RejectReason::WrongCluster, message));
    }
    // Before all else: a diverged log must neither replicate to this member nor report its removal.
    view.check_history(hello)?;
    match hello.cluster {
        // Whoever has no entry yet is let in once nothing can undo it.
        None if view.membership().has_permanently(member) => Ok(()),
        Some(_) if view.membership().has(member) => Ok(()),
        // Nobody is admitted without the only voter, so this node looks like an old copy. It only warns,
        // because a stranger could forge this hello.
        Some(_) if hello.joined > view.membership().since && is_sure_only_voter(view) => {
            Err(rejection_of_forgotten(view, member))
        }
        // An older configuration says nothing of who came later: then the word of a member counts, and that of
        // `--peers`. While this node was away, all whom it knows may have left. A member's word would let in a copy,
        // too, so it counts only for a node that is where its own log has it.
        Some(_) if hello.joined > view.membership().committed => {
            let is_listed = entry.is_some_and(|entry| book[entry].is_listed());
            match is_listed || view.membership().vouched.contains(&member) && !hello.has_moved {
                true => Ok(()),
                false => Err(not_known_yet(member)),
            }
        }
        Some(_) => Err(removal_of(view, member)),
        None => Err(rejection_of_newcomer(view, book, member, &hello.advertise)),
    }
}

fn is_sure_only_voter(view: &ClusterView) -> bool {
    view.membership().configurations.len() == 1 && view.is_only_voter()
}

fn check_dialled(
    view: &ClusterView,
    book: &AddressBook,
    entry: usize,
    member: Member,
    advertise: &str,
) -> Result<(), Reject> {
    let (expected, address) = (book[entry].expected(), book[entry].address());
    // Members may have moved, also to each other's addresses.
    if let Some(expected) = expected.filter(|expected| *expected != member.id && !view.has_joined()) {
        let message = format!("--peers says {expected}={address}, but node {} answers there", member.id);
        return Err(Reject::new(RejectReason::Contradiction, message));
    }
    let reports = book.iter().enumerate().filter(|(index, _)| *index != entry);
    let twin = reports
        .filter_map(|(_, dialler)| Some((dialler, dialler.report()?)))
        .find(|(_, report)| report.member.id == member.id && report.member.incarnation != member.incarnation);
    if let Some((twin, _)) = twin {
        let message = format!(
            "id {} is used at {address} and at {}: give each node its own --id",
            member.id,
            twin.address()
        );
        return Err(Reject::new(RejectReason::DuplicateId, message));
    }
    if !book.may_lead_to(view, entry, member.id, advertise) {
        let (id, local) = (member.id, view.local_id());
        let message = match book[entry].found().filter(|found| found.id != id) {
            Some(found) => format!(
                "node {id} answers at {address}, but node {found} answered there before: if addresses have \
                     changed, correct --peers of node {local} and start it again"
            ),
            None => format!(
                "node {id} is in --peers more than once, as {address} and {advertise}: remove {address} there, or \
                     correct it if another node is meant"
            ),
        };
        return Err(Reject::new(RejectReason::NotConfirmed, message));
    }
    Ok(())
}

fn rejection_of_forgotten(view: &ClusterView, member: Member) -> Reject {
    let local = view.local_id();
    let message = format!(
        "node {member} says that it has joined the cluster, and node {local}, its only voter, knows nothing of that: if \
             the directory of node {local} was put back from a copy, stop node {local} at once, for it serves old data"
    );
    Reject::new(RejectReason::Contradiction, message)
}

/// Returns the rejection for a node of this cluster that is in no configuration here.
fn removal_of(view: &ClusterView, member: Member) -> Reject {
    let (index, local) = (view.membership().removal_index(member), view.local_id());
    let message = match index {
        LogIndex::ZERO => format!(
            "node {local} has no record of node {member} as a member. If node {member} was removed, stop it; \
                 otherwise stop node {local}, whose directory may be an old copy"
        ),
        index => format!("node {member} was removed from the cluster at revision {index}"),
    };
    Reject::of_removal(index, message)
}

/// What somebody with an empty directory is told: which command lets it in.
fn rejection_of_newcomer(view: &ClusterView, book: &AddressBook, member: Member, address: &str) -> Reject {
    let id = member.id;
    let command = format!("kv_client --port {} member", view.local_port());
    if view.membership().awaits(member) && book.is_missing_at(address, member) {
        let message = format!(
            "node {id} is invited, but node {} does not find it at {address}: start it with a --host and an \
                 --advertise at which all members reach it",
            view.local_id()
        );
        // What was found there may be from before its start.
        return Reject::new(RejectReason::Early, message);
    }
    if view.membership().awaits(member) || view.membership().has(member) {
        let message = format!("node {id} is let in as soon as a majority of the members agrees");
        return Reject::new(RejectReason::Early, message);
    }
    let message = match view.membership().record(id) {
        Some(record) => format!(
            "id {id} belongs to another data directory{}: start node {id} with that or, if it is lost: \
                 {command} replace {id}",
            if record.address.is_empty() { String::new() } else { format!(", at {}", record.address) }
        ),
        None => format!("node {id} is not invited into this cluster: {command} add {id}"),
    };
    // It may have been let in before, and be on its way still.
    Reject::of_removal(view.membership().removal_index(member), message)
}

/// What this node tells others once it knows that it is an old copy.
pub(super) fn rejection_as_stale(view: &ClusterView) -> Reject {
    let (node, advertise) = (view.local_id(), view.local_address());
    let message = format!(
        "node {node} at {advertise} was refused as an old copy, and takes no part: its log names the cure"
    );
    Reject::new(RejectReason::Contradiction, message)
}

fn not_known_yet(member: Member) -> Reject {
    Reject::new(RejectReason::Early, format!("node {member} is not known here yet"))
}
