//! Decides which side stops when two clusters that clients cannot tell apart find each other.
//!
//! The newer cluster wins if an operator has evidently put it in the older one's place. Otherwise it is an accident,
//! such as a wiped disk, and the older cluster wins. Both sides evaluate [`replaces`] on the same two reports, so at
//! most one of them stops.

use kvstore_core::types::ClusterId;

use super::Local;
use crate::launch::start::report::{Report, Source};
use crate::launch::start::survey::Survey;
use crate::service::Attributes;
use crate::service::cluster::short_id;

/// Returns whether the local member must stop in favour of `other`. Both must have a log.
pub(super) fn must_yield(local: &Local, other: &Report, survey: &Survey) -> bool {
    let (ours, other_serves) = (&local.report, survey.cluster_of(other).serves());
    if other.cluster() == ours.cluster() {
        return match other.note.sender == ours.note.sender {
            // One store runs twice. The process at the member's recorded address is the member.
            true => ours.has_member(other) && !ours.has_member(ours) && other.is_verified(),
            // The local store is from before the cluster grew.
            false => {
                let is_behind = !ours.is_verified() && other.last_entry > ours.last_entry;
                ours.is_alone() && (other_serves || is_behind || other.proves_outdated(ours))
            }
        };
    }
    // An unrelated cluster may have been given a dead member's address, and must have no effect. But a wiped member
    // derives another id from its flags if its cluster was once restored, so it is also recognised by its name.
    let listed = other.record_at(&ours.address).and_then(Attributes::stored_in);
    let is_named = listed.is_some_and(|listed| listed.name == local.advice.name);
    let is_related = visible_id(other) == visible_id(ours) || is_named && ours.is_alone();
    if !is_related {
        return false;
    }
    if creation(other) > creation(ours) {
        return replaces(other, ours, other_serves);
    }
    // A forgotten member without a quorum must not stop a restored cluster, but an empty one is not worth keeping.
    let is_suspect = ours.note.lineage.source == Source::Empty || !ours.is_verified();
    let is_contested = match other.watches(ours) {
        true => other_serves || is_suspect,
        false => other_serves && ours.watches(other),
    };
    ours.is_alone() && is_contested && !replaces(ours, other, true)
}

/// Returns whether the cluster of `newer` was put in the place of that of `older` on purpose.
///
/// A cluster with several voters is replaced only from an address that it knows, so that no process elsewhere can
/// stop it.
fn replaces(newer: &Report, older: &Report, newer_serves: bool) -> bool {
    if is_successor(newer, older) {
        return older.watches(newer) || older.is_alone() && newer.watches(older);
    }
    // Only an operator can give a cluster a second voter.
    newer.voters().len() > 1
        && match older.is_alone() {
            true => newer.member_at(older).is_some(),
            false => older.member_at(newer).is_some() && newer_serves,
        }
}

/// Returns whether the cluster of `newer` was forced or recovered after that of `older` was created, under its id.
/// An unverified store does not count, because it may be the backup of a successor that was abandoned.
pub(super) fn is_successor(newer: &Report, older: &Report) -> bool {
    newer.note.lineage.source == Source::Predecessor
        && newer.is_verified()
        && newer.cluster() != older.cluster()
        && visible_id(newer) == visible_id(older)
        && creation(newer) > creation(older)
}

/// Returns the cluster id that clients see.
pub(super) fn visible_id(report: &Report) -> Option<u64> {
    report.cluster().map(short_id)
}

/// Returns a value that is greater for the newer of two clusters, and never equal.
fn creation(report: &Report) -> (u64, Option<ClusterId>) {
    (report.note.lineage.created_ms, report.cluster())
}
