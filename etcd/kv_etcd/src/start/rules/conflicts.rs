//! Decides what a member does when it finds a different cluster at the address of one of its peers,
//! or one that lists its own address.
//!
//! Addresses are reused, and a staging cluster can have the ids, the names and the keys of the real
//! one, so the other cluster may be unrelated. A member therefore stops for it only under start
//! rules 3 and 4, and leaves every other conflict to the operator.

use crate::start::report::{Cluster, Report};
use crate::start::survey::Survey;

/// Returns whether the member of `ours`, which has a log, must stop in favour of `other`.
pub(super) fn must_yield(ours: &Report, other: &Report, survey: &Survey) -> bool {
    is_discarded_by(ours, other) || is_wiped_member_of(ours, other, survey)
}

/// Rule 3: returns whether `other` is a proven member of the cluster of `ours`, and has left that
/// cluster through `--force-new-cluster`.
fn is_discarded_by(ours: &Report, other: &Report) -> bool {
    let is_member = ours
        .record_at(&other.address)
        .is_some_and(|record| record.key.is_some() && other.is_holder_of(record));
    is_member && claims_to_discard(other, ours)
}

/// Returns whether `other` reports that it has left the cluster of `ours` through
/// `--force-new-cluster`.
fn claims_to_discard(other: &Report, ours: &Report) -> bool {
    // If the full cluster ids are equal, `other` has since joined this cluster again, so its claim
    // no longer counts.
    other.cluster() != ours.cluster()
        && ours.cluster().is_some_and(|id| other.note.history.discarded.contains(&id))
}

/// Rule 4: returns whether `ours` has started as an empty cluster of one, in the place of a member
/// of the cluster of `other`. The report of `other` cannot be verified, because a wiped disk has
/// lost the members' keys.
fn is_wiped_member_of(ours: &Report, other: &Report, survey: &Survey) -> bool {
    if !ours.note.history.is_alone || !ours.is_only_voter() || ours.is_copy() {
        return false;
    }
    if other.configuration.is_none() {
        return other.note.proposal.as_ref().is_some_and(|proposal| {
            proposal.converts(&ours.address) && Some(proposal.cluster) == ours.visible_id()
        });
    }
    // If the full cluster ids are equal, the local store may be a backup from before the cluster
    // grew. But `other` may also be a learner whose promotion this member lost in a crash, so the
    // configuration of `other` alone is not enough evidence.
    let is_other_history = other.cluster() != ours.cluster()
        || survey.cluster_of(other).has_quorum()
        || other.has_seen_later(ours, ours.last_entry) && !ours.has_member(other);
    other.visible_id() == ours.visible_id()
        && other.voters().len() > 1
        && other.lists_address_of(ours)
        && is_other_history
}

/// Rule 8: returns a cluster that has other data than `ours`, although one of the two has a member
/// at an address of the other.
pub(super) fn find_rival<'a>(ours: &Report, survey: &'a Survey) -> Option<Cluster<'a>> {
    let is_rival = |other: &&Report| {
        let is_left_out = ours.note.history.left_out.contains(&other.address)
            && other.visible_id() == ours.visible_id();
        let overlaps = ours.lists_address_of(other)
            || other.lists_address_of(ours)
            || is_left_out
            || claims_to_discard(other, ours);
        // Clusters with the same full id can differ too, because a member can serve a backup from
        // before its cluster grew.
        let differs = other.cluster() != ours.cluster()
            || other.is_leader && other.record(ours.id()).is_none()
            || other.is_only_voter() && other.is_leader && other.voters() != ours.voters()
            || ours.is_only_voter() && survey.cluster_of(other).has_quorum();
        // Do not report a conflict with a member that is about to stop or to join again, because
        // the operator has nothing to decide.
        let gives_way = other.is_copy() || other.key.is_some() && must_yield(other, ours, survey);
        overlaps && differs && !gives_way
    };
    survey
        .with_logs()
        .filter(is_rival)
        .map(|other| survey.cluster_of(other))
        .max_by_key(Cluster::may_serve)
}
