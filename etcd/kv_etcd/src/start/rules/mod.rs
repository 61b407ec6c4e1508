//! The rules for starting a member, and for letting it keep running. [`decide`] applies them, and
//! does no I/O.
//!
//! Before its node runs, `kv_etcd` *surveys* the other members: it asks each peer port for its
//! member list and the end of its log. The watchdog repeats that twice per second for the members
//! to which the running node has no link. `etcd/docs/starting.md` explains some of the resulting
//! messages to operators, and lists the cases that the rules cannot detect.
//!
//! # Terms
//!
//! - A response is *proven* if it comes from the address that the local log records for a member,
//!   and is signed with that member's key. A clone of a data directory has the key, but not the
//!   address.
//! - A cluster has a *visible id*, which clients see, and a longer *full id*. Two clusters that are
//!   formed from the same flags have the same visible id, but different full ids.
//! - A *successor* is a new cluster that continues with the data of one log. It keeps the visible
//!   id, and gets a new full id, a higher term and a higher revision.
//! - A *copy* is a data directory that is known to be outdated, such as a restored volume.
//! - A node *yields* if it exits and writes the file `yielded`, which makes every later start fail
//!   too. A copy only exits, unless it is its cluster's only voter.
//!
//! # The rules
//!
//! The first rule that applies wins. No rule deletes data.
//!
//! 1. **An unusable directory does not start.** The node exits if it has yielded before, if its
//!    member was removed, or if its files are damaged. In the last two cases, a new
//!    `--force-new-cluster` lets it continue with the data that is left.
//! 2. **A node without a log joins its cluster, or forms one.** If the cluster is running, the node
//!    joins only after `member add`, and exits otherwise. If no cluster responds, the node forms
//!    one once *all* initial members propose the same cluster.
//! 3. **A node yields to a member that was forced.** For example, the operator starts m1 with
//!    `--force-new-cluster` while m2 and m3 are down. When m2 returns, m1's proven response says
//!    that m1 has discarded the cluster with m2's full id, so m2 yields.
//! 4. **A wiped first member yields to its old cluster.** For example, a cluster grows from m1
//!    alone, whose flags therefore list no other member. m1 loses its disk, and starts an empty
//!    cluster of one. It yields once a cluster reaches it that has several voters, the same visible
//!    id, and a member at m1's address. The rule ends when m1's cluster gets a second voter.
//! 5. **A node yields if it arrives after an unnoticed rollback.** For example, m2 is rolled back
//!    while m3 is down, and elects m1. When m3 returns, it remembers m2 with entries that m1 lacks.
//!    m1 may have acknowledged new writes by then, so m3 yields instead of deposing it.
//! 6. **`--force-new-cluster` acts once or never.** The node forms a successor alone. It rejects
//!    the flag instead if another member has a quorum, has a newer log, has the flag too, or may be
//!    running but cannot be asked. Either outcome writes the file `forced`, which disables the flag
//!    until a start without it. A node at an unrecorded address may be a clone, so it exits if the
//!    flag does not act.
//! 7. **A copy never votes.** If its cluster has a leader, the node sets its data aside and
//!    receives the leader's. If too many voters are copies to elect a leader, they wait until *all*
//!    voters respond. The voter with the newest log then forms a successor with the same members.
//!    The copy of an only voter simply runs, unless another member has a newer log.
//! 8. **Every other node runs.** Without a leader, it first waits up to 5 s for a voter that is
//!    loading its data. If it finds a different cluster at a member's address, it reports the
//!    conflict and keeps serving, because the other cluster may be unrelated.

mod agreement;
mod conflicts;
mod copies;
mod first_start;
#[cfg(test)]
mod tests;

use std::time::Duration;

use kvstore::unstable::dial_wait;
use kvstore_core::types::Incarnation;
use kvstore_wire::entry::{Member, MemberRecord};

use self::first_start::find_cluster;
use super::local::Local;
use super::proposal::Proposal;
use super::report::{Cluster, Report};
use super::survey::Survey;
use crate::peer_port::{is_inconclusive, is_loading};

/// How long it takes a running cluster to survey, at least once, a member that it has left out.
const SURVEY_WAIT: Duration = Duration::from_millis(750);

/// How long a start without a leader waits for a voter that is loading its data. There must be a
/// limit, because a stuck disk would otherwise keep the majority down.
const LOADING_WAIT: Duration = Duration::from_secs(5);

/// What a member does next.
pub(super) enum Decision {
    /// Start the node, or let it keep running.
    Run,
    /// Like `Run`, but report this conflict, which only the operator can settle.
    Alert(String),
    /// Like `Run`, but the local leader also gives the `Member` an empty store that has the
    /// `Incarnation`.
    Renew(Member, Incarnation),
    /// Log this reason, and survey again.
    Wait(String),
    /// Exit with this message.
    Fail(String),
    /// Exit with `message`, because the member at `address` has the cluster's valid data. The
    /// decision is stored, because a supervisor would otherwise restart the node until that member
    /// happens to be down.
    Yield { address: String, message: String },
    /// Treat the store as a copy for this reason, and stop the node if it runs.
    Suspend(&'static str),
    /// Join the cluster that the `Report` describes, with an empty store, as the member in the
    /// `MemberRecord`. An earlier store is set aside.
    Join(MemberRecord, Box<Report>),
    /// Form the planned cluster. Holds the proposals of all members, sorted by id.
    Form(Vec<Proposal>),
    /// Form a successor that has the local data and only the local member.
    Force,
    /// Store that `--force-new-cluster` was rejected for this reason, and continue without it.
    RejectForce(String),
    /// Form a successor that has the local data and these members.
    Resume(Vec<MemberRecord>),
}

/// Decides what the member does next, from its own state and the latest survey. The first rule that
/// applies wins.
pub(super) fn decide(local: &Local, survey: &Survey) -> Decision {
    let Local { report, advice, .. } = local;
    // Rule 1
    if let Some(address) = &local.yielded_to {
        let other = survey.with_logs().find(|other| other.address == *address);
        // The member to which this node yielded may have been lost since, so also look for other
        // members of its cluster.
        let found = other.into_iter().chain(find_cluster(local, survey));
        let found = found.max_by_key(|other| survey.cluster_of(other).may_serve());
        let address = found.map_or(address, |other| &other.address);
        let cluster = found.map(|other| survey.cluster_of(other));
        return if cluster.as_ref().is_some_and(Cluster::may_serve) || local.waited >= SURVEY_WAIT {
            Decision::Fail(advice.yielded(local.is_empty(), address, cluster))
        } else {
            Decision::Wait("looking for the cluster that made this member stop earlier".to_owned())
        };
    }
    if let Some(defect) = local.defect.as_ref().filter(|_| !report.note.is_forcing) {
        let cluster = find_cluster(local, survey).map(|other| survey.cluster_of(other));
        let message = advice.unusable(defect, report, local.has_flag, cluster);
        return after_dials(local, Decision::Fail(message));
    }
    // Rule 2
    if report.configuration.is_none() {
        return first_start::decide(local, survey);
    }
    // Rules 3 to 5
    let cluster = copies::proven_cluster(report, survey);
    let winner = survey.reports.iter().find(|other| conflicts::must_yield(report, other, survey));
    if let Some(other) = winner.or_else(|| copies::find_diverged_leader(local, &cluster)) {
        let cluster = other.configuration.is_some().then(|| survey.cluster_of(other));
        let message = advice.yielded(local.is_empty(), &other.address, cluster);
        // Exit without writing `yielded`: a copy cannot start without the other members anyway, and
        // the operator may be about to restore them too.
        return if report.is_copy() && !report.is_only_voter() {
            Decision::Fail(message)
        } else {
            Decision::Yield { address: other.address.clone(), message }
        };
    }
    // Rule 6
    if report.note.is_forcing {
        return decide_force(local, survey);
    }
    // With `--force-new-cluster`, the operator wanted a separate cluster, so a clone must not be
    // taken for a member that has moved.
    let has_moved = |record: &MemberRecord| record.addresses().all(|at| at != report.address);
    if local.has_flag
        && !report.is_only_voter()
        && cluster.newest.record(report.id()).is_some_and(has_moved)
    {
        return Decision::Fail(advice.flag_at_another_address());
    }
    // Rules 7 and 8
    match (copies::decide(local, &cluster, survey), conflicts::find_rival(report, survey)) {
        (Decision::Run, Some(rival)) => Decision::Alert(advice.conflict(report, &rival)),
        (Decision::Wait(_), Some(rival)) if cluster.leader().is_none() => {
            Decision::Wait(advice.conflict(report, &rival))
        }
        (decision, _) => decision,
    }
}

/// Decides whether `--force-new-cluster` acts or is rejected. A rejection loses no data, so an
/// unproven report is enough to cause one.
fn decide_force(local: &Local, survey: &Survey) -> Decision {
    let ours = &local.report;
    for other in survey.with_logs().filter(|other| other.visible_id() == ours.visible_id()) {
        let shares_history = other.cluster() == ours.cluster() || ours.has_member(other);
        let obstacle = if survey.cluster_of(other).may_serve() {
            "still has a quorum"
        } else if other.note.is_forcing {
            "has that flag too"
        } else if shares_history && other.last_entry > ours.last_entry {
            "has a newer log"
        } else {
            continue;
        };
        return Decision::RejectForce(format!("the member at {} {obstacle}", other.address));
    }
    if_conclusive(local, survey, Decision::Force, Decision::RejectForce)
}

/// Returns `decision`, which forms a cluster, once no member that gave no report may be running.
/// The new cluster would otherwise serve beside that member's cluster, or even replace it. Until
/// then, returns `Decision::Wait`, or calls `reject` with the reason if waiting cannot settle the
/// question.
fn if_conclusive(
    local: &Local,
    survey: &Survey,
    decision: Decision,
    reject: impl FnOnce(String) -> Decision,
) -> Decision {
    let failure = survey.find_failure(|error| is_inconclusive(error) && !is_loading(error));
    if let Some((address, error)) = failure {
        // Waiting would be unsafe, because the first survey that timed out would form the cluster.
        return reject(format!(
            "a member may be running at {address}, and asking it failed: {error}"
        ));
    }
    wait_for_loading(local, survey, |_| true).unwrap_or_else(|| after_dials(local, decision))
}

/// Returns the decision to wait, if a member cannot report yet because it is loading its data. A
/// member that was just heard from but gave no report counts as loading too, because members
/// restart themselves. Only an address that `matters` counts.
fn wait_for_loading(
    local: &Local,
    survey: &Survey,
    matters: impl Fn(&str) -> bool,
) -> Option<Decision> {
    let loading = survey.failures.iter().filter(|(_, why)| is_loading(why)).map(|(at, _)| at);
    let is_missing = |at: &&String| survey.reports.iter().all(|other| other.address != **at);
    let address = loading.chain(local.earlier.keys().filter(is_missing)).find(|at| matters(at))?;
    Some(Decision::Wait(format!("waiting until the member at {address} has loaded its data")))
}

/// Delays `decision` until a running cluster would have dialled this member. Such a dial is the
/// only sign of members that neither the settings nor the data directory list.
fn after_dials(local: &Local, decision: Decision) -> Decision {
    if local.waited < dial_wait(!local.is_reachable) {
        Decision::Wait("waiting for a dial from an existing cluster".to_owned())
    } else {
        decision
    }
}
