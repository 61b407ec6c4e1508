//! Translates an operator's `member` command into a goal, or into an error that says what to do
//! instead. A goal is a note in the configuration that a node should join, leave or be replaced.

use bytes::Bytes;
use kvstore_core::types::{LogIndex, NodeId, in_words};
use kvstore_protocol::address::parse_reachable;
use kvstore_protocol::client::{ADDRESS_ADVICE, FORCE_ADVICE, MemberChange};
use kvstore_raft::Log;
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::entry::{Configuration, Goal, LeaderPriority, MemberRecord, MemberRole};

use super::facts::{ClusterFacts, ids_of, with_record, with_records, with_vote};
use super::member_list::few;
use super::next_step::{is_voter, stay, with_addresses};

/// The effect of a membership command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ChangePlan {
    /// The configuration already satisfies the command.
    Nothing,
    /// The leader should propose this configuration, which records the requested change as a goal
    /// to work towards.
    Change(Configuration),
}

/// Returns the configuration that records `change` as a goal, which the leader then carries out
/// step by step.
///
/// # Errors
/// Returns a message for the operator that says why the change was rejected and what to do instead.
pub(super) fn plan(
    now: &Configuration,
    facts: &ClusterFacts,
    change: &MemberChange,
) -> Result<ChangePlan, String> {
    check_ids_and_addresses(now, facts, change)?;
    let next = match change {
        MemberChange::Add { id, read_only, address, .. } if let Some(record) = now.record(*id) => {
            let is_other = |address: &&String| record.invited_at().is_some_and(|at| at != *address);
            if let Some(address) = address.as_ref().filter(is_other) {
                return Err(listed_elsewhere(facts, *id, address));
            }
            let planned = add(now, facts, *id, *read_only)?;
            return invite_at(now, facts, planned, *id, address.as_deref());
        }
        MemberChange::Add { id, address: None, .. } if facts.needs_addresses => {
            return Err(address_is_missing(facts, *id));
        }
        MemberChange::Add { id, read_only, address, metadata } => with_records(now, |records| {
            let address = address.clone().unwrap_or_default();
            let metadata = Bytes::copy_from_slice(metadata);
            records.push(MemberRecord { address, metadata, ..invited(*id, *read_only) });
        }),
        MemberChange::Describe { id, address, metadata } => {
            return describe(now, facts, *id, address.as_deref(), metadata);
        }
        MemberChange::SetPriority { id, priority } => {
            if known(now, facts, *id)?.priority == *priority {
                return Ok(ChangePlan::Nothing);
            }
            with_record(now, *id, |record| record.priority = *priority)
        }
        MemberChange::Promote { id } => match known(now, facts, *id)?.role {
            MemberRole::Reader if let Some(new) = successor(now, *id) => {
                return Err(format!(
                    "node {} is replacing node {}. Promote the new node instead: member \
                     promote {new}",
                    facts.label(new),
                    facts.label(*id)
                ));
            }
            MemberRole::Reader => return promote(now, facts, *id),
            MemberRole::Joining | MemberRole::Voter => return add(now, facts, *id, false),
        },
        MemberChange::Move { id, address } => return move_to(now, facts, *id, address),
        MemberChange::Replace { old, new, address } => {
            let new = new.unwrap_or(*old);
            let planned = replace(now, facts, *old, new)?;
            if let Some(address) = address
                && let Some(other) = other_at(now, new, address)
                // A new id may take over the address of the dead member that it replaces.
                && (other != *old || facts.is_responsive(now.member(other)))
            {
                return Err(address_is_taken(facts, other, address));
            }
            return invite_at(now, facts, planned, new, address.as_deref());
        }
        MemberChange::Remove { ids, force } => return remove(now, facts, ids, *force),
    };
    change_to(next)
}

/// Checks that the ids and the addresses in `change` are valid, and that a new id may be added.
fn check_ids_and_addresses(
    now: &Configuration,
    facts: &ClusterFacts,
    change: &MemberChange,
) -> Result<(), String> {
    match change {
        MemberChange::Add { id: NodeId(0), .. }
        | MemberChange::Replace { new: Some(NodeId(0)), .. } => {
            Err("a node id must be at least 1".to_owned())
        }
        MemberChange::Move { address, .. }
        | MemberChange::Add { address: Some(address), .. }
        | MemberChange::Replace { address: Some(address), .. }
        | MemberChange::Describe { address: Some(address), .. }
            if parse_reachable(address).as_ref() != Some(address) =>
        {
            Err(format!("{address:?} is not a HOST:PORT address that other nodes can connect to"))
        }
        MemberChange::Add { id, address: Some(address), .. }
        | MemberChange::Describe { id, address: Some(address), .. }
            if let Some(other) = other_at(now, *id, address) =>
        {
            Err(address_is_taken(facts, other, address))
        }
        MemberChange::Add { id, .. } | MemberChange::Replace { new: Some(id), .. }
            if now.record(*id).is_none()
                && now.voters().count() == 1
                && let Some(advice) = facts.join_advice =>
        {
            let risk = second_cluster_risk(&facts.label(facts.local.id), advice);
            Err(format!("the cluster cannot grow yet: {risk}"))
        }
        MemberChange::Add { id, .. }
            if now.record(*id).is_none() && now.records().len() >= MAX_MEMBERS =>
        {
            Err(format!("a cluster has at most {MAX_MEMBERS} members: remove one first"))
        }
        _ => Ok(()),
    }
}

/// Returns the plan that proposes the configuration `next`. Fails for `None`, which stands for an
/// invalid configuration.
fn change_to(next: Option<Configuration>) -> Result<ChangePlan, String> {
    next.map(ChangePlan::Change)
        .ok_or_else(|| "the change would produce an invalid configuration".to_owned())
}

/// Extends `planned`, which lists node `id`, so that this node may join only at `address`. `None`
/// keeps the recorded address, and fails if the node needs one and has none.
fn invite_at(
    now: &Configuration,
    facts: &ClusterFacts,
    planned: ChangePlan,
    id: NodeId,
    address: Option<&str>,
) -> Result<ChangePlan, String> {
    let next = match &planned {
        ChangePlan::Nothing => now,
        ChangePlan::Change(next) => next,
    };
    let record = known(next, facts, id)?;
    match address {
        None if facts.lacks_address(record) => Err(address_is_missing(facts, id)),
        Some(address) if address != record.address => {
            if !record.is_awaited() {
                return Err(listed_elsewhere(facts, id, address));
            }
            change_to(with_record(next, id, |record| {
                record.address = address.to_owned();
                record.next_address.clear();
            }))
        }
        _ => Ok(planned),
    }
}

/// Describes the danger of a `node` that would bootstrap alone, and ends with the program's `advice`.
pub(crate) fn second_cluster_risk(node: &str, advice: &str) -> String {
    format!(
        "node {node} lists no other member, so it could form a second cluster if it started with an \
         empty data directory. {advice}"
    )
}

fn address_is_missing(facts: &ClusterFacts, id: NodeId) -> String {
    format!(
        "node {} needs an address, because authentication or TLS is on and any process could join \
         in its place. Repeat the change {ADDRESS_ADVICE}",
        facts.label(id)
    )
}

fn address_is_taken(facts: &ClusterFacts, by: NodeId, address: &str) -> String {
    format!("node {} already has the address {address}: remove it first", facts.label(by))
}

fn listed_elsewhere(facts: &ClusterFacts, id: NodeId, address: &str) -> String {
    format!(
        "node {} is already listed, but not at {address}: move it, or use another id",
        facts.label(id)
    )
}

/// Plans `member add` for a node that is already listed, which cancels a pending removal.
fn add(
    now: &Configuration,
    facts: &ClusterFacts,
    id: NodeId,
    read_only: bool,
) -> Result<ChangePlan, String> {
    change_to(match now.record(id) {
        Some(_) if let Some(new) = successor(now, id) => {
            return Err(format!(
                "node {name} is replacing node {id}. To keep node {id}, run: member remove {new}",
                name = facts.label(new),
                id = facts.label(id)
            ));
        }
        Some(record) if record.role == MemberRole::Reader && !read_only => {
            return Err(format!(
                "node {} is read-only. To make it a voter, run: member promote {id}",
                facts.label(id)
            ));
        }
        Some(record) if record.role != MemberRole::Reader && read_only => {
            return Err(format!(
                "node {} was added as a voter. To make it read-only, run: member remove {id}, \
                 and add it again once it has left",
                facts.label(id)
            ));
        }
        Some(record) if record.goal == Some(Goal::Leave) => with_record(now, id, stay),
        _ => return Ok(ChangePlan::Nothing),
    })
}

/// Plans `member promote` for a read-only member.
fn promote(now: &Configuration, facts: &ClusterFacts, id: NodeId) -> Result<ChangePlan, String> {
    if let Some(promoted) = with_vote(now, id) {
        facts.check_memory(now, &promoted)?;
    }
    change_to(with_record(now, id, |record| {
        record.role = MemberRole::Joining;
        stay(record);
    }))
}

/// Plans a change of a member's metadata, and optionally of its address.
fn describe(
    now: &Configuration,
    facts: &ClusterFacts,
    id: NodeId,
    address: Option<&str>,
    metadata: &[u8],
) -> Result<ChangePlan, String> {
    // The new address may be wrong, so only record it as `next_address` if the member is running or
    // a majority may need it. A cluster's only member moves immediately: it has no links to lose,
    // and its old address may be one that no other machine can use.
    let is_needed = facts.is_responsive(known(now, facts, id)?.member()) || facts.may_fail(now) < 0;
    let keeps_address = is_needed && now.members().count() > 1;
    change_to(with_record(now, id, |record| {
        record.metadata = Bytes::copy_from_slice(metadata);
        match address.map(str::to_owned) {
            Some(address) if keeps_address && address != record.address => {
                record.next_address = address
            }
            Some(address) => {
                record.address = address;
                record.next_address.clear();
            }
            None => {}
        }
    }))
}

/// Plans `member move`.
fn move_to(
    now: &Configuration,
    facts: &ClusterFacts,
    id: NodeId,
    address: &str,
) -> Result<ChangePlan, String> {
    let record = known(now, facts, id)?;
    if record.address == address {
        return Ok(ChangePlan::Nothing);
    }
    let is_there =
        |other: &&MemberRecord| other.address == address && facts.is_responsive(other.member());
    if let Some(other) = now.records().iter().find(is_there) {
        return Err(format!(
            "node {} is already running at {address}: give the address at which other nodes \
                     reach node {}",
            facts.label(other.id),
            facts.label(id)
        ));
    }
    if facts.is_responsive(record.member()) {
        let found = &record.address;
        return Err(format!(
            "node {} is still responding at {found}: it cannot be moved, because a wrong \
                     address would lock it out",
            facts.label(id)
        ));
    }
    change_to(with_addresses(now, &[(id, address.to_owned())]))
}

/// Returns whether `change` repeats a `member replace` command that has already completed.
///
/// The current configuration cannot distinguish a node that was replaced from a mistyped id, so
/// this function consults the earlier configurations in `log`.
pub(super) fn is_finished_replacement(
    log: &Log,
    facts: &ClusterFacts,
    change: &MemberChange,
) -> bool {
    let MemberChange::Replace { old, new, .. } = change else { return false };
    let Some(now) = log.configuration() else { return false };
    let Some(successor) = now.record(new.unwrap_or(*old)).filter(|record| record.goal.is_none())
    else {
        return false;
    };
    let mut history =
        log.configuration_history().filter_map(|configuration| configuration.record(*old));
    if successor.id == *old {
        // Check whether the node was replaced under the same id. Every healthy member is
        // responsive, so a response alone proves nothing. The id must also have had a different
        // data directory earlier.
        let had_other_directory = history
            .any(|record| record.directory.is_some() && record.directory != successor.directory);
        had_other_directory && facts.is_responsive(successor.member())
    } else {
        let may_have_been_member = history.next().is_some() || log.base().index > LogIndex::ZERO;
        may_have_been_member && now.record(*old).is_none()
    }
}

fn invited(id: NodeId, read_only: bool) -> MemberRecord {
    let role = if read_only { MemberRole::Reader } else { MemberRole::Joining };
    MemberRecord::invited(id, role, String::new())
}

/// Returns the member other than `id` that is expected at `address`.
fn other_at(now: &Configuration, id: NodeId, address: &str) -> Option<NodeId> {
    let is_there = |record: &&MemberRecord| {
        record.id != id && record.addresses().any(|known| known == address)
    };
    Some(now.records().iter().find(is_there)?.id)
}

/// Returns the id of the node that is replacing member `id`, if it is a different id.
fn successor(now: &Configuration, id: NodeId) -> Option<NodeId> {
    match now.record(id)?.goal {
        Some(Goal::ReplacedBy(new)) if new != id => Some(new),
        _ => None,
    }
}

fn known<'a>(
    now: &'a Configuration,
    facts: &ClusterFacts,
    id: NodeId,
) -> Result<&'a MemberRecord, String> {
    now.record(id).ok_or_else(|| {
        format!("there is no node {} in this cluster: check the list of members", facts.label(id))
    })
}

fn replace(
    now: &Configuration,
    facts: &ClusterFacts,
    old: NodeId,
    new: NodeId,
) -> Result<ChangePlan, String> {
    let record = known(now, facts, old)?;
    let goal = Some(Goal::ReplacedBy(new));
    let joins_already = record.directory.is_none()
        || record.role == MemberRole::Joining && facts.is_responsive(record.member());
    if record.goal == goal || (new == old && record.goal.is_none() && joins_already) {
        return Ok(ChangePlan::Nothing);
    }
    check_replacement(now, facts, record, new)?;
    let is_reader = record.role == MemberRole::Reader;
    let priority = record.priority;
    let next = with_records(now, |records| {
        // If the old node was itself replacing another member, the new node takes over that
        // replacement too.
        for record in records.iter_mut() {
            if record.id == old || record.goal == Some(Goal::ReplacedBy(old)) {
                record.goal = goal;
            }
        }
        match records.iter_mut().find(|record| record.id == new) {
            Some(record) if new != old && !is_reader => record.role = MemberRole::Joining,
            Some(_) => {}
            None => records.push(invited(new, is_reader)),
        }
        // The new node takes over the priority, unless the operator has already given it one.
        for record in records.iter_mut().filter(|record| record.id == new) {
            if record.priority == LeaderPriority::default() {
                record.priority = priority;
            }
        }
    });
    next.map(ChangePlan::Change)
        .ok_or_else(|| format!("a cluster has at most {MAX_MEMBERS} members"))
}

/// Checks that node `new` may replace the member with this `record`.
fn check_replacement(
    now: &Configuration,
    facts: &ClusterFacts,
    record: &MemberRecord,
    new: NodeId,
) -> Result<(), String> {
    let old = record.id;
    if let Some(other) = successor(now, old) {
        return Err(format!(
            "node {} is already replacing node {}. To cancel that first, run: member \
             remove {other}",
            facts.label(other),
            facts.label(old)
        ));
    }
    // Reject the replacement if either node is being removed. The replacement would cancel that
    // removal, although another operator may already have seen it accepted.
    let mut both = [old, new].into_iter().filter_map(|id| now.record(id));
    if let Some(MemberRecord { id, role, .. }) =
        both.find(|record| record.goal == Some(Goal::Leave))
    {
        let keep = if *role == MemberRole::Reader { "promote" } else { "add" };
        return Err(format!(
            "node {} is being removed. To keep it, run: member {keep} {id}",
            facts.label(*id)
        ));
    }
    if new != old && is_voter(now, new) {
        return Err(format!(
            "node {} is already a voter. To remove node {}, run: member remove {old}",
            facts.label(new),
            facts.label(old)
        ));
    }
    let is_taken = |record: &&MemberRecord| {
        new != old && record.id != old && successor(now, record.id) == Some(new)
    };
    if let Some(taken) = now.records().iter().find(is_taken) {
        let other = taken.id;
        let free = new_node(now, facts);
        return Err(format!(
            "node {} is already replacing node {}. Use a free id: member replace {old} \
             {free}",
            facts.label(new),
            facts.label(other)
        ));
    }
    // The proposed successor is itself being replaced, so it would never become a voter.
    if new != old
        && let Some(other) = successor(now, new)
    {
        let free = new_node(now, facts);
        return Err(format!(
            "node {} is itself being replaced by node {}. Use a free id: member replace \
             {old} {free}",
            facts.label(new),
            facts.label(other)
        ));
    }
    if new == old && facts.is_responsive(record.member()) {
        return Err(format!(
            "node {} is responding, so it may already have been replaced. If not, stop it \
             first, or replace it with a new id: member replace {old} {}",
            facts.label(old),
            new_node(now, facts)
        ));
    }
    Ok(())
}

/// Returns the arguments that name a new node in a suggested `member replace` command.
fn new_node(now: &Configuration, facts: &ClusterFacts) -> String {
    let highest = now.records().iter().map(|record| record.id.0).max().unwrap_or_default();
    let id = NodeId(highest.saturating_add(1));
    if facts.needs_addresses { format!("{id}, {ADDRESS_ADVICE}") } else { id.to_string() }
}

fn remove(
    now: &Configuration,
    facts: &ClusterFacts,
    ids: &[NodeId],
    force: bool,
) -> Result<ChangePlan, String> {
    let leaving = ids_of(now.records().iter().filter(|record| ids.contains(&record.id)));
    let has_goal =
        |id: &NodeId| now.record(*id).is_some_and(|record| record.goal == Some(Goal::Leave));
    if leaving.iter().all(has_goal) {
        return Ok(ChangePlan::Nothing);
    }
    let is_to_come = |new: &NodeId| !is_voter(now, *new) && !leaving.contains(new);
    let replaced =
        leaving.iter().find_map(|old| Some((old, successor(now, *old).filter(is_to_come)?)));
    if let Some((old, new)) = replaced {
        return Err(format!(
            "node {} is already replacing node {}, which will then be removed. To cancel \
             that, run: member remove {new}",
            facts.label(new),
            facts.label(*old)
        ));
    }
    let next = with_records(now, |records| {
        for record in records {
            match record.goal {
                _ if leaving.contains(&record.id) => record.goal = Some(Goal::Leave),
                // Removing the new node of a replacement cancels the replacement, even if that node
                // is already a voter.
                Some(Goal::ReplacedBy(new)) if leaving.contains(&new) => record.goal = None,
                _ => {}
            }
        }
    });
    let next =
        next.ok_or_else(|| "the change would produce an invalid configuration".to_owned())?;
    check_removal(now, facts, &next, &leaving, force)?;
    Ok(ChangePlan::Change(next))
}

/// Checks that a removal leaves a responsive majority of voters, and one that can hold the data.
/// Unless `force` is set, also rejects a removal after which the cluster could no longer survive a
/// failure.
fn check_removal(
    now: &Configuration,
    facts: &ClusterFacts,
    next: &Configuration,
    ids: &[NodeId],
    force: bool,
) -> Result<(), String> {
    let stays = |record: &MemberRecord| match record.goal {
        Some(Goal::Leave) => false,
        Some(Goal::ReplacedBy(new)) => new == record.id || !is_voter(next, new),
        None => true,
    };
    // Compute the voters that remain after the removal. A joining node may still fail, so count it
    // only if no voter would be left otherwise. The last voter then stays until that node is
    // promoted.
    let left = with_records(next, |records| records.retain(stays)).or_else(|| {
        with_records(next, |records| {
            records.retain(stays);
            for record in records {
                if record.role == MemberRole::Joining && facts.is_responsive(record.member()) {
                    record.role = MemberRole::Voter;
                }
            }
        })
    });
    let Some(left) = left else {
        return Err(advice_to_the_last(now, facts, ids));
    };
    let before = facts.may_fail(now);
    let after = facts.may_fail(&left);
    let all = now.voters().count();
    let count = left.voters().count();
    let shrinks = count < all && ids.iter().any(|id| is_voter(now, *id));
    if shrinks && after < 0 {
        let unresponsive: Vec<NodeId> = left
            .voters()
            .filter(|voter| !facts.is_responsive(Some(*voter)))
            .map(|voter| voter.id)
            .collect();
        let is = if unresponsive.len() == 1 { "is" } else { "are" };
        let voter = if count == 1 { "voter" } else { "voters" };
        let voters = in_words(&left.voters().collect::<Vec<_>>());
        return Err(format!(
            "removal would leave {voter} {voters}, and {} {is} unresponsive: the cluster would \
             stop. Remove {} first",
            in_words(&unresponsive),
            facts.names.nodes_in_words(&unresponsive)
        ));
    }
    facts.check_memory(now, &left)?;
    let leaves_no_spare = shrinks && after <= 0;
    // A forced removal must name every voter that is leaving, so that the operator knows how small the
    // cluster becomes. This includes a voter whose removal has been waiting for the dead one that
    // is now removed.
    let is_other = |record: &&MemberRecord| {
        record.role == MemberRole::Voter
            && record.goal == Some(Goal::Leave)
            && !ids.contains(&record.id)
    };
    let others = ids_of(now.records().iter().filter(is_other));
    if leaves_no_spare && let Some(other) = others.first() {
        let all: Vec<String> = ids.iter().chain(&others).map(ToString::to_string).collect();
        let all = all.join(" ");
        return Err(format!(
            "other voters are already being removed. To keep node {}, add it again first. To \
             remove them all, {FORCE_ADVICE} of {all}",
            facts.label(*other)
        ));
    }
    if leaves_no_spare && before > 0 && !force {
        let remaining = if count == 1 { "1 voter".to_owned() } else { format!("{count} voters") };
        return Err(format!(
            "{} of {all} voters may fail now, but none could with {remaining}: {FORCE_ADVICE} to \
             proceed",
            few(before)
        ));
    }
    Ok(())
}

/// Returns the error for a removal that would leave no voter. If possible, it suggests a
/// replacement, which preserves the data.
fn advice_to_the_last(now: &Configuration, facts: &ClusterFacts, ids: &[NodeId]) -> String {
    let others = now.records().iter().map(|record| record.id).filter(|id| !ids.contains(id));
    let mut pairs = others.flat_map(|new| ids.iter().map(move |old| (*old, new)));
    match pairs.find(|(old, new)| is_voter(now, *old) && replace(now, facts, *old, *new).is_ok()) {
        Some((old, new)) => {
            format!(
                "no voter would be left. To replace node {} with node {}, run: member \
                 replace {old} {new}",
                facts.label(old),
                facts.label(new)
            )
        }
        None => "the last voter cannot be removed: stop it instead".to_owned(),
    }
}
