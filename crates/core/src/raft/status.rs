//! A read-only view of a node, for the caller's decisions and reports.

use std::collections::BTreeMap;

use super::candidate::Phase;
use super::latency::WriteLatency;
use super::node::{Raft, Role};
use super::timeouts::Stall;
use crate::time::{Duration, Instant};
use crate::types::LogIndex;
use crate::wire::entry::{HardState, Member, SnapshotId};
use crate::wire::raft::RoleName;

/// The state of a node, and the work that it has for the caller. Returned by [`Raft::status`].
#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    /// The node's role as shown to operators.
    pub role: RoleName,
    /// The current term and vote, which may not be durable yet.
    pub hard_state: HardState,
    /// Whether the term, the vote or any entry is not known to be durable.
    pub has_unsynced: bool,
    /// The target of this leader's leadership transfer, if one is in progress.
    pub transferring_to: Option<Member>,
    /// The minimum election timeout: the configured one, or a longer one while stalls recur.
    pub election_min: Duration,
    /// The maximum election timeout, which is extended by as much as the minimum.
    pub election_max: Duration,
    /// The stall because of which the election timeouts are extended, if they are.
    pub recurring_stall: Option<Stall>,
    /// How long this node takes to store its term, vote and entries.
    pub write_latency: WriteLatency,
    /// The [quarantined](Raft::set_quarantined) members, each with its applied index.
    pub quarantined: &'a BTreeMap<Member, LogIndex>,
    /// Whether this node is quarantined.
    pub is_quarantined: bool,
    raft: &'a Raft,
}

impl Raft {
    /// Returns the node's current state, without allocating.
    #[inline] // Most callers read only one field, so the compiler can omit the others.
    pub fn status(&self) -> Status<'_> {
        let core = &self.core;
        Status {
            role: self.role_name(),
            hard_state: core.hard_state,
            has_unsynced: core.has_unsynced(),
            transferring_to: self.leading().and_then(|leader| Some(leader.transfer?.to())),
            election_min: core.election_min(),
            election_max: core.election_max(),
            recurring_stall: core.timeouts.recurring(),
            write_latency: core.latency,
            quarantined: &core.quarantined,
            is_quarantined: core.is_quarantined(),
            raft: self,
        }
    }

    /// Returns the node's role as shown to operators. Unlike the three Raft roles, the result
    /// distinguishes learners from followers and pre-candidates from candidates.
    fn role_name(&self) -> RoleName {
        match &self.role {
            Role::Follower(_) if self.log().configuration().is_some() && !self.core.is_voter() => {
                RoleName::Learner
            }
            Role::Follower(_) => RoleName::Follower,
            Role::Candidate(candidate) => match candidate.phase() {
                Phase::PreVote { .. } => RoleName::PreCandidate,
                Phase::Vote => RoleName::Candidate,
            },
            Role::Leader(_) => RoleName::Leader,
        }
    }
}

impl Status<'_> {
    /// Returns whether there is anything to send or persist now. Work that waits for a timeout or a
    /// response does not count.
    pub fn has_ready(&self, now: Instant) -> bool {
        self.has_messages(now) || self.has_unsynced || !self.raft.core.outbox.promises.is_empty()
    }

    /// Returns whether there is anything to do now that need not wait for the disk.
    pub fn has_messages(&self, now: Instant) -> bool {
        let core = &self.raft.core;
        let has_role_work = match &self.raft.role {
            Role::Leader(leader) => leader.has_work(core, now),
            Role::Follower(follower) => follower.wants_request(core, now),
            Role::Candidate(_) => false,
        };
        has_role_work || !core.outbox.messages.is_empty() || !core.snapshot_inputs.is_empty()
    }

    /// Returns the indexes from which the caller should read entries from disk: at most one for the
    /// state machine and one for each follower. An index is returned again until
    /// [`Raft::on_entries_read`] supplies its entry.
    pub fn wanted_entries(self) -> impl Iterator<Item = LogIndex> {
        let log = &self.raft.core.log;
        let enough_bytes = self.raft.core.config.max_append_bytes;
        let to_send = self
            .raft
            .followers()
            .iter()
            .filter_map(move |(_, progress)| progress.wanted_entries(log, enough_bytes));
        log.wanted_to_apply(enough_bytes).into_iter().chain(to_send)
    }

    /// Returns whether the snapshot covers entries that this node's log is not known to contain, or
    /// ends this node's quarantine.
    pub fn needs_snapshot(&self, id: &SnapshotId) -> bool {
        self.raft.core.needs_snapshot(id)
    }

    /// Returns whether this node is connected to `peer`.
    pub fn is_linked(&self, peer: Member) -> bool {
        self.raft.core.links.contains_key(&peer)
    }

    /// Returns whether this node is a follower that has heard from its leader within two heartbeat
    /// intervals.
    pub fn hears_leader(&self, now: Instant) -> bool {
        let Role::Follower(follower) = &self.raft.role else { return false };
        follower.leader().is_some()
            && now.since(follower.heard_at()) < self.raft.core.config.heartbeat * 2
    }

    /// Returns whether this node rejects candidates because it has heard from its leader (or, as
    /// the leader, from a majority) within the minimum election timeout.
    pub fn is_sticky(&self, now: Instant) -> bool {
        self.raft.is_sticky(now)
    }
}
