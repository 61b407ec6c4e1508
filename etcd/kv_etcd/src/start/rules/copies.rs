//! Decides how a member whose store is known to be outdated takes part again.
//!
//! A store counts as a *copy* once a member proves that it was rolled back, or after it was set
//! aside. Merely copying its files does not make it one, because most copied stores have lost
//! nothing.
//!
//! A copy may have forgotten entries and votes, so the member never votes with that store. There
//! are two ways out. Either a leader gives the member an empty store, which Raft treats like any
//! new member. Or **all** voters stop their nodes, and the one with the newest log *resumes* the
//! cluster as a successor. The first way needs a running voter and the second excludes one, so they
//! cannot both happen.

use kvstore_core::types::LogIndex;
use kvstore_wire::entry::{MemberRecord, MemberRole};

use super::{Decision, LOADING_WAIT, after_dials, wait_for_loading};
use crate::start::advice::Advice;
use crate::start::local::Local;
use crate::start::report::{Cluster, Report, newest_of};
use crate::start::survey::Survey;

/// Returns `ours` and the reports of the members that have proven that they belong to the same
/// cluster. Their full cluster ids may differ, because a backup can be from before its cluster was
/// resumed under a new id.
pub(super) fn proven_cluster<'a>(ours: &'a Report, survey: &'a Survey) -> Cluster<'a> {
    let others = survey.reports.iter().filter(|other| other.id() != ours.id());
    // A copy's log may list none of the current members, so a copy also trusts a process that knows
    // the cluster's secret.
    let is_trusted = |other: &Report| {
        ours.has_member(other) || ours.is_copy() && other.is_endorsed && other.has_member(other)
    };
    // A clone that was forced elsewhere has a key and the secret, but lists no other member.
    let is_related = |other: &Report| other.cluster() == ours.cluster() || other.has_member(ours);
    let candidates = others.clone().filter(|other| is_trusted(other) && is_related(other));
    let newest = newest_of(candidates.chain([ours])).unwrap_or(ours);
    let members = others.filter(|other| {
        let may_join = other.is_copy() || other.configuration.is_none();
        newest.has_member(other)
            && (may_join || is_related(other) || other.cluster() == newest.cluster())
    });
    Cluster { newest, reports: members.chain([ours]).collect() }
}

/// Rule 5: returns a leader that lacks entries which the local member has, because the store of one
/// of the leader's voters was rolled back unnoticed. That leader may have acknowledged writes
/// since, so the local member must neither depose it nor follow it.
pub(super) fn find_diverged_leader<'a>(local: &Local, cluster: &Cluster<'a>) -> Option<&'a Report> {
    let ours = &local.report;
    let leader = cluster.leader().filter(|leader| !follows(local, leader))?;
    let is_rolled_back = |voter: &&Report| {
        voter.note.is_running
            && voter.id() != ours.id()
            && leader.voters().contains(&voter.id())
            // A voter that is ahead of the leader shows that the leader has been deposed.
            && voter.last_entry <= leader.last_entry
            && ours.has_seen_later(voter, leader.last_entry)
            && !leader.has_seen_later(voter, voter.last_entry)
    };
    // Ignore a leader whose voters differ from ours, because it may only be running on a backup
    // from before the cluster grew.
    (leader.voters() == ours.voters() && cluster.reports.iter().any(is_rolled_back))
        .then_some(leader)
}

/// Returns whether the local node is `leader`, or has a link to it.
fn follows(local: &Local, leader: &Report) -> bool {
    leader.id() == local.report.id() || local.linked.contains(&leader.address)
}

/// Applies rule 7 to a member that has a log. `cluster` is the result of [`proven_cluster`].
pub(super) fn decide(local: &Local, cluster: &Cluster, survey: &Survey) -> Decision {
    if local.report.is_copy() {
        decide_for_copy(local, cluster, survey)
    } else {
        decide_for_intact_store(local, cluster, survey)
    }
}

/// Returns whether a proven member has seen the member of `ours` with more data than it has now.
fn is_outdated(ours: &Report, cluster: &Cluster) -> bool {
    cluster.reports.iter().any(|other| {
        other.id() != ours.id()
            && ours.has_member(other)
            && other.has_seen_later(ours, ours.last_entry)
    })
}

/// Decides whether a store that is not known to be a copy must be treated as one.
fn decide_for_intact_store(local: &Local, cluster: &Cluster, survey: &Survey) -> Decision {
    let ours = &local.report;
    // Check every leader, because the one with the newest log may be a clone that has resumed the
    // cluster elsewhere.
    let is_accepted = cluster.reports.iter().any(|other| {
        other.is_leader && follows(local, other) && !other.has_seen_later(ours, ours.last_entry)
    });
    if is_outdated(ours, cluster) && !is_accepted {
        Decision::Suspend("another member has seen this one with more data than it has now")
    } else if stranded_voters(cluster).iter().any(|voter| voter.id() == ours.id()) {
        Decision::Suspend("too many voters have outdated data directories to elect a leader")
    } else {
        let wait = || wait_for_witness(local, cluster, survey);
        find_renewal(ours, survey).or_else(wait).unwrap_or(Decision::Run)
    }
}

/// Returns the decision to wait, if a starting member could help to elect a leader before a voter has
/// loaded its data. That voter may be the only one that knows of a rollback, and would have to yield.
fn wait_for_witness(local: &Local, cluster: &Cluster, survey: &Survey) -> Option<Decision> {
    let ours = &local.report;
    if ours.note.is_running || cluster.leader().is_some() || local.waited >= LOADING_WAIT {
        return None;
    }
    let is_other_voter = |address: &str| {
        ours.record_at(address).is_some_and(|it| it.role == MemberRole::Voter && it.id != ours.id())
    };
    wait_for_loading(local, survey, is_other_voter)
}

/// Decides whether a copy joins its cluster, resumes it, or waits.
fn decide_for_copy(local: &Local, cluster: &Cluster, survey: &Survey) -> Decision {
    let Local { report: ours, advice, .. } = local;
    let is_original = |other: &&Report| {
        other.id() == ours.id()
            && other.note.is_running
            && other.cluster() == cluster.newest.cluster()
            && cluster.newest.has_member(other)
    };
    if let Some(Report { address, .. }) = survey.reports.iter().find(is_original) {
        return Decision::Fail(format!(
            "the data directory is a copy of the member that is running at {address}. To move that \
             member here, stop it there first"
        ));
    }
    // Restoring a backup can bring back a copy that has since joined again, so the incarnation in
    // its `rejoins_as` is already used.
    let mut marks = cluster.reports.iter().flat_map(|other| &other.high_water_marks);
    if marks.any(|(member, mark)| *member == ours.next_member() && mark.index > LogIndex::ZERO) {
        return Decision::Suspend("another member has seen this one after it had joined again");
    }
    let record = cluster.newest.record(ours.id()).filter(|record| ours.is_holder_of(record));
    if let Some(record) = record.filter(|record| ours.is_usable_as(record)) {
        // Join only once the record of the new empty store cannot be lost, because joining sets the
        // data aside. A successor cluster lists its voters from its first entry, but a leader's
        // change can be lost until a majority has it.
        let has_change = |voter: &Report| {
            voter.record(ours.id()).is_some_and(|record| ours.is_usable_as(record))
        };
        if record.role == MemberRole::Voter || cluster.has_majority(has_change) {
            return Decision::Join(record.clone(), Box::new(cluster.newest.clone()));
        }
    }
    // A member that is loading may have a newer log, even if the older logs give it no vote. Do not
    // wait for a member that rejects surveys, because that may never end.
    if let Some(wait) = wait_for_loading(local, survey, |_| true) {
        return wait;
    }
    if ours.is_only_voter()
        && !is_outdated(ours, cluster)
        && cluster.newest.last_entry == ours.last_entry
    {
        return after_dials(local, Decision::Run);
    }
    let stranded = stranded_voters(cluster);
    // A voter that has no log yet cannot lead, and joins whichever cluster lists its store.
    if stranded.iter().all(|voter| voter.is_copy() || voter.configuration.is_none())
        && newest_of(stranded.iter().copied()).is_some_and(|newest| newest.id() == ours.id())
    {
        return after_dials(local, Decision::Resume(successor_of(cluster, &stranded)));
    }
    match record {
        None if cluster.leader().is_some() => Decision::Fail(advice.unlisted_copy(cluster)),
        Some(record) if !cluster.newest.has_member(ours) && cluster.leader().is_some() => {
            Decision::Wait(advice.moved_copy(record))
        }
        _ => {
            let responding = survey.cluster_of(cluster.newest);
            Decision::Wait(Advice::copy(cluster, &responding, &survey.failures))
        }
    }
}

/// Returns the reports of all voters, if all have responded and too few of them can vote to elect a
/// leader. Otherwise returns an empty list.
fn stranded_voters<'a>(cluster: &Cluster<'a>) -> Vec<&'a Report> {
    let newest = cluster.newest;
    let report_of = |id| {
        let mut reports = cluster.reports.iter().copied();
        reports.find(|report| report.id() == id && newest.has_member(report))
    };
    let can_vote =
        |voter: &Report| newest.record(voter.id()).is_some_and(|record| voter.is_usable_as(record));
    // A member that is catching up has only the beginning of the log, so its list of voters is
    // outdated.
    let is_complete =
        newest.record(newest.id()).and_then(MemberRecord::member) == Some(newest.note.sender);
    // A candidate counts votes by the configuration in its own log. That log may lack a change of
    // members that only a copy has.
    let candidate = newest_of(cluster.reports.iter().copied().filter(|report| !report.is_copy()));
    let has_votes =
        |newest| Cluster { newest, reports: cluster.reports.clone() }.has_majority(can_vote);
    let can_elect = has_votes(newest) && candidate.is_some_and(has_votes);
    if !is_complete || cluster.leader().is_some() || can_elect {
        return Vec::new();
    }
    newest.voters().into_iter().map(report_of).collect::<Option<_>>().unwrap_or_default()
}

/// If `ours` is the leader and another member has a copy, returns the decision to give that member
/// an empty store.
fn find_renewal(ours: &Report, survey: &Survey) -> Option<Decision> {
    let members = survey.reports.iter().filter(|other| ours.is_leader && ours.has_member(other));
    members.filter(|other| other.id() != ours.id()).find_map(|other| {
        let record = ours.record(other.id()).filter(|record| !other.is_usable_as(record))?;
        Some(Decision::Renew(record.member()?, other.note.rejoins_as?))
    })
}

/// Returns the members of the successor cluster that `voters` form. Learners keep their records:
/// one that has a log later notices the new full cluster id, and asks the leader for an empty
/// store.
fn successor_of(cluster: &Cluster, voters: &[&Report]) -> Vec<MemberRecord> {
    let renew = |record: &MemberRecord| match voters.iter().find(|voter| voter.id() == record.id) {
        Some(voter) => MemberRecord {
            directory: Some(voter.next_member().incarnation),
            key: voter.key,
            ..record.clone()
        },
        None => record.clone(),
    };
    cluster.newest.records().iter().map(renew).collect()
}
