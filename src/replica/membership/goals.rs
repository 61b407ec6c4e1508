//! From what operators want to a goal in the configuration, or to the reason why there is none.

use std::collections::BTreeMap;

use super::member_list::few;
use super::next_step::{Facts, is_voter, with_addresses, with_row, with_rows};
use crate::raft::Log;
use crate::types::{LogIndex, NodeId, in_words, nodes_in_words};
use crate::wire::MAX_MEMBERS;
use crate::wire::address::parse_reachable;
use crate::wire::client::MemberChange;
use crate::wire::entry::{Configuration, Goal, Member, MemberRole, MemberRow};

/// What a command comes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// It is so already.
    Nothing,
    /// This goal is to be written.
    Change(Configuration),
}

/// The configuration with the goal of a command in it.
///
/// # Errors
/// Why there is none, and what to do: for people.
pub(super) fn plan(now: &Configuration, facts: &Facts, change: &MemberChange) -> Result<Plan, String> {
    let next = match change {
        MemberChange::Add { id: NodeId(0), .. } | MemberChange::Replace { new: Some(NodeId(0)), .. } => {
            return Err("the id of a node is 1 or more".to_owned());
        }
        MemberChange::Move { address, .. } if parse_reachable(address).as_ref() != Some(address) => {
            return Err(format!("{address:?} is no HOST:PORT at which others reach a node"));
        }
        MemberChange::Add { id, read_only } => match now.row(*id) {
            Some(_) if let Some(new) = successor(now, *id) => {
                return Err(format!(
                    "node {new} takes the place of node {id}: member remove {new} keeps node {id}"
                ));
            }
            Some(row) if row.role == MemberRole::Reader && !read_only => {
                return Err(format!("node {id} is read-only: member promote {id} gives it a vote"));
            }
            Some(row) if row.role != MemberRole::Reader && *read_only => {
                return Err(format!(
                    "node {id} was added with a vote: member remove {id} --wait, then add it again"
                ));
            }
            Some(row) if row.goal == Some(Goal::Leave) => with_row(now, *id, stay),
            Some(_) => return Ok(Plan::Nothing),
            None if now.rows().len() >= MAX_MEMBERS => {
                return Err(format!("a cluster has at most {MAX_MEMBERS} members: remove one first"));
            }
            None => with_rows(now, |rows| rows.push(invited(*id, *read_only))),
        },
        MemberChange::Promote { id } => match known(now, *id)?.role {
            MemberRole::Reader if let Some(new) = successor(now, *id) => {
                return Err(format!("node {new} takes the place of node {id}: member promote {new}"));
            }
            MemberRole::Reader => with_row(now, *id, |row| {
                row.role = MemberRole::Joining;
                stay(row);
            }),
            MemberRole::Joining | MemberRole::Voter => {
                return plan(now, facts, &MemberChange::Add { id: *id, read_only: false });
            }
        },
        MemberChange::Move { id, address } => {
            let row = known(now, *id)?;
            if row.address == *address {
                return Ok(Plan::Nothing);
            }
            let is_there = |other: &&MemberRow| other.address == *address && facts.answers(other.member());
            if let Some(other) = now.rows().iter().find(is_there) {
                return Err(format!(
                    "node {} answers at {address}: name the address at which others reach node {id}",
                    other.id
                ));
            }
            if facts.answers(row.member()) {
                let found = &row.address;
                return Err(format!("node {id} answers at {found}: a wrong address would lock it out"));
            }
            with_addresses(now, &BTreeMap::from([(*id, address.clone())]))
        }
        MemberChange::Replace { old, new } => return replace(now, facts, *old, new.unwrap_or(*old)),
        MemberChange::Remove { ids, force } => return remove(now, facts, ids, *force),
    };
    next.map(Plan::Change).ok_or_else(|| "there is no such cluster".to_owned())
}

/// Returns whether `change` repeats a replacement that has finished.
///
/// The current configuration looks the same after a finished replacement as it does for a mistyped id, so this consults
/// the earlier configurations in `log`.
pub(super) fn is_finished_replacement(log: &Log, facts: &Facts, change: &MemberChange) -> bool {
    let (MemberChange::Replace { old, new }, Some(now)) = (change, log.configuration()) else { return false };
    let Some(successor) = now.row(new.unwrap_or(*old)).filter(|row| row.goal.is_none()) else { return false };
    let mut history = log.configuration_history().filter_map(|configuration| configuration.row(*old));
    if successor.id == *old {
        // Every healthy member responds, so success also requires proof of an earlier directory.
        let had_other_directory =
            history.any(|row| row.directory.is_some() && row.directory != successor.directory);
        had_other_directory && facts.answers(successor.member())
    } else {
        let may_have_been_member = history.next().is_some() || log.base().index > LogIndex::ZERO;
        may_have_been_member && now.row(*old).is_none()
    }
}

/// Somebody has changed his mind.
fn stay(row: &mut MemberRow) {
    row.goal = row.goal.filter(|goal| *goal != Goal::Leave);
}

fn invited(id: NodeId, read_only: bool) -> MemberRow {
    let role = if read_only { MemberRole::Reader } else { MemberRole::Joining };
    MemberRow { id, directory: None, address: String::new(), role, goal: None, level: 0 }
}

/// The other node that is to take a member's place.
fn successor(now: &Configuration, id: NodeId) -> Option<NodeId> {
    match now.row(id)?.goal {
        Some(Goal::ReplacedBy(new)) if new != id => Some(new),
        _ => None,
    }
}

fn known(now: &Configuration, id: NodeId) -> Result<&MemberRow, String> {
    now.row(id).ok_or_else(|| format!("there is no node {id} in this cluster: see `kv_client member list`"))
}

fn replace(now: &Configuration, facts: &Facts, old: NodeId, new: NodeId) -> Result<Plan, String> {
    let row = known(now, old)?;
    let goal = Some(Goal::ReplacedBy(new));
    let joins_already =
        row.directory.is_none() || row.role == MemberRole::Joining && facts.answers(row.member());
    if row.goal == goal || (new == old && row.goal.is_none() && joins_already) {
        return Ok(Plan::Nothing);
    }
    if let Some(other) = successor(now, old) {
        return Err(format!(
            "node {other} takes the place of node {old} already: member remove {other} first"
        ));
    }
    // Somebody else may have asked for that a moment ago, and was told that it will be so.
    let mut both = [old, new].into_iter().filter_map(|id| now.row(id));
    if let Some(MemberRow { id, role, .. }) = both.find(|row| row.goal == Some(Goal::Leave)) {
        let keep = if *role == MemberRole::Reader { "promote" } else { "add" };
        return Err(format!("node {id} is leaving: member {keep} {id} keeps it"));
    }
    if new != old && is_voter(now, new) {
        return Err(format!("node {new} votes already: to let node {old} go, member remove {old}"));
    }
    let is_taken = |row: &&MemberRow| new != old && row.id != old && successor(now, row.id) == Some(new);
    let taken = now.rows().iter().find(is_taken);
    if let Some(taken) = taken {
        let (other, free) = (taken.id, free_id(now));
        return Err(format!("node {new} takes the place of node {other}: member replace {old} {free}"));
    }
    // It goes itself, and would never vote.
    if let Some(other) = successor(now, new).filter(|_| new != old) {
        let free = free_id(now);
        return Err(format!("node {other} takes the place of node {new}: member replace {old} {free}"));
    }
    if new == old && facts.answers(row.member()) {
        return Err(format!(
            "node {old} answers: if it is the new one, all is done. Else stop it first, or name its successor: member \
             replace {old} {}",
            free_id(now)
        ));
    }
    let is_reader = row.role == MemberRole::Reader;
    let next = with_rows(now, |rows| {
        // Whose place the old one was to take, the new one takes, too.
        let goes = |row: &&mut MemberRow| row.id == old || row.goal == Some(Goal::ReplacedBy(old));
        rows.iter_mut().filter(goes).for_each(|row| row.goal = goal);
        match rows.iter_mut().find(|row| row.id == new) {
            Some(row) if new != old && !is_reader => row.role = MemberRole::Joining,
            Some(_) => {}
            None => rows.push(invited(new, is_reader)),
        }
    });
    next.map(Plan::Change).ok_or_else(|| format!("a cluster has at most {MAX_MEMBERS} members"))
}

fn free_id(now: &Configuration) -> u64 {
    now.rows().iter().map(|row| row.id.0).max().unwrap_or_default().saturating_add(1)
}

fn remove(now: &Configuration, facts: &Facts, ids: &[NodeId], force: bool) -> Result<Plan, String> {
    let leaving: Vec<NodeId> = now.rows().iter().map(|row| row.id).filter(|id| ids.contains(id)).collect();
    let has_goal = |id: &NodeId| now.row(*id).is_some_and(|row| row.goal == Some(Goal::Leave));
    if leaving.iter().all(has_goal) {
        return Ok(Plan::Nothing);
    }
    let is_to_come = |new: &NodeId| !is_voter(now, *new) && !leaving.contains(new);
    let replaced = leaving.iter().find_map(|old| Some((old, successor(now, *old).filter(is_to_come)?)));
    if let Some((old, new)) = replaced {
        return Err(format!(
            "node {new} takes the place of node {old}, which leaves then: member remove {new} undoes that"
        ));
    }
    let next = with_rows(now, |rows| {
        for row in rows {
            match row.goal {
                _ if leaving.contains(&row.id) => row.goal = Some(Goal::Leave),
                // Whose place it was to take stays, also if it has its vote already.
                Some(Goal::ReplacedBy(new)) if leaving.contains(&new) => row.goal = None,
                _ => {}
            }
        }
    });
    let next = next.ok_or_else(|| "there is no such cluster".to_owned())?;
    check_removal(now, facts, &next, &leaving, force)?;
    Ok(Plan::Change(next))
}

/// Whether this goal leaves enough voters. A change that could not be committed is not begun.
fn check_removal(
    now: &Configuration,
    facts: &Facts,
    next: &Configuration,
    ids: &[NodeId],
    force: bool,
) -> Result<(), String> {
    let stays = |row: &MemberRow| match row.goal {
        Some(Goal::Leave) => false,
        Some(Goal::ReplacedBy(new)) => new == row.id || !is_voter(next, new),
        None => true,
    };
    let comes = |row: &&mut MemberRow| row.role == MemberRole::Joining && facts.answers(row.member());
    // Who is on its way in may yet fail, and counts only if nobody else is left: the last voter waits for it.
    let left = with_rows(next, |rows| rows.retain(stays)).or_else(|| {
        with_rows(next, |rows| {
            rows.retain(stays);
            rows.iter_mut().filter(comes).for_each(|row| row.role = MemberRole::Voter);
        })
    });
    let Some(left) = left else {
        return Err(advice_to_the_last(now, facts, ids));
    };
    let (before, after) = (facts.may_fail(now), facts.may_fail(&left));
    let (all, count) = (now.voters().count(), left.voters().count());
    let shrinks = count < all && ids.iter().any(|id| is_voter(now, *id));
    if shrinks && after < 0 {
        let silent: Vec<Member> = left.voters().filter(|voter| !facts.answers(Some(*voter))).collect();
        let is = if silent.len() == 1 { "is" } else { "are" };
        let voter = if count == 1 { "voter" } else { "voters" };
        let voters = in_words(&left.voters().collect::<Vec<_>>());
        return Err(format!(
            "would leave {voter} {voters}, and {} {is} silent: the cluster would stop. Remove {} first",
            in_words(&silent),
            nodes_in_words(&silent)
        ));
    }
    let needs_force = shrinks && before > 0 && after <= 0;
    // Whoever agrees to a smaller cluster must know how small it becomes.
    let is_other = |row: &&MemberRow| {
        row.role == MemberRole::Voter && row.goal == Some(Goal::Leave) && !ids.contains(&row.id)
    };
    let others: Vec<NodeId> = now.rows().iter().filter(is_other).map(|row| row.id).collect();
    if needs_force && !others.is_empty() {
        let all: Vec<String> = ids.iter().chain(&others).map(ToString::to_string).collect();
        let all = all.join(" ");
        return Err(format!("others are leaving already: if you mean that, member remove {all} --force"));
    }
    if needs_force && !force {
        let could =
            if count == 1 { "the last one could not".to_owned() } else { format!("none of {count} could") };
        return Err(format!(
            "{} of {all} voters may fail now, {could}: add --force if you mean it",
            few(before)
        ));
    }
    Ok(())
}

/// Nobody would be left who votes. As long as another member is there, or is to come, no data need be lost.
fn advice_to_the_last(now: &Configuration, facts: &Facts, ids: &[NodeId]) -> String {
    let others = now.rows().iter().map(|row| row.id).filter(|id| !ids.contains(id));
    let mut pairs = others.flat_map(|new| ids.iter().map(move |old| (*old, new)));
    match pairs.find(|(old, new)| is_voter(now, *old) && replace(now, facts, *old, *new).is_ok()) {
        Some((old, new)) => {
            format!(
                "no voter would be left. To let node {new} take the place of node {old}: member replace {old} {new}"
            )
        }
        None => "the last voter cannot leave: stop it instead".to_owned(),
    }
}
