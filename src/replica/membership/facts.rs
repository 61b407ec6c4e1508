//! What the leader knows when it decides on a change of the members, and helpers that edit a
//! configuration.

use std::sync::Arc;

use kvstore_core::time::Duration;
use kvstore_core::types::{NodeId, mebibytes};
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::peer::JoinRequest;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member, MemberRecord, MemberRole};
use litemap::LiteMap;

/// The leader's view of the cluster, apart from the configuration.
#[derive(Clone)]
pub(crate) struct ClusterFacts {
    pub(super) local: Member,
    /// This node's advertised address. It is `None` if there are responsive peers, but none of them
    /// has confirmed that the address reaches this node.
    pub(super) local_address: Option<String>,
    pub(super) members: LiteMap<Member, MemberFacts>,
    /// The members that have too little memory for the data, which may include this node. Each has
    /// the most data that it can hold, in bytes.
    pub(super) too_small: LiteMap<Member, u64>,
    /// The pending join requests.
    pub(super) join_requests: LiteMap<NodeId, JoinRequest>,
    /// Whether a node may join only at an address that the operator has named. A new member receives
    /// all data, so an invitation for any process would bypass authentication and TLS.
    pub(super) needs_addresses: bool,
    /// The operator's remedy if this node would bootstrap alone on an empty data directory.
    pub(super) join_advice: Option<&'static str>,
    /// The inputs for deciding whether to raise the cluster version.
    pub(super) upgrade: Upgrade,
    /// The names for messages. No decision depends on them.
    pub(super) names: Arc<MemberNames>,
}

/// The leader's view of one other member.
#[derive(Clone, Default)]
pub(super) struct MemberFacts {
    /// Whether the member is connected and was heard from within the minimum election timeout.
    pub(super) is_responsive: bool,
    /// Whether the member has the latest configuration and lags by at most one second and a few of
    /// its writes. This proves that the member was alive after the operator's command.
    /// `is_responsive` does not, because it stays true briefly after a member freezes.
    pub(super) is_current: bool,
    /// Whether the member keeps up with commits and has enough disk space.
    pub(super) is_ready: bool,
    /// The nodes to which the member reports having a connection.
    pub(super) links: Vec<Member>,
    /// The member's advertised address, or `None` unless the leader has reached the member there.
    pub(super) address: Option<String>,
    /// The member's supported cluster versions and connection time, or `None` while it is
    /// disconnected.
    pub(super) program: Option<Program>,
}

/// The cluster versions that a connected member supports, and how long it has been running.
#[derive(Clone, Copy)]
pub(super) struct Program {
    pub(super) versions: VersionRange,
    /// How long the member has been continuously connected.
    pub(super) runs_for: Duration,
}

/// The leader's local inputs for deciding whether to raise the cluster version.
#[derive(Clone, Copy)]
pub(super) struct Upgrade {
    /// The leader's supported versions and uptime.
    pub(super) local: Program,
    /// The cluster version after the current one, or `None` if the leader's release supports no
    /// later version.
    pub(super) next: Option<u32>,
    /// How long every member must have run a release that supports the next version.
    pub(super) after: Duration,
}

impl ClusterFacts {
    /// Returns the name that logs and errors use for the member `id`.
    pub(super) fn label(&self, id: NodeId) -> String {
        self.names.label(id)
    }

    /// Returns whether `record` awaits a node, but lacks the address that the node needs to join.
    pub(super) fn lacks_address(&self, record: &MemberRecord) -> bool {
        self.needs_addresses && record.is_awaited() && record.address.is_empty()
    }

    pub(super) fn is_responsive(&self, member: Option<Member>) -> bool {
        let Some(member) = member else { return false };
        member == self.local || self.members.get(&member).is_some_and(|fact| fact.is_responsive)
    }

    pub(super) fn is_ready(&self, member: Option<Member>) -> bool {
        member
            .and_then(|member| self.members.get(&member))
            .is_some_and(|fact| fact.is_responsive && fact.is_ready)
    }

    /// Returns whether `member` is responsive and up to date.
    pub(super) fn is_in_sync(&self, member: Member) -> bool {
        member == self.local
            || self.members.get(&member).is_some_and(|fact| fact.is_responsive && fact.is_current)
    }

    /// Returns whether a majority of the voters in `configuration` is responsive and up to date.
    pub(super) fn has_majority(&self, configuration: &Configuration) -> bool {
        let is_well = |voter: &Member| self.is_in_sync(*voter);
        configuration.voters().filter(is_well).count() > configuration.voters().count() / 2
    }

    /// Fails with a message for the operator if the change of the voters from `now` to `next`
    /// leaves no majority that can hold the data.
    ///
    /// A voter is *small* if it cannot hold the data. A change that adds no small voter, and
    /// removes only small or unresponsive ones, is always allowed. It makes nothing worse, and may
    /// be the first step of a repair.
    pub(super) fn check_memory(
        &self,
        now: &Configuration,
        next: &Configuration,
    ) -> Result<(), String> {
        let is_small = |voter| self.too_small.contains_key(&voter);
        let is_in = |all: &Configuration, member| all.voters().any(|voter| voter == member);
        let adds_small = next.voters().any(|voter| is_small(voter) && !is_in(now, voter));
        let removes_large = now.voters().any(|voter| {
            !is_small(voter) && self.is_responsive(Some(voter)) && !is_in(next, voter)
        });
        let large = next.voters().filter(|voter| !is_small(*voter)).count();
        let lacks_majority = large <= next.voters().count() / 2;
        match self.too_small.iter().find(|(voter, _)| is_in(next, **voter)) {
            Some((voter, bytes)) if lacks_majority && (adds_small || removes_large) => {
                Err(format!(
                    "node {} is too small for the data, and the majority would need it: give it more \
                 memory, or reduce the data to {}",
                    self.label(voter.id),
                    mebibytes(*bytes)
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns how many more voters may fail before the majority is lost. The result is negative if
    /// it is already lost.
    pub(super) fn may_fail(&self, configuration: &Configuration) -> i64 {
        let all = configuration.voters().count();
        let answering =
            configuration.voters().filter(|voter| self.is_responsive(Some(*voter))).count();
        answering as i64 - (all / 2 + 1) as i64
    }

    /// Returns the responsive voters that do not report a connection to `member`.
    pub(super) fn cut_off(&self, configuration: &Configuration, member: Member) -> Vec<NodeId> {
        let has_link = |voter: &Member| {
            *voter == self.local
                || self.members.get(voter).is_some_and(|fact| fact.links.contains(&member))
        };
        let answering = configuration.voters().filter(|voter| self.is_responsive(Some(*voter)));
        answering
            .filter(|voter| *voter != member && !has_link(voter))
            .map(|voter| voter.id)
            .collect()
    }
}

/// Returns the configuration `now` with `change` applied to its members, or `None` if the result is
/// not a valid configuration.
pub(super) fn with_records(
    now: &Configuration,
    change: impl FnOnce(&mut Vec<MemberRecord>),
) -> Option<Configuration> {
    let mut records = now.records().to_vec();
    change(&mut records);
    let mut next = Configuration::new(now.cluster, now.cluster_version, records)?;
    next.secret = now.secret;
    Some(next)
}

pub(super) fn with_record(
    now: &Configuration,
    id: NodeId,
    change: impl FnOnce(&mut MemberRecord),
) -> Option<Configuration> {
    with_records(now, |records| {
        if let Some(record) = records.iter_mut().find(|record| record.id == id) {
            change(record);
        }
    })
}

/// Returns the configuration `now` with member `id` as a voter.
pub(super) fn with_vote(now: &Configuration, id: NodeId) -> Option<Configuration> {
    with_record(now, id, |record| record.role = MemberRole::Voter)
}

pub(super) fn ids_of<'a>(records: impl IntoIterator<Item = &'a MemberRecord>) -> Vec<NodeId> {
    records.into_iter().map(|record| record.id).collect()
}
