//! `--wait`: until the members are as a change wants them.

use std::time::{Duration, Instant};
use std::{slice, thread};

use kvstore::client::{Client, MemberChange, MemberList, Reply};
use kvstore::terminal::{ProgressReporter, print_error};
use kvstore::types::{Incarnation, NodeId, Revision};
use kvstore::wire::entry::{Goal, MemberRole};

use crate::Failure;

/// How often it is looked whether a goal is reached. No node tells: a goal outlives its leader, and the connection.
const LOOK: Duration = Duration::from_millis(100);
/// How long a look may take before people are told what keeps it.
const LONGEST_LOOK: Duration = Duration::from_secs(5);

/// Waits until the members are as wanted by a change that was committed at this revision. Whatever keeps a look from its
/// answer, the next one may have it.
pub(crate) fn wait_for(
    client: &mut Client,
    change: &MemberChange,
    committed: Revision,
    deadline: Option<Instant>,
) -> Result<(), Failure> {
    let mut watched = TrackedChange { change, seen: committed, lost: None, wanted: None };
    let (began, mut reported) = (Instant::now(), String::new());
    loop {
        let left = deadline.map_or(LONGEST_LOOK, |at| at.saturating_duration_since(Instant::now()));
        client.set_timeout(left.min(LONGEST_LOOK));
        let now = match client.members() {
            Ok(reply) => match watched.look(&reply) {
                GoalStatus::Reached => return Ok(()),
                GoalStatus::GivenUp => return Err(Failure::GoalGivenUp(reply.value.summary)),
                GoalStatus::InProgress => reply.value.summary,
            },
            Err(error) => error.to_string(),
        };
        if deadline.is_some_and(|deadline| Instant::now() + LOOK >= deadline) {
            return Err(Failure::GoalNotReached(now));
        }
        if reported != now && began.elapsed() >= ProgressReporter::TIMEOUT {
            print_error(format_args!("kv_client: waiting: {now}"));
            reported = now;
        }
        // Nothing tells when a goal is reached; asking again is the only way.
        thread::sleep(LOOK);
    }
}

/// How far a change has come: as far as the last of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GoalStatus {
    /// The members are as wanted.
    Reached,
    /// The leader takes the next steps.
    InProgress,
    /// It is not wanted any more.
    GivenUp,
}

/// A committed change, and what was seen of it.
struct TrackedChange<'a> {
    change: &'a MemberChange,
    /// The revision of the last look.
    seen: Revision,
    /// The directory whose place another one is to take, under the same id.
    lost: Option<Incarnation>,
    /// What a member must have that is all right otherwise: what was committed when that was seen first.
    wanted: Option<Revision>,
}

impl TrackedChange<'_> {
    fn look(&mut self, reply: &Reply<MemberList>) -> GoalStatus {
        // One that led before may not know the change, and a leader shows what it has not committed yet.
        if reply.revision < self.seen.max(reply.value.seen.index.into()) {
            return GoalStatus::InProgress;
        }
        self.seen = reply.revision;
        let (comes, leaving, goal) = match self.change {
            MemberChange::Add { id, .. }
            | MemberChange::Promote { id }
            | MemberChange::Move { id, .. }
            | MemberChange::Replace { old: id, new: None } => (Some(*id), &[][..], Goal::Leave),
            MemberChange::Replace { old, new: Some(new) } => {
                (Some(*new), slice::from_ref(old), Goal::ReplacedBy(*new))
            }
            MemberChange::Remove { ids, .. } => (None, &ids[..], Goal::Leave),
        };
        let records = reply.value.members.iter().map(|member| &member.record);
        let departures =
            records.filter(|record| leaving.contains(&record.id)).map(|record| match record.goal {
                found if found == Some(goal) => GoalStatus::InProgress,
                _ => GoalStatus::GivenUp,
            });
        let arrival = comes.map(|id| self.arrival(reply, id));
        departures.chain(arrival).max().unwrap_or(GoalStatus::Reached)
    }

    /// How far a member has come that is wanted.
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
                let wanted = *self.wanted.get_or_insert(reply.revision);
                let has_it = member.lag.is_some_and(|lag| wanted.0 + lag <= reply.revision.0);
                if has_it { GoalStatus::Reached } else { GoalStatus::InProgress }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvstore::client::MemberInfo;
    use kvstore::types::{LogIndex, Term};
    use kvstore::wire::client::SeenMembers;
    use kvstore::wire::entry::MemberRecord;

    use super::*;

    /// What a look shows at revision 100, unless it is told otherwise, after a change that was committed at 50.
    fn look(watched: &mut TrackedChange<'_>, members: &[MemberInfo]) -> GoalStatus {
        look_at(watched, (100, 50), members)
    }

    fn look_at(
        watched: &mut TrackedChange<'_>,
        (revision, index): (u64, u64),
        members: &[MemberInfo],
    ) -> GoalStatus {
        let seen = SeenMembers { term: Term(1), index: LogIndex(index) };
        let (summary, upgrade) = (String::new(), String::new());
        let value = MemberList { seen, members: members.to_vec(), summary, cluster_version: 1, upgrade };
        let (revision, node) = (Revision(revision), NodeId(1));
        watched.look(&Reply { value, revision, node, attempts: 1, cached: false })
    }

    fn watched(change: &MemberChange) -> TrackedChange<'_> {
        TrackedChange { change, seen: Revision(50), lost: None, wanted: None }
    }

    /// A member that has everything.
    fn member(id: u64, directory: Option<u64>, role: MemberRole) -> MemberInfo {
        let (directory, address) = (directory.map(Incarnation), String::new());
        let record =
            MemberRecord { id: NodeId(id), directory, address, role, goal: None, cluster_version: 1 };
        MemberInfo { record, state: String::new(), lag: Some(0), version: String::new() }
    }

    fn with_goal(mut member: MemberInfo, goal: Goal) -> MemberInfo {
        member.record.goal = Some(goal);
        member
    }

    #[test]
    fn newcomer_is_there_with_its_role_and_the_data() {
        let add = MemberChange::Add { id: NodeId(4), read_only: true };
        let mut watched = watched(&add);
        assert_eq!(look(&mut watched, &[member(4, None, MemberRole::Reader)]), GoalStatus::InProgress);
        let lagging = MemberInfo { lag: Some(51), ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (150, 50), &[lagging]), GoalStatus::InProgress);
        let unresponsive = MemberInfo { lag: None, ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (150, 50), &[unresponsive]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched, &[member(4, Some(4), MemberRole::Joining)]), GoalStatus::InProgress);
        let near = MemberInfo { lag: Some(50), ..member(4, Some(4), MemberRole::Reader) };
        assert_eq!(look_at(&mut watched, (200, 50), &[near]), GoalStatus::Reached);
    }

    #[test]
    fn member_that_moved_is_there_once_it_answers() {
        let moved = MemberChange::Move { id: NodeId(3), address: "db9:9001".to_owned() };
        let mut watched = watched(&moved);
        let found = member(3, Some(3), MemberRole::Voter);
        assert_eq!(look(&mut watched, &[MemberInfo { lag: None, ..found.clone() }]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched, &[found]), GoalStatus::Reached);
    }

    #[test]
    fn change_that_another_command_undid_is_given_up() {
        let voter = |id| member(id, Some(id), MemberRole::Voter);
        let add = MemberChange::Add { id: NodeId(4), read_only: false };
        assert_eq!(look(&mut watched(&add), &[voter(1)]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched(&add), &[with_goal(voter(4), Goal::Leave)]), GoalStatus::GivenUp);
        let remove = MemberChange::Remove { ids: vec![NodeId(2), NodeId(3)], force: false };
        assert_eq!(look(&mut watched(&remove), &[with_goal(voter(2), Goal::Leave)]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched(&remove), &[voter(1), voter(3)]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched(&remove), &[voter(1)]), GoalStatus::Reached);
        let replace = MemberChange::Replace { old: NodeId(2), new: Some(NodeId(4)) };
        let leaving = with_goal(voter(2), Goal::ReplacedBy(NodeId(4)));
        assert_eq!(look(&mut watched(&replace), &[leaving, voter(4)]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched(&replace), &[voter(2)]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched(&replace), &[voter(4)]), GoalStatus::Reached);
    }

    #[test]
    fn lost_directory_that_comes_back_makes_its_replacement_void() {
        let replace = MemberChange::Replace { old: NodeId(3), new: None };
        let old = member(3, Some(3), MemberRole::Voter);
        let awaited = with_goal(old.clone(), Goal::ReplacedBy(NodeId(3)));
        let mut watched = watched(&replace);
        assert_eq!(look(&mut watched, &[awaited]), GoalStatus::InProgress);
        assert_eq!(look(&mut watched, &[old]), GoalStatus::GivenUp);
        assert_eq!(look(&mut watched, &[member(3, Some(9), MemberRole::Voter)]), GoalStatus::Reached);
    }

    #[test]
    fn members_of_an_earlier_leader_or_not_yet_committed_prove_nothing() {
        let remove = MemberChange::Remove { ids: vec![NodeId(3)], force: false };
        let left = [member(1, Some(1), MemberRole::Voter)];
        assert_eq!(look_at(&mut watched(&remove), (49, 40), &left), GoalStatus::InProgress);
        assert_eq!(look_at(&mut watched(&remove), (60, 61), &left), GoalStatus::InProgress);
        assert_eq!(look_at(&mut watched(&remove), (61, 61), &left), GoalStatus::Reached);
    }
}
