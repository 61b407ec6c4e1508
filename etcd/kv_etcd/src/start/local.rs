//! The state of the local member, which is the input for surveying the other members and for the
//! start rules.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::advice::Advice;
use super::plan::Plan;
use super::report::Report;

/// Everything that the rules know about the local member.
#[derive(Default)]
pub(super) struct Local {
    /// The member's report about itself.
    pub(super) report: Report,
    /// The `HOST:PORT` of each advertised peer URL.
    pub(super) addresses: Vec<String>,
    /// The addresses at which a member without a log looks for its cluster.
    pub(super) peers: Vec<String>,
    /// The addresses of the members to which the node has links.
    pub(super) linked: Vec<String>,
    /// Further addresses to survey, with the time at which this member last heard from each.
    pub(super) earlier: BTreeMap<String, Instant>,
    /// The cluster that a member without a log forms if it finds none. With `None`, it only joins.
    pub(super) plan: Option<Plan>,
    /// Why the node cannot run: its store is damaged or missing, or its member was removed.
    pub(super) defect: Option<String>,
    /// The address of the member to which an earlier run of this node has
    /// [yielded](super::rules::Decision::Yield).
    pub(super) yielded_to: Option<String>,
    /// Whether the member is starting with `--force-new-cluster`, even if that has no effect.
    pub(super) has_flag: bool,
    /// Whether other machines can connect to the member's peer ports.
    pub(super) is_reachable: bool,
    /// How long the member had been responding to surveys when the current survey began.
    pub(super) waited: Duration,
    pub(super) advice: Advice,
}

impl Local {
    /// Returns whether the member has neither a store nor data to import.
    pub(super) fn is_empty(&self) -> bool {
        self.report.configuration.is_none()
            && self.defect.is_none()
            && self.plan.as_ref().is_none_or(Plan::is_empty)
    }

    /// Returns whether this member and those to which it has links are a majority of the voters.
    pub(super) fn is_linked_to_majority(&self) -> bool {
        let Self { report, linked, .. } = self;
        let voters = report.voters();
        let records = voters.iter().filter_map(|id| report.record(*id));
        let reached = records.filter(|it| it.id == report.id() || linked.contains(&it.address));
        2 * reached.count() > voters.len()
    }
}
