//! The rules for starting a member, and for letting it keep running. [`decide`] applies them, and
//! does no I/O.
//!
//! `docs/reference/starting.md` has the same rules as a table, with the numbers that the comments
//! here use.

mod rivals;
#[cfg(test)]
mod tests;
mod verification;

use std::time::Duration;

use kvstore_core::wire::entry::{Member, MemberRecord};

use super::advice::Advice;
use super::plan::{Plan, Proposal};
use super::report::{Cluster, Report, Source};
use super::survey::Survey;

/// The time in which a cluster dials a missing member at least three times.
const DIAL_WAIT: Duration = Duration::from_millis(240);
/// The time in which a cluster surveys a member that it has left out at least once.
const SURVEY_WAIT: Duration = Duration::from_millis(750);
/// How long a member waits for a majority before it acts on a `--force-new-cluster` that may have
/// been left set.
const REPEATED_FORCE_WAIT: Duration = Duration::from_secs(5);

/// Everything that the rules know about the local member.
#[derive(Default)]
pub(super) struct Local {
    /// The member's report about itself.
    pub(super) report: Report,
    /// The `HOST:PORT` of each advertised peer URL.
    pub(super) addresses: Vec<String>,
    /// The addresses at which a member without a log looks for its cluster.
    pub(super) peers: Vec<String>,
    /// The cluster that a member without a log forms if it finds none. With `None`, it only joins.
    pub(super) plan: Option<Plan>,
    /// Why the node cannot run on the store, if that is damaged or missing, or if the member was
    /// removed.
    pub(super) defect: Option<String>,
    /// The address in the [`Decision::Yield`] of an earlier run.
    pub(super) yielded_to: Option<String>,
    /// Whether the last start had `--force-new-cluster`.
    pub(super) was_forced: bool,
    /// How long the member had been responding to surveys when the current survey began.
    pub(super) waited: Duration,
    /// The reports of the previous survey.
    pub(super) earlier: Vec<Report>,
    pub(super) advice: Advice,
}

impl Local {
    /// Returns whether the member has neither a store nor data to import.
    pub(super) fn is_empty(&self) -> bool {
        self.report.configuration.is_none()
            && self.defect.is_none()
            && self.plan.as_ref().is_none_or(|plan| plan.lineage.source == Source::Empty)
    }
}

/// What a member does next.
pub(super) enum Decision {
    /// Start the node, or let it keep running.
    Run,
    /// Like `Run`, but the member cannot serve until the operator acts on this message.
    Warn(String),
    /// Log this reason, and survey again.
    Wait(String),
    /// Exit with this message.
    Fail(String),
    /// Exit with `message`, because the member at `address` has the data that counts. This is
    /// stored, because a supervisor would otherwise repeat the start until that member happens to
    /// be down.
    Yield { address: String, message: String },
    /// Become unverified for this reason, and stop the node if it runs.
    Suspend(&'static str),
    /// Start with an empty store as this member of the cluster in the report. An earlier store is
    /// set aside.
    Join(MemberRecord, Box<Report>),
    /// Form the planned cluster. Holds the proposals of all members, sorted by id.
    Form(Vec<Proposal>),
    /// Form a successor that has the local data and only the local member.
    Force,
    /// Continue as if `--force-new-cluster` were not set.
    IgnoreForce,
    /// Form a successor that has the local data and these members.
    Recover(Vec<MemberRecord>),
}

/// Decides what the member does next, from its own state and the latest survey. The first rule that
/// applies wins.
pub(super) fn decide(local: &Local, survey: &Survey) -> Decision {
    let Local { report, advice, .. } = local;
    // Rule 1
    if let Some(address) = &local.yielded_to {
        let other = survey.with_logs().find(|other| other.address == *address);
        // That member may have been lost since, while its cluster lives on.
        let found = find_cluster(local, survey)
            .into_iter()
            .chain(other)
            .map(|other| survey.cluster_of(other));
        let cluster = found.max_by_key(Cluster::may_serve);
        return if cluster.as_ref().is_some_and(Cluster::may_serve) || local.waited >= SURVEY_WAIT {
            Decision::Fail(advice.yielded(local, address, cluster))
        } else {
            Decision::Wait("looking for the cluster to which this member has yielded".to_owned())
        };
    }
    // Rule 2. A flag that was left set is no consent to the loss of data.
    let is_salvage = report.note.is_forcing && !local.was_forced;
    if let Some(defect) = &local.defect
        && !is_salvage
    {
        let cluster = find_cluster(local, survey).map(|other| survey.cluster_of(other));
        return after_dials(local, Decision::Fail(advice.unusable(defect, local, cluster)));
    }
    if report.configuration.is_none() {
        return decide_without_log(local, survey);
    }
    // Rule 7. A successor lists each voter by its new incarnation, and awaits the other members
    // without one.
    let is_ours = |record: &&MemberRecord| match record.directory {
        Some(incarnation) => report.note.unverified == Some(incarnation),
        None => {
            record.id == report.note.sender.id && !report.voters().contains(&report.note.sender)
        }
    };
    for other in survey
        .with_logs()
        .filter(|other| report.watches(other) && rivals::is_successor(other, report))
    {
        if let Some(record) = other.record_at(&report.address).filter(is_ours) {
            return Decision::Join(record.clone(), Box::new(other.clone()));
        }
    }
    // Rules 8 and 9
    if let Some(other) =
        survey.reports.iter().find(|other| rivals::was_wiped_before_conversion(report, other))
    {
        return Decision::Yield {
            address: other.address.clone(),
            message: advice.yielded(local, &other.address, None),
        };
    }
    if let Some(other) = survey.with_logs().find(|other| rivals::must_yield(local, other, survey)) {
        let message = advice.yielded(local, &other.address, Some(survey.cluster_of(other)));
        return if report.is_verified() || report.is_only_voter() {
            Decision::Yield { address: other.address.clone(), message }
        } else {
            // This member cannot start without the others, and the operator may be about to restore
            // them too.
            Decision::Fail(message)
        };
    }
    if report.note.is_forcing {
        return decide_force(local, survey);
    }
    match (verification::decide(local, survey), rivals::find_stalemate(report, survey)) {
        (Decision::Run, Some(rival)) => Decision::Warn(advice.stalemate(&rival)),
        (Decision::Wait(_), Some(rival)) => Decision::Wait(advice.stalemate(&rival)),
        (decision, _) => decision,
    }
}

fn decide_without_log(local: &Local, survey: &Survey) -> Decision {
    let Local { report, advice, plan, .. } = local;
    // Rule 3
    if let Some(address) = &survey.http {
        return Decision::Fail(advice.etcd_is_running(address));
    }
    if let Some(other) = find_cluster(local, survey) {
        let cluster = survey.cluster_of(other);
        // Rule 4
        if let Some(record) = find_place(cluster.newest, report.note.sender, &local.addresses) {
            let import = plan.as_ref().and_then(|plan| plan.import_like(other, local, survey));
            return import.unwrap_or_else(|| {
                Decision::Join(record.clone(), Box::new(cluster.newest.clone()))
            });
        }
        // Rule 5
        let address = other.address.clone();
        return match plan {
            // A follower may not have received the `MemberAdd` yet.
            None if !cluster.has_leader() => Decision::Wait(advice.not_added(&cluster)),
            Some(_) if !local.peers.contains(&address) => {
                Decision::Yield { message: advice.yielded(local, &address, Some(cluster)), address }
            }
            _ => Decision::Fail(advice.not_added(&cluster)),
        };
    }
    // Rule 6
    if let Some(other) =
        survey.reports.iter().find(|other| rivals::was_wiped_before_conversion(report, other))
    {
        return Decision::Fail(advice.wiped_before_conversion(&other.address));
    }
    match plan {
        None => Decision::Wait(advice.no_cluster_found(survey)),
        Some(plan) if plan.may_have_grown() => match plan.compare(local, survey) {
            form @ Decision::Form(_) => if_conclusive(local, survey, form),
            other => after_dials(local, other),
        },
        Some(plan) => plan.compare(local, survey),
    }
}

/// Returns a report from the cluster in which a member without a usable log belongs. A cluster that
/// awaits the member is preferred, then one that serves, and then one that does not run on a copy.
fn find_cluster<'a>(local: &Local, survey: &'a Survey) -> Option<&'a Report> {
    let Local { report, plan, .. } = local;
    let has_place =
        |other: &Report| find_place(other, report.note.sender, &local.addresses).is_some();
    let is_ours = |other: &&Report| {
        if local.peers.contains(&other.address) || other.cluster() == report.cluster() {
            return true;
        }
        let Some(plan) = plan else { return other.watches(report) };
        let is_related = rivals::visible_id(other) == Some(plan.cluster)
            || plan.may_have_grown() && rivals::lists_by_name(other, local);
        // A copy that was forced at another address has left all members out, but must not stop
        // their import.
        let may_leave_out =
            plan.lineage.source == Source::Empty || other.note.lineage.source == Source::Succession;
        let has_claim = other.member_at(report).is_some() || may_leave_out && other.watches(report);
        // A member that has been added must not serve an empty store because its flags were not
        // changed.
        is_related && has_claim || has_place(other) && plan.lineage.source == Source::Empty
    };
    // An import with `--force-new-cluster` may replace a cluster that has lost its quorum.
    let is_forced = plan.as_ref().is_some_and(|plan| plan.lineage.source == Source::Succession);
    let candidates = survey
        .with_logs()
        .filter(is_ours)
        .filter(|other| !is_forced || survey.cluster_of(other).may_serve());
    let candidates = candidates.filter(|other| !rivals::was_wiped_before_conversion(other, report));
    candidates.max_by_key(|other| {
        (has_place(other), survey.cluster_of(other).may_serve(), other.is_verified())
    })
}

/// Returns the record in `cluster` that lists the store of `member`, or that awaits a member at one
/// of `addresses`.
fn find_place<'a>(
    cluster: &'a Report,
    member: Member,
    addresses: &[String],
) -> Option<&'a MemberRecord> {
    let is_place = |record: &&MemberRecord| {
        record.member() == Some(member)
            || record.is_awaited() && addresses.contains(&record.address)
    };
    cluster.records().iter().find(is_place)
}

fn decide_force(local: &Local, survey: &Survey) -> Decision {
    let Local { report, advice, .. } = local;
    // Rule 10
    if local.was_forced {
        let cluster = survey.cluster_with(report);
        // A copy inherits the record of the last start. If it ran without the flag at another
        // address, the others would take it for the member after a move, and then reject the
        // original as an old copy.
        let is_in_place = cluster.newest.has_member(report);
        if is_in_place && (cluster.may_serve() || cluster.have_all_responded()) {
            return Decision::IgnoreForce;
        }
        if !cluster.may_serve() && local.waited < REPEATED_FORCE_WAIT {
            return Decision::Wait(advice.repeated_force(REPEATED_FORCE_WAIT));
        }
    }
    // Rule 11
    let mut related =
        survey.with_logs().filter(|other| rivals::visible_id(other) == rivals::visible_id(report));
    if let Some(other) =
        related.find(|other| other.note.is_forcing || survey.cluster_of(other).may_serve())
    {
        return Decision::Fail(advice.force_would_split(other));
    }
    // Rule 12
    if_conclusive(local, survey, Decision::Force)
}

/// Returns the `decision` to form a cluster, unless a member that gave no report may be running.
/// The new cluster would serve beside that member's cluster, or even replace it.
fn if_conclusive(local: &Local, survey: &Survey, decision: Decision) -> Decision {
    if let Some((address, error)) = &survey.inconclusive {
        // Waiting would be unsafe, because the first survey that timed out would form the cluster.
        return Decision::Fail(format!(
            "cannot form a new cluster, because a member may be running at {address}, and asking \
             it failed: {error}. Correct that error, or stop that server if you mean to discard it"
        ));
    }
    match &survey.loading {
        Some(address) => {
            Decision::Wait(format!("waiting until the member at {address} has loaded its data"))
        }
        None => after_dials(local, decision),
    }
}

/// Delays `decision` until a running cluster would have dialled this member. Such a dial is the
/// only sign of members that neither the settings nor the data directory list.
fn after_dials(local: &Local, decision: Decision) -> Decision {
    if local.waited < DIAL_WAIT {
        Decision::Wait("waiting for a dial from an existing cluster".to_owned())
    } else {
        decision
    }
}
