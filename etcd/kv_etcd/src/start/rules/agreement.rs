//! The last part of start rule 2: a new cluster forms only once all of its members propose the same
//! one.

use anyhow::{Result, ensure};
use kvstore_wire::entry::MemberRecord;

use super::Decision;
use crate::start::comparison::Summary;
use crate::start::local::Local;
use crate::start::plan::Plan;
use crate::start::proposal::{Proposal, compare_data};
use crate::start::report::Report;
use crate::start::survey::Survey;

/// Returns the decision to import etcd's data, if this member would write the same initial snapshot
/// as `other`, which has already imported. Otherwise returns `None`.
pub(super) fn import_like(
    plan: &Plan,
    other: &Report,
    local: &Local,
    survey: &Survey,
) -> Option<Decision> {
    let Decision::Form(proposals) = compare(plan, local, survey) else { return None };
    (plan.first_log(&proposals)?.0.cluster == other.cluster()?).then_some(Decision::Form(proposals))
}

/// Decides whether the member `local` forms the cluster in `plan`, waits for the other members, or
/// fails because one of them disagrees.
pub(super) fn compare(plan: &Plan, local: &Local, survey: &Survey) -> Decision {
    try_compare(plan, local, survey)
        .unwrap_or_else(|conflict| Decision::Fail(format!("{conflict:#}")))
}

/// Fails if a member that `plan` leaves out is running, because two clusters would result.
fn check_left_out(plan: &Plan, local: &Local, survey: &Survey) -> Result<()> {
    for other in survey.reports.iter().filter(|other| plan.left_out.contains(&other.address)) {
        let is_forming = other.configuration.is_none() && other.note.proposal.is_some();
        let cluster = survey.cluster_of(other);
        // A cluster that has added this member is a conflict even while it has no quorum.
        let is_added = other.record_at(&local.report.address).is_some_and(MemberRecord::is_awaited);
        ensure!(
            !is_forming && !is_added && !cluster.may_serve(),
            "this member was forced or restored for a cluster of one, but the member at {} is \
             running too. {} all other members. To restore several, pass --name, \
             --initial-cluster and --initial-advertise-peer-urls to etcdutl",
            other.address,
            if is_forming {
                "Stop".to_owned()
            } else {
                local.advice.rejoin(&cluster) + ". Alternatively, stop"
            }
        );
    }
    Ok(())
}

/// Does the work of [`compare`], and returns a conflict as an error.
fn try_compare(plan: &Plan, local: &Local, survey: &Survey) -> Result<Decision> {
    check_left_out(plan, local, survey)?;
    let ours = plan.proposal(local.report.note.sender);
    let mut proposals = vec![ours.clone()];
    let mut missing = Vec::new();
    for address in plan.peers() {
        let report = survey.reports.iter().find(|other| other.address == address);
        let Some(theirs) = report.and_then(|other| other.note.proposal.clone()) else {
            let failure = survey.failures.iter().find(|(failed, _)| *failed == address);
            let empty = "it has no data, and waits to join a cluster".to_owned();
            let cause = failure.map_or(empty, |(_, error)| error.to_string());
            missing.push(format!("{address} ({cause})"));
            continue;
        };
        // This member has etcd's current data, but the other proposes different data, such as a
        // snapshot. Wait for it, because a restore would discard the current data.
        if ours.converts(&address) && ours.source != theirs.source {
            missing.push(format!("{address} (it has {})", theirs.source));
            continue;
        }
        ensure!(
            ours.source == theirs.source,
            "this member has {}, but the member at {address} has {}. Check that --data-dir is \
             mounted. For a restore, use the same snapshot on all members. For a conversion, \
             follow the advice of the members that have etcd's data",
            ours.source,
            theirs.source
        );
        ensure!(
            ours.ids == theirs.ids,
            "the member at {address} has another cluster token or member list. Use the same \
             --initial-cluster-token and --initial-cluster on all members, also for a restore. \
             Before a conversion, let all of etcd's members catch up"
        );
        proposals.push(theirs);
    }
    if !missing.is_empty() {
        let advice = advice_for_lost_member(&ours, &proposals);
        return Ok(Decision::Wait(format!(
            "a first start needs all members; waiting for {}. If a member or its data is gone \
             permanently, {advice}",
            missing.join(", ")
        )));
    }
    proposals.sort_by_key(|proposal| proposal.sender);
    ensure!(
        proposals.iter().map(|proposal| &proposal.sender.id).eq(&ours.ids),
        "two peer URLs lead to members with the same id. Give each member its own --name and \
         peer URL, also for a restore"
    );
    if plan.is_empty() {
        return Ok(Decision::Form(proposals));
    }
    Ok(match compare_data(&proposals)? {
        None => Decision::Wait("waiting for the other members to compare their data".to_owned()),
        Some(choice) if choice.importers.contains(&plan.local) => Decision::Form(proposals),
        Some(_) => {
            Decision::Wait(format!("waiting until another member has imported {}", plan.source))
        }
    })
}

/// Returns what the operator can do if a member never joins those that have sent `proposals`.
fn advice_for_lost_member(ours: &Proposal, proposals: &[Proposal]) -> String {
    let summaries = proposals.iter().filter_map(|proposal| proposal.summary.as_ref());
    match summaries.max_by_key(|summary| (summary.log.last_entry, summary.id)) {
        None => "remove it from --initial-cluster on all members".to_owned(),
        Some(Summary { address, .. }) if ours.converts(address) => format!(
            "go back to etcd and remove it there. Alternatively, if etcd has no quorum and all \
             members that still have data respond, stop all members, restart the member at \
             {address} once with --force-new-cluster, and then start the others. Writes that only \
             the lost members had are gone"
        ),
        Some(_) => "restore the snapshot without it".to_owned(),
    }
}
