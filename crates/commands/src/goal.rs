//! Implements `--wait`: polls the member list until a membership change is complete.

use std::time::{Duration, Instant};
use std::{slice, thread};

use kvstore_cli::{ProgressReporter, print_error, with_hint};
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Reply};
use kvstore_core::types::{Incarnation, LogIndex, NodeId};
use kvstore_core::wire::entry::{Goal, MemberRole};
use kvstore_protocol::client::{MemberChange, MemberList};

use crate::Failure;

/// The interval between two polls of the member list. Nodes do not notify the client when a
/// membership change completes, because the change can outlive both the leader and the client's
/// connection.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one poll of the member list. When it expires, the error is printed so that the
/// user sees why the wait continues.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls the member list until `change`, which was committed at log index `committed`, is complete.
/// A failed poll is not fatal, because the next one may succeed.
pub(crate) fn wait_for(
    client: &mut Client,
    change: &MemberChange,
    committed: LogIndex,
    deadline: Option<Instant>,
) -> Result<(), Failure> {
    let mut watched = TrackedChange { change, seen: committed, lost: None, wanted: None };
    let began = Instant::now();
    let mut reported = String::new();
    loop {
        let left = deadline.map_or(POLL_TIMEOUT, |at| at.saturating_duration_since(Instant::now()));
        client.set_timeout(left.min(POLL_TIMEOUT));
        let now = match client.members() {
            Ok(reply) => match watched.look(&reply) {
                GoalStatus::Reached => return Ok(()),
                GoalStatus::GivenUp => return Err(Failure::GoalGivenUp(reply.value.summary)),
                GoalStatus::InProgress => reply.value.summary,
            },
            Err(error) => with_hint(&error),
        };
        if deadline.is_some_and(|deadline| Instant::now() + POLL_INTERVAL >= deadline) {
            return Err(Failure::GoalNotReached(now));
        }
        if reported != now && began.elapsed() >= ProgressReporter::TIMEOUT {
            print_error(format_args!("kv_client: waiting: {now}"));
            reported = now;
        }
        // There is no notification when the change completes, so poll.
        thread::sleep(POLL_INTERVAL);
    }
}

/// The progress of a membership change. The variants are ordered from best to worst, and a change
/// that affects several members has the worst status among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GoalStatus {
    /// The change is complete.
    Reached,
    /// The leader is still carrying out the change.
    InProgress,
    /// The change was cancelled or superseded.
    GivenUp,
}

/// A committed membership change that `--wait` is waiting for, and what polling the member list has
/// shown so far.
struct TrackedChange<'a> {
    change: &'a MemberChange,
    /// The highest applied index at which the member list has been read. A list from a lower index
    /// is stale.
    seen: LogIndex,
    /// The incarnation (data directory id) that is being replaced, if the member keeps its node id.
    lost: Option<Incarnation>,
    /// The log index that the member must catch up to before the change counts as complete. It is
    /// fixed at the first poll that shows the member in its final role.
    wanted: Option<LogIndex>,
}

impl TrackedChange<'_> {
    fn look(&mut self, reply: &Reply<MemberList>) -> GoalStatus {
        // Ignore a stale list from a former leader, and a list that the leader has not committed
        // yet.
        if reply.index < self.seen.max(reply.value.seen.index) {
            return GoalStatus::InProgress;
        }
        self.seen = reply.index;
        let (arriving, leaving, goal) = match self.change {
            MemberChange::Add { id, .. }
            | MemberChange::Promote { id }
            | MemberChange::Move { id, .. }
            | MemberChange::Describe { id, .. }
            | MemberChange::SetPriority { id, .. }
            | MemberChange::Replace { old: id, new: None, .. } => (Some(*id), &[][..], Goal::Leave),
            MemberChange::Replace { old, new: Some(new), .. } => {
                (Some(*new), slice::from_ref(old), Goal::ReplacedBy(*new))
            }
            MemberChange::Remove { ids, .. } => (None, &ids[..], Goal::Leave),
        };
        let mut status = arriving.map_or(GoalStatus::Reached, |id| self.arrival(reply, id));
        for member in &reply.value.members {
            if leaving.contains(&member.record.id) {
                if member.record.goal != Some(goal) {
                    return GoalStatus::GivenUp;
                }
                status = status.max(GoalStatus::InProgress);
            }
        }
        status
    }

    /// Returns the progress of member `id`, which the change adds, promotes, moves or replaces.
    fn arrival(&mut self, reply: &Reply<MemberList>, id: NodeId) -> GoalStatus {
        let Some(member) = reply.value.members.iter().find(|member| member.record.id == id) else {
            return GoalStatus::GivenUp;
        };
        let record = &member.record;
        match record.goal {
            Some(Goal::ReplacedBy(new)) if new == id => {
                self.lost = record.directory;
                GoalStatus::InProgress
            }
            Some(_) => GoalStatus::GivenUp,
            None if record.directory.is_none() => GoalStatus::InProgress,
            None if record.directory == self.lost => GoalStatus::GivenUp,
            None if record.role == MemberRole::Joining => GoalStatus::InProgress,
            None => {
                let wanted = *self.wanted.get_or_insert(reply.index);
                let has_it = member.lag.is_some_and(|lag| wanted.0 + lag <= reply.index.0);
                if has_it { GoalStatus::Reached } else { GoalStatus::InProgress }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{Revision, Term};
    use kvstore_core::wire::entry::MemberRecord;
    use kvstore_protocol::client::MemberInfo;
    use kvstore_protocol::client::SeenMembers;

    use super::*;

    /// Returns the status of the change after a poll at applied index 100 that shows a member list
    /// committed at index 50.
    fn look(watched: &mut TrackedChange<'_>, members: &[MemberInfo]) -> GoalStatus {
        look_at(watched, (100, 50), members)
    }

    fn look_at(
        watched: &mut TrackedChange<'_>,
        (applied, index): (u64, u64),
        members: &[MemberInfo],
    ) -> GoalStatus {
        let seen = SeenMembers { term: Term(1), index: LogIndex(index) };
        let summary = String::new();
        let upgrade = String::new();
        let value = MemberList {
            seen,
            members: members.to_vec(),
            summary,
            cluster_version: 1,
            upgrade,
            names: Default::default(),
            warnings: Vec::new(),
        };
        let revision = Revision::FIRST;
        let index = LogIndex(applied);
        let term = Term(1);
        let node = NodeId(1);
        watched.look(&Reply::new(value, revision, index, term, node))
    }

    fn watched(change: &MemberChange) -> TrackedChange<'_> {
        TrackedChange { change, seen: LogIndex(50), lost: None, wanted: None }
    }

    /// Returns a member that is fully caught up.
    fn member(id: u64, directory: Option<u64>, role: MemberRole) -> MemberInfo {
        let directory = directory.map(Incarnation);
        let address = String::new();
        let record = MemberRecord {
            directory,
            cluster_version: 1,
            ..MemberRecord::invited(NodeId(id), role, address)
        };
        MemberInfo { record, state: String::new(), lag: Some(0), version: String::new() }
    }

    fn with_goal(mut member: MemberInfo, goal: Goal) -> MemberInfo {
        member.record.goal = Some(goal);
        member
    }

    #[test]
    fn add_completes_once_the_member_has_its_role_and_data() {
        let add = MemberChange::add(NodeId(4), true);
        let mut watched = watched(&add);
        assert_eq!(
            look(&mut watched, &[member(4, None, MemberRole::Reader)]),
            GoalStatus::InProgress
        );
        let lagging = MemberInfo { lag: Some(51), ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (150, 50), &[lagging]), GoalStatus::InProgress);
        let unresponsive = MemberInfo { lag: None, ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (150, 50), &[unresponsive]), GoalStatus::InProgress);
        assert_eq!(
            look(&mut watched, &[member(4, Some(4), MemberRole::Joining)]),
            GoalStatus::InProgress
        );
        let near = MemberInfo { lag: Some(50), ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (200, 50), &[near]), GoalStatus::Reached);
    }

    #[test]
    fn move_completes_once_the_member_responds() {
        let moved = MemberChange::Move { id: NodeId(3), address: "db9:9001".to_owned() };
        let mut watched = watched(&moved);
        let found = member(3, Some(3), MemberRole::Voter);
        assert_eq!(
            look(&mut watched, &[MemberInfo { lag: None, ..found.clone() }]),
            GoalStatus::InProgress
        );
        assert_eq!(look(&mut watched, &[found]), GoalStatus::Reached);
    }

    #[test]
    fn change_undone_by_another_command_is_cancelled() {
        let voter = |id| member(id, Some(id), MemberRole::Voter);
        let add = MemberChange::add(NodeId(4), false);
        assert_eq!(look(&mut watched(&add), &[voter(1)]), GoalStatus::GivenUp);
        assert_eq!(
            look(&mut watched(&add), &[with_goal(voter(4), Goal::Leave)]),
            GoalStatus::GivenUp
        );
        let remove = MemberChange::Remove { ids: vec![NodeId(2), NodeId(3)], force: false };
        assert_eq!(
            look(&mut watched(&remove), &[with_goal(voter(2), Goal::Leave)]),
            GoalStatus::InProgress
        );
        assert_eq!(look(&mut watched(&remove), &[voter(1), voter(3)]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched(&remove), &[voter(1)]), GoalStatus::Reached);
        let replace = MemberChange::replace(NodeId(2), Some(NodeId(4)));
        let leaving = with_goal(voter(2), Goal::ReplacedBy(NodeId(4)));
        assert_eq!(look(&mut watched(&replace), &[leaving, voter(4)]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched(&replace), &[voter(2)]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched(&replace), &[voter(4)]), GoalStatus::Reached);
    }

    #[test]
    fn replacement_is_cancelled_if_the_lost_directory_returns() {
        let replace = MemberChange::replace(NodeId(3), None);
        let old = member(3, Some(3), MemberRole::Voter);
        let awaited = with_goal(old.clone(), Goal::ReplacedBy(NodeId(3)));
        let mut watched = watched(&replace);
        assert_eq!(look(&mut watched, &[awaited]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched, &[old]), GoalStatus::GivenUp);
        assert_eq!(
            look(&mut watched, &[member(3, Some(9), MemberRole::Voter)]),
            GoalStatus::Reached
        );
    }

    #[test]
    fn stale_or_uncommitted_member_list_is_ignored() {
        let remove = MemberChange::Remove { ids: vec![NodeId(3)], force: false };
        let left = [member(1, Some(1), MemberRole::Voter)];
        assert_eq!(look_at(&mut watched(&remove), (49, 40), &left), GoalStatus::InProgress);
        assert_eq!(look_at(&mut watched(&remove), (60, 61), &left), GoalStatus::InProgress);
        assert_eq!(look_at(&mut watched(&remove), (61, 61), &left), GoalStatus::Reached);
    }
}
