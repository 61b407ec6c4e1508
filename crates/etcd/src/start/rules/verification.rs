//! Decides when a member whose store may have been rolled back can take part again.
//!
//! Such a member may have forgotten entries that it has acknowledged, so its vote could elect a
//! leader that lacks them. There are two ways out. Either enough verified voters have those
//! entries, or **all** voters become unverified, and the one with the newest log forms a successor.
//! The first way needs a verified voter and the second excludes one, so they cannot both happen.

use kvstore_core::wire::entry::{Member, MemberRecord};

use super::{Decision, Local, after_dials};
use crate::start::report::{Cluster, Report};
use crate::start::survey::Survey;

/// Applies the rules from 13 on to a member that has a log.
pub(super) fn decide(local: &Local, survey: &Survey) -> Decision {
    let Local { report: ours, advice, .. } = local;
    // Any process can claim to be a new member, so a verified member listens only to those that it
    // knows.
    let trusted =
        survey.reports.iter().filter(|other| !ours.is_verified() || ours.has_member(other));
    let cluster = Cluster::of(ours, trusted.chain([ours]));
    let voters = cluster.reports_of(&cluster.newest.voters());
    if ours.is_verified() {
        // Rules 13 and 14
        let is_about_to_run =
            |voter: &&Report| !voter.is_verified() && may_vote(voter, &cluster, &cluster);
        return if is_outdated(ours, &cluster) {
            Decision::Suspend("another member has seen this one with more data than it has now")
        } else if cluster.have_all_responded()
            && !cluster.may_serve()
            && !voters.iter().any(is_about_to_run)
        {
            Decision::Suspend(
                "too many voters run on copies of their data directories to elect a leader",
            )
        } else {
            Decision::Run
        };
    }
    // Rule 15. The copy of an only voter may be from before its cluster grew, so it forms a
    // successor only if it must.
    if ours.is_only_voter()
        && !is_outdated(ours, &cluster)
        && cluster.newest.last_entry == ours.last_entry
    {
        return after_dials(local, Decision::Run);
    }
    if may_vote(ours, &Cluster::of(ours, &local.earlier), &cluster) {
        return Decision::Run;
    }
    // Rule 16
    let is_listed =
        cluster.newest.records().iter().any(|record| record.member() == Some(ours.note.sender));
    if cluster.has_leader() && (is_outdated(ours, &cluster) || !is_listed) {
        return Decision::Fail(advice.old_copy(&cluster));
    }
    // Rule 17. Members whose disks were rolled back may have held an election since, so the term
    // alone does not tell which log is the newest. The ranking uses only stored values, so that all
    // voters agree on it.
    let is_complete = |voter: &Report| {
        let mut marks = voters.iter().flat_map(|other| &other.high_water_marks);
        marks.all(|(member, mark)| *member != voter.note.sender || mark.index <= voter.last_entry.1)
    };
    let newest =
        voters.iter().max_by_key(|voter| (is_complete(voter), voter.last_entry, voter.note.sender));
    if cluster.have_all_responded()
        && !cluster.has_leader()
        && voters.iter().all(|voter| !voter.is_verified())
        && newest.is_some_and(|newest| newest.note.process == ours.note.process)
    {
        let renew = |record: &MemberRecord| {
            let voter = voters.iter().find(|voter| voter.note.sender.id == record.id);
            MemberRecord {
                directory: voter.and_then(|voter| voter.note.unverified),
                key: None,
                ..record.clone()
            }
        };
        return after_dials(
            local,
            Decision::Recover(cluster.newest.records().iter().map(renew).collect()),
        );
    }
    // Rule 18
    Decision::Wait(advice.unverified(&cluster, survey, is_outdated(ours, &cluster)))
}

fn is_outdated(member: &Report, cluster: &Cluster) -> bool {
    cluster.reports.iter().any(|other| other.proves_outdated(member))
}

/// Returns whether the vote of the unverified `member` cannot lose a write.
///
/// The high-water marks are not enough, because they lag, and a crash can lose the latest ones. The
/// logs are compared across two surveys, `earlier` and `now`, because those of a busy cluster never
/// end at the same entry.
fn may_vote(member: &Report, earlier: &Cluster, now: &Cluster) -> bool {
    let is_safe_among = |voters: Vec<Member>| {
        let intersects_every_majority = |count: usize| 2 * count >= voters.len();
        let [before, after] = [earlier, now].map(|cluster| {
            let verified =
                cluster.reports_of(&voters).into_iter().filter(|voter| voter.is_verified());
            Vec::from_iter(verified.map(|voter| voter.last_entry))
        });
        // This log has every entry that was committed with the member's help.
        let Some(target) = before.iter().max() else { return false };
        // A candidate that lacks the target gets no vote from a member that has it.
        let guarantors = after.iter().filter(|end| *end >= target || member.last_entry >= *target);
        intersects_every_majority(before.len()) && intersects_every_majority(guarantors.count())
    };
    // If the voters have changed since the copy was made, the member could join a majority of
    // either set.
    !is_outdated(member, now)
        && is_safe_among(member.voters())
        && is_safe_among(now.newest.voters())
}
