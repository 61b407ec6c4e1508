//! Waits until a change of the members is complete.

use std::time::Duration;
use std::{fmt, slice};

use kvstore_core::types::{Incarnation, LogIndex, NodeId};
use kvstore_protocol::client::{MemberChange, MemberList, StoreError};
use kvstore_wire::entry::{Goal, MemberRole};

use crate::core::{Error, Rejection, Reply, Result};
use crate::operations::{AsyncClient, Deadline};

/// The interval between two polls of the member list. Nodes do not notify the client when a
/// membership change completes, because the change can outlive both the leader and the client's
/// connection.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one poll of the member list, after which the caller's progress shows the error.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

type ProgressCallback = Box<dyn FnMut(Result<&str, &Error>) + Send>;

/// A change of the members that the cluster has recorded, and may still be carrying out. It comes
/// from [`change_members`](AsyncClient::change_members).
pub struct PendingChange {
    change: MemberChange,
    /// The log index at which the change was committed.
    committed: LogIndex,
    /// See [`TrackedChange::lost`].
    lost: Option<Incarnation>,
    message: String,
    on_progress: Option<ProgressCallback>,
}

impl PendingChange {
    pub(super) fn new(
        change: MemberChange,
        committed: LogIndex,
        lost: Option<Incarnation>,
        message: String,
    ) -> Self {
        Self { change, committed, lost, message, on_progress: None }
    }

    /// Returns the leader's words for people about the effect of the change or its next step.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Makes the [wait](AsyncClient::wait_for_change) call `callback` several times per second with
    /// the [summary](crate::Members::summary) of the members, or with the reason why it has none.
    #[must_use]
    pub fn with_progress(
        self,
        callback: impl FnMut(Result<&str, &Error>) + Send + 'static,
    ) -> Self {
        Self { on_progress: Some(Box::new(callback)), ..self }
    }
}

impl fmt::Debug for PendingChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("PendingChange").field(&self.change).field(&self.message).finish()
    }
}

impl AsyncClient {
    /// Waits until each new member of `pending` has its role and the data, and each old one has left.
    /// The wait outlasts any outage.
    ///
    /// # Errors
    /// [`Error::TimedOut`] or [`Error::Cancelled`] at the `deadline`, after which the leader
    /// continues the change. [`Rejection::Members`] if the change will never be complete: a later
    /// one has undone it, the lost data directory is back, or a voter that a removal needs was not
    /// ready in time. It also fails if the client's user or cluster is gone.
    pub async fn wait_for_change(&self, pending: PendingChange, deadline: &Deadline) -> Result<()> {
        let PendingChange { change, committed, lost, mut on_progress, .. } = pending;
        let mut tracked = TrackedChange { change: &change, seen: committed, lost, wanted: None };
        let client = self.with_timeout(self.timeout.min(POLL_TIMEOUT));
        let polls = async {
            loop {
                let list = client.member_list().await;
                let summary = list.as_ref().map(|list| list.value.summary.as_str());
                if let Some(callback) = &mut on_progress {
                    callback(summary);
                }
                match (list.as_ref().map(|list| tracked.look(list)), summary) {
                    (Ok(GoalStatus::Reached), _) => return Ok(()),
                    (Ok(GoalStatus::GivenUp), Ok(summary)) => return Err(given_up(summary)),
                    (Err(error), _) if is_permanent(error) => return Err(error.clone()),
                    _ => self.sleep_until(self.now() + POLL_INTERVAL).await,
                }
            }
        };
        deadline.limit(self, polls).await
    }
}

/// Returns whether no later poll can succeed after `error`.
fn is_permanent(error: &Error) -> bool {
    matches!(
        error,
        Error::ClusterReplaced { .. }
            | Error::DifferentClusters { .. }
            | Error::Store(StoreError::Auth(_))
            | Error::Rejected { reason: Rejection::Denied, .. }
    )
}

fn given_up(summary: &str) -> Error {
    Rejection::Members.error(format!(
        "the membership change was cancelled by a later one, because the old data directory is \
         back, or because a voter that a removal needs was not ready in time. Current state: \
         {summary}"
    ))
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

/// A committed membership change and what polling the member list has shown so far.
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
    use kvstore_protocol::client::MemberInfo;
    use kvstore_protocol::client::SeenMembers;
    use kvstore_wire::entry::MemberRecord;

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
