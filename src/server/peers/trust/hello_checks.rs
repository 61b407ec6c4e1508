//! The rules for which nodes may connect to this node as peers, and the rejections sent to those
//! that may not.
//!
//! A clone of a sole voter can elect itself, so its term and its log can overtake the original's.
//! Each hello therefore names the latest voters that its sender knows to be committed, with their
//! log index, and the receiver rejects a hello that contradicts its own committed log.
//! `docs/internals/security.md` lists the clones that this does not detect.

use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::hello::{ConnectionResult, PeerHello, Reject, RejectReason};
use kvstore_wire::entry::{Member, MemberRecord};

use super::clone_check::CloneCheck;
use super::witnesses::Witnesses;
use crate::server::peers::addresses::{AddressBook, Dialler};
use crate::server::peers::identity::{ClusterView, MembershipView, old_directory_hint};

/// Checks that the sender of `hello` may connect as a peer. `slot` is the one that this node
/// dialled, if any.
pub(crate) fn may_link(
    view: &ClusterView,
    book: &AddressBook,
    clone_check: CloneCheck,
    witnesses: &Witnesses,
    slot: Option<usize>,
    hello: &PeerHello,
) -> ConnectionResult {
    // This comes first, because a release that is too old cannot decode every other rejection.
    view.check_release(hello)?;
    if hello.node == view.local_id() {
        let message = format!(
            "id {} is already used by this node; give each node a different id",
            hello.node
        );
        return Err(Reject::new(RejectReason::DuplicateId, message));
    }
    if clone_check == CloneCheck::Confirmed {
        return Err(rejection_as_stale(view));
    }
    belongs(view, book, hello)?;
    let member = hello.member();
    if view.is_member() && !view.knows(member) {
        // Accept an unknown node only as a last resort, because even one that knows the
        // cluster's secret could be a clone or a former member. While a leader or a known
        // member can still show who the members are, that risk is unnecessary.
        if slot.is_none() || !book.is_cut_off(view) {
            return Err(not_known_yet(view, member));
        }
        if lacks_secret(view, hello) {
            return Err(not_endorsed(view, member));
        }
    }
    // Diverged logs come first. Their high-water marks are from different histories, so they cannot
    // tell which directory may be discarded.
    witnesses.check_history(view, hello)?;
    view.check_no_rollback(hello)?;
    witnesses.check_no_admission(view, hello)?;
    slot.map_or(Ok(()), |slot| check_dialled(view, book, slot, member, &hello.advertise))
}

/// Checks that a connection may stay open after the membership has changed from `previous`.
///
/// Any node can claim to have joined after the end of this node's log, and [`belongs`] cannot
/// refute that. If that claim is all that still supports a connection, the node must connect again,
/// and so pass [`may_link`].
pub(crate) fn may_stay(
    view: &ClusterView,
    book: &AddressBook,
    previous: &MembershipView,
    hello: &PeerHello,
) -> ConnectionResult {
    belongs(view, book, hello)?;
    let member = hello.member();
    let is_trusted = if previous.join_record.is_none() {
        // While it had no log, this node accepted any process that it found at a listed address.
        // Keep only those that are members.
        view.membership.current_record(member).is_some()
    } else if previous.has(member) {
        view.membership.has(member)
    } else {
        view.knows(member) || !lacks_secret(view, hello)
    };
    if is_trusted { Ok(()) } else { Err(not_known_yet(view, member)) }
}

/// Returns whether the sender of `hello` has failed to show that it knows the cluster's secret. A
/// node shows that with the endorsement of its key (see `identity/proof.rs`).
///
/// The secret is recorded together with the members' first keys. If the local log ends before that
/// entry, this node cannot verify any endorsement. The result is then `false`, and the sender is
/// identified by its address alone, like every other member in such a log.
fn lacks_secret(view: &ClusterView, hello: &PeerHello) -> bool {
    view.membership.secret().is_some() && !hello.is_endorsed
}

/// Checks that the sender of `hello` may belong to this node's cluster, if there is one, supports
/// the cluster version, and has the right key.
pub(crate) fn belongs(
    view: &ClusterView,
    book: &AddressBook,
    hello: &PeerHello,
) -> ConnectionResult {
    if hello.cluster.is_none() || view.is_too_old(hello) {
        // Check an outsider's version first, so that the operator is not advised to invite a node
        // that cannot take part, or to correct its peer list.
        view.check_cluster_version(hello)?;
    }
    is_member_of_cluster(view, book, hello)?;
    view.check_cluster_version(hello)?;
    view.check_key(hello)
}

fn is_member_of_cluster(
    view: &ClusterView,
    book: &AddressBook,
    hello: &PeerHello,
) -> ConnectionResult {
    let Some(join_record) = view.membership.join_record else { return Ok(()) };
    let cluster = join_record.cluster;
    let member = hello.member();
    if let Some(theirs) = hello.cluster.filter(|theirs| *theirs != cluster) {
        let message = format!(
            "node {} is in cluster {theirs}, not in cluster {cluster}; correct the peer list \
             or directory. If one side was wiped or restored without the other, stop the side \
             with the wrong data",
            view.label(member.id)
        );
        return Err(Reject::new(RejectReason::WrongCluster, message));
    }
    // Check for diverged logs first: a node whose log has diverged must neither replicate entries
    // to the other node nor report that the other node was removed.
    view.check_history(hello)?;
    match hello.cluster {
        // A node with an empty log is accepted only once its membership is committed.
        None if view.membership.has_permanently(member) => Ok(()),
        Some(_) if view.membership.has(member) => Ok(()),
        // The remote node claims to have joined, but the local log has no such entry. This node is
        // the only voter, so it must have stored every join. The local data directory therefore
        // appears to be outdated. Reject the node but keep running, because the hello could be
        // forged.
        Some(_) if hello.joined > view.membership.since && is_sure_only_voter(view) => {
            Err(rejection_of_forgotten(view, member))
        }
        // The remote node joined after the local commit index, so the local log cannot confirm its
        // membership. This node may still need it to catch up, so `may_link` decides.
        Some(_) if hello.joined > view.membership.committed => Ok(()),
        Some(_) => Err(removal_of(view, member)),
        None => Err(rejection_of_newcomer(view, book, member, &hello.advertise)),
    }
}

fn is_sure_only_voter(view: &ClusterView) -> bool {
    view.membership.configurations.len() == 1 && view.is_only_voter()
}

/// Checks that `--peers` does not give another ID for the address at which node `id` has responded.
/// In a cluster, those IDs are not enforced, because members may have moved or swapped addresses.
pub(crate) fn check_listed_id(
    view: &ClusterView,
    dialler: &Dialler,
    id: NodeId,
) -> ConnectionResult {
    let Some(expected) =
        dialler.expected().filter(|expected| *expected != id && !view.has_joined())
    else {
        return Ok(());
    };
    let address = dialler.address();
    let message = format!(
        "the peer list says {expected}={address}, but node {} responds at that address; correct \
         the peer list",
        view.label(id)
    );
    Err(Reject::new(RejectReason::Contradiction, message))
}

fn check_dialled(
    view: &ClusterView,
    book: &AddressBook,
    slot: usize,
    member: Member,
    advertise: &str,
) -> ConnectionResult {
    check_listed_id(view, &book[slot], member.id)?;
    let address = book[slot].address();
    for (other, twin) in book.iter().enumerate() {
        if other != slot
            && let Some(report) = &twin.report
            && report.node == member.id
            && report.incarnation != member.incarnation
        {
            let message = format!(
                "id {} is used at {address} and at {}; give each node a different id",
                member.id,
                twin.address()
            );
            return Err(Reject::new(RejectReason::DuplicateId, message));
        }
    }
    if !book.may_lead_to(view, &book[slot], member.id, advertise) {
        let id = member.id;
        let local = view.local_label();
        let message = match book[slot].found().filter(|found| found.id != id) {
            Some(found) => format!(
                "node {} responds at {address}, where node {} responded before; if \
                 addresses have changed, correct the peer list of node {local} and restart it",
                view.label(id),
                view.label(found.id)
            ),
            None => format!(
                "node {} is in the peer list more than once, as {address} and {advertise}; \
                 remove {address}, or correct it if you meant another node",
                view.label(id)
            ),
        };
        return Err(Reject::new(RejectReason::NotConfirmed, message));
    }
    Ok(())
}

fn rejection_of_forgotten(view: &ClusterView, member: Member) -> Reject {
    let local = view.local_label();
    let message = format!(
        "node {} claims to have joined the cluster, but the only voter, node {local}, has no \
         record of that. If the directory of node {local} was restored from an old copy, stop node \
         {local}",
        view.label(member.id)
    );
    Reject::new(RejectReason::Contradiction, message)
}

/// Returns the rejection for a node that names this cluster but is in none of the local
/// configurations.
fn removal_of(view: &ClusterView, member: Member) -> Reject {
    let index = view.membership.removal_index(member);
    let local = view.local_label();
    let message = match index {
        LogIndex::ZERO => format!(
            "node {local} has no record of node {member} as a member. If node {member} was \
             removed, stop it; otherwise stop node {local}, whose directory may be an old copy",
            member = view.label(member.id)
        ),
        index => format!(
            "node {} was removed from the cluster at log index {index}",
            view.label(member.id)
        ),
    };
    Reject::of_removal(index, message)
}

/// Returns the rejection for a node with an empty data directory. The message explains how the node
/// can join.
fn rejection_of_newcomer(
    view: &ClusterView,
    book: &AddressBook,
    member: Member,
    advertise: &str,
) -> Reject {
    let id = member.id;
    let record = view.membership.record(id);
    let address = record.and_then(MemberRecord::invited_at).unwrap_or(advertise);
    if view.membership.awaits(member) && book.is_missing_at(address, member) {
        let alternative = if address == advertise {
            "give it an address that all members can reach"
        } else {
            "repeat the invitation with the address at which it runs"
        };
        let message = format!(
            "node {} is invited, but node {} cannot reach it at {address}; make it listen there, \
             or {alternative}",
            view.label(id),
            view.local_label()
        );
        // Use the transient reason `Early`, because the address may have been checked before the
        // invited node started.
        return Reject::new(RejectReason::Early, message);
    }
    if view.membership.awaits(member) || view.membership.has(member) {
        let message = format!(
            "node {} will join as soon as a majority of the members agrees",
            view.label(id)
        );
        return Reject::new(RejectReason::Early, message);
    }
    let message = match record {
        Some(record) => format!(
            "id {id} belongs to another data directory{}. Start node {} with that directory or, \
             if it is lost, replace the member{}",
            if record.address.is_empty() {
                String::new()
            } else {
                format!(", at {}", record.address)
            },
            view.label(id),
            view.how_to_replace(id)
        ),
        None => format!(
            "node {} is not invited into this cluster; add it as a member first. {}",
            view.label(id),
            old_directory_hint(&view.local_label())
        ),
    };
    // Include the index of any removal, because the node may have been accepted and then removed
    // before it received its first log entry.
    let reason = if record.is_some() { RejectReason::TakenId } else { RejectReason::Removed };
    Reject { reason, ..Reject::of_removal(view.membership.removal_index(member), message) }
}

/// Returns the rejection that this node sends to all others once it knows that its data directory
/// is outdated.
pub(crate) fn rejection_as_stale(view: &ClusterView) -> Reject {
    let node = view.local_label();
    let advertise = view.local_address();
    let message = format!(
        "node {node} at {advertise} accepts no links because its data directory was rejected as an \
         old copy; see that node's log for what to do"
    );
    Reject::new(RejectReason::SenderIsOldCopy, message)
}

fn not_known_yet(view: &ClusterView, member: Member) -> Reject {
    Reject::new(
        RejectReason::Early,
        format!("node {} is not yet known to this node as a member", view.label(member.id)),
    )
}

fn not_endorsed(view: &ClusterView, member: Member) -> Reject {
    let local = view.local_label();
    let message = format!(
        "node {} cannot prove to node {local} that it has joined the cluster. Stop it if it \
         is not a member; otherwise start a member that both nodes know, or replace node {local}{}",
        view.label(member.id),
        view.how_to_replace(view.local_id())
    );
    Reject::new(RejectReason::NotConfirmed, message)
}
