//! Builds the text that operators see: the output of `member list`, and the result of each
//! membership command.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::mebibytes;
use kvstore_protocol::client::{MemberChange, MemberInfo, MemberList, MemberNames, SeenMembers};
use kvstore_protocol::peer::{DiskSpace, SpaceLevel};
use kvstore_raft::Raft;
use kvstore_wire::entry::{Configuration, Goal, Member, MemberRecord, MemberRole};

use super::facts::{ClusterFacts, ids_of, with_vote};
use super::members::Members;
use super::upgrade::describe_cluster_version;
use crate::replica::space::Space;

/// Builds the response to `member list`, or returns `None` if there is no configuration.
///
/// `snapshot_progress` returns the bytes received, total bytes and start time of a snapshot that is
/// being sent to a member.
pub(super) fn member_list(
    now: Instant,
    facts: &ClusterFacts,
    raft: &Raft,
    members: &Members,
    space: &Space,
    snapshot_progress: impl Fn(Member) -> Option<(u64, u64, Instant)>,
) -> Option<MemberList> {
    let configuration = raft.log().configuration()?;
    let info = |record: &MemberRecord| {
        let member = record.member();
        let is_responsive = facts.is_responsive(member);
        let matched = match member {
            Some(member) if member == raft.member() => Some(raft.log().committed()),
            _ => member
                .and_then(|member| raft.status().progress_of(member))
                .map(|known| known.match_index),
        };
        let lag = match matched {
            Some(at) if is_responsive => Some(raft.log().committed().distance_from(at)),
            _ => None,
        };
        let place = lag.map(|lag| match member.and_then(&snapshot_progress) {
            Some((received, size, began)) => progress(received, size, now.since(began)),
            None => format!("lag {lag}"),
        });
        let address = members
            .contact(record)
            .map_or_else(|| record.address.clone(), |contact| contact.address);
        MemberInfo {
            record: MemberRecord { address, ..record.clone() },
            state: state_of(configuration, facts, record, place),
            lag,
            version: match member {
                Some(member) if member == facts.local => env!("CARGO_PKG_VERSION").to_owned(),
                Some(member) => members.version_of(member),
                None => String::new(),
            },
        }
    };
    Some(MemberList {
        seen: seen_members(raft),
        members: configuration.records().iter().map(info).collect(),
        summary: summary(configuration, facts, space),
        cluster_version: configuration.cluster_version,
        upgrade: describe_cluster_version(configuration, facts),
        names: Default::default(),
        warnings: Vec::new(),
    })
}

/// Returns the version of the current configuration. A client includes it in a membership change,
/// so that the leader can reject a change based on an outdated list.
pub(crate) fn seen_members(raft: &Raft) -> SeenMembers {
    SeenMembers { term: raft.term(), index: raft.log().configured_at() }
}

/// Returns a member's state for `member list`. `place` describes its replication progress, or is
/// `None` if it is unresponsive.
fn state_of(
    now: &Configuration,
    facts: &ClusterFacts,
    record: &MemberRecord,
    place: Option<String>,
) -> String {
    let goal = match record.goal {
        Some(Goal::Leave) => ", leaving".to_owned(),
        Some(Goal::ReplacedBy(id)) if id == record.id => ", waiting for a new directory".to_owned(),
        Some(Goal::ReplacedBy(id)) => format!(", being replaced by node {}", facts.label(id)),
        None => String::new(),
    };
    let Some(member) = record.member() else {
        return format!("invited{goal}");
    };
    if member == facts.local {
        return format!("leads{goal}");
    }
    let Some(place) = place else { return format!("silent{goal}") };
    let cut_off = facts.cut_off(now, member);
    if record.role == MemberRole::Joining && !cut_off.is_empty() {
        return format!("{place}, unreachable from {}{goal}", facts.names.nodes_in_words(&cut_off));
    }
    format!("{place}{goal}")
}

/// Returns the summary line of `member list`: how many voters may fail, and what the cluster is
/// waiting for.
fn summary(now: &Configuration, facts: &ClusterFacts, space: &Space) -> String {
    let mut learners = now
        .records()
        .iter()
        .filter(|record| record.role != MemberRole::Voter && record.goal.is_none());
    let lacking = learners.find_map(|record| describe_lag(now, facts, record, space));
    let remarks = [
        Some(may_fail(now, facts)),
        unresponsive_voters(now, facts),
        unresponsive_learner(now, facts),
        awaited(now, facts),
        without_address(now, facts),
        lacking,
    ];
    remarks.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Explains why a responsive member is not a voter yet, or why a read-only member is not ready yet.
fn describe_lag(
    now: &Configuration,
    facts: &ClusterFacts,
    record: &MemberRecord,
    space: &Space,
) -> Option<String> {
    let node = facts.label(record.id);
    let member = record.member()?;
    if !facts.is_responsive(Some(member)) {
        return None;
    }
    let DiskSpace { free_bytes, reserve_bytes, level } = space.peers.disk_space(member);
    if level != SpaceLevel::Enough {
        let free = mebibytes(free_bytes);
        let needed = mebibytes(reserve_bytes);
        return Some(format!(
            "node {node} does not have enough disk space for the data: {free} free, {needed} needed"
        ));
    }
    if record.role == MemberRole::Reader {
        return (!facts.is_ready(Some(member))).then(|| format!("node {node} is catching up"));
    }
    if let Some(Err(reason)) = with_vote(now, record.id).map(|next| facts.check_memory(now, &next))
    {
        return Some(reason);
    }
    let cut_off = facts.cut_off(now, member);
    if !cut_off.is_empty() {
        let place = place_of(record);
        return Some(format!(
            "node {node} becomes a voter once it is reachable at {place} from {}",
            facts.names.nodes_in_words(&cut_off)
        ));
    }
    Some(format!("node {node} becomes a voter once it has caught up"))
}

/// Describes an accepted membership change.
pub(super) fn describe_next_steps(
    now: &Configuration,
    next: &Configuration,
    names: &MemberNames,
    change: &MemberChange,
) -> String {
    match change {
        MemberChange::Add { id, .. } => match now.record(*id) {
            Some(record) if record.directory.is_some() || record.goal.is_some() => {
                format!("node {} remains a member", names.label(*id))
            }
            _ => format!("node {} is invited", names.label(*id)),
        },
        MemberChange::Promote { id } => {
            format!("node {} becomes a voter once it has caught up", names.label(*id))
        }
        MemberChange::Replace { old, new: None, .. } => {
            format!("node {} may now rejoin with a new data directory", names.label(*old))
        }
        MemberChange::Replace { old, new: Some(new), .. } => {
            let is_invited = if now.record(*new).is_none() { "is invited and " } else { "" };
            format!(
                "node {} {is_invited}will replace node {}",
                names.label(*new),
                names.label(*old)
            )
        }
        MemberChange::Remove { ids, .. } => {
            let leaving = ids_of(now.records().iter().filter(|record| ids.contains(&record.id)));
            let stays = |record: &&MemberRecord| {
                record.goal.is_some()
                    && next.record(record.id).is_some_and(|record| record.goal.is_none())
            };
            let staying = ids_of(now.records().iter().filter(stays));
            let staying = (!staying.is_empty())
                .then(|| format!(". No longer being replaced: {}", names.nodes_in_words(&staying)));
            format!(
                "removing {}. Each node exits once it is removed: do not stop it earlier{}",
                names.nodes_in_words(&leaving),
                staying.unwrap_or_default()
            )
        }
        MemberChange::SetPriority { id, priority } => {
            let arbiter = if priority.is_arbiter() { ", so it is an arbiter" } else { "" };
            format!("node {} has priority {priority}{arbiter}", names.label(*id))
        }
        MemberChange::Move { .. } | MemberChange::Describe { .. } => String::new(),
    }
}

/// Describes a membership command that changes nothing.
pub(super) fn describe_no_change(
    now: &Configuration,
    facts: &ClusterFacts,
    change: &MemberChange,
) -> String {
    match change {
        // Point out unknown ids, since they may be typos.
        MemberChange::Remove { ids, .. } if ids.iter().all(|id| now.record(*id).is_none()) => {
            format!("nothing to change. Not in the cluster: {}", facts.names.nodes_in_words(ids))
        }
        MemberChange::Replace { old, .. } if now.record(*old).is_none() => {
            format!("nothing to change. Not in the cluster: node {}", facts.label(*old))
        }
        MemberChange::Replace { old, new: None, .. }
            if now.record(*old).is_some_and(|record| {
                record.goal.is_none() && facts.is_responsive(record.member())
            }) =>
        {
            format!(
                "nothing to change. Node {} responds from its new directory. To replace it \
                 again, stop it first",
                facts.label(*old)
            )
        }
        _ => "nothing to change".to_owned(),
    }
}

/// Describes how many more voters may fail before the cluster loses its majority.
fn may_fail(now: &Configuration, facts: &ClusterFacts) -> String {
    let voters = now.voters().count();
    let more = if voters == 1 { "voter" } else { "voters" };
    format!("{voters} {more}: {} may fail", few(facts.may_fail(now)))
}

/// Returns a message that lists the unresponsive voters and says how to recover them, or `None` if
/// all respond.
fn unresponsive_voters(now: &Configuration, facts: &ClusterFacts) -> Option<String> {
    let is_unresponsive = |record: &&MemberRecord| {
        record.role == MemberRole::Voter && !facts.is_responsive(record.member())
    };
    let unresponsive: Vec<&MemberRecord> = now.records().iter().filter(is_unresponsive).collect();
    if unresponsive.len() > 1 && unresponsive.iter().all(|record| record.goal.is_none()) {
        let ids = ids_of(unresponsive);
        return Some(format!(
            "{} are unresponsive: start them, or check their logs if they are running. If a data \
             directory is lost: member replace ID. If an address has changed: member move ID \
             ADDRESS",
            facts.names.nodes_in_words(&ids)
        ));
    }
    let MemberRecord { id, goal, .. } = unresponsive.first()?;
    let hint = match goal {
        None => format!(
            ": start it, or check its log if it is running. If its data directory is lost: member \
             replace {id}. If its address has changed: member move {id} ADDRESS"
        ),
        Some(Goal::ReplacedBy(new)) if new == id => {
            ": move its old directory aside and start it with an empty directory".to_owned()
        }
        Some(Goal::ReplacedBy(new)) => format!(", and node {} is replacing it", facts.label(*new)),
        Some(Goal::Leave) => " and is being removed".to_owned(),
    };
    Some(format!("node {} is unresponsive{hint}", facts.label(*id)))
}

/// Returns a message that lists the non-voters that have yet to join, or to rejoin with a new data
/// directory. Voters are listed by `unresponsive_voters` instead.
fn awaited(now: &Configuration, facts: &ClusterFacts) -> Option<String> {
    let ids = ids_of(now.records().iter().filter(|record| {
        record.role != MemberRole::Voter && record.is_awaited() && record.goal != Some(Goal::Leave)
    }));
    let is = if ids.len() == 1 { "is" } else { "are" };
    (!ids.is_empty()).then(|| format!("{} {is} expected to join", facts.names.nodes_in_words(&ids)))
}

/// Returns a message about the first invited node that cannot join until it is given an address.
fn without_address(now: &Configuration, facts: &ClusterFacts) -> Option<String> {
    let id = now.records().iter().find(|record| facts.lacks_address(record))?.id;
    Some(format!(
        "node {} needs an address, because authentication or TLS is on: member move {id} ADDRESS",
        facts.label(id)
    ))
}

/// Returns a message about the first non-voter that has joined but is unresponsive. The message
/// includes the node's address, which is probably wrong if the node was never reachable.
fn unresponsive_learner(now: &Configuration, facts: &ClusterFacts) -> Option<String> {
    let is_unresponsive = |record: &&MemberRecord| {
        record.role != MemberRole::Voter
            && record.goal.is_none()
            && record.directory.is_some()
            && !facts.is_responsive(record.member())
    };
    let record = now.records().iter().find(is_unresponsive)?;
    let id = record.id;
    let place = place_of(record);
    Some(format!(
        "node {} is unresponsive: start it so that all other nodes can reach it at {place}, or \
         check its log if it is running. If its data directory is lost: member replace {id}. If \
         its address has changed: member move {id} ADDRESS",
        facts.label(id)
    ))
}

/// Returns a member's address for use in a message. The recorded address is empty if another member
/// has the same one; the returned text then asks for a unique address instead.
fn place_of(record: &MemberRecord) -> &str {
    if record.address.is_empty() { "a unique advertised address" } else { &record.address }
}

/// Describes the progress of a snapshot transfer, with an estimate of the remaining time at the
/// average rate so far.
fn progress(received: u64, size: u64, took: Duration) -> String {
    let left = ((size - received) * took.as_secs()).checked_div(received).filter(|left| *left > 0);
    let left = left.map_or_default(|left| format!(", about {left} s"));
    format!("{} % of {}{left}", received * 100 / size.max(1), mebibytes(size))
}

/// Formats a count for use in a sentence: "none", "one", "two", or digits.
pub(super) fn few(number: i64) -> String {
    match number {
        i64::MIN..=0 => "none".to_owned(),
        1 => "one".to_owned(),
        2 => "two".to_owned(),
        more => more.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_progress_shows_the_remaining_time_once_it_is_known() {
        let after = |received: u64, seconds| {
            progress(received << 20, 1000 << 20, Duration::from_secs(seconds))
        };
        assert_eq!(after(0, 5), "0 % of 1000.0 MiB");
        assert_eq!(after(620, 0), "62 % of 1000.0 MiB");
        assert_eq!(after(620, 10), "62 % of 1000.0 MiB, about 6 s");
    }
}
