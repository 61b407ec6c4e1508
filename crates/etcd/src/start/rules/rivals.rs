//! Decides which side stops when two clusters that clients cannot tell apart find each other.
//!
//! The newer cluster wins if an operator has evidently put it in the older one's place. Otherwise
//! it is an accident, such as a wiped disk, and the older cluster wins. Both sides evaluate
//! [`replaces`] on the same two reports, so at most one of them stops.

use super::Local;
use crate::start::report::{Cluster, Report, Source};
use crate::start::survey::Survey;
use kv_gateway::service::Attributes;
use kv_gateway::service::cluster::short_id;

/// Returns whether the local member must stop in favour of `other`. Both must have a log.
pub(super) fn must_yield(local: &Local, other: &Report, survey: &Survey) -> bool {
    let ours = &local.report;
    let other_serves = survey.cluster_of(other).serves();
    if other.cluster() == ours.cluster() {
        if other.note.sender == ours.note.sender {
            // One store runs twice. The process at the member's recorded address is the member.
            return ours.has_member(other) && !ours.has_member(ours) && other.is_verified();
        }
        if ours.has_member(other) && other.voters() == ours.voters() {
            // Neither has missed a change of the voters, so the rules for unverified members apply.
            return false;
        }
        // The local store is from before the cluster grew.
        let is_behind = !ours.is_verified() && other.last_entry > ours.last_entry;
        return ours.is_only_voter() && (other_serves || is_behind || other.proves_outdated(ours));
    }
    // An unrelated cluster may have been given a dead member's address, and must have no effect.
    let is_related = visible_id(other) == visible_id(ours)
        || ours.is_only_voter() && lists_by_name(other, local);
    if !is_related {
        return false;
    }
    if is_newer(other, ours) {
        return replaces(other, ours, other_serves) || loses_nothing_to(ours, other, survey);
    }
    let is_contested = if other.watches(ours) {
        other_serves || has_started_empty(ours)
    } else {
        other_serves && ours.watches(other)
    };
    ours.is_only_voter() && is_contested && !replaces(ours, other, true)
}

/// Returns whether `other` was forced by a repeated flag, and has all entries of the local cluster,
/// which has no leader. Yielding is then harmless even if that flag was only left set.
fn loses_nothing_to(ours: &Report, other: &Report, survey: &Survey) -> bool {
    let lineage = &other.note.lineage;
    let cluster = survey.cluster_with(ours);
    other.is_verified()
        && lineage.predecessor == ours.cluster()
        && lineage.forced_again_at >= Some(cluster.newest.last_entry)
        && ours.member_at(other).is_some()
        && !cluster.has_leader()
        // The leader may be the member that could not be asked.
        && survey.inconclusive.is_none()
}

/// Returns whether `lone` starts or has started empty in the place of a member of the etcd cluster
/// that `other` is converting.
pub(super) fn was_wiped_before_conversion(lone: &Report, other: &Report) -> bool {
    let proposal = other.note.proposal.as_ref();
    other.configuration.is_none()
        && lone.voters().len() <= 1
        && has_started_empty(lone)
        && proposal.is_some_and(|proposal| proposal.converts(&lone.address))
}

/// Returns another cluster at the address of a member, if the local cluster has no quorum. Neither
/// side has to yield then, so only the operator can say which data counts.
pub(super) fn find_stalemate<'a>(ours: &Report, survey: &'a Survey) -> Option<Cluster<'a>> {
    if survey.cluster_with(ours).may_serve() {
        return None;
    }
    let rivals = survey
        .with_logs()
        .filter(|other| other.cluster() != ours.cluster() && ours.member_at(other).is_some());
    // A wiped member is about to yield, and the operator must not be told to join it.
    let rivals = rivals.filter(|other| !(other.is_only_voter() && has_started_empty(other)));
    // Nor must the operator be told to force a copy from before a restore, even if the restored
    // cluster has no quorum.
    let outdates_copy = |other: &Report| {
        !ours.is_verified() && other.member_at(ours).is_some() && is_newer(other, ours)
    };
    rivals
        .map(|other| survey.cluster_of(other))
        .find(|rival| rival.serves() || outdates_copy(rival.newest))
}

/// Returns whether the cluster of `newer` was put in the place of that of `older` on purpose.
fn replaces(newer: &Report, older: &Report, newer_serves: bool) -> bool {
    // Only an operator can give a cluster a second voter.
    let is_successor = is_successor(newer, older);
    let has_grown = newer.voters().len() > 1;
    if older.is_only_voter() {
        let is_deliberate = is_successor || has_grown && (newer_serves || has_started_empty(older));
        return is_deliberate && (newer.member_at(older).is_some() || older.watches(newer))
            || is_successor && newer.watches(older);
    }
    // A cluster with several voters is replaced only from an address that it knows, so no process
    // elsewhere can stop it. An unverified member does not run anyway, and its copy may be from
    // before that address was added.
    let is_known = older.member_at(newer).is_some() || !older.is_verified() && newer.watches(older);
    is_successor && is_known || has_grown && newer_serves && older.watches(newer)
}

/// Returns whether the cluster may be the result of a wiped disk. If it has one voter, it yields
/// even to a member without a quorum. No other cluster does, because that member may only have been
/// forgotten after a restore.
fn has_started_empty(report: &Report) -> bool {
    report.note.lineage.source == Source::Empty
}

/// Returns whether the cluster of `newer` was forced or recovered after that of `older` was
/// created, under its id. An unverified store does not count, because it may be the backup of a
/// successor that was abandoned.
pub(super) fn is_successor(newer: &Report, older: &Report) -> bool {
    newer.note.lineage.source == Source::Succession
        && newer.is_verified()
        && newer.cluster() != older.cluster()
        && visible_id(newer) == visible_id(older)
        && is_newer(newer, older)
}

/// Returns whether `other` lists the local member's name at its address. This identifies a wiped
/// member whose cluster was once restored, and therefore no longer has the id that follows from
/// that member's flags.
pub(super) fn lists_by_name(other: &Report, local: &Local) -> bool {
    let listed = other.record_at(&local.report.address).and_then(Attributes::stored_in);
    listed.is_some_and(|listed| listed.name == local.advice.name)
}

/// Returns the cluster id that clients see.
pub(super) fn visible_id(report: &Report) -> Option<u64> {
    report.cluster().map(short_id)
}

/// Returns whether the cluster of `first` was created after the different cluster of `second`.
fn is_newer(first: &Report, second: &Report) -> bool {
    let rank = |report: &Report, other: &Report| {
        let lineage = &report.note.lineage;
        (lineage.predecessor == other.cluster(), lineage.created_ms, report.cluster())
    };
    rank(first, second) > rank(second, first)
}
