//! From the goals of a configuration to the next one.
//!
//! The configuration in the log holds goals: who shall come, leave or be replaced. A command only [writes a
//! goal](super::goals). Whoever leads takes the [next step](next_step) towards it, again and again, until there is none. That step
//! depends on the configuration and on what the leader knows of each member, and on nothing else. So a goal
//! survives every leader.
//!
//! A step changes one voter at most, and none unless a majority of the voters after it answers and is up to date: a change
//! that cannot commit would stop the cluster.

use std::collections::BTreeMap;

use super::upgrade::{Program, Upgrade, note_versions, raise_cluster_version};
use crate::types::NodeId;
use crate::wire::entry::{Configuration, Goal, Member, MemberRecord, MemberRole};
use crate::wire::peer::JoinRequest;

/// What a leader knows of its cluster besides the configuration.
#[derive(Clone, Debug)]
pub(super) struct ClusterFacts {
    pub(super) local: Member,
    /// Where others have found this node.
    pub(super) local_address: Option<String>,
    pub(super) members: BTreeMap<Member, MemberFacts>,
    /// Who wants to come in.
    pub(super) join_requests: BTreeMap<NodeId, JoinRequest>,
    /// Whether the cluster may go on to another level.
    pub(super) upgrade: Upgrade,
}

/// What a leader knows of another member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberFacts {
    /// It is linked, and was heard a moment ago.
    pub(super) is_responsive: bool,
    /// It lacks no more than the last second of the log, and has the last configuration, so it was alive after the
    /// command. `is_responsive` alone would not do: that still holds for a voter that froze a moment ago.
    pub(super) is_current: bool,
    /// It keeps up with every commit, and its disk has room.
    pub(super) is_ready: bool,
    /// To whom it has links.
    pub(super) links: Vec<Member>,
    /// Where it was found, if that is where it says that it is.
    pub(super) address: Option<String>,
    /// What it runs; none while it is not linked.
    pub(super) program: Option<Program>,
}

/// What a leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MembershipStep {
    /// Appends this configuration.
    Change(Configuration),
    /// Gives way, since it is to leave itself.
    LeadershipTransfer,
}

impl ClusterFacts {
    pub(super) fn is_responsive(&self, member: Option<Member>) -> bool {
        let Some(member) = member else { return false };
        member == self.local || self.members.get(&member).is_some_and(|fact| fact.is_responsive)
    }

    pub(super) fn is_ready(&self, member: Option<Member>) -> bool {
        member
            .and_then(|member| self.members.get(&member))
            .is_some_and(|fact| fact.is_responsive && fact.is_ready)
    }

    /// Whether a majority of these voters answers and is up to date.
    fn has_majority(&self, configuration: &Configuration) -> bool {
        let is_well = |voter: &Member| {
            *voter == self.local
                || self.members.get(voter).is_some_and(|fact| fact.is_responsive && fact.is_current)
        };
        configuration.voters().filter(is_well).count() > configuration.voters().count() / 2
    }

    /// How many more voters may fail before there is no majority; negative if there is none.
    pub(super) fn may_fail(&self, configuration: &Configuration) -> i64 {
        let all = configuration.voters().count();
        let answering = configuration.voters().filter(|voter| self.is_responsive(Some(*voter))).count();
        count(answering) - count(all / 2 + 1)
    }

    /// The voters that answer and have no link to this member.
    pub(super) fn cut_off(&self, configuration: &Configuration, member: Member) -> Vec<Member> {
        let has_link = |voter: &Member| {
            *voter == self.local || self.members.get(voter).is_some_and(|fact| fact.links.contains(&member))
        };
        let answering = configuration.voters().filter(|voter| self.is_responsive(Some(*voter)));
        answering.filter(|voter| *voter != member && !has_link(voter)).collect()
    }
}

fn count(members: usize) -> i64 {
    i64::try_from(members).expect("members are few")
}

/// The configuration with other rows. `None` if there is no such configuration.
pub(super) fn with_records(
    now: &Configuration,
    change: impl FnOnce(&mut Vec<MemberRecord>),
) -> Option<Configuration> {
    let mut records = now.records().to_vec();
    change(&mut records);
    Configuration::new(now.cluster, now.cluster_version, records)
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

/// The configuration without a member, and without the goals that name it.
fn without(now: &Configuration, id: NodeId) -> Option<Configuration> {
    with_records(now, |records| {
        records.retain(|record| record.id != id);
        let names_it = |record: &&mut MemberRecord| record.goal == Some(Goal::ReplacedBy(id));
        records.iter_mut().filter(names_it).for_each(|record| record.goal = None);
    })
}

/// The next step towards the goals: the first that may be taken now. One that may not holds up no other.
pub(super) fn next_step(now: &Configuration, facts: &ClusterFacts) -> Option<MembershipStep> {
    let mut steps = unresponsive_leavers(now, facts)
        .chain(votes_are_given(now, facts))
        .chain(responsive_leavers(now, facts))
        .chain(newcomers_are_filled_in(now, facts))
        .chain(addresses_are_noted(now, facts))
        .chain(note_versions(now, facts))
        .chain(raise_cluster_version(now, facts))
        .chain(leader_leaves(now, facts));
    steps.find(|step| match step {
        MembershipStep::Change(next) => now.voters().eq(next.voters()) || facts.has_majority(next),
        MembershipStep::LeadershipTransfer => true,
    })
}

/// Who is to leave and is silent goes first: each silent voter makes majorities harder to reach.
fn unresponsive_leavers(now: &Configuration, facts: &ClusterFacts) -> impl Iterator<Item = MembershipStep> {
    let may_leave = |record: &&MemberRecord| {
        let is_due = match record.goal {
            Some(Goal::Leave) => true,
            Some(Goal::ReplacedBy(id)) if id != record.id => {
                facts.is_ready(now.member(id)) || is_voter(now, id)
            }
            _ => false,
        };
        is_due && !facts.is_responsive(record.member())
    };
    now.records()
        .iter()
        .filter(may_leave)
        .filter_map(|record| without(now, record.id))
        .map(MembershipStep::Change)
}

pub(super) fn is_voter(now: &Configuration, id: NodeId) -> bool {
    now.record(id).is_some_and(|record| record.role == MemberRole::Voter)
}

/// A member that is ready gets its vote once all voters can reach it. While one of them is silent, only if more may fail
/// afterwards.
fn votes_are_given(now: &Configuration, facts: &ClusterFacts) -> impl Iterator<Item = MembershipStep> {
    now.records().iter().filter_map(|record| {
        let is_due =
            record.role == MemberRole::Joining && record.goal.is_none() && facts.is_ready(record.member());
        if !is_due
            || !facts.cut_off(now, record.member()?).is_empty()
            || held_up_by(now, facts, record).is_some()
        {
            return None;
        }
        with_record(now, record.id, |record| record.role = MemberRole::Voter).map(MembershipStep::Change)
    })
}

/// A silent voter that keeps a member which is ready from its vote: with both, no more could fail than without.
pub(super) fn held_up_by(now: &Configuration, facts: &ClusterFacts, record: &MemberRecord) -> Option<NodeId> {
    let unresponsive = now.voters().find(|voter| !facts.is_responsive(Some(*voter)))?;
    let next = with_record(now, record.id, |record| record.role = MemberRole::Voter)?;
    let is_ready = record.role == MemberRole::Joining && facts.is_ready(record.member());
    (is_ready && facts.may_fail(&next) <= facts.may_fail(now)).then_some(unresponsive.id)
}

/// The others go first who are to leave: then all is done by one leader.
fn responsive_leavers(now: &Configuration, facts: &ClusterFacts) -> impl Iterator<Item = MembershipStep> {
    let is_other =
        |record: &&MemberRecord| record.member() != Some(facts.local) && may_leave(now, facts, record);
    now.records()
        .iter()
        .filter(is_other)
        .filter_map(|record| without(now, record.id))
        .map(MembershipStep::Change)
}

/// This node goes when there is nothing else to do: its successor may yet have to come. If all others have gone first,
/// and nobody is to come, it stays.
fn leader_leaves(now: &Configuration, facts: &ClusterFacts) -> Option<MembershipStep> {
    now.record(facts.local.id).filter(|record| may_leave(now, facts, record))?;
    if now.voters().count() > 1 {
        return Some(MembershipStep::LeadershipTransfer);
    }
    let is_last = now.records().iter().all(|record| record.role != MemberRole::Joining);
    is_last
        .then(|| with_record(now, facts.local.id, |record| record.goal = None))?
        .map(MembershipStep::Change)
}

/// Who is to leave and answers stays until nobody is on the way in.
fn may_leave(now: &Configuration, facts: &ClusterFacts, record: &MemberRecord) -> bool {
    let is_joining = |record: &MemberRecord| {
        record.role == MemberRole::Joining
            && record.goal.is_none()
            && held_up_by(now, facts, record).is_none()
    };
    let is_any_joining =
        now.records().iter().any(|record| is_joining(record) && facts.is_responsive(record.member()));
    match record.goal {
        Some(Goal::Leave) => record.role != MemberRole::Voter || !is_any_joining,
        Some(Goal::ReplacedBy(id)) if id != record.id => {
            is_voter(now, id) || record.role != MemberRole::Voter && facts.is_ready(now.member(id))
        }
        _ => false,
    }
}

/// The first directory that comes takes an invitation, or the place of one that is lost. If that one answers after all,
/// it is not lost.
fn newcomers_are_filled_in(
    now: &Configuration,
    facts: &ClusterFacts,
) -> impl Iterator<Item = MembershipStep> {
    now.records().iter().filter_map(|record| {
        let is_lost = record.goal == Some(Goal::ReplacedBy(record.id));
        if is_lost && facts.is_responsive(record.member()) {
            return with_record(now, record.id, |record| record.goal = None).map(MembershipStep::Change);
        }
        let JoinRequest { member, address } = facts.join_requests.get(&record.id)?;
        let takes_it = (record.directory.is_none() || is_lost) && record.member() != Some(*member);
        // Whose address that is, or was, is settled once the newcomer is found there.
        let is_free = now.records().iter().all(|other| other.id == record.id || other.address != *address);
        let come = with_record(now, record.id, |record| {
            record.directory = Some(member.incarnation);
            record.address = if is_free { address.clone() } else { String::new() };
            if is_lost {
                record.goal = None;
                record.role =
                    if record.role == MemberRole::Voter { MemberRole::Joining } else { record.role };
            }
        });
        come.filter(|_| takes_it).map(MembershipStep::Change)
    })
}

/// All members are noted where they were found, in one entry: some may have each other's addresses.
fn addresses_are_noted(now: &Configuration, facts: &ClusterFacts) -> Option<MembershipStep> {
    let found = |record: &MemberRecord| match record.member()? {
        local if local == facts.local => facts.local_address.clone(),
        other => facts.members.get(&other)?.address.clone(),
    };
    let found = now.records().iter().filter_map(|record| Some((record.id, found(record)?))).collect();
    let next = with_addresses(now, &found)?;
    (next != *now).then_some(MembershipStep::Change(next))
}

/// The configuration with these members at these addresses. Whoever else was there is nowhere then.
pub(super) fn with_addresses(now: &Configuration, found: &BTreeMap<NodeId, String>) -> Option<Configuration> {
    with_records(now, |records| {
        for record in records {
            match found.get(&record.id) {
                Some(address) => record.address.clone_from(address),
                None if found.values().any(|address| *address == record.address) => record.address.clear(),
                None => {}
            }
        }
    })
}

#[cfg(test)]
mod tests;
