//! Decides what a member does when it finds another cluster at an address that concerns it.
//!
//! Addresses are reused, and a staging cluster can have the ids, the names and the keys of the real
//! one. A member therefore stops for another cluster in only two cases, and leaves every other
//! conflict to the operator.

use crate::start::report::{Cluster, Report};
use crate::start::survey::Survey;

/// Returns whether the member of `ours`, which has a log, must stop in favour of `other`.
pub(super) fn must_yield(ours: &Report, other: &Report, survey: &Survey) -> bool {
    is_discarded_by(ours, other) || is_wiped_member_of(ours, other, survey)
}

/// Rule 3: returns whether `other` proves that it is a member that was forced out of the cluster of
/// `ours`.
fn is_discarded_by(ours: &Report, other: &Report) -> bool {
    let is_member = ours
        .record_at(&other.address)
        .is_some_and(|record| record.key.is_some() && other.is_holder_of(record));
    is_member && claims_to_discard(other, ours)
}

/// Returns whether `other` reports that it was forced out of the cluster of `ours`.
fn claims_to_discard(other: &Report, ours: &Report) -> bool {
    // Under the same full id, `other` has joined this cluster again, and so discards no member.
    other.cluster() != ours.cluster()
        && ours.cluster().is_some_and(|id| other.note.history.discarded.contains(&id))
}

/// Rule 4: returns whether `ours` has started empty and alone in the place of a member of the
/// cluster of `other`. A wiped disk has no key with which to verify that.
fn is_wiped_member_of(ours: &Report, other: &Report, survey: &Survey) -> bool {
    if !ours.note.history.is_alone || !ours.is_only_voter() || ours.is_copy() {
        return false;
    }
    if other.configuration.is_none() {
        return other.note.proposal.as_ref().is_some_and(|proposal| {
            proposal.converts(&ours.address) && Some(proposal.cluster) == ours.visible_id()
        });
    }
    // Under the same full id, the store is a backup from before the cluster grew. But a learner may
    // also have a promotion that this member lost in a crash, so its configuration is not enough.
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
        // Members can serve backups from before their cluster grew, under the same full id.
        let differs = other.cluster() != ours.cluster()
            || other.is_leader && other.record(ours.id()).is_none()
            || other.is_only_voter() && other.is_leader && other.voters() != ours.voters()
            || ours.is_only_voter() && survey.cluster_of(other).has_quorum();
        // A member that is about to stop or to join again is no choice for the operator.
        let gives_way = other.is_copy() || other.key.is_some() && must_yield(other, ours, survey);
        overlaps && differs && !gives_way
    };
    survey
        .with_logs()
        .filter(is_rival)
        .map(|other| survey.cluster_of(other))
        .max_by_key(Cluster::may_serve)
}
