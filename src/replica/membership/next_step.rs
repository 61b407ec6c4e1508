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

use super::upgrade::{Program, Upgrade, level_is_noted, level_is_raised};
use crate::types::NodeId;
use crate::wire::entry::{Configuration, Goal, Member, MemberRole, MemberRow};
use crate::wire::peer::Knock;

/// What a leader knows of its cluster besides the configuration.
#[derive(Clone, Debug)]
pub(super) struct Facts {
    pub(super) own: Member,
    /// Where others have found this node.
    pub(super) own_address: Option<String>,
    pub(super) members: BTreeMap<Member, Fact>,
    /// Who wants to come in.
    pub(super) knocks: BTreeMap<NodeId, Knock>,
    /// Whether the cluster may go on to another level.
    pub(super) upgrade: Upgrade,
}

/// What a leader knows of another member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fact {
    /// It is linked, and was heard a moment ago.
    pub(super) answers: bool,
    /// It lacks no more than the last second of the log, and has the last configuration, so it was alive after the
    /// command. `answers` alone would not do: that still holds for a voter that froze a moment ago.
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
pub(super) enum Step {
    /// Appends this configuration.
    Change(Configuration),
    /// Gives way, since it is to leave itself.
    HandOver,
}

impl Facts {
    pub(super) fn answers(&self, member: Option<Member>) -> bool {
        let Some(member) = member else { return false };
        member == self.own || self.members.get(&member).is_some_and(|fact| fact.answers)
    }

    pub(super) fn is_ready(&self, member: Option<Member>) -> bool {
        member.and_then(|member| self.members.get(&member)).is_some_and(|fact| fact.answers && fact.is_ready)
    }

    /// Whether a majority of these voters answers and is up to date.
    fn has_majority(&self, configuration: &Configuration) -> bool {
        let is_well = |voter: &Member| {
            *voter == self.own || self.members.get(voter).is_some_and(|fact| fact.answers && fact.is_current)
        };
        configuration.voters().filter(is_well).count() > configuration.voters().count() / 2
    }

    /// How many more voters may fail before there is no majority; negative if there is none.
    pub(super) fn may_fail(&self, configuration: &Configuration) -> i64 {
        let all = configuration.voters().count();
        let answering = configuration.voters().filter(|voter| self.answers(Some(*voter))).count();
        count(answering) - count(all / 2 + 1)
    }

    /// The voters that answer and have no link to this member.
    pub(super) fn cut_off(&self, configuration: &Configuration, member: Member) -> Vec<Member> {
        let has_link = |voter: &Member| {
            *voter == self.own || self.members.get(voter).is_some_and(|fact| fact.links.contains(&member))
        };
        let answering = configuration.voters().filter(|voter| self.answers(Some(*voter)));
        answering.filter(|voter| *voter != member && !has_link(voter)).collect()
    }
}

fn count(members: usize) -> i64 {
    i64::try_from(members).expect("members are few")
}

/// The configuration with other rows. `None` if there is no such configuration.
pub(super) fn with_rows(
    now: &Configuration,
    change: impl FnOnce(&mut Vec<MemberRow>),
) -> Option<Configuration> {
    let mut rows = now.rows().to_vec();
    change(&mut rows);
    Configuration::new(now.cluster, now.level, rows)
}

pub(super) fn with_row(
    now: &Configuration,
    id: NodeId,
    change: impl FnOnce(&mut MemberRow),
) -> Option<Configuration> {
    with_rows(now, |rows| {
        if let Some(row) = rows.iter_mut().find(|row| row.id == id) {
            change(row);
        }
    })
}

/// The configuration without a member, and without the goals that name it.
fn without(now: &Configuration, id: NodeId) -> Option<Configuration> {
    with_rows(now, |rows| {
        rows.retain(|row| row.id != id);
        let names_it = |row: &&mut MemberRow| row.goal == Some(Goal::ReplacedBy(id));
        rows.iter_mut().filter(names_it).for_each(|row| row.goal = None);
    })
}

/// The next step towards the goals: the first that may be taken now. One that may not holds up no other.
pub(super) fn next_step(now: &Configuration, facts: &Facts) -> Option<Step> {
    let mut steps = silent_leave(now, facts)
        .chain(votes_are_given(now, facts))
        .chain(answering_leave(now, facts))
        .chain(newcomers_are_filled_in(now, facts))
        .chain(addresses_are_noted(now, facts))
        .chain(level_is_noted(now, facts))
        .chain(level_is_raised(now, facts))
        .chain(leader_leaves(now, facts));
    steps.find(|step| match step {
        Step::Change(next) => now.voters().eq(next.voters()) || facts.has_majority(next),
        Step::HandOver => true,
    })
}

/// Who is to leave and is silent goes first: each silent voter makes majorities harder to reach.
fn silent_leave(now: &Configuration, facts: &Facts) -> impl Iterator<Item = Step> {
    let may_leave = |row: &&MemberRow| {
        let is_due = match row.goal {
            Some(Goal::Leave) => true,
            Some(Goal::ReplacedBy(id)) if id != row.id => facts.is_ready(now.member(id)) || is_voter(now, id),
            _ => false,
        };
        is_due && !facts.answers(row.member())
    };
    now.rows().iter().filter(may_leave).filter_map(|row| without(now, row.id)).map(Step::Change)
}

pub(super) fn is_voter(now: &Configuration, id: NodeId) -> bool {
    now.row(id).is_some_and(|row| row.role == MemberRole::Voter)
}

/// A member that is ready gets its vote once all voters can reach it. While one of them is silent, only if more may fail
/// afterwards.
fn votes_are_given(now: &Configuration, facts: &Facts) -> impl Iterator<Item = Step> {
    now.rows().iter().filter_map(|row| {
        let is_due = row.role == MemberRole::Joining && row.goal.is_none() && facts.is_ready(row.member());
        if !is_due || !facts.cut_off(now, row.member()?).is_empty() || held_up_by(now, facts, row).is_some() {
            return None;
        }
        with_row(now, row.id, |row| row.role = MemberRole::Voter).map(Step::Change)
    })
}

/// A silent voter that keeps a member which is ready from its vote: with both, no more could fail than without.
pub(super) fn held_up_by(now: &Configuration, facts: &Facts, row: &MemberRow) -> Option<NodeId> {
    let silent = now.voters().find(|voter| !facts.answers(Some(*voter)))?;
    let next = with_row(now, row.id, |row| row.role = MemberRole::Voter)?;
    let is_ready = row.role == MemberRole::Joining && facts.is_ready(row.member());
    (is_ready && facts.may_fail(&next) <= facts.may_fail(now)).then_some(silent.id)
}

/// The others go first who are to leave: then all is done by one leader.
fn answering_leave(now: &Configuration, facts: &Facts) -> impl Iterator<Item = Step> {
    let is_other = |row: &&MemberRow| row.member() != Some(facts.own) && may_leave(now, facts, row);
    now.rows().iter().filter(is_other).filter_map(|row| without(now, row.id)).map(Step::Change)
}

/// This node goes when there is nothing else to do: its successor may yet have to come. If all others have gone first,
/// and nobody is to come, it stays.
fn leader_leaves(now: &Configuration, facts: &Facts) -> Option<Step> {
    now.row(facts.own.id).filter(|row| may_leave(now, facts, row))?;
    if now.voters().count() > 1 {
        return Some(Step::HandOver);
    }
    let is_last = now.rows().iter().all(|row| row.role != MemberRole::Joining);
    is_last.then(|| with_row(now, facts.own.id, |row| row.goal = None))?.map(Step::Change)
}

/// Who is to leave and answers stays until nobody is on the way in.
fn may_leave(now: &Configuration, facts: &Facts, row: &MemberRow) -> bool {
    let is_joining = |row: &MemberRow| {
        row.role == MemberRole::Joining && row.goal.is_none() && held_up_by(now, facts, row).is_none()
    };
    let somebody_joins = now.rows().iter().any(|row| is_joining(row) && facts.answers(row.member()));
    match row.goal {
        Some(Goal::Leave) => row.role != MemberRole::Voter || !somebody_joins,
        Some(Goal::ReplacedBy(id)) if id != row.id => {
            is_voter(now, id) || row.role != MemberRole::Voter && facts.is_ready(now.member(id))
        }
        _ => false,
    }
}

/// The first directory that comes takes an invitation, or the place of one that is lost. If that one answers after all,
/// it is not lost.
fn newcomers_are_filled_in(now: &Configuration, facts: &Facts) -> impl Iterator<Item = Step> {
    now.rows().iter().filter_map(|row| {
        let is_lost = row.goal == Some(Goal::ReplacedBy(row.id));
        if is_lost && facts.answers(row.member()) {
            return with_row(now, row.id, |row| row.goal = None).map(Step::Change);
        }
        let Knock { member, address } = facts.knocks.get(&row.id)?;
        let takes_it = (row.directory.is_none() || is_lost) && row.member() != Some(*member);
        // Whose address that is, or was, is settled once the newcomer is found there.
        let is_free = now.rows().iter().all(|other| other.id == row.id || other.address != *address);
        let come = with_row(now, row.id, |row| {
            row.directory = Some(member.incarnation);
            row.address = if is_free { address.clone() } else { String::new() };
            if is_lost {
                row.goal = None;
                row.role = if row.role == MemberRole::Voter { MemberRole::Joining } else { row.role };
            }
        });
        come.filter(|_| takes_it).map(Step::Change)
    })
}

/// All members are noted where they were found, in one entry: some may have each other's addresses.
fn addresses_are_noted(now: &Configuration, facts: &Facts) -> Option<Step> {
    let found = |row: &MemberRow| match row.member()? {
        own if own == facts.own => facts.own_address.clone(),
        other => facts.members.get(&other)?.address.clone(),
    };
    let found = now.rows().iter().filter_map(|row| Some((row.id, found(row)?))).collect();
    let next = with_addresses(now, &found)?;
    (next != *now).then_some(Step::Change(next))
}

/// The configuration with these members at these addresses. Whoever else was there is nowhere then.
pub(super) fn with_addresses(now: &Configuration, found: &BTreeMap<NodeId, String>) -> Option<Configuration> {
    with_rows(now, |rows| {
        for row in rows {
            match found.get(&row.id) {
                Some(address) => row.address.clone_from(address),
                None if found.values().any(|address| *address == row.address) => row.address.clear(),
                None => {}
            }
        }
    })
}

#[cfg(test)]
mod tests;
